//! Tests with files that are made by hand. `tools/tests/all/data/directories.rs` reads real servers' files.

use std::io::Write as _;
use std::time::{Duration, SystemTime};

use futures::{StreamExt as _, TryStreamExt as _};
use proptest::prelude::*;
use tempfile::TempDir;
use zkcells::{Acl, ConnExt as _, MemoryEnsemble, Mode, Perms, Version};

use super::*;
use crate::archive::{BackupOptions, backup};
use crate::sources::Subtree;

const SESSION: i64 = 0x51;
const EPOCH: i64 = 1 << 32;

#[derive(Clone, Default)]
struct Out(Vec<u8>);

impl Out {
    fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    fn int(self, number: i32) -> Self {
        self.raw(&number.to_be_bytes())
    }

    fn long(self, number: i64) -> Self {
        self.raw(&number.to_be_bytes())
    }

    fn text(self, text: impl AsRef<[u8]>) -> Self {
        self.int(text.as_ref().len() as i32).raw(text.as_ref())
    }

    fn read_only_acl(self) -> Self {
        self.int(1).int(1).text("world").text("anyone")
    }

    fn seal(self) -> Self {
        let checksum = adler2::adler32_slice(&self.0);
        self.long(checksum.into()).text("/")
    }
}

/// A transaction's type and fields.
type Op = (i32, Out);

fn create(path: &str, next_sequence: i32) -> Op {
    (1, Out::default().text(path).text("new").read_only_acl().raw(&[0]).int(next_sequence))
}

fn ephemeral(path: &str) -> Op {
    (1, Out::default().text(path).int(-1).read_only_acl().raw(&[1]).int(1))
}

fn set(path: &str, version: i32) -> Op {
    (5, Out::default().text(path).text(format!("v{version}")).int(version))
}

fn delete(path: &str) -> Op {
    (2, Out::default().text(path))
}

fn multi(ops: &[Op]) -> Op {
    let count = Out::default().int(ops.len() as i32);
    (14, ops.iter().fold(count, |out, (code, fields)| out.int(*code).text(&fields.0)))
}

fn with_digest((code, fields): Op, digest: i64) -> Op {
    (code, fields.int(2).long(digest))
}

fn body(zxid: i64, (code, fields): &Op) -> Vec<u8> {
    Out::default().long(SESSION).int(0).long(zxid).long(zxid * 1000).int(*code).raw(&fields.0).0
}

fn log_of(bodies: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let record = |out: Out, body: Vec<u8>| {
        out.long(adler2::adler32_slice(&body).into()).text(body).raw(b"B")
    };
    bodies.into_iter().fold(Out::default().raw(b"ZKLG").int(2).long(0), record).0
}

/// A snapshot before its seal, with the root and `nodes`: path, ACL id and mzxid.
fn unsealed(nodes: &[(&str, i64, i64)]) -> Out {
    let header = Out::default().raw(b"ZKSN").int(2).long(-1).int(0).int(0);
    let node = |out: Out, (path, acl, mzxid): &(&str, i64, i64)| {
        out.text(path).text("old").long(*acl).long(0).long(*mzxid).raw(&[0; 44])
    };
    [("", -1, 0)].iter().chain(nodes).fold(header, node).text("/")
}

struct Dir(TempDir);

impl Dir {
    fn new() -> Self {
        Dir(TempDir::new().unwrap())
    }

    fn file(self, name: &str, bytes: &[u8]) -> Self {
        std::fs::write(self.0.path().join(name), bytes).unwrap();
        self
    }

    fn snapshot(self, zxid: i64, nodes: &[(&str, i64, i64)]) -> Self {
        self.file(&format!("snapshot.{zxid:x}"), &unsealed(nodes).seal().0)
    }

    fn log(self, first: i64, ops: &[Op]) -> Self {
        let log = log_of((first..).zip(ops).map(|(zxid, op)| body(zxid, op)));
        self.file(&format!("log.{first:x}"), &Out(log).raw(&[0; 300]).0)
    }

