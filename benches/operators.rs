//! The `zk` subcommands for whole trees, against zk-shell and against Kazoo with one node at a time.
//!
//! `cargo bench --bench operators -- [start] [search] [sync] [memory] [nodes=100000] [large=1000000] [width=100]`
//!
//! Without a part, all parts run. `memory` uses `large` nodes, and the others use `nodes`. Each node
//! has 100 bytes, and each directory has `width` nodes. Times cover whole processes: the
//! median of three runs for `zk`, and one run for a rival. Results are checked.

#[path = "support/cells.rs"]
mod cells;

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use zkcells::{Conn as _, ConnExt as _, Mode, Multi, ZkConn, tree};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const ZK: &str = env!("CARGO_BIN_EXE_zk");
const RIVALS: &str = concat!(env!("ZKCELLS_REPOSITORY"), "/benches/rivals");
const PARTS: [&str; 4] = ["start", "search", "sync", "memory"];
const ROUNDS: usize = 3;

/// The cells for tests have too little memory for a million nodes, and no optimizing compiler.
const JAVA: (&str, &str) = ("_JAVA_OPTIONS", "-Xmx2g -Xmn256m -Xms512m -XX:TieredStopAtLevel=4");

fn main() -> Result<(), Failure> {
    let mut parts = Vec::new();
    let mut nodes = 100_000;
    let mut large = 1_000_000;
    let mut width = 100;
    for arg in std::env::args().skip(1).filter(|arg| arg != "--bench") {
        match arg.split_once('=') {
            Some(("nodes", number)) => nodes = number.parse()?,
            Some(("large", number)) => large = number.parse()?,
            Some(("width", number)) => width = number.parse::<std::num::NonZeroUsize>()?.get(),
            None if PARTS.contains(&&*arg) => parts.push(arg),
            _ => {
                return Err(
                    format!("{arg}: expected {PARTS:?}, nodes=N, large=N or width=N").into()
                );
            }
        }
    }
    let wants = |part: &str| parts.is_empty() || parts.iter().any(|wanted| wanted == part);
    cells::provide_with(&[JAVA])?;
    let bench = Bench::new(width)?;
    if wants("start") {
        bench.start()?;
    }
    if wants("search") || wants("sync") {
        bench.fill(nodes)?;
        if wants("search") {
            bench.search(nodes)?;
        }
        if wants("sync") {
            bench.sync()?;
        }
        remove(&bench.source)?;
    }
    if wants("memory") {
        bench.fill(large)?;
        bench.memory()?;
        remove(&bench.source)?;
    }
    Ok(())
}

struct Bench {
    /// The addresses of the two cells.
    nyc: String,
    sjc: String,
    /// The paths of the tree in nyc and of its copy in sjc.
    source: String,
    copy: String,
    width: usize,
    /// The directory with zk-shell and Kazoo.
    packages: String,
}

impl Bench {
    fn new(width: usize) -> Result<Self, Failure> {
        let config = std::fs::read(std::env::var("ZK_CLIENT_CONFIG")?)?;
        let config: serde_json::Value = serde_json::from_slice(&config)?;
        let address = |cell: &str| config[cell].as_str().ok_or(format!("there is no cell {cell}"));
        let mut install = Command::new(format!("{RIVALS}/install"));
        install.env("CARGO_TARGET_DIR", Path::new(env!("CARGO_TARGET_TMPDIR")).join(".."));
        zk(&["touch", "-p", "/zk/nyc/operators", "/zk/sjc/operators"])?;
        Ok(Bench {
            nyc: address("nyc")?.into(),
            sjc: address("sjc")?.into(),
            source: format!("/zk/nyc/operators/{}", std::process::id()),
            copy: format!("/zk/sjc/operators/{}", std::process::id()),
            width,
            packages: run(install.arg("zk-shell"))?.output.trim().into(),
        })
    }

    fn python(&self, script: String, args: &[&str]) -> Result<Run, Failure> {
        run(Command::new("python3").env("PYTHONPATH", &self.packages).arg(script).args(args))
    }

