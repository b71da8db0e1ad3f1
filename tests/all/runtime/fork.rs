//! The child of a `fork` has none of its parent's threads. Its calls fail at once.

use std::pin::pin;
use std::sync::Arc;

use fork::Fork;
use futures::FutureExt as _;
use zkcells::view::{State, TreeView, ViewOptions};
use zkcells::{
    CacheOptions, CachedConn, Cells, Conn, ConnExt as _, ErrorKind, GlobalConn, MemoryConn,
    MetaConn, SessionOptions, ZkConn,
};
use zkcells_testkit::cells::LocalCells;

use crate::support::own_process::in_own_process;

/// Whether `call` is ready at its first poll, with an error that names the cause.
fn fails_at_once<T>(call: impl Future<Output = zkcells::Result<T>>) -> bool {
    matches!(pin!(call).now_or_never(), Some(Err(err)) if err.to_string().contains("forked"))
}

#[test]
fn calls_after_a_fork_fail_at_once_and_leave_the_parent_alone() {
    in_own_process(calls_after_a_fork_fail_at_once_and_leave_the_parent_alone, async {
        let servers = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let text = format!(r#"{{"nyc": {{"addrs": "{servers}", "root": "/"}}}}"#);
        let cells = Cells::builder().config_json(text).local_cell("nyc").build().unwrap();
        let zk = ZkConn::connect(&servers, SessionOptions::default()).await.unwrap();
        let global = GlobalConn::new(zk.clone(), "/", [(MemoryConn::new(), "/copy")]).unwrap();
        let meta = MetaConn::new(cells.clone());
        let cached = CachedConn::new(zk.clone(), CacheOptions::default());
        cached.watched("/").await;
        let old: [(Arc<dyn Conn>, &str); 4] = [
            (Arc::new(zk.clone()), "/"),
            (Arc::new(meta), "/zk/nyc"),
            (Arc::new(global), "/"),
            (Arc::new(cached), "/"),
        ];
        for (conn, path) in &old {
            conn.get(*path).await.unwrap();
        }
        let view = TreeView::new(MemoryConn::new(), "/", ViewOptions::default()).unwrap();
        view.ready().await.unwrap();
        let session = zk.session("/").await.unwrap().id();
        let Fork::Parent(child) = fork::fork().unwrap() else {
            let mut checks: Vec<_> =
                old.iter().map(|(conn, path)| fails_at_once(conn.get(*path).start())).collect();
            checks.push(fails_at_once(ZkConn::connect(&servers, SessionOptions::default())));
            checks.push(fails_at_once(MetaConn::new(cells).get("/zk/nyc").start()));
            checks.extend(old.iter().map(|(conn, _)| conn.close().now_or_never().is_some()));
            checks.push(fails_at_once(view.ready()));
            checks
                .push(matches!(view.state(), State::Ended(err) if err.kind() == ErrorKind::Closed));
            checks.push(!view.age().is_zero());
            let first_failure = checks.iter().position(|has_passed| !has_passed);
            std::process::exit(first_failure.map_or(0, |index| index as i32 + 1));
        };
        let status = fork::waitpid(child).unwrap();
        assert_eq!(status, 0, "check {} has failed", status >> 8);
        assert!(matches!(view.state(), State::Live));
        zk.sync("/").await.unwrap();
        assert_eq!(zk.session("/").await.unwrap().id(), session);
    });
}
