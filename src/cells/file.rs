//! Parses and validates the JSON configuration file. The module `cells` documents the format.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::model::{
    Acl, Auth, CellName, Perms, Result, Secret, StorePassword, Tls, ZkPath, without_password,
};

use super::address::{self, Address};
use super::config::path_of;
use super::environment::{Environment, LOCAL_CELL_VARIABLE};
use super::json::ConfigValue;
use super::settings::SETTINGS;
use super::{CellConfig, properties, secret};

/// The settings in a configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FileEntries {
    /// By key, such as `nyc`, `global` and `nyc-global`.
    pub(super) cells: BTreeMap<String, CellConfig>,
    /// Addresses of Vitess' read servers, by cell: the keys `<cell>:_zkocc`.
    pub(super) read_servers: BTreeMap<String, String>,
}

// What was expected, for error messages.
const EXPECTED_CELL: &str =
    "expected \"host:port,host:port\" or {\"addrs\": \"host:port,host:port\", …}";
const EXPECTED_AUTH: &str = "expected {\"scheme\": \"digest\", \"file\": \"path\"} or \
                    {\"scheme\": \"digest\", \"env\": \"VARIABLE\"}";

const EXPECTED_ACL: &str =
    "expected \"world\", \"creator\" or a list such as [\"auth::cdrwa\", \"world:anyone:r\"]";
const EXPECTED_TLS: &str = "expected true, or an object with ca, cert, key, password, \
    ca_password, server_name and properties, each optional";

/// Where to find the files and variables that a configuration names.
pub(super) struct FileContext<'a> {
    /// The directory of relative file names; `None` refuses them.
    pub(super) directory: Option<&'a Path>,
    pub(super) environment: &'a Environment,
}

impl FileContext<'_> {
    fn file(&self, name: impl AsRef<Path>) -> Result<PathBuf, String> {
        match self.directory {
            Some(directory) => Ok(directory.join(name)),
            None if name.as_ref().is_absolute() => Ok(name.as_ref().into()),
            None => {
                Err("a file name is relative, but a variable has no directory; make it absolute"
                    .into())
            }
        }
    }

    fn address(&self, value: ConfigValue) -> Result<Address, String> {
        match Address::read(value)? {
            Address::Memory(Some(name)) => Ok(Address::Memory(Some(self.file(name)?))),
            address => Ok(address),
        }
    }
}

/// A valid setting with a secret, which may not be readable in this process.
///
/// An invalid setting refuses the whole file. An unreadable secret only makes its cell unusable.
enum Loaded<T> {
    Read(T),
    /// The reason is one line.
    Unreadable(String),
}

impl FileEntries {
    /// Parses a configuration file. The error is one line of text.
    pub(super) fn parse(text: &[u8], context: &FileContext<'_>) -> Result<FileEntries, String> {
        let object = match ConfigValue::parse(text)? {
            ConfigValue::Object(object) => object,
            other => {
                return Err(format!(
                    "found {}; expected an object {{\"<cell>\": \"host:port,host:port\"}}",
                    other.describe()
                ));
            }
        };
        let mut entries = FileEntries::default();
        for (key, value) in object {
            entries.insert(&key, value, context)?;
        }
        Ok(entries)
    }

    /// Adds the keys of `later`. Every override goes through here. The error is one line of text.
    ///
    /// A cell that is replaced loses its read server, because that reads the old ensemble. It is an error if the
    /// replacement drops a setting such as TLS: see [`lost_setting`].
    pub(super) fn extend(&mut self, later: FileEntries) -> Result<(), String> {
        for (key, new) in &later.cells {
            let is_new = !self.cells.contains_key(key);
            let is_replaced =
                |old_key: &str| old_key == key.as_str() || (is_new && hides(key, old_key));
            for (old_key, old) in self.cells.iter().filter(|(old_key, _)| is_replaced(old_key)) {
                let Some(lost) = lost_setting(old_key, old, key, new) else { continue };
                let advised_key = if key == old_key { key } else { "<cell>-global" };
                return Err(format!(
                    "\"{key}\" overrides \"{old_key}\", but lacks its \"{lost}\"; configure \"{advised_key}\" \
                     with \"{lost}\", or use a file without \"{old_key}\""
                ));
            }
            self.read_servers.retain(|cell, _| !hides(key, cell) && !hides(cell, key));
        }
        self.cells.extend(later.cells);
        self.read_servers.extend(later.read_servers);
        Ok(())
    }

