//! Encodes a ZooKeeper snapshot.
//!
//! A snapshot is big endian. A buffer or string is its length and its bytes; the length -1 is null.
//!
//! ```text
//! "ZKSN", int 2, long -1
//! int n, n × (long session, int timeout)
//! int n, n × (long id, int m, m × (int permissions, string scheme, string id))
//! nodes, parents first: string path, buffer data, long ACL id, long czxid, mzxid, ctime, mtime,
//!     int version, sequence counter, aversion, long owner, pzxid
//! string "/", long Adler-32 of all bytes so far, string "/"
//! ```
//!
//! Servers may append a digest. This file has none, because a server with `digest.enabled=false` rejects it.
//!
//! The ACLs come first in the file, but are known only after the last node. So both parts are written apart, and are
//! joined at the end.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use zkcells::{Acl, Stat, null};
use zkcells_wire::{JuteRecord, write_buffer};

/// The magic number, the version, and the database id.
const HEADER: &[u8] = b"ZKSN\0\0\0\x02\xff\xff\xff\xff\xff\xff\xff\xff";
/// The string `/`, which ends the nodes and the file.
const END: &[u8] = b"\0\0\0\x01/";
/// The id of `world:anyone:cdrwa`, which has no entry in the table.
const OPEN_ACL_ID: i64 = -1;
/// How many bytes of ACLs are remembered. An ACL that was forgotten gets a second id, which servers accept.
const MAX_KNOWN_ACL_BYTES: usize = 4 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// Where the ACL id of a node is among the nodes.
#[derive(Clone, Copy)]
pub(crate) struct AclOffset(u64);

/// The two parts of a snapshot that grow, each in a temporary file.
pub(crate) struct Parts {
    acls: BufWriter<File>,
    nodes: BufWriter<File>,
    /// The size of `nodes`.
    node_bytes: u64,
    /// The buffer in which a node is encoded.
    record: BytesMut,
    /// The number of ACLs, which is also the last id.
    acl_count: i32,
    /// The ids of recent ACLs, by their encoding.
    known: HashMap<Bytes, i64>,
    known_bytes: usize,
    open: Vec<Acl>,
}

impl Parts {
    /// Returns the parts of a snapshot without nodes. Their files are in `dir`.
    pub(crate) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Parts {
            acls: BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile_in(dir)?),
            nodes: BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile_in(dir)?),
            node_bytes: 0,
            record: BytesMut::new(),
            acl_count: 0,
            known: HashMap::new(),
            known_bytes: 0,
            open: Acl::open(),
        })
    }

    /// Appends a node. An empty `acl` is open, and `stat.cversion` is the sequence counter.
    pub(crate) fn add_node(
        &mut self,
        path: &str,
        data: &[u8],
        acl: &[Acl],
        stat: &Stat,
    ) -> io::Result<AclOffset> {
        let acl_id = self.acl_id(acl)?;
        let to = &mut self.record;
        to.clear();
        let name = if path == "/" { "" } else { path };
        write_buffer(Some(name.as_bytes()), to);
        write_buffer((!null::is_null(data)).then_some(data), to);
        let acl_offset = AclOffset(self.node_bytes + to.len() as u64);
        for long in [acl_id, stat.czxid, stat.mzxid, stat.ctime, stat.mtime] {
            long.write(to);
        }
        for int in [stat.version, stat.cversion, stat.aversion] {
            int.write(to);
        }
        stat.ephemeral_owner.write(to);
        stat.pzxid.write(to);
        self.nodes.write_all(to)?;
        self.node_bytes += to.len() as u64;
        Ok(acl_offset)
    }

    /// Replaces the ACL of a node that was added earlier.
    pub(crate) fn replace_acl(
        &mut self,
        AclOffset(offset): AclOffset,
        acl: &[Acl],
    ) -> io::Result<()> {
        let acl_id = self.acl_id(acl)?;
        self.nodes.seek(SeekFrom::Start(offset))?;
        self.nodes.write_all(&acl_id.to_be_bytes())?;
        self.nodes.seek(SeekFrom::End(0)).map(drop)
    }

    fn acl_id(&mut self, acl: &[Acl]) -> io::Result<i64> {
        if acl.is_empty() || acl == self.open {
            return Ok(OPEN_ACL_ID);
        }
        let entries: Vec<zkcells_wire::Acl> = acl.iter().cloned().map(Into::into).collect();
        let mut encoded = BytesMut::new();
        JuteRecord::write(&entries, &mut encoded);
        if let Some(id) = self.known.get(&encoded[..]) {
            return Ok(*id);
        }
        self.acl_count = self.acl_count.checked_add(1).ok_or(io::ErrorKind::FileTooLarge)?;
        let id = i64::from(self.acl_count);
        self.acls.write_all(&id.to_be_bytes())?;
        self.acls.write_all(&encoded)?;
        if self.known_bytes > MAX_KNOWN_ACL_BYTES {
            self.known.clear();
            self.known_bytes = 0;
        }
        self.known_bytes += encoded.len();
        self.known.insert(encoded.into(), id);
        Ok(id)
    }

    /// Writes the whole snapshot to `to`.
    pub(crate) fn join(self, to: &mut dyn Write) -> io::Result<()> {
        let mut start = BytesMut::from(HEADER);
        let session_count: i32 = 0;
        session_count.write(&mut start);
        self.acl_count.write(&mut start);
        let content = Read::chain(&start[..], rewound(self.acls)?).chain(rewound(self.nodes)?);
        let mut content = BufReader::with_capacity(BUFFER_BYTES, content.chain(END));
        let mut checksum = adler2::Adler32::new();
        while let chunk @ [_, ..] = content.fill_buf()? {
            checksum.write_slice(chunk);
            to.write_all(chunk)?;
            let written = chunk.len();
            content.consume(written);
        }
        to.write_all(&u64::from(checksum.checksum()).to_be_bytes())?;
        to.write_all(END)
    }
}

fn rewound(part: BufWriter<File>) -> io::Result<File> {
    let mut file = part.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.rewind().map(|()| file)
}
