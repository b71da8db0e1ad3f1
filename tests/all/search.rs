//! Searches, decoded data and leaders of other systems: the same transcripts in memory and on ZooKeeper.

use std::path::Path;

use base64::prelude::*;
use zkcells::{Conn as _, ConnExt as _, Mode, Version, ZkConn, tree};
use zkcells_server::Server;
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::command::JOURNAL;
use crate::transcript::{self, Sandbox};

/// The sessions `$ONE` and `$TWO` of a transcript.
const ONE: Option<usize> = Some(0);
const TWO: Option<usize> = Some(1);

/// Paths and data in base64, from the encoders of other languages.
const SAMPLES: &str = include_str!("../data/encoded/samples");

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
        let file = Path::new(env!("ZKCELLS_REPOSITORY")).join("tests/search").join(name);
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
fn leaders_of_other_systems_are_named() {
    let nodes = [
        (ONE, "/patroni/leader", "pg-1"),
        (ONE, "/patroni/members/pg-1", r#"{"conn_url":"postgres://pg-1","state":"running"}"#),
        (TWO, "/patroni/members/pg-2", r#"{"conn_url":"postgres://pg-2","state":"running"}"#),
        (TWO, "/kafka/controller", r#"{"version":2,"brokerid":2}"#),
        (ONE, "/kafka/brokers/ids/1", r#"{"host":"kafka-1","port":9092}"#),
        (TWO, "/kafka/brokers/ids/2", r#"{"host":"kafka-2","port":9092}"#),
        (ONE, "/hbase/master", ""),
        (ONE, "/hadoop-ha/main/ActiveStandbyElectorLock", ""),
        (ONE, "/pinot/CONTROLLER/LEADER", r#"{"id":"pinot-1_9000","simpleFields":{}}"#),
        (ONE, "/solr/overseer_elect/leader", r#"{"id":"7-solr-1:8983_solr-n_0000000000"}"#),
        (ONE, "/solr/collections/books/leaders/shard1/leader", r#"{"node_name":"solr-1"}"#),
        (TWO, "/solr/collections/books/leaders/shard2/leader", r#"{"node_name":"solr-2"}"#),
        (TWO, "/mesos/json.info_0000000004", r#"{"hostname":"mesos-2","pid":"master@mesos-2"}"#),
        (ONE, "/mesos/json.info_0000000005", r#"{"hostname":"mesos-1","pid":"master@mesos-1"}"#),
        (None, "/clickhouse/new/leader_election/leader_election-0", "all (multiple leaders Ok)"),
        (ONE, "/clickhouse/new/replicas/r1/is_active", ""),
        (TWO, "/clickhouse/new/replicas/r2/is_active", ""),
        (TWO, "/clickhouse/old/leader_election/leader_election-0000000001", "r2"),
        (ONE, "/clickhouse/old/leader_election/leader_election-0000000002", "r1"),
        (ONE, "/clickhouse/old/replicas/r1/is_active", ""),
        (ONE, "/taskflow/job0000000001.lock", r#"{"owner":"conductor-1"}"#),
        (ONE, "/flink/default/leader/latch/_c_b-latch-0000000001", ""),
        (TWO, "/flink/default/leader/latch/_c_a-latch-0000000002", ""),
        (ONE, "/flink/default/leader/rest_server/connection_info", ""),
        (TWO, "/zuul/nodepool/election/a__lock__0000000001", ""),
        (ONE, "/zuul/components/scheduler/a0000000001", r#"{"hostname":"zuul-1"}"#),
        (TWO, "/zuul/components/scheduler/b0000000002", r#"{"hostname":"zuul-2"}"#),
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
        (ONE, "/hive/db/LOCK-SHARED-0000000003", "q2:1798000000000:IMPLICIT:select 1:::1"),
        (None, "/hive/db/t/LOCK-EXCLUSIVE-0000000000", "q1:1:EXPLICIT:lock table t:10.0.0.7"),
        (None, "/salt", "1"),
        (None, "/salt/2f0c7a52", "minion-1"),
    ];
    check("who", "", &nodes);
}
