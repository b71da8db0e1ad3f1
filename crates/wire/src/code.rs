//! The protocol's numeric codes: opcodes, error codes and special xids.

use std::fmt;

use bytes::{Bytes, BytesMut};

use super::error::WireError;
use super::jute::JuteRecord;

/// Special xids, which do not identify a request.
pub mod xid {
    /// A watch event.
    pub const EVENT: i32 = -1;
    /// A ping and its reply.
    pub const PING: i32 = -2;
    /// `auth` and its reply.
    pub const AUTH: i32 = -4;
    /// `setWatches` and `setWatches2`.
    pub const SET_WATCHES: i32 = -8;
}

macro_rules! op_codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $word:literal;)*) => {
        /// The operation of a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum OpCode {
            $($(#[$doc])* $name = $number,)*
        }

        impl OpCode {
            /// All operations of clients.
            pub const ALL: &[OpCode] = &[$(OpCode::$name,)*];

            /// ZooKeeper's name for it, for example `getData`.
            pub fn name(self) -> &'static str {
                match self { $(OpCode::$name => $word,)* }
            }

            /// The number on the wire.
            pub fn number(self) -> i32 {
                self as i32
            }
        }

        impl TryFrom<i32> for OpCode {
            type Error = WireError;

            fn try_from(number: i32) -> Result<Self, WireError> {
                match number {
                    $($number => Ok(OpCode::$name),)*
                    other => Err(WireError::OpCode(other)),
                }
            }
        }
    };
}

op_codes! {
    /// Creates a node; returns its path.
    Create = 1, "create";
    /// Deletes a node.
    Delete = 2, "delete";
    /// Reads the stat of a node.
    Exists = 3, "exists";
    /// Reads data and stat of a node.
    GetData = 4, "getData";
    /// Sets the data of a node.
    SetData = 5, "setData";
    /// Reads the ACL of a node.
    GetAcl = 6, "getACL";
    /// Sets the ACL of a node.
    SetAcl = 7, "setACL";
    /// Lists the children of a node.
    GetChildren = 8, "getChildren";
    /// Makes the server catch up with the leader.
    Sync = 9, "sync";
    /// Keeps the session alive.
    Ping = 11, "ping";
    /// Lists the children of a node, with its stat.
    GetChildren2 = 12, "getChildren2";
    /// Checks the version of a node.
    Check = 13, "check";
    /// Applies several writes or none.
    Multi = 14, "multi";
    /// Creates a node; returns its path and stat.
    Create2 = 15, "create2";
    /// Changes the members of the ensemble.
    Reconfig = 16, "reconfig";
    /// Checks whether a watch exists.
    CheckWatches = 17, "checkWatches";
    /// Removes a watch.
    RemoveWatches = 18, "removeWatches";
    /// Creates a container node.
    CreateContainer = 19, "createContainer";
    /// Creates a node with a TTL.
    CreateTtl = 21, "createTTL";
    /// Several reads, each with its own result.
    MultiRead = 22, "multiRead";
    /// Authenticates the session.
    Auth = 100, "auth";
    /// Sets the watches of a session again, after a reconnect.
    SetWatches = 101, "setWatches";
    /// One message of a SASL exchange.
    Sasl = 102, "sasl";
    /// Lists the ephemeral nodes of this session.
    GetEphemerals = 103, "getEphemerals";
    /// Counts the descendants of a node.
    GetAllChildrenNumber = 104, "getAllChildrenNumber";
    /// Like `setWatches`, with persistent and recursive watches.
    SetWatches2 = 105, "setWatches2";
    /// Sets a persistent watch.
    AddWatch = 106, "addWatch";
    /// Lists the identities of this session.
    WhoAmI = 107, "whoAmI";
    /// Closes this session.
    CloseSession = -11, "closeSession";
}

impl fmt::Display for OpCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl JuteRecord for OpCode {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        i32::read(from)?.try_into()
    }

    fn write(&self, to: &mut BytesMut) {
        self.number().write(to);
    }
}

