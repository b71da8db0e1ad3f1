//! Backends for recipes: an in-memory ensemble, a mounted subtree, a real ensemble, and the tree over all cells.

use std::sync::Arc;
use std::time::Duration;

use zkcells::{
    Cells, Conn, ConnExt as _, MemoryEnsemble, MetaConn, MountedConn, SessionOptions, ZkConn,
};
use zkcells_testkit::cells::{AGED_ROOT, LocalCells, aged_ensemble, fresh_root, next_age};

/// A backend with a tree of its own.
pub struct Backend {
    place: Place,
    root: String,
}

enum Place {
    Memory(MemoryEnsemble),
    Ensemble(String),
    Meta(String),
    /// A node of an in-memory ensemble, mounted as `/`.
    Mounted(MemoryEnsemble),
}

impl Backend {
    pub fn memory() -> Backend {
        Backend { place: Place::Memory(aged_ensemble()), root: format!("/{}", fresh_root()) }
    }

    pub fn mounted() -> Backend {
        let ensemble =
            MemoryEnsemble::from_json(r#"{"/zk/nyc": ""}"#).unwrap().with_age(next_age());
        Backend { place: Place::Mounted(ensemble), ..Backend::memory() }
    }

    pub fn ensemble() -> Backend {
        let addrs = LocalCells::up().unwrap().addrs("nyc").unwrap();
        Backend { place: Place::Ensemble(addrs + AGED_ROOT), root: format!("/{}", fresh_root()) }
    }

    pub fn meta() -> Backend {
        let local = LocalCells::up().unwrap();
        let nyc = local.addrs("nyc").unwrap();
        let sjc = local.addrs("sjc").unwrap();
        let config =
            format!(r#"{{"nyc": "{nyc}", "sjc": {{"addrs": "{sjc}", "root": "{AGED_ROOT}"}}}}"#);
        Backend { place: Place::Meta(config), root: format!("/zk/sjc/{}", fresh_root()) }
    }

    /// A connection with a session of its own.
    pub async fn conn(&self) -> Arc<dyn Conn> {
        // So long that tests fail if a waiter depends on the timeout.
        let options = SessionOptions::default().with_session_timeout(Duration::from_secs(40));
        match &self.place {
            Place::Memory(ensemble) => Arc::new(ensemble.connect_with(options)),
            Place::Mounted(ensemble) => {
                Arc::new(MountedConn::new(ensemble.connect_with(options), "/zk/nyc"))
            }
            Place::Ensemble(addrs) => Arc::new(ZkConn::connect(addrs, options).await.unwrap()),
            Place::Meta(config) => {
                let cells = Cells::builder().config_json(config.clone()).local_cell("nyc");
                let conn = MetaConn::new(cells.build().unwrap());
                conn.session(&self.root).await.unwrap();
                Arc::new(conn)
            }
        }
    }

    /// A path in the tree. Neither the node nor its parents exist.
    pub fn at(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }
}

/// Waits until `enough` accepts the children of `dir`, and returns them.
pub async fn until_children(
    conn: &dyn Conn,
    dir: &str,
    enough: impl Fn(&[String]) -> bool,
) -> Vec<String> {
    let seen = async {
        loop {
            let (there, made) = conn.exists_watch(dir).await.unwrap();
            if there.is_none() {
                // Servers delete empty containers.
                if enough(&[]) {
                    return Vec::new();
                }
                made.await;
                continue;
            }
            let Ok((children, changed)) = conn.children_watch(dir).await else { continue };
            if enough(&children.names) {
                return children.names;
            }
            changed.await;
        }
    };
    super::soon("a child", seen).await
}

/// Creates a test for each scenario and each backend.
macro_rules! on_each_backend {
    ($($scenario:ident),* $(,)?) => {
        mod memory { $(
            #[tokio::test]
            async fn $scenario() { super::$scenario($crate::support::backends::Backend::memory()).await; }
        )* }
        mod mounted { $(
            #[tokio::test]
            async fn $scenario() { super::$scenario($crate::support::backends::Backend::mounted()).await; }
        )* }
        mod ensemble { $(
            #[tokio::test]
            async fn $scenario() { super::$scenario($crate::support::backends::Backend::ensemble()).await; }
        )* }
        mod meta { $(
            #[tokio::test]
            async fn $scenario() { super::$scenario($crate::support::backends::Backend::meta()).await; }
        )* }
    };
}
