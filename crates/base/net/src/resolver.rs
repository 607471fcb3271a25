//! Name resolution like `getaddrinfo`, but without libc: `getaddrinfo` loads modules at run time,
//! which crashes static glibc programs.
//!
//! The rules are those of resolv.conf(5): name servers are queried in file order, moving on to the
//! next after a timeout, SERVFAIL or REFUSED. Both `/etc/hosts` and `/etc/resolv.conf` are reread
//! when they change. Existing resolver libraries differ: they query several servers at a time, or
//! stop at the first REFUSED. On macOS, a domain may have its own name servers (`split_dns`).

mod hosts;
mod order;
mod query;
mod settings;
mod split_dns;
#[cfg(test)]
mod tests;
mod tracker;

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use catalog::LocalHost;
use futures_util::future::BoxFuture;
use hickory_proto::rr::{Name, RData, RecordType, rdata::SRV};
use tokio::{sync::watch, time::Instant};

pub use self::tracker::DnsNameTracker;
use self::{
    hosts::Hosts,
    query::{QueryAnswer, QueryError, query},
    settings::ResolvConf,
    split_dns::{SplitDns, SplitDnsReader},
};
use crate::interfaces::source_address_for;
use sys::files::file_fingerprint::FileFingerprint;
use sys::platform::Platform;
use sys::process::descriptors;

/// Maximum time for which an answer is cached, even if its TTL is longer. The cache exists because
/// health checks look up the same name every few seconds.
const CACHE_TTL_MAX: Duration = Duration::from_secs(30);
/// Maximum number of names in the cache.
const CACHED_NAMES_MAX: usize = 1024;
/// How long to wait for the second address family after the first has answered. Some name servers
/// ignore AAAA queries.
const SECOND_IP_FAMILY_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of targets of an SRV name.
const SRV_TARGETS_MAX: usize = 64;
/// The port of name servers.
const DNS_PORT: u16 = 53;

/// Resolves names with `/etc/hosts` and the name servers of `/etc/resolv.conf`. Cheap to clone;
/// clones share the cache.
#[derive(Debug, Clone)]
pub struct Resolver {
    inner: Arc<ReloadableResolverConfig>,
    /// The addresses that this host announces for the DNS names in its static services file. They
    /// override DNS; see [`Self::with_static_addresses`].
    host_rx: Option<watch::Receiver<LocalHost>>,
}

#[derive(Debug)]
struct ReloadableResolverConfig {
    resolv_conf: PathBuf,
    hosts: PathBuf,
    port: u16,
    /// `None` on Linux.
    split_dns: Option<SplitDnsReader>,
    system: Mutex<Option<Arc<LoadedConfig>>>,
}

/// The parsed `/etc/resolv.conf` and `/etc/hosts`, with the DNS answers cached under that
/// configuration.
#[derive(Debug)]
struct LoadedConfig {
    fingerprints: [Option<FileFingerprint>; 2],
    split_dns: Option<Arc<SplitDns>>,
    settings: ResolvConf,
    hosts: Hosts,
    cache: Mutex<HashMap<String, (Instant, ResolvedAddresses)>>,
}

/// The result of a lookup.
#[derive(Debug, Clone)]
struct ResolvedAddresses {
    /// The resolved addresses. Never empty.
    ips: Vec<IpAddr>,
    /// Whether addresses may be missing, because the query for one address family failed.
    is_partial: bool,
}

impl ResolvedAddresses {
    fn complete(listed: Vec<IpAddr>) -> Self {
        Self {
            ips: listed,
            is_partial: false,
        }
    }
}

/// A name that could not be resolved.
#[derive(Debug, thiserror::Error)]
#[error("cannot resolve {name:?}: {reason}")]
pub struct ResolveError {
    /// The name that was looked up.
    pub name: String,
    /// Why the lookup failed, such as the errors from the name servers.
    pub reason: String,
    /// The local error, such as running out of file descriptors, that prevented a query.
    #[source]
    pub local_error: Option<io::Error>,
}

