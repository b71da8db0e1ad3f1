//! `NewAcls`: chooses the ACL of a new node that has none, so that it is no more open than its parent.
//!
//! ZooKeeper inherits no ACL. So the first of these applies:
//!
//! 1. The ACL that the user has stated.
//! 2. The `acl` of the cell's configuration. The [access rule](crate::access) may refuse it.
//! 3. The ACL of the nearest existing or planned parent, if that denies unauthenticated clients `READ` or `CREATE`. For a client
//!    that has authenticated, also if it denies them `WRITE`.
//! 4. The open ACL.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures::future::try_join_all;
use futures::stream::{self, StreamExt as _};
use zkcells::internal::tree::{check_new_levels, parent_options};
use zkcells::internal::{CellConfig, Namespace};
use zkcells::{
    Acl, Auth, CellName, Cells, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Identity,
    Perms, Result, ZkPath,
};

use crate::access::{is_shared, judge_default};
use crate::caller::Caller;
use crate::openness::{is_for, public_access, reveals};
use crate::rollout::{Edit, Edits, Plan, key_of};
use crate::trees::cell_at;

/// How many ACLs of parents are read at the same time.
const MAX_CONCURRENT_READS: usize = 1000;

/// The advice in each refusal.
pub const ADVICE: &str = "state an ACL with --acl";

/// The replies to reads of ACLs, by path.
pub type ParentAcls = HashMap<ZkPath, Result<Vec<Acl>>>;

/// The credentials that a command names for all cells.
pub(crate) struct NamedCredentials {
    pub(crate) auth: Vec<Auth>,
    pub(crate) has_certificate: bool,
}

/// The rule for the new nodes of one connection.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{Acl, Cells, ConnExt, CreateOptions, MetaConn, Perms};
/// use zkcells_change::new_acls::NewAcls;
/// let cells = Cells::builder().cell("nyc", "memory:").build()?;
/// let conn = MetaConn::new(cells.clone());
/// let private = vec![Acl::new(Perms::ALL, "ip", "127.0.0.1")];
/// conn.create("/zk/nyc/vault", "", CreateOptions::default().with_acl(private.clone())).await?;
/// assert_eq!(NewAcls::new(cells, zkcells::internal::Namespace::Cells).below(&conn, &"/zk/nyc/vault".parse()?).await?, private);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewAcls {
    /// The ACL that the user has stated. Default: empty, for none.
    pub stated: Vec<Acl>,
    /// The credentials of the connection. Default: `None`, for those of each cell.
    pub credentials: Option<Vec<Auth>>,
    /// ACLs that were read ahead, to save a round trip.
    pub known: ParentAcls,
    cells: Cells,
    namespace: Namespace,
}

impl NewAcls {
    /// Returns the rule for a connection to `cells`, whose paths are in `namespace`.
    pub fn new(cells: Cells, namespace: Namespace) -> Self {
        NewAcls { stated: Vec::new(), credentials: None, known: HashMap::new(), cells, namespace }
    }

    /// Returns how the paths of the connection are laid out.
    pub fn namespace(&self) -> Namespace {
        self.namespace
    }

    /// Returns the ACL that the configuration gives to new nodes in the cell of `path`.
    pub(crate) fn configured(&self, path: &ZkPath) -> Option<Vec<Acl>> {
        self.cell_of(path)?.acl
    }

    /// Whether a new node at `path` depends on its parent, because no ACL is stated or configured.
    pub fn may_inherit(&self, path: &ZkPath) -> bool {
        self.stated.is_empty() && self.cell_of(path).is_none_or(|cell| cell.acl.is_none())
    }

