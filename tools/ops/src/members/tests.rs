//! Replays what real servers reported while they had faults. `tests/long members` makes the faults, and records
//! them with `BLESS=1`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::Survey;
use super::observed::{Observed, PeerPorts, PortState, Source, WriteTest};
use super::words::{QUEUED, WordReply};
use crate::model::{Check, CheckOptions, MemberState, Verdict};

fn recordings() -> &'static Path {
    Path::new(concat!(env!("ZKCELLS_REPOSITORY"), "/tools/tests/data/surveys"))
}

pub(crate) fn recorded(name: &str) -> Survey {
    let file = fs::read(recordings().join(format!("3.9.5/{name}.json"))).unwrap();
    serde_json::from_value(serde_json::from_slice::<Value>(&file).unwrap()["survey"].take())
        .unwrap()
}

/// Changes what was observed at a healthy `server`, as the fault `name` would.
fn inject(server: &mut Observed, name: &str) {
    let (srvr, write) = match name {
        "ok" => return,
        "slow" => (server.srvr.clone(), Some(WriteTest::TimedOut)),
        "throttled" => {
            (server.srvr.clone(), Some(WriteTest::Failed("it closed the connection".into())))
        }
        "hanging up" => (WordReply::HungUp, Some(WriteTest::TimedOut)),
        "silent" => (WordReply::Silent, None),
        "off" => (WordReply::NoConnection, None),
        "stopped" => (WordReply::Refused("connection refused".into()), None),
        "looking" => (WordReply::Text("not currently serving requests".into()), None),
        _ => panic!("unknown fault {name}"),
    };
    let mut faulty = Observed::new(server.host.clone(), server.source, srvr);
    faulty.expected_id = server.expected_id;
    if write.is_some() {
        // The pings of other clients are queued for the log, which has nothing to write.
        let (before, _) = server.metrics.take().unwrap();
        let mut after = before.clone();
        *after.get_mut(QUEUED).unwrap() += 5;
        faulty.metrics = Some((before, after));
        faulty.settings = server.settings.take();
        faulty.conf_members = server.conf_members.take();
    }
    *server = Observed { write, ..faulty };
}

/// Returns a survey of the members 1 to 3 with these `faults`. Member 3 leads, and all digests are equal.
pub(crate) fn with_faults(faults: [&str; 3]) -> Survey {
    let mut survey = recorded("healthy");
    for (server, fault) in survey.servers.iter_mut().zip(faults) {
        server.digests = Some([(128, 7)].into());
        inject(server, fault);
    }
    survey
}

#[test]
fn a_timeout_or_a_failed_session_is_not_a_diagnosis() {
    for (faults, expected) in [
        (["ok", "ok", "ok"], "healthy: ok ok ok"),
        (["slow", "ok", "ok"], "degraded: slow ok ok"),
        (["ok", "ok", "slow"], "degraded: ok ok slow"),
        (["throttled", "ok", "ok"], "unknown: unchecked ok ok"),
        (["slow", "slow", "slow"], "unknown: slow slow slow"),
        (["silent", "silent", "silent"], "unknown: slow slow slow"),
        (["throttled", "throttled", "throttled"], "unknown: unchecked unchecked unchecked"),
        (["stopped", "stopped", "slow"], "unknown: down down slow"),
        (["off", "off", "looking"], "unknown: unchecked unchecked not-serving"),
        (["stopped", "silent", "looking"], "down: down slow not-serving"),
        (["looking", "looking", "off"], "down: not-serving not-serving unchecked"),
    ] {
        let report = with_faults(faults).judge(&CheckOptions::default());
        let states: Vec<_> = report.members.iter().map(|it| it.state.to_string()).collect();
        let found = format!("{}: {}", report.verdict, states.join(" "));
        assert_eq!(found, expected, "{faults:?}");
    }
}

#[test]
fn a_listed_address_whose_sessions_fail_is_shown_although_its_member_works() {
    for fault in ["slow", "throttled"] {
        for (source, position) in
            [(Source::Membership, 0), (Source::ConnectString, 0), (Source::ConnectString, 3)]
        {
            let mut survey = recorded("healthy");
            let mut alias = survey.servers[0].clone();
            alias.host = "alias:2181".into();
            alias.expected_id = None;
            inject(&mut alias, fault);
            survey.servers.iter_mut().for_each(|server| server.source = source);
            survey.servers.insert(position, alias);
            let report = survey.judge(&CheckOptions::default());
            let is_shown = report.members.iter().any(|it| it.host() == Some("alias"));
            let is_healthy = report.verdict == Verdict::Healthy && report.findings.is_empty();
            assert_eq!((is_shown, is_healthy), (true, false), "{fault}, {source:?}, {position}");
        }
    }
}

