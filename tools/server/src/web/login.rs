//! `Login`: the accounts of the HTTP port: bearer tokens, passwords, or the header of a trusted proxy.
//!
//! A login admits a user to the port. It gives the user no identity in the cells.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use axum::Json;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use ring::digest::{Digest, SHA256, digest};
use serde_json::json;
use subtle::ConstantTimeEq as _;
use tokio::sync::watch;
use zkcells::{Error, ErrorKind, Secret};
use zkcells_os::files::Stamp;
use zkcells_text::accounts::{self, AccountKind};

/// The maximum length of a user name from a proxy, in bytes. It bounds lines of the audit log.
const MAX_NAME_BYTES: usize = 256;

/// The configured logins. Any of them admits a request; without any, all requests are admitted.
/// A login gives no identity in the cells, and `/healthz` and `/readyz` need none.
#[derive(Clone, Debug, Default)]
pub struct LoginOptions {
    /// A file of bearer tokens. Each line is `TOKEN` or `NAME:TOKEN`; empty lines and lines that start with `#` are ignored.
    /// It is read again when it changes, and by [`reload`](crate::Gateway::reload). Only its owner may have write permission.
    pub token_file: Option<PathBuf>,
    /// The same for Basic authentication, which browsers support. Each line is `USER:PASSWORD`, not hashed.
    pub password_file: Option<PathBuf>,
    /// The header with a user's name, and the addresses of the proxies that may send it. They must authenticate users, and
    /// replace a header of that name from a client.
    pub user_header: Option<(String, Vec<IpAddr>)>,
}

impl LoginOptions {
    pub(crate) fn is_required(&self) -> bool {
        self.token_file.is_some() || self.password_file.is_some() || self.user_header.is_some()
    }
}

/// The logins of a running gateway.
pub(crate) struct Login {
    tokens: Option<AccountFile>,
    passwords: Option<AccountFile>,
    proxy: Option<(HeaderName, Vec<IpAddr>)>,
    /// Signals that the files have been read again.
    pub(super) reloaded: watch::Sender<()>,
}

/// A token file or a password file, with the accounts from its last read.
struct AccountFile {
    path: PathBuf,
    kind: AccountKind,
    accounts: Mutex<Vec<Account>>,
    /// The stamp that it had before that read.
    stamp: Mutex<Option<Stamp>>,
}

#[derive(Clone)]
struct Account {
    /// `None` for a token without a name.
    name: Option<String>,
    /// The hash of the token, or of `user:password`.
    hash: Digest,
}

impl Login {
    /// Reads the files of `options`.
    pub(crate) fn load(options: &LoginOptions) -> Result<Login, Error> {
        let file = |path: &Option<PathBuf>, kind: AccountKind| {
            Some(AccountFile {
                path: path.clone()?,
                kind,
                accounts: Mutex::default(),
                stamp: Mutex::default(),
            })
        };
        let proxy = options.user_header.as_ref().map(|(name, proxies)| {
            let proxies = proxies.iter().map(IpAddr::to_canonical).collect();
            HeaderName::try_from(name).map(|name| (name, proxies)).map_err(|_| {
                config_error(format!("{name:?} is not a header name, such as X-Forwarded-User"))
            })
        });
        let login = Login {
            tokens: file(&options.token_file, AccountKind::Token),
            passwords: file(&options.password_file, AccountKind::Password),
            proxy: proxy.transpose()?,
            reloaded: watch::Sender::new(()),
        };
        login.reload()?;
        Ok(login)
    }

    /// Rereads the files. Also after an error, only the valid lines that they have now admit anyone.
    pub(crate) fn reload(&self) -> Result<(), Error> {
        let reload = |file: &Option<AccountFile>| file.as_ref().map_or(Ok(()), AccountFile::reload);
        let result = reload(&self.tokens).and(reload(&self.passwords));
        self.reloaded.send_replace(());
        result
    }

    /// Like [`reload`](Self::reload), for the files that have changed since their last read. It blocks.
    pub(crate) fn reload_changed(&self) -> Result<(), Error> {
        let mut result = Ok(());
        for file in self.tokens.iter().chain(&self.passwords) {
            if file.current_stamp() != *file.stamp.lock() {
                result = file.reload().and(result);
                self.reloaded.send_replace(());
            }
        }
        result
    }

