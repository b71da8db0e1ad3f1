//! Times each feature that works on many nodes, through the library, the command and HTTP. `run` starts it.
//!
//! A row is one feature on one shape at one distance, run once in a new session. It shows the seconds, and the requests
//! for each node of the tree. The times of the command include its start and its dial. A wrong result stops the run.

mod bare;
mod command;
mod library;
mod link;
mod shapes;

use std::time::{Duration, Instant};

use serde_json::json;
use zkcells::{Cells, Conn as _, ConnExt as _, Mode, SessionOptions, ZkConn, ZkPath, tree};

use self::command::{Effect, Zk};
use self::library::Operation;
use self::link::Link;
use self::shapes::Shape;

const DISTANCES: [(&str, Duration); 2] =
    [("near", Duration::ZERO), ("far", Duration::from_millis(50))];

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The paths that a row works on, as the servers store them.
struct Trees {
    /// The tree in the first cell.
    top: String,
    /// An equal tree in both cells.
    twin: String,
    /// A path that no cell has.
    new: String,
}

/// The cost of one run.
struct Cost {
    seconds: f64,
    requests: usize,
}

/// Two cells at one distance.
struct Bench<'a> {
    distance: &'static str,
    links: [Link; 2],
    /// These bypass the links.
    direct: &'a [ZkConn; 2],
    zk: Zk,
    /// The number of paths that `trees` has made up.
    paths: usize,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Outcome<()> {
    let cells = Cells::from_env()?;
    let server = |cell| cells.address_of(&ZkPath::new(cell)?).map(|hosts| hosts.to_string());
    let servers = [server("/zk/nyc")?, server("/zk/sjc")?];
    let direct = [connect(&servers[0]).await?, connect(&servers[1]).await?];
    for conn in &direct {
        tree::create_all(conn, "/bench/trees", "", Mode::Persistent).await?;
    }
    warm_up(&direct).await?;
    println!("{:36} {:>8} {:>9} {:>10} {:>9}", "", "seconds", "requests", "bare crate", "requests");
    for (distance, round_trip) in DISTANCES {
        let link = |server: &String| Link::start(server.clone(), round_trip);
        let links = [link(&servers[0]).await?, link(&servers[1]).await?];
        let directory = tempfile::tempdir()?;
        let cell = |link: &Link| json!({ "addrs": link.address, "root": "/" });
        let config = json!({ "nyc": cell(&links[0]), "sjc": cell(&links[1]) });
        std::fs::write(directory.path().join("cells.json"), config.to_string())?;
        std::fs::write(directory.path().join("secret"), "mirror:secret")?;
        let zk = Zk { directory: directory.path().into() };
        let mut bench = Bench { distance, links, direct: &direct, zk, paths: 0 };
        for shape in shapes::all() {
            bench.library_rows(&shape).await?;
            bench.command_rows(&shape).await?;
            bench.http_rows(&shape).await?;
        }
    }
    Ok(())
}

async fn connect(address: &str) -> Outcome<ZkConn> {
    Ok(ZkConn::connect(address, SessionOptions::default()).await?)
}

/// Lets the servers compile their code for reads and writes.
async fn warm_up(cells: &[ZkConn; 2]) -> Outcome<()> {
    for conn in cells {
        let paths: Vec<_> = (0..20_000).map(|n| format!("/warm/{n}")).collect();
        tree::create_many(conn, paths.iter().map(|path| (path, "")), Mode::Persistent).await?;
        for paths in paths.chunks(1000) {
            let stats = paths.iter().map(|path| conn.exists(path).start());
            let acls = paths.iter().map(|path| conn.acl(path).start());
            futures::future::try_join_all(stats).await?;
            futures::future::try_join_all(acls).await?;
        }
        tree::remove_all(conn, "/warm").await?;
    }
    Ok(())
}

fn check(row: &str, found: usize, expected: usize) -> Outcome<()> {
    if found == expected { Ok(()) } else { Err(format!("{row}: {found}, not {expected}").into()) }
}

