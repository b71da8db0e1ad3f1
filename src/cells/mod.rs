//! The configuration: names, addresses and settings of all cells.
//!
//! [`Cells`] is a snapshot of the configuration. It is cheap to clone. The file and the environment
//! are read again only by [`Cells::reload`].
//!
//! # The configuration file
//!
//! The file is one JSON object. A value is the address of one ensemble, as a string or a list of servers, or an
//! object with more settings:
//!
//! ```json
//! {
//!   "nyc": "db1.nyc:2181,db2.nyc:2181,db3.nyc:2181",
//!   "nyc:_zkocc": "reader.nyc:14850",
//!   "nyc-global": "observer.nyc:2181",
//!   "sjc": {
//!     "addrs": "db1.sjc:2181,db2.sjc:2181/chroot",
//!     "root": "/app",
//!     "tls": {"ca": "ca.pem", "cert": "client.pem", "key": "client.key", "server_name": "db.sjc"},
//!     "auth": [{"scheme": "digest", "file": "sjc.secret"}, {"scheme": "digest", "env": "SJC"}],
//!     "session_timeout": "15s",
//!     "max_request": 4194304
//!   },
//!   "lax": ["db1.lax:2181", "db2.lax:2181"],
//!   "demo": "memory:demo.json"
//! }
//! ```
//!
//! * `<cell>` is a cell. The default port is 2181. `dns-srv://name` takes the servers from SRV records: see
//!   [`Hosts`](crate::Hosts).
//! * `root` mounts an existing tree: `/zk/<cell>/x` is the node `<root>/x`. Without `root`, the
//!   servers store the whole path `/zk/<cell>/x`, as with Vitess.
//! * `tls` encrypts the connections: `true`, or an object with `ca`, `cert`, `key`, `password`, `ca_password` and
//!   `server_name`; see [`Tls`]. A password is `{"file": "path"}` or `{"env": "VARIABLE"}`. `properties` names a
//!   file for [`Tls::from_properties`], which the other keys override.
//! * `auth` lists credentials. `{"scheme": "kerberos"}` has no secret, but may have a `server_principal`: see
//!   [`Auth::kerberos_for`]. The scheme `jaas` reads a JAAS file: see [`Auth::from_jaas`].
//! * `"allow_read_only": true` [reads from servers without a quorum](crate::SessionOptions::with_read_only_allowed).
//! * `"follow_members": true` [follows changes of the members](crate::SessionOptions::with_members_followed).
//! * `"local_sessions": false` [allows more resends](crate::SessionOptions::assume_no_local_sessions).
//! * `"merge_reads": false` [sends each read alone](crate::ZkConn#merged-and-bulk-reads).
//! * `"tunnel": false` [connects directly](crate::SessionOptions::without_tunnel), and `true`
//!   [requires a tunnel](crate::SessionOptions::with_tunnel).
//! * `max_read_bytes` [is the target for the replies to bulk reads](crate::ZkConn#merged-and-bulk-reads).
//! * `acl` is the ACL of created nodes: `"world"`, the default, `"creator"`, or a list such as
//!   `["auth::cdrwa", "world:anyone:r"]` in the notation of `zkCli.sh`.
//! * `max_request` is the `jute.maxbuffer` of the servers, if it is not the default. Nodes above
//!   1 MiB need both settings.
//! * `global` is the cell that spans all sites. Instead of this key, each site can have a key `<cell>-global`, for
//!   example for its observers. All these keys need the same `root`. Paths always say `global`, never `<cell>-global`.
//! * `<cell>:_zkocc` is the read server of a cell: a `zk gateway`. Only
//!   [`MetaConn::from_read_servers`](crate::MetaConn::from_read_servers) uses it. A cell that has only a read server is
//!   not a known cell, and cannot be used. The cell's `auth` and `tls` apply to its read server, too.
//! * `memory:` is an empty ensemble in this process. `memory:<file>` starts with the tree in the file. All
//!   connections that are made from the same [`Cells`] share it.
//! * `local` is not a key, because each process has its own local cell.
//!
//! File names are relative to the directory of the configuration file. Secrets are read with the configuration. A
//! secret's file may end with one newline; see [`Auth::from_file`](crate::Auth::from_file). Secrets are printed as
//! `***`. Files are UTF-8, or UTF-16 with a BOM. Sizes are numbers of bytes, or strings such as `"4M"`. Unknown or
//! duplicate keys, comments, wrong types and files above 1 MiB are errors.
//!
//! # Unreadable secrets
//!
//! A process may lack the secret of a cell that it never uses. So an unreadable secret makes only its own cell
//! unusable. That applies to:
//!
//! * a `file` or `env` of `auth`, an `env` of `tls`, or a `properties` file that cannot be read;
//! * an empty secret;
//! * a `file` of `auth` that other users may write.
//!
//! A secret with the wrong format, however, makes the whole configuration invalid.
//!
//! The unusable cell stays [known](Cells::known), but is never dialled. Its calls fail with `Config`, and wildcards
//! list it as failed, until a reload can read the secret.
//!
//! A reload is refused if it would make a usable cell unusable in this way. It is also refused if it gives a usable
//! cell a certificate, key or password file that cannot be opened, unless one of the cell's current files cannot be
//! opened either.

