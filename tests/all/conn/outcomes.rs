//! A write with a lost reply never gets a wrong reply, whatever another client does meanwhile.
//!
//! In each round, a proxy breaks one write after or before it is applied. A rival acts while the client is
//! disconnected. Then the reply is compared with the history that a witness has seen with a tree watch.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use fastrand::Rng;
use futures::FutureExt as _;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::{
    Acl, Auth, Conn as _, ConnExt as _, CreateOptions, Error, ErrorKind, EventKind, Mode, Multi,
    MultiReply, Perms, SessionOptions, Stat, TreeEvent, TreeWatch, Version, ZkConn, ZkPath,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::{FaultProxy, OpKind};

use crate::support::clients::{PATIENT, connect};
use crate::support::random::{random, rounds};
use crate::support::shared::ensemble;
use crate::support::{soon, until};

/// The kinds of writes. Creates differ in the place of their id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Create(Mode, Id),
    SetExact,
    SetAny,
    DeleteExact,
    DeleteAny,
    AclExact,
    AclAny,
    Multi(Id),
    Checks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Id {
    None,
    InName,
    InData,
    /// The id is in the name of a node that only the witness may read.
    Hidden,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The write was applied.
    Swallow,
    /// The write was not applied.
    Drop,
}

/// The action of another client between the fault and the reconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rival {
    Nothing,
    /// The rival sends the same write, or the same data.
    Equal,
    Different,
    /// The rival leaves a node at the path of the write.
    Recreate,
    /// The rival leaves no node there.
    Delete,
}

const KINDS: [Kind; 20] = [
    Kind::Create(Mode::Persistent, Id::None),
    Kind::Create(Mode::Persistent, Id::InName),
    Kind::Create(Mode::Persistent, Id::InData),
    Kind::Create(Mode::Persistent, Id::Hidden),
    Kind::Create(Mode::Ephemeral, Id::None),
    Kind::Create(Mode::Ephemeral, Id::InData),
    Kind::Create(Mode::PersistentSequential, Id::None),
    Kind::Create(Mode::PersistentSequential, Id::InName),
    Kind::Create(Mode::PersistentSequential, Id::InData),
    Kind::Create(Mode::EphemeralSequential, Id::None),
    Kind::Create(Mode::EphemeralSequential, Id::Hidden),
    Kind::SetExact,
    Kind::SetAny,
    Kind::DeleteExact,
    Kind::DeleteAny,
    Kind::AclExact,
    Kind::AclAny,
    Kind::Multi(Id::None),
    Kind::Multi(Id::InData),
    Kind::Checks,
];
const RIVALS: [Rival; 5] =
    [Rival::Nothing, Rival::Equal, Rival::Different, Rival::Recreate, Rival::Delete];

impl Kind {
    fn op(self) -> OpKind {
        match self {
            Kind::Create(..) => OpKind::Create,
            Kind::SetExact | Kind::SetAny => OpKind::Set,
            Kind::DeleteExact | Kind::DeleteAny => OpKind::Delete,
            Kind::AclExact | Kind::AclAny => OpKind::SetAcl,
            Kind::Multi(_) => OpKind::Multi,
            Kind::Checks => OpKind::Check,
        }
    }

    fn is_sequential(self) -> bool {
        matches!(self, Kind::Create(mode, _) if mode.is_sequential())
    }

    /// The expected reply, or `None` if servers cannot know the outcome.
    fn exactly(self, fault: Fault, rival: Rival) -> Option<Result<(), ErrorKind>> {
        use Rival::{Delete, Different, Equal, Nothing, Recreate};
        let is_dropped = fault == Fault::Drop;
        match (self, rival) {
            (Kind::Checks, Nothing | Equal | Different | Recreate) => Some(Ok(())),
            (Kind::Checks, Delete) => Some(Err(ErrorKind::NoNode)),
            (Kind::AclAny, _) => None,
            // The directory, the version, or the age of the node shows that the write was not applied.
            (_, Nothing) if is_dropped => Some(Ok(())),
            (Kind::SetExact, Different) if is_dropped => Some(Err(ErrorKind::BadVersion)),
            (Kind::DeleteExact, Equal | Different) if is_dropped => {
                Some(Err(ErrorKind::BadVersion))
            }
            (Kind::DeleteAny, Equal | Different) if is_dropped => Some(Ok(())),
            // The id is gone with the node or its data.
            (Kind::Create(mode, Id::InData), Different) if mode.is_sequential() && !is_dropped => {
                None
            }
            // A missing node may have been created and deleted.
            (Kind::Create(..), _) if is_dropped || rival == Delete => None,
            // A node with its own id or number is always found.
            (Kind::Create(mode, id), _) if mode.is_sequential() && id != Id::None => Some(Ok(())),
            (Kind::Create(_, id), Nothing) if id != Id::None => Some(Ok(())),
            (Kind::Create(_, Id::InName | Id::Hidden), _) => Some(Ok(())),
            (Kind::Create(_, Id::InData), Equal) => Some(Ok(())),
            (Kind::Multi(Id::InData), Nothing) => Some(Ok(())),
            _ => None,
        }
    }
}

