//! Host name resolution for `ENVOY_USE_HOSTNAMES`: names are looked up in the background and cached. If
//! a host's name does not resolve, its endpoints keep their own addresses.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use problem::{Problem, Reporter};
use tokio::{sync::Semaphore, task::JoinSet, time::Instant};

use net::resolver::Resolver;

/// Time after which a name is looked up again.
pub(super) const LOOKUP_TTL: Duration = Duration::from_secs(30);
/// Timeout for a lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent lookups.
const LOOKUPS_MAX: usize = 32;
/// Maximum time that new endpoints wait for the first lookup of their host.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Cache of resolved host names.
#[derive(Debug)]
pub(super) struct HostResolver {
    resolver: Resolver,
    known: HashMap<String, CachedHost>,
    lookups: JoinSet<(String, Result<IpAddr, String>)>,
    slots: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct CachedHost {
    /// Address from the last successful lookup.
    address: Option<IpAddr>,
    reporter: Reporter,
    is_answered: bool,
    /// Time of the last lookup.
    looked_up: Option<Instant>,
}

impl HostResolver {
    pub(super) fn new(resolver: Resolver) -> Self {
        Self {
            resolver,
            known: HashMap::new(),
            lookups: JoinSet::new(),
            slots: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        }
    }

    /// Sets the names to resolve. Starts lookups of new names and of those with an old result.
    pub(super) fn want(&mut self, names: &BTreeSet<&str>) {
        self.known.retain(|name, _| names.contains(name.as_str()));
        let now = Instant::now();
        for name in names {
            let host = self.known.entry((*name).to_owned()).or_default();
            if host
                .looked_up
                .is_some_and(|time| now.duration_since(time) < LOOKUP_TTL)
            {
                continue;
            }
            host.looked_up = Some(now);
            let (resolver, slots) = (self.resolver.clone(), self.slots.clone());
            let name = (*name).to_owned();
            host::task::spawn_in(&mut self.lookups, async move {
                // The semaphore is never closed.
                let _slot = slots.acquire().await;
                let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, resolver.lookup(&name)).await;
                let resolved = match lookup {
                    Ok(Ok(addresses)) => addresses.first().copied().ok_or_else(String::new),
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err(format!("no answer within {LOOKUP_TIMEOUT:?}")),
                };
                (name, resolved)
            });
        }
    }

    /// Waits briefly until every name has been looked up once.
    pub(super) async fn settle(&mut self) {
        let first_answers = async {
            while self.known.values().any(|host| !host.is_answered) {
                self.next().await;
            }
        };
        // [`Self::next`] processes later results.
        let _ = tokio::time::timeout(FIRST_LOOKUP_TIMEOUT, first_answers).await;
    }

    /// Processes the next lookup result. Stays pending while there is no lookup.
    pub(super) async fn next(&mut self) {
        let Some(resolved) = self.lookups.join_next().await else {
            return std::future::pending().await;
        };
        let Ok((name, resolved)) = resolved else {
            return;
        };
        let Some(host) = self.known.get_mut(&name) else {
            return;
        };
        host.is_answered = true;
        host.address = resolved.as_ref().ok().copied().or(host.address);
        host.reporter.set(resolved.err().map(|error| {
            Problem::warning("envoy", format!("cannot resolve the name of a host, {name}"))
                .about(&name)
                .because(error)
                .fix("add it to DNS or /etc/hosts; until then Envoy uses its last address, or those of its ports")
        }));
    }

    /// Returns the known addresses by host name.
    pub(super) fn addresses(&self) -> HashMap<String, IpAddr> {
        let hosts = self.known.iter();
        hosts
            .filter_map(|(name, host)| Some((name.clone(), host.address?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_are_resolved_once_and_failures_have_no_address() {
        let mut hosts = HostResolver::new(Resolver::default());
        // IP addresses resolve without a DNS server. The other text is not a valid name.
        hosts.want(&BTreeSet::from(["10.0.0.7", "not a name"]));
        assert_eq!(hosts.lookups.len(), 2);
        hosts.settle().await;
        let expected = HashMap::from([("10.0.0.7".to_owned(), "10.0.0.7".parse().unwrap())]);
        assert_eq!(hosts.addresses(), expected);
        hosts.want(&BTreeSet::from(["10.0.0.7"]));
        assert_eq!(hosts.lookups.len(), 0, "the answer is still good");
        hosts.want(&BTreeSet::new());
        assert!(hosts.addresses().is_empty());
    }
}
