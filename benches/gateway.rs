//! Speed and memory of the gateway, compared with a direct connection and an older build.
//!
//! `cargo bench --bench gateway`, or only some parts: `cargo bench --bench gateway -- cached readers`. The parts are
//! `cached`, `rates`, `writes`, `misses`, `far`, `resume`, `readers`, `failover`, `tls`, `top` and `flood`.
//!
//! `ZKCELLS_BINARY` names the `zk` binary to measure, by default this build. `ZKCELLS_OLDER_GATEWAY` names a binary to
//! compare it with. The server has one core for itself, so that the gateway and the clients do not slow it down. It
//! needs `maxClientCnxns=0`, as in `cells/zoo.cfg`, and this process needs 11,000 open files.

#[path = "support/cells.rs"]
mod cells;
#[path = "support/crowd.rs"]
mod crowd;
#[path = "support/flood.rs"]
mod flood;
#[path = "support/load.rs"]
mod load;
#[path = "support/reader.rs"]
mod reader;
#[path = "support/tls.rs"]
mod tls;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crowd::{Crowd, create};
use load::{
    CLIENTS, Failure, ROUND, ROUNDS, WINDOW, connect, median, memory, rate, rate_with, request,
    success, text,
};
use reader::{Reader, Session};
use zkcells::Cells;
use zkcells_testkit::proxy::FaultProxy;

const PARTS: [&str; 11] = [
    "cached", "rates", "writes", "misses", "far", "resume", "readers", "failover", "tls", "top",
    "flood",
];

/// The number of clients for `cached`.
const CACHED_CLIENTS: usize = 4;
const READERS: usize = 10_000;
/// The number of clients with an ephemeral node.
const OWNERS: usize = 1000;
/// The number of writes to a node that no client reads.
const UNREAD_WRITES: usize = 5000;
/// The number of nodes for `misses`, `far` and `resume`.
const MANY_NODES: usize = 20_000;
/// How long a gateway gets to send the requests that it has deferred, such as removals of watches.
const DEFERRED_WORK: Duration = Duration::from_secs(10);
/// The round trip to a far cell.
const ROUND_TRIP: Duration = Duration::from_millis(10);
/// The rounds in which a new server compiles its code.
const WARM_UP_ROUNDS: usize = 8;
/// The unit of CPU times in `/proc`, in microseconds.
const CLOCK_TICK: f64 = 10_000.0;

const ANY_VERSION: [u8; 4] = (-1_i32).to_be_bytes();

fn main() {
    if let Err(why) = run() {
        eprintln!("gateway: {why}");
        std::process::exit(1);
    }
}

/// A `zk` binary.
struct Build {
    name: &'static str,
    binary: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Port {
    Read,
    Cell,
}

/// A server process of `zk`. Dropping it is `kill -9`.
struct Server {
    child: Child,
    /// The addresses that it has printed. A gateway has one for each [`Port`], and then its HTTP address.
    addresses: Vec<String>,
}

impl Server {
    /// Starts `command`, and waits until it has printed `count` addresses.
    fn start(command: &mut Command, count: usize) -> Result<Server, Failure> {
        let mut child = command.env("RUST_LOG", "error").stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        let mut server = Server { child, addresses: Vec::new() };
        for _ in 0..count {
            let line = lines.next().ok_or("zk has exited")??;
            server.addresses.push(line.split_whitespace().last().ok_or("no address")?.into());
        }
        Ok(server)
    }

    /// Starts a gateway for `ensemble`. A path below `/zk/nyc` names the same node on both ports and on the ensemble.
    fn gateway(build: &Build, ensemble: &str, options: &[&str]) -> Result<Server, Failure> {
        let config = format!("{}/bench-gateway.json", env!("CARGO_TARGET_TMPDIR"));
        let cells = serde_json::json!({"nyc": ensemble, "whole": {"addrs": ensemble, "root": "/"}});
        std::fs::write(&config, cells.to_string())?;
        let mut command = Command::new(&build.binary);
        command.args(["--config", &config, "gateway", "--port", "0", "--port", "whole=0"]);
        Server::start(command.args(options), 2 + usize::from(options.contains(&"--http")))
    }