/// The events of a tree watch, by path.
#[derive(Default)]
struct History(BTreeMap<String, Vec<EventKind>>);

impl History {
    /// Returns all events before the next request of `witness`.
    async fn until_now(witness: &ZkConn, tree: &mut TreeWatch) -> History {
        witness.sync("/").await.unwrap();
        // Events come before replies that show their change.
        witness.exists(tree.path().as_str()).await.unwrap();
        let mut history = History::default();
        // `unconstrained`, so that the task gets all events that have arrived.
        while let Some(event) = tokio::task::unconstrained(tree.next()).now_or_never() {
            match event.unwrap() {
                TreeEvent::Changed(event) => {
                    history.0.entry(event.path.to_string()).or_default().push(event.kind);
                }
                other => panic!("the watch of the witness ended: {other:?}"),
            }
        }
        history
    }

    /// How many events of this kind concern paths with this prefix.
    fn count(&self, path: &str, kind: EventKind) -> usize {
        let at = self.0.iter().filter(|(at, _)| at.starts_with(path));
        at.flat_map(|(_, kinds)| kinds).filter(|found| **found == kind).count()
    }
}

/// A connection with faults, and a witness without.
struct Ring {
    proxy: FaultProxy,
    conn: ZkConn,
    witness: ZkConn,
    faults: u64,
}

/// One write, and the state of its node before.
struct Round {
    kind: Kind,
    /// The directory, and the name that the write uses.
    dir: String,
    path: String,
    data: String,
    options: CreateOptions,
    /// Another node, which a multi sets.
    other: String,
    before: Option<Stat>,
}

impl Ring {
    async fn new() -> Ring {
        let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let proxy = FaultProxy::start(&nyc).await.unwrap();
        let options = SessionOptions::default();
        let conn = ZkConn::connect(&proxy.addr(), options.clone()).await.unwrap();
        // Without read permission, the witness would get no events.
        let options = options.with_auth(Auth::digest("witness", "sees all"));
        let witness = ZkConn::connect(&nyc, options).await.unwrap();
        Ring { proxy, conn, witness, faults: 0 }
    }

    /// Creates the nodes that the write needs, and lets `conn` see them.
    async fn prepare(&self, kind: Kind, rng: &mut Rng) -> Round {
        let dir = format!("/{}", fresh_root());
        let id = format!("{:016x}", rng.u64(..));
        self.witness.create(&dir, "", Mode::Persistent).await.unwrap();
        let other = format!("{dir}/other");
        self.witness.create(&other, "", Mode::Persistent).await.unwrap();
        let mut path = format!("{dir}/node");
        let mut data = format!("ours {}", rng.u32(..));
        let (mode, place) = match kind {
            Kind::Create(mode, id) => (mode, id),
            Kind::Multi(id) => (Mode::Persistent, id),
            _ => (Mode::Persistent, Id::None),
        };
        let mut options = CreateOptions::from(mode);
        match place {
            Id::None => {}
            Id::InName => write!(path, "-{id}-").unwrap(),
            Id::InData => write!(data, " {id}").unwrap(),
            Id::Hidden => {
                write!(path, "-{id}-").unwrap();
                let all_but_read = Perms::WRITE | Perms::CREATE | Perms::DELETE | Perms::ADMIN;
                let witness = Acl::digest(Perms::ALL, "witness", "sees all");
                options = options.with_acl(vec![Acl::world(all_but_read), witness]);
            }
        }
        if place != Id::None {
            options = options.with_id(id);
        }
        let creates = matches!(kind, Kind::Create(..) | Kind::Multi(_));
        if !creates {
            self.witness.create(&path, "first", Mode::Persistent).await.unwrap();
            for n in 0..rng.usize(..3) {
                self.witness.set(&path, n.to_string(), Version::Any).await.unwrap();
                self.witness.set_acl(&path, Acl::open(), Version::Any).await.unwrap();
            }
        }
        self.conn.sync("/").await.unwrap();
        for seen in [&dir, &other] {
            self.conn.exists(seen).await.unwrap().unwrap();
        }
        let before = if creates { None } else { self.conn.exists(&path).await.unwrap() };
        Round { kind, dir, path, data, options, other, before }
    }

