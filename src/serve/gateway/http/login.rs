//! The login of the HTTP port: bearer tokens, passwords, or the header of a trusted proxy.
//!
//! A login admits a user to the port. It gives the user no identity in the cells.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Json;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use ring::digest::{Digest, SHA256, digest};
use serde_json::json;

use crate::model::{Error, ErrorKind, Secret};
use crate::serve::allowed_hosts::name_of;
use crate::serve::gateway::state::Core;

/// The maximum length of a user name from a proxy, in bytes. It bounds lines of the audit log.
const MAX_NAME_BYTES: usize = 256;

/// How the hashes in a file of `htpasswd` start. Such a hash must not become the password.
const HASH_PREFIXES: [&str; 8] = ["$1$", "$2a$", "$2b$", "$2y$", "$5$", "$6$", "$apr1$", "{SHA}"];

/// Who sent a request. [`check`] puts it into the extensions of each request that it admits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::serve::gateway) struct HttpUser {
    /// `None` without a login, and for a token without a name.
    pub(in crate::serve::gateway) name: Option<String>,
    /// The other end of the connection, which may be a proxy.
    pub(in crate::serve::gateway) address: SocketAddr,
}

/// The configured logins. Any of them admits a request; without any, all requests are admitted.
#[derive(Clone, Debug, Default)]
pub(in crate::serve::gateway) struct LoginOptions {
    pub(in crate::serve::gateway) token_file: Option<PathBuf>,
    pub(in crate::serve::gateway) password_file: Option<PathBuf>,
    /// The name of the header, and the addresses of the proxies that may send it.
    pub(in crate::serve::gateway) user_header: Option<(String, Vec<IpAddr>)>,
}

/// The logins of a running gateway.
pub(in crate::serve::gateway) struct Login {
    tokens: Option<AccountFile>,
    passwords: Option<AccountFile>,
    proxy: Option<(HeaderName, Vec<IpAddr>)>,
}

/// A token file or a password file, with the accounts from its last successful read.
struct AccountFile {
    path: PathBuf,
    parse_line: fn(&str) -> Result<Account, &'static str>,
    accounts: Mutex<Vec<Account>>,
}

struct Account {
    name: Option<String>,
    /// The hash of the token, or of `user:password`.
    hash: Digest,
}

impl Login {
    /// Reads the files of `options`.
    pub(in crate::serve::gateway) fn load(options: &LoginOptions) -> Result<Login, Error> {
        let file = |path: &Option<PathBuf>, parse_line: fn(&str) -> _| {
            Some(AccountFile { path: path.clone()?, parse_line, accounts: Mutex::default() })
        };
        let proxy = options.user_header.as_ref().map(|(name, proxies)| {
            let proxies = proxies.iter().map(IpAddr::to_canonical).collect();
            HeaderName::try_from(name).map(|name| (name, proxies)).map_err(|_| {
                config_error(format!("{name:?} is not a header name, such as X-Forwarded-User"))
            })
        });
        let login = Login {
            tokens: file(&options.token_file, parse_token),
            passwords: file(&options.password_file, parse_password),
            proxy: proxy.transpose()?,
        };
        login.reload()?;
        Ok(login)
    }

    /// Rereads the files. A file with an error keeps its old accounts, and does not hold up the other file.
    pub(in crate::serve::gateway) fn reload(&self) -> Result<(), Error> {
        let reload = |file: &Option<AccountFile>| file.as_ref().map_or(Ok(()), AccountFile::reload);
        reload(&self.tokens).and(reload(&self.passwords))
    }

