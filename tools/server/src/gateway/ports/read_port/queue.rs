//! `Queue`: the requests of a client that have not been completed or sent on a dedicated session.
//!
//! Each entry is a *step*: a whole request, or one part of a request that was split. A `usize` in [`Work`] is the index
//! of a [route](super::routes), which is the client's way to one cell.

use std::collections::VecDeque;

use zkcells::Moment;
use zkcells_wire::server::watch_table::{List, WatchLists};
use zkcells_wire::{ErrorCode, Request, Response};

use crate::gateway::cache::entries::{Content, WantedWatch};
use crate::gateway::cache::position::ClientPosition;
use crate::gateway::ports::relay::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_BYTES};

/// A longer request needs a dedicated session, so that it does not delay other clients.
pub(super) const MAX_SHARED_REQUEST: usize = 4096;

/// A multi-read with more reads needs a dedicated session, because each read may return 1 MiB.
const MAX_SHARED_READS: usize = 16;

/// The kind of link that a request requires. Each requirement includes the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkRequirement {
    SharedLink,
    /// A dedicated session, if the cell has a connection to spare.
    Bulk,
    /// A session on a server without a quorum.
    ReadOnlySession,
    Session,
}

/// A request of the client, or a part of one.
pub(super) struct QueuedRequest {
    pub(super) xid: i32,
    pub(super) arrived: Moment,
    /// The size of the request.
    pub(super) bytes: usize,
    pub(super) work: Work,
}

/// What a step does.
pub(super) enum Work {
    Request(Request),
    /// The reply is known already.
    Reply(Result<Response, ErrorCode>),
    /// One route's part of a request that spans cells. Its result is kept for the `Collect` step that follows.
    Content(usize, Request),
    /// Replies to a request that spans cells, by combining the results of its parts.
    Collect(Request),
    /// The part of a `setWatches` for one route, with the header zxid that the client has seen.
    Watches(usize, Box<WatchLists>, ClientPosition),
    /// One watch to restore on the shared link of a route, with the cell's zxid that the client has seen.
    Watch(usize, List, String, i64),
}

impl QueuedRequest {
    /// Returns what is sent to a cell for this step, if that is one request.
    pub(super) fn request(&self) -> Option<&Request> {
        match &self.work {
            Work::Request(request) | Work::Content(_, request) => Some(request),
            _ => None,
        }
    }

    pub(super) fn is_sync(&self) -> bool {
        matches!(self.request(), Some(Request::Sync { .. }))
    }

    /// Returns the kind of link that the step itself needs, regardless of the client's credentials and load.
    pub(super) fn required_link(&self) -> LinkRequirement {
        let is_shareable = |(list, path): (List, &String)| {
            !matches!(list, List::Persistent | List::Recursive) && path.len() < MAX_SHARED_REQUEST
        };
        match (self.request(), &self.work) {
            (Some(Request::AddWatch { .. }), _) => LinkRequirement::Session,
            (Some(Request::MultiRead { ops }), _) if ops.0.len() > MAX_SHARED_READS => {
                LinkRequirement::Session
            }
            (_, Work::Watches(_, lists, _)) if !lists.iter().all(is_shareable) => {
                LinkRequirement::Session
            }
            (Some(_), _) if self.bytes > MAX_SHARED_REQUEST => LinkRequirement::Session,
            _ => LinkRequirement::SharedLink,
        }
    }

    /// Returns the client's path, the part and the watch of a read that the cache can serve.
    pub(super) fn cached_read(&self) -> Option<(&str, Content, WantedWatch)> {
        let wanted = |watch: &bool| if *watch { WantedWatch::Watch } else { WantedWatch::NoWatch };
        Some(match &self.work {
            Work::Watch(_, list, path, since) => {
                (path, Content::Stat, WantedWatch::Restored(*list, *since))
            }
            Work::Request(Request::Exists { path, watch }) => (path, Content::Stat, wanted(watch)),
            Work::Request(Request::GetData { path, watch }) => (path, Content::Data, wanted(watch)),
            Work::Request(
                Request::GetChildren { path, watch } | Request::GetChildren2 { path, watch },
            ) => (path, Content::Children, wanted(watch)),
            _ => return None,
        })
    }

