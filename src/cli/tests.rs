//! Verbs over a tree that others change between two requests.

use std::sync::Arc;
use std::time::Duration;

use clap::Parser as _;

use super::args::Args;
use super::*;
use crate::cells::Cells;
use crate::conn::{ConnExt as _, MemoryConn};
use crate::node::{Mode, Version};
use crate::request::Op;
use crate::spy::Spy;
use crate::tree;

/// The exit code of a command line; `/zk/nyc/d/b` is deleted after the first listing.
async fn code(line: &str) -> u8 {
    let conn = MemoryConn::new();
    for node in ["/zk/nyc/d/a", "/zk/nyc/d/b", "/zk/nyc/d/c"] {
        tree::create_all(&conn, node, "x", Mode::Persistent).await.unwrap();
    }
    let mut listed = false;
    let spy = Spy::meddling(conn, move |request, other| {
        if listed {
            drop(other.delete("/zk/nyc/d/b", Version::Any));
        }
        listed |= matches!(request.op, Op::Children(_));
        None
    });
    let args = Args::try_parse_from(line.split(' ')).unwrap();
    let cells = Cells::builder().cell("nyc", "memory:").local_cell("nyc").build().unwrap();
    let owner = signals::SignalOwner::default();
    let mut context = Context::new(Arc::new(spy), cells, Duration::from_secs(10), owner, &args);
    dispatch(&mut context, args.verb).await.unwrap();
    context.exit_code()
}

#[tokio::test]
async fn a_node_that_vanishes_after_a_pattern_has_found_it_is_no_error() {
    for verb in
        ["cat", "stat", "ls", "ls -l", "ls -d", "ls -ld", "ls -R", "rm", "rm -r", "who", "shards"]
    {
        assert_eq!(code(&format!("zk {verb} /zk/nyc/d/*")).await, 0, "{verb}");
    }
    assert_eq!(code("zk cp /zk/nyc/d/* /zk/nyc/copies/").await, 0);
}

#[tokio::test]
async fn a_node_that_was_named_and_is_missing_is_an_error() {
    for verb in ["cat", "stat", "ls", "ls -d", "ls -R", "rm", "rm -r", "who", "shards"] {
        assert_eq!(code(&format!("zk {verb} /zk/nyc/d/a /zk/nyc/d/none")).await, 1, "{verb}");
    }
}
