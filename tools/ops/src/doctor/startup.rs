//! Reads a server's `zoo.cfg`, and finds what would keep it from starting on its data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use zkcells::{Error, ErrorKind};
use zkcells_data::offline::NumberedFile;
use zkcells_text::{Mark, properties};

use super::settings::Settings;
use crate::members::observed::epoch_of;
use crate::model::text::listed;
use crate::model::{Check, Finding};

/// A larger file is not a configuration.
const MAX_FILE_BYTES: u64 = 1 << 20;

const ID_ADVICE: &str = "write the number of this server's line in zoo.cfg into that file";

/// The highest id of a member with `extendedTypesEnabled`.
const MAX_ID_WITH_EXTENDED_TYPES: u64 = 254;

/// Where packages and images keep `zoo.cfg`. Relative paths start at the data directory.
const USUAL_PLACES: [&str; 8] = [
    "zoo.cfg",
    "../zoo.cfg",
    "../conf/zoo.cfg",
    "/etc/zookeeper/conf/zoo.cfg",
    "/conf/zoo.cfg",
    "/opt/zookeeper/conf/zoo.cfg",
    "/opt/bitnami/zookeeper/conf/zoo.cfg",
    "/etc/kafka/zookeeper.properties",
];

/// The settings of a `zoo.cfg` that concern the server's start.
///
/// ```no_run
/// let config = zkcells_ops::ServerConfig::read("/etc/zookeeper/conf/zoo.cfg".as_ref())?;
/// println!("{}", config.data_dir.display());
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerConfig {
    /// Its `dataDir`.
    pub data_dir: PathBuf,
    /// Its `dataLogDir`.
    pub log_dir: Option<PathBuf>,
    /// The id and the client port in each of its server lines, including its `dynamicConfigFile`.
    members: BTreeMap<u64, Option<u16>>,
    /// Its `clientPort`.
    client_port: Option<u16>,
    /// The server lines whose client address is not its `clientPortAddress`.
    ids_with_other_address: Vec<u64>,
    /// Whether it runs as a member of an ensemble, and so needs `myid` and the files with epochs.
    is_member: bool,
    /// Its `snapshot.trust.empty`, with which it starts from logs alone.
    trusts_logs_alone: bool,
    /// Its `extendedTypesEnabled`, which limits the id of a member.
    has_extended_types: bool,
    /// What ZooKeeper refuses in it.
    mistakes: Vec<String>,
    /// Its files that ZooKeeper reads otherwise than an editor does, each with the reason.
    misread: Vec<String>,
    /// Why it may have further mistakes.
    why_unchecked: Option<String>,
}

impl ServerConfig {
    /// Reads `file`. As in ZooKeeper, relative directories start at the working directory.
    ///
    /// # Errors
    ///
    /// `Config` if the file cannot be read, or has no `dataDir`.
    pub fn read(file: &Path) -> Result<ServerConfig, Error> {
        let failed = |why: String| {
            Error::new("read", file.to_string_lossy(), ErrorKind::Config).with_detail(why)
        };
        let (settings, encoding_problem) =
            read_properties(file).map_err(|err| failed(err.to_string()))?;
        let path = |name: &str| settings.get(name).map(|value| PathBuf::from(value.trim()));
        let data_dir = path("dataDir")
            .ok_or_else(|| failed(encoding_problem.unwrap_or("it has no dataDir").into()))?;
        let describe = |file: &Path, problem: &str| format!("{}: {problem}", file.display());
        let mut misread = Vec::from_iter(encoding_problem.map(|it| describe(file, it)));
        let dynamic = path("dynamicConfigFile").map(|file| {
            let (settings, problem) = read_properties(&file)
                .map_err(|err| format!("{} cannot be read: {err}", file.display()))?;
            misread.extend(problem.map(|it| describe(&file, it)));
            Ok::<_, String>(settings)
        });
        // An unreadable file stops a server, but a copy of the server's files may lack that one.
        let dynamic_problem = dynamic.clone().and_then(Result::err);
        let dynamic = dynamic.and_then(Result::ok);
        let parsed = Settings::new(&settings, dynamic.as_ref());
        let is_member = parsed.is_member() || dynamic_problem.is_some();
        Ok(ServerConfig {
            data_dir,
            log_dir: path("dataLogDir"),
            members: parsed.members(),
            client_port: parsed.client_port(),
            ids_with_other_address: parsed.ids_with_other_address(),
            is_member,
            trusts_logs_alone: parsed.is_on("snapshot.trust.empty"),
            has_extended_types: parsed.is_on("extendedTypesEnabled"),
            mistakes: parsed.mistakes(),
            misread,
            why_unchecked: dynamic_problem.or(parsed.why_unchecked()),
        })
    }

