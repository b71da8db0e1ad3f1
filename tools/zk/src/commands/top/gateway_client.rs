//! `GatewayClient`: fetches traffic reports from the HTTP port of a gateway.

use axum::body::{Body, to_bytes};
use axum::http::{HeaderValue, Request, StatusCode, Uri, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ValueEnum as _;
use hyper_util::rt::TokioIo;
use zkcells::internal::servers::connect_to_host;
use zkcells::{Secret, Tls};
use zkcells_server::top::TopReport;
use zkcells_text::accounts::{self, Account, AccountKind};

use super::TopArgs;
use crate::term::describe::printable;

/// The size limit of a report.
const MAX_REPLY: usize = 4 << 20;

/// An HTTP client for a gateway's `/v1/top`.
pub(super) struct GatewayClient {
    /// The host, with its port.
    pub(super) host: String,
    tls: Option<Tls>,
    /// The path and the query.
    target: String,
    authorization: Option<HeaderValue>,
}

impl GatewayClient {
    pub(super) fn new(url: &str, args: &TopArgs, tls: Option<Tls>) -> Result<Self, String> {
        let expected = "expected a URL without credentials, such as http://gateway.example:8080";
        let has_scheme = url.contains("://");
        let scheme = if has_scheme { "" } else { "http://" };
        let url: Uri = [scheme, url].concat().parse().map_err(|_| expected)?;
        let authority = url.authority().filter(|it| !it.as_str().contains('@')).ok_or(expected)?;
        let (tls, default_port) = match url.scheme_str() {
            Some("http") if !has_scheme => (None, 8080),
            Some("http") => (None, 80),
            Some("https") => (Some(tls.unwrap_or_default()), 443),
            _ => return Err(expected.into()),
        };
        let host = match authority.port_u16() {
            Some(_) => authority.to_string(),
            None if authority == authority.host() => format!("{authority}:{default_port}"),
            None => return Err(expected.into()),
        };
        let order = args.by.to_possible_value();
        let base = url.path().trim_end_matches('/').trim_end_matches("/v1/top");
        let order = order.as_ref().map(|it| it.get_name());
        let target = format!("{base}/v1/top?by={}&limit={}", order.unwrap_or_default(), args.limit);
        Ok(GatewayClient { host, tls, target, authorization: authorization(args)? })
    }

    pub(super) async fn fetch(&self) -> Result<TopReport, String> {
        let stream = connect_to_host(&self.host, self.tls.clone()).await;
        let stream =
            stream.map_err(|why| format!("{why}; name the --http address of a gateway"))?;
        let mut request = Request::get(&self.target).header(header::HOST, &self.host);
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Body::empty()).map_err(|err| err.to_string())?;
        let exchange = async {
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
            let reply = async move {
                let reply = sender.send_request(request).await.ok()?;
                Some((
                    reply.status(),
                    to_bytes(Body::new(reply.into_body()), MAX_REPLY).await.ok()?,
                ))
            };
            // The connection closes when the reply is read, or has failed.
            tokio::join!(reply, connection).0
        };
        let (status, body) = exchange.await.ok_or(if self.tls.is_some() {
            "no HTTP reply; name the --http address of a gateway, and pass --tls-cert if it requires a client certificate"
        } else {
            "no HTTP reply; name the --http address of a gateway, with https:// if it has TLS"
        })?;
        match status {
            StatusCode::OK => serde_json::from_slice(&body).map_err(|_| {
                "the reply is not a traffic report; name the --http address of a gateway".into()
            }),
            StatusCode::UNAUTHORIZED if self.authorization.is_none() => {
                Err("the gateway requires a login; pass --token-file or --password-file".into())
            }
            StatusCode::UNAUTHORIZED => Err("the gateway has rejected the credentials".into()),
            StatusCode::NOT_FOUND if body.is_empty() => {
                Err("no report here; name the --http address of a gateway, not --metrics".into())
            }
            status => {
                let text = String::from_utf8_lossy(&body);
                let json = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
                let why = json.get("error").and_then(|why| why.as_str()).unwrap_or(&text);
                let why: String = printable(why.trim()).chars().take(300).collect();
                Err(format!("status {}: {why}", status.as_u16()))
            }
        }
    }
}

fn authorization(args: &TopArgs) -> Result<Option<HeaderValue>, String> {
    let (file, kind) = match (&args.token_file, &args.password_file) {
        (Some(file), _) => (file, AccountKind::Token),
        (None, Some(file)) => (file, AccountKind::Password),
        (None, None) => return Ok(None),
    };
    let secret = Secret::from_file(file)?;
    // The gateway's own files work, too: their first account is used.
    let first =
        accounts::parse(secret.expose(), kind).next().unwrap_or(Err("it has no account".into()));
    let Account { name, secret, .. } = first.map_err(|why| format!("{}, {why}", file.display()))?;
    let value = match kind {
        AccountKind::Token => format!("Bearer {secret}"),
        AccountKind::Password => format!("Basic {}", STANDARD.encode(format!("{name}:{secret}"))),
    };
    let mut value = HeaderValue::try_from(value).map_err(|err| err.to_string())?;
    value.set_sensitive(true);
    Ok(Some(value))
}
