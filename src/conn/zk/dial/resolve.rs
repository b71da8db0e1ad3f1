//! DNS lookups for `ZkConn`: resolves SRV records and hosts at each dial, and keeps old results if the resolver fails.
//!
//! The *listed* hosts come from the connect string or its SRV records, and the *members* from `/zookeeper/config`. A
//! *survey* probes all addresses once.

use std::collections::HashSet;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _, ready};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use zkcells_os::net::is_temporary_lookup_error;
use zkcells_os::shortage;
use zkcells_wire::membership::{Membership, Transport, is_loopback};

use super::dns_reply::{DnsReply, LookupError};
use super::srv;
use crate::model::{Hosts, SrvName, Tls};
use crate::runtime::background::spawn_here;
use crate::runtime::helpers::HELPERS;
use crate::runtime::join::join_all;

/// How long to wait for a lookup before using the previous addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// After this many surveys in which no member has responded, the listed hosts are tried again. Not earlier: a
/// former member's address may belong to another ensemble by now, which would report the session as expired.
const SURVEYS_BEFORE_FALLBACK: u32 = 3;

/// A function that resolves `host:port`.
pub(crate) type Lookup =
    Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

pub(crate) fn system() -> Lookup {
    Arc::new(|host| ask_system(host).boxed())
}

async fn ask_system(host: String) -> io::Result<Vec<SocketAddr>> {
    let found = HELPERS.run(move || host.to_socket_addrs()).await.map_err(io::Error::other)??;
    Ok(found.collect())
}

/// The hosts of one ensemble, and the function that resolves them.
pub(super) struct HostResolver {
    /// The listed hosts, or the targets of the SRV records at the last lookup.
    hosts: Mutex<Vec<Arc<ResolvedName<SocketAddr>>>>,
    srv: Option<(SrvName, Arc<ResolvedName<String>>)>,
    /// Whether TLS verifies the names of the SRV targets. A forged reply must then not name a host of another domain.
    pub(super) verifies_targets: bool,
    /// The members that the ensemble has published, if the client follows them. They replace `hosts`.
    members: Mutex<Vec<Arc<ResolvedName<SocketAddr>>>>,
    /// How many surveys have started since one of `members` has responded.
    failed_surveys: AtomicU32,
    pub(super) lookup: Lookup,
}

/// A host, and its addresses or a message for the user.
type Resolved = (String, Result<Vec<SocketAddr>, String>);

impl HostResolver {
    pub(super) fn new(hosts: &Hosts, lookup: Lookup) -> Self {
        let srv = hosts.srv_name().map(|name| (name.clone(), ResolvedName::new(name.to_string())));
        let listed = if srv.is_some() { &[] } else { hosts.hosts() };
        let hosts = Mutex::new(listed.iter().cloned().map(ResolvedName::new).collect());
        HostResolver {
            hosts,
            srv,
            verifies_targets: false,
            members: Mutex::default(),
            failed_surveys: AtomicU32::new(0),
            lookup,
        }
    }

    /// Uses the members in `config`, the data of `/zookeeper/config`, for later dials. Returns whether it could.
    ///
    /// If the address of a member is unknown, the listed hosts stay in use, because one of them may be that member.
    pub(super) fn follow(&self, config: &[u8], tls: Option<&Tls>) -> bool {
        let membership: Membership = String::from_utf8_lossy(config).parse().unwrap_or_default();
        // Without reconfiguration, a leader may list the members of an old snapshot.
        if membership.version == 0 {
            self.members.lock().clear();
            return false;
        }
        let listed: Vec<_> = self.hosts.lock().iter().map(|host| host.name.clone()).collect();
        let transport = if tls.is_some() { Transport::Tls } else { Transport::Plain };
        // A loopback address in a remote configuration would lead to some other server.
        let is_local = listed.iter().any(|host| is_loopback(host));
        let address = |member| {
            membership
                .address_for(member, &listed, transport)
                .filter(|it| is_local || !is_loopback(it))
        };
        let addresses: Option<Vec<String>> = membership.members.iter().map(address).collect();
        let mut members = self.members.lock();
        replace_hosts(&mut members, addresses.unwrap_or_default());
        self.failed_surveys.store(0, Ordering::Relaxed);
        !members.is_empty()
    }

