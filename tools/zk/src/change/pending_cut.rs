//! `PendingCut`: the source of a copy, whose cut is taken while the targets are read.

use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use zkcells::internal::tree::Scope;
use zkcells::tree::ScanOptions;
use zkcells::{Conn, Error, ZkPath};
use zkcells_change::SyncOptions;
use zkcells_data::archive::Cut;
use zkcells_data::sources::{Consistency, EntryStream, Source};

use super::guards::GuardArgs;
use crate::input::location::Location;
use crate::term::progress::Progress;

/// Its nodes are always those of the cut, for which they wait. Until then, it describes the live tree.
pub(super) struct PendingCut<'a> {
    source: &'a Location,
    guards: GuardArgs,
    options: &'a SyncOptions,
    /// It is made first and ends with the cut, because only the oldest progress line is shown.
    progress: Mutex<Option<Progress>>,
    cut: OnceCell<Result<Cut<'a>, Error>>,
}

impl<'a> PendingCut<'a> {
    pub(super) fn new(source: &'a Location, guards: GuardArgs, options: &'a SyncOptions) -> Self {
        let progress = Mutex::new(Some(new_progress()));
        PendingCut { source, guards, options, progress, cut: OnceCell::new() }
    }

    /// Takes the cut, or waits for the caller that does. For the errors, see [`GuardArgs::cut`].
    pub(super) async fn wait(&self) -> Result<&Cut<'a>, Error> {
        let take = || {
            let progress = self.progress.lock().take().unwrap_or_else(new_progress);
            self.guards.cut(self.source, self.options, progress).boxed()
        };
        self.cut.get_or_init(take).await.as_ref().map_err(Clone::clone)
    }

    fn known(&self) -> &dyn Source {
        match self.cut.get() {
            Some(Ok(cut)) => cut,
            _ => self.source,
        }
    }
}

fn new_progress() -> Progress {
    Progress::new("nodes read")
}

impl Source for PendingCut<'_> {
    fn scope(&self) -> &Scope {
        self.known().scope()
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        let entries = async move {
            match self.wait().await {
                Ok(cut) => cut.entries(roots, options),
                Err(err) => stream::iter([Err(err)]).boxed(),
            }
        };
        entries.flatten_stream().boxed()
    }

    fn conn(&self) -> Option<&dyn Conn> {
        self.known().conn()
    }

    fn consistency(&self) -> Consistency {
        self.known().consistency()
    }

    fn missing(&self) -> &[ZkPath] {
        self.known().missing()
    }

    fn has_stats(&self) -> bool {
        self.known().has_stats()
    }

    fn has_acls(&self) -> bool {
        self.known().has_acls()
    }

    fn has_only_data(&self) -> bool {
        self.known().has_only_data()
    }
}
