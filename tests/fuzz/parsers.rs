//! What must hold for any input of each parser. `tests/run` tries seeded inputs, and `tests/long fuzz` searches.

use std::io::{BufReader, Read as _, Write as _};

use serde_json::Value;
use tempfile::NamedTempFile;
use zkcells::naming::Service;
use zkcells::wildcard::Pattern;
use zkcells::{Acl, Auth, Cells, Hosts, MemoryEnsemble, ZkPath};
use zkcells_change::fields::{self, FieldEdit, MissingFields};
use zkcells_data::decode;
use zkcells_data::offline::{History, OfflineConn, OfflineOptions, Point};
use zkcells_text::accounts::{self, AccountKind};
use zkcells_text::{TextReader, acl_lines, file_names, json, properties, quoting};
use zkcells_tls::Unlock;

/// A parser, with valid input from which other input is derived.
pub(crate) struct Parser {
    pub(crate) name: &'static str,
    pub(crate) sample: &'static [u8],
    /// Panics if a property is violated. Returns `None` if the input is refused.
    pub(crate) check: fn(&[u8]) -> Option<()>,
}

const fn parser(
    name: &'static str,
    sample: &'static [u8],
    check: fn(&[u8]) -> Option<()>,
) -> Parser {
    Parser { name, sample, check }
}

