//! Events and metrics of connections, which contain no secrets.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tracing::field::{Field, Visit};
use tracing::{Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use zkcells::{
    Acl, Auth, CacheOptions, CachedConn, Cells, Conn, ConnExt as _, CreateOptions, ErrorKind, Loss,
    MetaConn, Mode, Multi, Perms, Read, SessionOptions, Version, ZkConn, ZkPath, tree,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_testkit::servers::Ensemble;

use crate::support::own_process::in_own_process;
use crate::support::servers::nyc;
use crate::support::table::Table;
use crate::support::{disconnect, soon};

// --- events -------------------------------------------------------------------------------------

/// One event.
#[derive(Clone, Debug)]
struct Event {
    level: Level,
    target: String,
    fields: BTreeMap<String, String>,
}

impl Event {
    fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or("", String::as_str)
    }

    /// The level and the message of an event.
    fn line(&self) -> String {
        format!("{} {}", self.level, self.get("message"))
    }
}

impl Visit for Event {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.fields.insert(field.name().to_string(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name().to_string(), value.to_string());
    }
}

struct Capture;

static ALL: Mutex<Vec<Event>> = Mutex::new(Vec::new());

impl<S: Subscriber> Layer<S> for Capture {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut captured = Event {
            level: *metadata.level(),
            target: metadata.target().to_string(),
            fields: BTreeMap::new(),
        };
        event.record(&mut captured);
        ALL.lock().unwrap().push(captured);
    }

    fn on_new_span(
        &self,
        span: &tracing::span::Attributes<'_>,
        _: &tracing::span::Id,
        _: Context<'_, S>,
    ) {
        let metadata = span.metadata();
        let mut captured = Event {
            level: *metadata.level(),
            target: metadata.target().to_string(),
            fields: BTreeMap::new(),
        };
        span.record(&mut captured);
        ALL.lock().unwrap().push(captured);
    }
}

/// Captures all events of this process. Sessions run in threads of their own.
fn listen() {
    static ONCE: OnceLock<()> = OnceLock::new();
    ONCE.get_or_init(|| {
        let all = tracing_subscriber::registry().with(Capture);
        tracing::subscriber::set_global_default(all).unwrap();
    });
}

/// The events of one cell, except per-request events.
fn events(cell: &str) -> Vec<Event> {
    let all = ALL.lock().unwrap();
    let is_wanted = |event: &&Event| event.get("cell") == cell && event.level != Level::TRACE;
    all.iter().filter(is_wanted).cloned().collect()
}

fn lines(cell: &str) -> Vec<String> {
    let mut lines: Vec<String> = events(cell).iter().map(Event::line).collect();
    // The number of failed attempts depends on the time.
    lines.retain(|line| line != "DEBUG dial failed");
    lines.dedup();
    lines
}

