//! The form in which serde stores an `Edit`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zkcells::tree::Entry;
use zkcells::{
    Acl, CreateOptions, Error, ErrorKind, Mode, MultiOp, Perms, Result, Stat, Version, ZkPath, null,
};

use super::Edit;
use super::plan::OPERATION;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StoredEdit {
    Create(StoredNode),
    Set {
        before: StoredNode,
        data: StoredData,
    },
    SetAcl {
        before: StoredNode,
        acl: StoredAcl,
    },
    Delete(StoredNode),
    RaiseCounter {
        path: String,
        to: u32,
        by: u32,
    },
    RaiseVersion(StoredNode),
    BlindCreate {
        node: StoredNode,
        is_sequential: bool,
    },
    BlindSet {
        path: String,
        data: StoredData,
        version: Option<i32>,
    },
    BlindDelete {
        path: String,
        version: Option<i32>,
    },
    Check {
        path: String,
        version: Option<i32>,
    },
    DeleteAll {
        path: String,
        nodes: usize,
    },
    /// An operation that a later library adds. Serializing it fails, so that no plan is stored without it.
    #[serde(skip)]
    Unknown,
}

/// Base64, or `None` for null data.
type StoredData = Option<String>;
/// The scheme, the id and the permission bits of each entry.
type StoredAcl = Vec<(String, String, u32)>;

#[derive(Serialize, Deserialize)]
pub(super) struct StoredNode {
    path: String,
    data: StoredData,
    acl: StoredAcl,
    #[serde(default, skip_serializing_if = "is_default")]
    czxid: i64,
    #[serde(default, skip_serializing_if = "is_default")]
    ctime: i64,
    #[serde(default, skip_serializing_if = "is_default")]
    version: i32,
    #[serde(default, skip_serializing_if = "is_default")]
    cversion: i32,
    #[serde(default, skip_serializing_if = "is_default")]
    aversion: i32,
    #[serde(default, skip_serializing_if = "is_default")]
    children: i32,
    #[serde(default, skip_serializing_if = "is_default")]
    owner: i64,
    #[serde(default, skip_serializing_if = "is_default")]
    container: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ttl: Option<Duration>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn store_data(data: Bytes) -> StoredData {
    null::to_option(data).map(|data| STANDARD.encode(data))
}

fn load_data(data: StoredData) -> Result<Bytes> {
    let Some(text) = data else { return Ok(null::data()) };
    let damaged = |err| Error::new(OPERATION, "", ErrorKind::BadData).with_cause(err);
    STANDARD.decode(text).map(Bytes::from).map_err(damaged)
}

fn store_acl(acl: Vec<Acl>) -> StoredAcl {
    acl.into_iter().map(|entry| (entry.scheme, entry.id, entry.perms.bits())).collect()
}

fn load_acl(acl: StoredAcl) -> Vec<Acl> {
    acl.into_iter().map(|(scheme, id, bits)| Acl::new(Perms::from_bits(bits), scheme, id)).collect()
}

fn store_node(node: Entry) -> StoredNode {
    StoredNode {
        path: node.path.to_string(),
        data: store_data(node.data),
        acl: store_acl(node.acl),
        czxid: node.stat.czxid,
        ctime: node.stat.ctime,
        version: node.stat.version,
        cversion: node.stat.cversion,
        aversion: node.stat.aversion,
        children: node.stat.num_children,
        owner: node.stat.ephemeral_owner,
        container: node.mode == Some(Mode::Container),
        ttl: node.mode.and_then(Mode::ttl),
    }
}

fn load_node(node: StoredNode) -> Result<Entry> {
    let stat = Stat {
        czxid: node.czxid,
        ctime: node.ctime,
        version: node.version,
        cversion: node.cversion,
        aversion: node.aversion,
        num_children: node.children,
        ephemeral_owner: node.owner,
        ..Stat::default()
    };
    let mode = node.ttl.map(Mode::Ttl).or(node.container.then_some(Mode::Container));
    let entry = Entry::new(ZkPath::sequence_prefix(node.path)?, load_data(node.data)?, stat);
    Ok(entry.with_acl(load_acl(node.acl)).with_mode(mode))
}

fn store_version(version: Version) -> Option<i32> {
    if let Version::Exact(version) = version { Some(version) } else { None }
}

fn load_version(version: Option<i32>) -> Version {
    version.map_or(Version::Any, Version::Exact)
}

fn store_op(op: MultiOp) -> StoredEdit {
    match op {
        MultiOp::Create { path, data, options, .. } => {
            let node = Entry::new(path, data, Stat::default());
            let node = store_node(node.with_acl(options.acl).with_mode(Some(options.mode)));
            StoredEdit::BlindCreate { node, is_sequential: options.mode.is_sequential() }
        }
        MultiOp::Set { path, data, version, .. } => StoredEdit::BlindSet {
            path: path.to_string(),
            data: store_data(data),
            version: store_version(version),
        },
        MultiOp::Delete { path, version, .. } => {
            StoredEdit::BlindDelete { path: path.to_string(), version: store_version(version) }
        }
        MultiOp::Check { path, version, .. } => {
            StoredEdit::Check { path: path.to_string(), version: store_version(version) }
        }
        _ => StoredEdit::Unknown,
    }
}

fn load_create(node: StoredNode, is_sequential: bool) -> Result<MultiOp> {
    let Entry { path, data, acl, mode, .. } = load_node(node)?;
    let mode = match mode {
        Some(Mode::Ttl(ttl)) if is_sequential => Mode::TtlSequential(ttl),
        _ if is_sequential => Mode::PersistentSequential,
        mode => mode.unwrap_or_default(),
    };
    Ok(MultiOp::create(path, data, CreateOptions::from(mode).with_acl(acl)))
}

impl From<Edit> for StoredEdit {
    fn from(edit: Edit) -> Self {
        match edit {
            Edit::Create(node) => Self::Create(store_node(node)),
            Edit::Set { before, data } => {
                Self::Set { before: store_node(before), data: store_data(data) }
            }
            Edit::SetAcl { before, acl } => {
                Self::SetAcl { before: store_node(before), acl: store_acl(acl) }
            }
            Edit::Delete(node) => Self::Delete(store_node(node)),
            Edit::RaiseCounter { path, to, by } => {
                Self::RaiseCounter { path: path.to_string(), to, by }
            }
            Edit::RaiseVersion(node) => Self::RaiseVersion(store_node(node)),
            Edit::Blind(op) => store_op(op),
            Edit::DeleteAll { path, nodes, .. } => {
                Self::DeleteAll { path: path.to_string(), nodes }
            }
        }
    }
}

impl TryFrom<StoredEdit> for Edit {
    type Error = Error;