    /// Counts a survey, until [`responded`](Self::responded) reports that it has reached a member.
    pub(super) fn survey_started(&self) {
        self.failed_surveys.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that `host` has responded as a ZooKeeper server, with or without a quorum.
    pub(super) fn responded(&self, host: &str) {
        if self.members.lock().iter().any(|member| member.name == host) {
            self.failed_surveys.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the hosts to dial.
    fn current(&self) -> Vec<Arc<ResolvedName<SocketAddr>>> {
        let mut current = self.members.lock().clone();
        if current.is_empty()
            || self.failed_surveys.load(Ordering::Relaxed) > SURVEYS_BEFORE_FALLBACK
        {
            current.extend(self.hosts.lock().iter().cloned());
        }
        current
    }

    /// Returns the known hosts, or else the name that lists them.
    pub(super) fn hosts(&self) -> Vec<String> {
        let mut known: Vec<_> = self.current().iter().map(|host| host.name.clone()).collect();
        // Callers may connect to these names.
        known.retain(|host| self.check_domain(host).is_ok());
        match &self.srv {
            Some((name, _)) if known.is_empty() => vec![name.to_string()],
            _ => known,
        }
    }

    /// Looks up the SRV records, if they list the hosts. Returns one lookup for each host.
    pub(super) async fn addresses(&self) -> Vec<BoxFuture<'_, Resolved>> {
        let failed = self.update_hosts().await.err();
        let failed = failed.map(|(name, why)| ready((name, Err(why))).boxed());
        let hosts = self.current();
        let resolve = move |host: Arc<ResolvedName<SocketAddr>>| {
            async move { (host.name.clone(), self.resolve(&host).await) }.boxed()
        };
        failed.into_iter().chain(hosts.into_iter().map(resolve)).collect()
    }

    /// The only address, and its host. `None` if there are several or none, or if SRV records list the hosts.
    pub(super) async fn only_address(&self) -> Option<(String, SocketAddr)> {
        let hosts = self.current();
        let ([host], None) = (&hosts[..], &self.srv) else { return None };
        match self.resolve(host).await.as_deref() {
            Ok([address]) => Some((host.name.clone(), *address)),
            _ => None,
        }
    }

    /// Counts the servers that are among `these`, and the others. A host's addresses of the other IP version are the
    /// same servers.
    pub(super) async fn count_servers(&self, these: &[SocketAddr]) -> (usize, usize) {
        let mut among = HashSet::new();
        let mut others = 0;
        for (_, found) in join_all(self.addresses().await).await {
            let mut found = found.unwrap_or_default();
            match found.iter().copied().find(|address| these.contains(address)) {
                Some(one) => {
                    found.retain(|it| it.is_ipv4() == one.is_ipv4());
                    among.extend(found.extract_if(.., |it| these.contains(it)));
                    others += found.len();
                }
                None => others += 1,
            }
        }
        (among.len(), others)
    }

    /// Replaces the hosts by the targets of the SRV records. Fails with the name and the reason if the records were
    /// never found. Like ZooKeeper's client, it keeps the hosts if a lookup fails or finds no records.
    async fn update_hosts(&self) -> Result<(), (String, String)> {
        let Some((name, records)) = &self.srv else { return Ok(()) };
        let start = || {
            let keep = |why| LookupError { why, keeps_previous: true };
            srv::targets(name.clone()).map_err(keep).boxed()
        };
        let targets = records.resolve(start).await.map_err(|why| (name.to_string(), why))?;
        replace_hosts(&mut self.hosts.lock(), targets);
        Ok(())
    }

    /// Fails if `host` is an SRV target whose name TLS must not trust.
    fn check_domain(&self, host: &str) -> Result<(), String> {
        if let Some((name, _)) = self.srv.as_ref().filter(|_| self.verifies_targets)
            && !name.covers(host)
            && !self.members.lock().iter().any(|member| member.name == host)
        {
            let domain = name.domain();
            return Err(format!(
                "this SRV target is outside the domain {domain}; set tls.server_name"
            ));
        }
        Ok(())
    }

    async fn resolve(
        &self,
        host: &Arc<ResolvedName<SocketAddr>>,
    ) -> Result<Vec<SocketAddr>, String> {
        self.check_domain(&host.name)?;
        if let Ok(address) = host.name.parse() {
            return Ok(vec![address]);
        }
        let dns_server = self.srv.as_ref().and_then(|(name, _)| name.dns_server);
        let start = || {
            let name = host.name.clone();
            let system = (self.lookup)(host.name.clone());
            let lookup = async move {
                let reply = match dns_server {
                    Some(server) => srv::addresses(&name, server).await?,
                    None => DnsReply::UnknownHost,
                };
                let may_exist = match reply {
                    DnsReply::Found(found) => return Ok(found),
                    DnsReply::ServerFailure => true,
                    DnsReply::UnknownHost => false,
                };
                let failed = |err: io::Error| match shortage::behind(&err.to_string()) {
                    Some(why) => LookupError { why: why.into(), keeps_previous: true },
                    None => LookupError {
                        why: error_text(&err),
                        keeps_previous: may_exist || is_temporary_lookup_error(&err),
                    },
                };
                system.await.map_err(failed)
            };
            lookup.boxed()
        };
        host.resolve(start).await
    }
}

/// Replaces `hosts` by `names`. A host that stays keeps its last lookup.
fn replace_hosts(hosts: &mut Vec<Arc<ResolvedName<SocketAddr>>>, names: Vec<String>) {
    let known_or_new = |name: String| {
        let known = hosts.iter().find(|host| host.name == name).cloned();
        known.unwrap_or_else(|| ResolvedName::new(name))
    };
    *hosts = names.into_iter().map(known_or_new).collect();
}

/// A name, with the state of its lookup. It resolves to addresses, or to the targets of SRV records.
struct ResolvedName<T> {
    name: String,
    is_resolving: AtomicBool,
    /// The usable results, at least one, or why there are none.
    last_lookup: watch::Sender<Result<Vec<T>, String>>,
}

impl<T: Clone + Send + Sync + 'static> ResolvedName<T> {
    fn new(name: String) -> Arc<Self> {
        let last_lookup = watch::Sender::new(Err(String::new()));
        Arc::new(ResolvedName { name, is_resolving: AtomicBool::new(false), last_lookup })
    }

    /// Resolves the name with the lookup that `start` returns.
    ///
    /// A resolver may hang for minutes. So each name has at most one lookup, which continues after
    /// its dial has ended. Only the caller that starts it waits, unless there is no previous result.
    async fn resolve(
        self: &Arc<Self>,
        start: impl FnOnce() -> BoxFuture<'static, Result<Vec<T>, LookupError>>,
    ) -> Result<Vec<T>, String> {
        let mut last_lookup = self.last_lookup.subscribe();
        let has_previous = last_lookup.borrow_and_update().is_ok();
        let is_running = self.is_resolving.swap(true, Ordering::SeqCst);
        if !is_running {
            let name = self.clone();
            let resolving = start();
            spawn_here(async move {
                let found = AssertUnwindSafe(resolving).catch_unwind().await.unwrap_or_else(|_| {
                    Err(LookupError { why: "the lookup has panicked".into(), keeps_previous: true })
                });
                // Cleared first, so that a dial that starts after the result asks again.
                name.is_resolving.store(false, Ordering::SeqCst);
                name.last_lookup.send_modify(|last| match found {
                    Ok(found) if found.is_empty() => *last = Err("the name has no address".into()),
                    Err(err) if err.keeps_previous && last.is_ok() => {}
                    found => *last = found.map_err(|err| err.why),
                });
            });
        }
        // Invariant: the sender lives as long as `self`.
        let finished = async { drop(last_lookup.changed().await) };
        if !has_previous {
            finished.await;
        } else if !is_running {
            // After a timeout, the previous result is used.
            let _ = timeout(LOOKUP_TIMEOUT, finished).await;
        }
        self.last_lookup.borrow().clone()
    }
}

/// The text of an I/O error without its number.
pub(super) fn error_text(err: &io::Error) -> String {
    if let Some(why) = shortage::of(err) {
        return why.into();
    }
    let text = err.to_string();
    let words = text.split(" (os error").next().unwrap_or_default();
    words.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dual_stack_host_is_one_server() {
        let both: Vec<SocketAddr> =
            ["10.0.0.1:1", "[fd00::1]:1"].map(|it| it.parse().unwrap()).into();
        let found = both.clone();
        let lookup: Lookup = Arc::new(move |_| ready(Ok(found.clone())).boxed());
        let resolver = HostResolver::new(&"zk.test:1,10.0.0.2:1".parse().unwrap(), lookup);
        assert_eq!(resolver.count_servers(&both).await, (1, 1));
    }

    /// A resolver that returns these results in order, and then hangs.
    fn results(results: Vec<io::Result<Vec<SocketAddr>>>) -> Lookup {
        let results = Mutex::new(results.into_iter());
        Arc::new(move |_| match results.lock().next() {
            Some(result) => std::future::ready(result).boxed(),
            None => std::future::pending().boxed(),
        })
    }

    async fn look_up(resolver: &HostResolver) -> Result<Vec<SocketAddr>, String> {
        resolver.addresses().await.remove(0).await.1
    }

    fn address(n: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, n], 2181).into()]
    }

    #[tokio::test]
    async fn a_name_keeps_its_addresses_while_the_resolver_fails() {
        let down = io::Error::other("failed to lookup: Temporary failure in name resolution");
        let lookup = results(vec![Ok(address(1)), Ok(address(2)), Err(down)]);
        let resolver = HostResolver::new(&"zk".parse().unwrap(), lookup);
        assert_eq!(look_up(&resolver).await, Ok(address(1)));
        assert_eq!(look_up(&resolver).await, Ok(address(2)), "looked up each time");
        assert_eq!(look_up(&resolver).await, Ok(address(2)), "a temporary error");
        assert_eq!(look_up(&resolver).await, Ok(address(2)), "no reply");
    }

    #[test]
    fn followed_members_replace_the_hosts_until_none_of_them_responds() {
        let resolver = HostResolver::new(&"old".parse().unwrap(), system());
        assert!(resolver.follow(b"server.4=new:1:2;2181\nversion=100000004", None));
        for _ in 0..SURVEYS_BEFORE_FALLBACK {
            resolver.survey_started();
            assert_eq!(resolver.hosts(), ["new:2181"]);
        }
        resolver.survey_started();
        resolver.responded("old:2181");
        assert_eq!(resolver.hosts(), ["new:2181", "old:2181"]);
        resolver.responded("new:2181");
        assert_eq!(resolver.hosts(), ["new:2181"]);
    }

    /// ZooKeeper 3.8.0 and 3.9.5 without reconfiguration: a leader shows the members of the snapshot that it loaded.
    #[test]
    fn static_members_and_remote_loopback_addresses_are_not_followed() {
        let resolver = HostResolver::new(&"old".parse().unwrap(), system());
        assert!(!resolver.follow(b"server.1=former:1:2;2181\nversion=0", None));
        assert!(!resolver.follow(b"server.1=new:1:2;127.0.0.1:2181\nversion=100000000", None));
        assert_eq!(resolver.hosts(), ["old:2181"]);
    }

    #[tokio::test]
    async fn the_addresses_of_a_removed_name_are_not_used() {
        let gone = io::Error::other("failed to lookup: Name or service not known");
        let resolver =
            HostResolver::new(&"zk".parse().unwrap(), results(vec![Ok(address(1)), Err(gone)]));
        assert_eq!(look_up(&resolver).await, Ok(address(1)));
        assert!(look_up(&resolver).await.unwrap_err().contains("not known"));
    }

    #[cfg(feature = "dns-srv")]
    #[tokio::test]
    async fn an_srv_target_keeps_its_addresses_unless_its_dns_server_denies_it() {
        const SERVER_FAILURE: u8 = 2;
        const NO_SUCH_NAME: u8 = 3;
        for (code, expected) in [(SERVER_FAILURE, Some(address(1))), (NO_SUCH_NAME, None)] {
            let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let hosts = format!("dns-srv://_zk._tcp.example,dns={}", socket.local_addr().unwrap());
            let server = tokio::spawn(async move {
                let mut message = [0; 512];
                while let Ok((length, client)) = socket.recv_from(&mut message).await {
                    message[2] |= 0x80;
                    message[3] = code;
                    socket.send_to(&message[..length], client).await.unwrap();
                }
            });
            let gone = io::Error::other("failed to lookup: Name or service not known");
            let lookup = results(vec![Ok(address(1)), Err(gone)]);
            let resolver = HostResolver::new(&hosts.parse().unwrap(), lookup);
            let target = ResolvedName::new("db.example:1".into());
            assert_eq!(resolver.resolve(&target).await, Ok(address(1)));
            // The caller stops waiting for a slow lookup, so this waits for its result.
            let mut results = target.last_lookup.subscribe();
            drop(resolver.resolve(&target).await);
            results.changed().await.unwrap();
            assert_eq!(results.borrow().clone().ok(), expected);
            server.abort();
        }
    }
}
