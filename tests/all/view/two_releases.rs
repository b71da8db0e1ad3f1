//! An update by an older release has the result that the same update by a newer one would have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};
use zkcells::recipes::TypedNode;
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, tree};

use crate::support::table::Table;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Defines the types of a release. Only the newer one has the field `$added`.
macro_rules! release {
    ($name:ident $(, $added:ident)?) => {
        mod $name {
            use super::*;

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Limit {
                #[serde(skip_serializing_if = "is_default")]
                rate: u32,
                $(#[serde(skip_serializing_if = "is_default")] pub(super) $added: u32,)?
            }

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Group {
                #[serde(skip_serializing_if = "is_default")]
                size: u32,
                #[serde(skip_serializing_if = "is_default")]
                reads: Limit,
                writes: Limit,
                #[serde(skip_serializing_if = "is_default")]
                burst: Option<Limit>,
                #[serde(skip_serializing_if = "is_default")]
                users: BTreeMap<String, Limit>,
                #[serde(skip_serializing_if = "is_default")]
                steps: Vec<Limit>,
            }

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Shared {
                #[serde(skip_serializing_if = "is_default")]
                spare: Group,
            }

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Config {
                #[serde(skip_serializing_if = "is_default")]
                main: Group,
                #[serde(flatten)]
                shared: Shared,
            }

            impl Config {
                fn group(&mut self, rng: &mut fastrand::Rng) -> &mut Group {
                    if rng.bool() { &mut self.main } else { &mut self.shared.spare }
                }

                pub(super) fn limit(&mut self, rng: &mut fastrand::Rng) -> &mut Limit {
                    let group = self.group(rng);
                    match rng.u8(..4) {
                        0 => &mut group.reads,
                        1 => &mut group.writes,
                        2 => group.burst.get_or_insert_default(),
                        _ => group.users.entry(rng.u8(..2).to_string()).or_default(),
                    }
                }

                /// `step` is unique, so that the elements of a list differ.
                pub(super) fn edit(&mut self, step: u32, mut rng: fastrand::Rng) {
                    let (kind, value) = (rng.u8(..9), rng.u32(..2));
                    let group = match kind {
                        0..=2 => return self.limit(&mut rng).rate = value,
                        _ => self.group(&mut rng),
                    };
                    match kind {
                        3 => group.size = value,
                        4 => group.burst = None,
                        5 => group.users.clear(),
                        6 => group.steps.insert(0, Limit { rate: step, $($added: 0)? }),
                        _ => group.steps.clear(),
                    }
                }
            }
        }
    };
}

release!(older);
release!(newer, added);

#[tokio::test]
async fn an_older_release_loses_and_moves_no_field_of_a_newer_one() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..60 {
        let conn = MemoryConn::new();
        conn.create("/n", "{}", Mode::Persistent).await.unwrap();
        let older = TypedNode::<older::Config>::new(conn.clone(), "/n");
        let newer = TypedNode::<newer::Config>::new(conn.clone(), "/n");
        let mut expected = newer::Config::default();
        for step in 1..=20 {
            if rng.u8(..4) == 0 {
                expected.limit(&mut rng).added = step;
                newer.set(&expected).await.unwrap();
            }
            let stored = conn.get("/n").await.unwrap().data;
            let edit = rng.fork();
            expected.edit(step, edit.clone());
            let update = older.update(|config| {
                let mut config = config.unwrap();
                config.edit(step, edit.clone());
                Ok(config)
            });
            assert!(update.await.is_ok(), "{stored:?} to {expected:?}");
            assert_eq!(newer.get().await.unwrap().value, expected, "{stored:?}");
        }
    }
}

/// A value that migrates when it is read: format 1 has seconds, and format 2 has milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredTimeout", into = "StoredTimeout")]
struct Timeout {
    millis: u32,
}

#[derive(Serialize, Deserialize)]
struct StoredTimeout {
    format: u32,
    value: u32,
}

impl From<StoredTimeout> for Timeout {
    fn from(stored: StoredTimeout) -> Self {
        Timeout { millis: if stored.format == 2 { stored.value } else { stored.value * 1000 } }
    }
}

impl From<Timeout> for StoredTimeout {
    fn from(timeout: Timeout) -> Self {
        StoredTimeout { format: 2, value: timeout.millis }
    }
}