impl Default for Resolver {
    fn default() -> Self {
        let split_dns = (Platform::CURRENT == Platform::MacOs).then(SplitDnsReader::scutil);
        Self::from_files(
            "/etc/resolv.conf".into(),
            "/etc/hosts".into(),
            DNS_PORT,
            split_dns,
        )
    }
}

impl Resolver {
    fn from_files(
        resolv_conf: PathBuf,
        hosts: PathBuf,
        port: u16,
        split_dns: Option<SplitDnsReader>,
    ) -> Self {
        let inner = ReloadableResolverConfig {
            resolv_conf,
            hosts,
            port,
            split_dns,
            system: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
            host_rx: None,
        }
    }

    /// Makes the resolver answer the names in [`LocalHost::static_addresses`] without asking DNS.
    /// These are the DNS names in the static services file, with the addresses that this host
    /// announces for them. A health check then tests the same address that clients get, and passes
    /// while DNS is down.
    #[must_use]
    pub fn with_static_addresses(mut self, host_rx: watch::Receiver<LocalHost>) -> Self {
        self.host_rx = Some(host_rx);
        self
    }

    fn static_addresses(&self, name: &str) -> Option<Vec<IpAddr>> {
        let (host, name) = (self.host_rx.as_ref()?.borrow(), name.to_ascii_lowercase());
        let address = *host.static_addresses.get(&name)?;
        if host.own_dns_names.contains(&name) {
            // The name refers to this host. Return both the address recorded for the name and this
            // host's advertised address. The server may listen on either, and clients are given the
            // one that it listens on.
            return Some([address].into_iter().chain(host.address).collect());
        }
        // If the recorded address is a loopback address, resolve the name normally instead.
        // Unrelated health checks also look up `localhost`, and may need its address in the other
        // IP family.
        (!address.is_loopback()).then(|| vec![address])
    }

    /// Resolves a name to all its addresses, the most reachable first. An IP literal resolves to
    /// itself. Never empty.
    ///
    /// # Errors
    /// If no name server answers, or the name has no address.
    pub async fn lookup(&self, name: &str) -> Result<Vec<IpAddr>, ResolveError> {
        Ok(self.resolve_addresses(name).await?.ips)
    }

    async fn resolve_addresses(&self, name: &str) -> Result<ResolvedAddresses, ResolveError> {
        let bare = name
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .unwrap_or(name);
        if let Ok(address) = bare.parse() {
            return Ok(ResolvedAddresses::complete(vec![address]));
        }
        let mut system = self.inner.system_config();
        let listed = self
            .static_addresses(name)
            .or_else(|| system.lookup_without_dns(name));
        if listed.is_none() {
            system = self.inner.with_current_split_dns(system).await;
        }
        let known = listed
            .map(ResolvedAddresses::complete)
            .or_else(|| system.cached_addresses(name));
        let mut addresses = match known {
            Some(addresses) => addresses,
            None => {
                let answer =
                    query_with_search_list(&system.settings, name, LookupRecordKind::Addresses)
                        .await?;
                let addresses = ResolvedAddresses {
                    ips: answer.records.iter().filter_map(RData::ip_addr).collect(),
                    is_partial: answer.is_partial,
                };
                system.cache_addresses(name, addresses.clone(), answer.ttl);
                addresses
            }
        };
        order::sort_by_reachability(&mut addresses.ips, source_address_for);
        Ok(addresses)
    }

