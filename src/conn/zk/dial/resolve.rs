//! DNS lookups for `ZkConn`: resolves the hosts at each dial, and keeps old addresses if the resolver fails.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::model::Hosts;

/// How long to wait for a lookup before using the previous addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A function that resolves `host:port`.
pub(crate) type Lookup =
    Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

pub(crate) fn system() -> Lookup {
    Arc::new(|host| async move { Ok(tokio::net::lookup_host(host).await?.collect()) }.boxed())
}

/// The hosts of one ensemble, and the function that resolves them.
pub(crate) struct HostResolver {
    hosts: Vec<Arc<ResolvedHost>>,
    lookup: Lookup,
}

impl HostResolver {
    pub(crate) fn new(hosts: &Hosts, lookup: Lookup) -> Arc<Self> {
        let name = |host: &String| {
            let (host, last_lookup) = (host.clone(), watch::Sender::default());
            Arc::new(ResolvedHost { host, is_resolving: AtomicBool::new(false), last_lookup })
        };
        Arc::new(HostResolver { hosts: hosts.hosts().iter().map(name).collect(), lookup })
    }

    /// Returns a resolver for other `hosts`, with the same lookup function.
    pub(crate) fn with_hosts(&self, hosts: &Hosts) -> Arc<Self> {
        Self::new(hosts, self.lookup.clone())
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(|name| name.host.as_str())
    }

    /// Resolves each host. An error is a message for the user.
    pub(super) fn addresses(
        &self,
    ) -> impl Iterator<Item = impl Future<Output = (String, Result<Vec<SocketAddr>, String>)>> {
        self.hosts
            .iter()
            .map(|name| async { (name.host.clone(), name.addresses(&self.lookup).await) })
    }

    /// The only address, and its host. `None` if there are several or none.
    pub(super) async fn only_address(&self) -> Option<(&str, SocketAddr)> {
        let [name] = &self.hosts[..] else { return None };
        match name.addresses(&self.lookup).await.as_deref() {
            Ok([address]) => Some((&name.host, *address)),
            _ => None,
        }
    }
}

/// One host, with the state of its lookup.
struct ResolvedHost {
    host: String,
    is_resolving: AtomicBool,
    last_lookup: watch::Sender<LastLookup>,
}

/// The last result of the resolver for a name.
#[derive(Clone, Default)]
struct LastLookup {
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed.
    error: Option<String>,
}

impl ResolvedHost {
    /// Resolves the name.
    ///
    /// A resolver may hang for minutes. So each name has at most one lookup, which continues after
    /// its dial has ended.
    async fn addresses(self: &Arc<Self>, lookup: &Lookup) -> Result<Vec<SocketAddr>, String> {
        if let Ok(address) = self.host.parse() {
            return Ok(vec![address]);
        }
        let mut last_lookup = self.last_lookup.subscribe();
        let before = last_lookup.borrow_and_update().addresses.clone();
        if !self.is_resolving.swap(true, Ordering::SeqCst) {
            let (name, resolving) = (self.clone(), lookup(self.host.clone()));
            tokio::spawn(async move {
                let found = resolving.await;
                // Cleared first, so that a dial that starts after the result asks again.
                name.is_resolving.store(false, Ordering::SeqCst);
                name.last_lookup.send_modify(|last_lookup| last_lookup.update(found));
            });
        }
        // Invariant: the sender lives as long as `self`.
        let finished = async { drop(last_lookup.changed().await) };
        if before.is_empty() {
            finished.await;
        } else if timeout(LOOKUP_TIMEOUT, finished).await.is_err() {
            return Ok(before);
        }
        let LastLookup { addresses, error } = self.last_lookup.borrow().clone();
        match error {
            Some(error) if addresses.is_empty() => Err(error),
            _ => Ok(addresses),
        }
    }
}

impl LastLookup {
    fn update(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.error = match found {
            Ok(addresses) => {
                let error = addresses.is_empty().then(|| "the name has no address".to_string());
                self.addresses = addresses;
                error
            }
            Err(err) => {
                // The addresses of a removed name may belong to another ensemble by now. After a
                // temporary failure they are still good.
                if !is_temporary(&err) {
                    self.addresses.clear();
                }
                Some(error_text(&err))
            }
        };
    }
}

/// Whether the resolver itself failed. The standard library only passes on the text of the C
/// library: glibc's or musl's.
fn is_temporary(err: &io::Error) -> bool {
    let text = err.to_string();
    ["Temporary failure", "Try again"].iter().any(|words| text.contains(words))
}

/// The text of an I/O error without its number.
pub(super) fn error_text(err: &io::Error) -> String {
    let text = err.to_string();
    let words = text.split(" (os error").next().unwrap_or_default();
    words.to_lowercase()
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use super::*;

    /// A resolver that returns these results in order, and then hangs.
    fn results(results: Vec<io::Result<Vec<SocketAddr>>>) -> Lookup {
        let results = Mutex::new(results.into_iter());
        Arc::new(move |_| match results.lock().next() {
            Some(result) => std::future::ready(result).boxed(),
            None => std::future::pending().boxed(),
        })
    }

    async fn look_up(resolver: &HostResolver) -> Result<Vec<SocketAddr>, String> {
        resolver.addresses().next().unwrap().await.1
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

    #[tokio::test]
    async fn the_addresses_of_a_removed_name_are_not_used() {
        let gone = io::Error::other("failed to lookup: Name or service not known");
        let resolver =
            HostResolver::new(&"zk".parse().unwrap(), results(vec![Ok(address(1)), Err(gone)]));
        assert_eq!(look_up(&resolver).await, Ok(address(1)));
        assert!(look_up(&resolver).await.unwrap_err().contains("not known"));
    }
}
