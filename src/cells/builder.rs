//! Builds a configuration from settings, a file and the environment.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind as IoKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zkcells_os::files::Stamp;

use crate::conn::options::SessionOptions;
use crate::model::{CellName, Error, ErrorKind, Result};

use super::address::Address;
use super::config::OtherCell;
use super::embedded::Embedded;
use super::environment::{Environment, read_bounded};
use super::file::{FileContext, FileEntries, check_global_keys};
use super::json::ConfigValue;
use super::local::Local;
use super::settings::{check_max_request, check_timeout, merge};
use super::{CellConfig, CellTable, Cells};

pub(super) const FILE_VARIABLE: &str = "ZK_CLIENT_CONFIG";
/// The variable that holds the configuration itself.
pub(super) const JSON_VARIABLE: &str = "ZK_CLIENT_CONFIG_JSON";

/// The files that a configuration may come from, as they were before they were read. `None` is a missing file.
pub(super) type FileStamps = BTreeMap<PathBuf, Option<Stamp>>;

/// Builds a [`Cells`], for tests and for tools with flags.
///
/// The defaults match [`Cells::from_env`]. The default file is not read if
/// [`config_file`](Self::config_file), [`config_json`](Self::config_json) or [`cell`](Self::cell) was
/// called.
///
/// ```
/// use zkcells::{CellName, Cells};
/// let cells = Cells::builder().cell("nyc", "db1:2181,db2:2181").local_cell("nyc").build()?;
/// assert_eq!(cells.resolve(&CellName::local())?.as_str(), "nyc");
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it is built"]
pub struct CellsBuilder {
    source: ConfigSource,
    cells: Vec<(String, String)>,
    pub(super) local_cell: Option<String>,
    pub(super) global_addrs: Option<String>,
    pub(super) options: SessionOptions,
    /// Whether cells get the credentials and client certificates of their entries.
    pub(super) uses_cell_credentials: bool,
    pub(super) environment: Environment,
}

/// Where the configuration comes from.
#[derive(Clone, Debug)]
enum ConfigSource {
    /// The file that `ZK_CLIENT_CONFIG` names, or else the default file.
    Default,
    File(PathBuf),
    Text(String),
}

impl CellsBuilder {
    pub(super) fn new() -> Self {
        CellsBuilder {
            source: ConfigSource::Default,
            cells: Vec::new(),
            local_cell: None,
            global_addrs: None,
            options: SessionOptions::default(),
            uses_cell_credentials: true,
            environment: Environment::real(),
        }
    }