/// The error code in a reply; 0 is success.
///
/// ```
/// use zkcells_wire::ErrorCode;
/// assert_eq!(ErrorCode::NO_NODE.to_string(), "NoNode (-101)");
/// assert_eq!(ErrorCode(-999).to_string(), "error -999");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ErrorCode(pub i32);

macro_rules! error_codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $word:literal;)*) => {
        impl ErrorCode {
            $($(#[$doc])* pub const $name: ErrorCode = ErrorCode($number);)*

            /// ZooKeeper's name for it, for example `NoNode`; `None` if it is unknown.
            pub fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($number => Some($word),)*
                    _ => None,
                }
            }
        }
    };
}

error_codes! {
    /// Success.
    OK = 0, "Ok";
    /// A general server error; also the start of the range of system errors.
    SYSTEM = -1, "SystemError";
    /// Operations after the failed one in a multi.
    RUNTIME_INCONSISTENCY = -2, "RuntimeInconsistency";
    /// The server's data is inconsistent.
    DATA_INCONSISTENCY = -3, "DataInconsistency";
    /// The connection broke.
    CONNECTION_LOSS = -4, "ConnectionLoss";
    /// The server could not read the request.
    MARSHALLING = -5, "MarshallingError";
    /// The server does not know the operation.
    UNIMPLEMENTED = -6, "Unimplemented";
    /// The operation took too long.
    OPERATION_TIMEOUT = -7, "OperationTimeout";
    /// An argument is invalid.
    BAD_ARGUMENTS = -8, "BadArguments";
    /// The server does not know the session.
    UNKNOWN_SESSION = -12, "UnknownSession";
    /// The new configuration would have no quorum.
    NEW_CONFIG_NO_QUORUM = -13, "NewConfigNoQuorum";
    /// Another reconfiguration is running.
    RECONFIG_IN_PROGRESS = -14, "ReconfigInProgress";
    /// The start of the range of errors that a request can cause.
    API = -100, "ApiError";
    /// The node does not exist.
    NO_NODE = -101, "NoNode";
    /// The ACL does not allow it.
    NO_AUTH = -102, "NoAuth";
    /// The version differs.
    BAD_VERSION = -103, "BadVersion";
    /// The parent is ephemeral.
    NO_CHILDREN_FOR_EPHEMERALS = -108, "NoChildrenForEphemerals";
    /// The node exists already.
    NODE_EXISTS = -110, "NodeExists";
    /// The node has children.
    NOT_EMPTY = -111, "NotEmpty";
    /// The session has ended.
    SESSION_EXPIRED = -112, "SessionExpired";
    /// The callback is invalid.
    INVALID_CALLBACK = -113, "InvalidCallback";
    /// The ACL is invalid.
    INVALID_ACL = -114, "InvalidACL";
    /// Authentication failed.
    AUTH_FAILED = -115, "AuthFailed";
    /// The session has moved to another server.
    SESSION_MOVED = -118, "SessionMoved";
    /// The server is read-only.
    NOT_READ_ONLY = -119, "NotReadOnly";
    /// A local session cannot have ephemeral nodes.
    EPHEMERAL_ON_LOCAL_SESSION = -120, "EphemeralOnLocalSession";
    /// The watch does not exist.
    NO_WATCHER = -121, "NoWatcher";
    /// The server was too busy for too long.
    REQUEST_TIMEOUT = -122, "RequestTimeout";
    /// Reconfiguration is disabled.
    RECONFIG_DISABLED = -123, "ReconfigDisabled";
    /// The server requires SASL.
    SESSION_CLOSED_REQUIRE_SASL_AUTH = -124, "SessionClosedRequireSaslAuth";
    /// A quota is exceeded.
    QUOTA_EXCEEDED = -125, "QuotaExceeded";
    /// The server is too busy.
    THROTTLED_OP = -127, "ThrottledOp";
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => write!(f, "{name} ({})", self.0),
            None => write!(f, "error {}", self.0),
        }
    }
}

impl JuteRecord for ErrorCode {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        i32::read(from).map(ErrorCode)
    }

    fn write(&self, to: &mut BytesMut) {
        self.0.write(to);
    }
}
