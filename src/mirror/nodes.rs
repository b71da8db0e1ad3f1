//! The nodes beside a copy: their paths, the record in `state`, and the `Status` that readers get from it.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, IntoPath, Position, Result, Stat, ZkPath, wall_clock};
use crate::recipes::common::Json as _;
use crate::runtime::join::try_join_all;
use crate::tree::scope::Scope;

pub(super) const OPERATION: &str = "mirror";

/// The end of the name of a mirror's directory.
pub const MIRROR_SUFFIX: &str = ".mirror";

/// The paths of a copy and of its mirror's nodes.
#[derive(Clone, Debug)]
pub(crate) struct MirrorPaths {
    pub(crate) copy: ZkPath,
    pub(crate) dir: ZkPath,
    pub(crate) lock: ZkPath,
    pub(crate) state: ZkPath,
    pub(crate) wait: ZkPath,
}

impl MirrorPaths {
    /// Fails if `copy` can have no sibling.
    pub(crate) fn new(copy: impl IntoPath) -> Result<Self> {
        let copy = copy.into_path()?;
        if Position::of(&copy).is_mount() {
            let err = Error::new(OPERATION, &copy, ErrorKind::BadArguments);
            return Err(err.with_detail("a root cannot be a copy; choose a path below it"));
        }
        let dir = ZkPath::new(format!("{copy}{MIRROR_SUFFIX}"))?;
        Ok(MirrorPaths {
            lock: dir.child("lock"),
            state: dir.child("state"),
            wait: dir.child("wait"),
            copy,
            dir,
        })
    }
}

/// Returns the top node of the copy that `path` is in, if any. A chroot inside a copy hides it.
pub async fn enclosing_copy(conn: &dyn Conn, path: &ZkPath) -> Result<Option<ZkPath>> {
    let tops = std::iter::successors(Some(path.clone()), ZkPath::parent);
    let tops = tops
        .filter(|top| !Position::of(top).is_shared())
        .filter_map(|top| MirrorPaths::new(top).ok());
    let checks: Vec<_> = tops.map(|paths| if_copy(conn, paths)).collect();
    Ok(try_join_all(checks).await?.into_iter().flatten().next())
}

/// Returns `paths.copy` if a mirror has created it.
async fn if_copy(conn: &dyn Conn, paths: MirrorPaths) -> Result<Option<ZkPath>> {
    let Some(dir) = stat_if_visible(conn, &paths.dir).await? else { return Ok(None) };
    // A mirror creates the copy, `dir` and `wait` in one transaction. Newer servers hide the stat of a private copy, so
    // `wait` is checked in its place.
    let created_with_dir = match stat_if_visible(conn, &paths.copy).await? {
        None => stat_if_visible(conn, &paths.wait).await?,
        copy => copy,
    };
    Ok(created_with_dir.is_some_and(|stat| stat.czxid == dir.czxid).then_some(paths.copy))
}

pub(super) async fn stat_if_visible(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Stat>> {
    use ErrorKind::{NoAuth, NoCellRoot, UnknownCell};
    match conn.exists(path).await {
        Err(err) if matches!(err.kind(), NoAuth | NoCellRoot | UnknownCell) => Ok(None),
        stat => stat,
    }
}

/// Identifies the source's top node. A path alone does not, because ensembles get replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceId {
    /// Its path within its cell, because one transaction can create several nodes.
    pub(super) path: String,
    czxid: i64,
    ctime: i64,
}

impl SourceId {
    pub(crate) fn of(path: &ZkPath, stat: &Stat) -> Self {
        SourceId { path: SourceId::path_of(path), czxid: stat.czxid, ctime: stat.ctime }
    }

    /// Returns `path` without its cell.
    pub(super) fn path_of(path: &ZkPath) -> String {
        // The path of a cell has two components: `/zk/<cell>`.
        let above = if Cells::cell_of(path).is_ok() { 2 } else { 0 };
        let names: Vec<_> = path.components().skip(above).collect();
        format!("/{}", names.join("/"))
    }
}

/// The options on which all mirrors of a copy must agree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    pub(crate) ephemerals: bool,
    pub(super) exclude: BTreeSet<String>,
}

impl Selection {
    /// Returns the selected subtrees of the source `top`.
    pub(crate) fn scope(&self, top: &ZkPath) -> Result<Scope> {
        let mut scope = Scope::new([top.clone()]);
        for subpath in &self.exclude {
            scope.excluded.push(ZkPath::new(format!("{top}/{subpath}")).map_err(|_| {
                let err = Error::new(OPERATION, &**subpath, ErrorKind::BadPath);
                err.with_detail("an excluded path is relative to the source, such as locks/old")
            })?);
        }
        Ok(scope)
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ephemerals: {}, exclude: {:?}", self.ephemerals, Vec::from_iter(&self.exclude))
    }
}

