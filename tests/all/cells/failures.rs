//! All ways to read many cells name the same failed cells, and outlast the same faults.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::time::{Instant, sleep};
use zkcells::fault::OpKind;
use zkcells::recipes::Group;
use zkcells::view::{self, ViewOptions};
use zkcells::{
    Acl, Cells, Conn as _, ConnExt as _, DEFAULT_TIMEOUT, MemoryConn, MetaConn, Mode, Partial,
    Perms, Result, Version, tree, wildcard,
};

use crate::support::table::Table;

const SECOND: Duration = Duration::from_secs(1);
const GROUP: &str = "/zk/{nyc,sjc}/app";
const MEMBERS: &str = "/zk/{nyc,sjc}/app/*";

/// The cells `nyc` and `sjc`, with one member each. Faults affect `sjc`.
struct Fleet {
    conn: MetaConn,
    link: MemoryConn,
    /// Another client of `sjc`, which owns its member.
    operator: MemoryConn,
}

impl Fleet {
    async fn new() -> Fleet {
        let link = MemoryConn::new();
        let operator = link.ensemble().connect();
        let conn = MetaConn::new(cells(&["nyc", "sjc"])).with_conn("sjc", link.clone()).unwrap();
        tree::create_all(&conn, "/zk/nyc/app/a", "1", Mode::Ephemeral).await.unwrap();
        tree::create_all(&operator, "/zk/sjc/app/a", "1", Mode::Ephemeral).await.unwrap();
        Fleet { conn, link, operator }
    }

    async fn make_private(&self, path: &str) {
        self.operator.set_acl(path, vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
    }

    /// Runs `action` on the link after `delay`.
    fn later(&self, delay: Duration, action: fn(&MemoryConn)) {
        let link = self.link.clone();
        tokio::spawn(async move {
            sleep(delay).await;
            action(&link);
        });
    }
}

fn cells(names: &[&str]) -> Cells {
    let cells = names.iter().fold(Cells::builder(), |cells, name| cells.cell(*name, "memory:"));
    cells.local_cell("nyc").build().unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    LostReply,
    CutDuringRead,
    ExpiryDuringRead,
    ShortOutage,
    PrivateDirectory,
    Down,
    DownDuringRead,
    Silent,
    Wiped,
    Removed,
    Closed,
}

impl Fault {
    const ALL: [Fault; 12] = [
        Fault::None,
        Fault::LostReply,
        Fault::CutDuringRead,
        Fault::ExpiryDuringRead,
        Fault::ShortOutage,
        Fault::PrivateDirectory,
        Fault::Down,
        Fault::DownDuringRead,
        Fault::Silent,
        Fault::Wiped,
        Fault::Removed,
        Fault::Closed,
    ];

    async fn begin(self, fleet: &Fleet) {
        let link = &fleet.link;
        let during_read = |action| {
            link.delay(SECOND / 10);
            fleet.later(SECOND * 3 / 20, action);
        };
        match self {
            Fault::None => {}
            Fault::LostReply => link.swallow_reply(OpKind::Read.below("/zk/sjc/app")),
            Fault::CutDuringRead => during_read(MemoryConn::cut),
            Fault::ExpiryDuringRead => during_read(MemoryConn::expire),
            Fault::DownDuringRead => during_read(MemoryConn::lose_connection),
            Fault::ShortOutage => {
                link.lose_connection();
                fleet.later(SECOND / 2, MemoryConn::accept);
            }
            Fault::PrivateDirectory => fleet.make_private("/zk/sjc/app").await,
            Fault::Down => link.lose_connection(),
            Fault::Silent => link.delay(SECOND * 3600),
            Fault::Wiped => {
                tree::remove_all(&fleet.operator, "/zk/sjc").await.unwrap();
                tree::ensure_path(&fleet.operator, "/other").await.unwrap();
                link.expire();
            }
            Fault::Removed => fleet.conn.replace(cells(&["nyc"])).unwrap(),
            Fault::Closed => link.close().await.unwrap(),
        }
    }

    fn expected(self) -> Outcome {
        match self {
            Fault::None
            | Fault::LostReply
            | Fault::CutDuringRead
            | Fault::ExpiryDuringRead
            | Fault::ShortOutage => Outcome::Complete,
            Fault::PrivateDirectory => Outcome::Incomplete(Vec::new()),
            _ => Outcome::Incomplete(vec!["sjc".into()]),
        }
    }

