//! Checks the `Host` of HTTP requests, to prevent DNS rebinding.
//!
//! A web page on another site can read replies from here only if the name of that site resolves to this
//! server. The browser then sends that name as `Host`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde_json::json;

/// The host names that an HTTP port accepts. IP addresses are always allowed.
#[derive(Clone, Debug)]
pub struct AllowedHosts(Arc<[String]>);

impl AllowedHosts {
    /// Allows `localhost`, the full and the short name of this machine, and `names`.
    pub fn new(names: &[String]) -> Self {
        let here = hostname::get().unwrap_or_default().to_string_lossy().into_owned();
        let own = ["localhost", &here, here.split('.').next().unwrap_or_default()];
        let all = own.into_iter().chain(names.iter().map(String::as_str));
        AllowedHosts(all.map(normalized).filter(|name| !name.is_empty()).collect())
    }

    /// Whether the value of a `Host` header, which may have a port, is allowed.
    fn allows(&self, host: &str) -> bool {
        let name = host_name(host);
        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || self.0.contains(&name)
    }
}

/// Returns `host` without its port, in the form in which names are compared.
pub fn host_name(host: &str) -> String {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => normalized(name),
        _ => normalized(host),
    }
}

fn normalized(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Middleware that responds with status 403 unless the request's `Host` is allowed.
pub async fn check_host(
    State(hosts): State<AllowedHosts>,
    request: Request,
    next: Next,
) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.unwrap_or_default();
    if hosts.allows(host) {
        return next.run(request).await;
    }
    let error = format!(
        "the host '{host}' is not allowed; use an IP address or localhost, or start the server with \
         --allow-host NAME"
    );
    (StatusCode::FORBIDDEN, Json(json!({ "error": error }))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_names_of_this_machine_and_listed_names_are_allowed() {
        let hosts = AllowedHosts::new(&["ZK.example".into()]);
        let here = hostname::get().unwrap().into_string().unwrap();
        let own = format!("{here}:8080");
        for host in ["127.0.0.1:8080", "[::1]:8080", "[::1]", "localhost", &own, "zk.Example.:443"]
        {
            assert!(hosts.allows(host), "{host}");
        }
        for host in ["", "other.example", "a.zk.example", &format!("{here}.other.example:8080")] {
            assert!(!hosts.allows(host), "{host}");
        }
    }
}