    fn address(&self, port: Port) -> &str {
        &self.addresses[port as usize]
    }

    /// Its CPU time so far, in microseconds.
    fn cpu(&self) -> Result<f64, Failure> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let fields = stat.rsplit_once(") ").ok_or("no CPU time")?.1.split(' ');
        let ticks: Result<f64, _> = fields.skip(11).take(2).map(str::parse::<f64>).sum();
        Ok(ticks? * CLOCK_TICK)
    }

    fn memory(&self) -> Result<f64, Failure> {
        memory(self.child.id())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both fail only if it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates the node `path` with its ancestors on `server`, unless it exists.
fn touch(server: &str, path: &str) -> Result<(), Failure> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command.args(["--server", server, "touch", "-p", path]).env("ZK_JOURNAL", "off");
    if command.status()?.success() { Ok(()) } else { Err(format!("cannot create {path}").into()) }
}

fn get(path: &str, watch: bool) -> Vec<u8> {
    request(4, &[text(path), vec![watch.into()]])
}

fn set(path: &str) -> Vec<u8> {
    request(5, &[text(path), text("another value"), ANY_VERSION.into()])
}

fn delete(path: &str) -> Vec<u8> {
    request(2, &[text(path), ANY_VERSION.into()])
}

fn get_acl(path: &str) -> Vec<u8> {
    request(6, &[text(path)])
}

fn sync(path: &str) -> Vec<u8> {
    request(9, &[text(path)])
}

fn multi_read(paths: &[String]) -> Vec<u8> {
    let header = |op: i32, is_end| [&op.to_be_bytes()[..], &[is_end], &ANY_VERSION].concat();
    let reads = paths.iter().flat_map(|path| [header(4, 0), text(path), vec![0]].concat());
    request(22, &[reads.collect(), header(-1, 1)])
}

/// Returns how `value` compares with the figure of the older build, if there is one.
fn versus_older(value: f64, older: Option<f64>) -> String {
    older.map_or(String::new(), |older| format!(" ({:.2} × older)", value / older))
}

/// One measurement of reads.
struct Reads {
    per_second: f64,
    /// The requests that the server received for each read.
    requests_per_read: f64,
}

/// One measurement of a resume.
struct Resume {
    milliseconds: f64,
    /// The requests that the server received.
    requests: f64,
    /// The watches that fired, although no node had changed.
    events: f64,
}

/// One measurement of a change that all watchers read.
struct Delivery {
    milliseconds: f64,
    /// The requests that the server received, without the write.
    requests: f64,
}

/// Returns the median of one figure of `rounds`.
fn median_of<T>(rounds: &[T], figure: impl Fn(&T) -> f64) -> f64 {
    median(rounds.iter().map(figure).collect())
}

/// Returns the median ratio of one figure in `rounds` to the same figure in the same round of `direct`.
fn median_ratio<T>(rounds: &[T], direct: &[T], figure: impl Fn(&T) -> f64) -> f64 {
    let pairs = rounds.iter().zip(direct);
    median(pairs.map(|(round, direct)| figure(round) / figure(direct)).collect())
}

/// A server with some nodes, and the builds to measure: the older one first, if there is one.
struct Bench {
    server: String,
    root: String,
    nodes: Vec<String>,
    builds: Vec<Build>,
}

impl Bench {
    /// Returns a figure of the server's reply to `srvr`.
    fn figure(&self, name: &str) -> Result<f64, Failure> {
        let mut stream = TcpStream::connect(&self.server)?;
        let mut reply = String::new();
        stream.write_all(b"srvr")?;
        stream.read_to_string(&mut reply)?;
        let line = reply.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        Ok(line.ok_or("srvr lacks a figure")?.parse()?)
    }

