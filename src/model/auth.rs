//! Credentials of a session, kept out of logs.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

use zkcells_os::files::others_may_write;

use super::error::{Error, Result};
use super::error_kind::ErrorKind;

/// A larger file is not a password or a key.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// A secret text. `Debug` and `Display` print `***`.
///
/// ```
/// use zkcells::Secret;
/// assert_eq!(format!("{} {0:?}", Secret::new("hunter2")), "*** ***");
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    pub fn new(text: impl Into<String>) -> Self {
        Secret(text.into())
    }

    /// Reads a secret from `file`, without the byte order mark and newline that editors add.
    ///
    /// The error is one line.
    ///
    /// Rejects files that other users may write: they could replace the secret with their own.
    #[doc(hidden)] // Shared with the tools. Other programs use `Auth::from_file`.
    pub fn from_file(file: &Path) -> Result<Secret, String> {
        let secret = Some(Self::from_file_or_empty(file)?).filter(|it| !it.expose().is_empty());
        secret.ok_or_else(|| format!("the file {} is empty", file.display()))
    }

    /// Like [`from_file`](Self::from_file), but an empty file is no error.
    #[doc(hidden)] // Shared with the tools. Other programs use `Auth::from_file`.
    pub fn from_file_or_empty(file: &Path) -> Result<Secret, String> {
        let shown = file.display();
        let unreadable = |err| format!("the file {shown} cannot be read: {err}");
        let open = File::open(file).map_err(unreadable)?;
        if others_may_write(&open.metadata().map_err(unreadable)?) {
            return Err(format!("other users may write the file {shown}; run: chmod go-w {shown}"));
        }
        let bytes = zkcells_text::read_at_most(&open, MAX_FILE_BYTES).map_err(unreadable)?;
        let text = &*zkcells_text::decode(&bytes).map_err(|err| unreadable(err.into()))?;
        let trimmed = text.strip_suffix('\n').unwrap_or(text);
        Ok(Secret::new(trimmed.strip_suffix('\r').unwrap_or(trimmed)))
    }

    /// Returns the text itself, to send it to a server.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Credentials for a session: an authentication scheme of ZooKeeper and its secret.
///
/// A member that rejects the credentials is treated as down, and retries back off to 3 s. Calls fail with `AuthFailed`
/// when all members reject the credentials. Two cases differ:
///
/// - For a client's first session, calls already fail when a majority has rejected the credentials and no member has
///   accepted them.
/// - A single address may be a load balancer. So once the credentials have worked there, calls fail only after four
///   rejections in a row.
///
/// Sessions and watches survive reconnects to servers with `sessionRequireClientSASLAuth`.
///
/// A session has one SASL identity, so the last `sasl` or `kerberos` entry wins.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Auth {
    /// The scheme, for example `digest`.
    pub scheme: String,
    /// The secret; for `digest` it is `user:password`. For `kerberos` it is the server principal.
    pub secret: Secret,
    /// Where the secret can be read again.
    pub(crate) file: Option<AuthFile>,
}

/// A file with credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuthFile {
    /// The scheme as it was configured, which may be `jaas`.
    pub(crate) scheme: String,
    pub(crate) path: PathBuf,
}

impl Auth {
    /// The scheme of Kerberos credentials. Servers report their identities in the scheme `sasl`.
    pub(crate) const KERBEROS: &str = "kerberos";

    /// Credentials for any scheme. The secret is sent exactly as it is; [`from_file`](Self::from_file) checks it.
    pub fn new(scheme: impl Into<String>, secret: Secret) -> Self {
        Auth { scheme: scheme.into(), secret, file: None }
    }

    /// Like [`new`](Self::new), but checks what the known schemes need. The error is one line.
    pub(crate) fn with_secret(scheme: &str, secret: Secret) -> Result<Self, String> {
        match scheme {
            "" => Err("the scheme is empty; expected digest, sasl or kerberos".into()),
            "digest" | "sasl" => zkcells_text::accounts::check_login(secret.expose())
                .map(|()| Auth::new(scheme, secret))
                .map_err(|why| format!("the secret of {scheme} {why}")),
            Auth::KERBEROS => {
                service_and_host(secret.expose())?;
                Ok(Auth::new(scheme, secret))
            }
            _ => Ok(Auth::new(scheme, secret)),
        }
    }

