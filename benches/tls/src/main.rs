//! Reads through TLS: this library and the client crate alone, in turns, on the same server.
//!
//! `cargo run --release --manifest-path benches/tls/Cargo.toml`. Prints requests per second of both, and their ratio.

#[allow(dead_code, reason = "tests use the rest")]
#[path = "../../../tests/all/support/secured.rs"]
mod secured;
#[allow(dead_code, reason = "tests use the rest")]
#[path = "../../../tests/all/support/servers.rs"]
mod servers;

use std::error::Error;
use std::fs::read_to_string;
use std::future::Future;
use std::time::Instant;

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::{Conn as _, ConnExt as _, SessionOptions, ZkConn};
use zookeeper_client::{Acls, Client, CreateMode, TlsOptions};

/// Requests that wait for a reply at the same time.
const WINDOW: usize = 64;
const REQUESTS: usize = 60_000;
const ROUNDS: usize = 15;

/// Waits until `condition` holds. `secured` uses it.
async fn until<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed().as_secs() < 60, "{what} did not come within a minute");
    }
}

async fn per_second<F: Future<Output = ()>>(get: impl Fn() -> F) -> f64 {
    let start = Instant::now();
    stream::iter(0..REQUESTS).map(|_| get()).buffer_unordered(WINDOW).count().await;
    REQUESTS as f64 / start.elapsed().as_secs_f64()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Two crypto providers are linked, so the client crate needs a default one.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let server = secured::Secured::shared().await;
    let address = format!("localhost:{}", server.address.port());
    let file = |name: &str| read_to_string(server.file(name));
    let tls = TlsOptions::new()
        .with_pem_ca(&file("ca.pem")?)?
        .with_pem_identity(&file("client.pem")?, &file("client.key")?)?;
    let alone = Client::connector().with_tls(tls).secure_connect(&address).await?;
    let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
    alone.create("/bench", &[b'x'; 100], &options).await?;
    // Merged gets of one node would share a reply.
    let unmerged = SessionOptions::default().with_read_merging_disabled();
    let ours = ZkConn::connect(&address, unmerged.with_tls(server.tls())).await?;

    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let alone =
            per_second(|| async { drop(alone.get_data("/bench").await.expect("data")) }).await;
        let ours = per_second(|| async { drop(ours.get("/bench").await.expect("data")) }).await;
        if round > 0 {
            println!(
                "client crate {alone:>7.0}/s   zkcells {ours:>7.0}/s   ratio {:.2}",
                ours / alone
            );
            ratios.push(ours / alone);
        }
    }
    ratios.sort_by(f64::total_cmp);
    println!("median ratio {:.2}", ratios[ratios.len() / 2]);
    ours.close().await?;
    Ok(())
}
