//! Random batches of requests whose replies do not depend on timing at a real server.
//!
//! Everyone may read the nodes below `/<cell>/public`. Those below `/<cell>/private` have any ACL. Servers
//! hide the events of such nodes from the shared link, so readers call `sync` before they read there, and
//! watch only the parent.

use fastrand::Rng;
use zkcells_wire::{Acl, Request};

use crate::gateway::twin::paths::paths_of;
use crate::support::raw::{ALICE_ID, acl, sync};
use crate::support::requests::Requests;

const BATCH: usize = 40;

/// What a client does, and for how many more turns. Then a reader becomes a writer, and a writer leaves.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    Reader(u8),
    Writer(u8),
}

impl Role {
    pub fn random(rng: &mut Rng) -> Role {
        Role::Reader(if rng.u8(..5) == 0 { rng.u8(10..30) } else { rng.u8(..3) })
    }

    pub fn next(self) -> Role {
        match self {
            Role::Reader(0) => Role::Writer(3),
            Role::Reader(turns) => Role::Reader(turns - 1),
            Role::Writer(turns) => Role::Writer(turns.saturating_sub(1)),
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Area {
    Public,
    Private,
}

pub struct Batches<'a> {
    pub rng: &'a mut Rng,
    pub cells: Vec<&'static str>,
    pub is_3_9: bool,
}

impl Batches<'_> {
    /// Returns the requests of one turn. `is_shared` indicates whether the client may be on a shared link.
    pub fn next(&mut self, role: Role, mut is_shared: bool) -> Vec<Request> {
        let area = if self.rng.u8(..5) == 0 { Area::Private } else { Area::Public };
        let reads = match role {
            Role::Reader(0) => self.rng.usize(..BATCH / 2),
            Role::Reader(_) => BATCH,
            Role::Writer(_) => 0,
        };
        let mut batch = Vec::new();
        // It comes first, because servers apply credentials to earlier requests that are still queued.
        if reads < BATCH && self.rng.u8(..5) == 0 {
            batch.push(Requests { rng: self.rng, root: "", is_persistent: false }.auth());
            is_shared = false;
        }
        if area == Area::Private {
            batch.extend(self.cells.iter().map(|cell| sync(&format!("/{cell}"))));
        }
        batch.extend((0..reads).map(|_| self.read(area)));
        while batch.len() < BATCH {
            let mut request = self.any(area);
            if area == Area::Public || !is_shared || remove_watch(&mut request) {
                batch.push(request);
            }
        }
        // It comes last, because servers check later requests by the old ACL until they have replied to it.
        if reads < BATCH && self.rng.u8(..6) == 0 {
            let root = self.root(area);
            let mut request =
                Requests { rng: self.rng, root: &root, is_persistent: false }.set_acl();
            self.adjust_acls(&mut request, area);
            batch.push(request);
        }
        batch
    }

    fn root(&mut self, area: Area) -> String {
        let cell = self.cells[self.rng.usize(..self.cells.len())];
        format!("/{cell}/{}", if area == Area::Public { "public" } else { "private" })
    }

    /// Returns a request that leaves a client on the shared link.
    fn read(&mut self, area: Area) -> Request {
        loop {
            let mut request = self.any(area);
            let is_wanted = match request {
                Request::AddWatch { .. } => false,
                // After it, the client bypasses the cache.
                Request::Sync { .. } => self.rng.u8(..20) == 0,
                _ => !request.is_transaction(),
            };
            if is_wanted && (area == Area::Public || remove_watch(&mut request)) {
                return request;
            }
        }
    }

    fn any(&mut self, area: Area) -> Request {
        let root = self.root(area);
        let is_persistent = self.rng.u8(..6) == 0;
        let mut request = Requests { rng: self.rng, root: &root, is_persistent }.any();
        // A relative path belongs to no cell, so only its error is compared. Libraries do not send one.
        if !is_single_without_watch(&request) {
            let relative = paths_of(&mut request).into_iter().filter(|it| !it.starts_with('/'));
            relative.for_each(|path| *path = format!("{root}/{path}"));
        }
        match &mut request {
            Request::GetChildren { path, .. } if self.rng.u8(..3) == 0 => *path = root,
            // To count descendants, a server visits all its nodes, including other tests' nodes.
            Request::GetAllChildrenNumber { .. } if self.rng.u8(..4) > 0 => return self.any(area),
            // A client has a position in its main cell only.
            Request::SetWatches { relative_zxid, .. } if self.cells.len() > 1 => *relative_zxid = 0,
            // Older servers know fewer kinds, and `checkWatches` finds the watches of other clients.
            Request::RemoveWatches { path, kind } if self.is_3_9 => {
                *kind = self.rng.i32(1..6);
                if self.rng.bool() {
                    request = Request::CheckWatches { path: path.clone(), kind: *kind };
                }
            }
            _ => {}
        }
        self.adjust_acls(&mut request, area);
        request
    }

    /// Makes public nodes readable, and more of the private ones unreadable.
    fn adjust_acls(&mut self, request: &mut Request, area: Area) {
        match request {
            Request::Multi { ops } => ops.0.iter_mut().for_each(|op| self.adjust_acls(op, area)),
            Request::Create { acl: list, .. }
            | Request::Create2 { acl: list, .. }
            | Request::CreateContainer { acl: list, .. }
            | Request::CreateTtl { acl: list, .. }
            | Request::SetAcl { acl: list, .. } => match (area, list) {
                (Area::Public, Some(list)) if !list.is_empty() => {
                    // Without the permission to delete, the tree would soon be full.
                    list.push(Acl { perms: 1 | 8, scheme: "world".into(), id: "anyone".into() });
                }
                (Area::Private, list) if self.rng.u8(..3) == 0 => *list = acl("digest", ALICE_ID),
                _ => {}
            },
            _ => {}
        }
    }
}

fn is_single_without_watch(request: &Request) -> bool {
    !matches!(
        request,
        Request::Multi { .. }
            | Request::MultiRead { .. }
            | Request::SetWatches { .. }
            | Request::AddWatch { .. }
            | Request::Exists { watch: true, .. }
    )
}

/// Keeps `request` from setting a one-shot watch on a private node. Returns `false` if that is all it does.
fn remove_watch(request: &mut Request) -> bool {
    match request {
        Request::GetChildren { path, .. } if path.ends_with("/private") => {}
        Request::GetData { watch, .. }
        | Request::Exists { watch, .. }
        | Request::GetChildren { watch, .. }
        | Request::GetChildren2 { watch, .. } => *watch = false,
        Request::SetWatches { .. } => return false,
        _ => {}
    }
    true
}
