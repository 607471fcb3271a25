//! firewalld's zones, policies and services, parsed from the listings of `firewall-cmd`, and the
//! access that they give to a port. Pure.
//!
//! A port is closed only if no rule could admit a peer. Rich rules that depend on the sender, and
//! rules that reject, are not evaluated. Peers are expected in the same source zone as this host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;

/// A port in firewalld's notation, such as `7946/tcp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{}/{}", self.number, self.protocol)]
pub(super) struct Port {
    pub(super) number: u16,
    pub(super) protocol: &'static str,
}

/// The peers that a port is open to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Closed,
    /// Possibly some, by a source address, a rich rule, a policy or an unread service.
    Conditional,
    Open,
}

/// One zone, policy or service of a listing.
#[derive(Debug, Default)]
pub(super) struct Section {
    pub(super) name: String,
    is_active: bool,
    fields: BTreeMap<String, String>,
    rich_rules: Vec<String>,
}

/// firewalld's runtime configuration.
#[derive(Debug, Default)]
pub(super) struct Ruleset {
    pub(super) default_zone: String,
    pub(super) zones: Vec<Section>,
    pub(super) policies: Vec<Section>,
    /// The services that have been read so far.
    pub(super) services: Vec<Section>,
}

/// The paths on which packets of other hosts arrive.
#[derive(Debug)]
pub(super) struct Ingress {
    pub(super) interfaces: Vec<String>,
    /// This host's address in the cluster.
    pub(super) address: IpAddr,
    /// Addresses of the bridges inside this host. Podman makes their subnets trusted sources.
    pub(super) bridge_addresses: Vec<IpAddr>,
}

impl Port {
    /// Whether a number or a range such as `1025-65535` contains this port.
    fn is_in(self, range: &str, protocol: &str) -> bool {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let range = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
        protocol == self.protocol
            && range.is_some_and(|(first, last)| (first..=last).contains(&self.number))
    }
}

impl Section {
    /// Parses the output of `--list-all-zones`, `--list-all-policies` or `--info-service`.
    pub(super) fn parse_all(listing: &str) -> Vec<Self> {
        let mut sections: Vec<Self> = Vec::new();
        for line in listing.lines().filter(|line| !line.trim().is_empty()) {
            if !line.starts_with([' ', '\t']) {
                let (name, attributes) = line.split_once(' ').unwrap_or((line, ""));
                sections.push(Self {
                    name: name.to_owned(),
                    is_active: attributes
                        .split(['(', ' ', ',', ')'])
                        .any(|word| word == "active"),
                    ..Self::default()
                });
            } else if let Some(section) = sections.last_mut() {
                let line = line.trim();
                if line.starts_with("rule ") {
                    section.rich_rules.push(line.to_owned());
                } else if let Some((key, value)) = line.split_once(':') {
                    section.fields.insert(key.to_owned(), value.to_owned());
                }
            }
        }
        sections
    }

    pub(super) fn accepts_everything(&self) -> bool {
        self.has("target", "ACCEPT")
    }

    fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        let values = self.fields.get(key).map_or("", String::as_str);
        values.split_whitespace()
    }

    fn has(&self, key: &str, wanted: &str) -> bool {
        self.values(key).any(|value| value == wanted)
    }

    fn has_source(&self, sender: IpAddr) -> bool {
        let mut subnets = self.values("sources").filter_map(parse_source);
        subnets.any(|subnet| subnet.contains(&sender))
    }

    /// Zones have no priority before firewalld 2.0.
    fn priority(&self) -> i32 {
        let value = self.values("ingress-priority").next();
        value.and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    fn accepting_rules(&self) -> impl Iterator<Item = &str> {
        let rules = self.rich_rules.iter().map(String::as_str);
        rules.filter(|rule| rule.split(' ').any(|word| word == "accept"))
    }

    /// Returns the services that a zone or policy opens, or that a service includes.
    fn service_names(&self) -> impl Iterator<Item = &str> {
        self.values("services").chain(self.values("includes"))
    }

    fn lists_port(&self, port: Port) -> bool {
        let mut ports = self.values("ports").filter_map(|text| text.split_once('/'));
        self.has("protocols", port.protocol)
            || ports.any(|(range, protocol)| port.is_in(range, protocol))
    }
}