    /// Like [`extend`](Self::extend), but a key that exists takes only its address from `later`.
    pub(super) fn set_addresses(&mut self, mut later: FileEntries) -> Result<(), String> {
        for (key, new) in &mut later.cells {
            if let Some(old) = self.cells.get(key) {
                *new = CellConfig { address: new.address.clone(), ..old.clone() };
            }
        }
        self.extend(later)
    }

    /// Fails if sites would store the global cell in different places.
    pub(super) fn check_global_roots(&self) -> Result<(), String> {
        let default_root = path_of(&CellName::global());
        let root = |cell: &CellConfig| cell.root.clone().unwrap_or_else(|| default_root.clone());
        let sites = || self.cells.iter().filter(|(key, _)| hides("global", key));
        for ((key, cell), (next_key, next)) in sites().zip(sites().skip(1)) {
            let is_same = match (&cell.address, &next.address) {
                (Address::Zk(one), Address::Zk(other)) => {
                    one.on_servers(&root(cell)) == other.on_servers(&root(next))
                }
                _ => root(cell) == root(next),
            };
            if !is_same {
                return Err(format!(
                    "\"{key}\" and \"{next_key}\" would store the global cell in different nodes; give them \
                     the same root and chroot"
                ));
            }
        }
        Ok(())
    }

    /// Adds or replaces a key.
    pub(super) fn insert(
        &mut self,
        key: &str,
        value: ConfigValue,
        context: &FileContext<'_>,
    ) -> Result<(), String> {
        self.parse_and_insert(key, value, context)
            .map_err(|why| format!("key \"{}\": {why}", display_key(key)))
    }

    fn parse_and_insert(
        &mut self,
        key: &str,
        value: ConfigValue,
        context: &FileContext<'_>,
    ) -> Result<(), String> {
        if let Some(name) = key.strip_suffix(":_zkocc") {
            check_name(name)?;
            let ConfigValue::Text(text) = value else {
                return Err(format!(
                    "found {}; expected \"host:port,host:port\"",
                    value.describe()
                ));
            };
            self.read_servers.insert(name.into(), address::parse_read_server(&text)?);
            return Ok(());
        }
        let name = check_name(key)?;
        let cell = match value {
            ConfigValue::Text(_) | ConfigValue::Array(_) => {
                CellConfig::new(name, context.address(value)?)
            }
            ConfigValue::Object(fields) => read_cell(name, fields, context)?,
            other => return Err(format!("found {}; {EXPECTED_CELL}", other.describe())),
        };
        if self.cells.insert(key.into(), cell).is_some() {
            self.read_servers.remove(key);
        }
        Ok(())
    }
}

/// Returns a setting of `old` that its override `new` lacks, and must not drop silently.
fn lost_setting(
    old_key: &str,
    old: &CellConfig,
    new_key: &str,
    new: &CellConfig,
) -> Option<&'static str> {
    let has_tls = |cell: &CellConfig| cell.tls.is_some() || cell.unreadable_tls.is_some();
    let has_auth = |cell: &CellConfig| !cell.auth.is_empty() || cell.unreadable_auth.is_some();
    if has_tls(old) && !has_tls(new) {
        Some("tls")
    } else if has_auth(old) && !has_auth(new) {
        Some("auth")
    } else if old.acl.is_some() && new.acl.is_none() {
        Some("acl")
    } else if new_key != old_key && old.root.is_some() && new.root.is_none() {
        Some("root")
    } else {
        None
    }
}

