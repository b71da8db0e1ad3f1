//! Random requests of all types, valid and invalid, for tests that compare two servers.

use bytes::Bytes;
use fastrand::Rng;
use zkcells_wire::{Acl, Hidden, MultiRequest, Request};

/// Random requests below `root`.
pub struct Requests<'a> {
    pub rng: &'a mut Rng,
    pub root: &'a str,
    /// Whether its watches are persistent. Servers before 3.9 end those with the next one-shot watch.
    pub is_persistent: bool,
}

impl Requests<'_> {
    pub fn path(&mut self) -> String {
        let root = self.root;
        match self.rng.u8(..40) {
            0 => format!("{root}/a/"),
            1 => format!("{root}/a//b"),
            2 => format!("{root}/a/./b"),
            3 => "nope".into(),
            4 => format!("{root}/a/b\u{1}"),
            // Other tests create nodes next to the root.
            _ => {
                let names = (0..self.rng.usize(1..4)).map(|_| self.rng.char('a'..='c').to_string());
                format!("{root}/{}", names.collect::<Vec<_>>().join("/"))
            }
        }
    }

    pub fn data(&mut self) -> Option<Bytes> {
        match self.rng.u8(..4) {
            0 => None,
            1 => Some(Bytes::new()),
            _ => Some(self.rng.u16(..).to_string().into()),
        }
    }

    fn version(&mut self) -> i32 {
        if self.rng.u8(..4) == 0 { self.rng.i32(-2..4) } else { -1 }
    }

    fn acl(&mut self) -> Option<Vec<Acl>> {
        let entry =
            |perms, scheme: &str, id: &str| Acl { perms, scheme: scheme.into(), id: id.into() };
        let alice = "alice:mdcp9GtJCU0i0MdKh/j6o+zPKbs=";
        Some(match self.rng.u8(..24) {
            0 => return None,
            1 => Vec::new(),
            2 => vec![entry(31, "nope", "x")],
            3 => vec![entry(31, "digest", "malformed")],
            4 => vec![entry(31, "auth", "")],
            5 => vec![entry(self.rng.i32(0..32), "world", "anyone"), entry(31, "digest", alice)],
            6 => vec![entry(31, "ip", "127.0.0.1"), entry(31, "ip", "127.0.0.1")],
            7 => vec![entry(1, "ip", "10.0.0.0/8"), entry(31, "world", "anyone")],
            _ => vec![entry(31, "world", "anyone")],
        })
    }

    fn flags(&mut self) -> i32 {
        *self.rng.choice(&[0, 0, 0, 0, 1, 1, 2, 3, 7, -1]).unwrap()
    }

    fn write(&mut self) -> Request {
        let path = self.path();
        match self.rng.u8(..12) {
            0..3 => {
                let data = self.data();
                let acl = self.acl();
                let flags = self.flags();
                Request::Create { path, data, acl, flags }
            }
            3..5 => {
                let data = self.data();
                let acl = self.acl();
                let flags = self.flags();
                Request::Create2 { path, data, acl, flags }
            }
            5 => {
                let ttl = 3_600_000;
                let flags = self.rng.i32(5..7);
                Request::CreateTtl { path, data: self.data(), acl: self.acl(), flags, ttl }
            }
            6..8 => Request::SetData { path, data: self.data(), version: self.version() },
            8 => Request::Check { path, version: self.version() },
            _ => Request::Delete { path, version: self.version() },
        }
    }

    pub fn auth(&mut self) -> Request {
        let secret = if self.rng.bool() { "alice:secret" } else { "bob" };
        let auth = Hidden::from(secret.as_bytes());
        Request::Auth { kind: 0, scheme: "digest".into(), auth }
    }

    pub fn set_acl(&mut self) -> Request {
        Request::SetAcl { path: self.path(), acl: self.acl(), version: self.version() }
    }

    /// Emptied containers end at different times, so these never have children.
    fn container(&mut self) -> Request {
        let path = format!("{}/container{}", self.root, self.rng.u8(..3));
        let data = self.data();
        let acl = self.acl();
        let flags = if self.rng.bool() { 4 } else { self.flags() };
        match self.rng.u8(..4) {
            0 => Request::Create { path, data, acl, flags },
            1 => Request::Create2 { path, data, acl, flags },
            _ => Request::CreateContainer { path, data, acl, flags },
        }
    }

    pub fn any(&mut self) -> Request {
        let path = self.path();
        let watch = !self.is_persistent && self.rng.bool();
        match self.rng.u8(..40) {
            0..4 => Request::GetData { path, watch },
            4..8 => Request::Exists { path, watch },
            8..10 => Request::GetChildren { path, watch },
            10..12 => Request::GetChildren2 { path, watch },
            12 => Request::GetAcl { path },
            13..15 => Request::Sync { path },
            // It lacks a time to live. Alone, because servers count the nodes of steps before it, which they do not create.
            15 if self.rng.u8(..4) == 0 => {
                let create = Request::Create { path, data: None, acl: self.acl(), flags: 5 };
                Request::Multi { ops: MultiRequest(vec![create]) }
            }
            15..19 => {
                let op = |own: &mut Self| match own.rng.u8(..10) {
                    0 => own.container(),
                    _ => own.write(),
                };
                let ops = (0..self.rng.usize(..5)).map(|_| op(self)).collect();
                Request::Multi { ops: MultiRequest(ops) }
            }
            19 => {
                let read = |own: &mut Self| match own.rng.bool() {
                    true => Request::GetData { path: own.path(), watch: true },
                    false => Request::GetChildren { path: own.path(), watch: true },
                };
                let ops = (0..self.rng.usize(..5)).map(|_| read(self)).collect();
                Request::MultiRead { ops: MultiRequest(ops) }
            }
            20..23 if self.is_persistent => {
                // Before 3.9, there is room for one of both on each path.
                let mode = if self.rng.u8(..9) == 0 { 2 } else { i32::from(path.ends_with('b')) };
                Request::AddWatch { path, mode }
            }
            // Not CheckWatches: before 3.9, it also finds the watches of other clients.
            20..23 => Request::RemoveWatches { path, kind: self.rng.i32(1..4) },
            23 => Request::GetEphemerals { prefix: path },
            24 => Request::GetAllChildrenNumber { path },
            25 => Request::WhoAmI {},
            26..28 if !self.is_persistent => {
                let paths = |own: &mut Self| (0..own.rng.usize(..3)).map(|_| own.path()).collect();
                let relative_zxid = if self.rng.bool() { 0 } else { i64::MAX };
                let data = paths(self);
                let exist = paths(self);
                let child = paths(self);
                Request::SetWatches { relative_zxid, data, exist, child }
            }
            28 => self.container(),
            _ => loop {
                let write = self.write();
                // Alone, newer servers refuse it.
                if !matches!(write, Request::Check { .. }) {
                    return write;
                }
            },
        }
    }
}
