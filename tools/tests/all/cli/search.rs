//! Searches, decoded data and leaders of other systems: the same transcripts in memory and on ZooKeeper.

use std::path::Path;

use base64::prelude::*;
use zkcells::{Conn as _, ConnExt as _, Mode, Version, ZkConn, tree};
use zkcells_test_server::Server;
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::command::JOURNAL;
use crate::support::transcript::{self, Sandbox};

/// The sessions `$ONE` and `$TWO` of a transcript.
const ONE: Option<usize> = Some(0);
const TWO: Option<usize> = Some(1);

/// Paths and data in base64, from the encoders of other languages.
const SAMPLES: &str =
    include_str!(concat!(env!("ZKCELLS_REPOSITORY"), "/tools/tests/data/encoded/samples"));

/// Creates `nodes` (owner, path, data), writes `samples`, and runs the transcript `name`.
fn check(name: &str, samples: &str, nodes: &[(Option<usize>, &str, &str)]) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let memory = runtime.block_on(Server::memory().bind("127.0.0.1:0")).unwrap();
    let real = LocalCells::up().unwrap();
    for server in [memory.address().to_string(), real.addrs("nyc").unwrap()] {
        let root = format!("/{}", fresh_root());
        let connect = |_| runtime.block_on(ZkConn::connect(&server, Default::default())).unwrap();
        let conns = [ONE, TWO].map(connect);
        runtime.block_on(async {
            for (owner, path, data) in nodes {
                let mode = owner.map_or(Mode::Persistent, |_| Mode::Ephemeral);
                let conn = &conns[owner.unwrap_or(0)];
                tree::create_all(conn, format!("{root}{path}"), data, mode).await.unwrap();
            }
            for (path, data) in samples.lines().map(|line| line.split_once(' ').unwrap()) {
                let path = format!("{root}{path}");
                let data = BASE64_STANDARD.decode(data).unwrap();
                tree::ensure_path(&conns[0], &path).await.unwrap();
                conns[0].set(&path, data, Version::Any).await.unwrap();
            }
        });
        let ids =
            conns.each_ref().map(|conn| runtime.block_on(conn.session("/").start()).unwrap().id());
        let file = Path::new(env!("ZKCELLS_REPOSITORY"))
            .join("tools/tests/transcripts/searches")
            .join(name);
        let zk = Path::new(env!("CARGO_BIN_EXE_zk")).parent().unwrap();
        transcript::check(&file, Sandbox::new(&format!("search-{name}")).path(), |command| {
            command.env("PATH", format!("{}:{}", zk.display(), std::env::var("PATH").unwrap()));
            command.env("ZK_SERVER", format!("{server}{root}")).env("ZK_JOURNAL", JOURNAL);
            command.env("ONE", format!("{:#x}", ids[0])).env("TWO", format!("{:#x}", ids[1]));
        });
        for conn in conns {
            runtime.block_on(conn.close()).unwrap();
        }
    }
}

#[test]
fn data_of_other_systems_is_decoded() {
    check("decode", SAMPLES, &[]);
}

#[test]
fn searches_find_the_nodes_that_meet_their_conditions() {
    let long = format!("{:.^2048}", "needle");
    let nodes = [
        (None, "/app/config", "host=db.1\nspare=db-1\x1b[31m\nport=5432\n"),
        (None, "/app/jobs/a *", "one"),
        (None, "/app/jobs/b/done", ""),
        (None, "/app/long", &long),
        (TWO, "/app/workers/a", "web-2"),
        (ONE, "/app/workers/b", ""),
        (ONE, "/app/workers/c", ""),
    ];
    check("subcommands", "", &nodes);
}

#[test]
fn the_doctor_finds_a_persistent_contender() {
    check("persistent-contender", "", &[(ONE, "/l/lock-0000000002", "")]);
}

#[test]
fn ephemeral_nodes_of_other_systems_are_listed_without_decoding() {
    let nodes = [
        (TWO, "/kafka/controller", r#"{"version":2,"brokerid":2}"#),
        (ONE, "/kafka/brokers/ids/1", r#"{"host":"kafka-1","port":9092}"#),
        (TWO, "/kafka/brokers/ids/2", r#"{"host":"kafka-2","port":9092}"#),
        (ONE, "/hbase/master", ""),
        (ONE, "/flink/default/leader/latch/_c_b-latch-0000000001", ""),
        (TWO, "/flink/default/leader/latch/_c_a-latch-0000000002", ""),
        (ONE, "/flink/default/leader/rest_server/connection_info", ""),
        (ONE, "/spark/leader_election/_c_a-latch-0000000001", ""),
    ];
    check("leaders", SAMPLES, &nodes);
}

#[test]
fn who_searches_subtrees_and_does_not_guess() {
    let nodes = [
        (ONE, "/locks/backup/lock-0000000001", "web-1"),
        (TWO, "/locks/backup/lock-0000000002", "web-2"),
        (TWO, "/locks/db/users/a__lock__0000000001", "web-2"),
        (None, "/locks/free", ""),
        (ONE, "/locks/scheduler/candidates/lock-0000000001", "web-1"),
        (ONE, "/jobs/leader/lock-0000000001", "web-1"),
        (TWO, "/jobs/report/lock-0000000001", "web-2"),
        (ONE, "/mixed/lock-0000000001", "web-1"),
        (TWO, "/mixed/a__lock__0000000002", "web-2"),
        (ONE, "/brokers/ids/1", r#"{"host":"kafka-1","port":9092}"#),
        (TWO, "/brokers/ids/2", r#"{"host":"kafka-2","port":9092}"#),
        (ONE, "/live_nodes/solr-1:8983_solr", ""),
        (None, "/vault/core/_lock", "2f0c7a52"),
        (ONE, "/vault/core/_lock/_c_2f0c-lock-0000000001", ""),
        (None, "/salt", "1"),
        (None, "/salt/2f0c7a52", "minion-1"),
    ];
    check("who", "", &nodes);
}

#[test]
fn a_holder_of_vitess_is_shown_with_its_host_and_action() {
    let holder = r#"{
  "Action": "PlannedReparentShard",
  "HostName": "vtctld-1",
  "UserName": "vitess",
  "Time": "2027-01-10T11:00:00Z",
  "Options": {},
  "Status": "Running"
}"#;
    let nodes = [
        (None, "/keyspaces/commerce/Keyspace", ""),
        (ONE, "/keyspaces/commerce/locks/0000000000", holder),
    ];
    check("vitess", "", &nodes);
}