/// Waits for an event of a cell. Events come in order, but on a busy machine later than `close` returns.
async fn event(cell: &str, message: &str) -> Event {
    let found = || events(cell).into_iter().find(|event| event.get("message") == message);
    soon(message, async {
        loop {
            match found() {
                Some(event) => return event,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    })
    .await
}

async fn relayed(options: SessionOptions) -> (FaultProxy, ZkConn) {
    listen();
    let relay = FaultProxy::start(&nyc()).await.unwrap();
    let conn = ZkConn::connect(&relay.addr(), options).await.unwrap();
    (relay, conn)
}

#[test]
fn an_ack_is_no_lost_lease() {
    in_own_process(an_ack_is_no_lost_lease, async {
        let (_relay, conn) = relayed(SessionOptions::default().with_label("ack")).await;
        let queue = zkcells::recipes::Queue::new(conn.clone(), format!("/{}", fresh_root()));
        queue.put("item").await.unwrap();
        let claim = queue.take().await.unwrap();
        // A claim that is held for a while has such a watch.
        let _watch = conn.exists_watch(claim.path()).await.unwrap();
        claim.ack().await.unwrap();
        conn.close().await.unwrap();
        event("ack", "session closed").await;
        assert!(!lines("ack").iter().any(|line| line.starts_with("WARN")), "{:?}", lines("ack"));
    });
}

#[test]
fn a_break_with_a_read_server_is_not_logged_as_an_expiry() {
    in_own_process(a_break_with_a_read_server_is_not_logged_as_an_expiry, async {
        listen();
        let relay = FaultProxy::start(&nyc()).await.unwrap();
        let label = "nyc:_zkocc";
        let cells = Cells::builder().cell("nyc", "memory:").cell(label, relay.addr());
        let conn = MetaConn::from_read_servers(cells.build().unwrap());
        conn.session("/zk/nyc").await.unwrap();
        event(label, "session opened").await;
        relay.cut();
        let abandoned = event(label, "session abandoned").await;
        assert!(abandoned.get("reason").contains("stale reads"), "{abandoned:?}");
        let lines = lines(label);
        assert!(!lines.iter().any(|line| line == "WARN session expired"), "{lines:#?}");
    });
}

#[test]
fn a_session_logs_its_states() {
    in_own_process(a_session_logs_its_states, async {
        let (relay, conn) = relayed(SessionOptions::default().with_label("life")).await;
        let id = format!("{:#x}", conn.session("/").await.unwrap().id());
        disconnect(&relay, &conn).await;
        relay.heal();
        relay.accept();
        conn.sync("/").await.unwrap();
        conn.close().await.unwrap();
        event("life", "session closed").await;
        let expected = [
            "DEBUG dialling",
            "INFO session opened",
            "DEBUG disconnected",
            "DEBUG dialling",
            "DEBUG attached again",
            "INFO session closed",
        ];
        // On a busy machine, the cell may be reported as lost.
        let brief = |line: &String| !line.contains(" cell ");
        let mut logged: Vec<String> = lines("life").into_iter().filter(brief).collect();
        logged.dedup();
        assert_eq!(logged, expected);
        for event in events("life") {
            assert_eq!(event.target, "zkcells::conn::zk");
            if !event.get("message").starts_with("dial")
                && !event.get("message").starts_with("cell")
            {
                assert_eq!(event.get("session"), id, "{event:?}");
            }
        }
        let opened =
            events("life").into_iter().find(|event| event.get("message") == "session opened");
        let opened = opened.unwrap();
        assert_eq!((opened.get("generation"), opened.get("timeout_ms")), ("1", "30000"));
    });
}

#[test]
fn a_repeated_request_is_logged_with_its_operation() {
    in_own_process(a_repeated_request_is_logged_with_its_operation, async {
        let (relay, conn) = relayed(SessionOptions::default().with_label("again")).await;
        let path = format!("/{}", fresh_root());
        conn.create(&path, "", Mode::Persistent).await.unwrap();
        relay.black_hole(Direction::ToServer);
        let read = conn.exists("/").start();
        let write = conn.set(&path, "x", Version::Exact(0)).start();
        disconnect(&relay, &conn).await;
        relay.heal();
        relay.accept();
        read.await.unwrap();
        write.await.unwrap();
        conn.delete(&path, Version::Any).await.unwrap();
        conn.close().await.unwrap();
        event("again", "session closed").await;
        let events = events("again");
        let has = |message: &str, op: &str| {
            events.iter().any(|event| {
                event.get("message") == message
                    && event.get("op") == op
                    && event.level == Level::DEBUG
            })
        };
        assert!(has("retrying", "exists"), "{events:#?}");
        assert!(has("outcome resolved", "set"), "{events:#?}");
        let settled =
            events.iter().find(|event| event.get("message") == "outcome resolved").unwrap();
        assert_eq!((settled.get("outcome"), settled.get("path")), ("not applied", &*path));
        assert!(has("retrying", "set"), "{events:#?}");
    });
}

#[test]
fn a_failed_dial_logs_the_reason() {
    in_own_process(a_failed_dial_logs_the_reason, async {
        listen();
        let hasty = SessionOptions::default().with_give_up_after(Duration::ZERO);
        let conn = ZkConn::new("127.0.0.1:1", hasty.clone().with_label("unreachable")).unwrap();
        assert_eq!(conn.exists("/").await.unwrap_err().kind(), ErrorKind::NotSent);
        let failed = event("unreachable", "dial failed").await;
        assert_eq!(failed.level, Level::DEBUG);
        assert_eq!(failed.get("reason"), "127.0.0.1:1: connection refused");
        let unnamed = ZkConn::new("127.0.0.1:1,127.0.0.1:2", hasty).unwrap();
        unnamed.exists("/").await.unwrap_err();
        assert_eq!(
            event("127.0.0.1:1,127.0.0.1:2", "cell not reached yet").await.level,
            Level::WARN
        );
    });
}

#[test]
fn a_failed_reload_is_logged_once() {
    in_own_process(a_failed_reload_is_logged_once, async {
        listen();
        let dir = std::env::temp_dir().join(fresh_root());
        std::fs::create_dir(&dir).unwrap();
        let file = dir.join("zk_client.json");
        std::fs::write(&file, r#"{"nyc": "memory:"}"#).unwrap();
        let cells = Cells::builder().config_file(&file).local_cell("nyc").build().unwrap();
        let tree = MetaConn::new(cells);
        std::fs::write(&file, r#"{"nyc": 7}"#).unwrap();
        tree.reload().unwrap_err();
        tree.reload().unwrap_err();
        std::fs::write(&file, r#"{"nyc": "memory:", "sjc": "memory:"}"#).unwrap();
        tree.reload().unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        let all = ALL.lock().unwrap();
        let event: Vec<_> =
            all.iter().filter(|event| event.target == "zkcells::conn::meta").collect();
        let lines: Vec<String> = event.iter().map(|event| event.line()).collect();
        let kept = "WARN reload failed; the old configuration stays";
        assert_eq!(lines, [kept, "INFO configuration reloaded"]);
        assert!(event[0].get("error").contains("found the number 7"), "{:?}", event[0]);
        assert_eq!(event[1].get("cells"), "2");
    });
}

#[test]
fn preloads_that_do_not_fit_are_logged_once() {
    in_own_process(preloads_that_do_not_fit_are_logged_once, async {
        listen();
        tokio::time::pause();
        let conn = MetaConn::new(Cells::builder().cell("nyc", "memory:").build().unwrap());
        let mut table = Table::default();
        for (preloads, warnings) in [
            (&["/zk/nyc/a"][..], 0),
            (&["/zk/nyc/a", "/zk/nyc/b"], 1),
            (&["/zk/nyc"], 1),
            (&["/zk"], 1),
        ] {
            let paths = (0..50).flat_map(|n| ["a", "b"].map(|dir| format!("/zk/nyc/{dir}/{n}")));
            let nodes = paths.map(|path| (path, vec![0; 1000]));
            tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
            let mut options = CacheOptions::default().with_max_stale(Duration::MAX);
            for path in preloads {
                options = options.with_preload(*path).unwrap();
            }
            ALL.lock().unwrap().clear();
            let _cache = CachedConn::new(conn.clone(), options.with_max_bytes(100_000));
            // The entries of deleted nodes are evicted, too, but nothing is lost with them.
            for _ in 0..10 {
                let job = conn.create("/zk/nyc/a/job-", [0; 10_000], Mode::PersistentSequential);
                let (job, _) = job.await.unwrap();
                tokio::time::sleep(Duration::from_secs(5)).await;
                conn.delete(job, Version::Any).await.unwrap();
            }
            let all = ALL.lock().unwrap();
            let logged = all.iter().filter(|event| event.target == "zkcells::conn::cached");
            table.check(preloads, logged.count(), warnings);
        }
    });
}

#[test]
fn no_event_of_any_level_shows_data_or_a_secret() {
    in_own_process(no_event_of_any_level_shows_data_or_a_secret, async {
        let options = SessionOptions::default().with_label("canary-free");
        let options = options.with_auth(Auth::digest("app", "canary-secret"));
        let (relay, conn) = relayed(options).await;
        let root = format!("/{}", fresh_root());
        let data = "canary-data";
        let private =
            CreateOptions::from(Mode::Persistent).with_acl(vec![Acl::creator(Perms::ALL)]);
        conn.create(&root, data, private).await.unwrap();
        let path = ZkPath::new(&root).unwrap();
        let mut tree = conn.watch_tree(&path).await.unwrap();
        let (_, watch) = conn.get_watch(&path).await.unwrap();
        conn.set(&path, data, Version::Exact(0)).await.unwrap();
        conn.set(&path, data, Version::Exact(0)).await.unwrap_err();
        soon("the change", watch).await;
        soon("the event", tree.next()).await.unwrap();
        conn.create(&path, data, Mode::Persistent).await.unwrap_err();
        conn.read_many(vec![Read::Get(path.clone())]).await.unwrap();
        conn.acl(&path).await.unwrap();
        conn.multi(Multi::new().set(&path, data, Version::Any)).await.unwrap();
        let lease = conn.lease(&path).await.unwrap();
        relay.black_hole(Direction::ToServer);
        let written = conn.set(&path, data, Version::Exact(2)).start();
        disconnect(&relay, &conn).await;
        relay.heal();
        relay.accept();
        written.await.unwrap();
        drop(lease);
        let stranger = SessionOptions::default().with_label("canary-free");
        let stranger = ZkConn::connect(&nyc(), stranger).await.unwrap();
        stranger.get(&path).await.unwrap_err();
        stranger.close().await.unwrap();
        conn.delete(&path, Version::Any).await.unwrap();
        conn.close().await.unwrap();
        event("canary-free", "session closed").await;
        let all = ALL.lock().unwrap();
        for event in all.iter() {
            for (field, text) in &event.fields {
                let text = text.replace("canary-free", "");
                assert!(!text.contains("canary"), "{field} of {event:?}");
                let ours = event.target.starts_with("zkcells");
                let shown = text.contains(root.trim_start_matches('/'));
                assert!(!(ours && shown && event.level < Level::DEBUG), "{field} of {event:?}");
            }
        }
        // The client crate warns three times a second in an outage.
        assert!(!all.iter().any(|event| event.target.starts_with("zookeeper_client")));
        assert!(all.iter().any(|event| event.get("path") == root));
    });
}

// --- metrics ------------------------------------------------------------------------------------

#[test]
fn metrics_have_labels_for_cell_and_operation_only() {
    in_own_process(metrics_have_labels_for_cell_and_operation_only, async {
        listen();
        let recorder = DebuggingRecorder::new();
        let seen = recorder.snapshotter();
        let relay = FaultProxy::start(&nyc()).await.unwrap();
        // Metrics that are created by the first reply need the recorder of the whole process.
        recorder.install().unwrap();
        let options = SessionOptions::default().with_label("metered");
        let start = Instant::now();
        let conn = ZkConn::connect(&relay.addr(), options).await.unwrap();
        let root = format!("/{}", fresh_root());
        conn.create(&root, "", Mode::Persistent).await.unwrap();
        for _ in 0..3 {
            conn.get(&root).await.unwrap();
        }
        conn.get(format!("{root}/none")).await.unwrap_err();
        let (_, watch) = conn.get_watch(&root).await.unwrap();
        let (_, fires) = conn.exists_watch(format!("{root}/x")).await.unwrap();
        let tree = conn.watch_tree(&root).await.unwrap();
        conn.create(format!("{root}/x"), "", Mode::Ephemeral).await.unwrap();
        soon("the change", fires).await;
        relay.black_hole(Direction::ToServer);
        let read = conn.exists(&root).start();
        disconnect(&relay, &conn).await;
        relay.heal();
        relay.accept();
        read.await.unwrap();
        conn.delete(format!("{root}/x"), Version::Any).await.unwrap();

        let mut meters: BTreeMap<(String, String), DebugValue> = BTreeMap::new();
        for (key, _, _, value) in seen.snapshot().into_vec() {
            let (name, labels) = key.key().clone().into_parts();
            let label = |name: &str| labels.iter().find(|label| label.key() == name);
            assert!(name.as_str().starts_with("zkcells_"), "{name:?}");
            assert!(labels.iter().all(|label| ["cell", "op"].contains(&label.key())), "{labels:?}");
            assert!(labels.iter().all(|label| !label.value().contains('/')), "{labels:?}");
            if label("cell").is_some_and(|cell| cell.value() == "metered") {
                let op = label("op").map_or("", |op| op.value()).to_string();
                meters.insert((name.as_str().to_string(), op), value);
            }
        }
        let meter = |name: &str, op: &str| &meters[&(format!("zkcells_{name}"), op.to_string())];
        let counter = |name: &str, op: &str| match meter(name, op) {
            DebugValue::Counter(count) => *count,
            other => panic!("{name}: {other:?}"),
        };
        let gauge = |name: &str| match meter(name, "") {
            DebugValue::Gauge(value) => value.0,
            other => panic!("{name}: {other:?}"),
        };
        assert_eq!(counter("operations_ok_total", "get"), 4);
        assert_eq!(counter("operations_refused_total", "get"), 1);
        assert_eq!(counter("operations_not_sent_total", "get"), 0);
        assert_eq!(counter("operations_unknown_total", "get"), 0);
        assert_eq!(counter("operations_ok_total", "create"), 2);
        assert_eq!(counter("operations_ok_total", "watch_tree"), 1);
        assert_eq!(counter("retries_total", "exists"), 1);
        assert_eq!(counter("sessions_opened_total", ""), 1);
        assert_eq!((gauge("sessions_connected"), gauge("sessions_disconnected")), (1.0, 0.0));
        // One watch on the data, and the tree watch. The other one has fired.
        assert_eq!(gauge("watches"), 2.0);
        match meter("operation_seconds", "get") {
            DebugValue::Histogram(seconds) => {
                assert_eq!(seconds.len(), 5);
                let possible = 0.0..=start.elapsed().as_secs_f64();
                assert!(seconds.iter().all(|took| possible.contains(&took.0)), "{seconds:?}");
            }
            other => panic!("{other:?}"),
        }
        drop((watch, tree));
        conn.delete(&root, Version::Any).await.unwrap();
        conn.close().await.unwrap();
    });
}

#[test]
fn an_expiry_counts_its_session_and_its_lost_guards() {
    in_own_process(an_expiry_counts_its_session_and_its_lost_guards, async {
        let exporter =
            metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder().unwrap();
        let server = zkcells_test_server::Server::memory().bind("127.0.0.1:0").await.unwrap();
        let conn =
            ZkConn::new(&server.connect_string(), SessionOptions::default().with_label("nyc"))
                .unwrap();
        let acquire = |path| zkcells::recipes::Lock::new(conn.clone(), path).acquire();
        acquire("/released").await.unwrap().release().await;
        let guards = [acquire("/a").await.unwrap(), acquire("/b").await.unwrap()];
        let has = |name, count| {
            exporter.render().contains(&format!("zkcells_{name}_total{{cell=\"nyc\"}} {count}\n"))
        };
        assert!(has("guards_lost", 0) && has("sessions_expired", 0), "{}", exporter.render());
        server.expire(guards[0].session().id());
        let is_counted = || async { has("guards_lost", 2) && has("sessions_expired", 1) };
        crate::support::until("the counts", is_counted).await;
    });
}

mod real_time {
    use super::*;

    #[test]
    fn an_outage_logs_one_line_at_its_start_and_one_at_its_end() {
        in_own_process(an_outage_logs_one_line_at_its_start_and_one_at_its_end, async {
            listen();
            let server = Ensemble::start(1).await.unwrap();
            let options = SessionOptions::default().with_label("outage");
            let conn = ZkConn::connect(&server.addrs(), options).await.unwrap();
            server.kill(1);
            let lost = event("outage", "cell lost").await;
            assert!(lost.get("reason").ends_with("connection refused"), "{lost:?}");
            server.restart(1);
            let back = event("outage", "cell back").await;
            assert!(back.get("outage_ms").parse::<u64>().unwrap() >= 2000, "{back:?}");
            conn.close().await.unwrap();
            event("outage", "session closed").await;
            let mut lines = lines("outage");
            lines.retain(|line| !line.starts_with("DEBUG"));
            let expected =
                ["INFO session opened", "WARN cell lost", "INFO cell back", "INFO session closed"];
            assert_eq!(lines, expected);
        });
    }

    #[test]
    fn an_expired_session_is_a_warning() {
        in_own_process(an_expired_session_is_a_warning, async {
            listen();
            let witness = ZkConn::connect(&nyc(), SessionOptions::default()).await.unwrap();
            let options = SessionOptions::default().with_session_timeout(Duration::from_secs(2));
            let (relay, conn) = relayed(options.with_label("expiry")).await;
            let path = format!("/{}", fresh_root());
            conn.create(&path, "", Mode::Ephemeral).await.unwrap();
            let lease = conn.lease(&path).await.unwrap();
            let path = path.as_str();
            let (_, gone) = witness.exists_watch(path).await.unwrap();
            disconnect(&relay, &conn).await;
            assert_eq!(soon("the loss", lease.lost()).await, Loss::Unproven);
            soon("the end of the session", gone).await;
            relay.heal();
            relay.accept();
            assert_eq!(conn.exists(path).await.unwrap(), None);
            conn.close().await.unwrap();
            event("expiry", "session closed").await;
            witness.close().await.unwrap();
            let lines = lines("expiry");
            for line in ["WARN leases lost", "WARN session expired", "INFO session opened"] {
                assert!(lines.iter().any(|event| event == line), "{line}: {lines:#?}");
            }
            let lost = event("expiry", "leases lost").await;
            assert_eq!((lost.get("leases"), lost.get("paths")), ("1", path));
            let events = events("expiry");
            let opened = events.iter().rfind(|event| event.get("message") == "session opened");
            assert_eq!(opened.unwrap().get("generation"), "2");
        });
    }
}
