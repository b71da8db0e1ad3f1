//! How a mirror becomes the only writer of a copy: it creates or recognizes the copy, and takes its lock.
//!
//! The [parent module](super) shows the nodes. The *record* is the data of the node `state`. Two *obstacles* can keep a
//! mirror from copying:
//!
//! - A *stop*: the source's top node is missing or was replaced. It is stored in the record, so it holds for all
//!   mirrors.
//! - A *denial*: the ACL of that node does not let this mirror copy it. The mirror may then revoke access to the
//!   copy.

use std::sync::{Arc, Once};
use std::time::Duration;

use futures::StreamExt as _;
use tracing::{Level, warn};

use super::acl::CopyAcls;
use super::nodes::{MirrorPaths, OPERATION, Record, SourceId, enclosing_copy, stat_if_visible};
use super::options::MirrorOptions;
use crate::cells::Cells;
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Mode, Multi, Perms, Rebase, Result, Session, Stat,
    Version, ZkPath,
};
use crate::recipes::common::{Json as _, Owner, random_id};
use crate::runtime::background::sleep;
use crate::runtime::reports;
use crate::tree::cut::last_change;
use crate::tree::scan::{ScanOptions, scan_all};
use crate::tree::scope::Scope;
use crate::tree::topology::Reserved;
use crate::tree::{Entry, ensure_path};

/// How often a standby checks the source and the lock without an event.
const STANDBY_INTERVAL: Duration = Duration::from_secs(30);

/// The stat of the source's top node: `None` if it is missing, `NoAuth` if the server hides it.
type Top = Result<Option<Stat>>;

/// What all attempts of one mirror share.
pub(super) struct Settings {
    pub(super) options: MirrorOptions,
    /// The source without its excluded subtrees.
    pub(super) scope: Scope,
    pub(super) ephemeral_warning: Once,
}

/// The source and the target, each in one session.
///
/// So every write uses the session that owns the lock, and every read follows the events of the source's watch.
pub(super) struct Trees {
    pub(super) source: ScopedConn,
    pub(super) target: ScopedConn,
    /// Maps the source's paths to the copy's.
    pub(super) to_copy: Rebase,
    pub(super) paths: MirrorPaths,
    pub(super) settings: Arc<Settings>,
    pub(super) source_session: Session,
    target_session: Session,
}

impl Trees {
    pub(super) async fn connect(
        source: &Arc<dyn Conn>,
        target: &Arc<dyn Conn>,
        paths: &MirrorPaths,
        settings: &Arc<Settings>,
    ) -> Result<Trees> {
        let from = settings.scope.top();
        let (source_session, target_session) =
            tokio::try_join!(source.session(&from), target.session(&paths.copy))?;
        Ok(Trees {
            source: ScopedConn::new(source.clone()).with_session(&source_session),
            // A mirror awaits the writes that it depends on, so its lost writes need not stop other callers.
            target: ScopedConn::new(target.clone()).with_session(&target_session).with_reordering(),
            to_copy: Rebase::new(from, paths.copy.clone()),
            paths: paths.clone(),
            settings: settings.clone(),
            source_session,
            target_session,
        })
    }

    /// Returns the path of the source's top node.
    pub(super) fn top(&self) -> &ZkPath {
        self.to_copy.from()
    }

    /// Whether `entry` of the source is an ephemeral node that is not copied. Warns about the first one.
    pub(super) fn skip_ephemeral(&self, entry: &Entry) -> bool {
        if !entry.stat.is_ephemeral() || self.settings.options.selection.ephemerals {
            return false;
        }
        self.settings.ephemeral_warning.call_once(|| {
            let copy = self.paths.copy.clone();
            let path = entry.path.clone();
            reports::send(Level::WARN, move || {
                warn!(target: "zkcells::mirror", %copy, %path,
                    "ephemeral nodes are left out; to copy them, start the mirror with the option \"ephemerals\"");
            });
        });
        true
    }

    /// Returns an error about the copy.
    pub(super) fn error(&self, kind: ErrorKind, why: impl Into<String>) -> Error {
        Error::new(OPERATION, &self.paths.copy, kind).with_detail(why)
    }

    /// Returns why the copy with `record` must not follow a source whose top node has the stat `top`.
    pub(super) fn reason_to_stop(&self, record: &Record, top: Option<&Stat>) -> Option<String> {
        let path = self.top();
        match top {
            _ if record.stays_stopped => record.stopped.clone(),
            Some(top) if SourceId::of(path, top) == record.source => None,
            _ => Some(format!(
                "the source {path} is missing, or is not the node that was copied so far"
            )),
        }
    }