#[test]
fn a_voter_that_may_be_off_leaves_none_to_spare_unless_the_leader_counts_it() {
    let mut survey = with_faults(["off", "ok", "ok"]);
    assert_eq!(survey.judge(&CheckOptions::default()).spare_voters, None);
    survey.servers.iter_mut().for_each(|server| server.metrics = None);
    assert_eq!(survey.judge(&CheckOptions::default()).spare_voters, Some(0));
}

#[test]
fn a_leader_that_once_was_alone_is_the_reference() {
    for (config, has_mntr, has_resumed) in [
        ("", true, true),
        ("", false, true),
        ("", true, false),
        ("server.3=127.0.0.1:1:2", true, true),
    ] {
        let mut survey = recorded("healthy");
        survey.servers[2].config = Some(config.into());
        for server in &mut survey.servers {
            server.conf_members = None;
            server.metrics.take_if(|_| !has_mntr);
            server.resumption.take_if(|_| !has_resumed);
        }
        let report = survey.judge(&CheckOptions::default());
        let is_unchecked = report.unchecked().iter().any(|it| it.check == Check::ConfigsDiffer);
        let found = (survey.reference(), report.voters, is_unchecked);
        let expected = (Some(2), Some(3), config.is_empty());
        assert_eq!(found, expected, "{config:?}, mntr: {has_mntr}, resumed: {has_resumed}");
    }
}

#[test]
fn a_voter_that_the_leader_has_lost_is_not_down_if_it_accepts_connections() {
    use MemberState::{Down, NotServing};
    let states = ["hanging up", "throttled", "looking", "off", "stopped"].map(|fault| {
        let mut survey = with_faults([fault, "ok", "ok"]);
        survey.servers[2].metrics.as_mut().unwrap().1.insert("synced_followers".into(), 1);
        survey.judge(&CheckOptions::default()).member(1).unwrap().state
    });
    assert_eq!(states, [NotServing, NotServing, NotServing, Down, Down]);
}

#[test]
fn a_closed_election_port_is_a_finding_if_another_one_is_open() {
    use PortState::{Filtered, Open, Refused, Unreachable};
    let rows = [
        [Open, Open, Open],
        [Filtered, Open, Open],
        [Refused, Open, Open],
        [Filtered, Filtered, Refused],
        [Unreachable("no address".into()), Open, Open],
    ];
    let results = rows.map(|ports| {
        let mut survey = recorded("healthy");
        let ports = ports.map(|election| PeerPorts { election, quorum: None });
        survey.peer_ports = (1..).zip(ports).collect();
        let report = survey.judge(&CheckOptions::default());
        if report.findings.iter().any(|it| it.check == Check::PeerPort) {
            "failed"
        } else if report.unchecked().iter().any(|it| it.check == Check::PeerPort) {
            "unchecked"
        } else {
            "passed"
        }
    });
    assert_eq!(results, ["passed", "failed", "failed", "unchecked", "unchecked"]);
}

#[test]
fn each_recorded_fault_is_named_and_nothing_else() {
    for version in ["3.8.0", "3.9.5"] {
        let files: Vec<_> = fs::read_dir(recordings().join(version)).unwrap().collect();
        assert!(files.len() > 20);
        for file in files {
            let file = file.unwrap().path();
            let recording: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            let survey: Survey = serde_json::from_value(recording["survey"].clone()).unwrap();
            let report = survey.judge(&CheckOptions::default());
            let mut found: Vec<_> =
                report.findings.iter().map(|it| (it.check.name(), it.member)).collect();
            found.sort_unstable();
            assert_eq!(json!(report.verdict), recording["verdict"], "{file:?}");
            assert_eq!(json!(found), recording["findings"], "{file:?}");
        }
    }
}

#[test]
fn a_stalled_leader_without_mntr_is_unchecked_and_not_ok() {
    let mut survey = recorded("stalled-leader");
    survey.servers.iter_mut().for_each(|server| server.metrics = None);
    let report = survey.judge(&CheckOptions::default());
    assert!(report.unchecked().iter().any(|gap| gap.check == Check::DiskStalled));
}

#[test]
fn a_member_that_could_not_be_queried_is_never_spare() {
    let report = recorded("one-address-without-client-ports").judge(&CheckOptions::default());
    assert_eq!((report.verdict, report.spare_voters), (Verdict::Unknown, None));
    assert_eq!(report.members.iter().filter(|it| it.state == MemberState::Unchecked).count(), 3);
}

#[test]
fn a_member_that_shows_no_digest_yet_may_have_none() {
    let mut survey = recorded("healthy");
    survey.servers.iter_mut().for_each(|server| server.digests = Some(Default::default()));
    let report = survey.judge(&CheckOptions::default());
    assert!(report.unchecked().iter().any(|gap| gap.check == Check::TreesDiffer));
}