pub(crate) const PARSERS: [Parser; 30] = [
    parser("encoding", b"\xff\xfea\0\x3d\xd8\x00\xde\n\0", encoding),
    parser("properties", b"# c\na\\ b = c\\\n  d\ne:\\u00e9 \n", java_properties),
    parser("size", b"1.5 MiB", size),
    parser("duration", b"1h 30m", duration),
    parser("id", b"0x1f00", id),
    parser("accounts", b"# c\nann:a b\nbob:b\n", account_lines),
    parser("tokens", b"# c\nann: a-1 \nb2\n", token_lines),
    parser("quoting", br#"set --acl='a b' "c\"d" 'it'\''s' # e"#, words),
    parser("json", br#"{"a \" b": [1.10, {"c\\": null}]}"#, compact_json),
    parser(
        "configuration",
        br#"{"a": {"addrs": ["h:1"], "max_request": "4M", "acl": "creator"}}"#,
        configuration,
    ),
    parser("jaas", br#"Client { /* c */ M required username="a" password="b\"c"; };"#, jaas),
    parser("hosts", b"zk://a:1,[::1]:2/app", hosts),
    parser("pattern", br"/a/{b,c*}/[^d-f]\*?", pattern),
    parser("acl", b"ip:10.0.0.0/8:cdrwa", acl),
    parser("acl-list", b"x509:CN=a,O=b:r, ip:10.0.0.1:cd", acl_list),
    parser(
        "service",
        br#"{"Entries": [{"ipv4": "10.0.0.1", "named_port_map": {"_web": 80}}]}"#,
        service,
    ),
    parser(
        "zoo-cfg",
        b"dataDir=d\ninitLimit=1\nserver.1=h:1:2;3\nserver.2=[::1]:1:2:observer\n",
        zoo_cfg,
    ),
    parser("acl-line", br#""a \"b\"/\u00e9" ip:::1:r"#, acl_line),
    parser("tree", br#"{"/a/b": "c", "/a": [1.10]}"#, tree),
    parser("patch-json", br#"a.b.-=2|{ "a.b" : [1], "c": {"d": "e"} }"#, patch),
    parser("patch-lines", b"b=3|# c\na = 1\r\nb=2", patch),
    parser(
        "backup",
        b"{\"zkcells_backup\":2,\"roots\":[\"/a\"]}\n{\"path\":\"/a\"}\n{\"end\":1}\n",
        backup,
    ),
    parser("plan", include_bytes!("../releases/d117c6ca/stored/sync.plan"), plan),
    parser("zip-name", b"./a/b.c/d", zip_name),
    parser("point", b"2026-03-01 14:30:00+01:00", point),
    parser("pem", CERTIFICATE, pem),
    parser("node-data", b"/a/Shard|\x0a\x07\x0a\x03nyc\x10\x01\x38\x01", node_data),
    parser("snapshot", SNAPSHOT.split_at(SNAPSHOT_CONTENT_BYTES).0, snapshot),
    parser("log", LOG.split_at(LOG_START_BYTES).0, log),
    parser("transaction", CREATE, transaction),
];

/// A certificate whose key was not kept.
const CERTIFICATE: &[u8] = b"-----BEGIN CERTIFICATE-----
MIHUMIGHAhRPz/4fOqoe47+FHrt3Dkbk85l7MDAFBgMrZXAwDDEKMAgGA1UEAwwB
YTAgFw0yNzAxMDgxNTA5NTBaGA8yMTI2MTIxNTE1MDk1MFowDDEKMAgGA1UEAwwB
YTAqMAUGAytlcAMhAOD4iO02I6L4f2Fa8I3XonkItfC4JW3wkOxfatvb0zzmMAUG
AytlcANBAHfAmRi1lZRMvNtwdj5FG6kdzAx1HpgJUC7/w7roTGiqN9/hY+o+5ghB
y+r7n+Ose1FIDnh0YSrrSkE3GEtCuQc=
-----END CERTIFICATE-----
";

const SNAPSHOT: &[u8] = include_bytes!("../../tools/tests/data/zookeeper/snapshot.0");
/// The part of it before its first checksum.
const SNAPSHOT_CONTENT_BYTES: usize = 411;
const LOG: &[u8] = include_bytes!("../../tools/tests/data/zookeeper/log.1");
const LOG_HEADER_BYTES: usize = 16;
/// Its header and its first three records.
const LOG_START_BYTES: usize = 239;
/// The first transaction of a log, which creates `/a`: session, cxid, zxid, time, type, path, data, ACL, flag, sequence.
const CREATE: &[u8] = b"\0\0\0\0\0\0\0\x01\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\x01\
    \0\0\0\x02/a\0\0\0\x01b\0\0\0\x01\0\0\0\x1f\0\0\0\x05world\0\0\0\x06anyone\0\0\0\0\x01";

fn text(input: &[u8]) -> Option<&str> {
    str::from_utf8(input).ok()
}

fn saved(input: &[u8]) -> NamedTempFile {
    let mut file = NamedTempFile::new().expect("a temporary file");
    file.write_all(input).expect("room for it");
    file
}

fn with_crlf(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n").replace('\n', "\r\n")
}

fn encoding(input: &[u8]) -> Option<()> {
    let whole = zkcells_text::decode(input).ok();
    for step in [1, 3, 4096] {
        let mut streamed = String::new();
        let read =
            TextReader::new(BufReader::with_capacity(step, input)).read_to_string(&mut streamed);
        assert_eq!(read.is_ok().then_some(&*streamed), whole.as_deref());
    }
    whole.map(drop)
}

fn java_properties(input: &[u8]) -> Option<()> {
    let parsed = properties::parse(text(input)?);
    assert_eq!(properties::parse(&with_crlf(text(input)?)), parsed);
    parsed.ok().map(drop)
}

fn size(input: &[u8]) -> Option<()> {
    let size: u64 = zkcells_text::parse_size(text(input)?).ok()?;
    assert_eq!(zkcells_text::parse_size(&text(input)?.to_lowercase()), Ok(size));
    assert_eq!(zkcells_text::parse_size(&size.to_string()), Ok(size));
    Some(())
}

fn duration(input: &[u8]) -> Option<()> {
    zkcells_text::parse_duration(text(input)?).ok()?;
    assert!(!input.contains(&b'M'));
    Some(())
}

fn id(input: &[u8]) -> Option<()> {
    let id = zkcells_wire::parse_id(text(input)?)?;
    let digits = |text: &str| text.to_lowercase().trim_start_matches(['0', 'x']).to_owned();
    assert_eq!(digits(&format!("{id:x}")), digits(text(input)?));
    Some(())
}

fn account_lines(input: &[u8]) -> Option<()> {
    let logins = |text: &str| -> Result<Vec<_>, _> {
        let all = accounts::parse(text, AccountKind::Password);
        all.map(|account| account.map(|it| format!("{}:{}", it.name, it.secret))).collect()
    };
    let parsed = logins(text(input)?);
    assert_eq!(logins(&with_crlf(text(input)?)), parsed);
    assert!(
        parsed.ok()?.iter().all(|login| login.trim() == login && !login.contains(char::is_control))
    );
    Some(())
}

fn token_lines(input: &[u8]) -> Option<()> {
    let tokens = |text: &str| -> Result<Vec<_>, _> {
        let all = accounts::parse(text, AccountKind::Token);
        all.map(|account| account.map(|it| it.secret.to_owned())).collect()
    };
    let parsed = tokens(text(input)?);
    assert_eq!(tokens(&with_crlf(text(input)?)), parsed);
    assert!(
        parsed.ok()?.iter().all(|token| !token.is_empty() && !token.contains(char::is_whitespace))
    );
    Some(())
}

/// The check and the shell's rules agree on where the comment starts.
fn words(input: &[u8]) -> Option<()> {
    let (_, line) = zkcells_text::lines(text(input)?).next()?;
    let comment = quoting::check(line).ok()?;
    let letters = |text: &str| text.replace(|c: char| !c.is_alphanumeric(), "");
    assert_eq!(letters(&(shlex::split(line)?.concat() + comment)), letters(line));
    Some(())
}

fn compact_json(input: &[u8]) -> Option<()> {
    let value: Value = json::parse(text(input)?).ok()?;
    assert_eq!(json::parse(&json::compact(text(input)?)), Ok(value));
    Some(())
}

fn configuration(input: &[u8]) -> Option<()> {
    // These keys would open files.
    let text = text(input)
        .filter(|it| !["file", "properties", r"\u"].iter().any(|key| it.contains(key)))?;
    let cells = Cells::builder().config_json(text).build();
    assert!(cells.as_ref().err().is_none_or(|err| !err.to_string().contains('\n')));
    cells.ok().map(drop)
}

fn jaas(input: &[u8]) -> Option<()> {
    let auth = Auth::from_jaas(saved(input)).ok()?;
    assert!(auth.scheme == "kerberos" || auth.secret.expose().contains(':'));
    Some(())
}

fn hosts(input: &[u8]) -> Option<()> {
    let hosts: Hosts = text(input)?.parse().ok()?;
    assert_eq!(
        format!("zk://{hosts}").replace("zk://dns-srv:/", "dns-srv:/").parse().ok(),
        Some(hosts)
    );
    Some(())
}

fn pattern(input: &[u8]) -> Option<()> {
    let pattern = Pattern::new(text(input)?).ok()?;
    assert!(pattern.literal_path().is_none_or(|path| pattern.matches(&path)));
    Some(())
}

fn acl(input: &[u8]) -> Option<()> {
    let acl: Acl = text(input)?.parse().ok()?;
    assert_eq!(acl.notation().parse().ok(), Some(acl));
    Some(())
}

/// Only blanks and the commas between entries are lost.
fn acl_list(input: &[u8]) -> Option<()> {
    let entries = acl_lines::split_entries(text(input)?);
    let without_blanks = |text: &str| text.replace(char::is_whitespace, "");
    assert_eq!(without_blanks(&entries.join(",")), without_blanks(text(input)?));
    entries.iter().try_for_each(|entry| acl(entry.as_bytes()))
}

/// The entries that were read survive a write.
fn service(input: &[u8]) -> Option<()> {
    let (service, bad) = Service::parse(input);
    assert_eq!(Service::parse(service.to_json().as_bytes()), (service, Vec::new()));
    bad.is_empty().then_some(())
}

fn zoo_cfg(input: &[u8]) -> Option<()> {
    // `dynamicConfigFile` would open a file, and with NUL, a CR changes whether it looks like UTF-16.
    let text = text(input).filter(|it| !it.contains("File") && !it.contains(['\\', '\0']))?;
    let file = saved(input);
    let read = || zkcells_ops::ServerConfig::read(file.path()).ok().map(|it| format!("{it:?}"));
    let config = read();
    std::fs::write(&file, with_crlf(text)).expect("room for it");
    assert_eq!(read(), config);
    config.map(drop)
}

/// A file that states the path of the input has one line, which is no comment and gives the same path.
fn acl_line(input: &[u8]) -> Option<()> {
    let (path, _) = acl_lines::split(text(input)?).filter(|(path, _)| !path.is_empty())?;
    ZkPath::new(format!("/{path}")).ok()?;
    let file = acl_lines::join(&path, "ip:::1:r");
    let file = zkcells_text::decode(file.as_bytes()).expect("text");
    let lines = zkcells_text::lines(&file).filter(|(_, line)| !line.starts_with('#'));
    let stated: Vec<_> = lines.map(|(_, line)| acl_lines::split(line)).collect();
    assert_eq!(stated, [Some((path, "ip:::1:r"))]);
    Some(())
}

fn tree(input: &[u8]) -> Option<()> {
    let loaded = MemoryEnsemble::load(saved(input));
    assert_eq!(MemoryEnsemble::from_json(text(input)?).is_ok(), loaded.is_ok());
    loaded.ok().map(drop)
}

/// The input is an edit, `|`, and the data. The format stays, and the edit is not needed twice.
fn patch(input: &[u8]) -> Option<()> {
    let (edit, data) = text(input)?.split_once('|')?;
    let edit: FieldEdit = edit.parse().ok()?;
    let apply = |data: &[u8], edit: &FieldEdit| {
        fields::patch(&ZkPath::root(), data, std::slice::from_ref(edit), MissingFields::ALLOWED)
            .ok()
    };
    let new = apply(data.as_bytes(), &edit)?;
    assert_eq!(fields::is_json(&new), fields::is_json(data.as_bytes()));
    if !edit.name().pointer().contains("/-") {
        assert!(apply(&new, &edit).is_none_or(|again| again == new));
    }
    let removed = apply(&new, &FieldEdit::Remove(edit.name().clone()))?;
    assert_eq!(fields::is_json(&removed), fields::is_json(&new));
    Some(())
}

fn backup(input: &[u8]) -> Option<()> {
    let opens = |bytes: &[u8]| zkcells_data::archive::Archive::open(saved(bytes).path()).is_ok();
    let is_open = opens(input);
    assert_eq!(opens(text(input)?.replace('\n', "\r\n\n").as_bytes()), is_open);
    is_open.then_some(())
}

fn plan(input: &[u8]) -> Option<()> {
    let opens = |bytes: &[u8]| zkcells_change::journal::Change::open(saved(bytes).path()).is_ok();
    let is_open = opens(input);
    assert_eq!(opens(text(input)?.replace('\n', "\r\n\n").as_bytes()), is_open);
    is_open.then_some(())
}

/// A name only loses its start. One from another tool cannot be a part of a directory copy.
fn zip_name(input: &[u8]) -> Option<()> {
    let name = text(input)?;
    let relative = file_names::node_name(name).ok()??;
    assert!(
        name.strip_suffix(relative).is_some_and(|start| start.chars().all(|c| "./".contains(c)))
    );
    assert!(name.starts_with('/') || !relative.split('/').any(file_names::is_special));
    let top = ZkPath::new("/top").expect("a path");
    assert!(
        top.join(relative).ok()?.components().eq(format!("top/{relative}").split_terminator('/'))
    );
    Some(())
}

/// Only a number is a zxid.
fn point(input: &[u8]) -> Option<()> {
    if let Point::Zxid(zxid) = text(input)?.parse().ok()? {
        assert!(zxid >= 0 && !input.contains(&b':'));
        assert_eq!(format!("{zxid:#x}").parse(), Ok(Point::Zxid(zxid)));
    }
    Some(())
}

fn pem(input: &[u8]) -> Option<()> {
    let (provider, _) = zkcells_tls::algorithms(&[], &[]);
    let opens = |text: &str| {
        let unlock = Unlock { password: None, setting: "password" };
        zkcells_tls::read_trust_store(saved(text.as_bytes()).path(), unlock, &provider).is_ok()
    };
    let text = text(input).filter(|it| !it.contains('\0'))?;
    let is_open = opens(text);
    assert_eq!(opens(&with_crlf(text)), is_open);
    is_open.then_some(())
}

/// The input is a path, `|`, and the data. What is shown cannot steer a terminal.
fn node_data(input: &[u8]) -> Option<()> {
    let (path, data) = input.split_at(input.iter().position(|byte| *byte == b'|')?);
    let decoded = decode::Decoded::new(&ZkPath::new(text(path)?).ok()?, data.get(1..)?);
    assert!(!decoded.text().replace(['\n', '\t'], "").contains(decode::is_terminal_control));
    assert!(!decoded.line(80).contains(decode::is_terminal_control));
    (!decoded.formats.is_empty()).then_some(())
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    u64::from(adler2::adler32_slice(bytes)).to_be_bytes()
}

/// The input gets its checksum, so that it reaches the tree. A snapshot that is cut short is refused.
fn snapshot(input: &[u8]) -> Option<()> {
    let opens = |bytes: &[u8]| OfflineConn::open(saved(bytes).path(), &OfflineOptions::default());
    opens(&[input, &checksum(input), b"\0\0\0\x01/"].concat()).ok()?;
    assert!(opens(input.get(..input.len() / 4)?).is_err());
    Some(())
}

/// If the replay accepts a log, its history has the last transaction of the replay, and no error.
fn log(input: &[u8]) -> Option<()> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for (name, bytes) in [("snapshot.0", SNAPSHOT), ("log.1", input)] {
        std::fs::write(dir.path().join(name), bytes).expect("room for it");
    }
    let options = OfflineOptions::default();
    let history: Result<Vec<_>, _> = History::open(&dir, &options).and_then(Iterator::collect);
    let zxid = OfflineConn::open(&dir, &options).ok()?.zxid();
    assert!(zxid == 0 || history.expect("a history").iter().any(|it| it.zxid == zxid));
    Some(())
}

/// The input becomes the only record of a log, with its checksum.
fn transaction(input: &[u8]) -> Option<()> {
    let length = u32::try_from(input.len()).ok()?.to_be_bytes();
    log(&[LOG.get(..LOG_HEADER_BYTES)?, &checksum(input), &length, input, b"B"].concat())
}