    fn zk_shell(&self, line: &str) -> Result<Run, Failure> {
        self.python(format!("{}/bin/zk-shell", self.packages), &["--run-once", line, &self.nyc])
    }

    fn kazoo(&self, subcommand: &str) -> Result<Run, Failure> {
        let args = [subcommand, &self.nyc, &self.source, &self.sjc, &self.copy];
        self.python(format!("{RIVALS}/kazoo_trees.py"), &args)
    }

    /// Creates the tree. Every hundredth node has `needle` in its name and in its data.
    #[tokio::main(flavor = "current_thread")]
    async fn fill(&self, nodes: usize) -> Result<(), Failure> {
        println!("\n{nodes} nodes, {} in each directory", self.width);
        let conn = ZkConn::connect(&self.nyc, Default::default()).await?;
        tree::ensure_path(&conn, &self.source).await?;
        for first in (0..nodes).step_by(1000) {
            let mut batch = Multi::new();
            for number in first..nodes.min(first + 1000) {
                let directory = format!("{}/{:07}", self.source, number / self.width);
                if number % self.width == 0 {
                    batch = batch.create(&directory, "directory", Mode::Persistent);
                }
                let name =
                    format!("{number:07}-{}", if number % 100 == 0 { "needle" } else { "hay" });
                batch = batch.create(
                    format!("{directory}/{name}"),
                    format!("{name:.<100}"),
                    Mode::Persistent,
                );
            }
            conn.multi(batch).await?;
        }
        Ok(conn.close().await?)
    }

    fn start(&self) -> Result<(), Failure> {
        for args in [&["--version"][..], &["--server", "memory:", "ls", "/"]] {
            let took = median(101, || zk(args))?.seconds * 1000.0;
            println!("zk {}: {took:.1} ms (goal: 5 ms)", args.join(" "));
        }
        println!("zk-shell ls /: {:.0} ms", self.zk_shell("ls /")?.seconds * 1000.0);
        println!("size of zk: {} bytes", std::fs::metadata(ZK)?.len());
        Ok(())
    }

    fn search(&self, nodes: usize) -> Result<(), Failure> {
        let source = &*self.source;
        // The server compiles its code during the first requests.
        median(ROUNDS, || zk(&["du", source]))?;
        for (subcommand, args) in [("find", ["--name", "*needle"]), ("grep", ["-l", "needle"])] {
            let ours = median(ROUNDS, || zk(&[subcommand, args[0], args[1], source]))?;
            let theirs = self.zk_shell(&format!("{subcommand} {source} needle"))?;
            for one in [&ours, &theirs] {
                one.check(one.output.lines().count() == nodes.div_ceil(100))?;
            }
            compare(subcommand, &ours, "zk-shell", &theirs, 30);
            first_line(subcommand, &ours);
        }
        let ours = median(ROUNDS, || zk(&["du", source]))?;
        let all = (1 + nodes + nodes.div_ceil(self.width)).to_string();
        ours.check(ours.output.split_whitespace().nth(1) == Some(&all))?;
        let theirs = self.zk_shell(&format!("du {source}"))?;
        theirs.check(theirs.output.starts_with(|c| matches!(c, '1'..='9')))?;
        compare("du", &ours, "zk-shell", &theirs, 30);
        first_line("du", &ours);
        first_line("du --sort none", &median(ROUNDS, || zk(&["du", "--sort", "none", source]))?);
        Ok(())
    }

    fn sync(&self) -> Result<(), Failure> {
        let Bench { nyc, sjc, source, copy, .. } = self;
        let copied = |sync: &dyn Fn() -> Result<Run, Failure>| {
            remove(copy)?;
            let run = sync()?;
            self.check_copy().map(|()| run)
        };
        let sync = median(ROUNDS, || copied(&|| zk(&["sync", source, copy, "--yes"])))?;
        let diff = median(ROUNDS, || zk(&["diff", source, copy]))?;
        compare("sync", &sync, "Kazoo", &copied(&|| self.kazoo("sync"))?, 20);
        let theirs = self.kazoo("diff")?;
        theirs.check(theirs.output.is_empty())?;
        compare("diff", &diff, "Kazoo", &theirs, 20);
        // The flags: not asynchronous, which is the default; not verbose; no confirmation prompt.
        let mirror = format!("mirror zk://{nyc}{source} zk://{sjc}{copy} false false true");
        compare("sync", &sync, "zk-shell mirror", &copied(&|| self.zk_shell(&mirror))?, 50);
        // The `diff` of zk-shell cannot compare two ensembles.
        compare("diff", &diff, "zk-shell mirror of equal trees", &self.zk_shell(&mirror)?, 50);
        let mirror = mirror.replace("false false", "true false");
        let theirs = copied(&|| self.zk_shell(&mirror))?;
        compare("sync", &sync, "zk-shell mirror with asynchronous listing", &theirs, 50);
        remove(copy)
    }

