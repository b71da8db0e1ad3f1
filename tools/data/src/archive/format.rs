//! The file format of backups: JSON lines, optionally compressed with zstd.
//!
//! A file has a `HeaderLine`, one `NodeLine` per node in depth-first order, and an `EndLine`. `BackupReader`
//! parses and validates a file for `Archive`.

use std::fs::File;
use std::io;
use std::io::{BufRead, BufReader, Read, Write};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::ser::{Formatter, Serializer};
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, depth_first};
use zkcells::{Acl, Error, ErrorKind, Mode, Perms, Stat, ZkPath, null};
use zkcells_os::files;
use zkcells_text::TextReader;
use zkcells_wire::rules::MAX_TTL_MILLIS;

use crate::decode::is_terminal_control;
use crate::sources::{CaptureInfo, Consistency, Place, Source};

const VERSION: u64 = 2;
/// How the header starts if `zk` has written it.
const SIGNATURE: &[u8] = br#"{"zkcells_backup""#;
/// The size limit of a header that starts otherwise, because another tool has rewritten it.
const MAX_FOREIGN_HEADER_BYTES: u64 = 1 << 20;
const NO_BACKUP: &str = "it is not a backup of zkcells";
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The size limit of a line in bytes. It exceeds the Base64 size of the largest possible node.
const MAX_LINE_BYTES: u64 = 400 << 20;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The first line: the format version, the saved subtrees, their origin, and what the backup lacks.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HeaderLine {
    zkcells_backup: u64,
    roots: Vec<ZkPath>,
    /// In milliseconds since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    time: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    places: Vec<Place>,
    #[serde(default, skip_serializing_if = "is_default")]
    ensembles: Vec<ZkPath>,
    #[serde(default, skip_serializing_if = "is_default")]
    excluded: Vec<ZkPath>,
    #[serde(default, skip_serializing_if = "is_default")]
    no_acl: bool,
    /// The first root in each cell, and the zxid of its cut.
    #[serde(default, skip_serializing_if = "is_default")]
    zxids: Vec<(ZkPath, i64)>,
    #[serde(default, skip_serializing_if = "is_default")]
    inconsistent: Option<String>,
}

/// The field that the first line has in every version.
#[derive(Deserialize)]
struct VersionField {
    zkcells_backup: u64,
}

impl HeaderLine {
    pub(super) fn new(source: &dyn Source, options: BackupOptions) -> Self {
        let Scope { roots, excluded } = source.scope().clone();
        let (zxids, inconsistent) = match source.consistency() {
            Consistency::At(zxids) => (zxids, None),
            Consistency::Inconsistent(why) => (Vec::new(), Some(why)),
            _ => (Vec::new(), None),
        };
        let no_acl = options.no_acl || !source.has_acls();
        let CaptureInfo { time, places, ensembles, .. } = source.capture_info();
        let time = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let time = time.and_then(|time| time.as_millis().try_into().ok());
        HeaderLine {
            zkcells_backup: VERSION,
            roots,
            time,
            places,
            ensembles,
            excluded,
            no_acl,
            zxids,
            inconsistent,
        }
    }

    pub(super) fn capture_info(&self) -> CaptureInfo {
        let time = self.time.map(Duration::from_millis);
        CaptureInfo {
            time: time.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(time)),
            places: self.places.clone(),
            ensembles: self.ensembles.clone(),
        }
    }

    pub(super) fn has_acls(&self) -> bool {
        !self.no_acl
    }

    pub(super) fn consistency(&self) -> Consistency {
        match &self.inconsistent {
            Some(why) => Consistency::Inconsistent(why.clone()),
            None if self.zxids.is_empty() => Consistency::Unknown,
            None => Consistency::At(self.zxids.clone()),
        }
    }
}

/// The last line: the number of nodes. A file without this line is incomplete.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EndLine {
    pub(super) end: usize,
}

