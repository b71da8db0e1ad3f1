//! Plans the copy of a tree, and records its [`Origins`] while the source is read.

use futures::future::join;
use futures::stream::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use zkcells::internal::Rebase;
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Conn, Result, ZkPath};
use zkcells_data::sources::{CaptureInfo, Consistency, EntryStream, Source, Subtree};

use crate::origins::{Origins, SourceParent};
use crate::sync::{PlannedSync, SyncOptions, Visitor, plan_sync};

/// Whether a copy needs the ACLs of its source: to copy them, or to check the ACLs that replace them.
pub fn needs_source_acls(options: &SyncOptions) -> bool {
    options.aspects.acl || options.new_acls.as_ref().is_some_and(|rule| rule.stated.is_empty())
}

/// Like [`plan_sync`], and also returns the origins of the copies.
///
/// # Errors
///
/// See [`plan_sync`].
pub async fn plan_copy(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
    visit: Visitor<'_>,
) -> Result<(PlannedSync, Origins)> {
    let to_target = Rebase::new(source.scope().top(), target.scope.top());
    let recorded = Recorded { source, options, to_target, origins: Mutex::default() };
    let roots = &source.scope().roots;
    let read_parents = async {
        let mut parents = Vec::new();
        for root in roots {
            parents.push(SourceParent::read_from(source, root).await);
        }
        parents
    };
    let (planned, parents) = join(plan_sync(&recorded, target, options, visit), read_parents).await;
    let planned = planned?;
    let mut origins = recorded.origins.into_inner();
    let restores_ancestors = source.conn().is_none() && !options.only_restrict;
    for (root, mut parent) in roots.iter().zip(parents) {
        let Some(mut copy) = recorded.to_target.apply(root) else { continue };
        let mut original = root.clone();
        origins.set_parent(&copy, &parent);
        // A missing ancestor is restored, too, if the backup has it under the same name.
        while restores_ancestors
            && let SourceParent::Protected(acl) = &parent
            && let Some((saved, new)) = original.parent().zip(copy.parent())
            && saved.name() == new.name()
            && planned.ancestors.contains_key(&new)
        {
            origins.add(&new, acl);
            parent = SourceParent::read_from(source, &saved).await;
            origins.set_parent(&new, &parent);
            original = saved;
            copy = new;
        }
    }
    Ok((planned, origins))
}

/// A source that notes the ACLs of its nodes while they are read.
struct Recorded<'a> {
    source: &'a dyn Source,
    options: &'a SyncOptions,
    to_target: Rebase,
    origins: Mutex<Origins>,
}

impl Source for Recorded<'_> {
    fn scope(&self) -> &Scope {
        self.source.scope()
    }

    fn entries(&self, roots: Vec<ZkPath>, mut options: ScanOptions) -> EntryStream<'_> {
        let keeps_acls = options.acl;
        options.acl |= needs_source_acls(self.options) && self.source.has_acls();
        let record = move |mut node: Entry| {
            // A copy that keeps its ACL is as private as its source, so only its children need that ACL.
            if (!keeps_acls || node.stat.num_children > 0)
                && let Some(copy) = self.to_target.apply(&node.path)
            {
                self.origins.lock().add(&copy, &node.acl);
            }
            if !keeps_acls {
                node.acl = Vec::new();
            }
            node
        };
        self.source.entries(roots, options).map_ok(record).boxed()
    }

    fn conn(&self) -> Option<&dyn Conn> {
        self.source.conn()
    }

    fn consistency(&self) -> Consistency {
        self.source.consistency()
    }

    fn capture_info(&self) -> CaptureInfo {
        self.source.capture_info()
    }

    fn missing(&self) -> &[ZkPath] {
        self.source.missing()
    }

    fn has_stats(&self) -> bool {
        self.source.has_stats()
    }

    fn has_acls(&self) -> bool {
        self.source.has_acls()
    }

    fn has_only_data(&self) -> bool {
        self.source.has_only_data()
    }
}
