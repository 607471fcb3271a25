//! Split DNS on macOS: the name servers that a VPN or `/etc/resolver` assigns to single domains.
//!
//! `/etc/resolv.conf` lacks them. The source is the output of `scutil --dns`, as
//! `_dns_resolver_log` in Apple's configd prints it. As in resolver(5), the longest matching domain
//! wins. A VPN changes no file when it connects, so lookups repeat the command.

use std::{
    ffi::OsString,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use hickory_proto::rr::Name;
use resolv_conf::ScopedIp;
use sys::subprocess::program_output::{output_with_timeout, piped_command};
use tokio::time::Instant;

use super::settings::{DomainServers, NAME_SERVERS_MAX, ResolvConf, name_server_address};

/// Time for which the output of `scutil` is used.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for `scutil`, which only asks a local daemon.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of resolvers that are read. A VPN may add one for each reverse zone.
const RESOLVERS_MAX: usize = 1024;

/// The settings that macOS has in addition to `/etc/resolv.conf`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SplitDns {
    /// In the order of `scutil`, which lists the preferred resolver of a domain first.
    domains: Vec<DomainServers>,
    search: Vec<Name>,
}

impl SplitDns {
    /// Parses the output of `scutil --dns`, skipping invalid lines. `port` is the default port.
    fn parse(text: &str, port: u16) -> Self {
        // Later sections apply only to sockets that are bound to an interface or a service.
        let general = text.split("DNS configuration (").next().unwrap_or_default();
        let resolvers = || general.split("resolver #").skip(1).take(RESOLVERS_MAX);
        let search = values(resolvers().next().unwrap_or_default(), "search domain");
        Self {
            domains: resolvers()
                .filter_map(|resolver| parse_resolver(resolver, port))
                .collect(),
            search: search
                .filter_map(|domain| Name::from_ascii(domain).ok())
                .collect(),
        }
    }

    pub(super) fn add_to(&self, settings: &mut ResolvConf) {
        settings.domains.clone_from(&self.domains);
        for domain in &self.search {
            if !settings.search.contains(domain) {
                settings.search.push(domain.clone());
            }
        }
    }
}

/// Returns `None` for the default resolver, which `/etc/resolv.conf` has, and for one without name
/// servers, such as that of mDNS.
fn parse_resolver(resolver: &str, default_port: u16) -> Option<DomainServers> {
    let value = |key| values(resolver, key).next();
    let domain = match value("domain") {
        Some(domain) => Name::from_ascii(domain).ok()?,
        // A VPN that takes all queries.
        None if value("flags")?.contains("Supplemental") => Name::root(),
        None => return None,
    };
    let port = value("port").map_or(Some(default_port), |port| port.parse().ok())?;
    let ips = values(resolver, "nameserver").filter_map(|ip| ip.parse::<ScopedIp>().ok());
    let servers = ips.map(|ip| name_server_address(&ip, port));
    let servers = Vec::from_iter(servers.take(NAME_SERVERS_MAX));
    (!servers.is_empty()).then_some(DomainServers { domain, servers })
}

/// Returns the values of the lines `key : value` and `key[0] : value`.
fn values<'a>(resolver: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    resolver.lines().filter_map(move |line| {
        let (name, value) = line.split_once(':')?;
        (name.split('[').next()?.trim() == key).then(|| value.trim())
    })
}

/// Keeps the [`SplitDns`] of this machine up to date.
#[derive(Debug)]
pub(super) struct SplitDnsReader {
    command: Vec<OsString>,
    interval: Duration,
    /// End of the last run. Concurrent lookups wait at this lock for one run.
    last_run: tokio::sync::Mutex<Option<Instant>>,
    latest: Mutex<Arc<SplitDns>>,
}

impl SplitDnsReader {
    pub(super) fn scutil() -> Self {
        Self::new(
            vec!["/usr/sbin/scutil".into(), "--dns".into()],
            REFRESH_INTERVAL,
        )
    }

    pub(super) fn new(command: Vec<OsString>, interval: Duration) -> Self {
        Self {
            command,
            interval,
            last_run: tokio::sync::Mutex::default(),
            latest: Mutex::default(),
        }
    }

