//! The examples, run as a user would run them.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use zkcells_testkit::cells::{LocalCells, fresh_root};

/// The time limit for each step.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the command for an example, which cargo has built.
fn example(name: &str) -> Command {
    let tests = std::env::current_exe().unwrap();
    let mut command = Command::new(tests.parent().unwrap().with_file_name("examples").join(name));
    command.env_remove("ZK_CLIENT_CONFIG");
    command
}

struct Service {
    child: Child,
    lines: Receiver<String>,
}

impl Service {
    fn start(environment: &[(&str, &str)]) -> Service {
        Service::of("service", environment)
    }

    fn of(name: &str, environment: &[(&str, &str)]) -> Service {
        let mut command = example(name);
        command.envs(environment.iter().copied());
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let mut child = child.expect("build it before: cargo build --examples");
        let (print, lines) = mpsc::channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            // The test may have ended.
            output.lines().map_while(Result::ok).for_each(|line| drop(print.send(line)));
        });
        Service { child, lines }
    }

    fn until(&self, text: &str) {
        while !self.lines.recv_timeout(PATIENCE).expect(text).contains(text) {}
    }

    fn stop(mut self) {
        let kill = Command::new("kill").arg(self.child.id().to_string()).status();
        assert!(kill.unwrap().success());
        self.until(" stopped");
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // The process has exited, unless the test failed.
        let _ = self.child.kill();
    }
}

#[test]
fn the_service_leads_and_stops_on_cells_in_memory() {
    let service = Service::start(&[]);
    service.until(" leading ");
    service.until("instances=1");
    service.stop();
}

#[test]
fn the_jobs_are_done_once_and_the_bad_one_is_set_aside() {
    let output = example("jobs").output().expect("build it before: cargo build --examples");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let counts = ["is done", "has failed", "SetAside"].map(|what| text.matches(what).count());
    assert_eq!(counts, [3, 3, 1], "{text}");
}

#[test]
fn a_restarted_instance_registers_again() {
    let cells = LocalCells::up().unwrap();
    let config = cells.config_path().to_str().unwrap();
    let one = fresh_root();
    let two = fresh_root();
    let start = |name: &str| {
        let local = ("ZK_CLIENT_LOCAL_CELL", "nyc");
        Service::start(&[("ZK_CLIENT_CONFIG", config), local, ("NAME", name)])
    };
    let first = start(&one);
    first.until(" leading ");
    let second = start(&two);
    second.until("instances=2");
    drop(first);
    second.until(" leading ");
    let first = start(&one);
    first.until("instances=2");
    first.stop();
    second.stop();
}

// For the unit test in it.
#[path = "../../../examples/tablets.rs"]
#[expect(dead_code, reason = "its main function runs in another process")]
mod tablets;

#[test]
fn the_tablet_is_listed_beside_a_dead_cell() {
    let service = Service::of("tablets", &[]);
    service.until(" is at 10.0.0.7:3306");
    service.until("/zk/sjc");
}

#[test]
fn the_code_blocks_of_the_library_guide_are_the_example() {
    let guide = include_str!(concat!(env!("ZKCELLS_REPOSITORY"), "/etc/docs/library.md"));
    let example = include_str!(concat!(env!("ZKCELLS_REPOSITORY"), "/examples/tablets.rs"));
    let blocks: Vec<_> = guide.split("```").filter_map(|it| it.strip_prefix("rust\n")).collect();
    assert_eq!(blocks.join("\n"), example.split_once("\n\n").unwrap().1);
}