    /// Returns the name of the user, or why the request is refused. The reason quotes nothing from the request.
    ///
    /// An admitted user has no name if no login is configured, or if the token has none.
    pub(crate) fn identify(
        &self,
        headers: &HeaderMap,
        from: IpAddr,
    ) -> Result<Option<String>, &'static str> {
        let mut refusal = "no credentials";
        if let Some((name, proxies)) = &self.proxy {
            let values: Vec<_> = headers.get_all(name).iter().collect();
            if proxies.contains(&from.to_canonical()) {
                match &values[..] {
                    [value] => return user_name(value).map(Some),
                    [] => refusal = "the proxy sent no user header",
                    // One of them may be the client's own.
                    _ => return Err("the proxy sent several user headers"),
                }
            } else if !values.is_empty() {
                refusal = "a user header from an address that is not a trusted proxy";
            }
        }
        if self.tokens.is_none() && self.passwords.is_none() {
            return if self.proxy.is_none() { Ok(None) } else { Err(refusal) };
        }
        let value = headers.get(header::AUTHORIZATION).ok_or(refusal)?;
        let parts = value.to_str().ok().and_then(|value| value.split_once(' '));
        let (scheme, credentials) = parts.ok_or("a malformed Authorization header")?;
        let account = match (scheme.to_ascii_lowercase().as_str(), &self.tokens, &self.passwords) {
            ("bearer", Some(tokens), _) => {
                tokens.find(credentials.trim().as_bytes()).ok_or("wrong token")
            }
            ("basic", _, Some(passwords)) => {
                let decoded = STANDARD.decode(credentials.trim()).unwrap_or_default();
                passwords.find(&decoded).ok_or("wrong user or password")
            }
            _ => Err("an authentication scheme that this gateway does not accept"),
        };
        Ok(account?.name)
    }

    /// Returns status 401 with a challenge for each file, or 403 if only a proxy can admit a user.
    pub(crate) fn refusal(&self, reason: &str) -> Response {
        let challenges = [
            (&self.passwords, r#"Basic realm="zkcells", charset="UTF-8""#),
            (&self.tokens, r#"Bearer realm="zkcells""#),
        ];
        let mut headers = HeaderMap::new();
        for (_, challenge) in challenges.iter().filter(|(file, _)| file.is_some()) {
            headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        let status =
            if headers.is_empty() { StatusCode::FORBIDDEN } else { StatusCode::UNAUTHORIZED };
        let body = Json(json!({ "error": format!("login required: {reason}") }));
        (status, headers, body).into_response()
    }
}

impl AccountFile {
    /// A pipe has none, because it can be read only once.
    fn current_stamp(&self) -> Option<Stamp> {
        Stamp::of(&self.path).filter(|_| self.path.is_file())
    }

    fn reload(&self) -> Result<(), Error> {
        // The lock keeps a slow read from replacing the result of a later one.
        let mut stamp = self.stamp.lock();
        *stamp = self.current_stamp();
        let lines = read_accounts(&self.path, self.kind);
        *self.accounts.lock() = lines.iter().flatten().cloned().collect();
        lines.into_iter().find_map(Result::err).map_or(Ok(()), |why| Err(config_error(why)))
    }

    /// Returns the account with this `secret`.
    ///
    /// It compares every byte of every hash, so the timing reveals nothing about the secrets or the user names.
    fn find(&self, secret: &[u8]) -> Option<Account> {
        let hash = digest(&SHA256, secret);
        let accounts = self.accounts.lock();
        let mut found = None;
        for account in accounts.iter() {
            if account.hash.as_ref().ct_eq(hash.as_ref()).into() {
                found = Some(account);
            }
        }
        found.cloned()
    }
}

fn config_error(why: String) -> Error {
    Error::new("HTTP login", "", ErrorKind::Config).with_detail(why)
}

/// Reads a file without its empty lines and comments. An error names the line, and never quotes it.
///
/// An unreadable file yields one error.
fn read_accounts(path: &Path, kind: AccountKind) -> Vec<Result<Account, String>> {
    // An operator who removes the last account means it.
    let text = match Secret::from_file_or_empty(path) {
        Ok(text) => text,
        Err(why) => return vec![Err(why)],
    };
    let accounts = accounts::parse(text.expose(), kind).map(|account| {
        let accounts::Account { line, name, secret } = account?;
        let sent = match kind {
            AccountKind::Password if is_hash(secret) => {
                return Err(format!(
                    "line {line} has a hash from htpasswd; expected USER:PASSWORD"
                ));
            }
            AccountKind::Password => format!("{name}:{secret}"),
            AccountKind::Token => secret.into(),
        };
        Ok(Account {
            name: (!name.is_empty()).then(|| name.into()),
            hash: digest(&SHA256, sent.as_bytes()),
        })
    });
    accounts.map(|account| account.map_err(|why| format!("{}, {why}", path.display()))).collect()
}

/// Whether `password` starts like a hash: `$apr1$…` or `{SHA}…`. A hash must not become the password.
fn is_hash(password: &str) -> bool {
    [('$', '$'), ('{', '}')].into_iter().any(|(open, close)| {
        let scheme = password.strip_prefix(open).and_then(|rest| rest.split_once(close));
        scheme.is_some_and(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric()))
    })
}

fn user_name(value: &HeaderValue) -> Result<String, &'static str> {
    match std::str::from_utf8(value.as_bytes()) {
        Ok(name) if (1..=MAX_NAME_BYTES).contains(&name.len()) => Ok(name.into()),
        _ => Err("the proxy's user header is empty, too long or not UTF-8"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commented_line_and_an_empty_file_have_no_accounts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, count) in [("ci:one\n  # old:two\n", 1), ("", 0)] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(read_accounts(file.path(), AccountKind::Token).len(), count);
        }
    }

    #[test]
    fn empty_passwords_and_hashes_are_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for line in
            ["ann", "ann:", ":word", "ann:$apr1$salt$hash", "ann:$y$j$hash", "ann:{SSHA}hash"]
        {
            std::fs::write(&file, line).unwrap();
            assert!(read_accounts(file.path(), AccountKind::Password)[0].is_err(), "{line}");
        }
    }
}
