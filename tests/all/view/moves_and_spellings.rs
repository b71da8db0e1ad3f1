//! A typed update is refused if it moves an object away from its unknown fields, but never for another spelling.

use std::collections::BTreeMap;
use std::mem::swap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::unknown_fields::{REFUSED, edited};
use crate::support::table::Table;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Role {
    #[default]
    #[serde(alias = "Participant")]
    Voter,
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Host {
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<Role>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    guests: Vec<Host>,
}

type Hosts = BTreeMap<String, Host>;

fn rename(hosts: &mut Hosts) {
    let host = hosts.remove("a").unwrap();
    hosts.insert("b".into(), host);
}

fn exchange(hosts: &mut Hosts) {
    let [a, b] = <[_; 2]>::try_from(Vec::from_iter(hosts.values_mut())).unwrap();
    swap(a, b);
}

fn exchange_roles(hosts: &mut Hosts) {
    let [a, b] = <[_; 2]>::try_from(Vec::from_iter(hosts.values_mut())).unwrap();
    swap(&mut a.role, &mut b.role);
}

fn make_guest(hosts: &mut Hosts) {
    let host = hosts.remove("a").unwrap();
    hosts.get_mut("b").unwrap().guests.push(host);
}

#[tokio::test]
async fn a_move_is_refused_only_if_it_would_lose_or_misplace_something() {
    type Edit = fn(&mut Hosts);
    let rows: [(Edit, &str); 8] = [
        (exchange, r#"{"a":{"name":"a","port":1},"b":{"name":"b","port":1}}"#),
        (exchange, r#"{"a":{"name":"a"},"b":{"name":"b","port":1}}"#),
        (exchange_roles, r#"{"a":{"name":"a","role":"Witness"},"b":{"name":"b","role":"Voter"}}"#),
        (rename, r#"{"a":{"name":"a","port":1}}"#),
        (rename, r#"{"a":{"port":1}}"#),
        (rename, r#"{"a":{"role":"Witness"}}"#),
        (rename, r#"{"a":{"name":"a"},"b":{"name":"b","port":1}}"#),
        (make_guest, r#"{"a":{"name":"a","port":1},"b":{"name":"b"}}"#),
    ];
    let mut table = Table::default();
    for (edit, stored) in rows {
        table.check(stored, edited(stored, edit).await, REFUSED);
        let known = stored.replace(r#","port":1"#, "").replace(r#""port":1"#, "");
        let known = known.replace("Witness", "Participant");
        table.check(&known, edited(&known, edit).await.map(drop), Ok(()));
    }
}

#[tokio::test]
async fn an_object_that_moves_to_another_variant_is_refused() {
    let fail = |it: &mut Result<Host, Host>| *it = Err(it.clone().unwrap());
    assert_eq!(edited(r#"{"Ok":{"name":"a","port":1}}"#, fail).await, REFUSED);
}

#[tokio::test]
async fn a_moved_object_keeps_the_unknown_fields_of_its_elements() {
    let result = edited(r#"{"a":{"guests":[{"name":"g","port":1}]}}"#, rename).await;
    assert_eq!(result.unwrap(), r#"{"b":{"guests":[{"name":"g","port":1}]}}"#);
}

#[tokio::test]
async fn a_copy_or_an_emptied_parent_is_no_move() {
    let copy = |hosts: &mut Hosts| _ = hosts.insert("b".into(), hosts["a"].clone());
    let copied = edited(r#"{"a":{"name":"a","port":1}}"#, copy).await;
    assert_eq!(copied.unwrap(), r#"{"a":{"name":"a","port":1},"b":{"name":"a"}}"#);
    assert_eq!(edited(r#"{"a":{"port":1}}"#, Hosts::clear).await.unwrap(), "{}");
}

#[tokio::test]
async fn a_list_with_other_spellings_can_grow() {
    let add_role = |roles: &mut Vec<Role>| roles.push(Role::Voter);
    assert_eq!(edited(r#"["Participant"]"#, add_role).await.unwrap(), r#"["Voter","Voter"]"#);
    assert_eq!(edited(r#"["Participant","Witness"]"#, add_role).await, REFUSED);
    let add_ip = |ips: &mut Vec<IpAddr>| ips.push("::2".parse().unwrap());
    assert_eq!(edited(r#"["0:0:0:0:0:0:0:1"]"#, add_ip).await.unwrap(), r#"["::1","::2"]"#);
}

#[tokio::test]
async fn a_migration_keeps_unknown_fields_and_newer_variants() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(from = "Stored", into = "Stored")]
    struct Job {
        millis: u32,
        role: Role,
    }
    #[derive(Serialize, Deserialize)]
    struct Stored {
        format: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        seconds: Option<u32>,
        millis: Option<u32>,
        role: Role,
    }
    impl From<Stored> for Job {
        fn from(Stored { format, seconds, millis, role }: Stored) -> Job {
            let millis = if format == 1 { seconds.map(|it| it * 1000) } else { millis };
            Job { millis: millis.unwrap_or_default(), role }
        }
    }
    impl From<Job> for Stored {
        fn from(Job { millis, role }: Job) -> Stored {
            Stored { format: 2, seconds: None, millis: Some(millis), role }
        }
    }
    let stored = r#"{"format":1,"seconds":5,"role":"Witness","x":1}"#;
    let result = edited(stored, |job: &mut Job| job.millis += 1).await;
    assert_eq!(result.unwrap(), r#"{"format":2,"millis":5001,"role":"Witness","x":1}"#);
    // Zero means the same in both formats, so only the new value shows that the format matters.
    let stored = r#"{"format":1,"seconds":0,"role":"Witness"}"#;
    let result = edited(stored, |job: &mut Job| job.millis += 1).await;
    assert_eq!(result.unwrap(), r#"{"format":2,"millis":1,"role":"Witness"}"#);
}

#[tokio::test]
async fn a_newer_number_of_a_catch_all_is_no_spelling() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(from = "u8")]
    struct Level(u8);
    impl From<u8> for Level {
        fn from(level: u8) -> Level {
            Level(if level <= 2 { level } else { 0 })
        }
    }
    assert_eq!(edited("[3]", |all: &mut Vec<Level>| all.push(Level(1))).await, REFUSED);
}
