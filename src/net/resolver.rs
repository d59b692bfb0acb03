//! Resolves host names, so that a slow name server delays connections but does not prevent them.
//!
//! Every connection resolves the name again, so members follow changes in DNS. Concurrent callers
//! for one name share a lookup, which continues after they time out. While a lookup is slow,
//! callers use the result of the previous lookup.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a lookup may take. The system gives each of up to three name servers five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a caller waits for a DNS lookup before it falls back to the previous lookup's result.
const SLOW_LOOKUP_WAIT: Duration = Duration::from_millis(300);

/// How long a cached result may be used in place of a slow lookup.
const CACHED_RESULT_AGE_MAX: Duration = Duration::from_secs(60);

/// The maximum number of cached names, since unknown senders can cause lookups of any name. Lookups
/// of further names are neither shared nor cached.
const CACHED_NAMES_MAX: usize = 256;

/// The process-wide host name resolver, which uses the C library's `getaddrinfo`.
pub static SYSTEM: Resolver = Resolver::new(system_lookup);

/// The addresses of a name, or the lookup's error. They are `SocketAddr`s with port 0, because an
/// `IpAddr` cannot hold the interface of a link-local address.
type LookupResult = Result<Vec<SocketAddr>, String>;

/// A host name resolver that shares concurrent lookups and caches their results.
pub struct Resolver {
    lookup: fn(&str) -> LookupResult,
    names: Mutex<BTreeMap<String, HostLookupState>>,
}

struct HostLookupState {
    /// The result channel of the newest lookup. The lookup runs as long as the sender exists.
    newest: watch::Receiver<Option<LookupResult>>,
    /// The time and result of the last finished lookup, if it succeeded.
    previous: Option<(Instant, Vec<SocketAddr>)>,
}

impl HostLookupState {
    fn is_running(&self) -> bool {
        self.newest.has_changed().is_ok() && self.newest.borrow().is_none()
    }

    fn recent_addresses(&self) -> Option<&Vec<SocketAddr>> {
        let (at, addresses) = self.previous.as_ref()?;
        (at.elapsed() < CACHED_RESULT_AGE_MAX).then_some(addresses)
    }
}

impl Resolver {
    const fn new(lookup: fn(&str) -> LookupResult) -> Resolver {
        Resolver { lookup, names: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the addresses of a host, in the system's order of preference.
    pub async fn resolve(&'static self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        // As in Go, an empty host is this machine.
        let host = if host.is_empty() { "localhost" } else { host };
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip.to_canonical(), port)]);
        }

        let (mut lookup, previous) = self.join_or_start_lookup(host);
        // With the addresses of an earlier lookup to fall back on, the caller waits only briefly.
        let patience = if previous.is_some() { SLOW_LOOKUP_WAIT } else { LOOKUP_TIMEOUT };
        let ended = async { lookup.wait_for(Option::is_some).await.ok()?.clone() };

        let found = timeout(patience, ended).await.ok().flatten().or(previous.map(Ok));
        let found = found.unwrap_or_else(|| Err("the name server does not answer".to_owned()));
        let mut found = found.map_err(|why| io::Error::other(format!("lookup {host}: {why}")))?;

        for address in &mut found {
            address.set_port(port);
        }
        Ok(found)
    }

    /// Returns the channel of the running lookup of `host`, which it starts if there is none, and
    /// the addresses of a recent lookup.
    fn join_or_start_lookup(
        &'static self,
        host: &str,
    ) -> (watch::Receiver<Option<LookupResult>>, Option<Vec<SocketAddr>>) {
        let mut names = self.names.lock();
        names.retain(|_, name| name.is_running() || name.recent_addresses().is_some());
        let previous = names.get(host).and_then(HostLookupState::recent_addresses).cloned();
        if let Some(name) = names.get(host).filter(|name| name.is_running()) {
            return (name.newest.clone(), previous);
        }

        let (result, lookup) = watch::channel(None);
        // With a full cache, the lookup of a new name still runs, but is not shared or remembered.
        if let Some(name) = names.get_mut(host) {
            name.newest = lookup.clone();
        } else if names.len() < CACHED_NAMES_MAX {
            names.insert(
                host.to_owned(),
                HostLookupState { newest: lookup.clone(), previous: None },
            );
        }
        drop(names);

        let host = host.to_owned();
        tokio::task::spawn_blocking(move || {
            let found = (self.lookup)(&host);
            if let Some(name) = self.names.lock().get_mut(&host) {
                name.previous = found.clone().ok().map(|found| (Instant::now(), found));
            }
            result.send_replace(Some(found));
        });
        (lookup, previous)
    }
}

fn system_lookup(host: &str) -> LookupResult {
    let found = (host, 0).to_socket_addrs().map_err(|why| why.to_string())?;
    Ok(found.collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_slow_lookup_is_shared_and_the_previous_result_stands_in() {
        static LOOKUPS: AtomicU8 = AtomicU8::new(0);
        static SERVER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        static RESOLVER: Resolver = Resolver::new(|_| {
            let count = LOOKUPS.fetch_add(1, Ordering::SeqCst) + 1;
            drop(SERVER.blocking_lock());
            Ok(vec![([127, 0, 0, count], 0).into()])
        });
        let resolve = async || RESOLVER.resolve("a.test", 7).await.unwrap()[0].to_string();
        assert_eq!(resolve().await, "127.0.0.1:7");
        let stalled = SERVER.lock().await;
        for _ in 0..3 {
            assert_eq!(resolve().await, "127.0.0.1:7");
        }
        let (mut lookup, _) = RESOLVER.join_or_start_lookup("a.test");
        drop(stalled);
        lookup.wait_for(Option::is_some).await.unwrap();
        assert_eq!(LOOKUPS.load(Ordering::SeqCst), 2);
        assert_ne!(resolve().await, "127.0.0.1:7");
    }

    #[tokio::test]
    async fn a_failure_names_the_host_and_addresses_need_no_lookup() {
        static RESOLVER: Resolver = Resolver::new(|_| Err("no such host".to_owned()));
        let failed = RESOLVER.resolve("a.test", 7).await.unwrap_err();
        assert_eq!(failed.to_string(), "lookup a.test: no such host");
        let found = RESOLVER.resolve("::ffff:127.0.0.1", 7).await.unwrap();
        assert_eq!(found, [SocketAddr::from(([127, 0, 0, 1], 7))]);
    }
}