    /// Returns the user, if the secret is `user:password`.
    pub(crate) fn user(&self) -> Option<&str> {
        let (user, _) = self.secret.expose().split_once(':')?;
        matches!(self.scheme.as_str(), "digest" | "sasl").then_some(user)
    }

    /// Returns the scheme with the user, for messages.
    pub(crate) fn name(&self) -> String {
        self.user().map_or_else(|| self.scheme.clone(), |user| format!("{}:{user}", self.scheme))
    }

    /// Credentials of a user with a password.
    pub fn digest(user: &str, password: &str) -> Self {
        Auth::new("digest", Secret::new(format!("{user}:{password}")))
    }

    /// Kerberos (SASL with GSSAPI), for servers with the principal `zookeeper/HOST`. Needs the feature `kerberos`.
    ///
    /// The tickets come from the credential cache that `kinit` fills, or from the keytab that `KRB5_CLIENT_KTNAME`
    /// names. Without a ticket, calls fail with `AuthFailed`.
    ///
    /// ```
    /// use zkcells::{Auth, SessionOptions};
    /// let options = SessionOptions::default().with_auth(Auth::kerberos());
    /// assert_eq!(Auth::kerberos().scheme, "kerberos");
    /// ```
    ///
    /// # Limits
    ///
    /// - An open connection outlives its ticket, but a reconnect needs a valid ticket.
    /// - With a keytab, any reconnect may need the KDC, even while the tickets are valid. A KDC that does not respond
    ///   within 4 s then prevents the reconnect, which can cost a lock. To avoid that, renew the tickets with
    ///   `kinit -k` from a timer instead.
    /// - Failover from a frozen KDC takes a few seconds over UDP. Over TCP it takes tens of seconds with
    ///   `enforce_ok_as_delegate`, and otherwise more than a minute, if it happens at all.
    /// - The realm comes only from `krb5.conf`. The host in a server's principal is its canonical name in DNS, unless
    ///   you set `dns_canonicalize_hostname = false` there.
    pub fn kerberos() -> Self {
        Auth::new(Auth::KERBEROS, Secret::new("zookeeper"))
    }

    /// Like [`kerberos`](Self::kerberos), for servers with another principal.
    ///
    /// `server_principal` is `SERVICE/HOST` if all servers share it. It is `SERVICE` or `SERVICE/_HOST` if each
    /// server has its own host name in it.
    ///
    /// ```
    /// use zkcells::Auth;
    /// assert!(Auth::kerberos_for("zookeeper/zk.example").is_ok());
    /// assert!(Auth::kerberos_for("zookeeper/zk.example@EXAMPLE").is_err());
    /// ```
    ///
    /// # Errors
    ///
    /// `Config` for any other form. The principal cannot include a realm, because the realm comes from `krb5.conf`.
    pub fn kerberos_for(server_principal: &str) -> Result<Self> {
        Auth::with_secret(Auth::KERBEROS, Secret::new(server_principal))
            .map_err(|why| Error::new(Auth::KERBEROS, "", ErrorKind::Config).with_detail(why))
    }
}

/// Splits a server principal into its service and its host, if it names one. The error is one line.
pub(crate) fn service_and_host(principal: &str) -> Result<(&str, Option<&str>), String> {
    let (service, host) = principal.split_once('/').unwrap_or((principal, "_HOST"));
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "._-".contains(c))
    };
    if principal.contains('@') {
        Err("the server principal has a realm; leave it out, and map the host to its realm in \
             [domain_realm] of krb5.conf"
            .into())
    } else if is_name(service) && is_name(host) {
        Ok((service, Some(host).filter(|host| *host != "_HOST")))
    } else {
        Err("the server principal is not valid; expected SERVICE or SERVICE/HOST, such as \
             zookeeper/zk.example"
            .into())
    }
}

/// An identity that a server has given to a session: see [`who_am_i`](crate::ConnExt::who_am_i).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct Identity {
    /// The scheme: `ip`, `digest`, `x509`, or `sasl` for both DIGEST-MD5 and Kerberos.
    pub scheme: String,
    /// The id as an ACL must spell it. For `digest` it is the user alone, without the hash of the password.
    pub user: String,
}

impl Identity {
    /// An identity, for implementations of [`Conn`](crate::Conn).
    pub fn new(scheme: impl Into<String>, user: impl Into<String>) -> Self {
        Identity { scheme: scheme.into(), user: user.into() }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.scheme, self.user)
    }
}