    pub(super) fn latest(&self) -> Arc<SplitDns> {
        sys::lock(&self.latest).clone()
    }

    /// Runs the command unless it has run recently. After a failure, the last settings stay.
    ///
    /// The future is boxed, so that it does not enlarge every lookup.
    pub(super) fn refresh(&self, port: u16) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut last_run = self.last_run.lock().await;
            if last_run.is_some_and(|time| time.elapsed() < self.interval) {
                return;
            }
            let mut command = piped_command(&self.command);
            match output_with_timeout(command.env_clear(), &[], COMMAND_TIMEOUT).await {
                Ok(Ok(output)) if output.status.success() => {
                    let text = String::from_utf8_lossy(&output.stdout);
                    *sys::lock(&self.latest) = Arc::new(SplitDns::parse(&text, port));
                }
                failure => tracing::debug!(?failure, "cannot read the name servers of domains"),
            }
            *last_run = Some(Instant::now());
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITH_VPN: &str = "\
DNS configuration

resolver #1
  search domain[0] : corp.example
  search domain[1] : lan
  nameserver[0] : 192.168.1.1
  if_index : 6 (en0)
  flags    : Request A records

resolver #2
  domain   : corp.example
  nameserver[0] : 10.8.0.1
  nameserver[1] : fd00::53
  flags    : Supplemental, Request A records, Request AAAA records
  reach    : 0x00000003 (Reachable,Transient Connection)
  order    : 101000

resolver #3
  domain   : corp.example
  nameserver[0] : 10.8.0.2
  order    : 102000

resolver #4
  domain   : local
  options  : mdns
  timeout  : 5

resolver #5
  domain   : eu.corp.example.
  nameserver[0] : no address
  nameserver[1] : 127.0.0.1
  port     : 8600

DNS configuration (for scoped queries)

resolver #1
  domain   : scoped.example
  nameserver[0] : 10.9.0.1
  flags    : Scoped, Request A records
";

    fn settings(scutil: &str) -> ResolvConf {
        let mut settings = ResolvConf::parse(b"search lan\nnameserver 192.168.1.1\n", 53);
        SplitDns::parse(scutil, 53).add_to(&mut settings);
        settings
    }

    fn servers(scutil: &str, name: &str) -> String {
        let (settings, name) = (settings(scutil), Name::from_ascii(name).unwrap());
        let servers = settings.servers_for(&name).iter();
        Vec::from_iter(servers.map(ToString::to_string)).join(" ")
    }

    #[test]
    fn longest_domain_chooses_the_servers() {
        for (name, expected) in [
            ("db.CORP.example.", "10.8.0.1:53 [fd00::53]:53"),
            ("corp.example.", "10.8.0.1:53 [fd00::53]:53"),
            ("db.eu.corp.example.", "127.0.0.1:8600"),
            ("db.othercorp.example.", "192.168.1.1:53"),
            ("printer.local.", "192.168.1.1:53"),
            ("db.scoped.example.", "192.168.1.1:53"),
        ] {
            assert_eq!(servers(WITH_VPN, name), expected, "{name}");
        }
    }

    #[test]
    fn vpn_without_a_domain_takes_all_other_names() {
        let text = WITH_VPN.replace(
            "192.168.1.1\n  if_index : 6 (en0)\n  flags    : ",
            "10.7.0.1\n  flags    : Supplemental, ",
        );
        assert_eq!(servers(&text, "example.org."), "10.7.0.1:53");
        assert_eq!(servers(&text, "db.eu.corp.example."), "127.0.0.1:8600");
    }

    #[test]
    fn search_domains_are_added_once() {
        let names = settings(WITH_VPN).expand_with_search_list("db").unwrap();
        let names = Vec::from_iter(names.iter().map(Name::to_ascii));
        assert_eq!(names, ["db.lan.", "db.corp.example.", "db."]);
    }

    #[test]
    fn offline_machine_has_no_domains() {
        let text = "No DNS configuration available\n";
        assert_eq!(SplitDns::parse(text, 53), SplitDns::default());
    }
}
