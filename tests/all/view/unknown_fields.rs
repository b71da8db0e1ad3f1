//! A `TypedNode` keeps the fields that its type does not know.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zkcells::recipes::TypedNode;
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode};

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Host {
    name: String,
    #[serde(default, alias = "comment", skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

fn host(name: &str) -> Host {
    Host { name: name.into(), note: None }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Config {
    workers: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    main: Option<Host>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<Host>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    spares: Vec<Host>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    zones: BTreeMap<String, Host>,
    #[serde(skip_serializing)]
    legacy: u32,
}

/// Returns the data after `edit`, or the kind of error. `update` and `compare_and_set` must agree.
async fn edited<T>(stored: &str, edit: impl Fn(&mut T)) -> Result<String, ErrorKind>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let mut results = Vec::new();
    for call in ["update", "compare_and_set"] {
        let conn = MemoryConn::new();
        conn.create("/n", stored, Mode::Persistent).await.unwrap();
        let node = TypedNode::<T>::new(conn.clone(), "/n");
        let mut read = node.get().await.unwrap();
        edit(&mut read.value);
        let written = if call == "update" {
            let update = node.update(|old| {
                let mut value = old.unwrap();
                edit(&mut value);
                Ok(value)
            });
            update.await.map(drop)
        } else {
            node.compare_and_set(Some(&read.stat), &read.value).await.map(drop)
        };
        let data = String::from_utf8(conn.get("/n").await.unwrap().data.into()).unwrap();
        match &written {
            Ok(()) => assert_eq!(node.get().await.unwrap().value, read.value, "{data}"),
            Err(_) => assert_eq!(data, stored),
        }
        results.push(written.map(|()| data).map_err(|err| err.kind()));
    }
    // A `HashSet` has another order each time.
    assert_eq!(results[0].as_ref().map(String::len), results[1].as_ref().map(String::len));
    results.remove(0)
}

#[tokio::test]
async fn unknown_fields_stay_at_any_depth_with_their_exact_text() {
    let unknown = r#""big":123456789012345678901234567890,"price":1.10,"e":1E400,"list":[ 1, {} ]"#;
    let stored = format!(r#"{{"workers":1,"main":{{"name":"a",{unknown}}},{unknown}}}"#);
    let result = edited(&stored, |config: &mut Config| {
        config.workers = 2;
        config.main = Some(host("b"));
    });
    let expected = format!(r#"{{"workers":2,"main":{{"name":"b",{unknown}}},{unknown}}}"#);
    assert_eq!(result.await, Ok(expected));
}

#[tokio::test]
async fn unknown_fields_go_with_their_object() {
    let stored =
        r#"{"main":{"name":"a","x":1},"zones":{"p":{"name":"p","x":2},"q":{"name":"q","x":3}}}"#;
    let result = edited(stored, |config: &mut Config| {
        config.main = None;
        config.zones.remove("p");
    });
    assert_eq!(result.await.unwrap(), r#"{"workers":0,"zones":{"q":{"name":"q","x":3}}}"#);
}

#[tokio::test]
async fn unknown_fields_follow_an_unchanged_element() {
    let stored = r#"{"hosts":[{"name":"a","x":1},{"name":"b"},{"name":"c","x":3}]}"#;
    let [a, b, c] = [r#"{"name":"a","x":1}"#, r#"{"name":"b"}"#, r#"{"name":"c","x":3}"#];
    let d = r#"{"name":"d"}"#;
    type Edit = fn(&mut Config);
    let cases: [(Edit, String); 6] = [
        (|config| config.hosts.reverse(), format!(r#""hosts":[{c},{b},{a}]"#)),
        (|config| config.hosts.insert(0, host("d")), format!(r#""hosts":[{d},{a},{b},{c}]"#)),
        (|config| drop(config.hosts.remove(0)), format!(r#""hosts":[{b},{c}]"#)),
        (|config| config.hosts[1] = host("d"), format!(r#""hosts":[{a},{d},{c}]"#)),
        (
            |config| config.spares.push(config.hosts.remove(0)),
            format!(r#""hosts":[{b},{c}],"spares":[{a}]"#),
        ),
        (
            |config| config.spares = std::mem::take(&mut config.hosts),
            format!(r#""spares":[{a},{b},{c}]"#),
        ),
    ];
    for (edit, expected) in cases {
        assert_eq!(edited(stored, edit).await, Ok(format!(r#"{{"workers":0,{expected}}}"#)));
    }
}

#[tokio::test]
async fn an_edited_element_with_unknown_fields_is_refused() {
    let stored = r#"{"hosts":[{"name":"a","x":1},{"name":"b"}]}"#;
    let edit = |config: &mut Config| config.hosts[0].name = "c".into();
    assert_eq!(edited(stored, edit).await, Err(ErrorKind::BadData));
    let replace = |config: &mut Config| config.hosts = vec![host("b"), host("c")];
    assert_eq!(edited(stored, replace).await, Err(ErrorKind::BadData));
    let edit_and_move = |config: &mut Config| {
        config.spares.push(Host { note: Some("old".into()), ..config.hosts.remove(0) });
    };
    assert_eq!(edited(stored, edit_and_move).await, Err(ErrorKind::BadData));
}

#[tokio::test]
async fn an_object_that_the_type_leaves_out_keeps_its_unknown_fields() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Limits {
        rate: u32,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Api {
        n: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        limits: Limits,
    }
    fn is_default(limits: &Limits) -> bool {
        *limits == Limits::default()
    }
    let stored = r#"{"n":1,"limits":{"rate":0,"burst":5}}"#;
    let other = edited(stored, |api: &mut Api| api.n = 2).await;
    assert_eq!(other.unwrap(), r#"{"n":2,"limits":{"rate":0,"burst":5}}"#);
    let own = edited(stored, |api: &mut Api| api.limits.rate = 2).await.unwrap();
    assert_eq!(own, r#"{"n":1,"limits":{"rate":2,"burst":5}}"#);
    let reset = edited(&own, |api: &mut Api| api.limits.rate = 0).await;
    assert_eq!(reset.unwrap(), r#"{"n":1,"limits":{"burst":5}}"#);
}

#[tokio::test]
async fn the_elements_of_a_set_may_differ_only_in_an_array() {
    type Rules = BTreeMap<String, BTreeSet<Rule>>;
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Rule {
        hosts: Vec<String>,
    }
    let [a, b] = [r#"{"hosts":["a"],"note":"A"}"#, r#"{"hosts":["b"],"note":"B"}"#];
    let result = edited(&format!(r#"{{"x":[{b},{a}]}}"#), |_: &mut Rules| {}).await;
    assert_eq!(result.unwrap(), format!(r#"{{"x":[{a},{b}]}}"#));
}

#[tokio::test]
async fn a_key_that_is_no_unicode_stays_in_an_unknown_field() {
    let result = edited(r#"{"x":{"\ud800":1}}"#, |config: &mut Config| config.workers = 2).await;
    assert_eq!(result.unwrap(), r#"{"workers":2,"x":{"\ud800":1}}"#);
}

#[tokio::test]
async fn fields_that_the_type_reads_but_does_not_write_are_not_unknown() {
    let stored = r#"{"legacy":7,"comment":1,"hosts":[{"name":"a","comment":"old"},{"name":"b","note":null}]}"#;
    let result = edited(stored, |config: &mut Config| {
        config.legacy = 0;
        config.hosts = vec![host("a"), host("c")];
    });
    assert_eq!(
        result.await.unwrap(),
        r#"{"workers":0,"hosts":[{"name":"a"},{"name":"c"}],"comment":1}"#
    );
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Backend {
    Disk {
        path: String,
    },
    Cloud {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        region: Option<String>,
    },
}

#[tokio::test]
async fn a_kept_field_never_changes_the_new_value() {
    let stored = r#"{"kind":"Disk","path":"/a","region":"eu","x":1}"#;
    let result = edited(stored, |backend: &mut Backend| *backend = Backend::Cloud { region: None });
    assert_eq!(result.await.unwrap(), r#"{"kind":"Cloud","x":1}"#);
}

#[tokio::test]
async fn the_elements_of_a_set_keep_their_own_fields() {
    let elements = (0..50).rev().map(|n| format!(r#"{{"name":"{n}","x":{n}}}"#));
    let elements: Vec<String> = elements.collect();
    let stored = format!("[{}]", elements.join(","));
    let sorted = edited(&stored, |hosts: &mut BTreeSet<Host>| _ = hosts.insert(host("new"))).await;
    let hashed = edited(&stored, |hosts: &mut HashSet<Host>| _ = hosts.insert(host("new"))).await;
    for data in [sorted.unwrap(), hashed.unwrap()] {
        assert!(elements.iter().all(|element| data.contains(element)), "{data}");
    }
}

#[tokio::test]
async fn set_replaces_everything_and_so_does_compare_and_set_for_other_data() {
    let conn = MemoryConn::new();
    let node = TypedNode::<Host>::new(conn.clone(), "/n");
    let (_, stat) = conn.create("/n", r#"{"name":7,"x":1}"#, Mode::Persistent).await.unwrap();
    node.compare_and_set(Some(&stat), &host("a")).await.unwrap();
    assert_eq!(conn.get("/n").await.unwrap().data, r#"{"name":"a"}"#);
    let stat = conn.set("/n", r#"{"name":"a","x":1}"#, zkcells::Version::Any).await.unwrap();
    assert_eq!(node.update(|old| Ok(old.unwrap())).await.unwrap().stat, stat);
    node.set(&host("a")).await.unwrap();
    assert_eq!(conn.get("/n").await.unwrap().data, r#"{"name":"a"}"#);
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Renamed {
    workers: u32,
    backup: Host,
    #[serde(alias = "primary")]
    main: Host,
    #[serde(alias = "servers")]
    hosts: Vec<Host>,
    #[serde(alias = "inner", skip_serializing_if = "Option::is_none")]
    next: Option<Box<Renamed>>,
}

#[tokio::test]
async fn unknown_fields_stay_below_a_key_that_the_type_writes_differently() {
    for (stored, expected) in [
        (r#"{"primary":{"name":"a","x":1}}"#, r#""main":{"name":"a","x":1}"#),
        (r#"{"servers":[{"name":"a"},{"name":"b","x":1}]}"#, r#"{"name":"b","x":1}]"#),
        (r#"{"inner":{"primary":{"name":"a","x":1}}}"#, r#""main":{"name":"a","x":1}"#),
        (r#"{"primary":{"name":"","x":1}}"#, r#""main":{"name":"","x":1}"#),
    ] {
        let result = edited(stored, |config: &mut Renamed| config.workers = 2).await.unwrap();
        assert!(result.contains(expected), "{stored} has become {result}");
        assert_eq!(result.matches(r#""x""#).count(), 1, "{result}");
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Lowercase(String);

impl<'de> Deserialize<'de> for Lowercase {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|key| Lowercase(key.to_lowercase()))
    }
}

#[tokio::test]
async fn unknown_fields_stay_in_a_map_whose_keys_the_type_normalizes() {
    let stored = r#"{"Z":{"name":"z","x":1},"A":{"name":"a","x":2}}"#;
    let result = edited(stored, |hosts: &mut BTreeMap<Lowercase, Host>| {
        hosts.values_mut().for_each(|host| host.name.push('!'));
    });
    assert_eq!(result.await.unwrap(), r#"{"a":{"name":"a!","x":2},"z":{"name":"z!","x":1}}"#);
}

#[tokio::test]
async fn keys_that_differ_only_in_case_keep_their_own_unknown_fields() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
    struct Trimmed(String);

    impl<'de> Deserialize<'de> for Trimmed {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            String::deserialize(deserializer).map(|key| Trimmed(key.trim().to_owned()))
        }
    }

    let stored = r#"{"A ":{"name":"1","x":1},"a ":{"name":"2","x":2}}"#;
    let result = edited(stored, |hosts: &mut BTreeMap<Trimmed, Host>| {
        hosts.values_mut().for_each(|host| host.name.push('!'));
    });
    assert_eq!(result.await.unwrap(), r#"{"A":{"name":"1!","x":1},"a":{"name":"2!","x":2}}"#);
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Weight {
    w: u32,
}

#[tokio::test]
async fn entries_with_equal_known_fields_never_exchange_their_unknown_fields() {
    type Weights = BTreeMap<std::net::IpAddr, Weight>;
    let edit = |weights: &mut Weights| weights.values_mut().for_each(|weight| weight.w = 2);
    let stored = r#"{"FD00::2":{"w":1,"x":2},"FD00::1":{"w":1,"x":1},"FD00::3":{"x":3}}"#;
    let expected = r#"{"fd00::1":{"w":2,"x":1},"fd00::2":{"w":2,"x":2},"fd00::3":{"w":2,"x":3}}"#;
    assert_eq!(edited(stored, edit).await.unwrap(), expected);
    let stored = r#"{"fd00:0::2":{"w":1,"x":2},"fd00:0::1":{"w":1,"x":1}}"#;
    assert_eq!(edited(stored, edit).await, Err(ErrorKind::BadData));
    let without_unknown = r#"{"fd00:0::2":{"w":1},"fd00:0::1":{"w":1}}"#;
    assert!(edited(without_unknown, edit).await.is_ok());
}

#[tokio::test]
async fn an_object_that_was_left_out_under_an_alias_keeps_its_unknown_fields() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        #[serde(default, alias = "old", skip_serializing_if = "is_default")]
        new: Weight,
    }
    fn is_default(weight: &Weight) -> bool {
        weight.w == 0
    }
    let result = edited(r#"{"old":{"x":2}}"#, |outer: &mut Outer| outer.new.w = 1);
    assert_eq!(result.await.unwrap(), r#"{"new":{"w":1,"x":2}}"#);
}

#[tokio::test]
async fn an_object_that_was_left_out_does_not_pass_for_a_default_beside_it() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Outer {
        n: u32,
        #[serde(skip_serializing_if = "is_default")]
        a: Weight,
        b: Weight,
    }
    fn is_default(weight: &Weight) -> bool {
        weight.w == 0
    }
    let result = edited(r#"{"a":{"w":0,"x":5}}"#, |outer: &mut Outer| outer.n = 1);
    assert_eq!(result.await.unwrap(), r#"{"n":1,"b":{"w":0},"a":{"w":0,"x":5}}"#);
}

#[tokio::test]
async fn an_object_that_the_type_never_writes_can_be_cleared() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Outer {
        n: u32,
        #[serde(skip_serializing)]
        legacy: Option<BTreeMap<String, Vec<Weight>>>,
    }
    let migrate = |outer: &mut Outer| outer.n += outer.legacy.take().unwrap()["a"][0].w;
    let result = edited(r#"{"legacy":{"a":[{"w":7}]},"x":1}"#, migrate);
    assert_eq!(result.await.unwrap(), r#"{"n":7,"x":1}"#);
}

#[tokio::test]
async fn a_left_out_object_refuses_an_edit_of_its_element_only_for_unknown_fields() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Limits {
        reads: Weight,
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Limited {
        n: u32,
        #[serde(skip_serializing_if = "is_default")]
        limits: Limits,
    }
    fn is_default(limits: &Limits) -> bool {
        limits.reads.w == 0
    }
    let edit = |elements: &mut Vec<Limited>| elements[0].n = 3;
    let other = r#"{"n":2,"limits":{"reads":{"w":0,"x":1}}}"#;
    for limits in ["{}", r#"{"reads":{}}"#, r#"{"reads":{"w":0}}"#] {
        let result = edited(&format!(r#"[{{"n":1,"limits":{limits}}},{other}]"#), edit).await;
        assert_eq!(result, Ok(format!(r#"[{{"n":3}},{other}]"#)), "{limits}");
    }
    assert_eq!(edited(&format!("[{other}]"), edit).await, Err(ErrorKind::BadData));
}

#[tokio::test]
async fn a_default_that_one_element_spells_out_does_not_attract_another() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Server {
        name: String,
        port: u16,
        #[serde(default)]
        drained: bool,
    }
    // No single value identifies a server.
    let servers = [("b", 2), ("a", 2), ("b", 1), ("a", 1)];
    let text = |(name, port), drained| {
        format!(r#"{{"name":"{name}","port":{port}{drained},"x":"{name}{port}"}}"#)
    };
    let spelled_out = r#","drained":false"#;
    for count in [2, 4] {
        let servers = &servers[..count];
        let stored =
            servers.iter().map(|it| text(*it, if *it == servers[0] { spelled_out } else { "" }));
        let stored = format!("[{}]", stored.collect::<Vec<_>>().join(","));
        let data = edited(&stored, |_: &mut BTreeSet<Server>| {}).await.unwrap();
        assert!(servers.iter().all(|it| data.contains(&text(*it, spelled_out))), "{data}");
    }
}

#[tokio::test]
async fn an_element_that_omits_a_default_keeps_its_own_fields() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Server {
        name: String,
        #[serde(default = "usual_port")]
        port: u16,
    }
    fn usual_port() -> u16 {
        80
    }
    let stored = r#"[{"name":"a","x":1},{"name":"a","port":2,"x":2},{"name":"b","port":2}]"#;
    let expected =
        r#"[{"name":"a","port":2,"x":2},{"name":"a","port":80,"x":1},{"name":"b","port":2}]"#;
    assert_eq!(edited(stored, |_: &mut BTreeSet<Server>| {}).await.unwrap(), expected);
}

#[tokio::test]
async fn a_large_map_that_the_type_never_writes_prevents_no_update() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        n: u32,
        #[serde(default, skip_serializing)]
        legacy: BTreeMap<String, String>,
    }
    let entries = (0..1000).map(|key| format!(r#""{key}":"{}""#, "v".repeat(300)));
    let stored = format!(r#"{{"n":1,"legacy":{{{}}}}}"#, entries.collect::<Vec<_>>().join(","));
    let migrate = |outer: &mut Outer| *outer = Outer { n: 2, legacy: BTreeMap::new() };
    assert_eq!(edited(&stored, migrate).await.unwrap(), r#"{"n":2}"#);
}

#[tokio::test]
async fn a_set_keeps_its_unknown_fields_whichever_defaults_are_spelled_out() {
    #[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(default)]
    struct Flags {
        a: u8,
        b: u8,
        c: u8,
        #[serde(skip_serializing_if = "Option::is_none")]
        d: Option<u8>,
    }
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..100 {
        // The bits of `x` are the values of the other fields.
        let mut elements = Vec::new();
        for x in rng.choose_multiple(0..16_u8, 8) {
            let fields = [("a", x & 1), ("b", x >> 1 & 1), ("c", x >> 2 & 1)].into_iter();
            let spelled = fields.filter(|(_, value)| *value == 1 || rng.bool());
            let text: String = spelled.map(|(key, value)| format!(r#""{key}":{value},"#)).collect();
            let option = if x >= 8 { r#""d":1,"# } else { "" };
            elements.push(format!(r#"{{{text}{option}"x":{x}}}"#));
        }
        rng.shuffle(&mut elements);
        let stored = format!("[{}]", elements.join(","));
        let data = edited(&stored, |_: &mut BTreeSet<Flags>| {}).await.unwrap();
        for it in serde_json::from_str::<Vec<BTreeMap<String, u8>>>(&data).unwrap() {
            let bits = it["a"] + 2 * it["b"] + 4 * it["c"] + 8 * it.get("d").unwrap_or(&0);
            assert_eq!(it["x"], bits, "{stored} has become {data}");
        }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Peer {
    #[serde(alias = "address")]
    ip: std::net::IpAddr,
    #[serde(default)]
    weight: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    racks: Vec<u8>,
}

#[tokio::test]
async fn the_elements_of_a_list_keep_their_fields_however_they_are_spelled() {
    for (stored, expected) in [
        (
            r#"[{"ip":"FD00::1","x":1},{"ip":"FD00::2","weight":0}]"#,
            r#"[{"ip":"fd00::1","weight":0,"x":1},{"ip":"fd00::2","weight":0}]"#,
        ),
        (
            r#"[{"ip":"::A","x":1},{"ip":"::a","x":2}]"#,
            r#"[{"ip":"::a","weight":0,"x":1},{"ip":"::a","weight":0,"x":2}]"#,
        ),
        (
            r#"[{"address":"::2","x":2},{"address":"::1","x":1}]"#,
            r#"[{"ip":"::2","weight":0,"x":2},{"ip":"::1","weight":0,"x":1}]"#,
        ),
    ] {
        assert_eq!(edited(stored, |_: &mut Vec<Peer>| {}).await.as_deref(), Ok(expected));
    }
}

#[tokio::test]
async fn a_set_whose_elements_cannot_be_told_apart_refuses_to_guess() {
    for [first, second] in [
        [r#""address":"::2""#, r#""address":"::1""#],
        [r#""ip":"::B""#, r#""ip":"::A""#],
        [r#""ip":"::B","weight":0"#, r#""ip":"::A","weight":0"#],
        [r#""ip":"::1","racks":[2,1]"#, r#""ip":"::1","racks":[1,2]"#],
    ] {
        let stored = format!(r#"[{{{first},"x":2}},{{{second},"x":1}}]"#);
        let result = edited(&stored, |_: &mut BTreeSet<Peer>| {}).await;
        assert_eq!(result, Err(ErrorKind::BadData), "{stored}");
        let known = format!("[{{{first}}},{{{second}}}]");
        assert!(edited(&known, |_: &mut BTreeSet<Peer>| {}).await.is_ok(), "{known}");
    }
}

#[tokio::test]
async fn a_field_stays_although_a_similar_type_knows_its_key() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Pool {
        name: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        size: Option<u32>,
    }
    let stored = r#"[{"name":"a","tags":["x"]},{"name":"p","tags":[]}]"#;
    let result = edited(stored, |_: &mut (Host, Pool)| {}).await;
    assert_eq!(result.unwrap(), r#"[{"name":"a","tags":["x"]},{"name":"p"}]"#);
    let stored = r#"[{"workers":1,"size":null},{"name":"p","size":null}]"#;
    let result = edited(stored, |_: &mut (Config, Pool)| {}).await;
    assert_eq!(result.unwrap(), r#"[{"workers":1,"size":null},{"name":"p"}]"#);
}

#[tokio::test]
async fn an_array_that_the_type_leaves_out_keeps_its_unknown_fields() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        n: u32,
        #[serde(default = "usual", skip_serializing_if = "is_usual")]
        hosts: Vec<Host>,
    }
    fn usual() -> Vec<Host> {
        vec![host("a")]
    }
    fn is_usual(hosts: &[Host]) -> bool {
        hosts == usual()
    }
    let stored = r#"{"n":1,"hosts":[{"name":"a","x":1}]}"#;
    let result = edited(stored, |outer: &mut Outer| outer.n = 2).await;
    assert_eq!(result.unwrap(), r#"{"n":2,"hosts":[{"name":"a","x":1}]}"#);
    let result = edited(stored, |outer: &mut Outer| outer.hosts.push(host("b"))).await;
    assert_eq!(result.unwrap(), r#"{"n":1,"hosts":[{"name":"a","x":1},{"name":"b"}]}"#);
    let result = edited(stored, |outer: &mut Outer| outer.hosts = vec![host("b")]).await;
    assert_eq!(result, Err(ErrorKind::BadData));
}

#[tokio::test]
async fn the_elements_of_a_set_never_exchange_their_fields_beside_a_tuple() {
    type Pair = (Host, BTreeSet<Peer>);
    for set in [
        r#"{"address":"::2","x":2},{"address":"::1","x":1}"#,
        r#"{"ip":"::B","x":2},{"ip":"::A","x":1}"#,
    ] {
        let stored = format!(r#"[{{"name":"a"}},[{set}]]"#);
        assert_eq!(edited(&stored, |_: &mut Pair| {}).await, Err(ErrorKind::BadData), "{set}");
        let list = edited(&stored, |_: &mut (Host, Vec<Peer>)| {}).await.unwrap();
        assert!(list.contains(r#""x":2},{"ip""#) && list.ends_with(r#""x":1}]]"#), "{list}");
    }
}

#[tokio::test]
async fn the_elements_of_a_deep_set_never_exchange_their_fields() {
    type Deep<T> = Vec<Vec<Vec<Vec<T>>>>;
    let stored = r#"[[[[[{"address":"::2","x":2},{"address":"::1","x":1}]]]]]"#;
    assert_eq!(edited(stored, |_: &mut Deep<BTreeSet<Peer>>| {}).await, Err(ErrorKind::BadData));
    assert_eq!(
        edited(stored, |_: &mut Deep<Vec<Peer>>| {}).await.unwrap(),
        r#"[[[[[{"ip":"::2","weight":0,"x":2},{"ip":"::1","weight":0,"x":1}]]]]]"#
    );
}

#[tokio::test]
async fn an_element_gets_its_own_fields_or_none_is_written() {
    let mut rng = fastrand::Rng::with_seed(2);
    let mut written = 0;
    for _ in 0..200 {
        let mut elements = Vec::new();
        for x in rng.choose_multiple(10..16_u8, 3) {
            let key = if rng.bool() { "ip" } else { "address" };
            let ip = if rng.bool() { format!("::{x:x}") } else { format!("::{x:X}") };
            let weight = if rng.bool() { r#""weight":0,"# } else { "" };
            elements.push(format!(r#"{{"{key}":"{ip}",{weight}"x":{x}}}"#));
        }
        rng.shuffle(&mut elements);
        let stored = format!("[{}]", elements.join(","));
        let Ok(data) = edited(&stored, |_: &mut BTreeSet<Peer>| {}).await else { continue };
        written += 1;
        for it in serde_json::from_str::<Vec<serde_json::Value>>(&data).unwrap() {
            let ip = format!("::{:x}", it["x"].as_u64().unwrap());
            assert_eq!(it["ip"], ip, "{stored} has become {data}");
        }
    }
    assert!(written > 50, "{written}");
}

#[tokio::test]
async fn a_field_stays_although_another_variant_knows_its_key() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Store {
        Old {
            #[serde(default, alias = "dir")]
            path: String,
            #[serde(default, skip_serializing)]
            cost: u32,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            tags: Vec<String>,
        },
        New {
            path: String,
        },
    }
    let old = |n| format!(r#"{{"kind":"Old","dir":"{n}","cost":{n},"tags":[]}}"#);
    let new = |n| format!(r#"{{"kind":"New","path":"","dir":"{n}","cost":{n},"tags":[]}}"#);
    for count in [1, 1000] {
        let elements = (0..count).flat_map(|n| [old(n), new(n)]);
        let stored = format!("[{}]", elements.collect::<Vec<_>>().join(","));
        let data = edited(&stored, |stores: &mut Vec<Store>| {
            for store in stores {
                if let Store::Old { cost, .. } = store {
                    *cost = 0;
                }
            }
        });
        let expected =
            (0..count).flat_map(|n| [format!(r#"{{"kind":"Old","path":"{n}"}}"#), new(n)]);
        assert!(data.await.unwrap() == format!("[{}]", expected.collect::<Vec<_>>().join(",")));
    }
}

#[tokio::test]
async fn a_field_that_the_type_never_writes_goes_with_all_that_it_holds() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Outer {
        n: u32,
        #[serde(skip_serializing)]
        legacy: Option<Weight>,
        #[serde(skip_serializing)]
        any: Option<serde_json::Value>,
        #[serde(skip_serializing)]
        many: BTreeMap<u32, u32>,
    }
    let many = (0..100).map(|key| format!(r#""{key}":1"#)).collect::<Vec<_>>().join(",");
    let stored = format!(r#"{{"legacy":{{"w":7,"x":1}},"any":{{"a":1}},"many":{{{many}}},"x":2}}"#);
    let migrate = |outer: &mut Outer| *outer = Outer { n: 7, ..Outer::default() };
    assert_eq!(edited(&stored, migrate).await.unwrap(), r#"{"n":7,"x":2}"#);
}

#[tokio::test]
async fn a_flattened_object_that_was_left_out_keeps_its_unknown_fields() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Inner {
        #[serde(skip_serializing_if = "is_default")]
        limit: Weight,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        n: u32,
        #[serde(flatten)]
        inner: Inner,
    }
    fn is_default(weight: &Weight) -> bool {
        weight.w == 0
    }
    let stored = r#"{"n":1,"limit":{"w":0,"x":5},"y":1}"#;
    let result = edited(stored, |outer: &mut Outer| outer.n = 2).await;
    assert_eq!(result.unwrap(), r#"{"n":2,"limit":{"w":0,"x":5},"y":1}"#);
}

fn next_id() -> u64 {
    static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
}

#[tokio::test]
async fn a_random_default_prevents_no_update() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Task {
        name: String,
        #[serde(default = "next_id")]
        id: u64,
    }
    let conn = MemoryConn::new();
    let stored = r#"[{"name":"a","x":"a"},{"name":"b","x":"b"}]"#;
    conn.create("/n", stored, Mode::Persistent).await.unwrap();
    TypedNode::<Vec<Task>>::new(conn.clone(), "/n").update(|old| Ok(old.unwrap())).await.unwrap();
    let data = conn.get("/n").await.unwrap().data;
    for it in serde_json::from_slice::<Vec<serde_json::Value>>(&data).unwrap() {
        assert_eq!(it["name"], it["x"]);
    }
}

#[tokio::test]
async fn a_default_from_a_clock_prevents_no_update() {
    use std::sync::atomic::{AtomicU64, Ordering};
    static CLOCK: AtomicU64 = AtomicU64::new(0);
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Task {
        name: String,
        #[serde(default = "now")]
        at: u64,
    }
    fn now() -> u64 {
        CLOCK.load(Ordering::Relaxed)
    }
    let conn = MemoryConn::new();
    let stored = r#"[{"name":"b","x":2},{"name":"a","x":1}]"#;
    conn.create("/n", stored, Mode::Persistent).await.unwrap();
    let node = TypedNode::<BTreeSet<Task>>::new(conn.clone(), "/n");
    let slow = node.update(|old| {
        CLOCK.fetch_add(1, Ordering::Relaxed);
        Ok(old.unwrap())
    });
    slow.await.unwrap();
    let expected = r#"[{"name":"a","at":0,"x":1},{"name":"b","at":0,"x":2}]"#;
    assert_eq!(conn.get("/n").await.unwrap().data, expected);
}

#[derive(Debug, PartialEq, Deserialize)]
struct ByHand {
    name: String,
    #[serde(default, alias = "old")]
    limit: Weight,
}

impl Serialize for ByHand {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct as _;
        let mut fields = serializer.serialize_struct("ByHand", 2)?;
        fields.serialize_field("name", self.name.as_str())?;
        if self.limit.w != 0 {
            fields.serialize_field("limit", &self.limit)?;
        }
        fields.end()
    }
}

#[tokio::test]
async fn a_type_with_its_own_serializer_keeps_the_unknown_fields_of_many_elements() {
    let elements = (0..3000).map(|n| format!(r#"{{"name":"{n}","limit":{{"w":0,"x":{n}}}}}"#));
    let stored = format!("[{}]", elements.collect::<Vec<_>>().join(","));
    assert!(edited(&stored, |_: &mut Vec<ByHand>| {}).await == Ok(stored.clone()));
}

#[tokio::test]
async fn an_alias_keeps_its_unknown_fields_whether_or_not_it_is_left_out() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        #[serde(flatten)]
        inner: ByHand,
        #[serde(default)]
        other: Weight,
    }
    let stored = r#"[{"name":"a","old":{"w":3,"x":1}},{"name":"b","old":{"x":2}}]"#;
    assert_eq!(
        edited(stored, |_: &mut Vec<Outer>| {}).await.unwrap(),
        r#"[{"name":"a","limit":{"w":3,"x":1},"other":{"w":0}},{"name":"b","other":{"w":0},"old":{"x":2}}]"#
    );
}

#[tokio::test]
async fn an_object_keeps_its_unknown_fields_whatever_leaves_it_out() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Pool {
        hosts: Vec<String>,
        timeout: u32,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        #[serde(default, alias = "old", skip_serializing_if = "is_unused")]
        pool: Pool,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat {
        #[serde(flatten)]
        outer: Outer,
    }
    fn is_unused(pool: &Pool) -> bool {
        pool.hosts.is_empty()
    }
    let expected = r#"{"pool":{"hosts":["a"],"timeout":30,"x":1}}"#;
    for key in ["pool", "old"] {
        let stored = format!(r#"{{"{key}":{{"hosts":[],"timeout":30,"x":1}}}}"#);
        assert_eq!(edited(&stored, |_: &mut Outer| {}).await.unwrap(), stored);
        assert_eq!(edited(&stored, |_: &mut Flat| {}).await.unwrap(), stored);
        let result = edited(&stored, |outer: &mut Outer| outer.pool.hosts.push("a".into()));
        assert_eq!(result.await.unwrap(), expected);
    }
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Flat<T> {
    n: u32,
    #[serde(flatten)]
    inner: T,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Legacy<T: Default> {
    #[serde(default, skip_serializing)]
    legacy: T,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Route {
    to: Option<std::net::IpAddr>,
}

#[tokio::test]
async fn a_cleared_field_that_the_type_never_writes_does_not_come_back() {
    async fn cleared<T>(legacy: &str) -> [Result<String, ErrorKind>; 2]
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug + Default,
    {
        let stored = format!(r#"{{"n":0,"legacy":{legacy},"y":1}}"#);
        [
            edited(&stored, |it: &mut Legacy<T>| it.legacy = T::default()).await,
            edited(&stored, |it: &mut Flat<Legacy<T>>| it.inner.legacy = T::default()).await,
        ]
    }
    let removed = || Ok(r#"{"n":0,"y":1}"#.to_owned());
    let refused = || Err(ErrorKind::BadData);
    assert_eq!(cleared::<Weight>(r#"{"w":7}"#).await, [removed(), removed()]);
    assert_eq!(cleared::<Weight>(r#"{"w":7,"x":1}"#).await, [removed(), refused()]);
    assert_eq!(cleared::<Option<Weight>>(r#"{"x":1}"#).await, [removed(), refused()]);
    assert_eq!(cleared::<Option<Route>>(r#"{"to":"::1","x":1}"#).await, [removed(), refused()]);
    assert_eq!(cleared::<Route>(r#"{"to":"::1","x":1}"#).await, [removed(), refused()]);
    assert_eq!(cleared::<Vec<Weight>>(r#"[{"x":1}]"#).await, [removed(), refused()]);
    type Any = BTreeMap<String, serde_json::Value>;
    assert_eq!(cleared::<Any>(r#"{"token":"s"}"#).await, [removed(), removed()]);
    assert_eq!(cleared::<serde_json::Value>(r#"{"a":{"b":1}}"#).await, [removed(), refused()]);
    // These accept any JSON in the place of a member that they read.
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Swallowing {
        #[serde(flatten)]
        host: Option<Host>,
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Lenient {
        #[serde(default)]
        name: serde_json::Value,
    }
    assert_eq!(cleared::<Swallowing>(r#"{"name":"s"}"#).await, [removed(), refused()]);
    assert_eq!(cleared::<Lenient>(r#"{"name":"s"}"#).await, [removed(), removed()]);
    let routes = (0..100).map(|key| format!(r#""{key}":"::1""#)).collect::<Vec<_>>().join(",");
    let routes = cleared::<BTreeMap<String, std::net::IpAddr>>(&format!("{{{routes}}}")).await;
    assert_eq!(routes, [removed(), removed()]);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Wrapped(Flagged),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flagged {
        n: u32,
        #[serde(default, skip_serializing)]
        legacy: Route,
    }
    let stored = r#"{"kind":"Wrapped","n":1,"legacy":{"to":"::1","x":1}}"#;
    let result = edited(stored, |Tagged::Wrapped(it): &mut Tagged| it.legacy.to = None).await;
    assert_eq!(result.unwrap(), r#"{"kind":"Wrapped","n":1}"#);
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Routes {
    routes: Vec<std::net::IpAddr>,
    timeout: u32,
}

impl Routes {
    fn is_unused(&self) -> bool {
        self.routes.is_empty()
    }
}

#[tokio::test]
async fn an_object_that_is_left_out_without_a_report_is_never_lost() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Own {
        #[serde(default)]
        table: Routes,
    }
    impl Serialize for Own {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            use serde::ser::SerializeStruct as _;
            let mut fields =
                serializer.serialize_struct("Own", usize::from(!self.table.is_unused()))?;
            if !self.table.is_unused() {
                fields.serialize_field("table", &self.table)?;
            }
            fields.end()
        }
    }
    // Serde buffers a flattened variant, and forgets what it has skipped.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Buffered {
        Proxy {
            #[serde(default, skip_serializing_if = "Routes::is_unused")]
            table: Routes,
        },
    }
    let stored = r#"{"table":{"routes":[],"timeout":30,"x":1}}"#;
    assert_eq!(edited(stored, |_: &mut Own| {}).await, Err(ErrorKind::BadData));
    let variant = format!(r#"{{"n":1,"Proxy":{stored}}}"#);
    assert_eq!(edited(&variant, |_: &mut Flat<Buffered>| {}).await, Err(ErrorKind::BadData));

    let used = edited(stored, |own: &mut Own| own.table.routes.push([10, 0, 0, 1].into())).await;
    assert_eq!(used.unwrap(), r#"{"table":{"routes":["10.0.0.1"],"timeout":30,"x":1}}"#);
    let removed = edited(&format!("[{stored}]"), |all: &mut Vec<Own>| all.clear()).await;
    assert_eq!(removed.unwrap(), "[]");
}

#[tokio::test]
async fn a_random_default_excuses_no_wrong_match() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Outer {
        #[serde(default = "next_id")]
        id: u64,
        pair: (Host, BTreeSet<Peer>),
    }
    let conn = MemoryConn::new();
    let stored = r#"{"pair":[{"name":"a"},[{"address":"::2","x":2},{"address":"::1","x":1}]]}"#;
    conn.create("/n", stored, Mode::Persistent).await.unwrap();
    let node = TypedNode::<Outer>::new(conn.clone(), "/n");
    assert_eq!(node.update(|old| Ok(old.unwrap())).await.unwrap_err().kind(), ErrorKind::BadData);
    assert_eq!(conn.get("/n").await.unwrap().data, stored);
}

#[tokio::test]
async fn a_clock_that_the_type_only_writes_costs_no_field_whenever_it_ticks() {
    use std::cell::Cell;
    thread_local!(static READS_UNTIL_TICK: Cell<u32> = const { Cell::new(0) });
    #[derive(Debug, Serialize, Deserialize)]
    struct Status {
        n: u32,
        #[serde(skip_deserializing, default = "now")]
        at: u32,
    }
    fn now() -> u32 {
        u32::from(READS_UNTIL_TICK.replace(READS_UNTIL_TICK.get().saturating_sub(1)) == 0)
    }
    for reads in 0..20 {
        let conn = MemoryConn::new();
        conn.create("/n", r#"{"n":1,"x":1}"#, Mode::Persistent).await.unwrap();
        READS_UNTIL_TICK.set(reads);
        let node = TypedNode::<Status>::new(conn.clone(), "/n");
        node.update(|old| Ok(Status { n: 2, ..old.unwrap() })).await.unwrap();
        let data = conn.get("/n").await.unwrap().data;
        assert!(data.ends_with(br#","x":1}"#), "{reads}: {data:?}");
    }
}

#[tokio::test]
async fn a_field_stays_although_one_of_many_variants_knows_its_key() {
    macro_rules! stores {
        ($($name:ident)*) => {
            #[derive(Debug, PartialEq, Serialize, Deserialize)]
            #[serde(tag = "kind")]
            enum Store {
                Old {
                    #[serde(default, skip_serializing_if = "Vec::is_empty")]
                    tags: Vec<String>,
                },
                $($name,)*
            }
            const NAMES: &[&str] = &[$(stringify!($name)),*];
        };
    }
    stores!(A B C D E F G H I J K L M N O P Q R S T);
    let new = NAMES.iter().map(|name| format!(r#"{{"n":1,"kind":"{name}","tags":["t"]}}"#));
    let new = new.collect::<Vec<_>>().join(",");
    let stored = format!(r#"[{{"n":1,"kind":"Old","tags":[]}},{new}]"#);
    let result = edited(&stored, |_: &mut Vec<Flat<Store>>| {}).await;
    assert_eq!(result.unwrap(), format!(r#"[{{"n":1,"kind":"Old"}},{new}]"#));
}

#[tokio::test]
async fn a_field_stays_although_an_untagged_variant_with_the_same_keys_knows_it() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Target {
        Port {
            to: u16,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            tags: Vec<String>,
        },
        Name {
            to: String,
        },
    }
    let stored = r#"[{"n":1,"to":80,"tags":[]},{"n":2,"to":"a","tags":["t"]}]"#;
    let result = edited(stored, |_: &mut Vec<Flat<Target>>| {}).await;
    assert_eq!(result.unwrap(), r#"[{"n":1,"to":80},{"n":2,"to":"a","tags":["t"]}]"#);
}

#[tokio::test]
async fn a_flattened_object_with_only_an_enum_keeps_its_unknown_fields() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    enum Level {
        #[default]
        Off,
        On,
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Tls {
        level: Level,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Inner {
        #[serde(default, skip_serializing_if = "is_off")]
        tls: Tls,
    }
    fn is_off(tls: &Tls) -> bool {
        tls.level == Level::Off
    }
    let stored = r#"{"n":1,"tls":{"level":"Off","x":1}}"#;
    let result = edited(stored, |it: &mut Flat<Inner>| it.n = 2).await;
    assert_eq!(result.unwrap(), r#"{"n":2,"tls":{"level":"Off","x":1}}"#);
}

#[tokio::test]
async fn the_elements_of_a_list_may_differ_only_in_a_random_default() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Task {
        #[serde(default = "next_id")]
        id: u64,
        name: String,
        #[serde(default)]
        retries: u32,
    }
    let conn = MemoryConn::new();
    let stored = r#"[{"name":"a","x":1},{"name":"a","retries":0,"x":2}]"#;
    conn.create("/n", stored, Mode::Persistent).await.unwrap();
    let node = TypedNode::<Vec<Task>>::new(conn.clone(), "/n");
    node.update(|old| Ok(old.unwrap().split_off(1))).await.unwrap();
    let data = conn.get("/n").await.unwrap().data;
    assert!(data.ends_with(br#","x":2}]"#), "{data:?}");
}

#[tokio::test]
async fn many_addresses_from_a_serializer_of_its_own_are_no_variants() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Member {
        ip: std::net::IpAddr,
        #[serde(default)]
        tags: Vec<String>,
    }
    impl Serialize for Member {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            use serde::ser::SerializeStruct as _;
            let mut fields = serializer.serialize_struct("Member", 1)?;
            fields.serialize_field("ip", self.ip.to_string().as_str())?;
            fields.end()
        }
    }
    let list = |tags: &str| {
        let members = (1..3000).map(|n| format!(r#"{{"ip":"::{n}"{tags},"x":{n}}}"#));
        format!("[{}]", members.collect::<Vec<_>>().join(","))
    };
    assert!(edited(&list(r#","tags":[]"#), |_: &mut Vec<Member>| {}).await == Ok(list("")));
}

#[tokio::test]
async fn a_struct_that_is_reset_to_its_default_is_not_removed() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Limits {
        reads: Weight,
        writes: Option<Weight>,
        users: BTreeMap<String, Weight>,
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Api {
        #[serde(skip_serializing_if = "is_default")]
        limits: Limits,
        #[serde(skip_serializing_if = "is_default")]
        host: Host,
    }
    fn is_default<T: Default + PartialEq>(value: &T) -> bool {
        *value == T::default()
    }
    let limits = r#"{"reads":{"w":1,"x":1},"writes":{"x":2},"users":{"a":{"x":3}},"x":4}"#;
    let stored = format!(r#"{{"n":1,"limits":{limits}}}"#);
    let expected = r#"{"n":1,"limits":{"reads":{"x":1},"x":4}}"#;
    let plain = edited(&stored, |api: &mut Api| *api = Api::default()).await;
    assert_eq!(plain.unwrap(), r#"{"limits":{"reads":{"x":1},"x":4},"n":1}"#);
    let reset = |api: &mut Flat<Api>| api.inner = Api::default();
    assert_eq!(edited(&stored, reset).await.unwrap(), expected);
    assert_eq!(edited(expected, reset).await.unwrap(), expected);

    // A host needs a name, and the type does not say which one its default has.
    let stored = r#"{"n":1,"host":{"name":"a","x":1}}"#;
    assert_eq!(edited(stored, reset).await, Err(ErrorKind::BadData));
    assert_eq!(
        edited(r#"{"n":1,"host":{"name":"a"},"x":1}"#, reset).await.unwrap(),
        r#"{"n":1,"x":1}"#
    );

    let entries = (0..2000).map(|key| format!(r#""{key}":{{"name":"a","x":1}}"#));
    let stored = format!(r#"{{"n":1,{}}}"#, entries.collect::<Vec<_>>().join(","));
    let cleared = edited(&stored, |all: &mut Flat<BTreeMap<String, Host>>| all.inner.clear()).await;
    assert_eq!(cleared.unwrap(), r#"{"n":1}"#);
}

#[tokio::test]
async fn an_element_does_not_get_the_fields_of_an_equal_one_before_it() {
    let stored = r#"[{"name":"a","x":1},{"name":"b"},{"name":"a","x":2}]"#;
    let removed = edited(stored, |hosts: &mut Vec<Host>| drop(hosts.remove(0))).await;
    assert_eq!(removed.unwrap(), r#"[{"name":"b"},{"name":"a","x":2}]"#);
    let stored = r#"[{"name":"a","x":1},{"name":"a"}]"#;
    let renamed = edited(stored, |hosts: &mut Vec<Host>| hosts[0] = host("c")).await;
    assert_eq!(renamed, Err(ErrorKind::BadData));
}

fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Omitted<T: Default + PartialEq> {
    #[serde(default, skip_serializing_if = "is_unset")]
    part: T,
}

#[tokio::test]
async fn a_variant_or_an_entry_that_is_left_out_is_removed() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Internal {
        #[default]
        Off,
        On(Host),
        Auto(Omitted<Weight>),
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default, tag = "t")]
    struct Named {
        w: u32,
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t", content = "c")]
    enum Adjacent {
        #[default]
        Off,
        On(Host),
    }
    async fn reset<T>(part: &str) -> Result<String, ErrorKind>
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug + Default,
    {
        edited(&format!(r#"{{"part":{part}}}"#), |it: &mut Omitted<T>| it.part = T::default()).await
    }
    assert_eq!(reset::<Internal>(r#"{"t":"On","name":"a","x":1}"#).await.unwrap(), "{}");
    assert_eq!(reset::<Adjacent>(r#"{"t":"On","c":{"name":"a","x":1}}"#).await.unwrap(), "{}");
    assert_eq!(reset::<Internal>(r#"{"t":"Auto","x":1}"#).await.unwrap(), "{}");
    let no_variant = reset::<Named>(r#"{"t":"Named","w":1,"x":1}"#).await;
    assert_eq!(no_variant.unwrap(), r#"{"part":{"x":1}}"#);
    let entries = r#"{"n":0,"a":{"name":"a","x":1}}"#;
    assert_eq!(reset::<Flat<BTreeMap<String, Host>>>(entries).await.unwrap(), "{}");
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Open {
        On(Host),
        #[default]
        #[serde(other)]
        Off,
    }
    assert_eq!(reset::<Open>(r#"{"t":"On","name":"a","x":1}"#).await.unwrap(), "{}");
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Required {
        n: u32,
        list: Vec<Host>,
        map: BTreeMap<String, Host>,
        option: Option<Host>,
    }
    let host = r#"{"name":"a","x":1}"#;
    let required = format!(r#"{{"n":1,"list":[{host}],"map":{{"k":{host}}},"option":{host}}}"#);
    assert_eq!(reset::<Required>(&required).await.unwrap(), "{}");
    let lists = r#"{"n":0,"a":[{"name":"a","x":1}]}"#;
    assert_eq!(reset::<Flat<BTreeMap<String, Vec<Host>>>>(lists).await.unwrap(), "{}");
}

#[tokio::test]
async fn a_left_out_struct_goes_with_its_variant() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum State {
        A(Omitted<Weight>),
        B,
    }
    let result = edited(r#"{"t":"A","part":{"x":1},"y":1}"#, |it: &mut State| *it = State::B).await;
    assert_eq!(result.unwrap(), r#"{"t":"B","y":1}"#);
}

#[tokio::test]
async fn the_edits_in_a_struct_that_reappears_move_and_lose_no_field() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Tls {
        on: bool,
        #[serde(skip_serializing_if = "is_unset")]
        a: Option<Weight>,
        #[serde(skip_serializing_if = "is_unset")]
        b: Option<Weight>,
        #[serde(skip_serializing_if = "is_unset")]
        c: Weight,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        #[serde(default, skip_serializing_if = "is_off")]
        tls: Tls,
    }
    fn is_off(tls: &Tls) -> bool {
        !tls.on
    }
    let edit =
        |it: &mut Outer| it.tls = Tls { on: true, b: Some(Weight { w: 9 }), ..Tls::default() };
    let replaced = edited(r#"{"tls":{"on":false,"a":{"w":3,"x":5}}}"#, edit).await;
    assert_eq!(replaced.unwrap(), r#"{"tls":{"on":true,"b":{"w":9}}}"#);
    let reset = edited(r#"{"tls":{"on":false,"c":{"w":3,"x":5}}}"#, edit).await;
    assert_eq!(reset, Err(ErrorKind::BadData));
}

#[tokio::test]
async fn a_value_that_is_left_out_counts_as_removed_only_if_its_default_is_empty() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Policy {
        Fixed { w: u32 },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Pool {
        n: u32,
        policy: Policy,
        hosts: Vec<Host>,
    }
    impl Default for Pool {
        fn default() -> Self {
            Pool { n: 0, policy: Policy::Fixed { w: 0 }, hosts: vec![host("a")] }
        }
    }
    for member in [
        r#""policy":{"t":"Fixed","w":0,"x":1}"#,
        r#""policy":{"t":"Fixed","w":1,"x":1}"#,
        r#""hosts":[{"name":"a","x":1}]"#,
    ] {
        let stored = format!(r#"{{"part":{{"n":1,{member}}}}}"#);
        let result = edited(&stored, |it: &mut Omitted<Pool>| it.part = Pool::default()).await;
        assert_eq!(result, Err(ErrorKind::BadData), "{member}");
    }
}

#[tokio::test]
async fn a_struct_that_is_decoded_through_a_value_keeps_its_unknown_fields() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outer {
        n: u32,
        #[serde(default, deserialize_with = "migrate", skip_serializing_if = "is_unset")]
        part: Weight,
    }
    fn migrate<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Weight, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        serde_json::from_value(value).map_err(serde::de::Error::custom)
    }
    let result = edited(r#"{"n":0,"part":{"w":0,"x":1}}"#, |it: &mut Outer| it.n = 1).await;
    assert_eq!(result.unwrap(), r#"{"n":1,"part":{"w":0,"x":1}}"#);
}

#[tokio::test]
async fn an_option_that_refuses_null_can_be_removed() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Patch {
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        host: Option<Host>,
    }
    fn present<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<Host>, D::Error> {
        Host::deserialize(input).map(Some)
    }
    let result = edited(r#"{"host":{"name":"a","x":1}}"#, |it: &mut Patch| it.host = None).await;
    assert_eq!(result.unwrap(), "{}");
}

#[tokio::test]
async fn a_default_variant_is_not_taken_for_a_removed_one() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Transport {
        Tcp { port: u16 },
    }
    impl Default for Transport {
        fn default() -> Self {
            Transport::Tcp { port: 0 }
        }
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Policy {
        #[serde(alias = "fixed")]
        Fixed(Weight),
    }
    impl Default for Policy {
        fn default() -> Self {
            Policy::Fixed(Weight::default())
        }
    }
    let stored = r#"{"part":{"n":0,"Tcp":{"port":1,"x":1}}}"#;
    let flattened = edited(stored, |it: &mut Omitted<Flat<Transport>>| *it = Omitted::default());
    let stored = r#"{"part":{"t":"Fixed","w":1,"x":1}}"#;
    let aliased = edited(stored, |it: &mut Omitted<Policy>| *it = Omitted::default());
    assert_eq!(
        [flattened.await, aliased.await],
        [Err(ErrorKind::BadData), Err(ErrorKind::BadData)]
    );
}
