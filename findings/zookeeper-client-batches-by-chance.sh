#!/usr/bin/env bash
# Chance decides for each connection of the Rust crate zookeeper-client whether it batches its writes.
#
# Expected: identical clients that queue 64 requests at once need about the same number of system calls to send them.
# Happens: some connections send them with one writev, and the others with 64, for as long as they last. The session
#   loop uses select! of async-select, whose first branch follows from a memory address, and so never changes.
#   Requests are batched only if that is the one of its five branches that receives them.
# Versions: zookeeper-client 0.11.2 with async-select 0.3.0; zookeeper 3.8.0-11+deb12u2 (Debian 12).
# Source: found when identical processes of a benchmark differed by a factor of four.
#
# Needs Debian 12 with current package lists, Java 17, cargo and bash. Installs only into a temporary folder and
# cargo's cache. Exits with 0 if both kinds of connection were seen.
set -euo pipefail

packages=(
    libzookeeper-java=3.8.0-11+deb12u2
    libslf4j-java liblog4j1.2-java libcommons-cli-java libcommons-io-java
    libdropwizard-metrics-java libsnappy-java libfindbugs-annotations-java libnetty-java
)
dir=$(mktemp -d) server=
trap '[[ -z $server ]] || kill "$server" 2>/dev/null || true; rm -rf "$dir"' EXIT
mkdir "$dir/debs" "$dir/data"
(cd "$dir/debs" && apt-get download -qq -o APT::Sandbox::User=root "${packages[@]}")
for deb in "$dir"/debs/*.deb; do dpkg -x "$deb" "$dir/root"; done
port=$((20000 + RANDOM % 10000))
printf '%s\n' tickTime=2000 "dataDir=$dir/data" "clientPort=$port" clientPortAddress=127.0.0.1 admin.enableServer=false \
    >"$dir/zoo.cfg"
java -cp "$dir/root/usr/share/java/*" org.apache.zookeeper.server.quorum.QuorumPeerMain "$dir/zoo.cfg" >"$dir/log" 2>&1 &
server=$!

mkdir "$dir/src"
cat >"$dir/Cargo.toml" <<'TOML'
[package]
name = "batches"
edition = "2021"

[dependencies]
async-select = "=0.3.0"
tokio = { version = "1", features = ["macros", "rt"] }
zookeeper-client = { version = "=0.11.2", features = ["tokio"] }
TOML
cat >"$dir/src/main.rs" <<'RUST'
/// The number of write calls of this thread.
fn writes() -> u64 {
    let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("syscw: ")).unwrap().parse().unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let client = zookeeper_client::Client::connect(&std::env::args().nth(1).unwrap()).await.unwrap();
    let before = writes();
    for _ in 0..10 {
        let replies: Vec<_> = (0..64).map(|_| client.get_data("/")).collect();
        for reply in replies {
            reply.await.unwrap();
        }
    }
    println!("{}", (writes() - before) / 10);
}
RUST
(cd "$dir" && cargo build --quiet --target-dir target)

for _ in {1..50}; do "$dir/target/debug/batches" "127.0.0.1:$port"; done | sort -n >"$dir/writes"
echo "connections, and their writes for 64 requests:"
uniq -c "$dir/writes"
(($(head -n 1 "$dir/writes") < 8 && $(tail -n 1 "$dir/writes") >= 64))