    /// Returns the ACL for new nodes below `dir`, which may be missing. It is empty for the cell's default.
    ///
    /// # Errors
    ///
    /// `NoAuth` if this client cannot read the parent's ACL, or may not create there. `InvalidAcl` if that ACL hides
    /// the hash of another user, or would lock this client out. `Cancelled` if the cell's default gives other clients
    /// access that the parent denies. Also the errors of a cell that is unavailable.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn below(&self, conn: &dyn Conn, dir: &ZkPath) -> Result<Vec<Acl>> {
        let default = self.configured(dir);
        if !self.stated.is_empty() || !self.may_admit_others(dir, default.as_deref())? {
            return Ok(self.stated.clone());
        }
        check_new_levels(conn, dir).await?;
        let ancestors = std::iter::successors(Some(dir.clone()), ZkPath::parent);
        let ancestors = ancestors.filter(|path| self.is_in_cell(path)).collect();
        let known = read_parent_acls(conn, ancestors).await;
        // Whoever creates the directory of a lock or a queue must be able to delete its children.
        let is_new = known.get(dir).is_some_and(Result::is_err);
        let needed = if is_new { Perms::DELETE } else { Perms::NONE };
        let mut parents =
            Parents { rule: self, conn, planned: HashMap::new(), known, identities: None, needed };
        let Some(default) = default else { return parents.acl_below(dir, dir).await };
        let parent = match parents.nearest_acl(dir).await {
            Ok(acl) if acl.is_empty() || (is_new && is_shared(&acl)) => return Ok(Vec::new()),
            Err(err) if err.kind() == ErrorKind::NoAuth => Vec::new(),
            acl => acl?,
        };
        match judge_default(&mut Caller::new(self, conn, dir), dir, &default, &parent).await? {
            Some(exposure) => Err(exposure.error(ADVICE)),
            None => Ok(Vec::new()),
        }
    }

    /// Whether a new node at `path` can be too open for its parent, if its cell has this `default` ACL.
    fn may_admit_others(&self, path: &ZkPath, default: Option<&[Acl]>) -> Result<bool> {
        let has = |scheme| default.is_none_or(|acl| acl.iter().any(|entry| entry.scheme == scheme));
        Ok(has("world") || has("ip") || (has("auth") && self.named_credentials(path)?.is_some()))
    }

    /// Returns the credentials that the command names, if the cell of `path` adds its own to them.
    pub(crate) fn named_credentials(&self, path: &ZkPath) -> Result<Option<NamedCredentials>> {
        let Some(cell) = self.cell_of(path).filter(|_| self.cells.has_common_credentials()) else {
            return Ok(None);
        };
        // A cell without settings of its own shows the options for all cells.
        let bare = self.cells.settings().config_json(r#"{"bare": "memory:"}"#).local_cell("bare");
        let bare = bare.build()?.cell(&CellName::local())?;
        let has_certificate =
            |cell: &CellConfig| cell.tls.as_ref().is_some_and(|tls| tls.cert.is_some());
        let adds_own = cell.auth != bare.auth || has_certificate(&cell) != has_certificate(&bare);
        let named = NamedCredentials { has_certificate: has_certificate(&bare), auth: bare.auth };
        Ok((adds_own && !named.auth.is_empty()).then_some(named))
    }

    /// Returns what limits the missing parents of copies, of which `top` is the highest.
    ///
    /// Nothing does if the stated or configured ACL lets strangers create nodes, because the ACL of a copy is no more open.
    ///
    /// # Errors
    ///
    /// Those of reading the ACL of the parent of `top`. An unreadable ACL counts as private.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn above(&self, conn: &dyn Conn, top: &ZkPath) -> Result<AnonymousPerms> {
        let stated = Some(self.stated.clone()).filter(|acl| !acl.is_empty());
        let default = stated.or_else(|| self.configured(top));
        let is_open = default.is_some_and(|acl| permissions(&acl, &[]).has(Perms::CREATE));
        let Some(parent) = top.parent().filter(|parent| !is_open && self.is_in_cell(parent)) else {
            return Ok(AnonymousPerms::default());
        };
        match conn.acl(parent).await {
            Ok((acl, _)) => Ok(AnonymousPerms(permissions(&acl, &[]))),
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(AnonymousPerms(Perms::NONE)),
            Err(err) if is_missing(&err) => Ok(AnonymousPerms::default()),
            Err(err) => Err(err),
        }
    }

    /// Gives each create of `plan` that has no ACL the one that applies.
    ///
    /// # Errors
    ///
    /// The errors of [`below`](Self::below), and of [`Edits`]. `InvalidAcl` if a stated ACL lets no client create the
    /// planned children.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn apply(&self, conn: &dyn Conn, plan: &mut Plan) -> Result<()> {
        let cells = plan.edits_mut().filter(|edits| edits.has_create_without_acl());
        let cells: Vec<_> = cells.map(|edits| self.apply_to_cell(conn, edits)).collect();
        try_join_all(cells).await.map(drop)
    }

    /// Checks that `plan` writes to no existing node that shows its data to more clients than the stated ACL does.
    ///
    /// Nodes whose ACL the plan replaces or lacks are not checked. Nor is a transaction, whose user has said of each node
    /// whether it is new.
    ///
    /// # Errors
    ///
    /// `InvalidAcl` for such a node. Also the errors of [`Edits`], and of a cell that is unavailable.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn check_existing(&self, conn: &dyn Conn, plan: &Plan) -> Result<()> {
        let cells = plan.cells().iter().filter(|_| !self.stated.is_empty() && !plan.is_atomic());
        let checks: Vec<_> = cells.map(|cell| self.check_cell(conn, &cell.edits)).collect();
        try_join_all(checks).await.map(drop)
    }

    async fn check_cell(&self, conn: &dyn Conn, edits: &Edits) -> Result<()> {
        let mut with_new_acl = HashSet::new();
        for edit in edits.without_creates() {
            if let Edit::SetAcl { before, .. } = edit? {
                with_new_acl.insert(key_of(&before.path));
            }
        }
        let creators = self.stated.iter().filter(|entry| entry.scheme == "auth");
        let of_creator = creators.fold(Perms::NONE, |perms, entry| perms | entry.perms);
        let mut identities = None;
        for edit in edits.without_creates() {
            let Edit::Set { before, .. } = edit? else { continue };
            if with_new_acl.contains(&key_of(&before.path)) || !reveals(&before.acl, &self.stated) {
                continue;
            }
            let own = match &identities {
                Some(own) => own,
                None => identities.insert(self.identities(conn, &before.path).await?),
            };
            // The entry `auth` stands for the authenticated identities of this client.
            let is_own =
                |entry: &&Acl| entry.scheme != "ip" && own.iter().any(|it| is_for(entry, it));
            let resolved = before
                .acl
                .iter()
                .filter(is_own)
                .map(|it| Acl::new(of_creator, &*it.scheme, &*it.id));
            let stated: Vec<Acl> = self.stated.iter().cloned().chain(resolved).collect();
            if reveals(&before.acl, &stated) {
                let why = "it exists, and has more readers than --acl allows; \
                           restrict it with zk acl set, or omit --acl";
                return Err(Error::new("", before.path, ErrorKind::InvalidAcl).with_detail(why));
            }
        }
        Ok(())
    }

    async fn apply_to_cell(&self, conn: &dyn Conn, edits: &mut Edits) -> Result<()> {
        let survey = Survey::of(edits)?;
        if !self.stated.is_empty() {
            return edits.fill_acls(|path| self.stated_for(path, &survey.parents));
        }
        let mut wanted = survey.first_children;
        wanted.retain(|parent, child| self.is_in_cell(parent) && self.may_inherit(child));
        let is_unread = |it: &&ZkPath| {
            !survey.planned.contains_key(&key_of(it)) && !self.known.contains_key(*it)
        };
        let unread = wanted.keys().filter(is_unread).cloned().collect();
        let known = read_parent_acls(conn, unread).await;
        let mut parents = Parents {
            rule: self,
            conn,
            planned: survey.planned,
            known,
            identities: None,
            needed: Perms::NONE,
        };
        let mut inherited = HashMap::new();
        for (parent, child) in wanted {
            let acl = parents.acl_below(&parent, &child).await?;
            inherited.extend((!acl.is_empty()).then_some((parent, acl)));
        }
        if inherited.is_empty() {
            return Ok(());
        }
        let acl_of = |path: &ZkPath| inherited.get(&path.parent()?);
        edits.fill_acls(|path| Ok(acl_of(path).cloned().unwrap_or_default()))
    }

    /// Returns the stated ACL for `path`. The keys of the nodes that get children are in `parents`.
    fn stated_for(&self, path: &ZkPath, parents: &HashSet<u64>) -> Result<Vec<Acl>> {
        if !parents.contains(&key_of(path)) {
            return Ok(self.stated.clone());
        }
        let acl =
            parent_options(path, &CreateOptions::default().with_acl(self.stated.clone()))?.acl;
        // An open node must not open its parents in a cell whose default ACL is stricter.
        let has_default = self.cell_of(path).is_some_and(|cell| cell.acl.is_some());
        Ok(if has_default && acl == Acl::open() { Vec::new() } else { acl })
    }

    pub(crate) fn is_in_cell(&self, path: &ZkPath) -> bool {
        self.namespace.place(path).cell().is_some()
    }

    fn cell_of(&self, path: &ZkPath) -> Option<CellConfig> {
        self.cells.cell(&cell_at(self.namespace, path).ok()?).ok()
    }

    /// Returns the users and passwords with which this client authenticates at `path`, each with its scheme.
    pub(crate) fn logins(&self, path: &ZkPath) -> Vec<(Identity, String)> {
        let credentials = self.credentials.clone().or_else(|| Some(self.cell_of(path)?.auth));
        let login = |auth: &Auth| {
            let (user, password) = auth.secret.expose().split_once(':')?;
            Some((Identity::new(&*auth.scheme, user), password.to_owned()))
        };
        credentials.iter().flatten().filter_map(login).collect()
    }

    /// Returns who this client is in the cell of `path`.
    pub(crate) async fn identities(&self, conn: &dyn Conn, path: &ZkPath) -> Result<Vec<Identity>> {
        match conn.who_am_i(path).await {
            // Servers before ZooKeeper 3.7 do not report them.
            Err(err) if err.kind() == ErrorKind::Unsupported => {
                Ok(self.logins(path).into_iter().map(|(identity, _)| identity).collect())
            }
            identities => identities,
        }
    }
}