    fn edit(self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) -> Self {
        let mut bytes = std::fs::read(self.0.path().join(name)).unwrap();
        edit(&mut bytes);
        self.file(name, &bytes)
    }

    fn open(&self) -> Result<OfflineConn, Error> {
        OfflineConn::open(self.0.path(), &OfflineOptions::default())
    }

    fn at(&self, zxid: i64) -> Result<OfflineConn, Error> {
        OfflineConn::open(
            self.0.path(),
            &OfflineOptions { at: Some(Point::Zxid(zxid)), log_dir: None },
        )
    }
}

fn entries(conn: &OfflineConn) -> Vec<Entry> {
    let entries = conn.entries(vec![ZkPath::root()], ScanOptions::default().including_acls());
    entries.try_collect().now_or_never().unwrap().unwrap()
}

/// Lists the nodes below the root as `path=data`.
fn listing(conn: Result<OfflineConn, Error>) -> String {
    let line = |entry: &Entry| format!("{}={}", entry.path, entry.data.escape_ascii());
    entries(&conn.unwrap()).iter().skip(1).map(line).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_fails(result: Result<OfflineConn, Error>, file: &str, why: &str) {
    let err = result.unwrap_err();
    assert!(err.path().ends_with(file) && err.to_string().contains(why), "{err}");
}

#[test]
fn a_failed_multi_changes_nothing() {
    let failed = multi(&[set("/a", 1), (-1, Out::default().int(-101))]);
    let dir = Dir::new().snapshot(1, &[("/a", -1, 1)]).log(2, &[failed, multi(&[create("/b", 2)])]);
    assert_eq!(listing(dir.open()), "/a=old /b=new");
}

#[test]
fn a_missing_acl_comes_from_the_log_or_is_an_error() {
    let dir = Dir::new().snapshot(1, &[("/a", 7, 2)]);
    assert_fails(dir.log(2, &[set("/a", 1)]).open(), "snapshot.1", "offset 116: the ACL 7 of /a");
    let dir = Dir::new().snapshot(1, &[("/a", 7, 2)]).log(2, &[create("/a", 1)]);
    assert_eq!(entries(&dir.open().unwrap())[1].acl, [Acl::world(Perms::READ)]);
}

#[test]
fn a_closed_session_loses_its_nodes_with_or_without_a_list() {
    let bare = (-11, Out::default());
    let listed = (-11, Out::default().int(1).text("/abc"));
    for close in [with_digest(bare.clone(), 9), with_digest(listed.clone(), 9), bare, listed] {
        let dir = Dir::new().snapshot(0, &[]).log(1, &[ephemeral("/abc"), close]);
        assert_eq!(entries(&dir.at(1).unwrap())[1].stat.ephemeral_owner, SESSION);
        let nodes = entries(&dir.open().unwrap());
        assert_eq!((nodes.len(), nodes[0].stat.pzxid, nodes[0].stat.cversion), (1, 2, 2));
        let last = History::open(dir.0.path(), &OfflineOptions::default()).unwrap().last();
        let paths = vec![ZkPath::new("/abc").unwrap()];
        assert_eq!(last.unwrap().unwrap().changes, [LoggedOp::CloseSession(paths)]);
    }
}

/// The sessions of server 255 begin like the owners of TTL nodes.
#[test]
fn an_ephemeral_node_of_server_255_is_no_ttl_node() {
    const OWNER: i64 = 0xff << 56 | 0x1234_0000;
    let snapshot = |sessions: Out| {
        let header = Out::default().raw(b"ZKSN").int(2).long(-1).raw(&sessions.0).int(0);
        let node = |out: Out, (path, owner)| {
            out.text(path).text("").long(-1).raw(&[0; 44]).long(owner).long(0)
        };
        let nodes = [("", 0), ("/a", OWNER), ("/ttl", OWNER + 1)];
        Dir::new().file("snapshot.1", &nodes.into_iter().fold(header, node).text("/").seal().0)
    };
    let log = |op: Op| log_of([Out::default().long(OWNER).raw(&body(2, &op)[8..]).0]);
    let dir = snapshot(Out::default().int(1).long(OWNER).int(4000));
    let nodes = entries(&dir.file("log.2", &log(ephemeral("/b"))).open().unwrap());
    let owners: Vec<_> = nodes.iter().map(|node| node.stat.ephemeral_owner).collect();
    assert_eq!(owners, [0, OWNER, OWNER, 0]);
    assert!(matches!(nodes[3].mode, Some(Mode::Ttl(_))) && nodes[1].mode.is_none());
    // A session that is being closed has left the table before its nodes leave the tree.
    let closing = snapshot(Out::default().int(0)).file("log.2", &log((-11, Out::default())));
    assert_eq!(listing(closing.open()), "/ttl=");
}

#[test]
fn a_gap_is_an_error_but_a_new_epoch_is_not() {
    let first = || Dir::new().snapshot(0, &[]).log(1, &[with_digest(create("/a", 1), 5)]);
    let open = |digest| with_digest((-10, Out::default().int(4000)), digest);
    let gap = first().log(3, &[set("/a", 2)]);
    assert_fails(
        gap.open(),
        "log.3",
        "offset 16: the transactions between 0x1 and 0x3 are missing",
    );
    assert_eq!(listing(gap.at(1)), "/a=new");
    assert_fails(first().log(EPOCH + 2, &[open(5)]).open(), "log.100000002", "missing");
    assert_fails(first().log(EPOCH + 1, &[open(6)]).open(), "log.100000001", "missing");
    let epochs = first().log(EPOCH + 1, &[open(5), set("/a", 1)]);
    assert_eq!(listing(epochs.open()), "/a=v1");
    assert_fails(epochs.at(2), "", "no transaction 0x2");
}

/// A follower of ZooKeeper 3.8.0 logged 366, 367, 366, 367 after it had received a snapshot under load.
#[test]
fn a_repeated_record_is_skipped_if_it_is_equal() {
    let with_log = |start, records: [(i64, i32); 5]| {
        let log = log_of(records.map(|(zxid, version)| body(zxid, &set("/a", version))));
        Dir::new().snapshot(start, &[("/a", -1, 1)]).file("log.2", &log)
    };
    for start in 1..=3 {
        let dir = with_log(start, [(2, 1), (3, 2), (2, 1), (3, 2), (4, 3)]);
        assert_eq!(listing(dir.open()), "/a=v3");
        let history = History::open(dir.0.path(), &OfflineOptions::default()).unwrap();
        assert_eq!(Vec::from_iter(history.map(|it| it.unwrap().zxid)), [2, 3, 4]);
    }
    let other = with_log(1, [(2, 1), (3, 2), (2, 1), (3, 7), (4, 3)]);
    assert_fails(other.open(), "log.2", "do not belong together");
}

/// The files of a leader that logged a delete of `/a`, and later received the snapshot `received`, which has `/a`.
fn former_leader(received: i64) -> Dir {
    let dir = Dir::new().snapshot(0, &[]);
    let dir = dir.log(EPOCH + 1, &[create("/a", 1), set("/a", 1), delete("/a")]);
    dir.snapshot(received, &[("/a", -1, EPOCH + 2)])
}

#[test]
fn a_tree_with_writes_that_were_perhaps_never_committed_is_inconsistent() {
    for received in [2 * EPOCH + 5, 2 * EPOCH] {
        let continued = former_leader(received).log(received + 1, &[set("/a", 2)]);
        for dir in [continued, former_leader(received)] {
            let found = dir.at(EPOCH + 3).unwrap().consistency();
            let Consistency::Inconsistent(why) = found else { panic!("{found:?}") };
            assert!(why.contains("--at 0x100000002"), "{why}");
            assert!(matches!(dir.at(EPOCH + 2).unwrap().consistency(), Consistency::At(_)));
            assert!(matches!(dir.open().unwrap().consistency(), Consistency::At(_)));
        }
    }
}

#[test]
fn the_advice_at_a_gap_names_a_committed_transaction() {
    let dir = former_leader(2 * EPOCH + 5).log(2 * EPOCH + 6, &[set("/a", 2)]);
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(EPOCH as u64 + 9);
    for point in [Point::Time(time), Point::Zxid(2 * EPOCH + 1)] {
        let read =
            OfflineConn::open(dir.0.path(), &OfflineOptions { at: Some(point), log_dir: None });
        assert_fails(read, "log.200000006", "--at 0x100000002 ");
    }
}

#[test]
fn a_later_log_or_snapshot_confirms_the_end_of_an_epoch() {
    let close = (-11, Out::default());
    let first = || Dir::new().snapshot(0, &[]).log(EPOCH + 1, &[create("/a", 1), close.clone()]);
    let continued = first().log(2 * EPOCH + 1, &[delete("/a")]).snapshot(2 * EPOCH + 1, &[]);
    let received = first().snapshot(2 * EPOCH + 5, &[("/a", -1, EPOCH + 1)]);
    for dir in [continued, received] {
        assert!(matches!(dir.at(EPOCH + 2).unwrap().consistency(), Consistency::At(_)));
    }
}

fn digest(conn: Result<OfflineConn, Error>) -> i64 {
    conn.unwrap().0.tree.store.digest()
}

#[test]
fn digests_match_a_real_server() {
    let directory = concat!(env!("ZKCELLS_REPOSITORY"), "/tools/tests/data/zookeeper");
    let history = History::open(directory, &OfflineOptions::default()).unwrap().flatten();
    let logged: Vec<_> = history.filter_map(|it| Some((it.zxid, it.digest?))).collect();
    assert!(logged.len() > 10);
    for (zxid, logged) in logged {
        let options = OfflineOptions { at: Some(Point::Zxid(zxid)), log_dir: None };
        assert_eq!(digest(OfflineConn::open(directory, &options)), logged, "{zxid:#x}");
    }
}

#[test]
fn a_digest_shows_a_missing_log_at_the_end_of_an_epoch() {
    let logs = [(1, create("/a", 1)), (2, set("/a", 1)), (EPOCH + 1, create("/b", 2))];
    let mut dir = Dir::new().snapshot(0, &[]);
    for (zxid, op) in logs {
        dir = dir.log(zxid, std::slice::from_ref(&op));
        let op = with_digest(op, digest(dir.open()));
        dir = dir.log(zxid, &[op]);
    }
    assert_eq!(listing(dir.open()), "/a=v1 /b=new");
    let remove = |name| std::fs::remove_file(dir.0.path().join(name)).unwrap();
    remove("log.2");
    assert_fails(dir.open(), "", "transactions after 0x1 are missing");

    // If the older logs are purged, the snapshot has the digest.
    remove("log.1");
    let dir = dir.snapshot(1, &[("/a", -1, 1)]);
    let block = unsealed(&[("/a", -1, 1)]).seal().long(1).int(2).long(digest(dir.at(1))).seal();
    assert_fails(dir.file("snapshot.1", &block.0).open(), "", "after 0x1 are missing");
}

#[test]
fn a_snapshot_name_shows_a_missing_log_at_the_end_of_an_epoch() {
    let dir = Dir::new().snapshot(0, &[]).log(1, &[create("/a", 1)]).file("snapshot.2", b"ZK");
    let dir = dir.log(EPOCH + 1, &[create("/c", 3)]);
    assert_fails(dir.open(), "snapshot.2", "it cannot be rebuilt from an older snapshot and logs");
    let mut history = History::open(dir.0.path(), &OfflineOptions::default()).unwrap();
    assert!(history.find_map(Result::err).unwrap().to_string().contains("are missing"));
}

#[test]
fn a_damaged_record_before_whole_records_is_not_torn() {
    let dir = Dir::new().snapshot(1, &[("/a", -1, 1)]).log(2, &[set("/a", 1), set("/a", 2)]);
    // The checksum is wrong, and the length points into the zeros.
    let dir = dir.edit("log.2", |log| [23, 26].into_iter().for_each(|at| log[at] ^= 1));
    assert_fails(dir.open(), "log.2", "offset 16: the record is damaged");
}

#[test]
fn a_time_after_the_logs_is_unknown_if_a_snapshot_is_newer() {
    let time = Point::Time(SystemTime::UNIX_EPOCH + Duration::from_secs(9));
    let open = |name, mzxid| {
        let dir = Dir::new().snapshot(0, &[]).log(1, &[create("/a", 1)]);
        let dir = dir.snapshot(name, &[("/a", -1, mzxid)]);
        OfflineConn::open(dir.0.path(), &OfflineOptions { at: Some(time), log_dir: None })
    };
    assert_fails(open(2, 1), "snapshot.2", "the logs end at 0x1");
    assert_fails(open(EPOCH, 2), "snapshot.100000000", "the logs end at 0x1");
    assert_eq!(listing(open(EPOCH, 1)), "/a=new");
}

#[test]
fn a_follower_with_a_restored_snapshot_needs_its_logs() {
    let dir = Dir::new().snapshot(1, &[("/a", -1, 1)]);
    assert_eq!(listing(dir.open()), "/a=old");
    assert_fails(dir.file("currentEpoch", b"1").open(), "", "--log-dir");
}

#[test]
fn a_torn_record_is_ignored_but_a_damaged_record_is_not() {
    let ops = [set("/a", 1), set("/a", 2)];
    let dir = || Dir::new().snapshot(1, &[("/a", -1, 1)]).log(2, &ops);
    let second = log_of([body(2, &ops[0])]).len();
    let end = 2 * second - 16;
    for written in second + 8..end {
        let torn = dir().edit("log.2", |log| log[written..].fill(0));
        assert_eq!(torn.open().unwrap().warnings().len(), 1);
        assert_eq!(listing(torn.open()), "/a=v1");
        assert_eq!(listing(torn.log(3, &[set("/a", 7)]).open()), "/a=v7");
        assert_fails(dir().edit("log.2", |log| log.truncate(written)).open(), "log.2", "truncated");
    }
    for bit in 16 * 8..end * 8 {
        let damaged = dir().edit("log.2", |log| log[bit / 8] ^= 1 << (bit % 8));
        assert_fails(damaged.open(), "log.2", "offset");
    }
    assert_fails(dir().edit("log.2", |log| log[16..second].fill(0)).open(), "log.2", "offset 16");
}

#[test]
fn an_older_snapshot_replaces_a_damaged_one_if_the_logs_allow_it() {
    let dir = Dir::new().snapshot(0, &[]).log(1, &[create("/a", 1)]).snapshot(2, &[("/a", -1, 2)]);
    let dir = dir.edit("snapshot.2", |snapshot| snapshot.truncate(100));
    assert_fails(dir.open(), "snapshot.2", "the file is truncated");
    let dir = dir.log(2, &[set("/a", 1)]);
    assert!(dir.open().unwrap().warnings()[0].path().ends_with("snapshot.2"));
    assert_eq!(listing(dir.open()), "/a=v1");
}

#[test]
fn a_point_in_a_fuzzy_range_needs_an_older_snapshot() {
    let set_acl = (7, Out::default().text("/a").read_only_acl().int(0));
    // Each snapshot already has the result of transaction 4.
    let cases = [
        (set("/b", 1), &[("/a", -1, 1), ("/b", -1, 4)][..]),
        (delete("/b"), &[("/a", -1, 1)]),
        (set_acl, &[("/a", -1, 1), ("/b", -1, 1)]),
    ];
    for (op, nodes) in cases {
        let dir = Dir::new().snapshot(2, nodes).log(2, &[set("/a", 1), set("/a", 2), op]);
        assert_fails(dir.at(3), "snapshot.2", "choose 0x4 or later");
        assert_fails(dir.at(1), "snapshot.2", "newer than 0x1");
        assert!(dir.at(4).is_ok());
        let dir = dir.snapshot(1, &[("/a", -1, 1), ("/b", -1, 1)]);
        assert_eq!(listing(dir.at(3)), "/a=v2 /b=old");
    }
}

#[test]
fn a_time_selects_the_last_transaction_until_then() {
    let dir = Dir::new().snapshot(0, &[]).log(1, &[create("/a", 1)]).log(2, &[set("/a", 1)]);
    let at = |millis| {
        let time = Point::Time(SystemTime::UNIX_EPOCH + Duration::from_millis(millis));
        OfflineConn::open(dir.0.path(), &OfflineOptions { at: Some(time), log_dir: None })
    };
    assert_fails(at(999), "", "no transaction at or before");
    assert_eq!([listing(at(1999)), listing(at(2000))], ["/a=new", "/a=v1"]);
    assert_eq!(at(9000).unwrap().consistency(), Consistency::At(vec![(ZkPath::root(), 2)]));
}

#[test]
fn an_empty_log_gets_a_warning() {
    let dir = Dir::new().snapshot(1, &[("/a", -1, 1)]).log(2, &[set("/a", 1)]).file("log.3", &[]);
    assert!(dir.open().unwrap().warnings()[0].path().ends_with("log.3"));
}

#[test]
fn an_acl_id_need_not_be_utf8() {
    let acl = Out::default().text("/a").int(1).int(1).text("digest").text(b"\xed\xa0\xbd:hash");
    Dir::new().snapshot(1, &[("/a", -1, 1)]).log(2, &[(7, acl.int(1))]).open().unwrap();
}

#[test]
fn the_logs_of_another_server_make_a_tree_inconsistent() {
    let data = Dir::new().snapshot(1, &[("/a", -1, 1)]);
    let open = |op| {
        let logs = Dir::new().log(2, &[op]);
        let log_dir = Some(logs.0.path().into());
        OfflineConn::open(data.0.path(), &OfflineOptions { log_dir, ..OfflineOptions::default() })
    };
    let own = digest(open(set("/a", 1)));
    for logged in [own, own + 1] {
        let consistency = open(with_digest(set("/a", 1), logged)).unwrap().consistency();
        assert_eq!(matches!(consistency, Consistency::Inconsistent(_)), logged != own);
    }
}

#[test]
fn missing_logs_are_an_error() {
    let data = Dir::new().snapshot(0, &[]);
    let logs = Dir::new().log(1, &[create("/a", 1)]);
    assert_fails(data.open(), "", "--log-dir");
    let options = OfflineOptions { at: None, log_dir: Some(logs.0.path().into()) };
    assert_eq!(listing(OfflineConn::open(data.0.path(), &options)), "/a=new");

    let fuzzy = Dir::new().snapshot(1, &[("/a", -1, 2)]);
    assert_fails(fuzzy.open(), "snapshot.1", "the logs end at 0x1");
    let alone = OfflineConn::open(fuzzy.0.path().join("snapshot.1"), &OfflineOptions::default());
    assert!(matches!(alone.unwrap().consistency(), Consistency::Inconsistent(_)));
}

/// Returns a snapshot as it is, with gzip, and with Snappy.
fn encodings(plain: Vec<u8>) -> [Vec<u8>; 3] {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let block = |out: Out, block| out.text(snap::raw::Encoder::new().compress_vec(block).unwrap());
    let snappy = plain.chunks(50).fold(Out::default().raw(SNAPPY_MAGIC).int(1).int(1), block).0;
    [plain, gzip.finish().unwrap(), snappy]
}

#[test]
fn a_damaged_snapshot_never_gives_another_tree() {
    let sealed = unsealed(&[("/a", -1, 1)]).seal();
    let with_blocks = sealed.long(1).int(2).long(9).seal().long(1).seal();
    for file in encodings(with_blocks.0) {
        let open = |bytes: &[u8]| Dir::new().file("snapshot.1", bytes).log(2, &[]).open();
        let good = entries(&open(&file).unwrap());
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 0x10;
            for conn in [open(&changed), open(&file[..at])].into_iter().flatten() {
                assert_eq!(entries(&conn), good);
            }
        }
    }
}

