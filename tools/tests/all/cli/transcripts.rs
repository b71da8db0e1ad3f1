//! The `zk` CLI: transcripts on the demo cells, signals and broken pipes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use crate::support::command::{
    JOURNAL, PROBE_TIMEOUT, Workdir, exit_code, signal, silent, with_default_signals, zk,
};
use crate::support::transcript::Sandbox;

fn directory() -> PathBuf {
    Path::new(env!("ZKCELLS_REPOSITORY")).join("tools/tests/transcripts")
}

/// Returns a new directory with the demo cells.
fn demo(name: &str) -> Sandbox {
    let sandbox = Sandbox::new(name);
    sandbox.copy("etc");
    sandbox.copy("cells/trees");
    sandbox.copy("tools/tests/data/zookeeper");
    sandbox
}

pub(crate) fn prepare(command: &mut Command) {
    let zk = Path::new(env!("CARGO_BIN_EXE_zk")).parent().unwrap();
    let path = format!("{}:{}", zk.display(), std::env::var("PATH").unwrap());
    command.env("PATH", path).env("ZK_PROBE_TIMEOUT", PROBE_TIMEOUT).env("ZK_JOURNAL", JOURNAL);
    command.env("ZK_CLIENT_CONFIG", "etc/demo.json").env("ZK_CLIENT_LOCAL_CELL", "nyc");
}

macro_rules! transcripts {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                let name = stringify!($name);
                let sandbox = demo(name);
                crate::support::transcript::check(&directory().join(name), sandbox.path(), prepare);
            }
        )*

        #[test]
        fn every_transcript_is_run() {
            let mut files: Vec<String> = std::fs::read_dir(directory())
                .unwrap()
                .map(|file| file.unwrap().file_name().into_string().unwrap())
                .filter(|name| directory().join(name).is_file())
                .collect();
            files.sort();
            assert_eq!(files, [$(stringify!($name)),*]);
        }
    };
}

transcripts! {
    access acl barrier cat cells completion configuration cp dead_cell doctor existing json lock logs ls names offline refusals rm search serve set shards
    stat touch usage vitess wait watch who
}

/// A cell `dead` that accepts connections and never responds.
struct Dead {
    listener: TcpListener,
    workdir: Workdir,
}

impl Dead {
    fn new() -> Dead {
        let (listener, address) = silent();
        let workdir = Workdir::new(&format!(r#"{{"dead": "{address}"}}"#));
        Dead { listener, workdir }
    }
}

/// Returns the exit code; `None` if the command did not exit within 20 s.
fn code(mut child: Child) -> Option<i32> {
    let process = child.id();
    let (running, has_ended) = mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        if has_ended.recv_timeout(Duration::from_secs(20)) == Err(RecvTimeoutError::Timeout) {
            signal(process, "-KILL");
        }
    });
    let status = child.wait().unwrap();
    drop(running);
    watchdog.join().unwrap();
    exit_code(status)
}

#[test]
fn signals_stop_a_command_that_waits_for_a_cell() {
    for (name, expected) in [("-INT", 130), ("-TERM", 143), ("-HUP", 129)] {
        let dead = Dead::new();
        let child = dead.workdir.zk(&["--timeout", "1h", "cat", "/zk/dead/x"]).spawn().unwrap();
        // The command handles signals before it connects.
        let _held = dead.listener.accept().unwrap();
        signal(child.id(), name);
        assert_eq!(code(child), Some(expected), "{name}");
    }
}

#[test]
fn signals_stop_a_command_that_reads_standard_input() {
    let sandbox = demo("stdin");
    let mut command = zk();
    prepare(&mut command);
    command.args(["set", "/zk/nyc/x", "-"]).current_dir(sandbox.path());
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // More than a pipe can hold: when this returns, the command is reading.
    stdin.write_all(&[b'x'; 200_000]).unwrap();
    signal(child.id(), "-INT");
    assert_eq!(code(child), Some(130));
    drop(stdin);
}

#[test]
fn a_cell_that_does_not_respond_costs_one_timeout() {
    let dead = Dead::new();
    let start = Instant::now();
    let output = dead.workdir.zk(&["--timeout", "1s", "cat", "/zk/dead/x"]).output().unwrap();
    assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
    assert_eq!(output.status.code(), Some(1));
    let address = dead.listener.local_addr().unwrap();
    let why = "did not accept the request by the deadline; check that the servers are up";
    let line = format!("zk: cat /zk/dead/x: not sent: {address} {why}\n");
    assert_eq!(String::from_utf8(output.stderr).unwrap(), line);
}