/// Reads the ACLs of `paths`, for [`NewAcls::known`].
pub async fn read_parent_acls(conn: &dyn Conn, paths: BTreeSet<ZkPath>) -> ParentAcls {
    let read = |path: ZkPath| async move {
        let acl = conn.acl(&path).await.map(|(acl, _)| acl);
        (path, acl)
    };
    let reads: Vec<_> = paths.into_iter().map(read).collect();
    stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).collect().await
}

/// What the node above the missing parents of copies allows unauthenticated clients. The default allows everything.
#[derive(Clone, Copy, Debug)]
pub struct AnonymousPerms(Perms);

impl Default for AnonymousPerms {
    fn default() -> Self {
        AnonymousPerms(Perms::ALL)
    }
}

impl AnonymousPerms {
    /// Returns the ACL from which the missing parents of a `copy` get theirs.
    ///
    /// It is empty if strangers would gain `READ` or `CREATE` by that, so that [`NewAcls::apply`] chooses one.
    pub fn model(self, copy: &[Acl]) -> &[Acl] {
        let of_strangers = permissions(copy, &[]);
        let is_writable = of_strangers & (Perms::WRITE | Perms::CREATE) != Perms::NONE;
        // Whoever may write a node may create in its missing parents.
        let gained =
            of_strangers & Perms::READ | if is_writable { Perms::CREATE } else { Perms::NONE };
        if self.0.has(gained) { copy } else { &[] }
    }
}

