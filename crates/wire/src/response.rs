//! The bodies of successful replies in ZooKeeper's wire protocol, one variant per operation.

use bytes::Bytes;

use super::jute::Hidden;
use super::multi::MultiResult;
use super::records::{Acl, ClientInfo, records};
use crate::Stat;

records! {
    /// The successful reply to the [`Request`](super::Request) of the same name.
    pub enum Response {
        /// The created node.
        Create {
            /// The path, with the number of a sequential node.
            path: String,
        },
        /// The node was deleted.
        Delete {},
        /// The node exists.
        Exists {
            /// The stat.
            stat: Stat,
        },
        /// The data.
        GetData {
            /// The data; null if the node was created with null.
            data: Option<Bytes>,
            /// The stat.
            stat: Stat,
        },
        /// The data was set.
        SetData {
            /// The new stat.
            stat: Stat,
        },
        /// The ACL.
        GetAcl {
            /// The ACL.
            acl: Vec<Acl>,
            /// The stat.
            stat: Stat,
        },
        /// The ACL was set.
        SetAcl {
            /// The new stat.
            stat: Stat,
        },
        /// The children.
        GetChildren {
            /// The names, unordered.
            children: Vec<String>,
        },
        /// The server has caught up.
        Sync {
            /// The path of the request.
            path: String,
        },
        /// The server is alive.
        Ping {},
        /// The children.
        GetChildren2 {
            /// The names, unordered.
            children: Vec<String>,
            /// The stat.
            stat: Stat,
        },
        /// The version is as expected.
        Check {
            /// The stat.
            stat: Stat,
        },
        /// The results of the operations. If one fails, the reply as a whole is still a success:
        /// every result is an error then, and the error of the failed operation is the cause.
        Multi {
            /// One result per operation.
            results: MultiResult,
        },
        /// The created node.
        Create2 {
            /// The path, with the number of a sequential node.
            path: String,
            /// The stat.
            stat: Stat,
        },
        /// The new members of the ensemble.
        Reconfig {
            /// The new configuration.
            data: Option<Bytes>,
            /// The stat of `/zookeeper/config`.
            stat: Stat,
        },
        /// The watch exists.
        CheckWatches {},
        /// The watch was removed.
        RemoveWatches {},
        /// The created container node.
        CreateContainer {
            /// The path.
            path: String,
            /// The stat.
            stat: Stat,
        },
        /// The created node with a TTL.
        CreateTtl {
            /// The path, with the number of a sequential node.
            path: String,
            /// The stat.
            stat: Stat,
        },
        /// A result or an error for each read.
        MultiRead {
            /// One result per read.
            results: MultiResult,
        },
        /// The session is authenticated.
        Auth {},
        /// The watches are set. Their events were sent before.
        SetWatches {},
        /// One message of a SASL exchange.
        Sasl {
            /// The token of the mechanism.
            token: Hidden,
        },
        /// The ephemeral nodes of this session.
        GetEphemerals {
            /// The paths.
            paths: Vec<String>,
        },
        /// The number of descendants.
        GetAllChildrenNumber {
            /// The number, at any depth.
            total: i32,
        },
        /// The watches are set. Their events were sent before.
        SetWatches2 {},
        /// The watch was set.
        AddWatch {
            /// The error code, which is 0 in a successful reply.
            error: i32,
        },
        /// The identities of this session.
        WhoAmI {
            /// The address comes first, as scheme `ip`.
            identities: Vec<ClientInfo>,
        },
        /// The session has ended. The server closes the connection.
        CloseSession {},
    }
}