    /// Whether `file` looks like a server's configuration, even one that the server cannot read.
    pub fn is_in(file: &Path) -> bool {
        // Without NUL and a mark, UTF-16 reads like ASCII.
        let mut bytes = read_bytes(file).unwrap_or_default();
        bytes.retain(|byte| *byte != 0 && byte.is_ascii());
        let text = String::from_utf8_lossy(&bytes);
        let first = properties::entries(&text).next();
        first.is_some_and(|first| {
            let (key, separator, _) = first.parts();
            let is_plain = key.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
            key == "dataDir" || (is_plain && separator.is_some())
        })
    }

    /// Looks in `$ZOOCFGDIR` and in the usual places for the `zoo.cfg` whose `dataDir` is `directory`.
    pub fn of_directory(directory: &Path) -> Option<ServerConfig> {
        let directory = without_version(&directory.canonicalize().ok()?).to_owned();
        let named = std::env::var_os("ZOOCFGDIR").map(|it| Path::new(&it).join("zoo.cfg"));
        let files = named.into_iter().chain(USUAL_PLACES.map(|place| directory.join(place)));
        let mut configs = files.filter_map(|file| ServerConfig::read(&file).ok());
        configs.find(|it| it.data_dir.canonicalize().is_ok_and(|own| own == directory))
    }
}

/// Returns the settings that a server reads from `file`, and why those are not what an editor shows.
fn read_properties(file: &Path) -> io::Result<(BTreeMap<String, String>, Option<&'static str>)> {
    let bytes = read_bytes(file)?;
    // Java reads Latin-1, and knows no mark.
    let text: String = bytes.iter().copied().map(char::from).collect();
    Ok((properties::parse(&text).map_err(io::Error::other)?, encoding_problem(&bytes)))
}

fn encoding_problem(bytes: &[u8]) -> Option<&'static str> {
    match zkcells_text::split_mark(bytes) {
        (Some(Mark::Utf8), _) => {
            Some("ZooKeeper treats its byte order mark as a part of its first line")
        }
        (Some(Mark::Utf16), _) | (None, [0, ..] | [_, 0, ..]) => {
            Some("it is UTF-16, which ZooKeeper cannot read")
        }
        (None, _) => None,
    }
}

fn read_bytes(file: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe would block.
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    zkcells_text::read_at_most(&File::open(file)?, MAX_FILE_BYTES)
}

/// Accepts the `version-2` directory, in which a server keeps its files, in place of its parent.
fn without_version(directory: &Path) -> &Path {
    directory.parent().filter(|_| directory.ends_with("version-2")).unwrap_or(directory)
}

/// The reasons for which a server would not start.
pub(super) struct Obstacles {
    pub(super) findings: Vec<Finding>,
    /// Why there may be more.
    pub(super) why_unchecked: Option<String>,
}

/// Returns what would stop a server on `directory`, whose tree ends at `last_zxid`, and why there may be more.
pub(super) fn check(
    directory: &Path,
    log_dir: &Path,
    config: Option<&ServerConfig>,
    last_zxid: Option<i64>,
) -> Obstacles {
    let directory = without_version(directory);
    let why_unchecked = match config {
        Some(config) => config.why_unchecked.clone(),
        None => Some("its zoo.cfg was not found; pass that file to --offline".into()),
    };
    let mut obstacles = Obstacles { findings: Vec::new(), why_unchecked };
    for mistake in config.iter().flat_map(|it| &it.mistakes) {
        obstacles.add(mistake.clone(), "correct zoo.cfg; a comment needs a line of its own");
    }
    for evidence in config.iter().flat_map(|it| &it.misread) {
        let finding = Finding::new(Check::DamagedFile, evidence.clone());
        obstacles.findings.push(finding.with_advice("save it as UTF-8 without a byte order mark"));
    }
    obstacles.check_places(directory, without_version(log_dir));
    obstacles.check_writable(directory);
    obstacles.check_writable(log_dir);
    if lacks(directory, "snapshot")
        && NumberedFile::list(log_dir, "log").is_ok_and(|logs| !logs.is_empty())
        && !config.is_some_and(|it| it.trusts_logs_alone)
    {
        obstacles.add(
            format!("{} has logs, but no snapshot", directory.display()),
            "restore its snapshots; after an upgrade from 3.4, set snapshot.trust.empty=true",
        );
    }
    let has_epochs = directory.join("version-2/currentEpoch").exists();
    let id_file = directory.join("myid");
    // Even a standalone server parses this file.
    let id = obstacles.number_in(&id_file, ID_ADVICE).map(i64::cast_unsigned);
    if let Some(config) = config.filter(|it| it.is_member) {
        obstacles.check_id(&id_file, id, config);
    }
    if let Some((config, id)) = config.zip(id) {
        obstacles.check_client_address(id, config);
    }
    if config.map_or(has_epochs, |config| config.is_member) {
        obstacles.check_epochs(&directory.join("version-2"), last_zxid);
    }
    obstacles
}