/// The data of the node `state`. It can stop a mirror, but never selects what is written.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) source: SourceId,
    /// The source with its cell or its servers. Another name is accepted only if it leads to `source`.
    #[serde(default)]
    pub(super) source_name: String,
    /// The `ctime` of the source's parent, which can show another ensemble while the top node is unreadable.
    pub(super) parent_ctime: Option<i64>,
    #[serde(flatten)]
    pub(crate) selection: Selection,
    /// The random id of the lock holder that wrote this.
    pub(super) writer: String,
    /// The newest zxid of the source that the copy may show.
    pub(super) position: i64,
    /// The start of the last completed round, in milliseconds since 1970 by the mirror's clock.
    pub(super) as_of_ms: Option<u64>,
    pub(super) consistent: bool,
    pub(super) skipped: usize,
    pub(super) stopped: Option<String>,
    /// Whether not even the original top node ends the stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) stays_stopped: bool,
}

impl Record {
    /// Returns the record of a copy of `source` before its first round.
    pub(super) fn new(source: SourceId, source_name: String, selection: Selection) -> Self {
        Record {
            source,
            source_name,
            parent_ctime: None,
            selection,
            writer: String::new(),
            position: 0,
            as_of_ms: None,
            consistent: false,
            skipped: 0,
            stopped: None,
            stays_stopped: false,
        }
    }

    /// Returns the record of the copy at `paths` with its stat, unless an operator has deleted it.
    pub(super) async fn read(conn: &dyn Conn, paths: &MirrorPaths) -> Result<Option<(Self, Stat)>> {
        let Some(node) = conn.get_opt(&paths.state).await? else { return Ok(None) };
        Ok(Some((Record::parse(&paths.state, &node.data)?, node.stat)))
    }

    pub(crate) fn parse(path: &ZkPath, data: &[u8]) -> Result<Self> {
        Record::from_json(data).ok_or_else(|| {
            let err = Error::new(OPERATION, path, ErrorKind::BadData);
            err.with_detail("it is not a mirror's state; check the source, and delete this node")
        })
    }
}

/// The age and health of a copy, which any client can read from the copy's ensemble.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::mirror::{Mirror, Status};
/// use zkcells::{Auth, MemoryEnsemble, SessionOptions};
/// let global = MemoryEnsemble::from_json(r#"{"/config": ""}"#)?;
/// let site = MemoryEnsemble::new();
/// let target = site.connect_with(SessionOptions::default().with_auth(Auth::digest("mirror", "secret")));
/// let mirror = Mirror::start(global.connect(), "/config", target, "/config")?;
/// mirror.ready().await?;
/// let status = Status::read(&site.connect(), "/config").await?;
/// assert!(status.age.is_some() && status.skipped == 0);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The path or address of the source, as the last mirror has named it.
    pub source: String,
    /// The time since the last completed round started, or up to 1 s more; `None` until the first copy is complete.
    ///
    /// The copy has all older writes, except for new ACLs, skipped nodes, and writes that the mirror could not read when
    /// they were made. An idle mirror runs a round every five seconds.
    ///
    /// The age is off by the difference between this host's clock and the mirror's.
    pub age: Option<Duration>,
    /// Whether the copy, apart from skipped nodes, is a state that the source really had.
    pub is_consistent: bool,
    /// The number of skipped nodes, not counting their descendants. The mirror's log names them.
    pub skipped: usize,
    /// Whether a mirror holds the lock. A mirror that was killed holds it until its session expires.
    pub has_mirror: bool,
    /// Why all mirrors of this copy have stopped. [`State::Stopped`](super::State::Stopped) says when they resume.
    pub stopped: Option<String>,
}

impl Status {
    /// Reads the status of the copy at `path`, in one round trip to the copy's ensemble.
    ///
    /// # Errors
    ///
    /// `NoNode` if `path` is not a copy, `BadData` if its state is damaged, and the errors of `get`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read(conn: &dyn Conn, path: impl IntoPath) -> Result<Status> {
        let paths = MirrorPaths::new(path)?;
        let (state, lock) = tokio::try_join!(conn.get(&paths.state), conn.exists(&paths.lock))?;
        let record = Record::parse(&paths.state, &state.data)?;
        let age_of = |millis| wall_clock().saturating_sub(Duration::from_millis(millis));
        Ok(Status {
            source: record.source_name,
            age: record.as_of_ms.map(age_of),
            is_consistent: record.consistent,
            skipped: record.skipped,
            has_mirror: lock.is_some(),
            stopped: record.stopped,
        })
    }
}