/// Fails if `keys` has `global` beside `<cell>-global`. In the file, these keys end with `suffix`.
pub(super) fn check_global_keys<'a>(
    mut keys: impl Iterator<Item = &'a String> + Clone,
    suffix: &str,
) -> Result<(), String> {
    match keys.clone().find(|key| key.ends_with("-global")) {
        Some(site) if keys.any(|key| key == "global") => Err(format!(
            "both \"global{suffix}\" and \"{site}{suffix}\" configure the global cell; keep only one kind of key"
        )),
        _ => Ok(()),
    }
}

/// Whether the key `one` is used in place of the key `other`. `global` hides each `<cell>-global`.
fn hides(one: &str, other: &str) -> bool {
    one == other || (one == "global" && other.ends_with("-global"))
}

/// Escapes and truncates `key` for an error message.
fn display_key(key: &str) -> String {
    key.escape_debug().take(80).collect()
}

/// Validates a key and returns its cell, such as `nyc` for both `nyc` and `nyc-global`.
fn check_name(name: &str) -> Result<CellName, String> {
    let site = name.strip_suffix("-global").unwrap_or(name);
    if site == "local" {
        let mut why = format!(
            "local is not a cell; use the cell's own name, and set the local cell with {LOCAL_CELL_VARIABLE}"
        );
        // Vitess's sample file has this key, and its servers then store the path `/zk/local`.
        if name == site {
            why += &format!(
                "; if Vitess has stored the nodes in /zk/local, write \"main\": {{\"addrs\": \"host:port\", \
                 \"root\": \"/zk/local\"}}, and set {LOCAL_CELL_VARIABLE}=main"
            );
        }
        return Err(why);
    }
    if site == "global" && site != name {
        return Err("global is not a site; expected \"<cell>-global\"".into());
    }
    CellName::new(site).map_err(|err| {
        format!(
            "{}; expected \"<cell>\", \"<cell>:_zkocc\", \"global\" or \"<cell>-global\"",
            err.detail().unwrap_or("it is not a cell name")
        )
    })
}

/// Parses the settings of a cell that is given as a JSON object.
fn read_cell(
    name: CellName,
    fields: Vec<(String, ConfigValue)>,
    context: &FileContext<'_>,
) -> Result<CellConfig, String> {
    let mut address = None;
    // The address is replaced at the end.
    let mut cell = CellConfig::new(name, Address::Memory(None));
    for (key, value) in fields {
        match key.as_str() {
            "addrs" => {
                let read = context.address(value);
                address = Some(read.map_err(|why| format!("addrs: {why}"))?);
            }
            "root" => {
                let text = read_string("root", value, "a path such as \"/app\"")?;
                cell.root = Some(ZkPath::new(&text).map_err(|err| {
                    let why = err.detail().unwrap_or_default();
                    format!("root: found {text:?}, but {why}; expected a path such as \"/app\"")
                })?);
            }
            "auth" => {
                let ConfigValue::Array(items) = value else {
                    return Err(format!(
                        "auth: found {}; expected a list: {EXPECTED_AUTH}",
                        value.kind()
                    ));
                };
                for (index, item) in items.into_iter().enumerate() {
                    let place = |why: String| format!("auth[{index}]: {why}");
                    match read_auth(item, context).map_err(place)? {
                        Loaded::Read(auth) => cell.auth.push(auth),
                        Loaded::Unreadable(why) => {
                            cell.unreadable_auth.get_or_insert(place(why));
                        }
                    }
                }
            }
            "gateway_port" => {
                let found = value.describe();
                let why = format!("gateway_port: found {found}; expected a number from 1 to 65535");
                let ConfigValue::Number(number) = value else { return Err(why) };
                let port = number.parse().ok();
                cell.gateway_port = Some(port.filter(|port| *port != 0).ok_or(why)?);
            }
            "acl" => cell.acl = Some(read_acl(value)?),
            "tls" => match read_tls(value, context)? {
                Loaded::Read(tls) => cell.tls = tls,
                Loaded::Unreadable(why) => cell.unreadable_tls = Some(why),
            },
            other => {
                let Some(setting) = SETTINGS.iter().find(|it| it.0 == other) else {
                    let keys = Vec::from_iter(SETTINGS.iter().map(|it| it.0)).join(", ");
                    return Err(format!(
                        "unknown key \"{}\"; expected addrs, root, auth, tls, acl, {keys} or gateway_port",
                        display_key(other)
                    ));
                };
                setting.read(&mut cell.session, &value)?;
            }
        }
    }
    let address = address.ok_or_else(|| format!("addrs is missing; {EXPECTED_CELL}"))?;
    Ok(CellConfig { address, ..cell })
}