    /// Returns the name of the user, or why the request is refused. The reason quotes nothing from the request.
    fn identify(&self, headers: &HeaderMap, from: IpAddr) -> Result<Option<String>, &'static str> {
        let mut refusal = "no credentials";
        if let Some((name, proxies)) = &self.proxy {
            let values: Vec<_> = headers.get_all(name).iter().collect();
            match (proxies.contains(&from.to_canonical()), &values[..]) {
                (true, [value]) => return user_name(value).map(Some),
                (true, []) => refusal = "the proxy sent no user header",
                // One of them may be the client's own.
                (true, _) => return Err("the proxy sent several user headers"),
                (false, []) => {}
                (false, _) => refusal = "a user header from an address that is not a trusted proxy",
            }
        }
        if self.tokens.is_none() && self.passwords.is_none() {
            return if self.proxy.is_none() { Ok(None) } else { Err(refusal) };
        }
        let value = headers.get(header::AUTHORIZATION).ok_or(refusal)?;
        let parts = value.to_str().ok().and_then(|value| value.split_once(' '));
        let (scheme, credentials) = parts.ok_or("a malformed Authorization header")?;
        match (scheme.to_ascii_lowercase().as_str(), &self.tokens, &self.passwords) {
            ("bearer", Some(tokens), _) => {
                tokens.find(credentials.trim().as_bytes()).ok_or("wrong token")
            }
            ("basic", _, Some(passwords)) => {
                let decoded = STANDARD.decode(credentials.trim()).unwrap_or_default();
                passwords.find(&decoded).ok_or("wrong user or password")
            }
            _ => Err("an authentication scheme that this gateway does not accept"),
        }
    }

    /// Returns status 401 with a challenge for each file, or 403 if only a proxy can admit a user.
    fn refusal(&self, reason: &str) -> Response {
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
    fn reload(&self) -> Result<(), Error> {
        let accounts = read_accounts(&self.path, self.parse_line).map_err(config_error)?;
        *self.accounts.lock() = accounts;
        Ok(())
    }

    /// Returns the name of the account with this `secret`.
    ///
    /// It compares every byte of every hash, so the time tells nothing about the secrets or the user names.
    fn find(&self, secret: &[u8]) -> Option<Option<String>> {
        let (hash, accounts) = (digest(&SHA256, secret), self.accounts.lock());
        let mut found = None;
        for account in accounts.iter() {
            let pairs = account.hash.as_ref().iter().zip(hash.as_ref());
            if pairs.fold(0, |difference, (a, b)| std::hint::black_box(difference | (a ^ b))) == 0 {
                found = Some(account);
            }
        }
        found.map(|account| account.name.clone())
    }
}

fn config_error(why: String) -> Error {
    Error::new("HTTP login", "", ErrorKind::Config).with_detail(why)
}

/// Reads a file without its empty lines and comments. An error names the line, and never quotes it.
fn read_accounts(
    path: &Path,
    parse_line: fn(&str) -> Result<Account, &'static str>,
) -> Result<Vec<Account>, String> {
    let text = Secret::from_file(path)?;
    let lines = text.expose().lines().zip(1..);
    let lines = lines.filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#'));
    let accounts = lines.map(|(line, number)| {
        parse_line(line).map_err(|why| format!("{}, line {number}: {why}", path.display()))
    });
    accounts.collect()
}

fn parse_token(line: &str) -> Result<Account, &'static str> {
    let (name, token) = line.split_once(':').unwrap_or(("", line));
    let token = token.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("expected TOKEN or NAME:TOKEN, with a token in ASCII and without spaces");
    }
    let name = (!name.is_empty()).then(|| name.to_string());
    Ok(Account { name, hash: digest(&SHA256, token.as_bytes()) })
}

fn parse_password(line: &str) -> Result<Account, &'static str> {
    match line.split_once(':') {
        None | Some(("", _) | (_, "")) => Err("expected USER:PASSWORD"),
        Some((_, password)) if HASH_PREFIXES.iter().any(|it| password.starts_with(it)) => {
            Err("hashes from htpasswd are not supported; expected USER:PASSWORD")
        }
        Some((user, _)) => {
            Ok(Account { name: Some(user.into()), hash: digest(&SHA256, line.as_bytes()) })
        }
    }
}

fn user_name(value: &HeaderValue) -> Result<String, &'static str> {
    match std::str::from_utf8(value.as_bytes()) {
        Ok(name) if (1..=MAX_NAME_BYTES).contains(&name.len()) => Ok(name.into()),
        _ => Err("the proxy's user header is empty, too long or not UTF-8"),
    }
}