/// What the edits of one cell say about parents.
#[derive(Default)]
struct Survey {
    /// The last ACL that the edits give each node, by the key of its path. It is empty if a create has none.
    planned: HashMap<u64, Arc<[Acl]>>,
    /// The keys of the nodes that get children.
    parents: HashSet<u64>,
    /// The parents of the creates without an ACL, each with the first of these children.
    first_children: BTreeMap<ZkPath, ZkPath>,
}

impl Survey {
    fn of(edits: &Edits) -> Result<Survey> {
        let mut survey = Survey::default();
        let mut last_acl: Arc<[Acl]> = Arc::default();
        for edit in edits.iter() {
            let edit = edit?;
            let path = edit.path();
            let acl = match (&edit, edit.new_acl()) {
                (Edit::SetAcl { acl, .. }, _) => &acl[..],
                (_, Some(acl)) => acl,
                _ => continue,
            };
            // Neighbours usually have the same ACL.
            if *last_acl != *acl {
                last_acl = acl.into();
            }
            survey.planned.insert(key_of(path), last_acl.clone());
            let Some(parent) = path.parent().filter(|_| edit.new_acl().is_some()) else { continue };
            survey.parents.insert(key_of(&parent));
            if acl.is_empty() {
                survey.first_children.entry(parent).or_insert_with(|| path.clone());
            }
        }
        Ok(survey)
    }
}

/// The search for the nearest parents in one cell.
struct Parents<'a> {
    rule: &'a NewAcls,
    conn: &'a dyn Conn,
    planned: HashMap<u64, Arc<[Acl]>>,
    known: ParentAcls,
    /// Who this client is, once that was needed.
    identities: Option<Vec<Identity>>,
    /// What an inherited ACL must always allow this client.
    needed: Perms,
}