impl Bench<'_> {
    /// Returns the whole name of a row, if the arguments choose it.
    fn chosen(&self, feature: &str, shape: &Shape) -> Option<String> {
        let row = format!("{feature} {} {}", shape.name, self.distance);
        let mut filters = std::env::args().skip(1).filter(|it| it != "--bench").peekable();
        let matches = |filter: String| filter.split(' ').all(|word| row.contains(word));
        (filters.peek().is_none() || filters.any(matches)).then_some(row)
    }

    /// Returns the trees of `shape`, which all rows that only read have in common.
    async fn trees(&mut self, shape: &Shape) -> Outcome<Trees> {
        let top = format!("/bench/trees/{}", shape.name);
        let twin = format!("{top}-twin");
        let [nyc, sjc] = self.direct;
        if nyc.exists(&top).await?.is_none() {
            for (conn, path) in [(nyc, &top), (nyc, &twin), (sjc, &twin)] {
                library::create(conn, shape, path).await?;
            }
        }
        self.paths += 1;
        Ok(Trees { top, twin, new: format!("/bench/trees/{}{}", self.distance, self.paths) })
    }

    /// Like `trees`, with a top that does not exist yet.
    async fn own_trees(&mut self, shape: &Shape) -> Outcome<Trees> {
        let trees = self.trees(shape).await?;
        Ok(Trees { top: format!("{}-own", trees.new), ..trees })
    }

    /// Deletes the tree `path` in the cell `cell`, and returns the number of its nodes.
    async fn remove(&self, cell: usize, path: &str) -> Outcome<usize> {
        let conn = &self.direct[cell];
        // The connection may not have seen the last writes of another session yet.
        conn.sync("/").await?;
        Ok(if conn.exists(path).await?.is_some() { tree::remove_all(conn, path).await? } else { 0 })
    }

    async fn measure<T>(&self, work: impl Future<Output = Outcome<T>>) -> Outcome<(T, Cost)> {
        let take_requests = || self.links.iter().map(Link::take_requests).sum();
        take_requests();
        let start = Instant::now();
        let value = work.await?;
        Ok((value, Cost { seconds: start.elapsed().as_secs_f64(), requests: take_requests() }))
    }

    async fn library_rows(&mut self, shape: &Shape) -> Outcome<()> {
        for (feature, operation) in library::ROWS {
            let Some(row) = self.chosen(feature, shape) else { continue };
            let writes = matches!(operation, Operation::Create | Operation::Remove);
            let mut costs = Vec::new();
            for is_ours in [true, false] {
                let trees =
                    if writes { self.own_trees(shape).await? } else { self.trees(shape).await? };
                if operation == Operation::Remove {
                    library::create(&self.direct[0], shape, &trees.top).await?;
                }
                let address = &self.links[0].address;
                let (found, cost) = if is_ours {
                    let conn = connect(address).await?;
                    let run = self.measure(library::run(operation, &conn, shape, &trees)).await?;
                    conn.close().await?;
                    run
                } else {
                    let client = zookeeper_client::Client::connect(address).await?;
                    self.measure(bare::run(operation, &client, shape, &trees)).await?
                };
                check(&row, found, operation.expected(shape))?;
                costs.push(cost);
                if operation == Operation::Create {
                    self.remove(0, &trees.top).await?;
                }
            }
            print_row(&row, shape, &costs);
        }
        Ok(())
    }

    async fn command_rows(&mut self, shape: &Shape) -> Outcome<()> {
        for (feature, arguments, effect) in command::ROWS {
            let Some(row) = self.chosen(&format!("zk {feature}"), shape) else { continue };
            let writes = matches!(effect, Effect::Changes | Effect::Removes);
            let trees =
                if writes { self.own_trees(shape).await? } else { self.trees(shape).await? };
            if writes {
                library::create(&self.direct[0], shape, &trees.top).await?;
            }
            let arguments = command::fill_in(arguments, shape, &trees);
            let (lines, cost) = self.measure(self.zk.run(&arguments)).await?;
            match effect {
                Effect::Reads => {}
                Effect::Lists => check(&row, lines.min(shape.nodes() - 1), shape.nodes() - 1)?,
                Effect::Changes => {
                    let last = shape.paths(&trees.top).into_iter().rfind(|it| it.ends_with("000"));
                    let stat = self.direct[0].get(last.unwrap_or_default()).await?.stat;
                    check(&row, (stat.version + stat.aversion).try_into()?, 1)?;
                    check(&row, self.remove(0, &trees.top).await?, shape.nodes())?;
                }
                Effect::Copies => {
                    let copied = tree::walk(&self.direct[1], &trees.new).await?.len();
                    check(&row, copied, shape.descendants.len())?;
                }
                Effect::Removes => {
                    check(&row, self.remove(0, &trees.top).await?, 0)?;
                    self.remove(0, &trees.new).await?;
                }
            }
            print_row(&row, shape, &[cost]);
        }
        Ok(())
    }

    async fn http_rows(&mut self, shape: &Shape) -> Outcome<()> {
        for (request, pattern) in command::REQUESTS {
            let Some(row) = self.chosen(request, shape) else { continue };
            let nodes = match pattern {
                "MATCHES" => shape.matches,
                "TOP/*" => shape.children(),
                _ => shape.nodes(),
            };
            if pattern != "TOP" && nodes > command::MAX_MATCHES {
                println!("{row:36} more matches than the request takes");
                continue;
            }
            let trees = self.trees(shape).await?;
            let (_ui, line) = self.zk.start("ui --no-open --http 127.0.0.1:0", "http://").await?;
            let address = line.split("http://").nth(1).unwrap_or_default();
            let address = address.split(['/', ' ']).next().unwrap_or_default();
            // The first request opens the session.
            command::search(address, "/v1/match", "/zk/nyc/bench").await?;
            let pattern = command::fill_in(pattern, shape, &trees);
            let (found, cost) = self.measure(command::search(address, request, &pattern)).await?;
            check(&row, found, nodes)?;
            print_row(&row, shape, &[cost]);
        }
        Ok(())
    }
}

fn print_row(row: &str, shape: &Shape, costs: &[Cost]) {
    print!("{row:34}");
    for Cost { seconds, requests } in costs {
        print!(" {seconds:10.3} {:9.3}", *requests as f64 / shape.nodes() as f64);
    }
    println!();
}