/// Parses a source that is a subnet or one address. Others are IP sets and MAC addresses.
fn parse_source(source: &str) -> Option<IpNet> {
    let as_address = || source.parse::<IpAddr>().ok().map(IpNet::from);
    source.parse().ok().or_else(as_address)
}

/// Returns the quoted value after `key` in a rich rule.
fn rule_value<'a>(rule: &'a str, key: &str) -> Option<&'a str> {
    let (_, rest) = rule.split_once(&format!(" {key}=\""))?;
    rest.split('"').next()
}

impl Ruleset {
    /// Returns the zone of the packets from `sender` that arrive on `interface`.
    ///
    /// The zone with the lowest priority wins. Among equals, sources come before interfaces, and
    /// then names decide, as in firewalld's listing. The default zone gets the remaining packets.
    pub(super) fn zone_of(&self, sender: IpAddr, interface: &str) -> Option<&Section> {
        let by_source = self.zones.iter().filter(|zone| zone.has_source(sender));
        let matching = by_source.chain(self.interface_zone(interface));
        let first = matching.min_by_key(|zone| zone.priority());
        first.or_else(|| self.zone(&self.default_zone))
    }

    fn zone(&self, name: &str) -> Option<&Section> {
        self.zones.iter().find(|zone| zone.name == name)
    }

    /// Returns the zone that lists an interface. A trailing `+` or `*` there is a wildcard.
    fn interface_zone(&self, interface: &str) -> Option<&Section> {
        let matches = |pattern: &str| match pattern.strip_suffix(['+', '*']) {
            Some(prefix) => interface.starts_with(prefix),
            None => pattern == interface,
        };
        let zones = || self.zones.iter();
        (zones().find(|zone| zone.has("interfaces", interface)))
            .or_else(|| zones().find(|zone| zone.values("interfaces").any(matches)))
    }

    /// Returns the services that [`Self::access`] needs and that have not been read.
    pub(super) fn unread_services(&self, ingress: &Ingress) -> BTreeSet<String> {
        let sections = self.applicable_sections(ingress).into_iter();
        let sections = sections.map(|(section, _)| section).chain(&self.services);
        let names = sections.flat_map(|section| {
            let in_rules = section.accepting_rules();
            let in_rules = in_rules.filter_map(|rule| rule_value(rule, "service name"));
            section.service_names().chain(in_rules)
        });
        let unread = names.filter(|name| self.service(name).is_none());
        unread.map(str::to_owned).collect()
    }

    /// Returns the widest access that any zone or policy gives to `port`.
    pub(super) fn access(&self, ingress: &Ingress, port: Port) -> Access {
        let sections = self.applicable_sections(ingress).into_iter();
        let each =
            sections.map(|(section, limit)| self.access_by(section, ingress, port).min(limit));
        each.max().unwrap_or(Access::Conditional)
    }

    /// Returns the zones and policies that packets of other hosts may meet, each with the widest
    /// access that it can prove.
    fn applicable_sections(&self, ingress: &Ingress) -> Vec<(&Section, Access)> {
        let interfaces = ingress.interfaces.iter();
        let expected = interfaces.filter_map(|name| self.zone_of(ingress.address, name));
        // A source zone proves nothing for the peers outside its subnets.
        let by_interface = expected.filter(|zone| !zone.has_source(ingress.address));
        let by_source = self.zones.iter().filter(|zone| {
            let mut sources = zone.values("sources");
            sources.any(|source| !ingress.is_bridge_subnet(source))
        });
        let mut sections = Vec::from_iter(by_interface.map(|zone| (zone, Access::Open)));
        sections.extend(by_source.map(|zone| (zone, Access::Conditional)));
        let zones = sections.iter().map(|(zone, _)| zone.name.as_str());
        let zones = Vec::from_iter(zones.chain(["ANY"]));
        let policies = self.policies.iter().filter(|policy| {
            let has_ingress = zones.iter().any(|zone| policy.has("ingress-zones", zone));
            policy.is_active && has_ingress && policy.has("egress-zones", "HOST")
        });
        sections.extend(policies.map(|policy| (policy, Access::Conditional)));
        sections
    }

