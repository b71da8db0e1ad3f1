//! The contract suite for a `GlobalConn` with two copies, whose mirrors can read everything.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;
use zkcells::fault::OpKind;
use zkcells::mirror::Mirror;
use zkcells::{
    Auth, Conn, ConnExt as _, GlobalConn, MemoryEnsemble, Mode, Pending, Result, ScopedConn,
    SessionOptions, ZkConn, ZkPath,
};
use zkcells_testkit::cells::{LocalCells, aged_ensemble, fresh_root};
use zkcells_testkit::contract::Subject;
use zkcells_testkit::contract_suite;

use super::credentials;
use crate::support::LIMIT;

#[derive(Clone)]
enum Ensemble {
    Memory(MemoryEnsemble),
    /// Its ordinary connections lose their first `set_acl`.
    Lossy(MemoryEnsemble),
    /// The name of a real cell.
    Real(&'static str),
}

impl Ensemble {
    fn connect(&self, options: SessionOptions) -> Arc<dyn Conn> {
        match self {
            Ensemble::Memory(ensemble) => Arc::new(ensemble.connect_with(options)),
            Ensemble::Lossy(ensemble) => {
                let conn = ensemble.connect_with(options);
                conn.drop_request(OpKind::SetAcl);
                Arc::new(conn)
            }
            Ensemble::Real(cell) => {
                let servers = LocalCells::up().unwrap().addrs(cell).unwrap();
                Arc::new(ZkConn::new(&servers, options).unwrap())
            }
        }
    }

    fn connect_as_superuser(&self) -> Arc<dyn Conn> {
        match self {
            Ensemble::Memory(ensemble) | Ensemble::Lossy(ensemble) => {
                Arc::new(ensemble.connect_as_superuser())
            }
            Ensemble::Real(_) => self
                .connect(SessionOptions::default().with_auth(Auth::digest("superuser", "local"))),
        }
    }
}

#[derive(Clone)]
struct Global {
    source: Ensemble,
    target: Ensemble,
    top: ZkPath,
    compares_reads: bool,
    mirrors: Arc<OnceCell<Vec<Mirror>>>,
}

impl Global {
    fn memory() -> Self {
        Global {
            source: Ensemble::Memory(aged_ensemble()),
            target: Ensemble::Memory(aged_ensemble()),
            top: ZkPath::root().child(&fresh_root()),
            compares_reads: false,
            mirrors: Arc::default(),
        }
    }

    fn zk() -> Self {
        Global { source: Ensemble::Real("nyc"), target: Ensemble::Real("sjc"), ..Global::memory() }
    }

    fn copies(&self, options: &SessionOptions) -> [(Arc<dyn Conn>, ZkPath); 2] {
        ["a", "b"].map(|name| (self.target.connect(options.clone()), self.top.child(name)))
    }

    /// Creates the source's top node, and returns the mirrors once they have copied it.
    async fn follow(&self) -> Result<Vec<Mirror>> {
        let source = self.source.connect_as_superuser();
        source.create(&self.top, "", Mode::Persistent).await?;
        let mut mirrors = Vec::new();
        for (target, copy) in self.copies(&credentials("mirror")) {
            mirrors.push(Mirror::start(source.clone(), &self.top, target, copy)?);
        }
        for mirror in &mirrors {
            mirror.ready().await?;
        }
        Ok(mirrors)
    }
}

impl Subject for Global {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let global = self.clone();
        let options = auth.into_iter().fold(SessionOptions::default(), SessionOptions::with_auth);
        Pending::new(async move {
            global.mirrors.get_or_try_init(|| global.follow()).await?;
            let source = global.source.connect(options.clone());
            let mut conn = GlobalConn::new(source, &global.top, global.copies(&options))?;
            if global.compares_reads {
                conn = conn.with_compared_reads();
            }
            // All mirrors of the suite share one thread.
            Ok(Arc::new(ScopedConn::new(conn).with_timeout(LIMIT)) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        self.top.clone()
    }

    fn advance(&self, by: Duration) {
        if let Ensemble::Memory(ensemble) = &self.source {
            ensemble.advance(by);
        }
    }
}

contract_suite!(memory, Global::memory());
contract_suite!(compared, Global { compares_reads: true, ..Global::memory() });
contract_suite!(lossy lossy_memory, Global { source: Ensemble::Lossy(aged_ensemble()), ..Global::memory() });
contract_suite!(real_time, Global::zk());

/// The short form of `real_time`.
mod zk {
    use super::*;
    contract_suite! {
        @tests Global::zk();
        acls::a_digest_entry_admits_only_its_user,
        acls::an_auth_entry_becomes_the_creators_digest,
        create::a_container_is_deleted_after_its_last_child,
        create::a_ttl_node_is_deleted_when_it_expires,
        create::an_abandoned_ephemeral_node_is_deleted,
        delete::delete_with_a_wrong_version_is_refused,
        ephemerals::an_ephemeral_ends_with_its_session,
        limits::a_million_bytes_fit_into_a_node,
        multi::a_create_in_a_multi_returns_its_stat_or_none,
        multi::multi_applies_all_operations_and_replies_in_order,
        multi::the_first_failed_operation_is_named,
        order::operations_of_all_kinds_keep_their_order,
        read_many::read_many_reports_errors_per_read,
        sequences::all_prefixes_modes_and_sessions_share_the_numbers,
        sessions::a_lease_ends_with_its_node,
        sessions::calls_made_before_close_get_replies,
        stats::all_reads_return_the_same_stat,
        tree_watches::a_tree_watch_reports_changes_by_others,
        watches::watches_of_all_kinds_on_a_path_fire,
        write::set_acl_compares_the_acl_version,
    }
}
