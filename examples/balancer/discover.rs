//! Turns the members of a group into the changes that a balancer applies to its endpoints.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::{Fuse, Stream, StreamExt as _};
use tower::discover::Change;
use zkcells::recipes::{LiveMembers, Member};
use zkcells::{Partial, ZkPath};

/// The key of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Backend {
    address: SocketAddr,
    /// Gives a member that rejoins a new endpoint, because tower silently drops an endpoint whose `poll_ready` fails.
    czxid: i64,
}

/// The changes that turn a balancer's endpoints into the preferred members of the newest list.
///
/// Tower polls only while there are requests, so it can fall far behind. This stream therefore keeps no history: it
/// compares the newest list with the endpoints that it has inserted. It ends when the connection is closed.
pub(crate) struct Changes {
    lists: Fuse<LiveMembers>,
    local: ZkPath,
    wanted: BTreeSet<Backend>,
    inserted: BTreeSet<Backend>,
}

impl Changes {
    /// Prefers the `members` below `local`, such as `/zk/nyc`. The data of a member is its IP address and port.
    pub(crate) fn new(members: LiveMembers, local: ZkPath) -> Changes {
        let wanted = preferred(&members.get(), &local);
        Changes { lists: members.fuse(), local, wanted, inserted: BTreeSet::new() }
    }
}

impl Stream for Changes {
    type Item = Change<Backend, SocketAddr>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while let Poll::Ready(Some(list)) = this.lists.poll_next_unpin(cx) {
            this.wanted = preferred(&list, &this.local);
        }
        if let Some(backend) = this.inserted.difference(&this.wanted).next().cloned() {
            this.inserted.remove(&backend);
            return Poll::Ready(Some(Change::Remove(backend)));
        }
        if let Some(backend) = this.wanted.difference(&this.inserted).next().cloned() {
            this.inserted.insert(backend.clone());
            let address = backend.address;
            return Poll::Ready(Some(Change::Insert(backend, address)));
        }
        if this.lists.is_done() { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Returns the local backends, or else the remote ones.
///
/// A cell that is down keeps its last known members. Local ones stay in use, because an outage of ZooKeeper does not
/// stop them. Remote ones are the last resort, because their whole site may be unreachable.
fn preferred(list: &Partial<Member>, local: &ZkPath) -> BTreeSet<Backend> {
    let mut local_backends = BTreeSet::new();
    let mut remote_backends = BTreeSet::new();
    let mut stale_backends = BTreeSet::new();
    for member in &list.found {
        let Ok(address) = String::from_utf8_lossy(&member.data).parse() else {
            tracing::warn!("skipping {}: its data is not an IP address and port", member.path);
            continue;
        };
        let backend = Backend { address, czxid: member.stat.czxid };
        if member.path.is_in(local) {
            local_backends.insert(backend);
        } else if list.failed.iter().any(|failed| member.path.is_in(&failed.prefix)) {
            stale_backends.insert(backend);
        } else {
            remote_backends.insert(backend);
        }
    }
    let best_first = [local_backends, remote_backends, stale_backends];
    best_first.into_iter().find(|backends| !backends.is_empty()).unwrap_or_default()
}