    /// Returns the error of a mirror that stops for the reason `why`.
    pub(super) fn stopped(&self, why: &str) -> Error {
        let state = &self.paths.state;
        let why = format!(
            "{why}, so the copy stays as it is; once the source is right, delete {state} to overwrite the copy"
        );
        self.error(ErrorKind::WrongEnsemble, why)
    }

    /// Returns the error for a top node that would be skipped for the reason `why`.
    pub(super) fn uncopyable(&self, why: &str) -> Error {
        self.error(ErrorKind::NoAuth, format!("{} cannot be copied: {why}", self.top()))
    }

    /// Returns the current stat of the source's top node.
    async fn read_top(&self) -> Result<Top> {
        match tokio::try_join!(self.source.sync(self.top()), self.source.exists(self.top())) {
            Ok(((), stat)) => Ok(Ok(stat)),
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoCellRoot) => {
                Ok(Ok(None))
            }
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(Err(err)),
            Err(err) => Err(err),
        }
    }

    async fn read_parent_ctime(&self) -> Result<Option<i64>> {
        // Above a cell, nodes are virtual.
        let Some(parent) = self.top().parent().filter(|it| *it != Cells::PREFIX) else {
            return Ok(None);
        };
        Ok(stat_if_visible(&self.source, &parent).await?.map(|stat| stat.ctime))
    }

    /// Returns why a mirror with `acls` cannot copy the source's top node, if that is because of its ACL.
    async fn find_denial(&self, acls: &CopyAcls) -> Result<Option<Error>> {
        // `ADMIN` alone is enough to read an ACL.
        match tokio::try_join!(self.source.get(self.top()), self.source.acl(self.top())) {
            Ok((_, (acl, _))) => Ok(acls.for_copy(&acl).err().map(|why| self.uncopyable(why))),
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(Some(err)),
            Err(err) => Err(err),
        }
    }

    /// Returns the stat `top` of a source that a copy can begin to follow.
    async fn check_new_source(&self, top: Option<Stat>) -> Result<Stat> {
        let refusal =
            |why| self.error(ErrorKind::BadArguments, format!("the source {} {why}", self.top()));
        let top = top.ok_or_else(|| refusal("does not exist; check its path, or create it"))?;
        if top.is_ephemeral() {
            return Err(refusal("is ephemeral; mirror its parent"));
        }
        // Built-in nodes also exist in an empty ensemble, so a mirror would not notice that its source was wiped.
        if top.czxid == 0 || !Reserved::at(&self.source, self.top()).await?.ensembles.is_empty() {
            return Err(refusal("was not created by a client; choose a node below it"));
        }
        Ok(top)
    }

    /// Refuses a new copy inside another copy, or inside the source, whose top node has the stat `top`.
    ///
    /// A chroot can hide such an ancestor. Then the first round meets the mirror's own id in the source.
    async fn check_ancestors(&self, top: &Stat) -> Result<()> {
        for path in std::iter::successors(self.paths.copy.parent(), ZkPath::parent) {
            let Some(stat) = stat_if_visible(&self.target, &path).await? else { continue };
            // One transaction can create several nodes, so their names must match, too.
            if stat.czxid == top.czxid
                && stat.ctime == top.ctime
                && path.name() == self.top().name()
            {
                let why = "it is inside its source; choose another path";
                return Err(self.error(ErrorKind::BadArguments, why));
            }
        }
        // Another mirror may have just created this copy itself.
        let outer = enclosing_copy(&self.target, &self.paths.copy).await?;
        if let Some(outer) = outer.filter(|outer| *outer != self.paths.copy) {
            let why = format!("it is inside the copy {outer}; choose another path");
            return Err(self.error(ErrorKind::BadArguments, why));
        }
        Ok(())
    }

    /// Refuses a source that is in a copy, because the age of a copy of a copy would be too low.
    async fn check_no_chain(&self) -> Result<()> {
        let Some(copy) = enclosing_copy(&self.source, self.top()).await? else { return Ok(()) };
        let why =
            format!("the source is in the copy {copy}; mirror that copy's own source instead");
        Err(self.error(ErrorKind::BadArguments, why))
    }

    /// Returns the `czxid` of the copy, or `None` if there is none yet. Refuses any other node at its path.
    async fn find_copy(&self) -> Result<Option<i64>> {
        let MirrorPaths { copy, dir, .. } = &self.paths;
        // Another mirror may create both nodes between two reads, so the directory is read twice.
        let found = tokio::try_join!(
            self.target.exists(dir),
            self.target.exists(copy),
            self.target.exists(dir)
        )?;
        let why = match found {
            (None, None, _) => return Ok(None),
            (_, Some(copy), Some(dir)) if copy.czxid == dir.czxid => return Ok(Some(copy.czxid)),
            (_, Some(_), Some(_)) => format!(
                "no mirror has created it together with {dir}; if it is a restored copy, delete both"
            ),
            (_, Some(_), None) => {
                "it exists, and no mirror has created it; if a reader such as Kazoo's Party has created it, and \
                 nothing else uses it, delete it, and restart the mirror; otherwise choose a new path".into()
            }
            (Some(_), None, _) => format!("it is missing, but {dir} exists; delete that, too"),
        };
        Err(self.error(ErrorKind::BadArguments, why))
    }

    /// Creates an empty copy of the source `top`, which only `owner` may read so far, and the mirror's nodes.
    async fn create_copy(&self, top: Option<Stat>, owner: &Acl) -> Result<()> {
        let top = self.check_new_source(top).await?;
        self.check_ancestors(&top).await?;
        // This comes first, because a copy that was created without credentials would block a later start with them.
        if let Some(denial) = self.find_denial(&CopyAcls::new(vec![owner.clone()])).await? {
            return Err(denial);
        }
        let MirrorPaths { copy, dir, state, wait, .. } = &self.paths;
        if let Some(parent) = copy.parent() {
            ensure_path(&self.target, parent).await?;
        }
        let nodes = Multi::new()
            .create(copy, "", CreateOptions::default().with_acl(vec![owner.clone()]))
            .create(dir, "", node_options(owner, Perms::READ))
            .create(state, self.new_record(&top).to_json(), node_options(owner, Perms::READ))
            .create(wait, "", self.for_requests(owner).await?);
        self.target.multi(nodes).await.map(drop).map_err(|err| match err.kind() {
            ErrorKind::NoAuth => self
                .error(err.kind(), "the mirror may not create it; grant it CREATE on the parent"),
            _ => err.at_index(None),
        })
    }

    /// Returns the options for the node `wait`. Only clients with `CREATE` on the copy's parent get it here, so that a
    /// protected ensemble stays protected. They lack `DELETE`, because a deletion confirms a request.
    async fn for_requests(&self, owner: &Acl) -> Result<CreateOptions> {
        let parent = self.paths.copy.parent().unwrap_or_else(ZkPath::root);
        let acl = match self.target.acl(parent).await {
            Err(err) if err.kind() == ErrorKind::NoAuth => Vec::new(),
            found => found?.0,
        };
        let creators = acl.into_iter().filter(|it| it.perms.has(Perms::CREATE) && !it.is_hidden());
        let mut options = node_options(owner, Perms::READ);
        options.acl.extend(creators.map(|entry| Acl { perms: Perms::CREATE, ..entry }));
        Ok(options)
    }

    fn source_name(&self) -> String {
        self.settings.options.source_name.clone().unwrap_or_else(|| self.top().to_string())
    }

    fn new_record(&self, top: &Stat) -> Record {
        let selection = self.settings.options.selection.clone();
        Record::new(SourceId::of(self.top(), top), self.source_name(), selection)
    }

    /// Reads the node `state`, and refuses a copy that was made from another path or with other options.
    async fn read_record(&self) -> Result<Option<(Record, Stat)>> {
        let Some((record, stat)) = Record::read(&self.target, &self.paths).await? else {
            return Ok(None);
        };
        let selection = &self.settings.options.selection;
        let difference = if record.source.path != SourceId::path_of(self.top()) {
            format!("its source is {:?} in its cell, and not {}", record.source.path, self.top())
        } else if record.selection != *selection {
            format!("it has the options ({}), but this mirror has ({selection})", record.selection)
        } else {
            return Ok(Some((record, stat)));
        };
        Err(self.mismatch(&difference))
    }

    /// Returns the error of a mirror that was started with other settings than its copy has.
    fn mismatch(&self, difference: &str) -> Error {
        let state = &self.paths.state;
        let why = format!(
            "{difference}; to change that, stop all its mirrors, delete {state}, and start them again"
        );
        self.error(ErrorKind::Config, why)
    }

    /// Returns why this mirror cannot follow the source `top`.
    ///
    /// It still takes a free lock, to record a stop or to revoke read access. If neither is needed, this fails instead.
    async fn find_obstacle(
        &self,
        record: Option<Record>,
        top: Top,
        owner: &Acl,
    ) -> Result<Option<Error>> {
        let Some(record) = record else {
            let why = format!(
                "the source {} is missing; once it exists, it overwrites the copy",
                self.top()
            );
            return match top? {
                Some(_) => Ok(None),
                None => Err(self.error(ErrorKind::NoNode, why)),
            };
        };
        let obstacle = match top.map(|top| self.reason_to_stop(&record, top.as_ref())) {
            Ok(None) => return self.find_denial(&CopyAcls::new(vec![owner.clone()])).await,
            Ok(Some(why)) => self.stopped(&why),
            Err(denial) => denial,
        };
        // A mistyped cell must neither revoke access to the copy, nor wait to overwrite it when the state is deleted.
        let name = self.source_name();
        if name != record.source_name {
            return Err(
                self.mismatch(&format!("its source is {:?}, and not {name}", record.source_name))
            );
        }
        // If a stop is recorded already, there is no reason to take the lock.
        if record.stopped.is_some() { Err(obstacle) } else { Ok(Some(obstacle)) }
    }

    /// Sets or clears the stop in `record`, for a source whose top node has the stat `top`.
    async fn stop_or_resume(&self, record: &mut Record, top: Option<Stat>) -> Result<()> {
        let mut why = self.reason_to_stop(record, top.as_ref());
        // The original top node is back. If its tree is older than the copy, it may come from a backup. Later writes
        // would hide that by raising its zxids, so the stop is made permanent.
        if why.is_none()
            && record.stopped.is_some()
            && self.progress(record.position).await? != Progress::Reached
        {
            why = Some(format!(
                "the source {} has returned, but its readable nodes were older than the copy",
                self.top()
            ));
            record.stays_stopped = true;
        }
        record.stopped = why;
        Ok(())
    }

    /// Returns whether a node of the source has changed at or after `zxid`. A deletion counts for the parent.
    pub(super) async fn progress(&self, zxid: i64) -> Result<Progress> {
        let excluded = self.settings.scope.excluded.clone();
        let options = ScanOptions { only_stats: true, excluded, ..ScanOptions::default() };
        let mut entries = scan_all(&self.source, vec![self.top().clone()], options);
        let mut progress = Progress::Behind;
        while let Some(entry) = entries.next().await {
            match entry {
                Ok(entry) if last_change(&entry.stat) >= zxid => return Ok(Progress::Reached),
                Ok(_) => {}
                Err(err) if err.kind() == ErrorKind::NoAuth => progress = Progress::Unknown,
                Err(err) => return Err(err),
            }
        }
        Ok(progress)
    }

    fn foreign_copy(&self) -> Error {
        let why = format!(
            "it was created with other credentials; use those, or delete it together with {}",
            self.paths.dir
        );
        self.error(ErrorKind::NoAuth, why)
    }
}

