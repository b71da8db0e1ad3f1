use super::*;
use crate::node::Stat;

fn node(czxid: i64, mzxid: i64) -> Option<Node> {
    Some(Node { stat: Stat { czxid, mzxid, ..Stat::default() }, data: "x".into() })
}

fn news(nodes: &[(&str, Option<Node>)]) -> Updates {
    let node = |(path, node): &(&str, Option<Node>)| (ZkPath::new(path).unwrap(), node.clone());
    let mut news = nodes.iter().map(node).collect();
    sort(&mut news);
    news
}

fn shown(changes: Vec<Change>) -> Vec<String> {
    let sign = |change: &Change| match change {
        Change::Created(..) => '+',
        Change::Updated(..) => '~',
        Change::Deleted(_) => '-',
        _ => '?',
    };
    changes.iter().map(|change| format!("{}{}", sign(change), change.path())).collect()
}

#[test]
fn a_parent_is_created_first_and_deleted_last() {
    let mut nodes = Nodes::default();
    let changes = nodes.update(news(&[("/a/b", node(2, 2)), ("/a", node(1, 1))]));
    assert_eq!(shown(changes), ["+/a", "+/a/b"]);
    assert_eq!(nodes.bytes, "/a/a/bxx".len());
    let changes = nodes.update(news(&[("/a/b", None), ("/a", None), ("/c", None)]));
    assert_eq!(shown(changes), ["-/a/b", "-/a"]);
    assert_eq!((nodes.bytes, nodes.snapshot.len()), (0, 0));
}

/// Both nodes have data version 0.
#[test]
fn a_node_that_was_created_again_is_reported_as_deleted_and_created() {
    let mut nodes = Nodes::default();
    nodes.update(news(&[("/a", node(1, 1)), ("/a/b", node(2, 2))]));
    let changes = nodes.update(news(&[("/a", node(5, 5)), ("/a/b", node(6, 6))]));
    assert_eq!(shown(changes), ["-/a/b", "-/a", "+/a", "+/a/b"]);
    let changes = nodes.update(news(&[("/a", node(5, 7)), ("/a/b", node(6, 6))]));
    assert_eq!(shown(changes), ["~/a"]);
}

#[test]
fn nodes_that_were_not_found_are_deleted() {
    let mut nodes = Nodes::default();
    nodes.update(news(&[("/a", node(1, 1)), ("/b", node(2, 2))]));
    let mut all = news(&[("/b", node(2, 2))]);
    nodes.mark_missing_as_deleted(&mut all);
    assert_eq!(shown(nodes.update(all)), ["-/a"]);
}

#[test]
fn children_are_found_among_similar_names() {
    let mut nodes = Nodes::default();
    let paths = ["/", "/a", "/a/b", "/a/b/c", "/a/b-", "/a/b!", "/a/b0", "/a-", "/a-/x"];
    let all: Vec<_> = paths.iter().map(|path| (*path, node(1, 1))).collect();
    nodes.fill(news(&all));
    assert_eq!(nodes.bytes, paths.iter().map(|path| path.len() + 1).sum::<usize>());
    assert_eq!(nodes.snapshot.children("/"), ["a", "a-"]);
    assert_eq!(nodes.snapshot.children("/a"), ["b", "b!", "b-", "b0"]);
    assert!(nodes.snapshot.children("/a/b/c").is_empty());
}
