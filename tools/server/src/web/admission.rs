//! The middleware that admits requests to the HTTP port: it checks the login, and refuses cross-site writes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};
use tokio::sync::watch;
use zkcells_test_server::internal::host_name;

use super::listener::Addresses;
use super::reply::failure;
use super::site::Site;

/// Who sent a request. [`check`] puts it into the extensions of each request that it admits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HttpUser {
    /// `None` without a login, and for a token without a name.
    pub(super) name: Option<String>,
    /// The address from the PROXY protocol header, or else the other end of the connection, which may be a proxy.
    pub(super) address: SocketAddr,
}

impl HttpUser {
    pub(super) fn may_write(&self, site: &Site) -> bool {
        let writers = &site.options.writers;
        site.options.writes.is_some()
            && (writers.is_empty() || self.name.as_ref().is_some_and(|name| writers.contains(name)))
    }
}

/// Middleware for the routes that write, which refuses read-only logins. It runs after [`check`].
pub(super) async fn require_writer(
    State(site): State<Arc<Site>>,
    request: Request,
    next: Next,
) -> Response {
    if request.extensions().get::<HttpUser>().is_some_and(|user| user.may_write(&site)) {
        return next.run(request).await;
    }
    let error = "this login is read-only; --writers lists the logins that may write";
    failure(StatusCode::FORBIDDEN, error).into_response()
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
    !names.any(|name| host_name(name) == host_name(origin))
}

/// Middleware that refuses requests without a valid login, and cross-site writes. It adds the [`HttpUser`].
pub(super) async fn check(
    State(site): State<Arc<Site>>,
    ConnectInfo(Addresses { peer, client }): ConnectInfo<Addresses>,
    mut request: Request,
    next: Next,
) -> Response {
    let log = |reason| site.resources.log.refused(client, format!("HTTP: {reason}"));
    if !request.method().is_safe() && is_cross_site(request.headers(), &site.options.allowed_hosts)
    {
        let reason = "it is a cross-site request";
        log(reason);
        let error = format!("{reason}; if that site is this gateway, add --allow-host NAME");
        return failure(StatusCode::FORBIDDEN, error).into_response();
    }
    // Subscribing before the check ensures that no reload is missed.
    let reloaded = site.login.reloaded.subscribe();
    let name = match site.login.identify(request.headers(), peer.ip()) {
        Ok(name) => name,
        Err(reason) => {
            log(reason);
            return site.login.refusal(reason);
        }
    };
    request.extensions_mut().insert(HttpUser { name: name.clone(), address: client });
    let admitted =
        Admitted { site, headers: request.headers().clone(), peer: peer.ip(), name, reloaded };
    let response = next.run(request.map(|body| admitted.clone().limit(body))).await;
    // Only a stream has no known length.
    response
        .map(|body| if body.size_hint().exact().is_some() { body } else { admitted.limit(body) })
}

/// The login of a request, which a reload can revoke while the request or its response is still being sent.
#[derive(Clone)]
struct Admitted {
    site: Arc<Site>,
    headers: HeaderMap,
    peer: IpAddr,
    name: Option<String>,
    reloaded: watch::Receiver<()>,
}

impl Admitted {
    /// Waits until the request would no longer be admitted under its name.
    async fn revoked(mut self) {
        // The sender lives as long as `site`.
        while self.reloaded.changed().await.is_ok()
            && self
                .site
                .login
                .identify(&self.headers, self.peer)
                .is_ok_and(|name| name == self.name)
        {}
    }

