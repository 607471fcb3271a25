//! The test table: announced records, and the expected result for a client at each service port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blackbox::LegacyPort;

use super::*;
use Mode::{Http, Tcp, Ws};

/// The agent's host, one without an agent, and one with a Go Sidecar. The records of the latter can have values that
/// static files cannot.
pub(super) const HOSTS: [&str; 3] = ["solo", "far", "legacy"];

pub(super) fn near(port: u16) -> SocketAddr {
    (Ipv4Addr::new(10, 88, 0, 1), port).into()
}

pub(super) fn far(port: u16) -> SocketAddr {
    (Ipv4Addr::new(10, 88, 0, 2), port).into()
}

pub(super) fn legacy(port: u16) -> SocketAddr {
    (Ipv4Addr::new(10, 88, 0, 3), port).into()
}

/// Protocol of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Http,
    Tcp,
    Ws,
}

/// Name, mode and service port of a service.
#[derive(Clone, Copy)]
pub(super) struct Case(pub(super) &'static str, pub(super) Mode, pub(super) u16);

impl Case {
    /// Entry of the static file for an instance at this address.
    pub(super) fn at(self, address: SocketAddr) -> Value {
        let Self(name, mode, port) = self;
        let mode = format!("{mode:?}").to_lowercase();
        let mut entry = target(name, &mode, address.port(), port);
        entry["Service"]["Ports"][0]["IP"] = json!(address.ip());
        let is_far = address.ip() == far(0).ip() || address.is_ipv6();
        with(entry, "Hostname", is_far.then_some("far"))
    }

    fn shares(self, shares: &[(SocketAddr, usize)]) -> Expected {
        Expected::Shares(self.1, shares.iter().copied().collect())
    }
}

/// Adds a port to an entry.
fn and(mut entry: Value, kind: &str, address: SocketAddr, service_port: u16) -> Value {
    let (ip, port) = (address.ip(), address.port());
    let port = json!({ "Type": kind, "IP": ip, "Port": port, "ServicePort": service_port });
    entry["Service"]["Ports"].as_array_mut().unwrap().push(port);
    entry
}

fn unhealthy(mut entry: Value) -> Value {
    // Port 1 has no listener.
    entry["Check"] = json!({ "Type": "Tcp", "Args": "127.0.0.1:1" });
    entry
}

/// Addresses of an entry at which an instance can listen.
pub(super) fn addresses(entry: &Value) -> impl Iterator<Item = SocketAddr> {
    let ports = entry["Service"]["Ports"].as_array().into_iter().flatten();
    ports.filter_map(|port| {
        let ip: IpAddr = port["IP"].as_str()?.parse().ok()?;
        let number = port["Port"].as_u64()?.try_into().ok()?;
        (ip != PROXY_IP && !ip.is_unspecified()).then_some(SocketAddr::new(ip, number))
    })
}

/// Expected result for clients at a service port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expected {
    /// No route: refused, or 503 for a while after the last route was removed.
    Closed,
    /// 503, because the owner of the port has no healthy instance.
    Unavailable,
    /// No response, although there is a route.
    Unreachable,
    /// Exactly these instances, with these shares.
    Shares(Mode, BTreeMap<SocketAddr, usize>),
}

/// The static file at one step, and the expected results.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub(super) targets: Vec<Value>,
    pub(super) ports: BTreeMap<u16, Expected>,
    /// Differences of HAProxy's classic mode: a template gets one address per instance for each port of its service.
    pub(super) classic: BTreeMap<u16, Expected>,
    /// Service port, service and reason of excluded instances, as JSON.
    pub(super) excluded: BTreeSet<String>,
}

impl Step {
    fn has<const N: usize>(&mut self, targets: [&Value; N]) -> &mut Self {
        self.targets.extend(targets.into_iter().cloned());
        self
    }

    fn expects(&mut self, case: Case, expected: Expected) -> &mut Self {
        self.ports.insert(case.2, expected);
        self
    }

    fn gives(&mut self, case: Case, shares: &[(SocketAddr, usize)]) -> &mut Self {
        self.expects(case, case.shares(shares))
    }

    /// Announces an instance at each address, and expects equal shares.
    fn serves(&mut self, case: Case, addresses: &[SocketAddr]) -> &mut Self {
        let shares = Vec::from_iter(addresses.iter().map(|address| (*address, 1)));
        self.targets
            .extend(addresses.iter().map(|address| case.at(*address)));
        self.gives(case, &shares)
    }

    fn classic_gives(&mut self, case: Case, shares: &[(SocketAddr, usize)]) {
        self.classic.insert(case.2, case.shares(shares));
    }

