//! The global options of `zk`, and the configuration of cells that follows from them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::FalseyValueParser;
use serde_json::{Map, Value, json};
use zkcells::{Auth, Cells, CellsBuilder, Error, ErrorKind, SessionOptions, StorePassword, Tls};

use super::child::cells::{ChildCells, OWN_SERVER_VARIABLE, has_configuration};
use super::connect::with_single_ensemble;
use super::input::arguments::Arguments;
use super::input::saved::OfflineArgs;
use super::term::log::LogArgs;
use super::term::names::NameStyle;
use super::variables;

/// The scheme of `--auth` and of the configuration file that takes a server principal in place of a file.
const KERBEROS: &str = "kerberos";

/// The options that all subcommands accept.
#[derive(Debug, clap::Parser)]
#[command(next_help_heading = "Global options")]
pub(super) struct CommonOptions {
    /// Connect to this ensemble only, without a configuration. Paths have no /zk/CELL prefix
    /// [env: ZK_SERVER]
    #[arg(long, global = true, value_name = "HOST:PORT[/CHROOT]")]
    server: Option<String>,

    /// The configuration file that lists the cells [env: ZK_CLIENT_CONFIG]
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,

    /// The cell that `local` refers to [env: ZK_CLIENT_LOCAL_CELL]
    #[arg(long, global = true, value_name = "CELL")]
    local_cell: Option<String>,

    /// The servers of the `global` cell [env: ZK_GLOBAL_ADDRS]
    #[arg(long, global = true, value_name = "ADDRS")]
    global_addrs: Option<String>,

    /// The session timeout to request from the servers [default: 30s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    #[arg(env = "ZK_SESSION_TIMEOUT", hide_env_values = true)]
    session_timeout: Option<Duration>,

    /// The timeout for each operation [default: 10s] [env: ZK_TIMEOUT]
    #[arg(long, global = true, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    pub(super) timeout: Option<Duration>,

    /// The timeout for each operation, which is `timeout` unless that limits a wait, or else `$ZK_TIMEOUT`.
    #[arg(skip)]
    pub(super) operation_timeout: Option<Duration>,

    /// The jute.maxbuffer of the servers, for nodes above 1 MiB
    #[arg(long, global = true, value_name = "SIZE")]
    #[arg(env = "ZK_MAX_REQUEST", hide_env_values = true)]
    #[arg(value_parser = zkcells_text::parse_size::<usize>)]
    max_request: Option<usize>,

    /// Accept stale reads from a server in read-only mode
    #[arg(long, value_parser = FalseyValueParser::new(), global = true)]
    #[arg(env = "ZK_ALLOW_READ_ONLY", hide_env_values = true)]
    allow_read_only: bool,

    /// Print JSON; for most commands, an array with one object per node
    #[arg(long, value_parser = FalseyValueParser::new(), global = true)]
    #[arg(env = "ZK_JSON", hide_env_values = true)]
    pub(super) json: bool,

    /// End each line with a null byte, for xargs -0
    #[arg(short = '0', long = "print0", global = true)]
    pub(super) print0: bool,

    /// Read and print names as plain text: no wildcards, no escapes
    #[arg(long, value_parser = FalseyValueParser::new(), global = true)]
    #[arg(env = "ZK_LITERAL", hide_env_values = true)]
    literal: bool,

    /// The servers of the PATH arguments, if they are `zk://` addresses.
    #[arg(skip)]
    pub(super) path_servers: Option<String>,

    /// The servers of the target of a copy, if it is a `zk://` address. A check must read those, and not the source.
    #[arg(skip)]
    pub(super) target_servers: Option<String>,

    /// Whether an argument is a path below `/zk`. With `target_servers`, only the target counts.
    #[arg(skip)]
    pub(super) names_cell: bool,

    /// Whether the command line has a COMMAND that is a job or a handler.
    #[arg(skip)]
    pub(super) starts_job: bool,

    #[arg(skip)]
    pub(super) arguments: Arguments,

    #[command(flatten)]
    security: SecurityOptions,

    #[command(flatten)]
    pub(super) files: OfflineArgs,

    #[command(flatten)]
    pub(super) log: LogArgs,
}

