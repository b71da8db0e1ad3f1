//! The in-memory server and Debian's ZooKeeper, with the same clients.
//!
//! `cargo bench --bench serve`
//!
//! The clients send prepared bytes and only count the reply bytes, so they cost little. The real server writes
//! each set to its log; `cells/up` decides whether it waits for the disk (`forceSync`).

#[path = "support/cells.rs"]
mod cells;
#[path = "support/load.rs"]
mod load;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use load::{Failure, ROUNDS, connect, connect_within, median, memory, rate, reply, request, text};
use zkcells::Cells;

const IDLE: usize = 10_000;

fn main() {
    if let Err(why) = run() {
        eprintln!("serve: {why}");
        std::process::exit(1);
    }
}

/// `zk serve`, until it is dropped.
struct Server {
    child: Child,
    address: String,
}

impl Server {
    fn start() -> Result<Server, Failure> {
        let mut child = Command::new(env!("CARGO_BIN_EXE_zk"))
            .args(["serve", "--memory", "--port", "0"])
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().ok_or("no output")?).read_line(&mut line)?;
        let address = line.split_whitespace().last().ok_or("no address")?.to_string();
        Ok(Server { child, address })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    /// Starts a ZooKeeper server with the settings of `process`, and the memory that Java chooses.
    fn start_java(process: u32, directory: &Path) -> Result<Server, Failure> {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let command = std::fs::read_to_string(format!("/proc/{process}/cmdline"))?;
        let mut command: Vec<&str> = command.split_terminator('\0').collect();
        let settings = std::fs::read_to_string(command.pop().ok_or("no settings")?)?;
        let is_general =
            |line: &&str| !line.starts_with("dataDir=") && !line.starts_with("clientPort=");
        let mut settings = settings.lines().filter(is_general).collect::<Vec<_>>().join("\n");
        let data = directory.join(port.to_string());
        settings += &format!("\ndataDir={}\nclientPort={port}\n", data.display());
        let file = directory.join("zoo.cfg");
        std::fs::write(&file, settings)?;
        let child = Command::new(command.remove(0))
            .args(command.iter().filter(|argument| !argument.starts_with("-X")))
            .arg(file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Server { child, address: format!("127.0.0.1:{port}") })
    }

    /// The milliseconds until the first session is open.
    fn until_first_session(
        start: impl FnOnce() -> Result<Server, Failure>,
    ) -> Result<(f64, Server), Failure> {
        let begin = Instant::now();
        let server = start()?;
        while connect_within(&server.address, Duration::from_millis(100)).is_err() {
            if begin.elapsed() > Duration::from_secs(60) {
                return Err(format!("no reply from {}", server.address).into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok((begin.elapsed().as_secs_f64() * 1000.0, server))
    }
}

fn run() -> Result<(), Failure> {
    cells::provide()?;
    let cells = Cells::from_env()?;
    let real = cells.address_of(&zkcells::ZkPath::new("/zk/nyc")?)?.to_string();
    let process = std::fs::read_to_string(format!("{}/nyc/1/pid", std::env::var("ZKCELLS_RUN")?))?;
    let process: u32 = process.trim().parse()?;

    let directory = std::env::temp_dir().join(format!("zkcells-bench-{}", std::process::id()));
    std::fs::create_dir(&directory)?;
    let (mut starts, mut ratios, mut sizes) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let (theirs, java) =
            Server::until_first_session(|| Server::start_java(process, &directory))?;
        let (ours, server) = Server::until_first_session(Server::start)?;
        starts.push(ours);
        ratios.push(theirs / ours);
        sizes.push(memory(java.child.id())? / memory(server.child.id())?);
    }
    std::fs::remove_dir_all(&directory)?;
    let server = Server::start()?;
    connect(&server.address)?;
    println!(
        "first session after {:.1} ms, {:.0} times as fast as ZooKeeper (goal: 50)",
        median(starts),
        median(ratios)
    );
    println!(
        "memory: {:.1} MB, ZooKeeper has {:.1} times as much (goal: 10)",
        memory(server.child.id())? / 1000.0,
        median(sizes)
    );

    let path = format!("/bench-serve-{}", std::process::id());
    let open = [
        1_i32.to_be_bytes().to_vec(),
        31_i32.to_be_bytes().to_vec(),
        text("world"),
        text("anyone"),
    ];
    let create =
        request(1, &[text(&path), text("a value of some bytes"), open.concat(), vec![0; 4]]);
    for address in [&real, &server.address] {
        let mut stream = connect(address)?;
        stream.write_all(&create)?;
        reply(&mut stream)?;
    }
    let get = request(4, &[text(&path), vec![0]]);
    let any = (-1_i32).to_be_bytes().to_vec();
    let set = request(5, &[text(&path), text("a value of some bytes"), any.clone()]);
    for (name, one, goal) in [("gets", get, 5), ("sets", set, 5)] {
        let (mut ratios, mut rates) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (theirs, ours) = (
                rate(&real, std::slice::from_ref(&one))?,
                rate(&server.address, std::slice::from_ref(&one))?,
            );
            ratios.push(ours / theirs);
            rates.push(ours);
        }
        println!(
            "{name}: {:.0} a second, {:.1} times as many as ZooKeeper (goal: {goal})",
            median(rates),
            median(ratios)
        );
    }
    let mut stream = connect(&real)?;
    stream.write_all(&request(2, &[text(&path), any]))?;
    reply(&mut stream)?;

    let before = memory(server.child.id())?;
    let mut idle = Vec::new();
    while idle.len() < IDLE {
        match connect(&server.address) {
            Ok(client) => idle.push(client),
            Err(why) => {
                println!("only {} clients: {why}", idle.len());
                break;
            }
        }
    }
    let each = (memory(server.child.id())? - before) / idle.len() as f64;
    println!("{} idle clients: {each:.1} KB each (goal: 20)", idle.len());
    Ok(())
}
