//! Prepares the SASL exchange of a connection: DIGEST-MD5, or Kerberos (GSSAPI).

use zookeeper_client as zk;

use crate::model::{Auth, service_and_host};

/// The SASL mechanism for one server, ready for an exchange.
pub(crate) struct Sasl {
    #[cfg(feature = "sasl")]
    options: zk::SaslOptions,
    /// The principal of the server, with Kerberos.
    pub(crate) server_principal: Option<String>,
}

/// Why no exchange can begin, in one line.
pub(crate) enum Unprepared {
    /// The credentials or the build are not sufficient.
    Failed(String),
    /// The KDC does not respond.
    #[cfg_attr(not(feature = "kerberos"), expect(dead_code))]
    TimedOut(String),
}

impl Sasl {
    /// Whether `auth` is for SASL, rather than for an `auth` request.
    pub(crate) fn uses(auth: &Auth) -> bool {
        auth.scheme == "sasl" || auth.scheme == Auth::KERBEROS
    }

    /// Whether the exchange may block on DNS or the KDC. Then it runs on its own thread, which cannot be cancelled.
    /// So it needs a tunnel, whose end keeps a late handshake from reaching the server.
    pub(crate) fn may_block(&self) -> bool {
        self.server_principal.is_some()
    }

    /// Prepares the last SASL entry of `credentials` for `server`, which is `host:port`. Returns `None` if there is
    /// no such entry.
    pub(crate) async fn prepare(
        credentials: &[Auth],
        server: &str,
    ) -> Result<Option<Sasl>, Unprepared> {
        let Some(auth) = credentials.iter().rfind(|auth| Sasl::uses(auth)) else { return Ok(None) };
        let secret = auth.secret.expose();
        if auth.scheme == Auth::KERBEROS {
            let (service, host) = service_and_host(secret).map_err(Unprepared::Failed)?;
            let own = server.rsplit_once(':').map_or(server, |(host, _)| host);
            return kerberos(service, host.unwrap_or(own.trim_matches(['[', ']']))).await.map(Some);
        }
        let no_colon =
            || Unprepared::Failed("the secret of sasl has no colon; expected user:password".into());
        let (user, password) = secret.split_once(':').ok_or_else(no_colon)?;
        digest_md5(user, password).map(Some)
    }

    #[cfg(feature = "sasl")]
    pub(super) fn apply(&self, connector: zk::Connector) -> zk::Connector {
        connector.with_sasl(self.options.clone())
    }

    /// A `Sasl` is never created in this build.
    #[cfg(not(feature = "sasl"))]
    pub(super) fn apply(&self, connector: zk::Connector) -> zk::Connector {
        connector
    }
}

#[cfg(feature = "sasl")]
fn digest_md5(user: &str, password: &str) -> Result<Sasl, Unprepared> {
    let options = zk::SaslOptions::digest_md5(user.to_string(), password.to_string()).into();
    Ok(Sasl { options, server_principal: None })
}

#[cfg(not(feature = "sasl"))]
fn digest_md5(_: &str, _: &str) -> Result<Sasl, Unprepared> {
    Err(Unprepared::Failed("this build has no SASL; enable the feature `sasl` of zkcells".into()))
}

/// Fetches the service ticket into the credential cache, where the client crate finds it.
///
/// The client crate would wait for the KDC without a deadline, and hide the reason of a failure.
#[cfg(feature = "kerberos")]
async fn kerberos(service: &str, host: &str) -> Result<Sasl, Unprepared> {
    use std::time::Duration;

    use crate::runtime::helpers::Helpers;

    const KDC_TIMEOUT: Duration = Duration::from_secs(4);
    /// Limits the threads that wait for a silent KDC, because their calls cannot be cancelled.
    static THREADS: Helpers = Helpers::new(16);

    let service = service.to_string();
    let host = host.to_string();
    let principal = format!("{service}/{host}");
    let options =
        zk::SaslOptions::gssapi().with_username(service.clone()).with_hostname(host.clone());
    let fetching = THREADS.run(move || fetch_ticket(&service, &host));
    match tokio::time::timeout(KDC_TIMEOUT, fetching).await {
        Ok(Ok(Ok(()))) => Ok(Sasl { options: options.into(), server_principal: Some(principal) }),
        Ok(Ok(Err(why)) | Err(why)) => Err(Unprepared::Failed(why)),
        Err(_) => Err(Unprepared::TimedOut(format!(
            "no Kerberos ticket for {principal} within {KDC_TIMEOUT:?}"
        ))),
    }
}

#[cfg(not(feature = "kerberos"))]
async fn kerberos(_: &str, _: &str) -> Result<Sasl, Unprepared> {
    let why = "this build has no Kerberos; install the Kerberos variant of zk, or build zkcells with --features kerberos";
    Err(Unprepared::Failed(why.into()))
}

/// Blocks until the KDC has granted a ticket, or the cache has one. The error is one line.
///
/// It fails if the exchange would delegate the ticket-granting ticket, with which the server could act as this user
/// anywhere. The client crate always asks for delegation.
#[cfg(feature = "kerberos")]
fn fetch_ticket(service: &str, host: &str) -> Result<(), String> {
    use libgssapi::context::{ClientCtx, CtxFlags, SecurityContext as _};
    use libgssapi::credential::{Cred, CredUsage};
    use libgssapi::error::Error;
    use libgssapi::name::Name;
    use libgssapi::oid::{GSS_MECH_KRB5, GSS_NT_HOSTBASED_SERVICE, OidSet};

    // The text is a general sentence, then the cause in parentheses. Only this thread knows the cause.
    let cause = |err: Error| {
        let text = err.to_string().replace('\n', " ");
        let cause = text.split_once(" (").and_then(|(_, cause)| cause.strip_suffix(')'));
        cause.filter(|_| err.minor != 0).unwrap_or(&text).to_string()
    };
    let own = OidSet::singleton(GSS_MECH_KRB5)
        .and_then(|mechanisms| Cred::acquire(None, None, CredUsage::Initiate, Some(&mechanisms)));
    let own = own.map_err(|err| {
        format!(
            "no Kerberos ticket: {}; run kinit, or name a keytab in KRB5_CLIENT_KTNAME",
            cause(err)
        )
    })?;
    let target = Name::new(format!("{service}@{host}").as_bytes(), Some(GSS_NT_HOSTBASED_SERVICE));
    // These are the flags of the client crate. The token of this context is never sent.
    let flags = target.and_then(|target| {
        let mut context = ClientCtx::new(Some(own), target, CtxFlags::all(), Some(GSS_MECH_KRB5));
        context.step(None, None)?;
        context.flags()
    });
    let flags = flags.map_err(|err| {
        format!(
            "no Kerberos ticket for {service}/{host}: {}; check klist, the KDC and the server principal",
            cause(err)
        )
    })?;
    if flags.contains(CtxFlags::GSS_C_DELEG_FLAG) {
        return Err(format!(
            "the ticket-granting ticket would be delegated to {service}/{host}; get one that is not forwardable \
             (kinit -F, or forwardable = false in krb5.conf), or set enforce_ok_as_delegate = true there"
        ));
    }
    Ok(())
}