/// What a subcommand needs from the configuration.
#[derive(Clone, Copy, Debug)]
pub(super) struct CellNeeds {
    /// Whether it uses configured cells, rather than only files and `zk://` addresses.
    pub(super) configuration: bool,
    /// Whether it must distinguish null data from empty data.
    pub(super) null_data: bool,
    /// Whether its sessions must use tunnels.
    pub(super) tunnel: bool,
}

impl CommonOptions {
    /// Returns the address of the only ensemble, or `None` if cells are configured.
    ///
    /// `zk://` paths come first, then `--server`, `--config` and `$ZK_SERVER`.
    pub(super) fn only_server(&self) -> Option<String> {
        if self.files.offline.is_some() {
            // The files replace the connection to this ensemble.
            return Some("memory:".into());
        }
        let from_env = || match self.config {
            Some(_) => None,
            None => std::env::var("ZK_SERVER").ok().filter(|server| !server.is_empty()),
        };
        self.typed_server().or_else(from_env)
    }

    /// Returns the servers of `zk://` paths, or else of `--server`.
    pub(super) fn typed_server(&self) -> Option<String> {
        self.path_servers.clone().or(self.server.clone())
    }

    /// Returns `$ZK_SERVER` if it is the only ensemble.
    fn server_of_env(&self) -> Option<String> {
        let is_explicit =
            self.server.is_some() || self.path_servers.is_some() || self.files.offline.is_some();
        self.only_server().filter(|_| !is_explicit)
    }

    /// Whether only `$ZK_SERVER` keeps configured cells from being used, so that `/zk/CELL` has two meanings.
    fn hides_cells(&self) -> bool {
        let Some(server) = self.server_of_env() else { return false };
        let is_own = server.split('/').next() == std::env::var(OWN_SERVER_VARIABLE).ok().as_deref();
        !is_own && (self.global_addrs.is_some() || has_configuration())
    }

    pub(super) fn name_style(&self) -> NameStyle {
        NameStyle {
            literal: self.literal,
            is_single_ensemble: self.only_server().is_some(),
            hides_cells: self.hides_cells(),
            servers: self.path_servers.clone(),
            server_flag: self.server.clone(),
        }
    }

    /// Returns the options that a cell can have in the configuration file, by their keys there.
    pub(super) fn cell_settings(&self) -> Map<String, Value> {
        let auth = self.security.auth_setting();
        let timeout = self.session_timeout.map(|it| humantime::format_duration(it).to_string());
        without_nulls(json!({
            "tls": self.security.tls_setting(),
            "auth": (!auth.is_empty()).then_some(auth),
            "session_timeout": timeout,
            "max_request": self.max_request,
            "allow_read_only": self.allow_read_only.then_some(true),
        }))
    }

    /// Returns the cells of the configuration file and the options, which apply without a single ensemble.
    fn configured_cells(&self, mut builder: CellsBuilder) -> CellsBuilder {
        if let Some(cell) = &self.local_cell {
            builder = builder.local_cell(cell);
        }
        // Without --config, the library reads the variable, and lets that of a parent process override it.
        let from_env = || self.config.as_ref().and(global_addrs_of_env());
        match self.global_addrs.clone().or_else(from_env) {
            Some(addrs) => builder.global_addrs(addrs),
            None => builder,
        }
    }

    fn config_file(&self) -> CellsBuilder {
        self.config.iter().fold(Cells::builder(), CellsBuilder::config_file)
    }

    /// Returns the options of sessions, apart from TLS and credentials.
    fn session_options(&self) -> SessionOptions {
        let mut options = SessionOptions::default();
        if let Some(timeout) = self.session_timeout {
            options = options.with_session_timeout(timeout);
        }
        if let Some(bytes) = self.max_request {
            options = options.with_max_request(bytes);
        }
        if self.allow_read_only {
            options = options.with_read_only_allowed();
        }
        options
    }