    /// Sends `requests` directly, in a new session.
    fn send(&self, requests: impl IntoIterator<Item = Vec<u8>>) -> Result<(), Failure> {
        let mut stream = connect(&self.server)?;
        for one in requests.into_iter().chain([request(-11, &[])]) {
            stream.write_all(&one)?;
            success(&mut stream)?;
        }
        Ok(())
    }

    fn cached(&self) -> Result<(), Failure> {
        println!(
            "cached gets of {CACHED_CLIENTS} clients with {WINDOW} in flight; direct is the test server \
             (goal: 1 × direct)"
        );
        let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
        let test_server = Server::start(command.args(["test-server", "--port", "0"]), 1)?;
        let address = &test_server.addresses[0];
        touch(address, &self.root)?;
        self.compare(address, Port::Read, CACHED_CLIENTS, &[get(&self.root, false)])
    }

    fn rates(&self) -> Result<(), Failure> {
        let batches = |each: fn(&str) -> Vec<u8>| -> Vec<Vec<u8>> {
            let batch = |paths: &[String]| paths.iter().flat_map(|path| each(path)).collect();
            self.nodes.chunks(WINDOW).map(batch).collect()
        };
        for (title, port, batches) in [
            ("cached gets", Port::Read, vec![get(&self.root, false)]),
            ("cached multi-reads of 64 nodes", Port::Read, vec![multi_read(&self.nodes[..64])]),
            ("relayed gets (goal: 0.9 × direct)", Port::Cell, batches(|path| get(path, false))),
            ("relayed sets (goal: 0.9 × direct)", Port::Cell, batches(set)),
        ] {
            println!("{title}");
            self.compare(&self.server, port, CLIENTS, &batches)?;
        }
        Ok(())
    }

