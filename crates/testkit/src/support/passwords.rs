//! Test servers with the SASL user `alice`, whose password can be rotated.

use serde_json::{Value, json};
use zkcells::Secret;
use zkcells_test_server::{Server, ServerBuilder};

use super::LIMIT;
use crate::proxy::FaultProxy;

/// Starts a test server that grants long sessions.
pub async fn bind(builder: ServerBuilder) -> Server {
    builder.with_max_session_timeout(LIMIT).bind("127.0.0.1:0").await.unwrap()
}

/// Starts a test server on which `alice` has `password`.
pub async fn server_with_password(password: &str) -> Server {
    bind(Server::memory().with_sasl_user(Secret::new(format!("alice:{password}")))).await
}

/// Makes `server` expect the password `new`. Servers on one ensemble share their settings.
pub async fn rotate(server: &Server) -> Server {
    bind(Server::builder(server.ensemble().clone()).with_sasl_user(Secret::new("alice:new"))).await
}

/// Returns a configuration in which `front` is the cell `nyc`, with the credentials in the file `secret`.
pub fn config_with_secret(front: &FaultProxy, scheme: &str) -> Value {
    let auth = json!([{"scheme": scheme, "file": "secret"}]);
    json!({"nyc": {"addrs": front.addr(), "root": "/", "auth": auth}})
}
