//! Writes the copies of `zk cp` without `-r`, so that none is more open than its source.

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};

use crate::cli::context::{Context, Missing};
use crate::cli::input::endpoint::Endpoint;
use crate::cli::input::new_file::{self, Readers, file_error};
use crate::cli::term::output::Stop;
use crate::conn::{Conn, ConnExt as _};
use crate::inspect::item::Item;
use crate::model::{Acl, CreateOptions, Error, ErrorKind, Mode, Stat, Version, ZkPath, if_exists};
use crate::tree::openness::{is_more_open, is_open, is_same_acl_version, reveals};
use crate::tree::{self, ScanOptions};

/// How many copies are written at the same time if they cannot be batched.
const MAX_CONCURRENT_WRITES: usize = 64;
/// How many ACLs are read at the same time. ZooKeeper has no request for several.
const MAX_CONCURRENT_READS: usize = 1024;

/// A copy whose data has been read, but not written yet.
pub(super) struct Copy {
    pub(super) from: Endpoint,
    pub(super) missing: Missing,
    pub(super) to: Endpoint,
    pub(super) data: Bytes,
    /// The stat that came with `data`, if the source is a node.
    pub(super) stat: Option<Stat>,
}

/// The connections of the copies.
pub(super) struct Writer<'a> {
    /// The connection to the destination.
    pub(super) conn: &'a dyn Conn,
    /// The connection to the sources, unless their ACLs are ignored.
    pub(super) acls_from: Option<&'a dyn Conn>,
}