    fn access_by(&self, section: &Section, ingress: &Ingress, port: Port) -> Access {
        if section.accepts_everything() || section.lists_port(port) {
            return Access::Open;
        }
        let mut rules = section.accepting_rules().filter(|rule| {
            let source = rule_value(rule, "source address");
            !source.is_some_and(|source| ingress.is_bridge_subnet(source))
        });
        let by_rule = match rules.any(|rule| self.may_rule_match(rule, port)) {
            true => Access::Conditional,
            false => Access::Closed,
        };
        by_rule.max(self.access_by_services(section.service_names().collect(), port))
    }

    fn access_by_services<'a>(&'a self, mut pending: Vec<&'a str>, port: Port) -> Access {
        let (mut access, mut seen) = (Access::Closed, BTreeSet::new());
        while let Some(name) = pending.pop() {
            match self.service(name) {
                None => access = Access::Conditional,
                Some(service) if service.lists_port(port) => return Access::Open,
                Some(service) if seen.insert(name) => pending.extend(service.service_names()),
                Some(_) => {}
            }
        }
        access
    }

    fn may_rule_match(&self, rule: &str, port: Port) -> bool {
        let value = |key| rule_value(rule, key);
        if let Some(name) = value("service name") {
            self.access_by_services(vec![name], port) != Access::Closed
        } else if let Some(range) = value("port port") {
            port.is_in(range, value("protocol").unwrap_or_default())
        } else if let Some(protocol) = value("protocol value") {
            protocol == port.protocol
        } else {
            value("icmp-type name").is_none()
        }
    }

    fn service(&self, name: &str) -> Option<&Section> {
        self.services.iter().find(|service| service.name == name)
    }
}