mod address;
mod builder;
pub(crate) mod config;
mod embedded;
mod environment;
mod file;
mod jaas;
mod json;
mod local;
mod missing;
pub(crate) mod missing_root;
pub(crate) mod properties;
mod secret;
pub(crate) mod settings;
pub(crate) mod subprocess;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zkcells_os::files::Stamp;

pub use address::Address;
pub use builder::CellsBuilder;

use crate::model::{Auth, CellName, Error, ErrorKind, Result, Tls, ZkPath};

use crate::conn::options::SessionOptions;
use builder::{FileStamps, config_error};
pub(crate) use config::CellConfig;
use embedded::Embedded;
use local::Local;
pub(crate) use missing_root::TopLevel;
pub(crate) use settings::{MAX_SESSION_TIMEOUT, check_timeout};

/// A snapshot of the configuration: the known cells, their addresses and settings.
///
/// ```
/// use zkcells::{Cells, ZkPath};
/// let cells = Cells::builder()
///     .config_json(r#"{"nyc": "db1:2181", "sjc": "db2", "nyc-global": "db3:2181"}"#)
///     .local_cell("nyc")
///     .build()?;
/// let names: Vec<_> = cells.known().iter().map(|cell| cell.to_string()).collect();
/// assert_eq!(names, ["global", "nyc", "sjc"]);
/// assert_eq!(cells.address_of(&ZkPath::new("/zk/local/motd")?)?.to_string(), "db1:2181");
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Cells(Arc<CellTable>);

#[derive(Debug)]
struct CellTable {
    /// The known cells, with all overrides applied. These three maps have `global` as this site reaches it.
    cells: BTreeMap<CellName, CellConfig>,
    read_servers: BTreeMap<CellName, String>,
    gateway_ports: BTreeMap<CellName, u16>,
    /// Whether there are keys such as `nyc-global`.
    has_site_globals: bool,
    /// The files that were read. Later ones override earlier ones.
    files: Vec<PathBuf>,
    stamps: FileStamps,
    local: Local,
    settings: CellsBuilder,
    embedded: Embedded,
}

impl Cells {
    /// The prefix of all paths: `/zk`.
    #[doc(alias = "MagicPrefix")]
    pub const PREFIX: &'static str = "/zk";