/// Whether `directory` can be listed, and has no files of this `kind`.
pub(super) fn lacks(directory: &Path, kind: &str) -> bool {
    NumberedFile::list(directory, kind).is_ok_and(|files| files.is_empty())
}

impl Obstacles {
    fn add(&mut self, evidence: String, advice: impl Into<String>) {
        self.findings.push(Finding::new(Check::WillNotStart, evidence).with_advice(advice));
    }

    /// Returns the number in the first line of `file`; `None` if the file is missing or has none.
    fn number_in(&mut self, file: &Path, advice: &str) -> Option<i64> {
        let bytes = match read_bytes(file) {
            Ok(bytes) => bytes,
            Err(err) if err.kind() == io::ErrorKind::NotFound => return None,
            Err(err) => {
                self.why_unchecked = Some(format!("{} cannot be read: {err}", file.display()));
                return None;
            }
        };
        // ZooKeeper accepts no spaces either.
        let number = zkcells_text::lines(&String::from_utf8_lossy(&bytes))
            .next()
            .and_then(|(_, line)| line.parse().ok());
        if number.is_none() {
            let cause = encoding_problem(&bytes).map(|it| format!(": {it}")).unwrap_or_default();
            self.add(format!("{} holds no number{cause}", file.display()), advice);
        }
        number
    }

    /// A read-only `directory` is only unchecked, because the server may have another user or another mount.
    fn check_writable(&mut self, directory: &Path) {
        let store = directory.join("version-2");
        let store = if store.exists() { store.as_path() } else { directory };
        if zkcells_os::files::is_read_only(store) {
            let store = store.display();
            self.why_unchecked =
                Some(format!("{store} is read-only here; check that the server can write it"));
        }
    }

    /// With a separate `dataLogDir`, ZooKeeper refuses files in the wrong directory.
    fn check_places(&mut self, directory: &Path, log_dir: &Path) {
        if directory.canonicalize().ok() == log_dir.canonicalize().ok() {
            return;
        }
        for (wrong, kind, right) in [(directory, "log", log_dir), (log_dir, "snapshot", directory)]
        {
            if let Some(file) = NumberedFile::list(wrong, kind).unwrap_or_default().first() {
                let advice = format!("move all {kind}.* files to version-2 in {}", right.display());
                self.add(format!("{} is in the wrong directory", file.path.display()), advice);
            }
        }
    }

    /// Checks the `id` in `file` against the server lines of a member.
    fn check_id(&mut self, file: &Path, id: Option<u64>, config: &ServerConfig) {
        if !file.exists() {
            return self.add(format!("{} is missing", file.display()), ID_ADVICE);
        }
        // A follower checks its id only if it has local sessions.
        if config.has_extended_types && id.is_some_and(|id| id > MAX_ID_WITH_EXTENDED_TYPES) {
            self.why_unchecked = Some(format!(
                "with extendedTypesEnabled, a member with an id above {MAX_ID_WITH_EXTENDED_TYPES} \
                 fails when it leads or has local sessions"
            ));
        }
        let Some(id) = id.filter(|_| !config.members.is_empty()) else { return };
        if !config.members.contains_key(&id) {
            let ids = listed(config.members.keys());
            let evidence = format!("{} is {id}, but the server lines have {ids}", file.display());
            self.add(evidence, ID_ADVICE);
        }
    }

