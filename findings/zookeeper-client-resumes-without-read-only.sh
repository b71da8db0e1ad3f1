#!/usr/bin/env bash
# Expected: a client that is built with `with_readonly(true)` asks for read-only mode in each handshake.
# Happens:  it asks only for a new session. When it resumes a writable session, the flag in its handshake is false.
# Versions: the crate zookeeper-client 0.11.2. The server is a stub, which only completes handshakes and pings.
# Source:   `is_readonly_allowed` in the crate's src/session/mod.rs, where this is deliberate.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "probe"
edition = "2021"

[dependencies]
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
zookeeper-client = { version = "=0.11.2", features = ["tokio"] }
END
cat >src/main.rs <<'END'
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

fn receive(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).unwrap();
    frame
}

fn send(stream: &mut TcpStream, fields: &[&[u8]]) {
    let frame = fields.concat();
    stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).unwrap();
}

fn serve_twice(listener: TcpListener) {
    for stream in listener.incoming().take(2) {
        let mut stream = stream.unwrap();
        let handshake = receive(&mut stream);
        println!("session {} read-only {}", handshake[23], handshake.last().unwrap());
        // Protocol, timeout, session, password, and "writable".
        send(&mut stream, &[&[0; 4], &30_000_u32.to_be_bytes(), &7_u64.to_be_bytes(), &[0, 0, 0, 16], &[1; 16], &[0]]);
        let ping = receive(&mut stream);
        send(&mut stream, &[&ping[..4], &[0; 12]]);
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

#[tokio::main]
async fn main() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::task::spawn_blocking(|| serve_twice(listener));
    let _client = zookeeper_client::Client::connector().with_readonly(true).connect(&address).await.unwrap();
    server.await.unwrap();
}
END
cargo build --quiet --target-dir target
cargo tree --depth 1 | grep -o 'zookeeper-client.*'
timeout 30 target/debug/probe | tee output
[[ $(<output) == $'session 0 read-only 1\nsession 7 read-only 0' ]]