fn read_acl(value: ConfigValue) -> Result<Vec<Acl>, String> {
    let items = match value {
        ConfigValue::Text(text) if text == "world" => return Ok(Acl::open()),
        ConfigValue::Text(text) if text == "creator" => return Ok(vec![Acl::creator(Perms::ALL)]),
        ConfigValue::Array(items) if !items.is_empty() => items,
        ConfigValue::Text(text) => {
            let shown = without_password(&text);
            return Err(format!("acl: found the string \"{shown}\"; {EXPECTED_ACL}"));
        }
        other => return Err(format!("acl: found {}; {EXPECTED_ACL}", other.describe())),
    };
    let parse = |item| match item {
        ConfigValue::Text(text) => {
            let parsed: Result<Acl> = text.parse();
            parsed.map_err(|err| {
                format!("acl: \"{}\": {}", err.path(), err.detail().unwrap_or_default())
            })
        }
        other => Err(format!("acl: found {}; {EXPECTED_ACL}", other.describe())),
    };
    items.into_iter().map(parse).collect()
}

fn read_tls(value: ConfigValue, context: &FileContext<'_>) -> Result<Loaded<Option<Tls>>, String> {
    let fields = match value {
        ConfigValue::Bool(on) => return Ok(Loaded::Read(on.then(Tls::default))),
        ConfigValue::Object(fields) => fields,
        other => return Err(format!("tls: found {}; {EXPECTED_TLS}", other.describe())),
    };
    let mut tls = Tls::default();
    let mut from_java = Tls::default();
    // The remaining fields are still checked after an unreadable secret.
    let mut unreadable = None;
    for (name, value) in fields {
        let shown = display_key(&name);
        let text = |value| read_string(&format!("tls: {shown}"), value, "a string");
        let file = |value| context.file(text(value)?).map_err(|why| format!("tls: {shown}: {why}"));
        match name.as_str() {
            "ca" => tls.ca = Some(file(value)?),
            "cert" => tls.cert = Some(file(value)?),
            "key" => tls.key = Some(file(value)?),
            "password" | "ca_password" => {
                let place = |why: String| format!("tls: {shown}: {why}");
                match read_password(value, context).map_err(place)? {
                    Loaded::Read(password) if name == "password" => tls.password = Some(password),
                    Loaded::Read(password) => tls.ca_password = Some(password),
                    Loaded::Unreadable(why) => unreadable = Some(place(why)),
                }
            }
            "server_name" => tls.server_name = Some(text(value)?),
            // Such a file has the passwords of the stores, so it counts as a secret.
            "properties" => {
                let file = file(value)?;
                let place = |why: String| format!("tls: {}: {why}", file.display());
                match properties::read(&file) {
                    Ok(text) => from_java = properties::settings(&text).map_err(place)?,
                    Err(why) => unreadable = Some(place(why)),
                }
            }
            _ => return Err(format!("tls: unknown key \"{shown}\"; {EXPECTED_TLS}")),
        }
    }
    Ok(match unreadable {
        Some(why) => Loaded::Unreadable(why),
        None => Loaded::Read(Some(tls.or(from_java))),
    })
}