/// `czxid`, `mzxid`, `pzxid`, `ctime`, `mtime`, `version`, `cversion`, `aversion` and `numChildren`.
type StatFields = (i64, i64, i64, i64, i64, i32, i32, i32, i32);

/// One saved node. `owner` is the session of an ephemeral node. Without a stat, `next` is the sequence counter.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct NodeLine {
    path: String,
    #[serde(skip_serializing_if = "is_default")]
    data: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    acl: Vec<(String, String, u32)>,
    #[serde(skip_serializing_if = "is_default")]
    stat: Option<StatFields>,
    #[serde(skip_serializing_if = "is_default")]
    next: u32,
    #[serde(skip_serializing_if = "is_default")]
    container: bool,
    /// In milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    ttl: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    owner: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    unreadable: Option<String>,
}

impl NodeLine {
    pub(super) fn of(Entry { path, data, stat, acl, mode, .. }: &Entry) -> Self {
        let Stat { czxid, mzxid, pzxid, ctime, mtime, version, cversion, aversion, .. } = *stat;
        let fields =
            (czxid, mzxid, pzxid, ctime, mtime, version, cversion, aversion, stat.num_children);
        let ttl = mode.and_then(Mode::ttl);
        let text = std::str::from_utf8(data).ok().filter(|text| !text.contains('\0'));
        let acl = if *acl == Acl::open() { &[][..] } else { acl };
        NodeLine {
            path: path.to_string(),
            data: text.filter(|_| !null::is_null(data)).map(String::from),
            base64: text.is_none().then(|| STANDARD.encode(data)),
            acl: acl.iter().map(|it| (it.scheme.clone(), it.id.clone(), it.perms.bits())).collect(),
            stat: Some(fields),
            next: 0,
            container: *mode == Some(Mode::Container),
            ttl: ttl.map(|ttl| ttl.as_millis().try_into().unwrap_or(i64::MAX)),
            owner: (stat.ephemeral_owner != 0).then(|| format!("{:#x}", stat.ephemeral_owner)),
            unreadable: None,
        }
    }

    pub(super) fn unreadable(path: ZkPath, why: ErrorKind) -> Self {
        NodeLine {
            path: path.to_string(),
            unreadable: Some(why.to_string()),
            ..NodeLine::default()
        }
    }

    fn into_entry(self, path: ZkPath, header: &HeaderLine) -> io::Result<Entry> {
        let data = match (self.data, self.base64) {
            (None, None) => null::data(),
            (Some(text), None) => text.into(),
            (None, Some(text)) => STANDARD.decode(text).map_err(io::Error::other)?.into(),
            (Some(_), Some(_)) => return Err(io::Error::other("it has both data and base64")),
        };
        let owner = self.owner.map_or(Some(0), |text| zkcells_wire::parse_id(&text));
        let owner =
            owner.ok_or_else(|| io::Error::other("its owner is not a session id such as 0x1f"))?;
        // `cversion` counts creates and deletes, so without children it is twice the sequence counter.
        let cversion =
            self.next.checked_mul(2).ok_or_else(|| io::Error::other("next is too large"))?;
        if self.stat.is_some() && self.next > 0 {
            return Err(io::Error::other("it has both stat and next"));
        }
        let (czxid, mzxid, pzxid, ctime, mtime, version, cversion, aversion, num_children) =
            self.stat.unwrap_or((0, 0, 0, 0, 0, 0, cversion.cast_signed(), 0, 0));
        let mode = match (self.container, self.ttl) {
            (false, None) => None,
            (true, None) => Some(Mode::Container),
            (false, Some(ttl @ 1..=MAX_TTL_MILLIS)) => {
                Some(Mode::Ttl(Duration::from_millis(ttl.unsigned_abs())))
            }
            _ => return Err(io::Error::other("its ttl is not valid")),
        };
        let stat = Stat {
            czxid,
            mzxid,
            pzxid,
            ctime,
            mtime,
            version,
            cversion,
            aversion,
            num_children,
            ephemeral_owner: owner,
            data_length: data.len().try_into().unwrap_or(i32::MAX),
        };
        let entry =
            |(scheme, id, bits): (String, String, _)| Acl::new(Perms::from_bits(bits), scheme, id);
        let acl = if self.acl.is_empty() && !header.no_acl {
            Acl::open()
        } else {
            self.acl.into_iter().map(entry).collect()
        };
        Ok(Entry::new(path, data, stat).with_acl(acl).with_mode(mode))
    }
}