    /// Breaks one write, and checks its reply.
    async fn round(&mut self, kind: Kind, fault: Fault, rival: Rival, rng: &mut Rng) -> Outcome {
        let round = self.prepare(kind, rng).await;
        let mut tree = self.witness.watch_tree(&round.dir).await.unwrap();
        match fault {
            Fault::Swallow => self.proxy.swallow_reply(kind.op().below(&round.dir)),
            Fault::Drop => self.proxy.drop_request(kind.op().below(&round.dir)),
        }
        // The client must not connect again before the rival has acted.
        self.proxy.refuse();
        self.faults += 1;
        let response = self.conn.call(round.request());
        self.proxy.until(|counts| counts.swallowed + counts.dropped == self.faults).await;
        self.witness.sync("/").await.unwrap();
        let ours = History::until_now(&self.witness, &mut tree).await;
        let applied = round.applied(&self.witness, &ours, None).await;
        let applied_once = usize::from(fault == Fault::Swallow && kind != Kind::Checks);
        assert_eq!(applied, applied_once, "{kind:?}, {fault:?}, {rival:?}: {:?}", ours.0);
        let node = round.own_path(&ours);
        let created = self.witness.exists(&node).await.unwrap();
        let rival_did = round.rival(&self.witness, rival, &node, rng).await;
        self.proxy.accept();
        let response = soon("the response", response).await;
        let later = History::until_now(&self.witness, &mut tree).await;
        let again = round.applied(&self.witness, &later, Some(&rival_did)).await;
        let wrong =
            round.check(&self.witness, (fault, rival), (applied, again), created, &response);
        Outcome {
            wrong: wrong.await,
            unknown: is_unknown(&response),
            response: format!("{response:?}"),
        }
    }
}

struct Outcome {
    wrong: Option<&'static str>,
    unknown: bool,
    response: String,
}

fn is_unknown(response: &Result<Reply, Error>) -> bool {
    response.as_ref().is_err_and(|err| err.kind() == ErrorKind::OutcomeUnknown)
}

/// How often a rival did the same as the write.
#[derive(Default)]
struct RivalDid {
    created: usize,
    set: usize,
    deleted: usize,
    acls: usize,
}

impl Round {
    fn request(&self) -> Request {
        let version = self.before.map_or(0, |stat| stat.version);
        let aversion = self.before.map_or(0, |stat| stat.aversion);
        let data = self.data.clone().into();
        let set = |version| Op::set(self.data.clone().into(), version);
        let acl = |version| Op::set_acl(vec![Acl::world(Perms::ALL)], version);
        let op = match self.kind {
            Kind::Create(..) => Op::create(data, self.options.clone()),
            Kind::SetExact => set(Version::Exact(version)),
            Kind::SetAny => set(Version::Any),
            Kind::DeleteExact => Op::delete(Version::Exact(version)),
            Kind::DeleteAny => Op::delete(Version::Any),
            Kind::AclExact => acl(Version::Exact(aversion)),
            Kind::AclAny => acl(Version::Any),
            Kind::Multi(_) => {
                let steps = Multi::new().check(&self.dir, Version::Any);
                let steps = steps.set(&self.other, &self.data, Version::Any);
                let steps = steps.create(&self.path, &self.data, self.options.clone());
                Op::Multi(steps.into_ops().unwrap())
            }
            Kind::Checks => {
                let steps = Multi::new().check(&self.dir, Version::Any);
                Op::Multi(steps.check(&self.path, Version::Any).into_ops().unwrap())
            }
        };
        Request::new(op, ZkPath::new(&self.path).unwrap())
    }

    /// The node of the write, with its number if it was created.
    fn own_path(&self, history: &History) -> String {
        let made = history.0.keys().find(|path| path.starts_with(&self.path));
        made.cloned().unwrap_or_else(|| self.path.clone())
    }