    fn excludes(&mut self, port: u16, service: &str, reason: &str) -> &mut Self {
        self.excluded
            .insert(json!([port, service, reason]).to_string());
        self
    }
}

pub(super) fn table() -> [Step; 3] {
    let mut steps: [Step; 3] = Default::default();
    steps.iter_mut().for_each(constant);
    for cases in [shares, unroutable, several_addresses, changes] {
        cases(&mut steps);
    }
    steps
}

/// Cases that are the same at all steps.
fn constant(step: &mut Step) {
    step.serves(Case("web", Http, 10001), &[near(8001)])
        .serves(Case("db", Tcp, 10002), &[near(8001)])
        .serves(Case("chat", Ws, 10003), &[near(8001)])
        .expects(Case("unclaimed", Tcp, 10099), Expected::Closed);

    // An instance that is another service of the proxy.
    for (case, inner) in [
        (Case("front", Http, 10042), 10001),
        (Case("facade", Tcp, 10043), 10002),
    ] {
        step.has([&case.at(proxied(inner))])
            .gives(case, &[(near(8001), 1)]);
    }

    // UDP ports, one of them beside a TCP port.
    let dns = Case("dns", Tcp, 10019);
    let entry = and(dns.at(near(8019)), "udp", near(8018), 10019);
    step.has([&and(entry, "udp", near(8018), 10018)])
        .gives(dns, &[(near(8019), 1)])
        .expects(Case("dns", Tcp, 10018), Expected::Closed);

    // A service with two service ports.
    let pair = Case("pair", Http, 10020);
    let [one, other] = [near, far].map(|host| and(pair.at(host(8020)), "tcp", host(8021), 10021));
    step.has([&one, &other])
        .gives(pair, &[(near(8020), 1), (far(8020), 1)])
        .gives(
            Case("pair", Http, 10021),
            &[(near(8021), 1), (far(8021), 1)],
        );

    // An instance with one service port at two addresses.
    let double = Case("double", Tcp, 10026);
    step.has([&and(double.at(near(8026)), "tcp", near(8027), 10026)])
        .gives(double, &[(near(8026), 1), (near(8027), 1)])
        .classic_gives(double, &[(near(8026), 1)]);

    // The records of `announce_legacy`.
    step.gives(Case("faraway", Http, 10017), &[(legacy(8017), 1)]);
    for (port, service, reason) in [
        (10015, "portless", "no-port"),
        (10016, "placeless", "no-address"),
        (10097, "indoors", "on-loopback"),
    ] {
        step.excludes(port, service, reason)
            .ports
            .insert(port, Expected::Closed);
    }
}

/// Weights and locality.
fn shares([first, second, third]: &mut [Step; 3]) {
    let (here, there) = (near(8004), far(8004));
    for case in [
        Case("webs", Http, 10004),
        Case("dbs", Tcp, 10005),
        Case("chats", Ws, 10006),
    ] {
        first.expects(case, Expected::Closed);
        for (step, weights) in [(&mut *second, [1, 3]), (&mut *third, [3, 1])] {
            step.has([&with(case.at(here), "Weight", 10 * weights[0])])
                .has([&with(case.at(there), "Weight", 10 * weights[1])])
                .gives(case, &[(here, weights[0]), (there, weights[1])]);
        }
    }
    for case in [Case("near-web", Http, 10060), Case("near-db", Tcp, 10061)] {
        let [local, remote] =
            [here, there].map(|address| with(case.at(address), "Locality", "host"));
        first.has([&local, &remote]).gives(case, &[(here, 1)]);
        second.has([&remote]).gives(case, &[(there, 1)]);
        third.expects(case, Expected::Closed);
    }
}

/// Instances without traffic.
fn unroutable([first, second, third]: &mut [Step; 3]) {
    // The mode is that of the first valid instance, until that is gone.
    let mixed = Case("mixed", Http, 10007);
    let smtp = with(mixed.at(near(8008)), "ProxyMode", "smtp");
    let lost = mixed.at(any(8009));
    let tcp = Case("mixed", Tcp, 10007);
    for step in [&mut *first, &mut *second] {
        step.has([&smtp, &lost])
            .serves(mixed, &[far(8007)])
            .excludes(10007, "mixed", "unknown-mode")
            .excludes(10007, "mixed", "no-address");
    }
    second
        .has([&tcp.at(near(8007))])
        .excludes(10007, "mixed", "mode-differs");
    third.serves(tcp, &[near(8007)]);

    let sick = Case("sick", Tcp, 10012);
    let failing = unhealthy(sick.at(far(8012)));
    first.has([&failing]).expects(sick, Expected::Closed);
    second.has([&failing]).serves(sick, &[near(8012)]);
    third.has([&failing]).expects(sick, Expected::Closed);

    let recovers = Case("recovers", Http, 10013);
    second
        .has([&unhealthy(recovers.at(far(8013)))])
        .expects(recovers, Expected::Unavailable);
    third.serves(recovers, &[far(8013)]);

    // An instance that announces the proxy itself.
    for case in [Case("loop", Http, 10040), Case("circle", Tcp, 10041)] {
        let own = case.at(proxied(case.2));
        first.serves(case, &[near(8040)]);
        second.has([&own]).serves(case, &[near(8040)]);
        third.has([&own]).expects(case, Expected::Unreachable);
    }
}

