//! The bodies of requests in ZooKeeper's wire protocol, one variant per operation.

use bytes::Bytes;

use super::code::OpCode;
use super::error::WireError;
use super::jute::Hidden;
use super::multi::MultiRequest;
use super::records::{Acl, records};

records! {
    /// One operation with its arguments. The variants match [`OpCode`].
    pub enum Request {
        /// Creates a node; returns its path.
        Create {
            /// The path.
            path: String,
            /// The data. Null differs from empty.
            data: Option<Bytes>,
            /// The ACL.
            acl: Option<Vec<Acl>>,
            /// 0 persistent, 1 ephemeral, 2 persistent sequential, 3 ephemeral sequential,
            /// 4 container, 5 with a TTL, 6 sequential with a TTL.
            flags: i32,
        },
        /// Deletes a node.
        Delete {
            /// The path.
            path: String,
            /// The expected version; -1 for any.
            version: i32,
        },
        /// Reads the stat of a node.
        Exists {
            /// The path.
            path: String,
            /// Whether to leave a watch.
            watch: bool,
        },
        /// Reads data and stat of a node.
        GetData {
            /// The path.
            path: String,
            /// Whether to leave a watch.
            watch: bool,
        },
        /// Sets the data of a node.
        SetData {
            /// The path.
            path: String,
            /// The new data.
            data: Option<Bytes>,
            /// The expected version; -1 for any.
            version: i32,
        },
        /// Reads the ACL of a node.
        GetAcl {
            /// The path.
            path: String,
        },
        /// Sets the ACL of a node.
        SetAcl {
            /// The path.
            path: String,
            /// The new ACL.
            acl: Option<Vec<Acl>>,
            /// The expected ACL version; -1 for any.
            version: i32,
        },
        /// Lists the children of a node.
        GetChildren {
            /// The path.
            path: String,
            /// Whether to leave a watch.
            watch: bool,
        },
        /// Makes the server catch up with the leader.
        Sync {
            /// Any path.
            path: String,
        },
        /// Keeps the session alive.
        Ping {},
        /// Lists the children of a node, with its stat.
        GetChildren2 {
            /// The path.
            path: String,
            /// Whether to leave a watch.
            watch: bool,
        },
        /// Checks the version of a node. Clients only send it in a multi.
        Check {
            /// The path.
            path: String,
            /// The expected version; -1 for any.
            version: i32,
        },
        /// Applies several writes or none.
        Multi {
            /// The operations.
            ops: MultiRequest,
        },
        /// Creates a node; returns its path and stat.
        Create2 {
            /// The path.
            path: String,
            /// The data.
            data: Option<Bytes>,
            /// The ACL.
            acl: Option<Vec<Acl>>,
            /// Like `flags` of `Create`.
            flags: i32,
        },
        /// Changes the members of the ensemble.
        Reconfig {
            /// New members.
            joining: Option<String>,
            /// Members to remove.
            leaving: Option<String>,
            /// All members, instead of the two lists above.
            members: Option<String>,
            /// The expected version of the configuration; -1 for any.
            config: i64,
        },
        /// Checks whether a watch exists.
        CheckWatches {
            /// The path.
            path: String,
            /// 1 children, 2 data, 3 any; newer servers also know 4 persistent, and 5 persistent
            /// and recursive.
            kind: i32,
        },
        /// Removes a watch.
        RemoveWatches {
            /// The path.
            path: String,
            /// Like in `CheckWatches`.
            kind: i32,
        },
        /// Creates a container node.
        CreateContainer {
            /// The path.
            path: String,
            /// The data.
            data: Option<Bytes>,
            /// The ACL.
            acl: Option<Vec<Acl>>,
            /// Like `flags` of `Create`.
            flags: i32,
        },
        /// Creates a node with a TTL.
        CreateTtl {
            /// The path.
            path: String,
            /// The data.
            data: Option<Bytes>,
            /// The ACL.
            acl: Option<Vec<Acl>>,
            /// Like `flags` of `Create`.
            flags: i32,
            /// The TTL in milliseconds.
            ttl: i64,
        },
        /// Several reads, each with its own result.
        MultiRead {
            /// The reads.
            ops: MultiRequest,
        },
        /// Authenticates the session.
        Auth {
            /// Always 0.
            kind: i32,
            /// The scheme.
            scheme: String,
            /// The credentials.
            auth: Hidden,
        },
        /// Sets the watches of a session again, after a reconnect.
        SetWatches {
            /// Watches on nodes changed after this transaction fire at once.
            relative_zxid: i64,
            /// Watches left by `getData`.
            data: Vec<String>,
            /// Watches left by `exists` on missing nodes.
            exist: Vec<String>,
            /// Watches left by `getChildren`.
            child: Vec<String>,
        },
        /// One message of a SASL exchange.
        Sasl {
            /// The token of the mechanism.
            token: Hidden,
        },
        /// Lists the ephemeral nodes of this session.
        GetEphemerals {
            /// The prefix of their paths.
            prefix: String,
        },
        /// Counts the descendants of a node.
        GetAllChildrenNumber {
            /// The path.
            path: String,
        },
        /// Like `setWatches`, with persistent and recursive watches.
        SetWatches2 {
            /// Watches on nodes changed after this transaction fire at once.
            relative_zxid: i64,
            /// Watches left by `getData`.
            data: Vec<String>,
            /// Watches left by `exists` on missing nodes.
            exist: Vec<String>,
            /// Watches left by `getChildren`.
            child: Vec<String>,
            /// Persistent watches.
            persistent: Vec<String>,
            /// Persistent recursive watches.
            recursive: Vec<String>,
        },
        /// Sets a persistent watch.
        AddWatch {
            /// The path.
            path: String,
            /// 0 persistent, 1 persistent and recursive.
            mode: i32,
        },
        /// Lists the identities of this session.
        WhoAmI {},
        /// Closes this session.
        CloseSession {},
    }
}