    /// Reads this file instead of the default one.
    pub fn config_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.source = ConfigSource::File(path.into());
        self
    }

    /// Reads this text instead of a file. File names in it are relative to the current directory.
    pub fn config_json(mut self, text: impl Into<String>) -> Self {
        self.source = ConfigSource::Text(text.into());
        self
    }

    /// Adds a cell, or overrides the address of a cell in the file.
    ///
    /// An overridden cell keeps its other settings, but loses its read server.
    ///
    /// All keys and addresses of the configuration file are allowed, such as `nyc-global` and `memory:`.
    pub fn cell(mut self, name: impl Into<String>, addrs: impl Into<String>) -> Self {
        self.cells.push((name.into(), addrs.into()));
        self
    }

    /// Sets the local cell.
    pub fn local_cell(mut self, name: impl Into<String>) -> Self {
        self.local_cell = Some(name.into());
        self
    }

    /// Sets the address of the cell `global`. Its other settings in the file still apply.
    ///
    /// [`build`](Self::build) fails if the file has neither `global` nor the local cell's `<cell>-global`, while the
    /// key of another site, such as `sjc-global`, has `tls`, `auth`, `acl` or `root`. The connection would otherwise
    /// silently lack those settings.
    pub fn global_addrs(mut self, addrs: impl Into<String>) -> Self {
        self.global_addrs = Some(addrs.into());
        self
    }

    /// Sets the options of all cells. They override the file, except for credentials, which are added to the file's.
    ///
    /// `options` must not have a label, because each cell is labelled with its name.
    ///
    /// ```
    /// let options = zkcells::SessionOptions::default().with_read_only_allowed();
    /// let cells = zkcells::Cells::builder().cell("nyc", "memory:").session_options(options).build()?;
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    #[doc(alias = "base-timeout")]
    pub fn session_options(mut self, options: SessionOptions) -> Self {
        self.options = options;
        self
    }

    #[cfg(test)]
    pub(super) fn environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// Reads and checks the configuration.
    ///
    /// # Errors
    ///
    /// `Config` if the configuration is missing or invalid. The message is one line that names the key and what was
    /// expected. It also names the file, unless the error may be a conflict between keys from several sources.
    ///
    /// A secret that cannot be read is not an error here: it [fails only its cell](crate::cells#unreadable-secrets).
    pub fn build(self) -> Result<Cells> {
        self.build_with(Embedded::default())
    }

    pub(super) fn build_with(mut self, embedded: Embedded) -> Result<Cells> {
        if matches!(self.source, ConfigSource::Default) && self.cells.is_empty() {
            self.read_variables()?;
        }
        let mut stamps = FileStamps::new();
        let (mut entries, files) = self.read(&mut stamps)?;
        let context =
            FileContext { directory: Some(Path::new("")), environment: &self.environment };
        let mut added = FileEntries::default();
        for (name, addrs) in &self.cells {
            let addrs = ConfigValue::Text(addrs.clone());
            added.insert(name, addrs, &context).map_err(|why| config_error("", why))?;
        }
        entries.set_addresses(added).map_err(|why| config_error("", why))?;
        check_global_keys(entries.cells.keys(), "")
            .and(check_global_keys(entries.read_servers.keys(), ":_zkocc"))
            .map_err(|why| config_error("", why))?;
        if self.options.label.is_some() {
            return Err(config_error(
                "",
                "each cell is labelled by its name; leave out with_label",
            ));
        }
        if let Some(timeout) = self.options.session_timeout {
            check_timeout(timeout).map_err(|why| config_error("", why))?;
        }
        if let Some(bytes) = self.options.max_request {
            check_max_request(bytes).map_err(|why| config_error("", why))?;
        }
        let local = Local::find(self.local_cell.as_deref(), &self.environment, &entries);
        if let (Some(_), Err(err)) = (&self.local_cell, &local.cell) {
            return Err(config_error("", err.detail().unwrap_or_default()));
        }
        if let Some(addrs) = &self.global_addrs {
            set_global_address(&mut entries, addrs, &local)
                .map_err(|why| config_error("", format!("global addrs: {why}")))?;
        }
        entries.check_global_roots().map_err(|why| config_error("", why))?;
        let has_site_globals = entries.cells.keys().any(|key| key.ends_with("-global"));
        let mut cells = BTreeMap::new();
        let mut gateway_ports = BTreeMap::new();
        for (name, entry) in by_cell(entries.cells, &local) {
            if let Some(port) = entry.gateway_port {
                gateway_ports.insert(name.clone(), port);
            }
            cells.insert(name.clone(), self.apply_to(name, entry, &embedded));
        }
        note_same_addresses(&mut cells);
        let read_servers = by_cell(entries.read_servers, &local);
        Ok(Cells(Arc::new(CellTable {
            cells,
            read_servers,
            gateway_ports,
            has_site_globals,
            files,
            stamps,
            local,
            settings: self,
            embedded,
        })))
    }

    /// Returns the cell `name`: its `entry` in the file, with the settings that all cells get.
    fn apply_to(&self, name: CellName, mut entry: CellConfig, embedded: &Embedded) -> CellConfig {
        if !self.uses_cell_credentials {
            entry.auth.clear();
            entry.unreadable_auth = None;
            entry.tls = entry.tls.map(|tls| crate::model::Tls {
                cert: None,
                key: None,
                password: None,
                ..tls
            });
        }
        let options = &self.options;
        CellConfig {
            name,
            session: merge(entry.session, options),
            acl: options.acl.clone().or(entry.acl),
            gateway_port: None,
            embedded: embedded.clone(),
            auth: [&entry.auth[..], &options.auth].concat(),
            tls: match (options.tls.clone(), entry.tls) {
                (Some(tls), Some(of_cell)) => Some(tls.or(of_cell)),
                (tls, of_cell) => tls.or(of_cell),
            },
            ..entry
        }
    }

    fn read(&self, stamps: &mut FileStamps) -> Result<(FileEntries, Vec<PathBuf>)> {
        let file = match &self.source {
            ConfigSource::File(file) => file.clone(),
            ConfigSource::Text(text) => {
                let context =
                    FileContext { directory: Some(Path::new("")), environment: &self.environment };
                let entries = FileEntries::parse(text.as_bytes(), &context)
                    .map_err(|why| config_error("(text)", why))?;
                return Ok((entries, Vec::new()));
            }
            ConfigSource::Default if !self.cells.is_empty() => {
                return Ok((FileEntries::default(), Vec::new()));
            }
            ConfigSource::Default => match (self.named_file(), self.json_variable()) {
                (Some(file), None) => file,
                (None, Some(text)) => return Ok((self.parse_variable(&text)?, Vec::new())),
                (None, None) => return self.read_default(stamps),
                (Some(_), Some(_)) => {
                    let why = format!("{FILE_VARIABLE} is set, too; empty one of them");
                    return Err(config_error(JSON_VARIABLE, why));
                }
            },
        };
        stamps.insert(file.clone(), Stamp::of(&file));
        let text = match read_bounded(&file) {
            Ok(text) => text,
            Err(err) => {
                let hint = match self.source {
                    ConfigSource::Default => format!("; {FILE_VARIABLE} names this file"),
                    _ => String::new(),
                };
                let why = format!("cannot be read: {err}{hint}");
                return Err(config_error(&file.to_string_lossy(), why));
            }
        };
        Ok((self.parse(&text, &file)?, vec![file]))
    }

    /// Reads the system's file and the user's own. A file that replaced the other would hide cells from backups.
    fn read_default(&self, stamps: &mut FileStamps) -> Result<(FileEntries, Vec<PathBuf>)> {
        let system_file = &self.environment.default_file;
        for file in [system_file.clone()].into_iter().chain(self.environment.user_file()) {
            stamps.insert(file.clone(), Stamp::of(&file));
        }
        // A service may have no access to its home directory.
        let user_file = self.environment.user_file().filter(|file| file.exists());
        let mut entries = FileEntries::default();
        let mut files = Vec::new();
        for file in [system_file.clone()].into_iter().chain(user_file) {
            match read_bounded(&file) {
                Ok(text) => entries
                    .extend(self.parse(&text, &file)?)
                    .map_err(|why| config_error(&file.to_string_lossy(), why))?,
                Err(err) if err.kind() == IoKind::NotFound => continue,
                Err(err) => {
                    return Err(config_error(
                        &file.to_string_lossy(),
                        format!("cannot be read: {err}"),
                    ));
                }
            }
            files.push(file);
        }
        if files.is_empty() && self.global_addrs.is_none() {
            let system_file = system_file.display();
            let missing = match self.environment.user_file() {
                Some(own) => format!("neither {system_file} nor {} exists", own.display()),
                None => format!("{system_file} does not exist"),
            };
            let why = format!(
                "{FILE_VARIABLE} is not set, and {missing}; configure a cell, or connect to one ensemble by its address"
            );
            return Err(config_error("", why));
        }
        Ok((entries, files))
    }

    fn named_file(&self) -> Option<PathBuf> {
        let variable = self.environment.variable(FILE_VARIABLE).filter(|file| !file.is_empty());
        self.explicit_file().or(variable.map(PathBuf::from))
    }

    /// Returns the configuration in the environment, unless there is none or the code overrides it.
    pub(super) fn json_variable(&self) -> Option<OsString> {
        let applies = matches!(self.source, ConfigSource::Default) && self.cells.is_empty();
        self.environment.variable(JSON_VARIABLE).filter(|text| applies && !text.is_empty())
    }

    fn parse_variable(&self, text: &OsStr) -> Result<FileEntries> {
        let context = FileContext { directory: None, environment: &self.environment };
        let entries = FileEntries::parse(text.as_encoded_bytes(), &context);
        entries.map_err(|why| config_error(JSON_VARIABLE, without_values(&why)))
    }

    /// Whether the environment has or names a configuration, or one of the default files exists.
    #[doc(hidden)] // For `zk`, which must find files as this builder does.
    pub fn has_file(&self) -> bool {
        self.named_file().is_some()
            || self.json_variable().is_some()
            || self.environment.default_file.exists()
            || self.environment.user_file().is_some_and(|file| file.exists())
    }

    /// Returns the file that is named, or else the user's own.
    ///
    /// # Errors
    ///
    /// `Config` if the user has no home directory, or if the configuration is in a variable.
    #[doc(hidden)] // For `zk`, which must find files as this builder does.
    pub fn file_to_edit(&self) -> Result<PathBuf> {
        if self.json_variable().is_some() {
            let why = "the cells are in this variable; change it, or name a configuration file";
            return Err(config_error(JSON_VARIABLE, why));
        }
        self.named_file().or_else(|| self.environment.user_file()).ok_or_else(|| {
            let why = format!("this user has no home directory; name a file in {FILE_VARIABLE}");
            config_error("", why)
        })
    }

    /// Returns the file to which the new `cell` belongs.
    ///
    /// # Errors
    ///
    /// `Config` if a file is invalid or has the cell already, or if the user has no home directory.
    #[doc(hidden)] // For `zk`, which must find files as this builder does.
    pub fn file_for_new(&self, cell: &CellName) -> Result<PathBuf> {
        let system_file = self.named_file().is_none().then_some(&self.environment.default_file);
        let target = self.file_to_edit()?;
        for file in system_file.into_iter().chain([&target]).filter(|file| file.exists()) {
            let is_empty =
                |bytes: Vec<u8>| zkcells_text::decode(&bytes).is_ok_and(|it| it.trim().is_empty());
            if file.is_file() && read_bounded(file).is_ok_and(is_empty) {
                continue;
            }
            let (entries, _) = self.clone().config_file(file).read(&mut FileStamps::new())?;
            check_global_keys(entries.cells.keys().chain([&cell.to_string()]), "")
                .map_err(|why| config_error(&file.to_string_lossy(), why))?;
            if entries.cells.contains_key(cell.as_str()) {
                let why = format!(
                    "it has the cell {cell} already; edit the file, or choose another name"
                );
                return Err(config_error(&file.to_string_lossy(), why));
            }
        }
        Ok(target)
    }

    /// Returns the bytes of the configuration file `file`.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be read, or is too large.
    #[doc(hidden)] // For `zk`, which edits files within the same limit.
    pub fn read_file(file: &Path) -> std::io::Result<Vec<u8>> {
        read_bounded(file)
    }

    fn parse(&self, text: &[u8], file: &Path) -> Result<FileEntries> {
        let directory = Some(file.parent().unwrap_or(Path::new("")));
        let context = FileContext { directory, environment: &self.environment };
        FileEntries::parse(text, &context).map_err(|why| config_error(&file.to_string_lossy(), why))
    }

    /// Whether cells are configured in code, where no other process can read them.
    pub(super) fn has_cells_in_code(&self) -> bool {
        !self.cells.is_empty() || matches!(self.source, ConfigSource::Text(_))
    }

    /// The absolute path of the file that was set with [`config_file`](Self::config_file).
    pub(super) fn explicit_file(&self) -> Option<PathBuf> {
        match &self.source {
            ConfigSource::File(file) => {
                // Fails only for an empty path, and `build` has rejected that.
                Some(std::path::absolute(file).unwrap_or_else(|_| file.clone()))
            }
            _ => None,
        }
    }
}