#[test]
fn a_closed_pipe_is_not_a_failure() {
    let sandbox = demo("pipe");
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = zk();
    prepare(&mut command);
    command.args(["ls", "-R", "/zk"]).current_dir(sandbox.path()).stdout(writer);
    let output = command.stderr(Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
}

#[test]
fn a_barrier_in_a_silent_cell_is_not_reported_as_closed() {
    let dead = Dead::new();
    let wait = ["barrier", "wait", "--timeout", "300ms", "/zk/dead/x"];
    // On a busy machine, the wait may end before the connection has given its reason.
    let reason = (0..8).find_map(|_| {
        let (code, _, errors) = dead.workdir.run(&wait);
        assert_eq!(code, Some(1), "{errors}");
        (!errors.contains("timed out: no server responded in time")).then_some(errors)
    });
    let errors = reason.expect("the reason of the connection");
    assert!(errors.starts_with("zk: barrier wait /zk/dead/x: not sent"), "{errors}");
    assert_eq!(errors.lines().count(), 1, "{errors}");
}

#[test]
fn shards_watch_exits_when_its_reader_exits() {
    let sandbox = demo("unread");
    let mut command = zk();
    prepare(&mut command);
    command.args(["shards", "--watch", "/zk/nyc/vt"]).current_dir(sandbox.path());
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut reader = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    assert!(!line.is_empty());
    drop(reader);
    assert_eq!(code(child), Some(0));
}

/// Runs a shell command on a terminal, and types one of `keys` after each prompt. Returns the output.
pub(crate) fn on_terminal(command: &str, keys: &[(&str, &str)]) -> String {
    let sandbox = demo(&format!("terminal-{}", fastrand::u64(..)));
    let mut terminal = with_default_signals("script");
    prepare(&mut terminal);
    terminal.args(["-qec", command, "/dev/null"]).env("SHELL", "/bin/sh");
    terminal.env("TERM", "xterm").env_remove("NO_COLOR");
    terminal.current_dir(sandbox.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = terminal.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let mut shown = Vec::new();
    for (prompt, key) in keys {
        while !shown.ends_with(prompt.as_bytes()) {
            let mut next = [0];
            stdout.read_exact(&mut next).unwrap();
            shown.extend(next);
        }
        stdin.write_all(key.as_bytes()).unwrap();
    }
    stdout.read_to_end(&mut shown).unwrap();
    child.wait().unwrap();
    String::from_utf8(shown).unwrap()
}

#[test]
fn a_typed_password_is_not_shown_and_the_terminal_is_restored() {
    let add = "trap : INT; zk acl add -n --show-secrets digest:super:r /zk/nyc/vt; stty -a";
    let first = "Password for super: ";
    let shown = on_terminal(add, &[(first, "test\n"), ("Again: ", "test\n")]);
    assert!(shown.contains(",digest:super:D/InIHSb7yEEbrWz8b9l71RjZJU=:r\r\n"), "{shown}");
    assert!(!shown.contains("test") && shown.contains(" echo "), "{shown}");
    let shown = on_terminal(add, &[(first, "test\n"), ("Again: ", "tset\n")]);
    assert!(shown.contains("the passwords do not match"), "{shown}");
    let interrupted = on_terminal(add, &[(first, "\x03")]);
    assert!(interrupted.contains(" echo "), "{interrupted}");
}

#[test]
fn rm_asks_on_a_terminal_before_more_than_100_deletes() {
    let rm = |children: usize, flags: &str, keys: &[(&str, &str)]| {
        let rm = format!("timeout --foreground 60 zk rm {flags} /a/b");
        let script = format!("zk touch -p $(seq -f /a/b/%g {children}); {rm}; zk ls -d /a/b");
        let serve = "zk test-server --port 0 --exit-with-parent >out & read a b ZK_SERVER <out";
        on_terminal(&format!("mkfifo out; {serve}; export ZK_SERVER; {script}; kill $!"), keys)
    };
    let prompt = "apply this plan? [y/N] ";
    let refused = rm(100, "-r", &[(prompt, "\n")]);
    assert!(refused.contains("nothing was changed\r\n/a/b\r\n"), "{refused}");
    for shown in [rm(100, "-r", &[(prompt, "y\n")]), rm(100, "-ry", &[]), rm(99, "-r", &[])] {
        assert!(shown.contains("ls /a/b: no such node"), "{shown}");
    }
}

#[test]
fn progress_appears_only_on_a_terminal_and_is_erased() {
    let (_listener, address) = silent();
    let rm = format!("exec zk --server {address} rm -ry --no-undo /a/b --timeout");
    let shown = on_terminal(&format!("{rm} 60s"), &[("0 nodes found", "\x03")]);
    assert!(shown.ends_with("\r\x1b[2K") && !shown.contains("planned"), "{shown:?}");
    let failed = on_terminal(&format!("{rm} 2s"), &[]);
    assert!(failed.starts_with("zk: rm") || failed.contains("\r\x1b[2Kzk: rm"), "{failed:?}");
    let piped = on_terminal(&format!("{rm} 1500ms 2>&1 | cat"), &[]);
    assert!(!piped.contains("found") && !piped.contains('\x1b'), "{piped:?}");
}

#[test]
fn only_a_terminal_without_no_color_gets_colours() {
    let ls = "zk ls -l /zk/nyc";
    assert!(on_terminal(ls, &[]).contains("\x1b[34mvt\x1b[0m"));
    assert!(!on_terminal(&format!("NO_COLOR=1 {ls}; {ls} | cat"), &[]).contains("\x1b[34m"));
}

#[test]
fn a_terminal_gets_similar_names_of_nodes_and_cells() {
    let shown =
        on_terminal("zk cat /zk/nyc/vt/tablest/x; zk ls /zk/ncy/vt; zk ls /zk/nyc/other", &[]);
    let hints: Vec<_> =
        shown.lines().filter_map(|line| line.strip_prefix("zk: did you mean ")).collect();
    assert_eq!(hints, ["/zk/nyc/vt/tablets?", "/zk/nyc?"], "{shown}");
}

#[test]
fn load_on_a_cell_that_replies_immediately_finishes() {
    let mut command = zk();
    command.args(["load", "--duration", "100ms", "/zk/lax/vt/tablets"]);
    let config = concat!(env!("ZKCELLS_REPOSITORY"), "/etc/demo.json");
    let child = command.env("ZK_CLIENT_CONFIG", config).stdout(Stdio::null()).spawn().unwrap();
    assert_eq!(code(child), Some(0));
}
