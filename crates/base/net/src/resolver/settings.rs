//! `/etc/resolv.conf`, as resolv.conf(5) describes it.

use std::{
    cmp::Reverse,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    time::Duration,
};

use hickory_proto::rr::Name;
use resolv_conf::{Config, ScopedIp};

use crate::interfaces::interfaces;

/// The limits that libc applies to resolv.conf: the number of name servers, and the options
/// `timeout`, `attempts` and `ndots`. The search list has had no limit since glibc 2.26.
pub(super) const NAME_SERVERS_MAX: usize = 3;
const QUERY_TIMEOUT_SECS_MAX: u32 = 30;
const QUERY_ATTEMPTS_MAX: u32 = 5;
const NDOTS_MAX: u32 = 15;

/// The settings of name resolution.
#[derive(Debug, Clone)]
pub(super) struct ResolvConf {
    /// The name servers, in file order. Never empty.
    servers: Vec<SocketAddr>,
    /// The domains that have name servers of their own. The file itself cannot name any.
    pub(super) domains: Vec<DomainServers>,
    pub(super) search: Vec<Name>,
    dots: usize,
    /// Timeout for one query to one name server (`options timeout`).
    pub(super) timeout: Duration,
    /// Maximum number of rounds of queries to the name servers (`options attempts`).
    pub(super) attempts: u32,
    /// Whether each query starts at the next server (`options rotate`).
    pub(super) rotates: bool,
    /// Whether queries go over TCP from the start.
    pub(super) is_tcp_only: bool,
    /// Whether to skip AAAA queries (`options no-aaaa`).
    pub(super) is_v4_only: bool,
}

/// The name servers of a domain and its subdomains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DomainServers {
    pub(super) domain: Name,
    /// Never empty.
    pub(super) servers: Vec<SocketAddr>,
}

impl ResolvConf {
    /// Parses resolv.conf, skipping invalid lines, as libc does.
    pub(super) fn parse(text: &[u8], port: u16) -> Self {
        let (config, errors) = Config::parse_with_errors(text);
        for error in errors {
            tracing::debug!(%error, "skipping a part of /etc/resolv.conf");
        }
        let servers = config.nameservers.iter().take(NAME_SERVERS_MAX);
        let mut servers: Vec<_> = servers.map(|ip| name_server_address(ip, port)).collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, port).into());
        }
        let mut search: Vec<String> = config.get_last_search_or_domain().cloned().collect();
        if search.is_empty() {
            search.extend(config.get_system_domain());
        }
        Self {
            servers,
            domains: Vec::new(),
            search: search
                .iter()
                .filter_map(|domain| Name::from_ascii(domain).ok())
                .collect(),
            dots: config.ndots.min(NDOTS_MAX) as usize,
            timeout: Duration::from_secs(config.timeout.clamp(1, QUERY_TIMEOUT_SECS_MAX).into()),
            attempts: config.attempts.clamp(1, QUERY_ATTEMPTS_MAX),
            rotates: config.rotate,
            is_tcp_only: config.use_vc,
            is_v4_only: config.no_aaaa,
        }
    }

    /// Returns the name servers of the first longest domain that contains `name`, or else the
    /// default ones. Never empty.
    pub(super) fn servers_for(&self, name: &Name) -> &[SocketAddr] {
        let matching = self.domains.iter().filter(|own| own.domain.zone_of(name));
        let longest = matching.min_by_key(|own| Reverse(own.domain.num_labels()));
        longest.map_or(&self.servers, |own| &own.servers)
    }

    /// Returns the fully qualified names to try for `name`, according to the search list, in the
    /// order in which to query them.
    pub(super) fn expand_with_search_list(&self, name: &str) -> Result<Vec<Name>, String> {
        let mut given =
            Name::from_ascii(name).map_err(|error| format!("not a host name: {error}"))?;
        if given.is_fqdn() {
            return Ok(vec![given]);
        }
        let domains = self.search.iter();
        let mut candidates: Vec<Name> = domains
            .filter_map(|domain| given.clone().append_domain(domain).ok())
            .collect();
        let dots = name.matches('.').count();
        given.set_fqdn(true);
        candidates.insert(
            if dots >= self.dots {
                0
            } else {
                candidates.len()
            },
            given,
        );
        Ok(candidates)
    }
}

/// The socket address of a name server. A link-local address may name its interface.
pub(super) fn name_server_address(ip: &ScopedIp, port: u16) -> SocketAddr {
    match ip {
        ScopedIp::V6(ip, Some(scope)) => {
            let by_name = || interfaces().into_iter().find(|link| link.name == *scope);
            let index = scope.parse().ok().or_else(|| Some(by_name()?.index));
            SocketAddrV6::new(*ip, port, 0, index.unwrap_or_default()).into()
        }
        ip => SocketAddr::new(IpAddr::from(ip), port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(text: &str, name: &str) -> String {
        let names = ResolvConf::parse(text.as_bytes(), 53).expand_with_search_list(name);
        Vec::from_iter(names.unwrap().iter().map(Name::to_ascii)).join(" ")
    }

    #[test]
    fn names_are_searched_in_the_order_of_resolv_conf() {
        let text = "search one.lab two.lab\n";
        assert_eq!(candidates(text, "db"), "db.one.lab. db.two.lab. db.");
        assert_eq!(candidates(text, "a.b"), "a.b. a.b.one.lab. a.b.two.lab.");
        assert_eq!(candidates(text, "db."), "db.");
        let all = "x.a. x.b. x.c. x.d. x.e. x.f. x.g. x.h. x.";
        assert_eq!(candidates("search a b c d e f g h\n", "x"), all);
        let text = "domain lab\noptions ndots:2\n";
        assert_eq!(candidates(text, "db.eu"), "db.eu.lab. db.eu.");
    }

    #[test]
    fn servers_and_options_have_the_limits_and_defaults_of_libc() {
        let text = b"options timeout:99 attempts:0 rotate use-vc no-aaaa\nfoo\n";
        let settings = ResolvConf::parse(text, 53);
        assert_eq!(settings.servers, ["127.0.0.1:53".parse().unwrap()]);
        assert_eq!((settings.timeout.as_secs(), settings.attempts), (30, 1));
        assert!(settings.rotates && settings.is_tcp_only && settings.is_v4_only);
        let text = b"nameserver 10.0.0.1\nnameserver fe80::1%7\nnameserver x\nnameserver fd00::3\nnameserver 10.0.0.4";
        let expected = ["10.0.0.1:53", "[fe80::1%7]:53", "[fd00::3]:53"];
        let servers = ResolvConf::parse(text, 53).servers;
        assert_eq!(servers, expected.map(|server| server.parse().unwrap()));
    }
}