    /// Returns how many values of unknown size the reply will have: node data, lists of children, or ACLs.
    pub(super) fn unknown_sizes(&self) -> usize {
        match self.request() {
            Some(Request::MultiRead { ops }) => ops.0.len(),
            Some(
                Request::GetData { .. }
                | Request::GetChildren { .. }
                | Request::GetChildren2 { .. }
                | Request::GetAcl { .. },
            ) => 1,
            _ => 0,
        }
    }
}

/// What the steps at the front of the queue wait for. They stay in the queue, to start again if the link breaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum InFlight {
    #[default]
    Nothing,
    /// The first step waits for the `sync` that comes before the first use of a cell.
    CatchUp,
    /// The first step waits for the shared link to fetch its node.
    Fetch,
    /// This many steps wait for their replies on the shared link.
    Forwarded(usize),
}

#[derive(Default)]
pub(super) struct Queue {
    steps: VecDeque<QueuedRequest>,
    bytes: usize,
    pub(super) in_flight: InFlight,
    /// The start of the first outage that the first step has met. Later outages do not restart the wait, because a
    /// slow cell can break every new link.
    pub(super) first_outage: Option<Moment>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.steps.len() >= MAX_IN_FLIGHT || self.bytes >= MAX_IN_FLIGHT_BYTES
    }

    pub(super) fn push(&mut self, step: QueuedRequest) {
        self.bytes += step.bytes;
        self.steps.push_back(step);
    }

    /// Puts `works`, each with its size, before all steps. `whole` is the xid and arrival time of their request.
    pub(super) fn push_parts(
        &mut self,
        whole: (i32, Moment),
        works: impl DoubleEndedIterator<Item = (Work, usize)>,
    ) {
        let (xid, arrived) = whole;
        for (work, bytes) in works.rev() {
            self.bytes += bytes;
            self.steps.push_front(QueuedRequest { xid, arrived, bytes, work });
        }
    }

    pub(super) fn first(&self) -> Option<&QueuedRequest> {
        self.steps.front()
    }

    /// Returns the number of steps that have been forwarded.
    pub(super) fn forwarded(&self) -> usize {
        match self.in_flight {
            InFlight::Forwarded(count) => count,
            InFlight::Nothing | InFlight::CatchUp | InFlight::Fetch => 0,
        }
    }

    /// Whether the steps in flight wait for a `sync`, which normally takes another link than reads do.
    pub(super) fn is_syncing(&self) -> bool {
        self.in_flight == InFlight::CatchUp
            || (self.forwarded() > 0 && self.first().is_some_and(QueuedRequest::is_sync))
    }

    /// Returns the first step that has not started; `None` if a catch-up or a fetch blocks the queue.
    pub(super) fn next(&self) -> Option<&QueuedRequest> {
        let is_blocked = matches!(self.in_flight, InFlight::CatchUp | InFlight::Fetch);
        self.steps.get(self.forwarded()).filter(|_| !is_blocked)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &QueuedRequest> {
        self.steps.iter()
    }

    /// Removes the first step, which has been completed or sent on a dedicated session.
    pub(super) fn pop(&mut self) -> Option<QueuedRequest> {
        let step = self.steps.pop_front()?;
        self.bytes -= step.bytes;
        self.first_outage = None;
        self.in_flight = match self.in_flight {
            InFlight::Forwarded(count @ 2..) => InFlight::Forwarded(count - 1),
            _ => InFlight::Nothing,
        };
        if self.steps.is_empty() {
            self.steps.shrink_to(4);
        }
        Some(step)
    }
}