    fn memory(&self) -> Result<(), Failure> {
        let source = &*self.source;
        let copy = &*self.copy;
        let file = format!("{}/peak-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
        for args in [&["sync", source, copy, "--yes"][..], &["diff", source, copy], &["du", source]]
        {
            let took =
                run(Command::new("/usr/bin/time").args(["-f%M", "-o", &file, ZK]).args(args))?;
            let peak = std::fs::read_to_string(&file)?.trim().parse::<f64>()? / 1024.0;
            println!("{:4} {:7.3} s, peak memory {peak:.1} MiB (goal: 64)", args[0], took.seconds);
        }
        std::fs::remove_file(file)?;
        self.check_copy()?;
        remove(copy)
    }

    /// Fails unless both trees have the same numbers of bytes and nodes.
    fn check_copy(&self) -> Result<(), Failure> {
        let source = zk(&["du", "-d0", &self.source])?;
        let copy = zk(&["du", "-d0", &self.copy])?;
        copy.check(copy.output == source.output.replace(&self.source, &self.copy))
    }
}

/// A process that has succeeded.
struct Run {
    command: String,
    output: String,
    /// The seconds until its first line, and until it exits.
    first_line: f64,
    seconds: f64,
}

impl Run {
    fn check(&self, is_right: bool) -> Result<(), Failure> {
        match is_right {
            true => Ok(()),
            false => Err(format!("{}: wrong result: {:.500}", self.command, self.output).into()),
        }
    }
}

fn run(command: &mut Command) -> Result<Run, Failure> {
    let start = Instant::now();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut stdout = BufReader::new(child.stdout.take().ok_or("no output")?);
    let mut output = String::new();
    stdout.read_line(&mut output)?;
    let first_line = start.elapsed().as_secs_f64();
    stdout.read_to_string(&mut output)?;
    let status = child.wait()?;
    let seconds = start.elapsed().as_secs_f64();
    let run = Run { command: format!("{command:?}, {status}"), output, first_line, seconds };
    run.check(status.success()).map(|()| run)
}

fn zk(args: &[&str]) -> Result<Run, Failure> {
    run(Command::new(ZK).args(args))
}

fn remove(path: &str) -> Result<(), Failure> {
    zk(&["rm", "-rf", "--yes", "--no-undo", path]).map(drop)
}

/// Returns the run with the median time, and with the median time of the first line.
fn median(rounds: usize, run: impl Fn() -> Result<Run, Failure>) -> Result<Run, Failure> {
    let mut runs = (0..rounds).map(|_| run()).collect::<Result<Vec<_>, _>>()?;
    runs.sort_by(|one, other| one.first_line.total_cmp(&other.first_line));
    let first_line = runs[rounds / 2].first_line;
    runs.sort_by(|one, other| one.seconds.total_cmp(&other.seconds));
    Ok(Run { first_line, ..runs.swap_remove(rounds / 2) })
}

fn compare(subcommand: &str, ours: &Run, rival: &str, theirs: &Run, goal: u32) {
    let ours = ours.seconds;
    let theirs = theirs.seconds;
    println!(
        "{subcommand:4} {ours:7.3} s, {rival} {theirs:.2} s: {:.1} times (goal: {goal})",
        theirs / ours
    );
}

fn first_line(subcommand: &str, run: &Run) {
    println!("     first line of {subcommand}: {:.1} ms (goal: 50 ms)", run.first_line * 1000.0);
}