    /// How often the write was applied in a history, without the writes of the rival.
    async fn applied(
        &self,
        witness: &ZkConn,
        history: &History,
        rival: Option<&RivalDid>,
    ) -> usize {
        let none = RivalDid::default();
        let did = rival.unwrap_or(&none);
        match self.kind {
            Kind::Create(..) | Kind::Multi(_) => {
                history.count(&self.path, EventKind::Created) - did.created
            }
            Kind::SetExact | Kind::SetAny => {
                history.count(&self.path, EventKind::DataChanged) - did.set
            }
            Kind::DeleteExact | Kind::DeleteAny => {
                history.count(&self.path, EventKind::Deleted) - did.deleted
            }
            // No event reports an ACL change, and a new node starts its version again.
            Kind::AclExact | Kind::AclAny => {
                let Some(stat) = witness.exists(&self.path).await.unwrap() else { return 0 };
                let before = self.before.map_or(0, |stat| stat.aversion);
                let before = if did.created > 0 { 0 } else { before };
                // It counts from the creation, also in the later check.
                usize::try_from(stat.aversion - before).unwrap() - did.acls
            }
            Kind::Checks => 0,
        }
    }

    async fn rival(&self, witness: &ZkConn, rival: Rival, node: &str, rng: &mut Rng) -> RivalDid {
        let mut did = RivalDid::default();
        let is_there = witness.exists(node).await.unwrap().is_some();
        // Only the write itself has its id. A rival creates the same data without it.
        let is_own = self.options.id.is_some();
        let equal = if is_own { "ours".to_string() } else { self.data.clone() };
        let different = format!("theirs {}", rng.u32(..));
        if matches!(self.kind, Kind::AclExact | Kind::AclAny)
            && matches!(rival, Rival::Equal | Rival::Different)
        {
            let perms = if rival == Rival::Equal { Perms::ALL } else { Perms::READ | Perms::ADMIN };
            witness.set_acl(node, vec![Acl::world(perms)], Version::Any).await.unwrap();
            did.acls += 1;
            return did;
        }
        match rival {
            Rival::Nothing => {}
            Rival::Equal | Rival::Different => {
                let set = if rival == Rival::Equal { &self.data } else { &different };
                let make = if rival == Rival::Equal { &equal } else { &different };
                if matches!(self.kind, Kind::Multi(_)) {
                    witness.set(&self.other, set, Version::Any).await.unwrap();
                }
                if self.is_beside() {
                    // A node of another client in the same directory.
                    let mode = Mode::PersistentSequential;
                    witness.create(format!("{}/rival-", self.dir), make, mode).await.unwrap();
                    if is_there && rival == Rival::Different {
                        witness.set(node, set, Version::Any).await.unwrap();
                    }
                } else if is_there {
                    witness.set(node, set, Version::Any).await.unwrap();
                    did.set += 1;
                } else {
                    witness.create(node, make, Mode::Persistent).await.unwrap();
                    did.created += 1;
                }
            }
            Rival::Recreate if self.is_beside() => {
                let path = format!("{}/rival", self.dir);
                witness.create(&path, &equal, Mode::Persistent).await.unwrap();
                witness.delete(&path, Version::Any).await.unwrap();
            }
            Rival::Recreate => {
                let data = if rng.bool() { &equal } else { &different };
                if is_there {
                    witness.delete(node, Version::Any).await.unwrap();
                    did.deleted += 1;
                }
                witness.create(node, data, Mode::Persistent).await.unwrap();
                did.created += 1;
            }
            Rival::Delete => {
                if is_there {
                    witness.delete(node, Version::Any).await.unwrap();
                    did.deleted += 1;
                } else if self.is_beside() {
                    let path = format!("{}/rival", self.dir);
                    witness.create(&path, &equal, Mode::Persistent).await.unwrap();
                    witness.delete(&path, Version::Any).await.unwrap();
                } else {
                    witness.create(node, &equal, Mode::Persistent).await.unwrap();
                    witness.delete(node, Version::Any).await.unwrap();
                    did.created += 1;
                    did.deleted += 1;
                }
            }
        }
        did
    }

    /// Whether a rival can only create other nodes, because the write has a number or an id of its own.
    fn is_beside(&self) -> bool {
        let by_name = matches!(self.kind, Kind::Create(_, Id::InName | Id::Hidden));
        by_name || self.kind.is_sequential()
    }