    /// Returns what the commands that this run starts must know about its cells.
    pub(super) fn child_cells(&self) -> ChildCells {
        let timeout = self.session_timeout.map(|it| humantime::format_duration(it).to_string());
        let overrides = [
            ("ZK_CLIENT_LOCAL_CELL", self.local_cell.clone()),
            ("ZK_CLIENT_GLOBAL_ADDRS", self.global_addrs.clone()),
            ("ZK_SESSION_TIMEOUT", timeout),
            ("ZK_MAX_REQUEST", self.max_request.map(|bytes| bytes.to_string())),
            ("ZK_ALLOW_READ_ONLY", self.allow_read_only.then(|| "1".into())),
            ("ZK_LITERAL", self.literal.then(|| "1".into())),
        ];
        let typed = self.target_servers.clone().or_else(|| self.typed_server());
        ChildCells {
            server: typed.clone().or_else(|| self.server_of_env()),
            is_for_job: typed.is_some() && self.starts_job,
            names_cell: self.names_cell,
            config: self.config.clone(),
            cells: self
                .configured_cells(self.config_file())
                .session_options(self.session_options()),
            overrides: overrides.into_iter().filter_map(|(name, it)| Some((name, it?))).collect(),
        }
    }

    /// Tries each value from a variable on its own, because the library's errors would not name the variable.
    fn check_variables(&self) -> Result<(), Error> {
        let trial = || Cells::builder().cell("trial", "memory:");
        let check = |name, builder: Result<CellsBuilder, Error>| {
            builder.and_then(CellsBuilder::build).map(drop).map_err(|err| err.with_op(name))
        };
        let check_options = |name, options| {
            if !variables::is_applied(name) {
                return Ok(());
            }
            check(name, Ok(trial().session_options(options)))
        };
        let options = SessionOptions::default;
        if let Some(timeout) = self.session_timeout {
            check_options("ZK_SESSION_TIMEOUT", options().with_session_timeout(timeout))?;
        }
        if let Some(bytes) = self.max_request {
            check_options("ZK_MAX_REQUEST", options().with_max_request(bytes))?;
        }
        if let Some(addrs) = self.server_of_env() {
            check("ZK_SERVER", with_single_ensemble(Cells::builder(), &addrs))?;
        }
        if let Some(addrs) = global_addrs_of_env()
            && self.config.is_some()
            && self.global_addrs.is_none()
            && self.only_server().is_none()
        {
            check("ZK_GLOBAL_ADDRS", Ok(trial().global_addrs(addrs)))?;
        }
        Ok(())
    }

    /// Builds the configuration of the cells.
    pub(super) fn cells(&self, needs: CellNeeds) -> Result<Cells, Error> {
        self.check_variables()?;
        let builder = match self.only_server() {
            Some(addrs) => with_single_ensemble(Cells::builder(), &addrs)?,
            None if needs.configuration => self.configured_cells(self.config_file()),
            None => self.configured_cells(with_single_ensemble(Cells::builder(), "memory:")?),
        };
        let mut options = self.session_options();
        if needs.null_data {
            options = options.with_null_data();
        }
        if needs.tunnel {
            options = options.with_tunnel();
        }
        if let Some(tls) = self.security.tls()? {
            options = options.with_tls(tls);
        }
        let origin = if variables::is_applied("ZK_AUTH") { "ZK_AUTH" } else { "--auth" };
        let credentials = self.security.credentials().map_err(|err| err.with_op(origin))?;
        options = credentials.into_iter().fold(options, SessionOptions::with_auth);
        builder.session_options(options).build()
    }
}

fn global_addrs_of_env() -> Option<String> {
    std::env::var("ZK_GLOBAL_ADDRS").ok().filter(|addrs| !addrs.is_empty())
}

/// The options for TLS and authentication.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS and authentication")]
struct SecurityOptions {
    /// Connect to all cells over TLS; implied by the other --tls options
    #[arg(long, value_parser = FalseyValueParser::new(), global = true)]
    #[arg(env = "ZK_TLS", hide_env_values = true)]
    tls: bool,

    /// The trusted CA certificates: PEM, PKCS12 or JKS [default: the system trust store]
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "ZK_TLS_CA", hide_env_values = true)]
    tls_ca: Option<PathBuf>,

    /// The client certificate: PEM, or a PKCS12 or JKS key store
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "ZK_TLS_CERT", hide_env_values = true)]
    tls_cert: Option<PathBuf>,

    /// The private key for --tls-cert, unless that file contains it
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "ZK_TLS_KEY", hide_env_values = true)]
    tls_key: Option<PathBuf>,

    /// A file with the password of the key store or of the encrypted key
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "ZK_TLS_PASSWORD_FILE", hide_env_values = true)]
    tls_password_file: Option<PathBuf>,

    /// A file with the password of --tls-ca
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "ZK_TLS_CA_PASSWORD_FILE", hide_env_values = true)]
    tls_ca_password_file: Option<PathBuf>,

    /// Use the TLS settings (zookeeper.ssl.*) of a Java client or of Kafka
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "ZK_CLIENT_PROPERTIES", hide_env_values = true)]
    client_properties: Option<PathBuf>,

    /// The name to verify in server certificates, if it differs from the host name
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(env = "ZK_TLS_SERVER_NAME", hide_env_values = true)]
    tls_server_name: Option<String>,

    /// Credentials for all cells: digest:FILE or sasl:FILE, where FILE contains user:password;
    /// jaas:FILE; kerberos, or kerberos:SERVICE/HOST to name the principal of the servers
    #[arg(long, global = true, value_name = "SCHEME:FILE", value_delimiter = ',')]
    #[arg(env = "ZK_AUTH", hide_env_values = true)]
    auth: Vec<String>,
}