#[test]
fn a_voter_whose_address_refuses_is_not_down_if_it_must_be_the_leader() {
    let mut survey = recorded("healthy");
    let leader = survey.servers.iter_mut().find(|it| it.leads()).unwrap();
    let refused = WordReply::Refused("connection refused".into());
    let expected_id = leader.expected_id;
    *leader =
        Observed { expected_id, ..Observed::new(leader.host.clone(), leader.source, refused) };
    let report = survey.judge(&CheckOptions::default());
    assert_eq!(report.member(expected_id.unwrap()).unwrap().state, MemberState::Unchecked);
}

/// Sessions at the three IP addresses of a load balancer can reach three members by chance.
#[test]
fn one_name_that_no_server_line_confirms_is_unknown() {
    let mut survey = recorded("healthy");
    for server in &mut survey.servers {
        server.host = "balancer:2181".into();
        server.expected_id = None;
    }
    let report = survey.judge(&CheckOptions::default());
    assert_eq!(report.verdict, Verdict::Unknown);
    assert!(report.summary.ends_with("list the address of each member"), "{}", report.summary);
}

#[test]
fn the_advice_for_different_trees_does_not_trust_the_majority() {
    let report = recorded("trees-differ").judge(&CheckOptions::default());
    assert!(report.findings[0].advice.contains("back up each member"), "{:?}", report.findings);
}

#[test]
fn no_member_is_blamed_for_its_tree_if_older_members_may_have_skipped_writes() {
    for (version, may_skip) in [("3.8.0", true), ("3.8.2", false)] {
        let mut survey = recorded("trees-differ");
        let server = serde_json::to_string(&survey.servers[0]).unwrap();
        survey.servers[0] = serde_json::from_str(&server.replace("3.9.5", version)).unwrap();
        let report = survey.judge(&CheckOptions::default());
        let finding = |check: Check| report.findings.iter().find(|it| it.check == check).unwrap();
        assert_eq!(finding(Check::MixedVersions).evidence.contains("skip"), may_skip);
        assert_eq!(finding(Check::TreesDiffer).advice.contains("newer members"), may_skip);
        assert_eq!(finding(Check::TreesDiffer).member.is_none(), may_skip);
    }
}

/// Returns the names of the findings and the verdict, after the servers at `alarmed` have counted a digest mismatch.
fn after_digest_alarms(mut survey: Survey, alarmed: &[usize]) -> (Vec<&'static str>, Verdict) {
    let healthy = recorded("healthy").servers.remove(0).metrics;
    for index in alarmed {
        let metrics = &mut survey.servers[*index].metrics;
        *metrics = metrics.take().or(healthy.clone());
        metrics.as_mut().unwrap().1.insert("digest_mismatches_count".into(), 1);
    }
    let report = survey.judge(&CheckOptions::default());
    (report.findings.iter().map(|it| it.check.name()).collect(), report.verdict)
}

#[test]
fn only_a_follower_whose_leader_has_no_digest_alarm_has_a_different_tree() {
    let own_alarm = (vec!["digest-mismatch"], Verdict::Healthy);
    let mut alone = recorded("two-standalone");
    alone.servers.truncate(1);
    assert_eq!(after_digest_alarms(alone, &[0]), own_alarm);
    assert_eq!(after_digest_alarms(with_faults(["ok"; 3]), &[0, 1, 2]), own_alarm);
    // The leader was read just after the transaction.
    let mut late = with_faults(["ok"; 3]);
    late.servers[2].metrics.as_mut().unwrap().0.insert("digest_mismatches_count".into(), 1);
    assert_eq!(after_digest_alarms(late, &[0, 2]), own_alarm);
    let different = (vec!["trees-differ"], Verdict::Failing);
    assert_eq!(after_digest_alarms(with_faults(["ok"; 3]), &[0]), different);
}

#[test]
fn hostile_replies_are_not_printed_as_they_are() {
    let mut survey = recorded("healthy");
    let text = "Zookeeper version: 1\u{1b}[2J\nMode: \u{1b}[2J\nZxid: 0xffffffffffffffff\n\
        Connections: 0\nLatency min/avg/max: 0/NaN/0\n";
    for server in &mut survey.servers {
        server.srvr = WordReply::Text(text.into());
        server.later_srvr = None;
        server.conf_members = Some("server.1=\u{1b}[2J:1:2".into());
    }
    let report = survey.judge(&CheckOptions::default());
    assert_eq!(report.verdict, Verdict::Unknown);
    assert!(!json!(report).to_string().contains("\\u001b"));
}

#[test]
fn the_guide_describes_every_check() {
    let guide = Path::new(env!("ZKCELLS_REPOSITORY")).join("etc/docs/operating.md");
    let guide = fs::read_to_string(guide).unwrap();
    for check in Check::ALL {
        assert!(guide.contains(&format!("`{check}`")), "{check}");
    }
}