    /// Returns what is wrong with a reply.
    ///
    /// The write was applied `applied` times before the rival acted, and `again` times after it.
    async fn check(
        &self,
        witness: &ZkConn,
        (fault, rival): (Fault, Rival),
        (applied, again): (usize, usize),
        created: Option<Stat>,
        response: &Result<Reply, Error>,
    ) -> Option<&'static str> {
        let is_acl = matches!(self.kind, Kind::AclExact | Kind::AclAny);
        // The ACL version counts from the creation, and a new node starts again.
        let remade = matches!(rival, Rival::Recreate | Rival::Delete);
        let times = if is_acl && !remade { again } else { applied + again };
        match response {
            _ if times > 1 => return Some("applied twice"),
            Ok(_) if times == 0 && self.kind != Kind::Checks => {
                return Some("reported as applied, but was not");
            }
            Err(err) if err.kind() != ErrorKind::OutcomeUnknown && times > 0 => {
                return Some("reported as not applied, but was");
            }
            _ => {}
        }
        let result = response.as_ref().map(|_| ()).map_err(Error::kind);
        match self.kind.exactly(fault, rival) {
            Some(must) if must != result => return Some("not as exact as it must be"),
            _ => {}
        }
        let Ok(reply) = response else { return None };
        let now = |path: &str| witness.exists(path).start();
        match reply {
            Reply::Created(path, stat) => {
                let Some(node) = now(path.as_str()).await.unwrap() else {
                    return Some("the node in the reply does not exist");
                };
                if node.czxid != stat.czxid
                    || (applied == 1 && again == 0 && created != Some(*stat))
                {
                    return Some("the stat belongs to another write");
                }
                if self.kind.is_sequential() {
                    let names = witness.children(&self.dir).await.unwrap().names;
                    let stem = self.path.rsplit('/').next().unwrap();
                    if names.iter().filter(|name| name.starts_with(stem)).count() != 1 {
                        return Some("there is a second node");
                    }
                }
            }
            Reply::Multi(replies) if self.kind != Kind::Checks => {
                let [_, MultiReply::Set(set), MultiReply::Created { .. }] = replies.as_slice()
                else {
                    return Some("it is the reply to another multi");
                };
                // The first set of the node is the write's, or follows the rival's.
                let theirs = usize::from(matches!(rival, Rival::Equal | Rival::Different));
                let ours = if applied == 1 { 1 } else { 1 + theirs };
                if set.version != i32::try_from(ours).unwrap() {
                    return Some("the version belongs to the rival");
                }
            }
            Reply::Stat(stat) if matches!(self.kind, Kind::SetExact | Kind::SetAny) => {
                let now = now(&self.path).await.unwrap();
                return (Some(*stat) != now).then_some("the stat belongs to another write");
            }
            _ => {}
        }
        None
    }
}