fn without_nulls(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else { return Map::new() };
    fields.retain(|_, value| !value.is_null());
    fields
}

/// Returns a name for `file` that is valid in any directory.
fn absolute(file: &Path) -> String {
    std::path::absolute(file).as_deref().unwrap_or(file).to_string_lossy().into_owned()
}

impl SecurityOptions {
    /// Returns the value of `"tls"` in the configuration file.
    fn tls_setting(&self) -> Option<Value> {
        let password = |file: &Path| json!({ "file": absolute(file) });
        let fields = without_nulls(json!({
            "ca": self.tls_ca.as_deref().map(absolute),
            "cert": self.tls_cert.as_deref().map(absolute),
            "key": self.tls_key.as_deref().map(absolute),
            "password": self.tls_password_file.as_deref().map(password),
            "ca_password": self.tls_ca_password_file.as_deref().map(password),
            "properties": self.client_properties.as_deref().map(absolute),
            "server_name": self.tls_server_name,
        }));
        if fields.is_empty() { self.tls.then_some(json!(true)) } else { Some(fields.into()) }
    }

    /// Returns the value of `"auth"` in the configuration file. It names the files, and copies no secret.
    fn auth_setting(&self) -> Vec<Value> {
        let entry = |text: &String| match text.split_once(':') {
            None => json!({ "scheme": text }),
            Some((KERBEROS, principal)) => {
                json!({ "scheme": KERBEROS, "server_principal": principal })
            }
            Some((scheme, file)) => json!({ "scheme": scheme, "file": absolute(Path::new(file)) }),
        };
        self.auth.iter().map(entry).collect()
    }

    fn tls(&self) -> Result<Option<Tls>, Error> {
        let mut tls = Tls::default();
        tls.ca = self.tls_ca.clone();
        tls.cert = self.tls_cert.clone();
        tls.key = self.tls_key.clone();
        tls.password = self.tls_password_file.clone().map(StorePassword::File);
        tls.ca_password = self.tls_ca_password_file.clone().map(StorePassword::File);
        tls.server_name = self.tls_server_name.clone();
        Ok(match &self.client_properties {
            Some(file) => Some(tls.or(Tls::from_properties(file)?)),
            None => (self.tls || tls != Tls::default()).then_some(tls),
        })
    }

    /// Reads the credentials. Errors never quote the option values, which may be passwords typed by mistake.
    fn credentials(&self) -> Result<Vec<Auth>, Error> {
        let reason = |err: Error| err.detail().unwrap_or_default().to_string();
        let read = |text: &String| match text.split_once(':') {
            None if text == KERBEROS => Ok(Auth::kerberos()),
            Some((KERBEROS, principal)) => Auth::kerberos_for(principal).map_err(reason),
            Some((scheme, file)) if Path::new(file).is_file() => {
                Auth::from_file(scheme, file).map_err(reason)
            }
            Some((_, file)) if file.starts_with(['~', '$']) && file.contains('/') => {
                Err("no shell has expanded the ~ or $ in its file name; write the whole path"
                    .into())
            }
            _ => Err("expected SCHEME:FILE, such as digest:alice.txt, and an existing file".into()),
        };
        let credentials: Result<Vec<Auth>, String> = self.auth.iter().map(read).collect();
        credentials.map_err(|why| Error::new("--auth", "", ErrorKind::Config).with_detail(why))
    }
}

