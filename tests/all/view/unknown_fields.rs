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

pub(super) const REFUSED: Result<String, ErrorKind> = Err(ErrorKind::BadData);

/// Returns the data after `edit`, or the kind of error. `update` and `compare_and_set` must agree.
pub(super) async fn edited<T>(stored: &str, edit: impl Fn(&mut T)) -> Result<String, ErrorKind>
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
    assert_eq!(edited(stored, edit).await, REFUSED);
    let replace = |config: &mut Config| config.hosts = vec![host("b"), host("c")];
    assert_eq!(edited(stored, replace).await, REFUSED);
    let edit_and_move = |config: &mut Config| {
        config.spares.push(Host { note: Some("old".into()), ..config.hosts.remove(0) });
    };
    assert_eq!(edited(stored, edit_and_move).await, REFUSED);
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
    assert_eq!(other.unwrap(), r#"{"n":2,"limits":{"burst":5}}"#);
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
async fn a_field_that_would_change_the_new_value_is_refused() {
    let migrate = |backend: &mut Backend| *backend = Backend::Cloud { region: None };
    assert_eq!(edited(r#"{"kind":"Disk","path":"/a","region":"eu"}"#, migrate).await, REFUSED);
    let harmless = edited(r#"{"kind":"Disk","path":"/a","x":1}"#, migrate).await;
    assert_eq!(harmless.unwrap(), r#"{"kind":"Cloud","x":1}"#);
}

#[tokio::test]
async fn unknown_fields_go_with_their_variant() {
    let fail = |it: &mut Result<Host, Host>| *it = Err(host("b"));
    let result = edited(r#"{"Ok":{"name":"a","x":1}}"#, fail).await;
    assert_eq!(result.unwrap(), r#"{"Err":{"name":"b"}}"#);
}

#[tokio::test]
async fn unknown_fields_below_a_key_that_the_type_writes_differently_are_refused() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Renamed {
        #[serde(alias = "primary")]
        main: Host,
    }
    assert_eq!(edited(r#"{"primary":{"name":"a","x":1}}"#, |_: &mut Renamed| {}).await, REFUSED);
    type Hosts = BTreeMap<std::net::IpAddr, Host>;
    assert_eq!(edited(r#"{"::A":{"name":"a","x":1}}"#, |_: &mut Hosts| {}).await, REFUSED);
}

#[tokio::test]
async fn unknown_fields_in_an_option_that_the_type_never_writes_are_refused() {
    let clear = |it: &mut Legacy<Option<Weight>>| it.legacy = None;
    assert_eq!(edited(r#"{"legacy":{"w":7,"x":1}}"#, clear).await, REFUSED);
    let clear = |it: &mut Legacy<BTreeMap<String, serde_json::Value>>| it.legacy.clear();
    assert_eq!(edited(r#"{"legacy":{"token":"s"}}"#, clear).await, REFUSED);
}

#[tokio::test]
async fn an_omitted_struct_without_a_default_is_refused() {
    let reset = |it: &mut Omitted<Host>| it.part = Host::default();
    assert_eq!(edited(r#"{"part":{"name":"a","x":1}}"#, reset).await, REFUSED);
}

#[tokio::test]
async fn a_set_whose_elements_cannot_be_told_apart_is_refused() {
    for [first, second] in [
        [r#""address":"::2""#, r#""address":"::1""#],
        [r#""ip":"::1","racks":[2,1]"#, r#""ip":"::1","racks":[1,2]"#],
    ] {
        let stored = format!(r#"[{{{first},"x":2}},{{{second},"x":1}}]"#);
        assert_eq!(edited(&stored, |_: &mut BTreeSet<Peer>| {}).await, REFUSED, "{stored}");
        let known = format!("[{{{first}}},{{{second}}}]");
        assert!(edited(&known, |_: &mut BTreeSet<Peer>| {}).await.is_ok(), "{known}");
    }
}

/// Returns the message with which an update of `stored` is refused, although it changes nothing.
async fn refusal<T: Serialize + DeserializeOwned + Debug>(stored: String) -> String {
    let conn = MemoryConn::new();
    conn.create("/n", stored, Mode::Persistent).await.unwrap();
    let node = TypedNode::<T>::new(conn, "/n");
    let err = node.update(|old| Ok(old.unwrap())).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadData);
    err.to_string()
}

#[tokio::test]
async fn an_element_with_a_random_default_is_refused() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Task {
        #[serde(default = "next_id")]
        id: u64,
    }
    let message = refusal::<Vec<Task>>(r#"[{"x":1}]"#.into()).await;
    assert!(message.contains(r#""[0].x""#), "{message}");
}

#[tokio::test]
async fn a_search_beyond_its_budget_is_refused() {
    // Each entry takes two trials, and each trial has the padding.
    let entries: Vec<_> = (0..200).map(|key| format!(r#""{key}":1"#)).collect();
    let padding = " ".repeat(900_000);
    let stored = format!(r#"{{"legacy":{{{}}}{padding}}}"#, entries.join(","));
    let message = refusal::<Legacy<BTreeMap<String, u8>>>(stored).await;
    assert!(message.contains("256 MiB"), "{message}");
}

#[tokio::test]
async fn a_deeply_nested_unknown_field_stays() {
    let stored = format!(r#"{{"workers":0,"x":{}{}}}"#, "[".repeat(1000), "]".repeat(1000));
    assert_eq!(edited(&stored, |_: &mut Config| {}).await.unwrap(), stored);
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
struct Weight {
    w: u32,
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
    assert_eq!(result.await.unwrap(), r#"{"n":1,"b":{"w":0},"a":{"x":5}}"#);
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
    let other = r#"{"n":2,"limits":{"reads":{"x":1}}}"#;
    for limits in ["{}", r#"{"reads":{}}"#, r#"{"reads":{"w":0}}"#] {
        let result = edited(&format!(r#"[{{"n":1,"limits":{limits}}},{other}]"#), edit).await;
        assert_eq!(result, Ok(format!(r#"[{{"n":3}},{other}]"#)), "{limits}");
    }
    assert_eq!(edited(&format!("[{other}]"), edit).await, REFUSED);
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
            r#"[{"ip":"FD00::1","weight":0,"x":1},{"ip":"FD00::2","weight":0}]"#,
        ),
        (
            r#"[{"ip":"::A","x":1},{"ip":"::a","x":2}]"#,
            r#"[{"ip":"::A","weight":0,"x":1},{"ip":"::a","weight":0,"x":2}]"#,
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
            assert_eq!(it["ip"].as_str().unwrap().to_lowercase(), ip, "{stored} has become {data}");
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
    for count in [1, 20] {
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
    assert_eq!(result.unwrap(), r#"{"n":2,"limit":{"x":5},"y":1}"#);
}

fn next_id() -> u64 {
    static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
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
    assert_eq!(plain.unwrap(), expected);
    let reset = |api: &mut Flat<Api>| api.inner = Api::default();
    assert_eq!(edited(&stored, reset).await.unwrap(), expected);
    assert_eq!(edited(expected, reset).await.unwrap(), expected);

    // A host needs a name, and the type does not say which one its default has.
    let stored = r#"{"n":1,"host":{"name":"a","x":1}}"#;
    assert_eq!(edited(stored, reset).await, REFUSED);
    assert_eq!(
        edited(r#"{"n":1,"host":{"name":"a"},"x":1}"#, reset).await.unwrap(),
        r#"{"n":1,"x":1}"#
    );

    let entries = (0..200).map(|key| format!(r#""{key}":{{"name":"a","x":1}}"#));
    let stored = format!(r#"{{"n":1,{}}}"#, entries.collect::<Vec<_>>().join(","));
    let cleared = edited(&stored, |all: &mut Flat<BTreeMap<String, Host>>| all.inner.clear()).await;
    assert_eq!(cleared.unwrap(), r#"{"n":1}"#);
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
    assert_eq!(result.unwrap(), r#"{"n":1,"part":{"x":1}}"#);
}

#[tokio::test]
async fn unknown_fields_follow_an_element_into_an_option_or_a_map() {
    let stored = r#"{"hosts":[{"name":"a","x":1}]}"#;
    let promoted = edited(stored, |it: &mut Config| it.main = it.hosts.pop()).await;
    assert_eq!(promoted.unwrap(), r#"{"workers":0,"main":{"name":"a","x":1}}"#);
    let assign = |it: &mut Config| _ = it.zones.insert("z".into(), it.hosts.remove(0));
    let assigned = edited(stored, assign).await;
    assert_eq!(assigned.unwrap(), r#"{"workers":0,"zones":{"z":{"name":"a","x":1}}}"#);
}

#[tokio::test]
async fn an_element_that_replaces_another_object_is_refused() {
    let stored = r#"{"main":{"name":"m","x":0},"hosts":[{"name":"a","x":1}]}"#;
    assert_eq!(edited(stored, |it: &mut Config| it.main = it.hosts.pop()).await, REFUSED);
}

#[tokio::test]
async fn an_element_that_moves_into_a_new_element_is_refused() {
    type Lists = (Vec<Host>, Vec<BTreeMap<u8, Host>>);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Fleet {
        active: Vec<Host>,
        retired: Vec<BTreeMap<u8, Host>>,
    }
    let stored = r#"{"active":[{"name":"a","x":1}],"retired":[]}"#;
    let retire = |it: &mut Fleet| it.retired.push([(0, it.active.remove(0))].into());
    assert_eq!(edited(stored, retire).await, REFUSED);
    let retire = |it: &mut Lists| it.1.push([(0, it.0.remove(0))].into());
    assert_eq!(edited(r#"[[{"name":"a","x":1}],[]]"#, retire).await, REFUSED);
}

#[tokio::test]
async fn a_set_that_would_merge_two_elements_is_refused() {
    let stored = r#"[{"name":"a","port":1},{"name":"a","port":2}]"#;
    assert_eq!(edited(stored, |_: &mut BTreeSet<Host>| {}).await, REFUSED);
    let repeated = edited(r#"[{"name":"a"},{"name":"a"}]"#, |_: &mut BTreeSet<Host>| {}).await;
    assert_eq!(repeated.unwrap(), r#"[{"name":"a"}]"#);
}

#[tokio::test]
async fn equal_elements_keep_their_fields_only_at_their_indexes() {
    let equal = r#"{"name":"a","x":1},{"name":"a","x":2}"#;
    let stored = format!("[{equal}]");
    assert_eq!(edited(&stored, |hosts: &mut Vec<Host>| _ = hosts.remove(0)).await, REFUSED);
    let longer = edited(&stored, |hosts: &mut Vec<Host>| hosts.push(host("b"))).await;
    assert_eq!(longer.unwrap(), format!(r#"[{equal},{{"name":"b"}}]"#));
}

#[tokio::test]
async fn an_object_with_unknown_fields_that_the_type_writes_as_a_string_is_refused() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Short {
        Name(String),
        Long(#[serde(serialize_with = "only_name")] Host),
    }
    fn only_name<S: serde::Serializer>(host: &Host, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&host.name)
    }
    assert_eq!(edited(r#"{"name":"a","x":1}"#, |_: &mut Short| {}).await, REFUSED);
}

#[tokio::test]
async fn a_flattened_map_is_the_way_out_of_a_refusal() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Open {
        name: String,
        #[serde(flatten)]
        rest: serde_json::Map<String, serde_json::Value>,
    }
    let edit = |all: &mut Vec<Open>| {
        all.remove(0);
        all[0].name.push('!');
    };
    let result = edited(r#"[{"x":1,"name":"a"},{"x":2,"name":"a"}]"#, edit).await;
    assert_eq!(result.unwrap(), r#"[{"name":"a!","x":2}]"#);
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Role {
    #[default]
    Voter,
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Member {
    id: u32,
    role: Role,
}

#[tokio::test]
async fn a_newer_variant_stays_until_the_update_changes_it() {
    let stored = r#"{"id":1,"role":"Witness"}"#;
    let other = edited(stored, |it: &mut Member| it.id = 2).await;
    assert_eq!(other.unwrap(), r#"{"id":2,"role":"Witness"}"#);
    let changed = edited(stored, |it: &mut Member| it.role = Role::Voter).await;
    assert_eq!(changed.unwrap(), r#"{"id":1,"role":"Voter"}"#);
    assert_eq!(edited(r#""Witness""#, |_: &mut Role| {}).await.unwrap(), r#""Witness""#);
    let remove = |all: &mut BTreeMap<u8, Role>| _ = all.remove(&1);
    let entries = edited(r#"{"1":"Witness","2":"Learner"}"#, remove).await;
    assert_eq!(entries.unwrap(), r#"{"2":"Learner"}"#);
}

#[tokio::test]
async fn a_newer_tag_stays_with_its_fields() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Store {
        #[serde(other)]
        Other,
    }
    let stored = r#"{"n":1,"kind":"Tape","slot":7}"#;
    let result = edited(stored, |it: &mut Flat<Store>| it.n = 2).await;
    assert_eq!(result.unwrap(), r#"{"n":2,"kind":"Tape","slot":7}"#);
}

#[tokio::test]
async fn a_newer_variant_follows_only_an_unchanged_element() {
    let witness = r#"{"id":1,"role":"Witness"}"#;
    let voter = r#"{"id":2,"role":"Voter"}"#;
    let stored = format!("[{witness},{voter}]");
    let reversed = edited(&stored, |all: &mut Vec<Member>| all.reverse()).await;
    assert_eq!(reversed.unwrap(), format!("[{voter},{witness}]"));
    assert_eq!(edited(&stored, |all: &mut Vec<Member>| all[0].id = 3).await, REFUSED);
    let merged = format!(r#"[{witness},{{"id":1,"role":"Other"}}]"#);
    assert_eq!(edited(&merged, |_: &mut BTreeSet<Member>| {}).await, REFUSED);
}

#[tokio::test]
async fn an_array_of_newer_variants_stays_unless_it_is_edited() {
    type Roles = Flat<Omitted<BTreeSet<Role>>>;
    let stored = r#"{"n":1,"part":["Witness","Learner"]}"#;
    let other = edited(stored, |it: &mut Roles| it.n = 2).await;
    assert_eq!(other.unwrap(), r#"{"n":2,"part":["Witness","Learner"]}"#);
    let insert = |it: &mut Roles| _ = it.inner.part.insert(Role::Voter);
    assert_eq!(edited(stored, insert).await, REFUSED);
    assert_eq!(edited(stored, |it: &mut Roles| it.inner.part.clear()).await, REFUSED);
}

#[tokio::test]
async fn another_spelling_of_the_same_value_prevents_no_edit() {
    let push = |all: &mut Vec<(String, f64)>| all[0].0.push('!');
    assert_eq!(edited(r#"[["\u00e9",1]]"#, push).await.unwrap(), r#"[["é!",1.0]]"#);
    let insert = |all: &mut BTreeMap<String, f64>| _ = all.insert("c".into(), 3.0);
    let result = edited(r#"{"a":1,"b":1.10}"#, insert).await;
    assert_eq!(result.unwrap(), r#"{"a":1,"b":1.10,"c":3.0}"#);
}

#[tokio::test]
async fn a_set_of_symmetric_elements_can_be_stored_in_any_order() {
    type Edges = BTreeSet<BTreeMap<String, Vec<u8>>>;
    let first = r#"{"from":[1],"to":[2]}"#;
    let second = r#"{"from":[2],"to":[1]}"#;
    let result = edited(&format!("[{second},{first}]"), |_: &mut Edges| {}).await;
    assert_eq!(result.unwrap(), format!("[{first},{second}]"));
}

#[tokio::test]
async fn a_field_that_the_type_only_writes_is_replaced() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Stamped {
        #[serde(skip_deserializing)]
        format: u32,
    }
    assert_eq!(edited(r#"{"format":7}"#, |_: &mut Stamped| {}).await.unwrap(), r#"{"format":0}"#);
}

#[tokio::test]
async fn a_refusal_names_the_path_and_the_way_out_but_no_value() {
    for (member, path, way_out) in [
        (r#"{"pool":{"size":"hunter2"}}"#, r#""nyc[1].pool""#, "#[serde(flatten)]"),
        (r#"{"role":"hunter2"}"#, r#""nyc[1].role""#, "#[serde(untagged)]"),
    ] {
        let conn = MemoryConn::new();
        let stored = format!(r#"{{"nyc":[{{"id":1}},{member}]}}"#);
        conn.create("/n", stored, Mode::Persistent).await.unwrap();
        let node = TypedNode::<BTreeMap<String, Vec<Member>>>::new(conn, "/n");
        let update = node.update(|old| {
            let mut cells = old.unwrap();
            cells.get_mut("nyc").unwrap()[1].id = 2;
            Ok(cells)
        });
        let message = update.await.unwrap_err().to_string();
        assert!(message.contains(path) && message.contains(way_out), "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
}
