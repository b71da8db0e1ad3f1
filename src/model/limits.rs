//! Client-side validation of a `Request`: size, path, ACL, version and TTL.
//!
//! A server would respond to these mistakes with an unclear error, or close the connection.

use bytes::Bytes;

use super::call_kind::CallKind;
use super::error::{Error, Result};
use super::error_kind::ErrorKind;
use super::node::{Acl, CreateOptions, Mode, Version};
use super::path::ZkPath;
use super::request::{MultiOp, Op, Read, Request};

/// The largest request in bytes that servers accept with their default `jute.maxbuffer`. They close the
/// connection on a larger request.
pub const MAX_REQUEST: usize = largest_request(None);

/// The largest request in bytes for this `jute.maxbuffer`; `None` means the servers' default.
pub(crate) const fn largest_request(maxbuffer: Option<usize>) -> usize {
    // Servers add some bytes when they forward a write, and since 3.6 they allow for those.
    match maxbuffer {
        Some(maxbuffer) => maxbuffer,
        None => 1_048_575,
    }
}

const REQUEST_HEADER: usize = 4 + 8;
const MULTI_HEADER: usize = 9;

fn text_size(path: &ZkPath) -> usize {
    4 + path.as_str().len()
}

fn acl_size(acl: &[Acl]) -> usize {
    4 + acl.iter().map(|entry| 12 + entry.scheme.len() + entry.id.len()).sum::<usize>()
}

fn create_size(path: &ZkPath, data: &Bytes, options: &CreateOptions) -> usize {
    let ttl = if matches!(options.mode, Mode::Ttl(_) | Mode::TtlSequential(_)) { 8 } else { 0 };
    text_size(path) + 4 + data.len() + acl_size(&options.acl) + 4 + ttl
}

impl Request {
    /// Checks that servers will accept the request. `largest` is their limit in bytes:
    /// 1,048,575 with default settings.
    ///
    /// # Errors
    ///
    /// - `TooLarge` if the request is larger than `largest`.
    /// - `BadPath` if a path ends in `/` and the operation is not a sequential create.
    /// - `InvalidAcl` if an ACL is empty, or has a [hidden hash](Acl::is_hidden).
    /// - `BadArguments` if a TTL is not between 1 ms and 2^40 − 1 ms, or if a check or an ACL change expects version -1.
    /// - `BadArguments` if a write is [declared safe to repeat](crate::ScopedConn::with_idempotence), but is not.
    /// - `NodeExists` for a create of `/` that is not sequential.
    pub fn check(&self, largest: usize) -> Result<()> {
        self.check_idempotence()?;
        match &self.op {
            Op::Create { options, .. } => self.check_create(&self.path, options)?,
            Op::SetAcl { acl, .. } if acl.is_empty() => {
                return Err(self.error(ErrorKind::InvalidAcl).with_detail("the list is empty"));
            }
            Op::SetAcl { version: Version::MINUS_ONE, .. } => {
                let why =
                    "ZooKeeper cannot compare ACL version -1; set the ACL once without a version";
                return Err(self.error(ErrorKind::BadArguments).with_detail(why));
            }
            Op::SetAcl { acl, .. } => check_hashes(self.op.name(), &self.path, acl)?,
            Op::ReadMany(reads) => {
                if let Some(read) = reads.iter().find(|read| read.path().is_bare_prefix()) {
                    return Err(bare_prefix(read.name(), read.path()));
                }
            }
            Op::Multi(ops) => {
                for (index, op) in ops.iter().enumerate() {
                    if let MultiOp::Check { path, version: Version::MINUS_ONE } = op {
                        let why = "ZooKeeper cannot check version -1; write the node once to change its version";
                        return Err(Error::new("multi", path, ErrorKind::BadArguments)
                            .with_detail(why)
                            .with_index(index));
                    }
                    if let MultiOp::Create { path, options, .. } = op {
                        self.check_create(path, options).map_err(|err| err.with_index(index))?;
                    } else if op.path().is_bare_prefix() {
                        return Err(bare_prefix("multi", op.path()).with_index(index));
                    }
                }
            }
            _ => {}
        }
        if self.path.is_bare_prefix() && !matches!(self.op, Op::Create { .. } | Op::Multi(_)) {
            return Err(bare_prefix(self.op.name(), &self.path));
        }
        let size = self.wire_size();
        // A `read_many` is split as needed.
        if size > largest && !matches!(self.op, Op::ReadMany(_)) {
            let why = format!(
                "the request has {size} bytes and servers accept {largest}; store less in one node, or \
                 raise their jute.maxbuffer and \"max_request\" of the cell"
            );
            return Err(self.error(ErrorKind::TooLarge).with_detail(why));
        }
        Ok(())
    }