pub(super) fn write_line(to: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
    line.serialize(&mut Serializer::with_formatter(&mut *to, EscapingFormatter))?;
    to.write_all(b"\n")
}

/// Writes compact JSON that is safe on a terminal. JSON itself escapes only the control characters below the space.
struct EscapingFormatter;

impl Formatter for EscapingFormatter {
    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        to: &mut W,
        text: &str,
    ) -> io::Result<()> {
        // Most data is ASCII, which need not be decoded.
        if text.is_ascii() && !text.contains('\x7f') {
            return to.write_all(text.as_bytes());
        }
        let mut rest = text;
        while let Some((at, c)) = rest.char_indices().find(|(_, c)| is_terminal_control(*c)) {
            let (plain, after) = rest.split_at(at);
            write!(to, "{plain}\\u{:04x}", u32::from(c))?;
            rest = after.split_at(c.len_utf8()).1;
        }
        to.write_all(rest.as_bytes())
    }
}

/// Reads a file at a private offset, so that several readers can share the file.
pub(super) struct Cursor<'a> {
    pub(super) file: &'a File,
    pub(super) offset: u64,
}

impl Read for Cursor<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        files::read_at(self.file, to, self.offset).inspect(|count| self.offset += *count as u64)
    }
}

/// A path with its node, or with the reason why the backup lacks it.
pub(super) type Saved = (ZkPath, Result<Entry, Error>);

/// Reads the nodes of a backup one by one, and checks their order and count.
pub(super) struct BackupReader<'a> {
    lines: Lines<'a>,
    pub(super) header: HeaderLine,
    previous: Option<ZkPath>,
    /// The number of nodes read so far.
    nodes: usize,
    /// How many of the header's roots have been read so far.
    roots: usize,
}

impl<'a> BackupReader<'a> {
    pub(super) fn new(file: &'a File) -> io::Result<Self> {
        let mut text: Box<dyn BufRead + Send> =
            Box::new(BufReader::new(Cursor { file, offset: 0 }));
        if text.fill_buf()?.starts_with(&ZSTD_MAGIC) {
            text = decompress(text)?;
        }
        if text.fill_buf()?.starts_with(b"PK") {
            return Err(io::Error::other("it is a zip archive; use zk unzip"));
        }
        let mut lines = Lines { text: TextReader::new(text), number: 0 };
        let first = lines.first().map_err(|err| match err.kind() {
            io::ErrorKind::InvalidData => {
                io::Error::other(format!("{NO_BACKUP}, or is not saved as UTF-8"))
            }
            _ => err,
        })?;
        let header =
            match serde_json::from_slice(&first).ok().map(|it: VersionField| it.zkcells_backup) {
                Some(VERSION) => serde_json::from_slice(&first)?,
                Some(version) => {
                    return Err(io::Error::other(format!(
                        "its format has version {version}; update zkcells"
                    )));
                }
                None => return Err(io::Error::other(NO_BACKUP)),
            };
        Ok(BackupReader { lines, header, previous: None, nodes: 0, roots: 0 })
    }

    pub(super) fn scope(&self) -> Scope {
        Scope { roots: self.header.roots.clone(), excluded: self.header.excluded.clone() }
    }

    /// Returns the next node, or `None` at a valid end.
    pub(super) fn next(&mut self) -> io::Result<Option<Saved>> {
        self.read().map_err(|err| match err.raw_os_error() {
            Some(_) => err,
            None => io::Error::other(format!("line {}: {err}", self.lines.number)),
        })
    }