/// Whether the source has reached a zxid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Reached,
    Behind,
    /// Only an unreadable node could show it.
    Unknown,
}

/// Returns the options for a node of `owner` on which all other clients have the permissions `others`.
fn node_options(owner: &Acl, others: Perms) -> CreateOptions {
    CreateOptions::default().with_acl(vec![Acl::world(others), owner.clone()])
}

/// The lock's node. It is read before its deletion, because it may have been deleted and taken by another mirror.
struct HeldLock(OwnedNode);

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.0.confirm_gone();
    }
}

/// The right to write a copy. Dropping it releases the lock.
pub(super) struct Claim {
    _lock: HeldLock,
    /// The transaction that has created the copy.
    pub(super) czxid: i64,
    /// The zxid on the target from which on this holder writes.
    pub(super) since: i64,
    /// The zxid on the target of the last write of earlier holders, or a later one.
    pub(super) handover: i64,
    /// Why the source's top node cannot be copied. The holder may then only revoke access to the copy.
    pub(super) denial: Option<Error>,
    pub(super) acls: CopyAcls,
    /// The data and the version that `state` had after the lock was taken.
    pub(super) record: Record,
    pub(super) version: i32,
}

impl Claim {
    /// Creates the copy if it is missing, and waits for its lock. Calls `on_standby` before it waits.
    pub(super) async fn acquire(trees: &Trees, on_standby: impl Fn()) -> Result<Claim> {
        let mut owner = Acl::creator(Perms::ALL);
        loop {
            match Claim::try_acquire(trees, &owner).await {
                // Servers reject the scheme `auth` from a session without credentials. No other test for credentials
                // works on all versions.
                Err(err) if err.kind() == ErrorKind::InvalidAcl && owner.scheme == "auth" => {
                    if !trees.settings.options.is_insecure {
                        let why = "the target has not authenticated the mirror, so anyone could write the copy; \
                                   give the mirror a password";
                        return Err(trees.error(ErrorKind::NoAuth, why));
                    }
                    owner = Acl::world(Perms::ALL);
                }
                Err(err) if err.kind() == ErrorKind::NodeExists => {
                    stand_by(trees, &on_standby).await?;
                }
                claim => return claim,
            }
        }
    }