    /// Reads the configuration of this process. It uses these environment variables:
    ///
    /// * `ZK_CLIENT_CONFIG`: the configuration file. By default, `/etc/zookeeper/zk_client.json` is read, and
    ///   then the user's own `~/.config/zookeeper/zk_client.json`, whose keys override it.
    /// * `ZK_CLIENT_CONFIG_JSON`: the configuration itself, in place of all files. Its file names must be absolute. It
    ///   is an error if both this variable and `ZK_CLIENT_CONFIG` have a value.
    /// * `XDG_CONFIG_HOME` and `HOME`, or `APPDATA` on Windows: where the user's own file is.
    /// * `ZK_CLIENT_LOCAL_CELL`: the local cell. The default is the longest cell name that is a prefix of the host
    ///   name, where only whole words and numbers match: `us-east-db1` is in `us-east` and `lwc01` in `lwc`, but
    ///   `frank` is not in `fr`.
    /// * `ZK_GLOBAL_ADDRS`: the address of the cell `global`; see [`CellsBuilder::global_addrs`].
    /// * The other variables `ZK_CLIENT_*` that [a parent process](Self::subprocess) sets.
    ///
    /// If cells or a file are given in code, only the local cell comes from the environment.
    ///
    /// # Errors
    ///
    /// `Config` if the file is missing or invalid. An unknown local cell is an error only when it is
    /// used.
    #[doc(alias = "DefaultZkConfigPaths")]
    pub fn from_env() -> Result<Cells> {
        Cells::builder().build()
    }

    /// Reads the configuration file `path`.
    ///
    /// # Errors
    ///
    /// `Config` if the file cannot be read or is invalid.
    pub fn load(path: impl Into<PathBuf>) -> Result<Cells> {
        Cells::builder().config_file(path).build()
    }

    /// Returns a builder, for configurations in code.
    pub fn builder() -> CellsBuilder {
        CellsBuilder::new()
    }

    /// Returns the settings from which this configuration was built.
    #[doc(hidden)] // For the options of `zk`. It needs the private sources.
    pub fn settings(&self) -> CellsBuilder {
        self.0.settings.clone()
    }

    /// Returns this configuration with other TLS settings and credentials for all cells, where they are given.
    #[doc(hidden)] // For the options of `zk`. It needs the private sources.
    pub fn with_security(&self, tls: Option<Tls>, auth: Vec<Auth>) -> Result<Cells> {
        let mut settings = self.settings();
        settings.options.tls = tls.or(settings.options.tls);
        if !auth.is_empty() {
            settings.options.auth = auth;
        }
        settings.build_with(self.0.embedded.clone())
    }

    /// Returns this configuration without any credentials or client certificates, also after a reload.
    #[doc(hidden)] // For the options of `zk`. It needs the private sources.
    pub fn without_credentials(&self) -> Result<Cells> {
        let mut settings = self.settings();
        settings.uses_cell_credentials = false;
        settings.options.auth.clear();
        settings.options.tls =
            settings.options.tls.map(|tls| Tls { cert: None, key: None, password: None, ..tls });
        settings.build_with(self.0.embedded.clone())
    }

    /// Whether the options for all cells have credentials or a client certificate.
    #[doc(hidden)] // For the tools. It reads private settings.
    pub fn has_common_credentials(&self) -> bool {
        let options = &self.0.settings.options;
        !options.auth.is_empty() || options.tls.as_ref().is_some_and(|tls| tls.cert.is_some())
    }

    /// Reads the same sources again, and returns a new snapshot.
    ///
    /// Both snapshots share their in-memory ensembles.
    ///
    /// # Errors
    ///
    /// `Config` if a file cannot be read, is invalid, or no longer exists. Also if a cell that is usable in this
    /// snapshot would have an [unreadable secret or TLS file](crate::cells#unreadable-secrets).
    pub fn reload(&self) -> Result<Cells> {
        let next = self.0.settings.clone().build_with(self.0.embedded.clone())?;
        // A default file is optional, but it may be missing only for a moment while it is replaced. Accepting that
        // would remove its cells, and so release their locks.
        for file in &self.0.files {
            if next.0.stamps.contains_key(file) && !next.0.files.contains(file) {
                let why =
                    "it no longer exists; restore it, or write {} into it to remove its cells";
                return Err(config_error(&file.to_string_lossy(), why));
            }
        }
        self.check_replacement(&next)?;
        Ok(next)
    }