    fn read(&mut self) -> io::Result<Option<Saved>> {
        let text = self.lines.next(MAX_LINE_BYTES)?;
        if text.is_empty() {
            return Err(io::Error::other("the backup is incomplete: its last line is missing"));
        }
        let mut line: NodeLine = match serde_json::from_slice(&text) {
            Ok(line) => line,
            Err(err) => {
                // A line that is not a node must be the end line. If it is neither, it is reported as a bad node.
                return self.check_end(serde_json::from_slice(&text).or(Err(err))?).map(|()| None);
            }
        };
        let path = ZkPath::new(&line.path).map_err(io::Error::other)?;
        self.check_order(&path)?;
        let entry = match line.unreadable.take() {
            None => Ok(line.into_entry(path.clone(), &self.header)?),
            Some(why) => Err(Error::new("restore", &path, ErrorKind::NoAuth).with_detail(format!(
                "the backup is partial: this could not be read when it was made ({why})"
            ))),
        };
        Ok(Some((path, entry)))
    }

    /// Checks the order of nodes. A comparison with unsorted nodes would delete the wrong ones.
    fn check_order(&mut self, path: &ZkPath) -> io::Result<()> {
        let previous = self.previous.replace(path.clone());
        let root = self.roots.checked_sub(1).and_then(|last| self.header.roots.get(last));
        // In depth-first order, a node follows its parent or a descendant of its parent, unless it is the next root.
        let has_parent = if root.is_some_and(|root| path.is_in(root)) {
            previous.as_ref().zip(path.parent()).is_some_and(|(it, parent)| it.is_in(&parent))
        } else {
            self.roots += 1;
            self.header.roots.get(self.roots - 1) == Some(path)
        };
        self.nodes += 1;
        if has_parent && previous.is_none_or(|previous| depth_first(&previous, path).is_lt()) {
            return Ok(());
        }
        Err(io::Error::other(format!("{path} must follow its parent, and siblings must be sorted")))
    }

    fn check_end(&mut self, EndLine { end }: EndLine) -> io::Result<()> {
        let why = match self.header.roots.get(self.roots) {
            Some(root) => format!("the node {root} is missing"),
            None if end != self.nodes => {
                format!("the last line counts {end} nodes, but the file has {}", self.nodes)
            }
            // Reading to the end also verifies the checksum.
            None if !self.lines.next(MAX_FOREIGN_HEADER_BYTES)?.is_empty() => {
                "more text follows the end".into()
            }
            None => return Ok(()),
        };
        Err(io::Error::other(why))
    }
}

/// The lines of a backup that are not blank.
struct Lines<'a> {
    text: TextReader<Box<dyn BufRead + Send + 'a>>,
    /// The number of the last line that was read.
    number: usize,
}

impl Lines<'_> {
    /// Returns at most `limit` bytes of the next line; nothing at the end.
    fn next(&mut self, limit: u64) -> io::Result<Vec<u8>> {
        loop {
            let mut line = Vec::new();
            self.number += 1;
            (&mut self.text).take(limit).read_until(b'\n', &mut line)?;
            if line.is_empty() || !line.trim_ascii().is_empty() {
                return Ok(line);
            }
        }
    }

    /// Returns the first line, or only its start if it cannot be a header.
    fn first(&mut self) -> io::Result<Vec<u8>> {
        let mut line = self.next(MAX_FOREIGN_HEADER_BYTES)?;
        if line.starts_with(SIGNATURE) && !line.ends_with(b"\n") {
            (&mut self.text).take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
        }
        Ok(line)
    }
}

/// Whether `file` starts like a backup.
pub(crate) fn has_signature(file: File) -> io::Result<bool> {
    let mut bytes = BufReader::new(file);
    if bytes.fill_buf()?.starts_with(&ZSTD_MAGIC) {
        return Ok(true);
    }
    let mut lines = Lines { text: TextReader::new(Box::new(bytes)), number: 0 };
    Ok(lines.next(SIGNATURE.len() as u64)? == SIGNATURE)
}

