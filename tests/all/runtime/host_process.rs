//! The library works in a sandbox, leaves its process alone, and outlives shortages and panics.
//!
//! Each row runs in a process of its own.

use std::any::type_name;
use std::future::poll_fn;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use std::{env, fs, thread};

use metrics::{Counter, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use rustix::process::{PidfdGetfdFlags, Resource, Rlimit, getrlimit, pidfd_getfd, setrlimit};
use seccompiler::{BpfProgram, TargetArch};
use serde_json::{Value, json};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::{self, Layer, SubscriberExt as _};
use zkcells::recipes::{Lock, TypedNode, wait_for};
use zkcells::{
    CacheOptions, CachedConn, Cells, Conn as _, ConnExt as _, ErrorKind, MemoryConn, MetaConn,
    Mode, Multi, ScopedConn, SessionOptions, Tls, Version, ZkConn, ZkPath,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::secured::Secured;
use crate::support::{LIMIT, soon, until};

// The variables of a row's process.
const ROW: &str = "ZKCELLS_TEST_ROW";
const SERVERS: &str = "ZKCELLS_TEST_SERVERS";
const CA: &str = "ZKCELLS_TEST_CA";

const SIGPIPE: i32 = 13;
const SIGSYS: i32 = 31;
/// The stack of each thread in a row's process. It is so large that the limit on memory can stand in for the limit on
/// threads, which does not apply to root.
const STACK_BYTES: u64 = 1 << 30;
/// The timeout of calls that need not succeed.
const BRIEF: Duration = Duration::from_millis(200);

/// Runs `scenario` for each row. If there is a `control_signal`, it must kill the additional row "control".
fn table<T: Fn()>(
    _: T,
    rows: &[impl AsRef<str>],
    control_signal: Option<i32>,
    scenario: impl AsyncFnOnce(&str),
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    if let Ok(row) = env::var(ROW) {
        let _no_dumps = Limit::set(Resource::Core, 0);
        return runtime.block_on(soon(&row, Box::pin(scenario(&row))));
    }
    let (_, test) = type_name::<T>().split_once("::").unwrap();
    let mut failures = Vec::new();
    for row in rows.iter().map(|row| row.as_ref()).chain(control_signal.map(|_| "control")) {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "--nocapture", test]).env(ROW, row);
        command
            .env("RUST_MIN_STACK", STACK_BYTES.to_string())
            .env("MALLOC_ARENA_MAX", "1")
            .env("RUST_BACKTRACE", "0");
        if row.starts_with("TLS") {
            let server = runtime.block_on(Secured::shared());
            command.env(SERVERS, server.address.to_string()).env(CA, server.file("ca.pem"));
        } else {
            command.env(SERVERS, LocalCells::up().unwrap().addrs("nyc").unwrap());
        }
        let output = command.output().unwrap();
        let has_passed = match row {
            "control" => output.status.signal() == control_signal,
            _ => {
                output.status.success()
                    && String::from_utf8_lossy(&output.stdout).contains(" 1 passed;")
            }
        };
        if !has_passed {
            let expected = match control_signal {
                Some(signal) if row == "control" => format!("signal {signal}"),
                _ => "1 passed test".to_owned(),
            };
            failures.push(format!(
                "{row}: expected {expected}, found {}\n{}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns a connection of the given `kind`, which has not dialled yet.
fn connection(kind: &str) -> zkcells::Result<ZkConn> {
    let servers = env::var(SERVERS).unwrap();
    let options = SessionOptions::default().with_session_timeout(LIMIT);
    match kind {
        "plain" => ZkConn::new(&servers, options),
        "direct" => ZkConn::new(&servers, options.without_tunnel()),
        "required" => ZkConn::new(&servers, options.with_tunnel()),
        "host name" => ZkConn::new(&servers.replace("127.0.0.1", "localhost"), options),
        "tunnel" => ZkConn::new(&servers, options.with_null_data()),
        "TLS" => {
            ZkConn::new(&servers, options.with_tls(Tls::default().with_ca(env::var(CA).unwrap())))
        }
        _ => unreachable!("{kind}"),
    }
}

async fn create_node(conn: &ZkConn) -> String {
    let path = format!("/{}", fresh_root());
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
    patient.create(&path, "1", Mode::Ephemeral).await.unwrap();
    path
}

/// Writes, watches and reads a node, and closes `conn`.
async fn assert_works(conn: &ZkConn) {
    let path = create_node(conn).await;
    let (_, watch) = conn.exists_watch(&path).await.unwrap();
    conn.set(&path, "2", Version::Any).await.unwrap();
    watch.await;
    assert_eq!(conn.get(&path).await.unwrap().data, "2");
    conn.close().await.unwrap();
}

/// Compiles a seccomp filter. Returns `None` if this architecture lacks one of its system calls.
fn filter(rules: &[Value], matched: Value, otherwise: &str) -> Option<BpfProgram> {
    let text =
        json!({"main": {"match_action": matched, "mismatch_action": otherwise, "filter": rules}})
            .to_string();
    let arch = TargetArch::try_from(env::consts::ARCH).unwrap();
    seccompiler::compile_from_json(text.as_bytes(), arch).ok()?.remove("main")
}

/// Applies systemd's `RestrictAddressFamilies=AF_INET AF_INET6` and `SystemCallFilter=@system-service`.
fn enter_sandbox() {
    const INET_FAMILIES: [u32; 2] = [2, 10];
    const EAFNOSUPPORT: u32 = 97;
    let others =
        INET_FAMILIES.map(|it| json!({"index": 0, "type": "dword", "op": "ne", "val": it}));
    let families = filter(
        &[json!({"syscall": "socket", "args": others})],
        json!({"errno": EAFNOSUPPORT}),
        "allow",
    );
    seccompiler::apply_filter_all_threads(&families.unwrap()).unwrap();

    let allow = |rules: &[Value]| filter(rules, json!("allow"), "kill_process");
    let lines = include_str!("../../data/system-service.txt").lines();
    let names = lines.filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace);
    let mut rules: Vec<Value> = names.map(|name| json!({"syscall": name})).collect();
    rules.retain(|rule| allow(std::slice::from_ref(rule)).is_some());
    seccompiler::apply_filter_all_threads(&allow(&rules).unwrap()).unwrap();
}

#[test]
fn a_client_works_in_a_hardened_service() {
    let rows = ["plain", "direct", "host name", "tunnel", "TLS"];
    table(a_client_works_in_a_hardened_service, &rows, Some(SIGSYS), async |row: &str| {
        enter_sandbox();
        if row == "control" {
            return drop(pidfd_getfd(std::io::stdin(), 0, PidfdGetfdFlags::empty()));
        }
        assert_works(&connection(row).unwrap()).await;
    });
}

fn forbid_loopback() {
    const EPERM: u32 = 1;
    let no_bind = filter(&[json!({"syscall": "bind"})], json!({"errno": EPERM}), "allow");
    seccompiler::apply_filter_all_threads(&no_bind.unwrap()).unwrap();
}

#[test]
fn without_loopback_a_multi_creates_only_by_choice() {
    let rows = ["plain", "direct"];
    table(without_loopback_a_multi_creates_only_by_choice, &rows, None, async |row: &str| {
        forbid_loopback();
        let conn = ScopedConn::new(connection(row).unwrap()).with_timeout(LIMIT);
        let top = format!("/{}", fresh_root());
        conn.create(&top, "", Mode::Persistent).await.unwrap();
        conn.multi(Multi::new().set(&top, "1", Version::Any)).await.unwrap();
        Lock::new(conn.clone(), format!("{top}/lock")).acquire().await.unwrap().release().await;
        until("the removal of the lock's directory", || async {
            conn.children(&top).await.unwrap().names.is_empty()
        })
        .await;
        let node = format!("{top}/a");
        let created = conn.multi(Multi::new().create(&node, "", Mode::Persistent)).await;
        assert_eq!(conn.exists(&node).await.unwrap().is_some(), row == "direct");
        if row == "plain" {
            let err = created.unwrap_err();
            let text = err.to_string();
            assert!(err.kind() == ErrorKind::Unsupported && !err.may_have_applied(), "{text}");
            assert!(
                text.contains("allow loopback") && text.contains(r#""tunnel": false"#),
                "{text}"
            );
        }
    });
}

#[test]
fn a_shortage_of_descriptors_names_the_setting_that_saves_some() {
    let test = a_shortage_of_descriptors_names_the_setting_that_saves_some;
    table(test, &["0", "1", "2", "3"], None, async |free: &str| {
        // This starts the threads.
        let first = connection("direct").unwrap();
        first.exists("/").await.unwrap();
        let conn = ScopedConn::new(connection("plain").unwrap()).with_timeout(BRIEF);
        let _limit = Limit::set(Resource::Nofile, 256);
        let mut files: Vec<_> = std::iter::from_fn(|| fs::File::open("/dev/null").ok()).collect();
        let kept = files.len() - free.parse::<usize>().unwrap();
        files.truncate(kept);
        until("the advice", || async {
            conn.exists("/").await.unwrap_err().to_string().contains(r#""tunnel": false"#)
        })
        .await;
    });
}

#[test]
fn an_error_names_the_loopback_that_a_sandbox_forbids() {
    let rows = ["required", "tunnel", "TLS"];
    table(an_error_names_the_loopback_that_a_sandbox_forbids, &rows, None, async |row: &str| {
        forbid_loopback();
        let conn = ScopedConn::new(connection(row).unwrap()).with_timeout(BRIEF);
        until("the advice", || async {
            let err = conn.exists("/").await.unwrap_err().to_string();
            err.contains("itself on 127.0.0.1") && err.contains("allow loopback")
        })
        .await;
    });
}

/// A lowered limit of this process. Dropping it restores the limit.
struct Limit(Resource, Rlimit);

impl Limit {
    fn set(resource: Resource, value: u64) -> Limit {
        let before = getrlimit(resource);
        setrlimit(resource, Rlimit { current: Some(value), maximum: before.maximum }).unwrap();
        Limit(resource, before)
    }

    /// Leaves room for `more` threads.
    fn threads(more: u64) -> Limit {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let (_, size) = status.split_once("VmSize:").unwrap();
        let used_kib: u64 = size.split_whitespace().next().unwrap().parse().unwrap();
        let limit =
            Limit::set(Resource::As, used_kib * 1024 + more * STACK_BYTES + STACK_BYTES / 2);
        assert!(more > 0 || thread::Builder::new().spawn(|| {}).is_err(), "there is no shortage");
        limit
    }

    /// Leaves room for `more` open files.
    fn descriptors(more: u64) -> Limit {
        let is_free = |number: &u64| fs::read_link(format!("/proc/self/fd/{number}")).is_err();
        Limit::set(Resource::Nofile, (0..u64::MAX).filter(is_free).nth(more as usize).unwrap())
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        setrlimit(self.0, Rlimit { current: self.1.current, maximum: self.1.maximum }).unwrap();
    }
}

/// Makes a call that may fail, but must not hang. Returns the kind of its error.
async fn try_briefly(conn: &ZkConn) -> Option<ErrorKind> {
    ScopedConn::new(conn.clone()).with_timeout(BRIEF).get("/").await.err().map(|err| err.kind())
}

#[test]
fn a_shortage_at_the_first_use_heals() {
    let mut rows: Vec<String> = (0..6).map(|free| format!("{free} threads")).collect();
    rows.extend((0..20).map(|free| format!("{free} descriptors")));
    table(a_shortage_at_the_first_use_heals, &rows, None, async |row: &str| {
        let (free, resource) = row.split_once(' ').unwrap();
        let free: u64 = free.parse().unwrap();
        let shortage =
            if resource == "threads" { Limit::threads(free) } else { Limit::descriptors(free) };
        let first = connection("tunnel");
        match &first {
            Ok(conn) => _ = try_briefly(conn).await,
            Err(err) => assert_eq!(err.kind(), ErrorKind::NotSent),
        }
        assert!(free > 0 || first.is_err(), "there is no shortage");
        drop(shortage);
        assert_works(&first.or_else(|_| connection("tunnel")).unwrap()).await;
    });
}

#[test]
fn a_shortage_of_descriptors_is_not_blamed_on_the_server() {
    // Each shortage has its own process, because a session that still dials frees descriptors.
    let mut rows = vec!["direct, 0".to_owned()];
    for kind in ["plain", "host name", "TLS"] {
        rows.extend((0..4).map(|free| format!("{kind}, {free}")));
    }
    table(a_shortage_of_descriptors_is_not_blamed_on_the_server, &rows, None, async |row: &str| {
        let (kind, free) = row.split_once(", ").unwrap();
        // This session starts the threads, and stays open so that it frees no descriptor.
        let first = connection(kind).unwrap();
        create_node(&first).await;
        let conn = connection(kind).unwrap();
        let _shortage = Limit::descriptors(free.parse().unwrap());
        until("an error with a reason", || async {
            // If the first session has closed a spare attempt since, the call is sent, and its reply may be late.
            let err = match conn.get("/").within(BRIEF).await {
                Err(err) if err.kind() != ErrorKind::Timeout => err,
                _ => return true,
            };
            let text = err.to_string();
            assert_eq!(err.kind(), ErrorKind::NotSent, "{text}");
            let has_reason = text.contains("no server reached");
            let is_local = text.contains("this process") && text.contains("a session needs");
            assert!(is_local || !has_reason, "{text}");
            has_reason
        })
        .await;
    });
}

/// Runs `work` while no thread can start, until a lookup has failed for that reason.
async fn without_threads(work: impl Future<Output = ()>) {
    let by_name = connection("host name").unwrap();
    let _shortage = Limit::threads(0);
    work.await;
    assert_eq!(try_briefly(&by_name).await, Some(ErrorKind::NotSent));
}

#[test]
fn a_later_shortage_of_threads_heals() {
    let rows = ["host name", "TLS", "dropped guard", "live value", "reload", "cache"];
    table(a_later_shortage_of_threads_heals, &rows, None, async |row: &str| match row {
        "dropped guard" => {
            let conn = connection("plain").unwrap();
            let lock = Lock::new(conn.clone(), format!("/{}", fresh_root()));
            let guard = lock.acquire().await.unwrap();
            without_threads(async { drop(guard) }).await;
            lock.acquire().await.unwrap().release().await;
            conn.close().await.unwrap();
        }
        "live value" => {
            let node = TypedNode::<u32>::new(MemoryConn::new(), "/value");
            node.set(&1).await.unwrap();
            let live = node.follow().await.unwrap();
            without_threads(async { _ = node.set(&2).await.unwrap() }).await;
            until("the new value", || async { *live.get() == 2 }).await;
        }
        "reload" => {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(file.path(), r#"{"nyc": "memory:"}"#).unwrap();
            let cells =
                Cells::builder().config_file(file.path()).local_cell("nyc").build().unwrap();
            let tree = MetaConn::new(cells);
            let (_, changed) = tree.children_watch("/zk").await.unwrap();
            tree.reload_when_changed(BRIEF / 20).unwrap();
            without_threads(async {}).await;
            fs::write(file.path(), r#"{"nyc": "memory:", "sjc": "memory:"}"#).unwrap();
            changed.await;
        }
        "cache" => {
            let shortage = Limit::threads(0);
            let cache = CachedConn::new(MemoryConn::new(), CacheOptions::default());
            assert!(!cache.is_watched(&ZkPath::root()));
            cache.watched("/").await;
            drop(shortage);
            cache.watched("/").await;
            assert!(cache.is_watched(&ZkPath::root()));
        }
        kind => {
            let conn = connection(kind).unwrap();
            let shortage = Limit::threads(0);
            until("the reason", || async {
                let err = conn.get("/").within(BRIEF).await.unwrap_err();
                assert_eq!(err.kind(), ErrorKind::NotSent);
                err.to_string().contains("cannot start a thread")
            })
            .await;
            drop(shortage);
            assert_works(&conn).await;
        }
    });
}

/// The places where the library runs the application's code on its own threads.
const PLACES: [&str; 7] = [
    "callback",
    "recorder",
    "subscriber",
    "waker of a call",
    "waker of a watch",
    "waker of a tree watch",
    "waker of a timer",
];

static HOOK_RUNS: AtomicUsize = AtomicUsize::new(0);

/// Code of the application, which acts only on the library's threads.
#[derive(Clone, Copy)]
struct Hook(fn());

impl Hook {
    fn run(self) {
        if thread::current().name().is_some_and(|name| name.starts_with("zkcells-")) {
            HOOK_RUNS.fetch_add(1, Ordering::SeqCst);
            (self.0)();
        }
    }

    /// Awaits `future` with a waker that runs this hook.
    async fn in_waker(self, future: impl Future) {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let waker = Waker::from(Arc::new(HookedWaker(self, cx.waker().clone())));
            future.as_mut().poll(&mut Context::from_waker(&waker)).map(drop)
        })
        .await;
    }

    /// Makes the library run this hook at `place`, and checks that the session and the timers survive.
    async fn run_at(self, place: &str) {
        match place {
            "recorder" => assert!(metrics::set_global_recorder(self).is_ok()),
            "subscriber" => {
                tracing::subscriber::set_global_default(tracing_subscriber::registry().with(self))
                    .unwrap()
            }
            _ => {}
        }
        let conn = connection("plain").unwrap();
        let path = create_node(&conn).await;
        let session = conn.session("/").await.unwrap();
        let time_out = || wait_for(MemoryConn::new(), "/never", |_| false).within(BRIEF / 10);
        // A result that is ready at the first poll needs no waker.
        while HOOK_RUNS.load(Ordering::SeqCst) == 0 {
            let (_, watch) = conn.exists_watch(&path).await.unwrap();
            let mut tree = conn.watch_tree(&path).await.unwrap();
            if place == "callback" {
                tree.deliver_to(move |_| self.run());
            }
            let written = conn.set(&path, "2", Version::Any).start();
            match place {
                "waker of a call" => self.in_waker(conn.sync("/").start()).await,
                "waker of a watch" => self.in_waker(watch).await,
                "waker of a tree watch" => self.in_waker(tree.next()).await,
                "waker of a timer" => self.in_waker(time_out()).await,
                _ => {}
            }
            written.await.unwrap();
        }
        assert_eq!(time_out().await.unwrap_err().kind(), ErrorKind::Timeout);
        assert_eq!(conn.session("/").await.unwrap().id(), session.id());
        assert_works(&conn).await;
    }
}

struct HookedWaker(Hook, Waker);

impl Wake for HookedWaker {
    fn wake(self: Arc<Self>) {
        self.1.wake_by_ref();
        self.0.run();
    }
}

impl<S: tracing::Subscriber> Layer<S> for Hook {
    fn on_event(&self, _: &tracing::Event<'_>, _: layer::Context<'_, S>) {
        self.run();
    }
}

impl metrics::Recorder for Hook {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        self.run();
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(Arc::new(*self))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

impl GaugeFn for Hook {
    fn increment(&self, _: f64) {
        self.run();
    }

    fn decrement(&self, _: f64) {
        self.run();
    }

    fn set(&self, _: f64) {}
}

#[test]
fn a_panic_of_the_application_ends_no_session() {
    table(a_panic_of_the_application_ends_no_session, &PLACES, None, async |place: &str| {
        Hook(|| panic!("a bug of the application")).run_at(place).await;
    });
}

fn write_to_closed_pipe() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    writer.write_all(b"x").unwrap_err();
}

/// Whether the library writes to a socket just after its server has closed it is a race. So hooks make such a write, on
/// the threads that own the sockets.
#[test]
fn no_thread_of_the_library_raises_sigpipe() {
    table(no_thread_of_the_library_raises_sigpipe, &PLACES, Some(SIGPIPE), async |place: &str| {
        sigpipe::reset();
        if place == "control" {
            // The application's own threads still get the signal.
            assert_works(&connection("plain").unwrap()).await;
            return write_to_closed_pipe();
        }
        Hook(write_to_closed_pipe).run_at(place).await;
    });
}

fn is_logging() -> bool {
    tracing::event_enabled!(tracing::Level::INFO)
}

#[test]
fn a_log_statement_stays_enabled() {
    let places = ["callback", "recorder", "waker of a timer"];
    table(a_log_statement_stays_enabled, &places, None, async |place: &str| {
        let subscriber = tracing_subscriber::registry().with(LevelFilter::INFO);
        tracing::subscriber::set_global_default(subscriber).unwrap();
        Hook(|| _ = is_logging()).run_at(place).await;
        assert!(is_logging());
        assert_eq!(LevelFilter::current(), LevelFilter::INFO);
    });
}
