//! A client that floods a gateway from an address of its own, and what the other clients notice.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use rustix::net;
use rustix::net::{AddressFamily, SocketType};

use super::load::{Failure, WINDOW, connect, handshake, reply, success};

const FLOODER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// How many requests of each kind the other clients send, and the pause after each pair.
const PROBES: (usize, Duration) = (1000, Duration::from_millis(3));

/// One connection that writes requests as fast as the gateway takes them.
pub(crate) struct Flood {
    stream: TcpStream,
    threads: [JoinHandle<()>; 2],
}

impl Flood {
    pub(crate) fn start(address: &str, request: Vec<u8>) -> Result<Flood, Failure> {
        let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
        net::bind(&socket, &SocketAddr::from((FLOODER, 0)))?;
        net::connect(&socket, &address.parse::<SocketAddr>()?)?;
        let mut stream = TcpStream::from(socket);
        stream.write_all(&handshake(0, 0, &[0; 16]))?;
        reply(&mut stream)?;
        let mut writer = stream.try_clone()?;
        let mut reader = BufReader::new(stream.try_clone()?);
        let batch = request.repeat(WINDOW);
        let threads = [
            spawn(move || while writer.write_all(&batch).is_ok() {}),
            spawn(move || while reply(&mut reader).is_ok() {}),
        ];
        Ok(Flood { stream, threads })
    }

    /// Resets the connection, so that the gateway does not work off its backlog.
    pub(crate) fn stop(self) -> Result<(), Failure> {
        net::sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO))?;
        self.stream.shutdown(Shutdown::Both)?;
        for thread in self.threads {
            thread.join().map_err(|_| "the flood failed")?;
        }
        drop(self.stream);
        // The statistics and the budget forget the flood.
        sleep(Duration::from_secs(2));
        Ok(())
    }
}

/// Returns the 99th percentile of the latency of each request at its address, in milliseconds.
pub(crate) fn p99(addresses: [&str; 2], requests: &[Vec<u8>; 2]) -> Result<[f64; 2], Failure> {
    let mut clients = [(connect(addresses[0])?, Vec::new()), (connect(addresses[1])?, Vec::new())];
    for _ in 0..PROBES.0 {
        for ((stream, times), request) in clients.iter_mut().zip(requests) {
            let start = Instant::now();
            stream.write_all(request)?;
            success(stream)?;
            times.push(start.elapsed().as_secs_f64() * 1000.0);
        }
        sleep(PROBES.1);
    }
    Ok(clients.map(|(_, mut times)| {
        times.sort_by(f64::total_cmp);
        times[times.len() * 99 / 100]
    }))
}

/// Returns the seconds until `zk top` has the flooding client and `path` in its first rows.
pub(crate) fn until_named(zk: &str, url: &str, path: &str) -> Result<f64, Failure> {
    let start = Instant::now();
    let mut top = Command::new(zk);
    let top = top.args(["top", url, "--json", "--interval", "100ms"]);
    let mut child = top.stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
    let mut reports = lines.take(100).filter_map(|line| serde_json::from_str(&line.ok()?).ok());
    let is_named = reports.any(|report: serde_json::Value| {
        report["clients"][0]["name"] == FLOODER.to_string()
            && report["paths"][0]["name"].as_str().is_some_and(|name| name.ends_with(path))
    });
    child.kill()?;
    child.wait()?;
    if is_named { Ok(start.elapsed().as_secs_f64()) } else { Err("zk top missed the flood".into()) }
}
