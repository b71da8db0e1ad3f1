//! A mirror with its own credentials, which keeps a copy of `/zk/global/config` in `nyc` until Ctrl-C.
//!
//! It needs real cells and the file `mirror.secret`, as `etc/docs/global-data.md` shows.

use zkcells::mirror::Mirror;
use zkcells::{Auth, Cells, Conn, MetaConn, Result, SessionOptions, ZkConn, ZkPath};

#[tokio::main]
async fn main() -> Result<()> {
    let cells = Cells::from_env()?;
    let copy = ZkPath::new("/zk/nyc/config")?;
    let options = SessionOptions::default().with_auth(Auth::from_file("digest", "mirror.secret")?);
    let target = ZkConn::new(&cells.address_of(&copy)?.to_string(), options)?;
    let conn = MetaConn::new(cells).with_conn("nyc", target)?;

    let mirror = Mirror::start(conn.clone(), "/zk/global/config", conn.clone(), copy)?;
    let result = tokio::select! {
        stopped = print_states(&mirror) => stopped,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    drop(mirror);
    // Without this, the lock can stay until the session expires.
    conn.close().await?;
    result
}

/// Prints what the mirror does or waits for, until it stops for good.
async fn print_states(mirror: &Mirror) -> Result<()> {
    let mut states = mirror.states();
    while let Some(state) = states.next().await {
        println!("{state}");
    }
    // After a stop, this returns the reason.
    mirror.ready().await
}