#[tokio::test]
async fn a_write_with_a_lost_reply_never_gets_a_wrong_reply() {
    let mut rng = random("outcomes");
    let turns = rounds(1, 50);
    let each = KINDS.map(|kind| {
        let mut rng = rng.fork();
        async move {
            let mut ring = Ring::new().await;
            let mut wrong = Vec::new();
            let mut unknown = 0;
            for _ in 0..turns {
                for (fault, rival) in faults() {
                    let outcome = ring.round(kind, fault, rival, &mut rng).await;
                    unknown += usize::from(outcome.unknown);
                    if let Some(why) = outcome.wrong {
                        let response = outcome.response;
                        wrong.push(format!("{kind:?}, {fault:?}, {rival:?}: {why}: {response}"));
                    }
                }
            }
            let counts = ring.proxy.fault_counts();
            assert_eq!(counts.swallowed, counts.dropped);
            assert_eq!(counts.swallowed as usize, turns * RIVALS.len());
            (wrong, counts.swallowed + counts.dropped, unknown)
        }
    });
    let all = futures::future::join_all(each).await;
    let wrong: Vec<&String> = all.iter().flat_map(|(wrong, ..)| wrong).collect();
    let broken: u64 = all.iter().map(|(_, broken, _)| broken).sum();
    let unknown: usize = all.iter().map(|(.., unknown)| unknown).sum();
    println!("{broken} writes broken, {unknown} unknown, {} with a wrong result", wrong.len());
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn faults() -> impl Iterator<Item = (Fault, Rival)> {
    let both = [Fault::Swallow, Fault::Drop].into_iter();
    both.flat_map(|fault| RIVALS.into_iter().map(move |rival| (fault, rival)))
}

#[tokio::test]
async fn a_create_that_another_client_undid_is_not_reported_as_refused() {
    let ring = Ring::new().await;
    let dir = format!("/{}", fresh_root());
    let id = "an id of its own";
    ring.witness.create(&dir, "", Mode::Persistent).await.unwrap();
    ring.proxy.swallow_reply(OpKind::Create);
    ring.proxy.refuse();
    let options = CreateOptions::from(Mode::Persistent).with_id(id);
    let response = ring.conn.create(format!("{dir}/node"), id, options).start();
    ring.proxy.until(|counts| counts.swallowed == 1).await;
    ring.witness.delete(format!("{dir}/node"), Version::Any).await.unwrap();
    ring.witness.delete(&dir, Version::Any).await.unwrap();
    ring.proxy.accept();
    let err = soon("the response", response).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
    assert!(err.to_string().contains("there is no node now"), "{err}");
}

#[tokio::test]
async fn a_connection_continues_if_its_session_ends_during_an_unknown_write() {
    let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let proxy = FaultProxy::start(&nyc).await.unwrap();
    let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
    let path = format!("/{}", fresh_root());
    proxy.refuse();
    proxy.swallow_reply(OpKind::Create);
    let create = conn.create(&path, "", Mode::Persistent).start();
    proxy.until(|counts| counts.swallowed == 1 && counts.refused > 0).await;
    proxy.fake_expiry();
    proxy.accept();
    proxy.until(|counts| counts.false_expirations == 1).await;
    let err = soon("the response", create).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::OutcomeUnknown, "{err}");
    assert!(soon("the node", conn.exists(&path).start()).await.unwrap().is_some());
    assert_eq!(conn.session("/").await.unwrap().generation(), 2);
}

#[tokio::test]
async fn a_lost_delete_is_sent_again_after_a_create_with_a_lost_reply() {
    let servers = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let proxy = FaultProxy::start(&servers).await.unwrap();
    let real = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
    proxy.swallow_reply(OpKind::Create);
    proxy.drop_request(OpKind::Delete);
    let memory = zkcells::MemoryConn::new();
    memory.swallow_reply(OpKind::Create);
    memory.drop_request(OpKind::Delete);
    for conn in [&real as &dyn zkcells::Conn, &memory] {
        let path = format!("/{}", fresh_root());
        let options = CreateOptions::from(Mode::Ephemeral).with_id("mine");
        conn.create(&path, "mine", options).await.unwrap();
        conn.delete(&path, Version::Any).await.unwrap();
    }
    for counts in [proxy.fault_counts().common, memory.fault_counts()] {
        assert_eq!((counts.swallowed, counts.dropped), (1, 1));
    }
}

mod real_time {
    use super::*;

    /// A follower that is cut off keeps the write. If it is also asked to resume the session, the leader may
    /// later accept that write, although the session has moved on.
    #[tokio::test]
    async fn a_write_that_an_isolated_follower_holds_is_applied_once() {
        let ensemble = ensemble().await;
        for _ in 0..rounds(6, 30) {
            let leader = ensemble.until_one_leads().await;
            let follower = leader % 3 + 1;
            ensemble.until_serving(follower).await;
            let first = FaultProxy::start(ensemble.addr(follower)).await.unwrap();
            let second = FaultProxy::start(ensemble.addr(leader)).await.unwrap();
            second.down();
            let conn = connect(&format!("{},{}", first.addr(), second.addr()), PATIENT).await;
            let root = format!("/{}", fresh_root());
            conn.create(&root, "", Mode::Persistent).await.unwrap();
            second.accept();

            let held = ensemble.held();
            ensemble.cut_from_peers(follower);
            first.clear_log();
            let created = conn.create(format!("{root}/n-"), "", Mode::PersistentSequential).start();
            let is_sent = || first.log().iter().any(|it| it.is_request(OpKind::Create));
            until("the write", || async { is_sent() && ensemble.held() > held }).await;
            first.cut();
            created.await.unwrap();
            ensemble.join_peers(follower);

            // This passes the link to the leader after all that it has held.
            let witness = connect(ensemble.addr(follower), PATIENT).await;
            witness.sync(&root).await.unwrap();
            assert_eq!(witness.children(&root).await.unwrap().names, ["n-0000000000"]);
        }
    }
}