/// Returns the key of the cell `global`: `<cell>-global` of the local cell if `keys` has that, or else `global`.
fn global_key<T>(keys: &BTreeMap<String, T>, local: &Local) -> String {
    match local.cell.as_ref().map(|cell| format!("{cell}-global")) {
        Ok(key) if keys.contains_key(&key) => key,
        _ => "global".into(),
    }
}

/// Replaces the keys of the file by cells.
fn by_cell<T>(mut keys: BTreeMap<String, T>, local: &Local) -> BTreeMap<CellName, T> {
    let key = global_key(&keys, local);
    let global = keys.remove(&key).map(|value| (CellName::global(), value));
    // The keys of other sites, such as `sjc-global`, are not valid cell names.
    let others =
        keys.into_iter().filter_map(|(key, value)| Some((CellName::new(key).ok()?, value)));
    others.chain(global).collect()
}

/// Gives each cell the name of the first other cell with the same servers and chroot.
fn note_same_addresses(cells: &mut BTreeMap<CellName, CellConfig>) {
    let mut by_address: HashMap<_, Vec<&mut CellConfig>> = HashMap::new();
    for cell in cells.values_mut() {
        // Each cell in memory has its own ensemble.
        let Address::Zk(hosts) = &cell.address else { continue };
        let servers: BTreeSet<String> = hosts.hosts().iter().cloned().collect();
        let chroot = hosts.chroot().as_str().to_owned();
        by_address.entry((servers, chroot)).or_default().push(cell);
    }
    for group in by_address.into_values() {
        let names: Vec<CellName> = group.iter().map(|cell| cell.name.clone()).collect();
        for cell in group {
            let other = names.iter().find(|name| **name != cell.name);
            cell.same_address = OtherCell(other.cloned());
        }
    }
}