    /// Fails if a cell that is usable now has an unreadable secret in `next`. Its connection would be closed, and its
    /// locks lost, although the secret may be missing only for a moment.
    pub(crate) fn check_replacement(&self, next: &Cells) -> Result<()> {
        for name in self.0.cells.keys().chain([&CellName::local()]) {
            let Ok(old) = self.cell(name) else { continue };
            match next.cell(name) {
                // A host may never have had the certificate of a cell that it does not use.
                Ok(new) if old.check_tls_files().is_ok() => new.check_tls_files()?,
                Err(err) if err.kind() == ErrorKind::Config => return Err(err),
                // The cell was removed, or could not dial before either.
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the path of a cell, `/zk/<cell>`.
    pub fn path_of(cell: &CellName) -> ZkPath {
        config::path_of(cell)
    }

    /// The configuration file; the user's own if both default files were read. `None` if no file was read.
    pub fn file(&self) -> Option<&Path> {
        self.0.files.last().map(PathBuf::as_path)
    }

    /// Whether a file was changed, created or deleted since this snapshot began to read it, or an unreadable secret has
    /// changed. Blocks.
    #[doc(hidden)] // For the gateway, which reloads more than its cells.
    pub fn is_outdated(&self) -> bool {
        if self.0.stamps.iter().any(|(file, stamp)| Stamp::of(file) != *stamp) {
            return true;
        }
        // Only another attempt shows whether a secret has become readable, because that also depends on permissions.
        let unreadable = self.unreadable_secrets();
        !unreadable.is_empty()
            && !self.reload().is_ok_and(|next| next.unreadable_secrets() == unreadable)
    }

    /// Returns the reason for each cell that has an unreadable secret.
    fn unreadable_secrets(&self) -> Vec<&str> {
        self.0.cells.values().filter_map(CellConfig::unreadable_secret).collect()
    }

    pub(crate) fn is_clone_of(&self, other: &Cells) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The cell that `local` stands for.
    ///
    /// # Errors
    ///
    /// `UnknownCell` if the settings, the environment and the host name contain no valid name.
    #[doc(alias = "GuessLocalCell")]
    pub fn local(&self) -> Result<CellName> {
        self.0.local.cell.clone()
    }

    /// Returns the cells that can be used in paths, in ascending order.
    ///
    /// `global` is included if it has an address for the local cell. Cells that have only a read server
    /// are not included, but cells with an [unreadable secret](crate::cells#unreadable-secrets) are.
    #[doc(alias = "ZkKnownCells")]
    pub fn known(&self) -> Vec<CellName> {
        self.0.cells.keys().cloned().collect()
    }

    /// Returns the children of `/zk`: the [known](Self::known) cells, and `global` even if only other sites have
    /// its address. Searches then report that cell as failed, and do not leave it out silently.
    #[doc(hidden)] // Shared with the tools. Other programs list `/zk`.
    pub fn listed(&self) -> Vec<CellName> {
        let mut listed = self.known();
        if self.0.has_site_globals
            && let Err(place) = listed.binary_search(&CellName::global())
        {
            listed.insert(place, CellName::global());
        }
        listed
    }

    /// Returns the error for a local cell that was set, rather than guessed, and is not in the configuration.
    #[doc(hidden)] // For the tools. It reads private settings.
    pub fn wrong_local_cell(&self) -> Option<Error> {
        let err = self.cell(&CellName::local()).err()?;
        (err.kind() == ErrorKind::UnknownCell && !self.0.local.is_guessed).then_some(err)
    }

    /// Returns the cell in `path`. `local` is not resolved.
    ///
    /// # Errors
    ///
    /// `UnknownCell` if `path` is not below `/zk`, or has no valid cell name.
    #[doc(alias = "ZkCellFromZkPath")]
    pub fn cell_of(path: &ZkPath) -> Result<CellName> {
        let refused = |why: &str| Err(unknown(path.as_str(), why));
        let mut components = path.components();
        if components.next() != Some("zk") {
            return refused("expected /zk/<cell>/…");
        }
        match components.next() {
            None => refused("the cell is missing; expected /zk/<cell>/…"),
            Some(name) => CellName::new(name).map_err(|err| err.at(path)),
        }
    }

    /// Replaces `local` by the local cell. Returns other cells unchanged.
    ///
    /// # Errors
    ///
    /// `UnknownCell` if `cell` is `local` and the local cell is unknown.
    pub fn resolve(&self, cell: &CellName) -> Result<CellName> {
        if cell.is_local() { self.local() } else { Ok(cell.clone()) }
    }

    /// Returns the configuration of `cell`.
    ///
    /// # Errors
    ///
    /// `UnknownCell` if there is no such cell. The message lists the known ones. `Config` if a secret of the cell could
    /// not be read.
    #[doc(hidden)] // `CellConfig` is internal.
    pub fn cell(&self, cell: &CellName) -> Result<CellConfig> {
        let name = self.resolve(cell)?;
        let config = self.0.cells.get(&name).ok_or_else(|| self.unknown_cell_error(cell, &name))?;
        // Every connection is made from the result of this function, so none is made without its secret.
        if let Some(why) = config.unreadable_secret() {
            let err = Error::new("cell", cell.as_str(), ErrorKind::Config);
            return Err(err.with_detail(format!("a secret of {name} is unreadable: {why}")));
        }
        Ok(config.clone())
    }

    /// Returns the cells that have a `gateway_port`, and these ports, sorted by cell.
    ///
    /// On such a port, each `zk gateway` serves that cell alone.
    ///
    /// ```
    /// let json = r#"{"nyc": {"addrs": "db1", "gateway_port": 2182}, "sjc": "db2"}"#;
    /// let cells = zkcells::Cells::builder().config_json(json).build()?;
    /// assert_eq!(cells.gateway_ports(), [("nyc".parse()?, 2182)]);
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    #[doc(hidden)] // For the tools. It reads private settings.
    pub fn gateway_ports(&self) -> Vec<(CellName, u16)> {
        self.0.gateway_ports.clone().into_iter().collect()
    }

    /// Returns the address of the cell in `path`.
    ///
    /// # Errors
    ///
    /// The errors of [`cell_of`](Self::cell_of), and `UnknownCell` if the cell is not configured. `Config` if it has an
    /// [unreadable secret](crate::cells#unreadable-secrets).
    #[doc(alias = "ZkPathToZkAddr")]
    pub fn address_of(&self, path: &ZkPath) -> Result<Address> {
        let cell = Self::cell_of(path)?;
        Ok(self.cell(&cell).map_err(|err| err.at(path))?.address)
    }

    /// Returns the address of the read server of `cell`, if there is one.
    ///
    /// A cell whose address is overridden loses its read server, which reads from another ensemble.
    ///
    /// # Errors
    ///
    /// `UnknownCell` if `cell` is `local` and the local cell is unknown.
    pub fn read_server_of(&self, cell: &CellName) -> Result<Option<&str>> {
        Ok(self.0.read_servers.get(&self.resolve(cell)?).map(String::as_str))
    }

    /// Like [`cell`](Self::cell), but for the read server of `cell`. Fails with `Config` if there is none.
    pub(crate) fn read_server_config(&self, cell: &CellName) -> Result<CellConfig> {
        let config = self.cell(cell)?;
        let Some(address) = self.read_server_of(cell)? else {
            let why = format!("it has no read server; add the key \"{}:_zkocc\"", config.name);
            return Err(Error::new("cell", cell.as_str(), ErrorKind::Config).with_detail(why));
        };
        Ok(CellConfig {
            address: Address::Zk(address.parse()?),
            // A read port shows each cell at `/zk/<cell>`.
            root: None,
            is_read_server: true,
            session: SessionOptions {
                allow_read_only: true,
                follows_members: false,
                ..config.session
            },
            ..config
        })
    }
}

fn unknown(place: &str, why: impl Into<String>) -> Error {
    Error::new("cell", place, ErrorKind::UnknownCell).with_detail(why)
}
