//! DNS throughput of `zk gateway --dns`, of PowerDNS with `zk pdns`, and of PowerDNS with the same names in a file.
//!
//! `cargo bench --bench dns`
//!
//! Needs PowerDNS: `apt-get install pdns-server pdns-backend-pipe pdns-backend-bind`. Its caches are off.

#[path = "support/load.rs"]
mod load;

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use load::{Failure, ROUNDS, WINDOW, median, memory};

const NAMES: usize = 1000;
const MANY: usize = 100_000;
const ROUND: Duration = Duration::from_millis(1500);

fn main() {
    if let Err(why) = run() {
        eprintln!("dns: {why}");
        std::process::exit(1);
    }
}

/// A process, until it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts `zk`, and returns the address in its output after `label`.
fn zk(arguments: &[&str], label: &str) -> Result<(Process, String), Failure> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    let mut process = Process(command.args(arguments).stdout(Stdio::piped()).spawn()?);
    for line in BufReader::new(process.0.stdout.take().ok_or("no output")?).lines() {
        if let Some(address) = line?.strip_prefix(label) {
            return Ok((process, address.to_string()));
        }
    }
    Err(format!("no line {label:?} from zk").into())
}

/// Starts a server with `names` names, and `zk gateway --dns` for them.
fn serve(directory: &Path, names: usize) -> Result<[(Process, String); 2], Failure> {
    let tree: serde_json::Map<_, _> = (0..names)
        .map(|n| {
            let entry =
                format!(r#"{{"entries":[{{"ipv4":"10.0.{}.{}"}}]}}"#, n / 256 % 256, n % 256);
            (format!("/zkns/n{n}"), entry.into())
        })
        .collect();
    let file = directory.join("tree.json");
    std::fs::write(&file, serde_json::to_string(&tree)?)?;
    let file = file.to_string_lossy();
    let tree = zk(&["test-server", "--port", "0", "--tree", &file], "listening on ")?;
    let arguments = ["--server", &tree.1, "gateway", "--port", "0"];
    let dns = ["--dns", "127.0.0.1:0", "--dns-zone", "zk.example=/zkns"];
    let dns = zk(&[&arguments[..], &dns].concat(), "dns on ")?;
    Ok([tree, dns])
}

fn powerdns(directory: &Path, settings: &str) -> Result<(Process, String), Failure> {
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    std::fs::create_dir_all(directory)?;
    let common = format!(
        "local-address=127.0.0.1\nlocal-port={port}\nsocket-dir={}\nzone-cache-refresh-interval=0\ncache-ttl=0\n\
         query-cache-ttl=0\nnegquery-cache-ttl=0\n",
        directory.display()
    );
    std::fs::write(directory.join("pdns.conf"), common + settings)?;
    let child = Command::new("pdns_server")
        .arg(format!("--config-dir={}", directory.display()))
        .args(["--daemon=no", "--guardian=no", "--disable-syslog"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok((Process(child), format!("127.0.0.1:{port}")))
}

/// A query for the address of a name.
fn query(id: u16, name: usize) -> Vec<u8> {
    let mut packet = id.to_be_bytes().to_vec();
    packet.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in [&*format!("n{name}"), "zk", "example"] {
        packet.push(label.len() as u8);
        packet.extend(label.as_bytes());
    }
    packet.extend([0, 0, 1, 0, 1]);
    packet
}

/// Responses per second to two clients with a window each. A lost packet ends a window early.
fn rate(address: &str) -> Result<f64, Failure> {
    let client = |address: String| {
        move || -> Result<usize, Failure> {
            let socket = UdpSocket::bind("127.0.0.1:0")?;
            socket.connect(address)?;
            socket.set_read_timeout(Some(Duration::from_millis(200)))?;
            let start = Instant::now();
            let mut done = 0;
            let mut reply = [0; 512];
            for n in 0..WINDOW {
                socket.send(&query(n as u16, n))?;
            }
            while start.elapsed() < ROUND {
                match socket.recv(&mut reply) {
                    // One answer record, without an error.
                    Ok(length) if length > 12 && reply[3] & 15 == 0 && reply[7] == 1 => done += 1,
                    Ok(_) => return Err("a wrong answer".into()),
                    Err(_) => {}
                }
                socket.send(&query(done as u16, done % NAMES))?;
            }
            Ok(done)
        }
    };
    let clients = [0; 2].map(|_| std::thread::spawn(client(address.to_string())));
    let mut done = 0;
    for client in clients {
        done += client.join().map_err(|_| "a client failed")??;
    }
    Ok(done as f64 / ROUND.as_secs_f64())
}

/// Waits until a server responds.
fn until_ready(address: &str) -> Result<(), Failure> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    let mut reply = [0; 512];
    for _ in 0..200 {
        socket.send(&query(1, NAMES - 1))?;
        if socket.recv(&mut reply).is_ok() && reply[7] == 1 {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Err(format!("{address} does not respond").into())
}

fn run() -> Result<(), Failure> {
    let directory = std::env::temp_dir().join(format!("zkcells-dns-{}", std::process::id()));
    std::fs::create_dir_all(&directory)?;
    let measured = measure(&directory);
    std::fs::remove_dir_all(&directory)?;
    measured
}

fn measure(directory: &Path) -> Result<(), Failure> {
    let [tree, dns] = serve(directory, NAMES)?;
    let binary = env!("CARGO_BIN_EXE_zk");
    let pipe = format!(
        "launch=pipe\npipe-command={binary} --server {} pdns --zone zk.example=/zkns\n",
        tree.1
    );
    let pipe = powerdns(&directory.join("pipe"), &pipe)?;
    let mut zone = "$TTL 5\n$ORIGIN zk.example.\n@ SOA ns hostmaster 1 1800 600 3600 5\n@ NS ns\nns A 127.0.0.1\n".to_string();
    for n in 0..NAMES {
        writeln!(zone, "n{n} A 10.0.{}.{}", n / 256, n % 256)?;
    }
    let file = directory.join("zone");
    std::fs::write(&file, zone)?;
    let config = directory.join("named.conf");
    std::fs::write(
        &config,
        format!("zone \"zk.example\" {{ type master; file \"{}\"; }};\n", file.display()),
    )?;
    let bind = format!("launch=bind\nbind-config={}\n", config.display());
    let bind = powerdns(&directory.join("bind"), &bind)?;
    let servers = [&dns.1, &pipe.1, &bind.1];
    for server in servers {
        until_ready(server)?;
    }
    let mut rates = [const { Vec::new() }; 3];
    for _ in 0..ROUNDS {
        for (rates, server) in rates.iter_mut().zip(servers) {
            rates.push(rate(server)?);
        }
    }
    let [dns_rate, pipe_rate, bind_rate] = rates.map(median);
    println!(
        "responses per second: {dns_rate:.0}, PowerDNS with zk pdns {pipe_rate:.0}, with a file {bind_rate:.0}"
    );
    println!("ratio: {:.1} and {:.2}", dns_rate / pipe_rate, dns_rate / bind_rate);
    drop((tree, dns, pipe, bind));
    let [_tree, many] = serve(directory, MANY)?;
    until_ready(&many.1)?;
    println!("memory with {MANY} names: {:.1} MiB", memory(many.0.0.id())? / 1024.0);
    Ok(())
}
