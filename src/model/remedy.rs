//! `Remedy`: the call or setting that a message advises, in the words of the program that shows it.

use std::fmt;
use std::sync::OnceLock;

static WORDING: OnceLock<fn(Remedy<'_>) -> Option<String>> = OnceLock::new();

/// A call or setting that an error or a warning advises.
///
/// It prints as the name of that item of this crate. A program whose users have flags instead can
/// [set its own wording](Self::set_wording).
///
/// ```
/// use zkcells::Remedy;
/// assert_eq!(Remedy::LocalCell.to_string(), "`CellsBuilder::local_cell`");
/// Remedy::set_wording(|remedy| (remedy == Remedy::LocalCell).then(|| "--site".into()));
/// assert_eq!(Remedy::LocalCell.to_string(), "--site");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remedy<'a> {
    /// Accept that a promotion loses writes.
    AcceptLoss,
    /// Add a cell to the configuration.
    AddCell,
    /// Accept servers in read-only mode.
    AllowReadOnly,
    /// Give credentials.
    Authenticate,
    /// Compare the ensembles of this replicated cell.
    CompareReplicas(&'a str),
    /// Name a configuration file.
    ConfigFile,
    /// Create the node at this path.
    CreateNode(&'a str),
    /// Create the node at this path, and its ancestors.
    CreateNodeWithParents(&'a str),
    /// Leave a subtree out of a comparison.
    ExcludePath,
    /// Compute the hash for a `digest` ACL.
    HashPassword,
    /// Compare or copy without ACLs.
    IgnoreAcls,
    /// Compare or copy without sequence counters.
    IgnoreCounters,
    /// Set up this replicated cell, or apply its configuration.
    Init(&'a str),
    /// Choose the layout of a recipe, such as `kazoo`.
    Layout(Option<&'a str>),
    /// Name the local cell.
    LocalCell,
    /// Raise the largest size of a request.
    MaxRequest,
    /// Confirm that no client reaches the old primary.
    OldPrimaryIsOff,
    /// Connect to one ensemble by its address.
    OneEnsemble,
    /// Promote a replica of this cell: the one with this number, or else the best.
    Promote(&'a str, Option<usize>),
    /// Change which nodes this cell replicates.
    Redefine(&'a str),
    /// Remove the ensembles that the configuration of this cell no longer lists.
    RemoveEnsembles(&'a str),
    /// Confirm that removed ensembles were not promoted.
    RemovedAreOff,
    /// Make the replicas of this cell equal to its primary.
    RepairReplicas(&'a str),
    /// Run a replicator for this cell.
    Replicate(&'a str),
    /// Show the state of the ensembles of this cell.
    ReplicationStatus(&'a str),
    /// Use a semaphore instead of a lock.
    Semaphore,
    /// Overwrite an ensemble of this cell with the tree of the primary.
    TakeOver(&'a str),
    /// Connect with TLS.
    Tls,
    /// Give the password of the trust store.
    TlsCaPassword,
    /// Give the password of the key.
    TlsPassword,
    /// Name the host that certificates are for.
    TlsServerName,
    /// Write a node once.
    WriteNode,
}

impl Remedy<'_> {
    /// Sets how all messages of this process name remedies. Where `wording` returns `None`, they name this crate's item.
    ///
    /// Call it at the start of `main`, because earlier messages keep their text. Only the first call has an effect.
    pub fn set_wording(wording: fn(Remedy<'_>) -> Option<String>) {
        WORDING.get_or_init(|| wording);
    }
}

impl fmt::Display for Remedy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The wording is the process's, not a connection's, because messages end up in the text of other
        // messages, in logs and in reports.
        if let Some(text) = WORDING.get().and_then(|wording| wording(*self)) {
            return f.write_str(&text);
        }
        let text = match self {
            Remedy::AcceptLoss => "`Promotion::accept_loss`",
            Remedy::AddCell => "`CellsBuilder::cell`",
            Remedy::AllowReadOnly => "`SessionOptions::with_read_only_allowed`",
            Remedy::Authenticate => "`SessionOptions::with_auth`",
            Remedy::CompareReplicas(_) => "`GlobalConn::diff`",
            Remedy::ConfigFile => "`CellsBuilder::config_file`",
            Remedy::CreateNode(path) => &format!("`ConnExt::create` on {path}"),
            Remedy::CreateNodeWithParents(path) => &format!("`tree::ensure_path` on {path}"),
            Remedy::ExcludePath => "`Scope::excluded`",
            Remedy::HashPassword => "`Acl::digest`",
            Remedy::IgnoreAcls => "`Aspects::acl = false`",
            Remedy::IgnoreCounters => "`Aspects::counters = false`",
            Remedy::Init(_) => "`GlobalConn::init`",
            Remedy::Layout(None) => "`with_layout`",
            Remedy::Layout(Some(layout)) => &format!("`with_layout` for {layout}"),
            Remedy::LocalCell => "`CellsBuilder::local_cell`",
            Remedy::MaxRequest => "`CellsBuilder::max_request`",
            Remedy::OldPrimaryIsOff => "`Promotion::old_primary_is_off`",
            Remedy::OneEnsemble => "`ZkConn`",
            Remedy::Promote(_, None) => "`GlobalConn::promote`",
            Remedy::Promote(_, Some(number)) => {
                &format!("`GlobalConn::promote` with ensemble {number}")
            }
            Remedy::Redefine(_) => "`GlobalConn::init_with` (set `Setup::redefine`)",
            Remedy::RemoveEnsembles(_) => "`GlobalConn::init_with` (set `Setup::removed_are_off`)",
            Remedy::RemovedAreOff => "`Setup::removed_are_off`",
            Remedy::RepairReplicas(_) => "`GlobalConn::repair`",
            Remedy::Replicate(_) => "a `GlobalConn` with `Replicate::Preferred`",
            Remedy::ReplicationStatus(_) => "`GlobalConn::status`",
            Remedy::Semaphore => "`Semaphore`",
            Remedy::TakeOver(_) => "`GlobalConn::init_with(Existing::Overwrite)`",
            Remedy::Tls => "`SessionOptions::with_tls`",
            Remedy::TlsCaPassword => "`Tls::ca_password`",
            Remedy::TlsPassword => "`Tls::password`",
            Remedy::TlsServerName => "`Tls::server_name`",
            Remedy::WriteNode => "`ConnExt::set`",
        };
        f.write_str(text)
    }
}
