//! How soon a new process gets its first reply: a bare session, `zk cat`, and ZooKeeper's own `zkCli.sh`.
//!
//! `cargo bench --bench first_answer`
//!
//! The bare process only connects and opens a session, without a library. The rounds alternate, and the
//! results are medians.

#[path = "support/cells.rs"]
mod cells;

use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const ROUNDS: usize = 300;
/// `zkCli.sh` runs only once in this many rounds.
const SELDOM: usize = 50;
const NODE: &str = "/first-answer";
const DATA: &str = "first answer";
const ZK_CLI: &str = "/usr/share/zookeeper/bin/zkCli.sh";

fn main() -> Result<(), Failure> {
    if let [_, role, address] = &std::env::args().collect::<Vec<_>>()[..]
        && role == "bare"
    {
        return bare(address);
    }
    cells::provide()?;
    let config = std::fs::read_to_string(std::env::var("ZK_CLIENT_CONFIG")?)?;
    let address = config.split("\"nyc\": \"").nth(1).and_then(|rest| rest.split('"').next());
    let address = address.ok_or("the configuration has no cell nyc")?;
    let zk = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
        command.args(["--server", address]).args(args);
        command
    };
    for args in [&["touch", NODE][..], &["set", NODE, DATA]] {
        zk(args).status()?;
    }
    let [mut alone, mut ours, mut theirs] = [const { Vec::new() }; 3];
    for round in 0..ROUNDS {
        let mut bare = Command::new(std::env::current_exe()?);
        alone.push(time_to_output(bare.args(["bare", address]))?);
        ours.push(time_to_output(&mut zk(&["cat", NODE]))?);
        if round % SELDOM == 0 {
            theirs.push(time_to_output(
                Command::new(ZK_CLI).args(["-server", address, "get", NODE]),
            )?);
        }
    }
    zk(&["rm", NODE]).status()?;
    let [alone, ours, theirs] = [alone, ours, theirs].map(median);
    println!("bare session {alone:8.2} ms");
    println!("zk cat       {ours:8.2} ms, {:.1} times the bare session", ours / alone);
    println!("zkCli.sh get {theirs:8.2} ms, {:.0} times zk cat", theirs / ours);
    Ok(())
}

/// Opens a session and prints the reply, without waiting for anything else.
fn bare(address: &str) -> Result<(), Failure> {
    let mut server = TcpStream::connect(address)?;
    // Protocol 0, no transaction seen, a timeout of 30 s, session 0, an empty password, not read-only.
    let request =
        [&[0; 12][..], &30_000_i32.to_be_bytes(), &[0; 8], &[0, 0, 0, 16], &[0; 17]].concat();
    server.write_all(&[&45_i32.to_be_bytes(), &request[..]].concat())?;
    server.read_exact(&mut [0; 41])?;
    println!("{DATA}");
    Ok(())
}

/// Returns the time from the start of `command` until it has printed the reply.
fn time_to_output(command: &mut Command) -> Result<Duration, Failure> {
    let start = Instant::now();
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut output = child.stdout.take().ok_or("no output")?;
    let mut printed = Vec::<u8>::new();
    let mut buffer = [0; 4096];
    while !printed.windows(DATA.len()).any(|text| text == DATA.as_bytes()) {
        match output.read(&mut buffer)? {
            0 => return Err(format!("{command:?} has printed no result").into()),
            read => printed.extend(&buffer[..read]),
        }
    }
    let took = start.elapsed();
    std::io::copy(&mut output, &mut std::io::sink())?;
    child.wait()?;
    Ok(took)
}

/// The median in milliseconds.
fn median(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64() * 1000.0
}