    /// Refuses a write that is declared safe to repeat, although its first attempt changes the result of a second.
    fn check_idempotence(&self) -> Result<()> {
        let may_repeat = self.op.is_write() && CallKind::of(self).rules().may_repeat;
        let write = match &self.op {
            _ if !may_repeat || self.only_checks() || self.only_overwrites() => {
                return Ok(());
            }
            Op::Create { .. } if self.is_sequential_create() => "a sequential create",
            Op::Set { .. }
            | Op::Delete { version: Version::Exact(_) }
            | Op::SetAcl { version: Version::Exact(_), .. } => "a write that expects a version",
            Op::Multi(_) => "a multi that creates, deletes or expects a version",
            _ => return Ok(()),
        };
        let why = format!(
            "{write} is not safe to repeat; use a connection that is not declared idempotent"
        );
        Err(self.error(ErrorKind::BadArguments).with_detail(why))
    }

    fn check_create(&self, path: &ZkPath, options: &CreateOptions) -> Result<()> {
        let op = self.op.name();
        if path.is_bare_prefix() && !options.mode.is_sequential() {
            return Err(bare_prefix(op, path));
        }
        if path.is_root() && !options.mode.is_sequential() {
            return Err(Error::new(op, path, ErrorKind::NodeExists));
        }
        if options.must_be_private && !options.acl.is_empty() && !options.is_private() {
            return Err(Error::new(op, path, ErrorKind::NoCellRoot).with_detail(
                "it would be created open to all clients, who could then replace the protected node in it; \
                 set \"acl\" of the cell, or create the root first",
            ));
        }
        check_hashes(op, path, &options.acl)?;
        let longest = (1 << 40) - 1;
        match options.mode.ttl().map(|ttl| ttl.as_millis()) {
            Some(ttl) if ttl == 0 || ttl > longest => {
                let detail = format!("the TTL must be 1 to {longest} ms");
                Err(Error::new(op, path, ErrorKind::BadArguments).with_detail(detail))
            }
            _ => Ok(()),
        }
    }

    /// The size of the request in bytes, never underestimated.
    pub(crate) fn wire_size(&self) -> usize {
        let body = match &self.op {
            Op::Create { data, options } => create_size(&self.path, data, options),
            Op::Set { data, version } => {
                text_size(&self.path) + 4 + data.len() + 4 + size_of_condition(&self.path, *version)
            }
            Op::Delete { version } => {
                text_size(&self.path) + 8 + size_of_condition(&self.path, *version)
            }
            Op::SetAcl { acl, .. } => text_size(&self.path) + acl_size(acl) + 4,
            Op::Multi(ops) => MULTI_HEADER + ops.iter().map(MultiOp::wire_size).sum::<usize>(),
            Op::ReadMany(reads) => {
                let each = |read: &Read| MULTI_HEADER + text_size(read.path()) + 1;
                MULTI_HEADER + reads.iter().map(each).sum::<usize>()
            }
            _ => text_size(&self.path) + 8,
        };
        REQUEST_HEADER + body
    }
}

/// Refuses an ACL that was read without `ADMIN`. Servers would accept it, and no password would match it.
fn check_hashes(op: &'static str, path: &ZkPath, acl: &[Acl]) -> Result<()> {
    let Some(hidden) = acl.iter().find(|entry| entry.is_hidden()) else { return Ok(()) };
    let user = hidden.id.trim_end_matches(":x");
    let why = format!(
        "the password hash of {user:?} is hidden, so nobody could log in as that user; read the ACL with the \
         permission ADMIN, or build the entry from the password"
    );
    Err(Error::new(op, path, ErrorKind::InvalidAcl).with_detail(why))
}

impl MultiOp {
    /// Returns the size of the operation in a request, in bytes.
    ///
    /// Use it to split a long `multi` below [the servers' limit](crate::SessionOptions::with_max_request). Leave a margin
    /// for the request's header, and for a chroot or a cell's root, which can lengthen each path.
    ///
    /// ```
    /// let ops = zkcells::Multi::new().set("/motd", [0; 1000], zkcells::Version::Any).into_ops()?;
    /// assert!(ops[0].wire_size() > 1000);
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    pub fn wire_size(&self) -> usize {
        MULTI_HEADER
            + match self {
                MultiOp::Create { path, data, options } => create_size(path, data, options),
                MultiOp::Set { path, data, version } => {
                    text_size(path) + 4 + data.len() + 4 + size_of_condition(path, *version)
                }
                MultiOp::Delete { path, version } => {
                    text_size(path) + 4 + size_of_condition(path, *version)
                }
                MultiOp::Check { path, .. } => text_size(path) + 4,
            }
    }
}

/// The most bytes that a write at version -1 adds to a request, in which it is two operations of a multi.
fn size_of_condition(path: &ZkPath, version: Version) -> usize {
    if version == Version::MINUS_ONE { 3 * MULTI_HEADER + text_size(path) + 8 } else { 0 }
}

fn bare_prefix(op: &'static str, path: &ZkPath) -> Error {
    Error::new(op, path, ErrorKind::BadPath).with_detail("only a sequential create may end in /")
}