fn set_global_address(entries: &mut FileEntries, addrs: &str, local: &Local) -> Result<(), String> {
    let global = CellConfig::new(CellName::global(), Address::parse(addrs)?);
    let cells = BTreeMap::from([(global_key(&entries.cells, local), global)]);
    entries.set_addresses(FileEntries { cells, ..FileEntries::default() })
}

/// Returns the reason `why` with `***` for the values that it quotes. Keys stay, and so does what was expected.
///
/// Unlike a file, a variable is often filled from a store of secrets.
fn without_values(why: &str) -> String {
    let (found, expected) = why.split_at(why.rfind("; expected ").unwrap_or(why.len()));
    // A value may have quotes of its own, so everything from the first to the last one is hidden.
    let mut quotes = found.match_indices('"').map(|(index, _)| found.split_at(index));
    while let Some((before, rest)) = quotes.next() {
        if !before.ends_with("key ") && !rest.starts_with("\"auth\") ") {
            let after = rest.rsplit('"').next().unwrap_or_default();
            return format!("{before}***{after}{expected}");
        }
        quotes.next();
    }
    why.into()
}

pub(super) fn config_error(place: &str, why: impl Into<String>) -> Error {
    let escaped: String = place.escape_debug().collect();
    Error::new("config", escaped, ErrorKind::Config).with_detail(why)
}