    /// Resolves a name to socket addresses, the most reachable first. An SRV name such as
    /// `_sidecar._tcp.example.com` resolves to its targets with their ports, ordered by priority.
    /// The result is never empty.
    ///
    /// # Errors
    /// If no name server answers, or the name has no address.
    pub async fn lookup_socket_addresses(
        &self,
        name: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, ResolveError> {
        if !is_srv_name(name) {
            let addresses = self.lookup(name).await?;
            return Ok(addresses.into_iter().map(|ip| (ip, port).into()).collect());
        }
        let mut endpoints = Vec::new();
        let mut failure = None;
        for target in self.srv_targets(name).await? {
            match self.lookup(&target.target.to_ascii()).await {
                Ok(ips) => endpoints.extend(ips.iter().map(|ip| SocketAddr::new(*ip, target.port))),
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) if endpoints.is_empty() => Err(error),
            _ => Ok(endpoints),
        }
    }

    /// The SRV records of a name, by priority. Never empty.
    async fn srv_targets(&self, name: &str) -> Result<Vec<SRV>, ResolveError> {
        let system = self.inner.system_config();
        let system = self.inner.with_current_split_dns(system).await;
        let answer =
            query_with_search_list(&system.settings, name, LookupRecordKind::Services).await?;
        let mut targets: Vec<SRV> = answer
            .records
            .into_iter()
            .filter_map(|data| match data {
                RData::SRV(srv) => Some(srv),
                _ => None,
            })
            .take(SRV_TARGETS_MAX)
            .collect();
        targets.sort_by_key(|srv| srv.priority);
        Ok(targets)
    }
}

/// Whether `name` is an SRV name, which begins with a service label and a protocol label, as in
/// `_sidecar._tcp.example.com` (RFC 2782).
fn is_srv_name(name: &str) -> bool {
    let mut labels = name.split('.');
    let is_service = labels.next().is_some_and(|label| label.starts_with('_'));
    is_service && matches!(labels.next(), Some("_tcp" | "_udp"))
}

impl ReloadableResolverConfig {
    /// Returns `system`, or its successor if a VPN has changed the name servers.
    async fn with_current_split_dns(&self, system: Arc<LoadedConfig>) -> Arc<LoadedConfig> {
        let Some(reader) = &self.split_dns else {
            return system;
        };
        reader.refresh(self.port).await;
        self.system_config()
    }