    /// Whether it also interrupts a view that has nothing to read.
    fn affects_idle_views(self) -> bool {
        use Fault::{Closed, Down, Removed, ShortOutage, Wiped};
        matches!(self, ShortOutage | Down | Wiped | Removed | Closed)
    }
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Complete,
    /// Some parts have failed, and these cells have failed as a whole.
    Incomplete(Vec<String>),
}

impl Outcome {
    fn of<T>(read: &Partial<T>) -> Outcome {
        if read.failed.is_empty() && read.found.len() == 2 {
            return Outcome::Complete;
        }
        Outcome::Incomplete(read.failed_cells().into_iter().map(String::from).collect())
    }
}

#[derive(Clone, Copy, Debug)]
enum Reader {
    Resolve,
    Read,
    ReadJson,
    Members,
    View,
    JsonView,
    LiveMembers,
}

const SEARCHES: [Reader; 4] = [Reader::Resolve, Reader::Read, Reader::ReadJson, Reader::Members];
const VIEWS: [Reader; 3] = [Reader::View, Reader::JsonView, Reader::LiveMembers];

impl Reader {
    /// Starts a view at once. A search starts when the result is awaited.
    fn start(self, conn: MetaConn) -> LocalBoxFuture<'static, Result<Outcome>> {
        let options = ViewOptions::default();
        let group = Group::new(conn.clone(), GROUP);
        match self {
            Reader::Resolve => {
                Box::pin(async move { Ok(Outcome::of(&wildcard::resolve(&conn, MEMBERS).await?)) })
            }
            Reader::Read => {
                Box::pin(async move { Ok(Outcome::of(&wildcard::read(&conn, MEMBERS).await?)) })
            }
            Reader::ReadJson => Box::pin(async move {
                Ok(Outcome::of(&wildcard::read_json::<u32>(&conn, MEMBERS).await?))
            }),
            Reader::Members => {
                Box::pin(async move { Ok(Outcome::of(&group.available_members().await?)) })
            }
            Reader::View => {
                let view = view::watch(conn, MEMBERS, options).unwrap();
                Box::pin(async move { view.ready().await.map(|_| Outcome::of(&view.nodes())) })
            }
            Reader::JsonView => {
                let view = view::watch_json::<u32>(conn, MEMBERS, options).unwrap();
                Box::pin(async move { view.ready().await.map(|_| Outcome::of(&view.values())) })
            }
            Reader::LiveMembers => {
                let members = group.follow().unwrap();
                Box::pin(async move { members.ready().await.map(|_| Outcome::of(&members.get())) })
            }
        }
    }
}

/// Checks that `reading` has the outcome of `fault`, after at most one deadline.
async fn check(
    table: &mut Table,
    (reader, fault): (Reader, Fault),
    reading: impl Future<Output = Result<Outcome>>,
) {
    let start = Instant::now();
    let outcome = reading.await.map_err(|err| err.to_string());
    let is_in_time = start.elapsed() < DEFAULT_TIMEOUT + SECOND;
    table.check((reader, fault), (outcome, is_in_time), (Ok(fault.expected()), true));
}

#[tokio::test(start_paused = true)]
async fn searches_and_new_views_agree_about_each_fault() {
    let mut table = Table::default();
    for reader in SEARCHES.into_iter().chain(VIEWS) {
        for fault in Fault::ALL {
            // `resolve` needs only one round trip, so it has finished before the outage.
            if matches!((reader, fault), (Reader::Resolve, Fault::DownDuringRead)) {
                continue;
            }
            let fleet = Fleet::new().await;
            fault.begin(&fleet).await;
            check(&mut table, (reader, fault), reader.start(fleet.conn.clone())).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn running_views_agree_with_searches_about_each_fault() {
    let mut table = Table::default();
    for reader in VIEWS {
        for fault in Fault::ALL.into_iter().filter(|fault| fault.affects_idle_views()) {
            let fleet = Fleet::new().await;
            let reading = reader.start(fleet.conn.clone());
            sleep(SECOND).await;
            fault.begin(&fleet).await;
            sleep(SECOND / 4).await;
            check(&mut table, (reader, fault), reading).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_node_does_not_fail_its_cell() {
    let fleet = Fleet::new().await;
    for name in ["private", "persistent"] {
        fleet.operator.create(format!("/zk/sjc/app/{name}"), "{", Mode::Persistent).await.unwrap();
    }
    fleet.make_private("/zk/sjc/app/private").await;
    let mut table = Table::default();
    for reader in SEARCHES.into_iter().chain(VIEWS) {
        let outcome = reader.start(fleet.conn.clone()).await.unwrap();
        table.check(reader, outcome, Outcome::Incomplete(Vec::new()));
    }
}