/// Defines the types of a release whose hosts move. Only the newer one has the field `$port` and the role `$witness`.
macro_rules! fleet {
    ($name:ident $(, $port:ident, $witness:ident)?) => {
        mod $name {
            use super::*;

            #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
            pub(super) enum Role {
                #[default]
                #[serde(alias = "Participant")]
                Voter,
                $($witness,)?
                #[serde(other)]
                Other,
            }

            #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
            pub(super) struct Host {
                pub(super) name: String,
                pub(super) role: Role,
                pub(super) ip: Option<Ipv6Addr>,
                $(#[serde(default, skip_serializing_if = "is_default")] pub(super) $port: u16,)?
            }

            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Fleet {
                pub(super) term: u32,
                pub(super) timeout: Timeout,
                pub(super) roles: Vec<Role>,
                pub(super) primary: Option<Host>,
                #[serde(skip_serializing_if = "is_default")]
                pub(super) standby: Option<Host>,
                #[serde(skip_serializing_if = "is_default")]
                pub(super) list: Vec<Host>,
                pub(super) spares: Vec<Host>,
                pub(super) set: BTreeSet<Host>,
                pub(super) zones: BTreeMap<String, Host>,
                pub(super) retired: Vec<BTreeMap<u32, Host>>,
            }

            impl Fleet {
                pub(super) fn edit(&mut self, edit: Edit) {
                    let new = Host { name: "new".into(), ..Host::default() };
                    match edit {
                        Edit::OtherField => self.term += 1,
                        Edit::RenamePrimary => self.primary.as_mut().unwrap().name.push('!'),
                        Edit::ClearPrimary => self.primary = None,
                        Edit::Insert => self.list.insert(0, new),
                        Edit::InsertIntoSet => _ = self.set.insert(new),
                        Edit::Remove => _ = self.list.remove(0),
                        Edit::Reverse => self.list.reverse(),
                        Edit::MoveToList => self.spares.push(self.list.remove(0)),
                        Edit::MoveToOption => self.standby = Some(self.list.remove(0)),
                        Edit::MoveToMap => _ = self.zones.insert("z".into(), self.list.remove(0)),
                        Edit::RenameElement => self.list[0].name.push('!'),
                        Edit::MoveOverOption => self.primary = Some(self.list.remove(0)),
                        Edit::MoveIntoElement => self.retired.push([(1, self.list.remove(0))].into()),
                        Edit::AddRole => self.roles.insert(0, Role::Voter),
                        Edit::RaiseTimeout => self.timeout.millis += 1,
                        Edit::Swap => std::mem::swap(self.primary.as_mut().unwrap(), self.zones.get_mut("a").unwrap()),
                        Edit::Demote => self.standby = self.primary.replace(new),
                        Edit::Promote => self.primary = self.zones.remove("a"),
                        Edit::RenameKey => self.zones = [("b".into(), self.zones["a"].clone())].into(),
                        Edit::MoveFromOption => self.spares.extend(self.primary.take()),
                        Edit::MoveFromMap => self.retired.push([(1, self.zones.remove("a").unwrap())].into()),
                    }
                }
            }
        }
    };
}

fleet!(older_fleet);
fleet!(newer_fleet, port, Witness);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Edit {
    OtherField,
    RenamePrimary,
    ClearPrimary,
    Insert,
    InsertIntoSet,
    Remove,
    Reverse,
    MoveToList,
    MoveToOption,
    MoveToMap,
    RenameElement,
    MoveOverOption,
    MoveIntoElement,
    AddRole,
    RaiseTimeout,
    Swap,
    Demote,
    Promote,
    RenameKey,
    MoveFromOption,
    MoveFromMap,
}

/// The edits that must succeed if all hosts have different names.
const CERTAIN: [Edit; 11] = [
    Edit::OtherField,
    Edit::RaiseTimeout,
    Edit::RenamePrimary,
    Edit::ClearPrimary,
    Edit::Insert,
    Edit::InsertIntoSet,
    Edit::Remove,
    Edit::Reverse,
    Edit::MoveToList,
    Edit::MoveToOption,
    Edit::MoveToMap,
];

/// The edits that may be refused if the older release does not know all of the stored value.
const DOUBTFUL: [Edit; 10] = [
    Edit::RenameElement,
    Edit::MoveOverOption,
    Edit::MoveIntoElement,
    Edit::AddRole,
    Edit::Swap,
    Edit::Demote,
    Edit::Promote,
    Edit::RenameKey,
    Edit::MoveFromOption,
    Edit::MoveFromMap,
];

/// Returns a fleet of the newer release. The hosts of a list or a set have one of so many `names`.
fn random_fleet(rng: &mut fastrand::Rng, names: u32) -> newer_fleet::Fleet {
    use newer_fleet::{Fleet, Host, Role};
    let role = |rng: &mut fastrand::Rng| if rng.u8(..4) == 0 { Role::Witness } else { Role::Voter };
    let roles = vec![role(rng), role(rng)];
    let mut host = |place: &str| Host {
        name: format!("{place}{}", rng.u32(..names)),
        role: role(rng),
        ip: Some(Ipv6Addr::LOCALHOST),
        port: rng.u16(..3),
    };
    Fleet {
        timeout: Timeout { millis: 5000 },
        roles,
        primary: Some(host("primary")),
        list: (0..3).map(|_| host("list")).collect(),
        spares: vec![host("spare")],
        set: (0..2).map(|_| host("set")).collect(),
        zones: [("a".into(), host("zone"))].into(),
        ..Fleet::default()
    }
}

/// Returns `fleet` as JSON, in which some known values have another spelling.
fn respelled(fleet: &impl Serialize, rng: &mut fastrand::Rng) -> String {
    let mut json = serde_json::to_string(fleet).unwrap();
    for (usual, other) in [
        (r#""Voter""#, r#""Participant""#),
        (r#""::1""#, r#""0:0:0:0:0:0:0:1""#),
        (r#""format":2,"value":5000"#, r#""format":1,"value":5"#),
    ] {
        if rng.bool() {
            json = json.replace(usual, other);
        }
    }
    json
}

#[tokio::test]
async fn other_spellings_cause_no_refusal() {
    let mut rng = fastrand::Rng::with_seed(1);
    let conn = MemoryConn::new();
    let node = TypedNode::<newer_fleet::Fleet>::new(conn.clone(), "/n");
    let mut table = Table::default();
    for names in [u32::MAX, 3].repeat(5) {
        let stored = random_fleet(&mut rng, names);
        for edit in CERTAIN.into_iter().chain(DOUBTFUL) {
            let json = respelled(&stored, &mut rng);
            tree::put(&conn, "/n", &json, Mode::Persistent).await.unwrap();
            let mut expected = stored.clone();
            expected.edit(edit);
            let written = node.update(|_| Ok(expected.clone())).await.map(drop);
            let is_right = node.get().await.unwrap().value == expected;
            let written = written.map_err(|err| err.to_string());
            table.check((edit, json), (written, is_right), (Ok(()), true));
        }
    }
}

#[tokio::test]
async fn an_older_release_that_moves_elements_is_right_or_refused() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut outcomes = BTreeMap::<_, u32>::new();
    let conn = MemoryConn::new();
    let older = TypedNode::<older_fleet::Fleet>::new(conn.clone(), "/n");
    let newer = TypedNode::<newer_fleet::Fleet>::new(conn.clone(), "/n");
    for names in [u32::MAX, 3].repeat(25) {
        let stored = random_fleet(&mut rng, names);
        for edit in CERTAIN.into_iter().chain(DOUBTFUL) {
            tree::put(&conn, "/n", respelled(&stored, &mut rng), Mode::Persistent).await.unwrap();
            let mut expected = stored.clone();
            expected.edit(edit);
            let update = older.update(|fleet| {
                let mut fleet = fleet.unwrap();
                fleet.edit(edit);
                Ok(fleet)
            });
            let written = update.await.map(drop).map_err(|err| err.kind());
            let found = newer.get().await.unwrap().value;
            let mut inherited = expected.clone();
            // Equal elements keep their indexes, because the older release cannot see that they were exchanged.
            let [first, last] = [0, 2].map(|index| &stored.list[index]);
            if edit == Edit::Reverse && first.name == last.name && first.role == last.role {
                inherited = stored.clone();
            }
            let may_be_refused = names < u32::MAX || DOUBTFUL.contains(&edit);
            let outcome = match written {
                Ok(()) if found == expected => "right",
                Ok(()) if found == inherited => "kept in its place",
                Err(ErrorKind::BadData) if found == stored && may_be_refused => "refused",
                _ => {
                    println!("{edit:?} of {stored:?} gave {written:?} and {found:?}");
                    "wrong"
                }
            };
            *outcomes.entry(outcome).or_default() += 1;
        }
    }
    println!("{outcomes:?}");
    assert!(!outcomes.contains_key("wrong"), "{outcomes:?}");
}