    fn try_from(edit: StoredEdit) -> Result<Self> {
        Ok(match edit {
            StoredEdit::Create(node) => Self::Create(load_node(node)?),
            StoredEdit::Set { before, data } => {
                Self::Set { before: load_node(before)?, data: load_data(data)? }
            }
            StoredEdit::SetAcl { before, acl } => {
                Self::SetAcl { before: load_node(before)?, acl: load_acl(acl) }
            }
            StoredEdit::Delete(node) => Self::Delete(load_node(node)?),
            StoredEdit::RaiseCounter { path, to, by } => {
                Self::RaiseCounter { path: ZkPath::new(path)?, to, by }
            }
            StoredEdit::RaiseVersion(node) => Self::RaiseVersion(load_node(node)?),
            StoredEdit::BlindCreate { node, is_sequential } => {
                Self::Blind(load_create(node, is_sequential)?)
            }
            StoredEdit::BlindSet { path, data, version } => Self::Blind(MultiOp::set(
                ZkPath::new(path)?,
                load_data(data)?,
                load_version(version),
            )),
            StoredEdit::BlindDelete { path, version } => {
                Self::Blind(MultiOp::delete(ZkPath::new(path)?, load_version(version)))
            }
            StoredEdit::Check { path, version } => {
                Self::Blind(MultiOp::check(ZkPath::new(path)?, load_version(version)))
            }
            StoredEdit::DeleteAll { path, nodes } => {
                Self::DeleteAll { path: ZkPath::new(path)?, nodes, listed: Default::default() }
            }
            StoredEdit::Unknown => return Err(ErrorKind::Unsupported.into()),
        })
    }
}
