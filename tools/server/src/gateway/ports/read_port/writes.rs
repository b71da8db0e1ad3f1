//! No write reaches a cell. `Rejections` paces and logs the replies to the writes of one client.

use std::time::Duration;

use zkcells::{Cells, Moment, ZkPath};
use zkcells_wire::rules::create_flags;
use zkcells_wire::{ErrorCode, OpCode, Request};

use super::client::Client;
use crate::observe::auditor::Auditor;

/// The delay of a client's second write. It doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_millis(10);

/// The longest delay. Later reads of the same client wait, too, because replies keep their order.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// After this time without a write, the next one gets its reply at once.
const MEMORY: Duration = Duration::from_secs(10);

/// Whether servers would commit `request`. That includes a multi that only checks versions.
pub(super) fn is_write(request: &Request) -> bool {
    request.is_transaction() || request.op() == OpCode::Reconfig
}

/// Returns the path of the node that `request` creates, unless the servers would append a number to it.
///
/// If that node exists, the reply is `NodeExists`. Libraries create their directories at the start, and ignore only
/// this error.
pub(super) fn path_to_create(request: &Request) -> Option<&str> {
    match request {
        Request::Create { path, flags, .. }
        | Request::Create2 { path, flags, .. }
        | Request::CreateContainer { path, flags, .. }
        | Request::CreateTtl { path, flags, .. } => {
            (!create_flags::is_sequential(*flags)).then_some(path)
        }
        _ => None,
    }
}

/// The recent writes of one client. Curator's `PersistentNode` and `LeaderSelector` repeat theirs without a pause.
#[derive(Default)]
pub(super) struct Rejections {
    /// When the last one was rejected.
    last: Option<Moment>,
    delay: Duration,
}

impl Rejections {
    /// Returns when a write that has `arrived` then may get its reply.
    pub(super) fn due(&mut self, arrived: Moment) -> Moment {
        if self.last.is_some_and(|last| last.plus(MEMORY) < arrived) {
            *self = Rejections::default();
        }
        arrived.plus(self.delay)
    }

    /// Notes that `write` gets the reply `code`, and logs it.
    pub(super) fn add(&mut self, client: &Client, write: &Request, code: ErrorCode, now: Moment) {
        if let Some(mut auditor) = Auditor::new(
            client.core.audit.as_ref(),
            client.peer.address,
            Some(client.password.session_id()),
        ) {
            client.credentials.iter().for_each(|auth| auditor.note_credentials(auth));
            auditor.on_refusal(write, code);
        }
        if code == ErrorCode::NOT_READ_ONLY {
            self.last = Some(now);
            self.delay = (self.delay * 2).clamp(FIRST_DELAY, MAX_DELAY);
            client.log_refusal(explain(client, write));
        }
    }
}

/// Returns why `write` is rejected, and where the client can send it.
fn explain(client: &Client, write: &Request) -> String {
    let path = write.path().and_then(|path| ZkPath::new(path.trim_end_matches('/')).ok());
    let cell = path.and_then(|path| Cells::cell_of(&path).ok());
    let advice = match cell.and_then(|cell| client.core.upstream(cell.as_str())) {
        None => "use a cell port".into(),
        Some(upstream) => match client.core.port_of(&upstream.config.name) {
            Some(port) => {
                format!("use port {port}, and leave out /zk/{} in paths", upstream.name())
            }
            None => format!("give {} a gateway_port in the configuration", upstream.name()),
        },
    };
    let warning = match path_to_create(write) {
        Some(_) => {
            "; if Curator's PathChildrenCache or NodeCache cannot create a parent, it misses the nodes there"
        }
        None => "",
    };
    format!("the read port rejects writes; {advice}{warning}")
}