/// Parses the source of a password. The value may be the password itself, so no message shows it.
fn read_password(
    value: ConfigValue,
    context: &FileContext<'_>,
) -> Result<Loaded<StorePassword>, String> {
    let fields = if let ConfigValue::Object(fields) = &value { &fields[..] } else { &[] };
    match fields {
        [(source, ConfigValue::Text(file))] if source == "file" => {
            Ok(Loaded::Read(StorePassword::File(context.file(file)?)))
        }
        [(source, ConfigValue::Text(variable))] if source == "env" => {
            Ok(match secret::from_variable(variable, context.environment) {
                Ok(secret) => Loaded::Read(StorePassword::Text(secret)),
                Err(why) => Loaded::Unreadable(why),
            })
        }
        _ => Err("expected {\"file\": \"path\"} or {\"env\": \"VARIABLE\"}".into()),
    }
}

fn read_string(name: &str, value: ConfigValue, expected: &str) -> Result<String, String> {
    match value {
        ConfigValue::Text(text) => Ok(text),
        other => Err(format!("{name}: found {}; expected {expected}", other.describe())),
    }
}

fn read_auth(item: ConfigValue, context: &FileContext<'_>) -> Result<Loaded<Auth>, String> {
    let ConfigValue::Object(fields) = item else {
        // The value may be the secret, so the message has only its type.
        return Err(format!("found {}; {EXPECTED_AUTH}", item.kind()));
    };
    let mut scheme: Option<String> = None;
    let mut file = None;
    let mut env = None;
    let mut principal = None;
    for (name, value) in fields {
        let slot = match name.as_str() {
            "scheme" => &mut scheme,
            "file" => &mut file,
            "env" => &mut env,
            "server_principal" => &mut principal,
            // The value may be the secret, so the message has only the key.
            other => {
                return Err(format!("unknown key \"{}\"; {EXPECTED_AUTH}", display_key(other)));
            }
        };
        let ConfigValue::Text(text) = value else {
            return Err(format!("{name} is not a string; {EXPECTED_AUTH}"));
        };
        *slot = Some(text);
    }
    let scheme = scheme.filter(|scheme| !scheme.is_empty());
    let scheme = scheme.ok_or_else(|| format!("scheme is missing; {EXPECTED_AUTH}"))?;
    if scheme == Auth::KERBEROS {
        if file.is_some() || env.is_some() {
            return Err(
                "kerberos takes no file or env; run kinit, or name a keytab in KRB5_CLIENT_KTNAME"
                    .into(),
            );
        }
        return Ok(Loaded::Read(match principal {
            Some(name) => Auth::with_secret(Auth::KERBEROS, Secret::new(name))?,
            None => Auth::kerberos(),
        }));
    }
    if principal.is_some() {
        return Err(format!("server_principal is for the scheme kerberos; {EXPECTED_AUTH}"));
    }
    let file = file.map(|name| context.file(name)).transpose()?;
    let secret = match (&file, env) {
        (Some(file), None) => Secret::from_file(file),
        (None, Some(variable)) => secret::from_variable(&variable, context.environment),
        (Some(_), Some(_)) => {
            return Err(format!("file and env are mutually exclusive; {EXPECTED_AUTH}"));
        }
        (None, None) => return Err(format!("file or env is missing; {EXPECTED_AUTH}")),
    };
    match (secret, file) {
        (Ok(secret), Some(file)) => Auth::stored_in(&scheme, secret, &file).map(Loaded::Read),
        (Ok(secret), None) => Auth::configured(&scheme, secret).map(Loaded::Read),
        (Err(why), _) => Ok(Loaded::Unreadable(why)),
    }
}
