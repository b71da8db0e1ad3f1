//! The library reads files and node data as people save them, within limits.

use serde::{Deserialize, Serialize};
use zkcells::recipes::{Queue, TypedNode};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Secret, Tls, tree};

fn marked_forms(text: &str) -> [Vec<u8>; 3] {
    let marked = format!("\u{feff}{text}");
    let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [marked.into_bytes(), little, big]
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Config {
    pool: u32,
}

#[tokio::test]
async fn typed_values_may_have_a_byte_order_mark() {
    for data in marked_forms(r#"{"pool":1,"site":"é"}"#) {
        let conn = MemoryConn::new();
        conn.create("/config", &data, Mode::Persistent).await.unwrap();
        let node = TypedNode::<Config>::new(conn.clone(), "/config");
        node.update(|old| Ok(Config { pool: old.unwrap().pool + 1 })).await.unwrap();
        assert_eq!(conn.get("/config").await.unwrap().data, r#"{"pool":2,"site":"é"}"#);

        let queue = Queue::new(conn, "/queue");
        queue.put(data).await.unwrap();
        queue.put(r#"{"pool":0}"#).await.unwrap();
        assert_eq!(queue.take_json::<Config>().await.unwrap().0, Config { pool: 1 });
    }
}

#[test]
fn a_properties_file_is_latin_1_unless_it_has_a_mark() {
    let line = "zookeeper.ssl.keyStore.password=é";
    let file = tempfile::NamedTempFile::new().unwrap();
    let latin1 = line.chars().map(|c| u8::try_from(c).unwrap()).collect();
    for bytes in marked_forms(line).into_iter().chain([latin1]) {
        std::fs::write(&file, bytes).unwrap();
        let expected = Tls::default().with_password(Secret::new("é"));
        assert_eq!(Tls::from_properties(&file).unwrap(), expected);
    }
}

#[tokio::test]
async fn a_tree_in_memory_keeps_the_text_of_its_values() {
    let tree = r#"{"/a": {"z": 1.10, "id": 123456789012345678901234567890, "s": " \u00e9"}}"#;
    let data = MemoryEnsemble::from_json(tree).unwrap().connect().get("/a").await.unwrap().data;
    assert_eq!(data, r#"{"z":1.10,"id":123456789012345678901234567890,"s":" \u00e9"}"#);
}

#[tokio::test]
async fn only_the_missing_levels_of_a_path_are_limited() {
    let conn = MemoryConn::new();
    let create = async |levels| {
        let created = tree::create_all(&conn, "/a".repeat(levels), "", Mode::Persistent).await;
        created.map(drop).map_err(|err| err.kind())
    };
    assert_eq!(create(1001).await, Err(ErrorKind::BadPath));
    let ensured = tree::ensure_path(&conn, "/a".repeat(100_000)).await;
    assert_eq!(ensured.unwrap_err().kind(), ErrorKind::BadPath);
    assert!(conn.exists("/a").await.unwrap().is_none());
    assert_eq!([create(1000).await, create(2000).await], [Ok(()), Ok(())]);
}