    /// Returns the system's resolver configuration, rereading its files if they have changed.
    fn system_config(&self) -> Arc<LoadedConfig> {
        let fingerprints =
            [&self.resolv_conf, &self.hosts].map(|path| FileFingerprint::from_path(path));
        let mut system = sys::lock(&self.system);
        let split_dns = self.split_dns.as_ref().map(SplitDnsReader::latest);
        if let Some(system) = &*system
            && system.fingerprints == fingerprints
            && system.split_dns == split_dns
        {
            return system.clone();
        }
        let files = [&self.resolv_conf, &self.hosts].map(std::fs::read);
        // If file descriptors have run out, keep the last known settings; the next lookup rereads
        // the files.
        let is_exhaustion = |file: &io::Result<_>| {
            file.as_ref()
                .is_err_and(descriptors::is_resource_exhaustion)
        };
        let is_exhaustion = files.iter().any(is_exhaustion);
        if is_exhaustion && let Some(system) = &*system {
            return system.clone();
        }
        // Treat a missing file as empty, so that the defaults apply, as in libc.
        let [resolv_conf, hosts] = files.map(Result::unwrap_or_default);
        let mut settings = ResolvConf::parse(&resolv_conf, self.port);
        if let Some(split_dns) = &split_dns {
            split_dns.add_to(&mut settings);
        }
        let fresh = Arc::new(LoadedConfig {
            fingerprints,
            split_dns,
            settings,
            hosts: Hosts::parse(&hosts),
            cache: Mutex::default(),
        });
        if is_exhaustion {
            return fresh;
        }
        system.insert(fresh).clone()
    }
}

impl LoadedConfig {
    /// The addresses of a name in `/etc/hosts`, or of `localhost`.
    fn lookup_without_dns(&self, name: &str) -> Option<Vec<IpAddr>> {
        if let Some(addresses) = self.hosts.addresses(name) {
            return Some(addresses.to_vec());
        }
        let absolute = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        // `localhost` and its subdomains always resolve to loopback (RFC 6761, 6.3).
        if absolute == "localhost" || absolute.ends_with(".localhost") {
            return Some(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
        }
        None
    }

    fn cached_addresses(&self, name: &str) -> Option<ResolvedAddresses> {
        let cache = sys::lock(&self.cache);
        let (expiry, addresses) = cache.get(name)?;
        (Instant::now() < *expiry).then(|| addresses.clone())
    }

    fn cache_addresses(&self, name: &str, addresses: ResolvedAddresses, ttl: Duration) {
        let now = Instant::now();
        let mut cache = sys::lock(&self.cache);
        if cache.len() >= CACHED_NAMES_MAX {
            cache.retain(|_, (expiry, _)| now < *expiry);
        }
        if cache.len() < CACHED_NAMES_MAX {
            let expiry = now + ttl.min(CACHE_TTL_MAX);
            cache.insert(name.to_owned(), (expiry, addresses));
        }
    }
}

/// The kind of DNS records that a lookup asks for.
#[derive(Debug, Clone, Copy)]
enum LookupRecordKind {
    Addresses,
    Services,
}

/// Queries each name that the search list yields for `name`, in order, until one has records.
///
/// This function returns a boxed future to reduce code size: an `async fn` would be compiled again
/// in each crate that awaits it.
fn query_with_search_list<'a>(
    settings: &'a ResolvConf,
    name: &'a str,
    lookup: LookupRecordKind,
) -> BoxFuture<'a, Result<QueryAnswer, ResolveError>> {
    Box::pin(async move {
        let fail = |reason: String, local_error| ResolveError {
            name: name.to_owned(),
            reason,
            local_error,
        };
        let candidates = settings.expand_with_search_list(name);
        let candidates = candidates.map_err(|reason| fail(reason, None))?;
        let mut failure = None;
        for candidate in &candidates {
            let answer = match lookup {
                LookupRecordKind::Addresses => query_addresses(settings, candidate).await,
                LookupRecordKind::Services => query(settings, candidate, RecordType::SRV).await,
            };
            match answer {
                Ok(answer) if !answer.records.is_empty() => return Ok(answer),
                Ok(_) => {}
                Err(error) if error.is_timeout => {
                    return Err(fail(error.reason, error.local_error));
                }
                Err(error) => failure = Some((error.reason, error.local_error)),
            }
        }
        let missing = match lookup {
            LookupRecordKind::Addresses => "the name servers have no address for it",
            LookupRecordKind::Services => "the name servers have no SRV record for it",
        };
        let (reason, local_error) = failure.unwrap_or_else(|| (missing.to_owned(), None));
        Err(fail(reason, local_error))
    })
}

/// Queries the A and AAAA records of a fully qualified name concurrently, and merges the answers.
async fn query_addresses(settings: &ResolvConf, name: &Name) -> Result<QueryAnswer, QueryError> {
    let mut v4 = std::pin::pin!(query(settings, name, RecordType::A));
    if settings.is_v4_only {
        return v4.await;
    }
    let mut v6 = std::pin::pin!(query(settings, name, RecordType::AAAA));
    tokio::select! {
        first = &mut v4 => merge_answers(first, v6).await,
        first = &mut v6 => merge_answers(first, v4).await,
    }
}

/// Merges the answers of an A and an AAAA query. If the answer that arrived `first` has addresses,
/// waits only briefly for the `second`.
async fn merge_answers(
    first: Result<QueryAnswer, QueryError>,
    second: impl Future<Output = Result<QueryAnswer, QueryError>>,
) -> Result<QueryAnswer, QueryError> {
    match first {
        Ok(mut answer) if !answer.records.is_empty() => {
            match tokio::time::timeout(SECOND_IP_FAMILY_TIMEOUT, second).await {
                Ok(Ok(second)) if second.records.is_empty() => {}
                Ok(Ok(second)) => {
                    answer.records.extend(second.records);
                    answer.ttl = answer.ttl.min(second.ttl);
                }
                Ok(Err(_)) | Err(_) => answer.is_partial = true,
            }
            Ok(answer)
        }
        Ok(_) => second.await,
        Err(error) => match second.await {
            Ok(answer) if !answer.records.is_empty() => Ok(QueryAnswer {
                is_partial: true,
                ..answer
            }),
            _ => Err(error),
        },
    }
}