/// Whether a browser sent the request for a page of another site. It adds stored credentials to those, too.
///
/// Browsers already ask before a cross-site `PUT` or `DELETE`, and the gateway never agrees. This check also
/// holds behind a proxy that does agree.
fn is_cross_site(headers: &HeaderMap, own_names: &[String]) -> bool {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    if let Some(site) = text("sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    // Over plain HTTP, browsers send only `Origin`. Proxies drop the port from `Host`, or replace the name.
    let Some(origin) = text("origin") else { return false };
    let Some((_, origin)) = origin.split_once("://") else { return true };
    let mut names = own_names.iter().map(String::as_str).chain(text("host"));
    !names.any(|name| name_of(name) == name_of(origin))
}

/// Middleware that refuses requests without a valid login, and cross-site writes. It adds the [`HttpUser`].
pub(super) async fn check(
    State(core): State<Arc<Core>>,
    ConnectInfo(address): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let log = |reason| core.log.refused(address, format!("HTTP: {reason}"));
    if !request.method().is_safe() && is_cross_site(request.headers(), &core.options.allowed_hosts)
    {
        let reason = "a page of another site sent it";
        log(reason);
        let error = format!("{reason}; if that site is this gateway, add --allow-host NAME");
        return (StatusCode::FORBIDDEN, Json(json!({ "error": error }))).into_response();
    }
    match core.login.identify(request.headers(), address.ip()) {
        Ok(name) => {
            request.extensions_mut().insert(HttpUser { name, address });
            next.run(request).await
        }
        Err(reason) => {
            log(reason);
            core.login.refusal(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    use axum::Router;
    use axum::body::Body;
    use tower::ServiceExt as _;

    use super::super::{monitoring, routes};
    use super::*;
    use crate::cells::Cells;
    use crate::serve::{Gateway, GatewayOptions};

    const PROXY: &str = "10.0.0.1";
    const CLIENT: &str = "10.0.0.2";
    const TOKEN: (&str, &str) = ("authorization", "Bearer t0ken");
    /// `ann:pass:word`.
    const PASSWORD: (&str, &str) = ("authorization", "Basic YW5uOnBhc3M6d29yZA==");

    /// A gateway without ports, and the directory with its files.
    struct Site {
        core: Arc<Core>,
        dir: PathBuf,
    }

    impl Site {
        fn new(configure: impl FnOnce(GatewayOptions, &Path) -> GatewayOptions) -> Site {
            let dir = std::env::temp_dir().join(format!("zkcells-login-{}", uuid::Uuid::new_v4()));
            fs::create_dir(&dir).unwrap();
            write(&dir.join("tokens"), "# Robots\r\nci:t0ken\r\n\r\nnameless\r\n");
            write(&dir.join("passwords"), "ann:pass:word\nbob:other\n");
            let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
            let options = configure(Gateway::to(cells).with_http_writes(), &dir);
            Site { core: Core::start(options).unwrap(), dir }
        }

        fn with_all_logins() -> Site {
            Site::new(|options, dir| {
                options
                    .with_http_token_file(dir.join("tokens"))
                    .with_http_password_file(dir.join("passwords"))
                    .with_http_user_header("X-User", [PROXY.parse().unwrap()])
                    .with_allowed_host("zk.example")
            })
        }

        async fn send(&self, line: &str, headers: &[(&str, &str)]) -> Response {
            send(routes(self.core.clone(), Arc::new(String::new)), line, headers).await
        }

        async fn status(&self, line: &str, headers: &[(&str, &str)]) -> u16 {
            self.send(line, headers).await.status().as_u16()
        }

        fn user(&self, from: &str, headers: &[(&str, &str)]) -> Result<Option<String>, &str> {
            let parse = |(name, value): &(&str, &str)| {
                (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap())
            };
            self.core.login.identify(&headers.iter().map(parse).collect(), from.parse().unwrap())
        }
    }

    impl Drop for Site {
        fn drop(&mut self) {
            self.core.stop();
            fs::remove_dir_all(&self.dir).unwrap();
        }
    }

    fn write(file: &Path, text: &str) {
        fs::write(file, text).unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    }

    async fn send(routes: Router, line: &str, headers: &[(&str, &str)]) -> Response {
        let (method, target) = line.split_once(' ').unwrap();
        let client = ConnectInfo(SocketAddr::new(CLIENT.parse().unwrap(), 4000));
        let request = Request::builder().method(method).uri(target).extension(client);
        let headers = headers.iter().chain(&[("host", "localhost:8080")]);
        let request = headers.fold(request, |request, (name, value)| request.header(*name, *value));
        routes.oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn only_probes_need_no_login() {
        let site = Site::with_all_logins();
        for target in
            "/ /page.js /metrics /v1/cells /v1/zk /v1/zk/nyc /v1/who/nyc /v1/changes /v1/top \
                       /v1/watch /none"
                .split(' ')
        {
            assert_eq!(site.status(&format!("GET {target}"), &[]).await, 401, "{target}");
        }
        for line in ["PUT /v1/zk/nyc/a", "DELETE /v1/zk/nyc/a", "POST /v1/get", "OPTIONS /v1/get"] {
            assert_eq!(site.status(line, &[]).await, 401, "{line}");
        }
        assert_eq!(site.status("GET /healthz", &[]).await, 200);
        assert_ne!(site.status("GET /readyz", &[]).await, 401);
        for login in [TOKEN, PASSWORD] {
            assert_eq!(site.status("GET /v1/zk", &[login]).await, 200);
        }
        let refusal = site.send("GET /", &[]).await;
        assert!(refusal.headers()[header::WWW_AUTHENTICATE].as_bytes().starts_with(b"Basic "));
    }

    #[tokio::test]
    async fn handlers_learn_the_user_and_the_address() {
        let open = Site::new(|options, _| options);
        for (site, name) in [(Site::with_all_logins(), Some("ann")), (open, None)] {
            let address = format!("{CLIENT}:4000").parse().unwrap();
            let expected = HttpUser { name: name.map(String::from), address };
            let handler = move |axum::Extension(user): axum::Extension<HttpUser>| async move {
                assert_eq!(user, expected);
            };
            let login = axum::middleware::from_fn_with_state(site.core.clone(), check);
            let routes = Router::new().route("/", axum::routing::get(handler)).layer(login);
            assert_eq!(send(routes, "GET /", &[PASSWORD]).await.status(), 200);
        }
    }

    #[tokio::test]
    async fn only_whole_secrets_of_the_right_scheme_are_accepted() {
        let site = Site::with_all_logins();
        let user = |value: &str| site.user(CLIENT, &[("authorization", value)]);
        assert_eq!(user("bearer t0ken"), Ok(Some("ci".into())));
        assert_eq!(user("Bearer nameless"), Ok(None));
        for wrong in ["", "t0ke", "t0kenn", "ci", "# Robots", "ann:pass:word"] {
            assert_eq!(user(&format!("Bearer {wrong}")), Err("wrong token"), "{wrong}");
        }
        for wrong in ["", ":", "ann:", "ann:pass", "ann:other", "ci:t0ken"] {
            let value = format!("Basic {}", STANDARD.encode(wrong));
            assert_eq!(user(&value), Err("wrong user or password"), "{wrong}");
        }
        for malformed in ["t0ken", "Digest t0ken", "Basic !"] {
            assert!(user(malformed).is_err(), "{malformed}");
        }
    }

    #[tokio::test]
    async fn only_a_trusted_proxy_can_name_the_user() {
        let site = Site::new(|options, _| {
            options.with_http_user_header("X-User", [PROXY.parse().unwrap()])
        });
        let ann = ("x-user", "ann");
        for proxy in [PROXY, "::ffff:10.0.0.1"] {
            assert_eq!(site.user(proxy, &[ann]), Ok(Some("ann".into())));
        }
        for headers in [&[][..], &[("x-user", "")], &[("x-user", "root"), ann], &[TOKEN]] {
            assert!(site.user(PROXY, headers).is_err(), "{headers:?}");
        }
        assert_eq!(site.status("GET /v1/zk", &[ann, ("x-forwarded-for", PROXY)]).await, 403);
    }

    #[tokio::test]
    async fn a_bad_file_keeps_its_old_accounts_and_is_not_quoted() {
        let site = Site::with_all_logins();
        write(&site.dir.join("tokens"), "ci:new\ncanary with spaces\n");
        write(&site.dir.join("passwords"), "bob:other\n");
        let err = format!("{:?}", site.core.login.reload().unwrap_err());
        assert!(err.contains("tokens, line 2: expected") && !err.contains("canary"), "{err}");
        assert!(site.user(CLIENT, &[TOKEN]).is_ok());
        assert!(site.user(CLIENT, &[PASSWORD]).is_err());

        write(&site.dir.join("tokens"), "ci:new\n");
        site.core.login.reload().unwrap();
        assert!(site.user(CLIENT, &[TOKEN]).is_err());
        assert!(site.user(CLIENT, &[("authorization", "Bearer new")]).is_ok());
    }

    #[test]
    fn empty_passwords_and_hashes_are_rejected() {
        for line in ["ann", "ann:", ":word", "ann:$apr1$salt$hash", "ann:$2y$05$hash"] {
            assert!(parse_password(line).is_err(), "{line}");
        }
    }

    #[tokio::test]
    async fn another_site_cannot_write_with_stored_credentials() {
        let site = Site::with_all_logins();
        // The version is invalid, so a request that passes the check gets 400 and needs no cell.
        let put = "PUT /v1/zk/nyc/a?version=x";
        for (header, expected) in [
            (("sec-fetch-site", "cross-site"), 403),
            (("sec-fetch-site", "same-site"), 403),
            (("origin", "http://other.example"), 403),
            (("origin", "http://10.9.9.9"), 403),
            (("origin", "null"), 403),
            (("sec-fetch-site", "same-origin"), 400),
            (("origin", "http://localhost:8080"), 400),
            (("origin", "http://zk.example:81"), 400),
        ] {
            assert_eq!(site.status(put, &[PASSWORD, header]).await, expected, "{header:?}");
        }
        let preflight = [PASSWORD, ("origin", "http://other.example")];
        let response = site.send("OPTIONS /v1/zk/nyc/a", &preflight).await;
        assert!(!response.headers().contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN));
    }

    #[tokio::test]
    async fn the_metrics_port_needs_no_login_and_serves_no_nodes() {
        let site = Site::with_all_logins();
        assert_eq!(site.status("GET /metrics", &[TOKEN]).await, 200);
        let port = monitoring::routes(site.core.clone(), Arc::new(String::new));
        for (target, expected) in
            [("/metrics", 200), ("/healthz", 200), ("/", 404), ("/v1/zk", 404)]
        {
            let line = format!("GET {target}");
            let response = send(port.clone(), &line, &[("host", "any.example")]).await;
            assert_eq!(response.status(), expected, "{target}");
        }
        assert_eq!(site.status("GET /metrics", &[TOKEN]).await, 404);
    }
}