impl Request {
    /// Decodes the body of a request for `op` as servers do: bytes after the last field are ignored.
    ///
    /// # Errors
    ///
    /// A [`WireError`] if the bytes are invalid.
    pub fn decode_start(op: OpCode, mut body: Bytes) -> Result<Self, WireError> {
        Request::read(op, &mut body)
    }

    /// Whether the servers commit this request as a transaction on nodes.
    pub fn is_transaction(&self) -> bool {
        use OpCode::{Create, Create2, CreateContainer, CreateTtl, Delete, Multi, SetAcl, SetData};
        matches!(
            self.op(),
            Create | Create2 | CreateContainer | CreateTtl | Delete | SetData | SetAcl | Multi
        )
    }

    /// The path; for a multi, the path of its first operation. `None` if there is none.
    pub fn path(&self) -> Option<&str> {
        match self {
            Request::Multi { ops } | Request::MultiRead { ops } => {
                ops.0.first().and_then(Request::path)
            }
            Request::GetEphemerals { prefix } => Some(prefix),
            Request::Create { path, .. }
            | Request::Delete { path, .. }
            | Request::Exists { path, .. }
            | Request::GetData { path, .. }
            | Request::SetData { path, .. }
            | Request::GetAcl { path }
            | Request::SetAcl { path, .. }
            | Request::GetChildren { path, .. }
            | Request::Sync { path }
            | Request::GetChildren2 { path, .. }
            | Request::Check { path, .. }
            | Request::Create2 { path, .. }
            | Request::CheckWatches { path, .. }
            | Request::RemoveWatches { path, .. }
            | Request::CreateContainer { path, .. }
            | Request::CreateTtl { path, .. }
            | Request::GetAllChildrenNumber { path }
            | Request::AddWatch { path, .. } => Some(path),
            Request::Ping {}
            | Request::Reconfig { .. }
            | Request::Auth { .. }
            | Request::SetWatches { .. }
            | Request::SetWatches2 { .. }
            | Request::Sasl { .. }
            | Request::WhoAmI {}
            | Request::CloseSession {} => None,
        }
    }
}