/// Different numbers of addresses and instances.
fn several_addresses([first, second, third]: &mut [Step; 3]) {
    // A younger instance has only one of its service's service ports.
    let (partly, rest) = (Case("partly", Http, 10022), Case("partly", Http, 10023));
    let whole = and(partly.at(near(8022)), "tcp", near(8023), 10023);
    for step in [&mut *first, &mut *second, &mut *third] {
        step.has([&whole])
            .gives(partly, &[(near(8022), 1)])
            .gives(rest, &[(near(8023), 1)]);
    }
    second
        .has([&partly.at(far(8022))])
        .gives(partly, &[(near(8022), 1), (far(8022), 1)])
        .classic_gives(partly, &[(near(8022), 1)]);

    // An address of several instances has the largest of their weights.
    let (shared, single) = (near(8024), far(8024));
    for case in [Case("twins", Http, 10024), Case("siblings", Tcp, 10025)] {
        let twin =
            |host: &str, weight| with(with(case.at(shared), "Hostname", host), "Weight", weight);
        let (medium, light, heavy) = (twin("solo", 20), twin("second", 10), twin("third", 30));
        let other = with(case.at(single), "Weight", 30);
        first.has([&medium]).gives(case, &[(shared, 1)]);
        second
            .has([&medium, &light, &heavy, &other])
            .gives(case, &[(shared, 1), (single, 1)])
            .classic_gives(case, &[(shared, 2), (single, 1)]);
        third
            .has([&light, &other])
            .gives(case, &[(shared, 1), (single, 3)]);
    }

    let six = (Ipv6Addr::new(0xfd00, 0x88, 0, 0, 0, 0, 0, 2), 8028).into();
    for case in [Case("web-6", Http, 10027), Case("db-6", Tcp, 10028)] {
        first.serves(case, &[six]);
        second.serves(case, &[six, far(8028)]);
        third.serves(case, &[far(8028)]);
    }
}

/// Changes from the second step to the third.
fn changes([_, before, after]: &mut [Step; 3]) {
    for (name, port, from, to) in [
        ("to-tcp", 10030, Http, Tcp),
        ("to-http", 10031, Tcp, Http),
        ("from-ws", 10032, Ws, Tcp),
    ] {
        before.serves(Case(name, from, port), &[near(8030)]);
        after.serves(Case(name, to, port), &[near(8030)]);
    }
    // Services end, or move to another service port.
    for case in [
        Case("no-web", Http, 10033),
        Case("no-chat", Ws, 10035),
        Case("mover", Tcp, 10038),
    ] {
        before.serves(case, &[far(8033)]);
        after.expects(case, Expected::Closed);
    }
    before.expects(Case("mover", Tcp, 10039), Expected::Closed);
    after.serves(Case("mover", Tcp, 10039), &[far(8033)]);
    for case in [Case("new-webs", Http, 10036), Case("new-dbs", Tcp, 10037)] {
        before.serves(case, &[near(8036), far(8036)]);
        after.serves(case, &[far(8036), near(8037)]);
    }
}

/// Records that the legacy host announces from the beginning.
pub(super) fn announce_legacy(peer: &mut LegacyPeer) {
    let indoors = SocketAddr::from(([127, 0, 0, 1], 8017));
    for (id, service, mode, at, service_port) in [
        ("3f2a9c0d77e1", "portless", "tcp", Some(legacy(0)), 10015),
        ("3f2a9c0d77e2", "placeless", "http", None, 10016),
        ("3f2a9c0d77e3", "faraway", "http", Some(legacy(8017)), 10017),
        // As after `docker run --publish 127.0.0.1::80`.
        ("3f2a9c0d77e4", "indoors", "http", Some(indoors), 10097),
    ] {
        peer.offer_with(id, service, Status::Alive, |record| {
            mode.clone_into(&mut record.proxy_mode);
            record.ports = Some(vec![LegacyPort {
                kind: "tcp".to_owned(),
                port: at.map_or(8017, |at| at.port().into()),
                service_port,
                ip: at.map_or_else(String::new, |at| at.ip().to_string()),
            }]);
        });
    }
}