impl Ingress {
    fn is_bridge_subnet(&self, source: &str) -> bool {
        parse_source(source).is_some_and(|subnet| {
            let mut bridges = self.bridge_addresses.iter();
            !subnet.contains(&self.address) && bridges.any(|ip| subnet.contains(ip))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICES: &str = "\
ssh\n  ports: 22/tcp\n  includes: \n\
docker-swarm\n  ports: 2377/tcp 7946/tcp 7946/udp\n  protocols: esp\n\
cluster\n  ports: \n  includes: cluster docker-swarm ssh\n\
cycle\n  includes: cycle\n";
    const DOCKER_ZONE: &str = "docker (active)\n  target: ACCEPT\n  interfaces: docker0\n\n";

    fn ingress() -> Ingress {
        Ingress {
            interfaces: vec!["eth0".to_owned()],
            address: [10, 0, 0, 1].into(),
            bridge_addresses: vec![[10, 88, 0, 1].into()],
        }
    }

    /// The zones of Docker and `public`, which is the default. `more` continues their listing.
    fn ruleset(more: &str) -> Ruleset {
        let zones = format!("{DOCKER_ZONE}public (default, active)\n  target: default\n{more}\n");
        Ruleset {
            default_zone: "public".to_owned(),
            zones: Section::parse_all(&zones),
            policies: Vec::new(),
            services: Section::parse_all(SERVICES),
        }
    }

    fn access(ruleset: &Ruleset) -> Access {
        let (number, protocol) = (7946, "tcp");
        ruleset.access(&ingress(), Port { number, protocol })
    }

    #[test]
    fn port_is_open_by_the_zone_of_its_interface() {
        for more in [
            "  ports: 80/tcp 7946/tcp",
            "  ports: 1025-65535/udp 1025-65535/tcp",
            "  protocols: tcp",
            "  services: ssh docker-swarm",
            "  services: cluster",
            "  ports: 7946/tcp\ndrop (active)\n  sources: 192.0.2.0/24 ipset:banned",
            "trusted (active)\n  target: ACCEPT\n  interfaces: eth0 eth1",
            "trusted (active)\n  target: ACCEPT\n  interfaces: eth+",
        ] {
            assert_eq!(access(&ruleset(more)), Access::Open, "{more}");
        }
    }

    #[test]
    fn port_is_closed_if_no_rule_can_admit_a_peer() {
        for more in [
            "  services: ssh cycle\n  ports: 7946/udp 7947-8000/tcp 794/tcp",
            "  ports: 7946/tcp\nwork (active)\n  interfaces: eth0",
            "work\n  ports: 7946/tcp",
            "  ports: 7946/tcp\nwork (active)\n  sources: 10.0.0.0/24",
            "  ports: 7946/tcp\nwork (active)\n  sources: 10.0.0.1 10.0.0.2",
            "trusted (active)\n  target: ACCEPT\n  sources: 10.88.0.0/16",
            "\trule port port=\"7946\" protocol=\"tcp\" reject",
            "\trule port port=\"7946\" protocol=\"udp\" accept",
            "\trule service name=\"ssh\" accept limit value=\"1/m\"",
            "\trule family=\"ipv4\" source address=\"10.88.0.0/16\" accept",
            "\trule protocol value=\"esp\" accept",
            "\trule family=\"ipv6\" icmp-type name=\"redirect\" accept",
        ] {
            assert_eq!(access(&ruleset(more)), Access::Closed, "{more}");
        }
    }

    #[test]
    fn port_that_may_be_open_to_some_peers_is_not_closed() {
        for more in [
            "trusted (active)\n  target: ACCEPT\n  sources: 10.0.0.0/8",
            "work (active)\n  sources: ipset:peers\n  ports: 7946/tcp",
            "\trule family=\"ipv6\" source address=\"fd00::/8\" accept",
            "\trule source ipset=\"peers\" port port=\"7000-8000\" protocol=\"tcp\" accept",
            "\trule source ipset=\"peers\" service name=\"cluster\" accept",
            "  services: unread",
        ] {
            assert_eq!(access(&ruleset(more)), Access::Conditional, "{more}");
        }
        assert_eq!(access(&Ruleset::default()), Access::Conditional);
    }

    #[test]
    fn zone_is_chosen_by_priority_then_source_then_name() {
        for (more, expected) in [
            ("work\n  interfaces: eth0", "work"),
            (
                "home\n  interfaces: eth0\nwork\n  sources: 10.0.0.1",
                "work",
            ),
            (
                "home\n  sources: 10.0.0.0/8\nwork\n  sources: 10.0.0.0/24",
                "home",
            ),
            (
                "home\n  sources: 10.0.0.0/8\nwork\n  ingress-priority: -1\n  sources: 10.0.0.0/24",
                "work",
            ),
            (
                "home\n  interfaces: eth0\nwork\n  ingress-priority: 1\n  sources: 10.0.0.0/24",
                "home",
            ),
            (
                "work\n  ingress-priority: 1\n  sources: 10.0.0.0/24",
                "work",
            ),
            (
                "work\n  ingress-priority: -1\n  sources: 10.0.1.0/24",
                "public",
            ),
        ] {
            let ruleset = ruleset(more);
            let zone = ruleset.zone_of(ingress().address, "eth0").unwrap();
            assert_eq!(zone.name, expected, "{more}");
        }
    }

    #[test]
    fn only_active_policies_from_peers_to_this_host_count() {
        for (attributes, from, to, expected) in [
            (" (active)", "ANY", "HOST", Access::Conditional),
            (" (active)", "public", "HOST", Access::Conditional),
            (" (active)", "docker", "HOST", Access::Closed),
            (" (active)", "ANY", "docker", Access::Closed),
            ("", "public", "HOST", Access::Closed),
        ] {
            let listing = format!(
                "own{attributes}\n  target: ACCEPT\n  ingress-zones: {from}\n  egress-zones: {to}\n"
            );
            let mut ruleset = ruleset("");
            ruleset.policies = Section::parse_all(&listing);
            assert_eq!(access(&ruleset), expected, "{listing}");
        }
    }

    #[test]
    fn services_of_unused_zones_are_not_read() {
        let more =
            "  services: ssh http\n\trule service name=\"dns\" accept\nhome\n  services: mdns";
        let unread = ruleset(more).unread_services(&ingress());
        assert_eq!(Vec::from_iter(unread), ["dns", "http"]);
    }
}