impl Parents<'_> {
    /// Returns the ACL that `child` inherits from `dir` or its nearest ancestor; empty if strangers may use that.
    async fn acl_below(&mut self, dir: &ZkPath, child: &ZkPath) -> Result<Vec<Acl>> {
        let refusal =
            |kind, why: &str| Error::new("", child, kind).with_detail(format!("{why} {ADVICE}"));
        let acl = match self.nearest_acl(dir).await {
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                let why = "its parent is private, and its ACL cannot be read to inherit it; authenticate, or";
                return Err(refusal(ErrorKind::NoAuth, why));
            }
            acl => acl?,
        };
        // Otherwise each node of a deep new tree would search all its ancestors again.
        if let Some(planned) = self.planned.get_mut(&key_of(dir)) {
            *planned = acl.as_slice().into();
        }
        let is_shared = is_shared(&acl);
        if acl.is_empty() || (is_shared && public_access(&acl).has(Perms::WRITE)) {
            return Ok(Vec::new());
        }
        let logins = self.rule.logins(child);
        let is_recipe_directory = self.needed.has(Perms::DELETE);
        let identities = self.identities(dir).await?;
        // The root of a cell that was rebuilt from a backup can have such an ACL. An unauthenticated client could not write a node with it.
        // In the new directory of a recipe, unauthenticated clients could join, and perhaps never leave.
        let is_anonymous = identities.iter().all(|it| it.scheme == "ip");
        if is_shared && (is_anonymous || is_recipe_directory) {
            return Ok(Vec::new());
        }
        let is_superuser = identities.iter().any(|it| it.scheme == "super");
        let own = if is_superuser { Perms::ALL } else { permissions(&acl, identities) };
        if !own.has(Perms::CREATE) && !self.planned.contains_key(&key_of(dir)) {
            let why =
                "the ACL of its parent does not list this client as a creator; authenticate, or";
            return Err(refusal(ErrorKind::NoAuth, why));
        }
        if !own.has(self.needed) || !(own.has(Perms::ADMIN) || own.has(Perms::READ | Perms::WRITE))
        {
            let why = "it would inherit the ACL of its parent, which locks you out;";
            return Err(refusal(ErrorKind::InvalidAcl, why));
        }
        let why = "it would inherit the ACL of its parent, but servers hide a hash in it that is not yours; \
                   authenticate as an administrator of the parent, or";
        rebuilt(&acl, &logins).ok_or_else(|| refusal(ErrorKind::InvalidAcl, why))
    }

    /// Returns the ACL of the nearest node at or above `dir` that has one; empty if the cell has none.
    async fn nearest_acl(&mut self, dir: &ZkPath) -> Result<Vec<Acl>> {
        let ancestors = std::iter::successors(Some(dir.clone()), ZkPath::parent);
        for path in ancestors.take_while(|path| self.rule.is_in_cell(path)) {
            let known = self.known.get(&path).or(self.rule.known.get(&path));
            let read = match (self.planned.get(&key_of(&path)), known) {
                (Some(acl), _) if acl.is_empty() => continue,
                (Some(acl), _) => Ok(acl.to_vec()),
                (None, Some(read)) => read.clone(),
                (None, None) => self.conn.acl(&path).await.map(|(acl, _)| acl),
            };
            self.known.insert(path, read.clone());
            match read {
                Err(err) if is_missing(&err) => {}
                read => return read,
            }
        }
        Ok(Vec::new())
    }

    async fn identities(&mut self, path: &ZkPath) -> Result<&[Identity]> {
        if self.identities.is_none() {
            self.identities = Some(self.rule.identities(self.conn, path).await?);
        }
        Ok(self.identities.as_deref().unwrap_or_default())
    }
}

pub(crate) fn is_missing(err: &Error) -> bool {
    matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoCellRoot)
}

/// Returns `acl` with its hidden hashes computed from `logins`, unless a password is missing.
fn rebuilt(acl: &[Acl], logins: &[(Identity, String)]) -> Option<Vec<Acl>> {
    let rebuild = |entry: &Acl| {
        if !entry.is_hidden() {
            return Some(entry.clone());
        }
        let (identity, password) = logins.iter().find(|(identity, _)| is_for(entry, identity))?;
        // While a password is being changed, two entries name the user, and either may have its hash.
        let is_only = acl.iter().filter(|other| is_for(other, identity)).count() == 1;
        is_only.then(|| Acl::digest(entry.perms, &identity.user, password))
    };
    acl.iter().map(rebuild).collect()
}

/// Returns what `acl` allows a client with these `identities`.
fn permissions(acl: &[Acl], identities: &[Identity]) -> Perms {
    let applies = |entry: &&Acl| match &*entry.scheme {
        "world" => true,
        // Only a planned ACL has this entry, which stands for its creator.
        "auth" => !identities.is_empty(),
        _ => identities.iter().any(|identity| is_for(entry, identity)),
    };
    acl.iter().filter(applies).fold(Perms::NONE, |perms, entry| perms | entry.perms)
}