    /// Checks that the line of the server `id` agrees with `clientPort` and `clientPortAddress`, even if it is alone.
    fn check_client_address(&mut self, id: u64, config: &ServerConfig) {
        let in_line = config.members.get(&id).copied().flatten();
        let Some((in_line, port)) = in_line.zip(config.client_port) else { return };
        if in_line != port {
            self.add(
                format!("clientPort is {port}, but server.{id} has the client port {in_line}"),
                "remove clientPort from zoo.cfg, or make both equal",
            );
        } else if config.ids_with_other_address.contains(&id) {
            self.add(
                format!("server.{id} has another client address than clientPortAddress"),
                "remove clientPortAddress from zoo.cfg, or make both equal",
            );
        }
    }

    fn check_epochs(&mut self, store: &Path, last_zxid: Option<i64>) {
        let [current_file, accepted_file] =
            ["currentEpoch", "acceptedEpoch"].map(|name| store.join(name));
        let advice = "back up the directory, and see the recovery guide";
        let current = self.number_in(&current_file, advice);
        let accepted = self.number_in(&accepted_file, advice);
        let Some(logged) = last_zxid.map(epoch_of) else {
            self.why_unchecked =
                Some("the last transaction is unknown, so the epochs were not compared".into());
            return;
        };
        // A server recreates a missing file from the epoch of its last transaction, so both values default to `logged`.
        // It also completes a write of `currentEpoch` that a crash has interrupted.
        let is_interrupted = store.join("currentEpoch.tmp").exists();
        let current =
            current.filter(|current| !is_interrupted || *current >= logged).unwrap_or(logged);
        let mut too_old = |file: &Path, epoch: i64, what: &str, needed: i64| {
            let evidence = format!("{} is {epoch}, but {what} {needed}", file.display());
            self.add(
                evidence,
                format!(
                    "{advice}; if the other members have no quorum, write {needed} into that file"
                ),
            );
        };
        let accepted = accepted.unwrap_or(logged);
        if current < logged {
            too_old(&current_file, current, "the last transaction is in epoch", logged);
        } else if accepted < current {
            too_old(&accepted_file, accepted, "the current epoch is", current);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns the evidence about a member in epoch 5, after `file` has got `text`, or was deleted for none.
    fn evidence(file: &str, text: Option<&str>) -> String {
        let home = tempfile::tempdir().unwrap();
        let [data, logs] = ["data", "logs"].map(|name| home.path().join(name));
        let config = format!(
            "dataDir={}\ndataLogDir={}\ninitLimit=10\nsyncLimit=5\nserver.1=a:1:2\nserver.2=b:1:2\n",
            data.display(),
            logs.display()
        );
        for directory in [&data, &logs] {
            fs::create_dir_all(directory.join("version-2")).unwrap();
        }
        for (file, text) in [
            ("../zoo.cfg", &*config),
            ("myid", "1\n"),
            ("version-2/currentEpoch", "5"),
            ("version-2/acceptedEpoch", "5"),
        ] {
            fs::write(data.join(file), text).unwrap();
        }
        text.map_or_else(
            || fs::remove_file(data.join(file)),
            |text| fs::write(data.join(file), text),
        )
        .unwrap();
        let config = ServerConfig::of_directory(&data.join("version-2")).unwrap();
        let Obstacles { findings, why_unchecked } =
            check(&data, config.log_dir.as_ref().unwrap(), Some(&config), Some(5 << 32));
        assert_eq!(why_unchecked, None);
        findings.into_iter().map(|it| it.evidence).collect()
    }

    /// `tests/long members` starts real servers on such directories.
    #[test]
    fn each_file_that_stops_a_server_is_named() {
        assert_eq!(evidence("version-2/currentEpoch", None), "");
        for (file, text, expected) in [
            (
                "version-2/currentEpoch",
                Some("0"),
                "currentEpoch is 0, but the last transaction is in epoch 5",
            ),
            ("version-2/currentEpoch", Some(""), "currentEpoch holds no number"),
            (
                "version-2/acceptedEpoch",
                Some("4"),
                "acceptedEpoch is 4, but the current epoch is 5",
            ),
            ("version-2/log.1", Some(""), "log.1 is in the wrong directory"),
            ("myid", None, "myid is missing"),
            ("myid", Some("3"), "myid is 3, but the server lines have 1, 2"),
        ] {
            assert!(evidence(file, text).ends_with(expected), "{}", evidence(file, text));
        }
    }
}