/// The options for TLS and authentication on one side of a copy or comparison.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS and authentication of one side")]
pub(crate) struct SideOptions {
    /// Like --auth, for the source only; it replaces --auth there
    #[arg(long, value_name = "SCHEME:FILE", value_delimiter = ',')]
    source_auth: Vec<String>,
    /// Like --tls, for the source only. Any --source-tls option replaces all --tls options there
    #[arg(long)]
    source_tls: bool,
    /// Like --tls-ca, for the source only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    source_tls_ca: Option<PathBuf>,
    /// Like --tls-cert, for the source only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    source_tls_cert: Option<PathBuf>,
    /// Like --tls-key, for the source only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    source_tls_key: Option<PathBuf>,
    /// Like --tls-password-file, for the source only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    source_tls_password_file: Option<PathBuf>,
    /// Like --tls-ca-password-file, for the source only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    source_tls_ca_password_file: Option<PathBuf>,
    /// Like --client-properties, for the source only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    source_client_properties: Option<PathBuf>,
    /// Like --tls-server-name, for the source only
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    source_tls_server_name: Option<String>,
    /// Like --auth, for the target only; it replaces --auth there
    #[arg(long, value_name = "SCHEME:FILE", value_delimiter = ',')]
    target_auth: Vec<String>,
    /// Like --tls, for the target only. Any --target-tls option replaces all --tls options there
    #[arg(long)]
    target_tls: bool,
    /// Like --tls-ca, for the target only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    target_tls_ca: Option<PathBuf>,
    /// Like --tls-cert, for the target only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    target_tls_cert: Option<PathBuf>,
    /// Like --tls-key, for the target only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    target_tls_key: Option<PathBuf>,
    /// Like --tls-password-file, for the target only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    target_tls_password_file: Option<PathBuf>,
    /// Like --tls-ca-password-file, for the target only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    target_tls_ca_password_file: Option<PathBuf>,
    /// Like --client-properties, for the target only
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    target_client_properties: Option<PathBuf>,
    /// Like --tls-server-name, for the target only
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    target_tls_server_name: Option<String>,
}

impl SideOptions {
    pub(crate) fn source(&self) -> SideSecurity {
        let options = SecurityOptions {
            tls: self.source_tls,
            tls_ca: self.source_tls_ca.clone(),
            tls_cert: self.source_tls_cert.clone(),
            tls_key: self.source_tls_key.clone(),
            tls_password_file: self.source_tls_password_file.clone(),
            tls_ca_password_file: self.source_tls_ca_password_file.clone(),
            client_properties: self.source_client_properties.clone(),
            tls_server_name: self.source_tls_server_name.clone(),
            auth: self.source_auth.clone(),
        };
        SideSecurity { flag: "--source-auth", options }
    }

    pub(crate) fn target(&self) -> SideSecurity {
        let options = SecurityOptions {
            tls: self.target_tls,
            tls_ca: self.target_tls_ca.clone(),
            tls_cert: self.target_tls_cert.clone(),
            tls_key: self.target_tls_key.clone(),
            tls_password_file: self.target_tls_password_file.clone(),
            tls_ca_password_file: self.target_tls_ca_password_file.clone(),
            client_properties: self.target_client_properties.clone(),
            tls_server_name: self.target_tls_server_name.clone(),
            auth: self.target_auth.clone(),
        };
        SideSecurity { flag: "--target-auth", options }
    }
}

/// The TLS settings and credentials that only one side gets.
#[derive(Debug)]
pub(crate) struct SideSecurity {
    /// The option for the credentials, which differs between the sides.
    pub(super) flag: &'static str,
    options: SecurityOptions,
}

impl SideSecurity {
    pub(super) fn is_set(&self) -> bool {
        !matches!(self.options.tls(), Ok(None)) || !self.options.auth.is_empty()
    }

    /// Returns the values of the option for the credentials. After `apply`, they are known to contain no password.
    pub(super) fn auth(&self) -> &[String] {
        &self.options.auth
    }

    /// Returns `cells` with these settings in place of the global options.
    pub(super) fn apply(&self, cells: &Cells) -> Result<Cells, Error> {
        let credentials = self.options.credentials().map_err(|err| err.at(self.flag))?;
        cells.with_security(self.options.tls()?, credentials)
    }
}

/// Returns the name under which this binary was started: `zk` or `zkcells`.
pub(super) fn program() -> &'static str {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if path.ends_with("zkcells") { "zkcells" } else { "zk" }
}