    /// Prints rates and CPU times for `clients` that repeat `batches`, at `server` and at a gateway to it.
    fn compare(
        &self,
        server: &str,
        port: Port,
        clients: usize,
        batches: &[Vec<u8>],
    ) -> Result<(), Failure> {
        let rate_at = |address: &str| rate_with(clients, || connect(address), batches);
        let mut rounds = vec![Vec::new(); self.builds.len()];
        let mut direct = Vec::new();
        for _ in 0..ROUNDS {
            let base = rate_at(server)?;
            direct.push(base);
            for (build, rounds) in self.builds.iter().zip(&mut rounds) {
                // An idle gateway may get events for the writes of others, so only one runs at a time.
                let gateway = Server::gateway(build, server, &[])?;
                let before = gateway.cpu()?;
                let rate = rate_at(gateway.address(port))?;
                let cpu = (gateway.cpu()? - before) / (rate * ROUND.as_secs_f64());
                rounds.push([rate, rate / base, cpu]);
            }
        }
        println!("  direct: {:.0} a second", median(direct));
        let mut older: Option<(f64, f64)> = None;
        for (build, rounds) in self.builds.iter().zip(rounds) {
            let [rate, ratio, cpu] =
                [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at]).collect()));
            println!(
                "  {}: {rate:.0} a second ({ratio:.2} × direct){}, {cpu:.2} µs of CPU each{}",
                build.name,
                versus_older(rate, older.map(|older| older.0)),
                versus_older(cpu, older.map(|older| older.1)),
            );
            older = Some((rate, cpu));
        }
        Ok(())
    }

    /// Returns the frames that the server receives and sends for each write of a node that nobody reads.
    fn frames_per_write(&self) -> Result<f64, Failure> {
        let frames = || Ok::<_, Failure>(self.figure("Received")? + self.figure("Sent")?);
        let before = frames()?;
        self.send(vec![set(&self.nodes[0]); UNREAD_WRITES])?;
        Ok((frames()? - before) / UNREAD_WRITES as f64)
    }

    fn writes(&self) -> Result<(), Failure> {
        println!("frames to the gateway for a write to a node that no client reads (goal: 0)");
        let direct = self.frames_per_write()?;
        for build in &self.builds {
            let gateway = Server::gateway(build, &self.server, &[])?;
            let read = |_| get(&self.nodes[1], true);
            let readers = Crowd::connect(gateway.address(Port::Read), 100, read)?;
            println!("  {}: {:.2}", build.name, (self.frames_per_write()? - direct).max(0.0));
            readers.close()?;
        }
        Ok(())
    }

    /// Runs `part` with the paths of [`MANY_NODES`] nodes that exist only meanwhile.
    fn with_many_nodes(
        &self,
        part: fn(&Bench, &[String]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let path = |number| format!("{}/many-{number:05}", self.root);
        let paths: Vec<_> = (0..MANY_NODES).map(path).collect();
        let creates: Vec<_> = paths.iter().map(|path| create(path, false)).collect();
        self.pipeline(&creates)?;
        // A new server compiles its code for reads.
        let gets: Vec<_> = paths.iter().map(|path| get(path, false)).collect();
        self.pipeline(&gets)?;
        part(self, &paths)?;
        let deletes: Vec<_> = paths.iter().map(|path| delete(path)).collect();
        self.pipeline(&deletes)
    }

    /// Like [`Bench::send`], with several requests in flight.
    fn pipeline(&self, requests: &[Vec<u8>]) -> Result<(), Failure> {
        let mut client = Reader::connect(&self.server)?;
        client.pipeline(requests)?;
        client.close()
    }

    /// Opens a session whose first read has succeeded, so a gateway at `address` has reached the server.
    fn ready_reader(&self, address: &str) -> Result<Reader, Failure> {
        let mut reader = Reader::connect(address)?;
        reader.pipeline([&get(&self.root, false)])?;
        Ok(reader)
    }

    /// Returns the number of requests that the server receives during `work`, and the result of `work`.
    fn count_requests<T>(
        &self,
        work: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<(f64, T), Failure> {
        let before = self.figure("Received")?;
        let result = work()?;
        // The server counts the second `srvr`, too.
        Ok((self.figure("Received")? - before - 1.0, result))
    }

    /// Measures one client of `address` that sends `requests`.
    fn measure_reads<'a>(
        &self,
        address: &str,
        requests: impl IntoIterator<Item = &'a Vec<u8>>,
    ) -> Result<Reads, Failure> {
        let mut reader = self.ready_reader(address)?;
        let (received, (reads, time)) = self.count_requests(|| {
            let begin = Instant::now();
            let reads = reader.pipeline(requests)?;
            Ok((reads as f64, begin.elapsed()))
        })?;
        reader.close()?;
        Ok(Reads { per_second: reads / time.as_secs_f64(), requests_per_read: received / reads })
    }

    /// Prints the results of `measure` for `server` and for a gateway to it, in alternating rounds.
    ///
    /// Each round has a new gateway, so its cache is empty.
    fn compare_reads(
        &self,
        server: &str,
        measure: impl Fn(&str) -> Result<Reads, Failure>,
    ) -> Result<(), Failure> {
        let mut direct = Vec::new();
        let mut rounds: Vec<_> = self.builds.iter().map(|_| Vec::new()).collect();
        for _ in 0..ROUNDS {
            direct.push(measure(server)?);
            for (build, rounds) in self.builds.iter().zip(&mut rounds) {
                let gateway = Server::gateway(build, server, &[])?;
                rounds.push(measure(gateway.address(Port::Read))?);
            }
        }
        let print = |name: &str, rounds: &[Reads]| {
            println!(
                "  {name}: {:.0} a second ({:.2} × direct), {:.2} requests at the server for each",
                median_of(rounds, |round| round.per_second),
                median_ratio(rounds, &direct, |round| round.per_second),
                median_of(rounds, |round| round.requests_per_read),
            );
        };
        print("direct", &direct);
        for (build, rounds) in self.builds.iter().zip(&rounds) {
            print(build.name, rounds);
        }
        Ok(())
    }

    fn misses(&self, paths: &[String]) -> Result<(), Failure> {
        println!("gets that miss the cache, {WINDOW} in flight (goal: 0.8 × direct, 1 request)");
        let gets: Vec<_> = paths.iter().map(|path| get(path, false)).collect();
        self.compare_reads(&self.server, |address| self.measure_reads(address, &gets))?;
        for build in &self.builds {
            let gateway = Server::gateway(build, &self.server, &[])?;
            let (received, ()) = self.count_requests(|| {
                self.measure_reads(gateway.address(Port::Read), &gets)?;
                std::thread::sleep(DEFERRED_WORK);
                Ok(())
            })?;
            println!(
                "  {}, including the next {DEFERRED_WORK:?}: {:.2} requests at the server for each",
                build.name,
                received / gets.len() as f64,
            );
        }
        Ok(())
    }

    fn far(&self, paths: &[String]) -> Result<(), Failure> {
        let runtime = tokio::runtime::Runtime::new()?;
        let proxy = runtime.block_on(FaultProxy::start(&self.server))?;
        proxy.round_trip(ROUND_TRIP);
        let multi_reads: Vec<_> = paths.chunks(8).map(multi_read).collect();
        let get_acls: Vec<_> = paths.iter().map(|path| get_acl(path)).collect();
        for (title, requests) in [("multi-reads of 8 nodes", multi_reads), ("getACL", get_acls)] {
            println!("{title}, {WINDOW} in flight, {ROUND_TRIP:?} away (goal: 0.8 × direct)");
            self.compare_reads(&proxy.addr(), |address| {
                proxy.clear_log();
                let end = Instant::now() + ROUND;
                self.measure_reads(address, requests.iter().take_while(|_| Instant::now() < end))
            })?;
        }
        Ok(())
    }

    /// Returns the session of a reader that has watched all `paths` at `address`, and has disconnected.
    fn watch_all(&self, address: &str, paths: &[String]) -> Result<Session, Failure> {
        let gets: Vec<_> = paths.iter().map(|path| get(path, true)).collect();
        let mut reader = self.ready_reader(address)?;
        reader.pipeline(&gets)?;
        Ok(reader.disconnect())
    }

    /// Measures how `session` resumes at `address`, restores its watches on `paths`, and reads a node.
    fn measure_resume(
        &self,
        address: &str,
        session: &Session,
        paths: &[String],
    ) -> Result<Resume, Failure> {
        self.ready_reader(address)?.close()?;
        let mut burst = session.set_watches(paths);
        burst.push(get(&self.nodes[0], false));
        let (requests, (reader, events, time)) = self.count_requests(|| {
            let begin = Instant::now();
            let mut reader = Reader::resume(address, session)?;
            let events = reader.burst(&burst)?;
            Ok((reader, events, begin.elapsed()))
        })?;
        reader.close()?;
        Ok(Resume { milliseconds: time.as_secs_f64() * 1000.0, requests, events: events as f64 })
    }

    fn resume(&self, paths: &[String]) -> Result<(), Failure> {
        println!("resume of a reader with {MANY_NODES} watches (goal: 3 × direct)");
        let mut direct = Vec::new();
        let mut rounds: Vec<_> = self.builds.iter().map(|_| Vec::new()).collect();
        for _ in 0..ROUNDS {
            let session = self.watch_all(&self.server, paths)?;
            // The server removes the watches of the old connection first.
            std::thread::sleep(Duration::from_secs(1));
            direct.push(self.measure_resume(&self.server, &session, paths)?);
            for (build, rounds) in self.builds.iter().zip(&mut rounds) {
                let first = Server::gateway(build, &self.server, &[])?;
                let second = Server::gateway(build, &self.server, &[])?;
                let session = self.watch_all(first.address(Port::Read), paths)?;
                drop(first);
                std::thread::sleep(Duration::from_secs(1));
                rounds.push(self.measure_resume(second.address(Port::Read), &session, paths)?);
            }
        }
        let print = |name: &str, rounds: &[Resume]| {
            println!(
                "  {name}: {:.0} ms ({:.2} × direct), {:.0} requests at the server, {:.0} events",
                median_of(rounds, |round| round.milliseconds),
                median_ratio(rounds, &direct, |round| round.milliseconds),
                median_of(rounds, |round| round.requests),
                median_of(rounds, |round| round.events),
            );
        };
        print("direct", &direct);
        for (build, rounds) in self.builds.iter().zip(&rounds) {
            print(build.name, rounds);
        }
        Ok(())
    }

    /// Measures, in each round, a write and how all `readers` get their events and read the node again.
    fn deliver(&self, readers: &mut Crowd) -> Result<Vec<Delivery>, Failure> {
        let read = get(&self.root, true);
        readers.ask(&read)?;
        let mut writer = Reader::connect(&self.server)?;
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let (received, time) = self.count_requests(|| {
                let begin = Instant::now();
                writer.pipeline([&set(&self.root)])?;
                readers.ask_after_event(&read)?;
                Ok(begin.elapsed())
            })?;
            let milliseconds = time.as_secs_f64() * 1000.0;
            rounds.push(Delivery { milliseconds, requests: received - 1.0 });
        }
        writer.close()?;
        Ok(rounds)
    }

    fn readers(&self) -> Result<(), Failure> {
        println!(
            "one change for {READERS} watchers that read it again \
             (goal: 1 % of the requests, 8 KiB each, 2 sessions for each of 2 cells)"
        );
        let read = |_| get(&self.root, false);
        let mut readers = Crowd::connect(&self.server, READERS, read)?;
        let direct = self.deliver(&mut readers)?;
        readers.close()?;
        let direct_time = median_of(&direct, |round| round.milliseconds);
        let direct_requests = median_of(&direct, |round| round.requests);
        println!("  direct: {direct_time:.0} ms, {direct_requests:.0} requests at the server");
        let mut older: Option<(f64, f64)> = None;
        for build in &self.builds {
            // The server needs a moment to notice that the previous clients are gone.
            std::thread::sleep(Duration::from_secs(1));
            let connections = self.figure("Connections")?;
            let gateway = Server::gateway(build, &self.server, &[])?;
            let address = gateway.address(Port::Read);
            Crowd::connect(address, 1, read)?.close()?;
            let before = gateway.memory()?;
            let mut readers = Crowd::connect(address, READERS, read)?;
            let rounds = self.deliver(&mut readers)?;
            let time = median_of(&rounds, |round| round.milliseconds);
            let requests = median_of(&rounds, |round| round.requests);
            let size = (gateway.memory()? - before) / READERS as f64;
            println!(
                "  {}: {time:.0} ms ({:.2} × direct){}, {requests:.0} requests at the server \
                 ({:.2} % of direct), {size:.1} KiB each{}, {} sessions",
                build.name,
                time / direct_time,
                versus_older(time, older.map(|older| older.1)),
                100.0 * requests / direct_requests,
                versus_older(size, older.map(|older| older.0)),
                self.figure("Connections")? - connections,
            );
            older = Some((size, time));
            readers.close()?;
        }
        Ok(())
    }

    fn tls(&self) -> Result<(), Failure> {
        println!("cached gets over TLS (goal: 10 × the TLS port of a server)");
        let site = tls::TlsSite::start()?;
        let plain = site.ensemble.addrs();
        touch(&plain, &self.root)?;
        let build = self.builds.last().ok_or("no build")?;
        let gateway = Server::gateway(build, &plain, &["--listen-cert", &site.key_store])?;
        let gets = [get(&self.root, false)];
        let rate = |address: &str| rate_with(CLIENTS, site.client(address), &gets);
        let mut rounds = Vec::new();
        for _ in 0..WARM_UP_ROUNDS + ROUNDS {
            let direct = rate(&site.address)?;
            let cached = rate(gateway.address(Port::Read))?;
            rounds.push([direct, cached, cached / direct]);
        }
        let [direct, cached, ratio] =
            [0, 1, 2].map(|at| median(rounds[WARM_UP_ROUNDS..].iter().map(|it| it[at]).collect()));
        println!("  direct: {direct:.0} a second");
        println!("  gateway: {cached:.0} a second ({ratio:.2} × direct)");
        let before = gateway.memory()?;
        let client = site.client(gateway.address(Port::Read));
        let idle: Result<Vec<_>, _> = (0..OWNERS).map(|_| client()).collect();
        let size = (gateway.memory()? - before) / idle?.len() as f64;
        println!("  {OWNERS} idle clients: {size:.1} KiB each");
        Ok(())
    }

    fn top(&self) -> Result<(), Failure> {
        println!("CPU for each request, with statistics for zk top (goal: 1.15 × --no-top)");
        let build = self.builds.last().ok_or("no build")?;
        let spread: Vec<Vec<u8>> = (self.nodes.chunks(WINDOW))
            .map(|paths| paths.iter().flat_map(|path| get(path, false)).collect())
            .collect();
        // More paths than the tables of `zk top` hold.
        let missing: Vec<Vec<u8>> = (0..CLIENTS)
            .map(|client| (0..1000).flat_map(|n| sync(&format!("/{client}/{n}"))).collect())
            .collect();
        for (title, port, batches) in [
            ("cached gets of one node", Port::Read, &[get(&self.root, false)][..]),
            ("cached gets of 512 nodes", Port::Read, &spread),
            ("relayed gets of 512 nodes", Port::Cell, &spread),
            ("relayed syncs of 8,000 paths", Port::Cell, &missing),
        ] {
            let cpu = |options: &[&str]| {
                let gateway = Server::gateway(build, &self.server, options)?;
                let before = gateway.cpu()?;
                let rate = rate(gateway.address(port), batches)?;
                Ok::<_, Failure>((gateway.cpu()? - before) / (rate * ROUND.as_secs_f64()))
            };
            let mut rounds = Vec::new();
            for _ in 0..ROUNDS {
                let without = cpu(&["--no-top"])?;
                let with = cpu(&[])?;
                rounds.push([with, with / without]);
            }
            let [with, ratio] = [0, 1].map(|at| median(rounds.iter().map(|it| it[at]).collect()));
            println!("  {title}: {with:.2} µs ({ratio:.2} × --no-top)");
        }
        Ok(())
    }

    fn flood(&self) -> Result<(), Failure> {
        println!("one client floods a cell port with writes (goal: named in 2 s, p99 2 × quiet)");
        let build = self.builds.last().ok_or("no build")?;
        let path = &self.nodes[0];
        let others = [get(&self.root, false), set(&self.nodes[1])];
        for limit in [&[][..], &["--rate-limit", "1000"]] {
            let options = [&["--http", "127.0.0.1:0"], limit].concat();
            let gateway = Server::gateway(build, &self.server, &options)?;
            let addresses = [gateway.address(Port::Read), gateway.address(Port::Cell)];
            let url = &gateway.addresses[2];
            let mut rounds = Vec::new();
            for _ in 0..ROUNDS {
                let quiet = flood::p99(addresses, &others)?;
                let flood = flood::Flood::start(gateway.address(Port::Cell), set(path))?;
                let (flooded, named) = std::thread::scope(|scope| {
                    let others = scope.spawn(|| flood::p99(addresses, &others));
                    let named = flood::until_named(&build.binary, url, path);
                    (others.join().map_err(|_| "a client failed"), named)
                });
                let flooded = flooded??;
                let named = named?;
                flood.stop()?;
                let ratios = [0, 1].map(|at| flooded[at] / quiet[at]);
                rounds.push([named, flooded[0], ratios[0], flooded[1], ratios[1]]);
            }
            let named = rounds.iter().map(|it| it[0]).fold(0.0, f64::max);
            let [get, gets, set, sets] =
                [1, 2, 3, 4].map(|at| median(rounds.iter().map(|it| it[at]).collect()));
            println!(
                "  {}: named within {named:.2} s; p99 of other clients' cached gets {get:.2} ms \
                 ({gets:.2} × quiet), of their sets {set:.2} ms ({sets:.2} × quiet)",
                if limit.is_empty() { "no limit".into() } else { limit.join(" ") },
            );
        }
        Ok(())
    }

    fn failover(&self) -> Result<(), Failure> {
        println!(
            "{OWNERS} owners of ephemeral nodes on a cell port (goal: 32 KiB each, served 2 s after kill -9)"
        );
        let path = |number: usize| format!("{}/owner-{number}", self.root);
        let own = |number| create(&path(number), true);
        let mut owners = Crowd::connect(&self.server, OWNERS, own)?;
        let begin = Instant::now();
        owners.move_to(&self.server, path)?;
        let direct = begin.elapsed().as_secs_f64();
        println!("  direct: served {direct:.2} s after a reconnect");
        owners.close()?;
        let mut older: Option<(f64, f64)> = None;
        for build in &self.builds {
            let first = Server::gateway(build, &self.server, &[])?;
            let second = Server::gateway(build, &self.server, &[])?;
            Crowd::connect(first.address(Port::Cell), 1, |_| set(&self.root))?.close()?;
            let before = first.memory()?;
            let mut owners = Crowd::connect(first.address(Port::Cell), OWNERS, own)?;
            let size = (first.memory()? - before) / OWNERS as f64;
            let begin = Instant::now();
            drop(first);
            owners.move_to(second.address(Port::Cell), path)?;
            let time = begin.elapsed().as_secs_f64();
            println!(
                "  {}: {size:.1} KiB each{}, served after {time:.2} s ({:.2} × direct){}",
                build.name,
                versus_older(size, older.map(|older| older.0)),
                time / direct,
                versus_older(time, older.map(|older| older.1)),
            );
            older = Some((size, time));
            owners.close()?;
        }
        Ok(())
    }
}