#[test]
fn a_length_allocates_no_more_than_the_file_has() {
    use super::input::{Fields as _, Input, MAX_FIELD_BYTES};
    let mut input = Input::new(io::Cursor::new(Out::default().int(MAX_FIELD_BYTES as i32).0));
    assert!(input.buffer().is_err() && input.capacity() < 1 << 20);
}

proptest! {
    /// The checksums are right, so that the changes reach the parsers and the replay.
    #[test]
    fn arbitrary_fields_cause_no_panic(
        edits in prop::collection::vec(
            (0..5_usize, any::<prop::sample::Index>(), prop_oneof![
                any::<i32>(), -2..30, Just(i32::MAX), Just(i32::MIN), Just(1 << 28)
            ]),
            1..4,
        ),
        at in prop::option::of(0..6_i64),
    ) {
        let ops = [ephemeral("/a/c"), multi(&[set("/a", 1), delete("/a/b")]), create("/a", 3), (-11, Out::default().int(1).text("/a/c"))];
        let mut parts: Vec<_> = (2..).zip(&ops).map(|(zxid, op)| body(zxid, op)).collect();
        parts.push(unsealed(&[("/a", -1, 1), ("/a/b", 3, 1)]).0);
        for (part, place, number) in edits {
            let place = place.index(parts[part].len() - 3);
            parts[part][place..place + 4].copy_from_slice(&number.to_be_bytes());
        }
        let snapshot = Out(parts.pop().unwrap()).seal().0;
        let dir = Dir::new().file("snapshot.1", &snapshot).file("log.2", &log_of(parts));
        match at.map_or_else(|| dir.open(), |zxid| dir.at(zxid)) {
            Ok(conn) => prop_assert!(entries(&conn).len() <= 5),
            Err(err) => prop_assert!(err.kind() == ErrorKind::BadData && !err.to_string().contains('\n')),
        }
        prop_assert!(History::open(dir.0.path(), &OfflineOptions::default()).unwrap().count() <= 8);
    }
}

#[tokio::test]
async fn a_backup_is_served_read_only_and_invents_no_acl() {
    let live = MemoryEnsemble::from_json(r#"{"/top/app/motd": "hello"}"#).unwrap().connect();
    let file = tempfile::NamedTempFile::new().unwrap();
    let subtree = Subtree::at(&live, "/top/app").unwrap();
    backup(&subtree, file.as_file(), BackupOptions::default(), |_| {}).await.unwrap();
    let conn = OfflineConn::open(file.path(), &OfflineOptions::default()).unwrap();
    assert_eq!(conn.get("/top/app/motd").await.unwrap().data, "hello");
    assert_eq!(conn.children("/top").await.unwrap().names, ["app"]);
    assert_eq!(conn.acl("/top").await.unwrap().0, []);
    let mut whole = conn.entries(vec![ZkPath::root()], ScanOptions::default().including_acls());
    assert_eq!(whole.next().await.unwrap().unwrap_err().kind(), ErrorKind::NoAuth);
    let created = conn.create("/new", "", Mode::Persistent).await.unwrap_err();
    let deleted = conn.delete("/top/app/motd", Version::Any).await.unwrap_err();
    assert_eq!([created.kind(), deleted.kind()], [ErrorKind::ReadOnly; 2]);
}
