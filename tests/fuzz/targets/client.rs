//! Sends the fuzzer's input to an in-memory server, as a client.
#![no_main]

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use tokio::runtime::Runtime;
use zkcells_test_server::Server;

#[path = "../play.rs"]
mod play;

static SERVER: LazyLock<(SocketAddr, Server, Runtime)> = LazyLock::new(|| {
    // A panic in a task would only close its connection.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        std::process::abort();
    }));
    let runtime = Runtime::new().unwrap();
    let server = Server::memory().with_tick(Duration::from_millis(50)).with_max_bytes(1 << 20);
    let server = runtime.block_on(server.bind("127.0.0.1:0")).unwrap();
    (server.address(), server, runtime)
});

fuzz_target!(|input: &[u8]| {
    let (address, server, _) = &*SERVER;
    play::play(*address, input).unwrap();
    server.reset();
});