    /// Checks both trees, takes the lock, and then writes this mirror's id into the record.
    ///
    /// Fails with `NodeExists` if another mirror holds the lock, or has just created the copy.
    async fn try_acquire(trees: &Trees, owner: &Acl) -> Result<Claim> {
        let Trees { target, paths, .. } = trees;
        // The source comes first, so that a mirror that cannot reach it leaves the lock to others.
        let (mut top, parent_ctime, ()) =
            tokio::try_join!(trees.read_top(), trees.read_parent_ctime(), trees.check_no_chain())?;
        let czxid = loop {
            match trees.find_copy().await? {
                Some(czxid) => break czxid,
                None => trees.create_copy(top.clone()?, owner).await?,
            }
        };
        let record = trees.read_record().await?.map(|(record, _)| record);
        let ctimes = record.as_ref().and_then(|record| record.parent_ctime).zip(parent_ctime);
        let is_parent_replaced = ctimes.is_some_and(|(recorded, now)| recorded != now);
        if top.is_err() && is_parent_replaced {
            // The unreadable node is not the one that was copied, so the source counts as missing, not as private.
            top = Ok(None);
        }
        let obstacle = trees.find_obstacle(record, top.clone(), owner).await?;

        let id = random_id();
        let options = CreateOptions { mode: Mode::Ephemeral, ..node_options(owner, Perms::READ) };
        let options = options.with_id(&*id);
        let holder = Owner::here(&id).to_json();
        let lock = OwnedNode::create(target, &trees.target_session, &paths.lock, holder, &options);
        let (lock, _, created) = lock.await.map_err(|err| match err.kind() {
            ErrorKind::NoAuth => trees.foreign_copy(),
            // A mirror that could not take over must not call itself a standby.
            ErrorKind::NodeExists => obstacle.clone().unwrap_or(err),
            _ => err,
        })?;
        let lock = HeldLock(lock);
        let ((lock_acl, lock_stat), (dir_acl, dir_stat), stored) = tokio::try_join!(
            target.acl(&paths.lock).start(),
            target.acl(&paths.dir).start(),
            trees.read_record()
        )?;
        let acls = CopyAcls::new(lock_acl);
        // A stranger who has prepared these nodes could replace the lock, and so choose the ACL of the copy.
        if !lock_stat.has_acl_version_of(&created)
            || dir_stat.czxid != czxid
            || !acls.is_own(&dir_acl)
        {
            return Err(trees.foreign_copy());
        }

        if target.exists(&paths.wait).await?.is_none() {
            target.create(&paths.wait, "", trees.for_requests(owner).await?).await?;
        }
        let (mut record, old) = match stored {
            Some(stored) => stored,
            None => {
                let record = trees.new_record(&trees.check_new_source(top.clone()?).await?);
                let options = node_options(owner, Perms::READ);
                let (_, stat) = target.create(&paths.state, record.to_json(), options).await?;
                (record, stat)
            }
        };
        record.writer = id;
        record.source_name = trees.source_name();
        if obstacle.is_none() {
            record.parent_ctime = parent_ctime.or(record.parent_ctime);
        }
        if let Ok(top) = top {
            trees.stop_or_resume(&mut record, top).await?;
        }
        // The new version fails all transactions of earlier holders that are still on their way.
        let stat = target.set(&paths.state, record.to_json(), Version::Exact(old.version)).await?;
        match &record.stopped {
            Some(why) => Err(trees.stopped(why)),
            None => Ok(Claim {
                _lock: lock,
                czxid,
                since: stat.mzxid,
                handover: old.mzxid,
                denial: obstacle.filter(|err| err.kind() == ErrorKind::NoAuth),
                acls,
                record,
                version: stat.version,
            }),
        }
    }
}

/// Waits until the lock may be free.
async fn stand_by(trees: &Trees, on_standby: &impl Fn()) -> Result<()> {
    let (lock, released) = trees.target.exists_watch(&trees.paths.lock).await?;
    if lock.is_none() {
        return Ok(());
    }
    on_standby();
    tokio::select! {
        _ = released => {}
        () = sleep(STANDBY_INTERVAL) => {}
    }
    Ok(())
}