    /// Makes `body` fail once the login is revoked. If it just ended, its start would pass for the whole.
    fn limit(self, body: Body) -> Body {
        let mut chunks = body.into_data_stream().take_until(Box::pin(self.revoked()));
        Body::from_stream(stream::poll_fn(move |cx| {
            let revoked = |()| Err(axum::Error::new("the login was removed"));
            chunks
                .poll_next_unpin(cx)
                .map(|chunk| chunk.or_else(|| chunks.take_result().map(revoked)))
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::{Path, PathBuf};

    use axum::Router;
    use axum::http::{HeaderName, HeaderValue, header};
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use tower::ServiceExt as _;
    use zkcells::Cells;

    use super::super::{monitoring, routes};
    use super::*;
    use crate::{Gateway, WebOptions};

    const PROXY: &str = "10.0.0.1";
    const CLIENT: &str = "10.0.0.2";
    const TOKEN: (&str, &str) = ("authorization", "Bearer t0ken");
    /// `ann:pass:word`.
    const PASSWORD: (&str, &str) = ("authorization", "Basic YW5uOnBhc3M6d29yZA==");

    /// A gateway without ports, and the directory with its files.
    struct Rig {
        site: Arc<Site>,
        dir: PathBuf,
    }

    impl Rig {
        fn new(configure: impl FnOnce(&mut WebOptions, &Path)) -> Rig {
            let dir = std::env::temp_dir().join(format!("zkcells-login-{}", uuid::Uuid::new_v4()));
            fs::create_dir(&dir).unwrap();
            write(&dir.join("tokens"), "# Robots\r\nci:t0ken\r\n\r\nnameless\r\n");
            write(&dir.join("passwords"), "ann:pass:word\nbob:other\n");
            let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
            let mut options = Gateway::builder(cells);
            options.web.writes = Some(crate::CellsOption::Default);
            configure(&mut options.web, &dir);
            Rig { site: options.start_site().unwrap(), dir }
        }

        fn with_all_logins() -> Rig {
            Rig::new(|options, dir| {
                options.login.token_file = Some(dir.join("tokens"));
                options.login.password_file = Some(dir.join("passwords"));
                options.login.user_header = Some(("X-User".into(), vec![PROXY.parse().unwrap()]));
                options.allowed_hosts.push("zk.example".into());
            })
        }

        async fn send(&self, line: &str, headers: &[(&str, &str)]) -> Response {
            send(routes(self.site.clone(), Arc::new(String::new)), line, headers).await
        }

        async fn status(&self, line: &str, headers: &[(&str, &str)]) -> u16 {
            self.send(line, headers).await.status().as_u16()
        }

        fn user(&self, from: &str, headers: &[(&str, &str)]) -> Result<Option<String>, &str> {
            let parse = |(name, value): &(&str, &str)| {
                (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap())
            };
            self.site.login.identify(&headers.iter().map(parse).collect(), from.parse().unwrap())
        }
    }

    impl Drop for Rig {
        fn drop(&mut self) {
            self.site.stop();
            fs::remove_dir_all(&self.dir).unwrap();
        }
    }

    fn write(file: &Path, text: &str) {
        fs::write(file, text).unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    }

    async fn send(routes: Router, line: &str, headers: &[(&str, &str)]) -> Response {
        let (method, target) = line.split_once(' ').unwrap();
        let client = ConnectInfo(Addresses::direct(SocketAddr::new(CLIENT.parse().unwrap(), 4000)));
        let request = Request::builder().method(method).uri(target).extension(client);
        let headers = headers.iter().chain(&[("host", "localhost:8080")]);
        let request = headers.fold(request, |request, (name, value)| request.header(*name, *value));
        routes.oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn only_probes_need_no_login() {
        let rig = Rig::with_all_logins();
        for target in
            "/ /page.js /metrics /v1/cells /v1/zk /v1/zk/nyc /v1/who/nyc /v1/changes /v1/top /none"
                .split(' ')
        {
            assert_eq!(rig.status(&format!("GET {target}"), &[]).await, 401, "{target}");
        }
        for line in ["PUT /v1/zk/nyc/a", "DELETE /v1/zk/nyc/a", "POST /v1/get", "OPTIONS /v1/get"] {
            assert_eq!(rig.status(line, &[]).await, 401, "{line}");
        }
        assert_eq!(rig.status("GET /healthz", &[]).await, 200);
        assert_ne!(rig.status("GET /readyz", &[]).await, 401);
        for login in [TOKEN, PASSWORD] {
            assert_eq!(rig.status("GET /v1/zk", &[login]).await, 200);
        }
        let refusal = rig.send("GET /", &[]).await;
        assert!(refusal.headers()[header::WWW_AUTHENTICATE].as_bytes().starts_with(b"Basic "));
    }

    #[tokio::test]
    async fn handlers_learn_the_user_and_the_address() {
        let open = Rig::new(|_, _| {});
        for (rig, name) in [(Rig::with_all_logins(), Some("ann")), (open, None)] {
            let address = format!("{CLIENT}:4000").parse().unwrap();
            let expected = HttpUser { name: name.map(String::from), address };
            let handler = move |axum::Extension(user): axum::Extension<HttpUser>| async move {
                assert_eq!(user, expected);
            };
            let login = axum::middleware::from_fn_with_state(rig.site.clone(), check);
            let routes = Router::new().route("/", axum::routing::get(handler)).layer(login);
            assert_eq!(send(routes, "GET /", &[PASSWORD]).await.status(), 200);
        }
    }

    #[tokio::test]
    async fn only_whole_secrets_of_the_right_scheme_are_accepted() {
        let rig = Rig::with_all_logins();
        let user = |value: &str| rig.user(CLIENT, &[("authorization", value)]);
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
        let rig = Rig::new(|options, _| {
            options.login.user_header = Some(("X-User".into(), vec![PROXY.parse().unwrap()]));
        });
        let ann = ("x-user", "ann");
        for proxy in [PROXY, "::ffff:10.0.0.1"] {
            assert_eq!(rig.user(proxy, &[ann]), Ok(Some("ann".into())));
        }
        for headers in [&[][..], &[("x-user", "")], &[("x-user", "root"), ann], &[TOKEN]] {
            assert!(rig.user(PROXY, headers).is_err(), "{headers:?}");
        }
        assert_eq!(rig.status("GET /v1/zk", &[ann, ("x-forwarded-for", PROXY)]).await, 403);
    }

    #[tokio::test]
    async fn a_bad_file_keeps_only_its_valid_lines_and_is_not_quoted() {
        let rig = Rig::with_all_logins();
        write(&rig.dir.join("tokens"), "ci:new\ncanary with spaces\n");
        write(&rig.dir.join("passwords"), "bob:other\n");
        let err = format!("{:?}", rig.site.login.reload().unwrap_err());
        assert!(
            err.contains("tokens, line 2 has no valid token") && !err.contains("canary"),
            "{err}"
        );
        assert!(rig.user(CLIENT, &[PASSWORD]).is_err());
        assert!(rig.user(CLIENT, &[TOKEN]).is_err());
        assert!(rig.user(CLIENT, &[("authorization", "Bearer new")]).is_ok());
    }

    #[tokio::test]
    async fn only_the_named_logins_write() {
        let rig = Rig::new(|options, dir| {
            options.login.token_file = Some(dir.join("tokens"));
            options.writers.push("ci".into());
        });
        // The requests are invalid, so those that pass the check get another status, and need no cell.
        for line in
            ["PUT /v1/zk/nyc/a?version=x", "DELETE /v1/zk/nyc/a?version=x", "POST /v1/command"]
        {
            assert_ne!(rig.status(line, &[("authorization", "Bearer t0ken")]).await, 403);
            assert_eq!(rig.status(line, &[("authorization", "Bearer nameless")]).await, 403);
        }
        assert_eq!(rig.status("GET /v1/zk", &[("authorization", "Bearer nameless")]).await, 200);
    }

    #[tokio::test]
    async fn another_site_cannot_write_with_stored_credentials() {
        let rig = Rig::with_all_logins();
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
            assert_eq!(rig.status(put, &[PASSWORD, header]).await, expected, "{header:?}");
        }
        let preflight = [PASSWORD, ("origin", "http://other.example")];
        let response = rig.send("OPTIONS /v1/zk/nyc/a", &preflight).await;
        assert!(!response.headers().contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN));
    }

    #[tokio::test]
    async fn the_metrics_port_needs_no_login_and_serves_no_nodes() {
        let rig = Rig::with_all_logins();
        assert_eq!(rig.status("GET /metrics", &[TOKEN]).await, 200);
        let port = monitoring::routes(rig.site.clone(), Arc::new(String::new));
        for (target, expected) in
            [("/metrics", 200), ("/healthz", 200), ("/", 404), ("/v1/zk", 404)]
        {
            let line = format!("GET {target}");
            let response = send(port.clone(), &line, &[("host", "any.example")]).await;
            assert_eq!(response.status(), expected, "{target}");
        }
        assert_eq!(rig.status("GET /metrics", &[TOKEN]).await, 404);
    }
}