fn builds() -> Vec<Build> {
    let older = std::env::var("ZKCELLS_OLDER_GATEWAY").ok();
    let older = older.map(|binary| Build { name: "older", binary });
    let binary = std::env::var("ZKCELLS_BINARY").unwrap_or(env!("CARGO_BIN_EXE_zk").into());
    older.into_iter().chain([Build { name: "gateway", binary }]).collect()
}

fn run() -> Result<(), Failure> {
    cells::provide()?;
    let server = Cells::from_env()?.address_of(&zkcells::ZkPath::new("/zk/nyc")?)?.to_string();
    let process = std::fs::read_to_string(format!("{}/nyc/1/pid", std::env::var("ZKCELLS_RUN")?))?;
    let pinned = Command::new("taskset")
        .args(["--all-tasks", "--cpu-list", "--pid", "0", process.trim()])
        .stdout(Stdio::null())
        .status()?;
    if !pinned.success() {
        return Err("taskset failed".into());
    }

    touch(&server, "/zk/nyc")?;
    let root = format!("/zk/nyc/bench-gateway-{}", std::process::id());
    let nodes = (0..CLIENTS * WINDOW).map(|number| format!("{root}/{number}")).collect();
    let bench = Bench { server, root, nodes, builds: builds() };
    let all = || [&bench.root].into_iter().chain(&bench.nodes);
    bench.send(all().map(|path| create(path, false)))?;
    let mut parts: Vec<_> = std::env::args().skip(1).filter(|part| part != "--bench").collect();
    if parts.is_empty() {
        parts = PARTS.map(String::from).into();
    }
    for part in parts {
        match &*part {
            "cached" => bench.cached()?,
            "rates" => bench.rates()?,
            "writes" => bench.writes()?,
            "misses" => bench.with_many_nodes(Bench::misses)?,
            "far" => bench.with_many_nodes(Bench::far)?,
            "resume" => bench.with_many_nodes(Bench::resume)?,
            "readers" => bench.readers()?,
            "failover" => bench.failover()?,
            "tls" => bench.tls()?,
            "top" => bench.top()?,
            "flood" => bench.flood()?,
            _ => return Err(format!("{part} is not one of {}", PARTS.join(", ")).into()),
        }
    }
    bench.send(all().rev().map(|path| delete(path)))
}