impl Writer<'_> {
    /// Writes the copies. Those of open nodes are written in one batch if possible.
    pub(super) async fn write(
        &self,
        context: &mut Context,
        mut batch: Vec<Copy>,
    ) -> Result<(), Stop> {
        let reads: Vec<_> = batch.iter_mut().map(|copy| self.protection(copy)).collect();
        let acls: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_READS).collect().await;
        let mut copies = Vec::new();
        for (copy, acl) in batch.into_iter().zip(acls) {
            match acl {
                Ok(acl) => copies.push((copy, acl)),
                Err(err) => context.report_unless(copy.missing, err),
            }
        }
        let open = copies.iter().filter(|(_, acl)| acl.is_none());
        let nodes: Vec<_> = open.filter_map(|(it, _)| Some((it.to.path()?, &it.data))).collect();
        // If the batch fails, each copy is written on its own and reports its own error. Writing twice is safe.
        let are_written =
            nodes.len() > 1 && tree::put_many(self.conn, nodes, Mode::Persistent).await.is_ok();
        let writes = copies.iter().map(|(copy, acl)| async move {
            match (&copy.to, acl) {
                (Endpoint::Node(_), None) if are_written => Ok(()),
                _ => self.write_one(copy, acl.as_deref()).await,
            }
        });
        let writes: Vec<_> = writes.collect();
        let written: Vec<_> = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES).collect().await;
        for ((Copy { from, to, data, .. }, _), written) in copies.iter().zip(written) {
            if context.check(Missing::Report, written).is_none() {
                continue;
            }
            if *to == Endpoint::Stream {
                context.out.data(data)?;
            }
            context.out.item(|| item(from, to, data))?;
        }
        Ok(())
    }

    /// Returns the ACL of the source of `copy`, if the copy must not be fully open.
    ///
    /// If the ACL has changed since the data was read, it may be too open for that data, which is replaced.
    async fn protection(&self, copy: &mut Copy) -> Result<Option<Vec<Acl>>, Error> {
        let (Some(conn), Endpoint::Node(path)) = (self.acls_from, &copy.from) else {
            return Ok(None);
        };
        if copy.to == Endpoint::Stream {
            return Ok(None);
        }
        let (mut acl, stat) = conn.acl(path).await?;
        if !copy.stat.is_some_and(|before| is_same_acl_version(&before, &stat)) {
            let options = ScanOptions::default().with_max_depth(0).with_acl();
            let entry = tree::scan(conn, path, options).next().await;
            let entry = entry.ok_or_else(|| Error::unexpected_reply("get", path))??;
            (copy.data, acl) = (entry.data, entry.acl);
        }
        Ok(is_more_open(&Acl::open(), &acl).then_some(acl))
    }

    async fn write_one(&self, copy: &Copy, acl: Option<&[Acl]>) -> Result<(), Error> {
        match (&copy.to, acl) {
            (Endpoint::Node(path), None) => {
                match tree::put(self.conn, path, &copy.data, Mode::Persistent).await {
                    Err(err) if err.kind() == ErrorKind::TooLarge => {
                        self.put_large(path, &copy.data).await
                    }
                    put => put.map(drop),
                }
            }
            (Endpoint::Node(path), Some(acl)) => self.put_protected(path, &copy.data, acl).await,
            (Endpoint::File(name), acl) => {
                let is_secret = acl.is_some_and(|acl| reveals(&Acl::open(), acl));
                let readers = if is_secret { Readers::Owner } else { Readers::Usual };
                let (file, data) = (name.clone(), copy.data.clone());
                let task =
                    tokio::task::spawn_blocking(move || new_file::overwrite(&file, &data, readers));
                let written = task.await.unwrap_or_else(|err| Err(err.into()));
                written.map_err(|err| file_error(name, err))
            }
            // The caller writes standard output itself, in order.
            (Endpoint::Stream, _) => Ok(()),
        }
    }

    /// Creates `path` with `acl`, or writes to the existing node if its ACL allows no more than `acl`.
    async fn put_protected(&self, path: &ZkPath, data: &[u8], acl: &[Acl]) -> Result<(), Error> {
        let refused = |why| Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why));
        match if_exists(self.conn.acl(path).await)? {
            Some((own, _)) if !is_open(acl) && is_more_open(&own, acl) => refused(
                "its ACL allows more than the ACL of the source; restrict it with zk acl set, or use \
                 --no-acl",
            ),
            Some(_) => self.conn.set(path, data, Version::Any).await.map(drop),
            None if acl.iter().any(Acl::is_hidden) => refused(
                "only clients with the permission `a` see the whole ACL of the source; use such \
                 credentials, or --no-acl",
            ),
            None => self.create(path, data, CreateOptions::default().with_acl(acl.to_vec())).await,
        }
    }

    /// Writes data that is too large for a `create`, but may fit into a `set`.
    async fn put_large(&self, path: &ZkPath, data: &[u8]) -> Result<(), Error> {
        match if_exists(self.conn.set(path, data, Version::Any).await)? {
            Some(_) => Ok(()),
            None => self.create(path, data, CreateOptions::default()).await,
        }
    }

    async fn create(
        &self,
        path: &ZkPath,
        data: &[u8],
        options: CreateOptions,
    ) -> Result<(), Error> {
        tree::ensure_path(self.conn, path.parent().unwrap_or_else(ZkPath::root)).await?;
        tree::create_large(self.conn, path, data, &options).await
    }
}

pub(super) fn item(from: &Endpoint, to: &Endpoint, data: &[u8]) -> Item {
    let item = Item::default().with("source", from.to_string()).with("destination", to.to_string());
    item.with("size", data.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::Perms;

    #[tokio::test]
    async fn a_secret_does_not_get_the_acl_of_the_data_that_replaced_it() {
        let (conn, path) = (MemoryConn::new(), ZkPath::new("/key").unwrap());
        let options = CreateOptions::default().with_acl(vec![Acl::world(Perms::FILE)]);
        let (_, stat) = conn.create(&path, "secret", options).await.unwrap();
        conn.set(&path, "public", Version::Any).await.unwrap();
        conn.set_acl(&path, Acl::open(), Version::Any).await.unwrap();
        let mut copy = Copy {
            from: Endpoint::Node(path),
            missing: Missing::Report,
            to: Endpoint::File("key".into()),
            data: "secret".into(),
            stat: Some(stat),
        };
        let writer = Writer { conn: &conn, acls_from: Some(&conn) };
        assert_eq!(writer.protection(&mut copy).await.unwrap(), None);
        assert_eq!(copy.data, "public");
    }
}