#[cfg(feature = "zstd")]
fn decompress<'a>(packed: impl BufRead + Send + 'a) -> io::Result<Box<dyn BufRead + Send + 'a>> {
    Ok(Box::new(BufReader::new(Unpacked(zstd::Decoder::with_buffer(packed)?))))
}

/// A decoder that reports a truncated file as such. zstd calls it an incomplete frame.
#[cfg(feature = "zstd")]
struct Unpacked<R>(R);

#[cfg(feature = "zstd")]
impl<R: io::Read> io::Read for Unpacked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|err| match err.kind() {
            io::ErrorKind::UnexpectedEof => {
                io::Error::other("the backup is truncated; copy it again, or use an older one")
            }
            _ => err,
        })
    }
}

#[cfg(not(feature = "zstd"))]
fn decompress<T>(_: T) -> io::Result<T> {
    Err(crate::no_zstd())
}

/// The options of [`backup`](super::backup).
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// The encoding.
    pub format: Format,
    /// Whether ephemeral nodes are listed. Default: no.
    pub ephemerals: bool,
    /// Whether ACLs are left out. Default: no.
    pub no_acl: bool,
}

/// The encoding of a backup. Readers detect it automatically.
///
/// # File format, version 2
///
/// A backup is UTF-8 text with one JSON object per line, by default in one zstd frame with a checksum. `zstd -dc` shows
/// it:
///
/// ```json
/// {"zkcells_backup":2,"roots":["/app"],"time":1798000001000,"zxids":[["/app",9]]}
/// {"path":"/app","stat":[2,2,9,1798000000000,1798000000000,0,3,0,3]}
/// {"path":"/app/logo","base64":"iVBORw==","stat":[3,3,3,1798000000100,1798000000100,0,0,0,0]}
/// {"path":"/app/motd","data":"hello","acl":[["world","anyone",1]],"stat":[4,7,4,1798000000200,1798000000900,2,0,1,0]}
/// {"path":"/app/private","unreadable":"permission denied"}
/// {"end":4}
/// ```
///
/// The last line counts the lines between the first and the last. A file without it is rejected. The first line has:
///
/// | key | meaning |
/// |---|---|
/// | `roots`, `excluded` | the saved subtrees, and the parts left out |
/// | `time` | the start, in milliseconds since 1970 by the client's clock |
/// | `places` | objects with a saved `path`, its `servers`, and its `server_path` including the chroot |
/// | `ensembles` | the paths that are whole ensembles |
/// | `zxids` or `inconsistent` | each cell's first root with the zxid of its cut, or why there is no cut |
/// | `no_acl` | `true` if ACLs were not saved |
///
/// Each node follows its parent, and siblings are sorted by the bytes of their names.
///
/// | key | meaning | if it is missing |
/// |---|---|---|
/// | `path` | the whole path | |
/// | `data` or `base64` | the data as text, or else in Base64 | null data |
/// | `acl` | entries of scheme, id, and the sum of read 1, write 2, create 4, delete 8, admin 16 | all permissions for all clients |
/// | `stat` | czxid, mzxid, pzxid, ctime, mtime, version, cversion, aversion and numChildren, as clients see them | all 0 |
/// | `next` | in place of `stat`: the number of the next sequential child | 0 |
/// | `owner` | the session of an ephemeral node; `0x8000000000000000` for a container of ClickHouse Keeper | persistent |
/// | `container`, `ttl` | `true` for a container; the TTL in milliseconds | persistent, or unknown |
/// | `unreadable` | why this subtree is missing | |
///
/// Unknown keys are errors, so after the first release a new key needs a new version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Format {
    /// Lines of JSON, compressed by zstd.
    #[default]
    Zstd,
    /// Lines of JSON as plain text.
    Jsonl,
}
