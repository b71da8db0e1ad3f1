//! Replicated cells: a model of the protocol, in-memory ensembles, and real servers under faults.

mod atomicity;
mod cell;
mod definition;
mod drill;
mod forecast;
mod holders;
mod identities;
mod model;
mod old_primary;
mod promotion;
mod recipes;
mod replication;
mod servers;

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use zkcells::internal::replication::{
    Existing, Promotion, PromotionPlan, Replicate, RiskKind, Role, Setup,
};
use zkcells::internal::tree::Subtree;
use zkcells::{
    Acl, Cells, Conn, ConnExt as _, Error, ErrorKind, GlobalConn, GlobalOptions, Intercept,
    MemoryConn, MemoryEnsemble, MetaConn, Mode, Multi, Pending, Perms, Require, ScopedConn,
    Version, internal, tree,
};

use crate::support::{soon, until};

/// The promotion after the loss of the primary.
fn failover() -> Promotion {
    let mut promotion = Promotion::default();
    promotion.old_primary_is_off = true;
    promotion
}

fn failover_to(ensemble: usize) -> Promotion {
    let mut promotion = failover();
    promotion.ensemble = Some(ensemble);
    promotion
}

fn lossy_failover() -> Promotion {
    let mut promotion = failover();
    promotion.accept_loss = true;
    promotion
}

fn requiring(replicas: usize) -> GlobalOptions {
    let mut options = GlobalOptions::default().with_require(Require::AtLeast(replicas));
    options.wait = Duration::from_secs(2);
    options
}

/// The setup that may change which nodes a cell replicates.
fn redefining(existing: Existing) -> Setup {
    let mut setup = Setup::from(existing);
    setup.redefine = true;
    setup
}

/// Returns the kinds of the risks that `plan` is refused for.
fn refusals(plan: &PromotionPlan) -> Vec<RiskKind> {
    plan.risks.iter().map(|risk| risk.kind).filter(|kind| kind.needs_accept_loss()).collect()
}

/// A client of three in-memory ensembles.
struct Client {
    conn: Arc<GlobalConn>,
    lines: [Arc<Intercept<MemoryConn>>; 3],
}

impl Client {
    /// Sets up a new cell with the node `/a`.
    async fn new(options: GlobalOptions) -> Client {
        let client = Client::of([(); 3].map(|()| MemoryConn::new()), options);
        client.conn.init().await.unwrap();
        client.conn.create("/a", "0", Mode::Persistent).await.unwrap();
        client.conn.settled().await.unwrap();
        client
    }

    fn of(lines: [MemoryConn; 3], options: GlobalOptions) -> Client {
        let lines = lines.map(|line| Intercept::new(Arc::new(line)));
        let conns = lines.clone().map(|line| line as Arc<dyn Conn>);
        Client { conn: Arc::new(GlobalConn::new(conns, options)), lines }
    }

    fn another(&self, options: GlobalOptions) -> Client {
        Client::of([0, 1, 2].map(|index| self.direct(index)), options)
    }

    fn line(&self, index: usize) -> Arc<MemoryConn> {
        self.lines[index].inner()
    }

    /// Connects to one ensemble, as other tools do.
    fn direct(&self, index: usize) -> MemoryConn {
        self.line(index).ensemble().connect()
    }

    /// Puts another ensemble at the address of `index`.
    fn replace(&self, index: usize, by: MemoryConn) {
        self.lines[index].replace(Arc::new(by)).expire();
    }

    async fn set(&self, data: &str) -> Result<(), Error> {
        self.conn.set("/a", data, Version::Any).await.map(drop)
    }

    /// Returns the connection with a short deadline, for calls that fail at their deadline.
    fn brief(&self) -> ScopedConn<Arc<GlobalConn>> {
        ScopedConn::new(self.conn.clone()).with_timeout(Duration::from_millis(1500))
    }

    async fn data(&self, index: usize) -> bytes::Bytes {
        self.direct(index).get("/a").await.unwrap().data
    }

    async fn assert_equal(&self, primary: usize) {
        for index in 0..3 {
            assert_eq!(differences(&self.direct(primary), &self.direct(index), "/").await, [""; 0]);
        }
    }
}

async fn differences(primary: &dyn Conn, replica: &dyn Conn, top: &str) -> Vec<String> {
    let [source, target] = [primary, replica].map(|conn| Subtree::at(conn, top).unwrap());
    let found = internal::tree::diff(&source, &target, Default::default())
        .map_ok(|pair| format!("{pair:?}"));
    found.try_collect().await.unwrap()
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, text: &str) {
    let err = result.unwrap_err();
    assert!(err.kind() == kind && err.to_string().contains(text), "{err}");
}

/// Makes a random change in a small tree below `top`. Many of them fail.
async fn random_write(conn: &dyn Conn, top: &str, random: &mut fastrand::Rng) {
    let names = (0..random.usize(1..4)).map(|_| ["/x", "/x-y", "/z"][random.usize(..3)]);
    let path = top.to_string() + &names.collect::<String>();
    let data = random.u32(..).to_string();
    let _ = match random.u8(..10) {
        0..3 => conn.create(path, data, Mode::Persistent).await.map(drop),
        3 => conn.create(path, data, Mode::Ephemeral).await.map(drop),
        4 => conn
            .create(path + "/n", zkcells::null::data(), Mode::PersistentSequential)
            .await
            .map(drop),
        5..8 => conn.set(path, data, Version::Any).await.map(drop),
        _ => tree::remove_all(conn, path).await.map(drop),
    };
}

fn other_acl() -> Vec<Acl> {
    vec![Acl::world(Perms::ALL), Acl::digest(Perms::READ, "ann", "secret")]
}

/// Returns the choices of an operator who knows that the missing ensembles stay off.
fn removing() -> Setup {
    let mut setup = Setup::default();
    setup.removed_are_off = true;
    setup
}
