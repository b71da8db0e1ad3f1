//! `Spool`: the result of a scan in a temporary file without a name.

use std::fs::File;
use std::io;
use std::io::{BufReader, BufWriter, Read as _, Write as _};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use zkcells::tree::Entry;
use zkcells::{Acl, Error, Node, ZkPath, null};
use zkcells_wire::{JuteRecord, WireError};

use super::format::{Cursor, Saved};

const BUFFER_BYTES: usize = 256 << 10;
const NO_ERROR: i64 = -1;

/// Nodes and errors in the order in which they were added.
///
/// A record has its length, a path, and either `NO_ERROR` and a node, or the index of an error.
#[derive(Debug)]
pub(super) struct Spool {
    file: BufWriter<File>,
    records: usize,
    bytes: u64,
    /// The distinct errors, without regard to their paths.
    errors: Vec<Error>,
    record: BytesMut,
}

impl Spool {
    pub(super) fn new() -> io::Result<Self> {
        let file = BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile()?);
        Ok(Spool { file, records: 0, bytes: 0, errors: Vec::new(), record: BytesMut::new() })
    }

    pub(super) fn len(&self) -> usize {
        self.records
    }

    /// Returns the offset of the next record.
    pub(super) fn end(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, entry: Result<Entry, Error>) -> io::Result<()> {
        let to = &mut self.record;
        to.clear();
        match entry {
            Ok(Entry { path, data, stat, acl, .. }) => {
                path.to_string().write(to);
                NO_ERROR.write(to);
                null::to_option(data).write(to);
                stat.write(to);
                acl.into_iter().map(zkcells_wire::Acl::from).collect::<Vec<_>>().write(to);
            }
            Err(err) => {
                err.path().to_owned().write(to);
                let is_same = |it: &Error| (it.kind(), it.detail()) == (err.kind(), err.detail());
                if !self.errors.last().is_some_and(is_same) {
                    self.errors.push(err);
                }
                (self.errors.len() as i64 - 1).write(to);
            }
        }
        self.records += 1;
        self.bytes += (size_of::<usize>() + to.len()) as u64;
        self.file.write_all(&to.len().to_ne_bytes())?;
        self.file.write_all(to)
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }

    /// Reads the records between two offsets. Call [`flush`](Self::flush) first.
    pub(super) fn read(&self, part: Range<u64>) -> impl Iterator<Item = io::Result<Saved>> + Send {
        let bytes = part.end - part.start;
        let capacity = bytes.min(BUFFER_BYTES as u64) as usize;
        let file = Cursor { file: self.file.get_ref(), offset: part.start };
        let mut from = BufReader::with_capacity(capacity, file).take(bytes);
        std::iter::from_fn(move || {
            // An error ends the iterator, because the start of the next record is then unknown.
            (from.limit() > 0)
                .then(|| self.read_record(&mut from).inspect_err(|_| from.set_limit(0)))
        })
    }

    fn read_record(&self, from: &mut impl io::Read) -> io::Result<Saved> {
        let mut length = [0; size_of::<usize>()];
        from.read_exact(&mut length)?;
        let mut record = vec![0; usize::from_ne_bytes(length)];
        from.read_exact(&mut record)?;
        let mut record = Bytes::from(record);
        let path = String::read(&mut record).map_err(io::Error::other)?;
        let path = ZkPath::new(path).map_err(io::Error::other)?;
        let entry = self.decode(&path, &mut record).map_err(io::Error::other)?;
        Ok((path, entry))
    }

    fn decode(&self, path: &ZkPath, from: &mut Bytes) -> Result<Result<Entry, Error>, WireError> {
        let index = usize::try_from(i64::read(from)?);
        if let Some(err) = index.ok().and_then(|index| self.errors.get(index)) {
            return Ok(Err(err.clone().at(path)));
        }
        let data = Option::<Bytes>::read(from)?.unwrap_or_else(null::data);
        let node = Node { data, stat: JuteRecord::read(from)? };
        let acl = Vec::<zkcells_wire::Acl>::read(from)?.into_iter().map(Acl::from).collect();
        Ok(Ok(Entry::new(path.clone(), node.data, node.stat).with_acl(acl)))
    }
}
