//! Computes the HAProxy commands that turn its current state into the desired state. No I/O.
//!
//! HAProxy's port map assigns each service port to a pool, which is a pre-allocated backend. The
//! first letter of a pool's name gives its traffic mode. Commands are safe from injection, because
//! they contain only names built in this module: text from the network is reduced to `a-z0-9-`, and
//! addresses are typed values.
//!
//! An endpoint is identified by its name *and* its address. As long as an endpoint is wanted, its
//! server is never replaced, so it keeps its connections.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fmt,
    net::SocketAddr,
    str::FromStr,
};

use catalog::ProxyMode;

use super::super::template::sanitize_name;
use routes::{Endpoint, Route, Routes};

/// Path of the HAProxy map file that assigns each service port to a pool (pre-allocated backend).
/// HAProxy identifies the map by this path, which is relative to its working directory.
pub(super) const PORT_MAP_PATH: &str = "current/ports.map";
/// Maximum length of a server name, in bytes, not counting the numeric suffix that is added to
/// duplicate names.
const SERVER_NAME_BYTES_MAX: usize = 120;

/// Traffic mode of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum PoolKind {
    /// HTTP requests, including WebSockets.
    Http,
    /// A pool that serves the gRPC requests of a service. It is paired with the HTTP pool that has
    /// the same number. gRPC needs a pool of its own because it requires HTTP/2, which a HAProxy
    /// server uses either always or never.
    Grpc,
    /// TCP streams.
    Tcp,
}

impl PoolKind {
    /// Returns the extra options for this pool's `server` lines.
    pub(super) fn server_options(self) -> &'static str {
        match self {
            Self::Grpc => " proto h2",
            Self::Http | Self::Tcp => "",
        }
    }

    /// Returns the extra options for this pool's `add server` commands.
    ///
    /// HAProxy 2.6 gives a server that is added at run time none of the defaults of a `server`
    /// line. Its limit of idle connections and their lifetime are zero, and either one makes
    /// HAProxy close the connection after each response. So the command states both defaults, which
    /// changes nothing in versions that apply them.
    ///
    /// That does not help gRPC: HTTP/2 also obeys `max-reuse`, which is zero too, and which `add
    /// server` does not accept.
    fn add_server_options(self) -> &'static str {
        match self {
            Self::Http => " pool-max-conn -1 pool-purge-delay 5s",
            Self::Grpc | Self::Tcp => self.server_options(),
        }
    }
}

/// A HAProxy backend that is pre-allocated at startup, and stays empty until a service is assigned
/// to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PreallocatedBackend {
    pub(super) kind: PoolKind,
    pub(super) number: u16,
}

impl PreallocatedBackend {
    /// Returns all pre-allocated backends (pools) of a HAProxy that is configured with `http` HTTP
    /// pools and `tcp` TCP pools.
    pub(super) fn all(http: u16, tcp: u16) -> impl Iterator<Item = Self> {
        let of = |kind, count| (0..count).map(move |number| Self { kind, number });
        let http = of(PoolKind::Http, http).flat_map(Self::self_and_grpc_pool);
        http.chain(of(PoolKind::Tcp, tcp))
    }

    /// Returns this pool and, for an HTTP pool, its gRPC counterpart. Both hold the servers of the
    /// same service port.
    pub(super) fn self_and_grpc_pool(self) -> impl Iterator<Item = Self> {
        let grpc = (self.kind == PoolKind::Http).then_some(Self {
            kind: PoolKind::Grpc,
            ..self
        });
        std::iter::once(self).chain(grpc)
    }
}

impl fmt::Display for PreallocatedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letter = match self.kind {
            PoolKind::Http => 'h',
            PoolKind::Grpc => 'g',
            PoolKind::Tcp => 't',
        };
        write!(f, "{letter}{}", self.number)
    }
}

impl FromStr for PreallocatedBackend {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (kind, digits) = match text.split_at_checked(1) {
            Some(("h", digits)) => (PoolKind::Http, digits),
            Some(("g", digits)) => (PoolKind::Grpc, digits),
            Some(("t", digits)) => (PoolKind::Tcp, digits),
            _ => return Err(()),
        };
        let number = digits.parse().map_err(|_| ())?;
        let pool = Self { kind, number };
        // Reject non-canonical names such as `h007` and `h+7`, which this module never generates.
        if pool.to_string() == text {
            Ok(pool)
        } else {
            Err(())
        }
    }
}

/// A server that a HAProxy backend should have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct DesiredServer {
    /// The server's name: the instance's `<Hostname>-<ID>`, sanitized.
    pub(super) name: String,
    pub(super) address: SocketAddr,
    /// Load-balancing weight. HAProxy's maximum is 256.
    pub(super) weight: u8,
}

/// The kind of backend and the servers that HAProxy should have for one service port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredBackend {
    pub(super) kind: PoolKind,
    pub(super) targets: BTreeSet<DesiredServer>,
}

/// Desired state of HAProxy, by service port.
pub(super) type DesiredBackends = BTreeMap<u16, DesiredBackend>;

/// Converts routes to the desired state.
pub(super) fn to_desired_backends(routes: &Routes) -> DesiredBackends {
    let desired_backend = |route: &Route| DesiredBackend {
        kind: match route.mode {
            ProxyMode::Http | ProxyMode::Ws => PoolKind::Http,
            ProxyMode::Tcp => PoolKind::Tcp,
        },
        targets: desired_servers(route),
    };
    let by_port = routes.by_port.iter();
    by_port
        .map(|(port, route)| (*port, desired_backend(route)))
        .collect()
}

/// Returns the servers for a route. Instances that share an address are merged into one server, as
/// in the other data planes, because separate servers would give that address several shares of the
/// traffic. The merged server has the first instance's name and the largest of the weights.
fn desired_servers(route: &Route) -> BTreeSet<DesiredServer> {
    let mut by_address = BTreeMap::<SocketAddr, DesiredServer>::new();
    for endpoint in &route.endpoints {
        by_address
            .entry(endpoint.address)
            .and_modify(|server| server.weight = server.weight.max(endpoint.weight))
            .or_insert_with(|| desired_server(endpoint));
    }
    by_address.into_values().collect()
}

fn desired_server(endpoint: &Endpoint) -> DesiredServer {
    DesiredServer {
        name: to_server_name(&format!("{}-{}", endpoint.hostname, endpoint.id)),
        address: endpoint.address,
        weight: endpoint.weight,
    }
}

/// Replaces every character outside `a-z0-9-` with `-`, as Go Sidecar does, and truncates the
/// result.
fn to_server_name(text: &str) -> String {
    let mut name = sanitize_name(text);
    name.truncate(SERVER_NAME_BYTES_MAX);
    name
}

/// Current state of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObservedServer {
    /// The server's address; `None` if it is not an IP address with port. Servers added by the
    /// agent always have one.
    pub(super) address: Option<SocketAddr>,
    pub(super) weight: u16,
    pub(super) state: ServerState,
}

/// Whether a server receives connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerState {
    /// The server receives connections.
    Ready,
    /// The server receives no new connections, keeps existing ones, and can be deleted when it has
    /// none.
    Maintenance,
    /// Any other administrative state, such as draining, set by an operator.
    Other,
}

/// Current state of HAProxy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ObservedHaproxyState {
    /// The entries of HAProxy's port map: the backend names for each service port. A port has more
    /// than one only after manual changes.
    pub(super) ports: BTreeMap<u16, BTreeSet<String>>,
    /// Entries of the port map whose key is not a port number. Each is given by the reference
    /// (`0x…`) with which `show map` identifies it.
    pub(super) invalid_entries: Vec<String>,
    /// All pools, with their servers.
    pub(super) pools: BTreeMap<PreallocatedBackend, BTreeMap<String, ObservedServer>>,
}

/// A command for HAProxy's admin socket. `Display` gives its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AdminSocketCommand {
    AddServer(PreallocatedBackend, String, SocketAddr, u8),
    /// Enables a server. Needed after [`AdminSocketCommand::AddServer`], because new servers start
    /// in maintenance.
    Enable(PreallocatedBackend, String),
    SetWeight(PreallocatedBackend, String, u8),
    AddPort(u16, PreallocatedBackend),
    SetPort(u16, PreallocatedBackend),
    DeletePort(u16),
    DeleteInvalidEntry(String),
    /// Stops new connections. Existing ones continue.
    Disable(PreallocatedBackend, String),
    /// Deletes a server. HAProxy rejects this while the server has connections.
    DeleteServer(PreallocatedBackend, String),
}

impl AdminSocketCommand {
    /// Returns the pool whose server this command changes; `None` if it changes no server.
    pub(super) fn pool(&self) -> Option<PreallocatedBackend> {
        match self {
            Self::AddServer(pool, ..)
            | Self::Enable(pool, _)
            | Self::SetWeight(pool, ..)
            | Self::Disable(pool, _)
            | Self::DeleteServer(pool, _) => Some(*pool),
            Self::AddPort(..)
            | Self::SetPort(..)
            | Self::DeletePort(_)
            | Self::DeleteInvalidEntry(_) => None,
        }
    }
}

impl fmt::Display for AdminSocketCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddServer(pool, name, address, weight) => {
                let options = pool.kind.add_server_options();
                write!(
                    f,
                    "add server {pool}/{name} {address} weight {weight}{options}"
                )
            }
            Self::Enable(pool, name) => write!(f, "set server {pool}/{name} state ready"),
            Self::SetWeight(pool, name, weight) => {
                write!(f, "set weight {pool}/{name} {weight}")
            }
            Self::AddPort(port, pool) => write!(f, "add map {PORT_MAP_PATH} {port} {pool}"),
            Self::SetPort(port, pool) => write!(f, "set map {PORT_MAP_PATH} {port} {pool}"),
            Self::DeletePort(port) => write!(f, "del map {PORT_MAP_PATH} {port}"),
            Self::DeleteInvalidEntry(reference) => {
                write!(f, "del map {PORT_MAP_PATH} #{reference}")
            }
            Self::Disable(pool, name) => write!(f, "set server {pool}/{name} state maint"),
            Self::DeleteServer(pool, name) => write!(f, "del server {pool}/{name}"),
        }
    }
}

/// Commands to send, in this order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct AdminCommandPlan {
    /// Commands that establish the desired state.
    pub(super) changes: Vec<AdminSocketCommand>,
    /// Commands that delete disabled servers. Each may have to wait for the server's last
    /// connection.
    pub(super) cleanup: Vec<AdminSocketCommand>,
    /// Service ports for which no backend pool is free yet. Applying `changes` may free pools for
    /// the next plan.
    pub(super) unplaced: BTreeMap<u16, PoolKind>,
}

/// Computes the commands that bring HAProxy from the state `observed` to the state `wanted`.
///
/// New servers are added before the port map points to their pool. A port's map entry is removed
/// before the port's last server is removed. A service port keeps its pool, even if all its
/// endpoints change.
pub(super) fn plan_commands(
    observed: &ObservedHaproxyState,
    wanted: &DesiredBackends,
) -> AdminCommandPlan {
    let mut plan = AdminCommandPlan::default();
    let placed = assign_pools_to_ports(observed, wanted, &mut plan.unplaced);
    let (mut adding, mut mapping, mut removing) = (Vec::new(), Vec::new(), Vec::new());
    for (port, pool) in &placed {
        let value = pool.to_string();
        match observed.ports.get(port) {
            None => mapping.push(AdminSocketCommand::AddPort(*port, *pool)),
            Some(values) if values.iter().ne([&value]) => {
                mapping.push(AdminSocketCommand::SetPort(*port, *pool));
            }
            Some(_) => {}
        }
    }
    let mapped = observed.ports.keys();
    for port in mapped.filter(|port| !placed.contains_key(port)) {
        mapping.push(AdminSocketCommand::DeletePort(*port));
    }
    mapping.extend(
        observed
            .invalid_entries
            .iter()
            .cloned()
            .map(AdminSocketCommand::DeleteInvalidEntry),
    );

    let placed = placed.iter();
    let owners: HashMap<PreallocatedBackend, u16> = placed
        .flat_map(|(port, pool)| pool.self_and_grpc_pool().map(|pool| (pool, *port)))
        .collect();
    let nothing = BTreeSet::new();
    for (pool, servers) in &observed.pools {
        let targets = owners
            .get(pool)
            .map_or(&nothing, |port| &wanted[port].targets);
        let mut kept = HashSet::new();
        for target in targets {
            match find_server(servers, target) {
                Some((name, server)) => {
                    kept.insert(name.as_str());
                    if server.state != ServerState::Ready {
                        adding.push(AdminSocketCommand::Enable(*pool, name.clone()));
                    }
                    if server.weight != u16::from(target.weight) {
                        adding.push(AdminSocketCommand::SetWeight(
                            *pool,
                            name.clone(),
                            target.weight,
                        ));
                    }
                }
                None => plan_add_server(*pool, servers, target, &mut adding),
            }
        }
        let all = servers.iter();
        for (name, server) in all.filter(|(name, _)| !kept.contains(name.as_str())) {
            if server.state != ServerState::Maintenance {
                removing.push(AdminSocketCommand::Disable(*pool, name.clone()));
            }
            let delete = AdminSocketCommand::DeleteServer(*pool, name.clone());
            plan.cleanup.push(delete);
        }
    }
    plan.changes = [adding, mapping, removing].concat();
    plan
}

/// Assigns each wanted service port its own pool (pre-allocated backend): its current one, or else
/// a free one. A pool is not free while HAProxy's port map sends another port to it.
fn assign_pools_to_ports(
    observed: &ObservedHaproxyState,
    wanted: &DesiredBackends,
    unplaced: &mut BTreeMap<u16, PoolKind>,
) -> BTreeMap<u16, PreallocatedBackend> {
    let mut taken = BTreeSet::new();
    let mut placed = BTreeMap::new();
    for (port, desired_backend) in wanted {
        let values = observed.ports.get(port).into_iter().flatten();
        let mut own = values.filter_map(|value| value.parse::<PreallocatedBackend>().ok());
        let fits = |pool: &PreallocatedBackend| {
            pool.kind == desired_backend.kind
                && observed.pools.contains_key(pool)
                && !taken.contains(pool)
        };
        if let Some(pool) = own.find(fits) {
            taken.insert(pool);
            placed.insert(*port, pool);
        }
    }
    let values = observed.ports.values().flatten();
    let led_to: HashSet<PreallocatedBackend> =
        values.filter_map(|value| value.parse().ok()).collect();
    let is_free = |pool: &PreallocatedBackend| !led_to.contains(pool) && !taken.contains(pool);
    let free = observed.pools.iter().filter(|(pool, _)| is_free(pool));
    let (mut empty, mut used): (Vec<_>, Vec<_>) = free.partition(|(_, servers)| servers.is_empty());
    // Pools are popped from the end, so reverse the list to use the lowest numbers first.
    empty.reverse();
    for (port, desired_backend) in wanted {
        if placed.contains_key(port) {
            continue;
        }
        match take_best_free_pool(desired_backend, &mut empty, &mut used) {
            Some(pool) => drop(placed.insert(*port, pool)),
            None => drop(unplaced.insert(*port, desired_backend.kind)),
        }
    }
    placed
}

/// A free pool with its servers.
type FreePool<'a> = (
    &'a PreallocatedBackend,
    &'a BTreeMap<String, ObservedServer>,
);

/// Removes the best free pool from the lists and returns it. In order of preference, that is:
/// 1. a pool that already has the wanted servers but has lost its entry in the port map;
/// 2. an empty pool;
/// 3. a pool whose servers are only finishing their connections.
fn take_best_free_pool<'a>(
    desired_backend: &DesiredBackend,
    empty: &mut Vec<FreePool<'a>>,
    used: &mut Vec<FreePool<'a>>,
) -> Option<PreallocatedBackend> {
    let is_wanted = |(name, server): (&String, &ObservedServer)| {
        desired_backend.targets.iter().any(|target| {
            strip_numeric_suffix(name) == target.name && server.address == Some(target.address)
        })
    };
    let rests = |server: &ObservedServer| server.state == ServerState::Maintenance;
    let of_kind = |(pool, _): &FreePool<'_>| pool.kind == desired_backend.kind;
    let suits = |free: &FreePool<'_>, has_any: bool| {
        of_kind(free)
            && (!has_any || free.1.iter().any(|server| !rests(server.1)))
            && free
                .1
                .iter()
                .all(|entry| rests(entry.1) || is_wanted(entry))
    };
    let (list, index) = if let Some(index) = used.iter().position(|free| suits(free, true)) {
        (used, index)
    } else if let Some(index) = empty.iter().rposition(of_kind) {
        (empty, index)
    } else {
        let index = used.iter().position(|free| suits(free, false))?;
        (used, index)
    };
    Some(*list.remove(index).0)
}

/// Finds the HAProxy server that matches `target`. It must have the same address and the same name,
/// ignoring the numeric suffix that is added to duplicate names.
fn find_server<'a>(
    servers: &'a BTreeMap<String, ObservedServer>,
    target: &DesiredServer,
) -> Option<(&'a String, &'a ObservedServer)> {
    servers
        .range(target.name.clone()..)
        .take_while(|(name, _)| name.starts_with(&target.name))
        .filter(|(name, server)| {
            strip_numeric_suffix(name) == target.name && server.address == Some(target.address)
        })
        .min_by_key(|(_, server)| server.state != ServerState::Ready)
}

/// Returns a server name without the number that makes it unique. Sanitized names contain no dots.
fn strip_numeric_suffix(name: &str) -> &str {
    name.split_once('.').map_or(name, |(base, _)| base)
}

/// Plans the commands that add a server, named after its endpoint. If the name is already in use, a
/// number is appended. That happens when the same endpoint had another address, or when two
/// endpoints have the same sanitized name.
fn plan_add_server(
    pool: PreallocatedBackend,
    servers: &BTreeMap<String, ObservedServer>,
    target: &DesiredServer,
    commands: &mut Vec<AdminSocketCommand>,
) {
    let is_free = |name: &String, commands: &[AdminSocketCommand]| {
        let given = |command: &AdminSocketCommand| matches!(command, AdminSocketCommand::AddServer(at, other, ..) if *at == pool && other == name);
        !servers.contains_key(name) && !commands.iter().rev().any(given)
    };
    let numbered = (2u32..).map(|number| format!("{}.{number}", target.name));
    let mut names = std::iter::once(target.name.clone()).chain(numbered);
    if let Some(name) = names.find(|name| is_free(name, commands)) {
        commands.push(AdminSocketCommand::AddServer(
            pool,
            name.clone(),
            target.address,
            target.weight,
        ));
        commands.push(AdminSocketCommand::Enable(pool, name));
    }
}

/// Returns the state that HAProxy would have after running all commands needed to reach `wanted`.
/// The agent renders HAProxy's startup files from this state. `pools` lists the pre-allocated
/// backends that those files will define.
pub(super) fn predict_state_after_plan(
    observed: &ObservedHaproxyState,
    wanted: &DesiredBackends,
    pools: impl Iterator<Item = PreallocatedBackend>,
) -> ObservedHaproxyState {
    let mut start = ObservedHaproxyState {
        pools: pools.map(|pool| (pool, BTreeMap::new())).collect(),
        ..ObservedHaproxyState::default()
    };
    // If the new HAProxy also has a port's current pool (pre-allocated backend), keep the port in
    // that pool, and keep the names of the pool's servers.
    for (port, values) in &observed.ports {
        let has = |name: &&String| {
            name.parse()
                .is_ok_and(|pool| start.pools.contains_key(&pool))
        };
        let values: BTreeSet<_> = values.iter().filter(has).cloned().collect();
        if !values.is_empty() {
            start.ports.insert(*port, values);
        }
    }
    for (pool, servers) in &mut start.pools {
        if let Some(existing) = observed.pools.get(pool) {
            servers.clone_from(existing);
        }
    }
    // Three rounds are enough: the first may free pools that the second assigns, and the third only
    // deletes servers.
    for _ in 0..3 {
        let plan = plan_commands(&start, wanted);
        for command in plan.changes.iter().chain(&plan.cleanup) {
            start.simulate_command(command);
        }
    }
    start
}

impl ObservedHaproxyState {
    /// Simulates the effect of a command on this state, assuming that HAProxy has no open
    /// connections.
    pub(super) fn simulate_command(&mut self, command: &AdminSocketCommand) {
        let mut server =
            |pool: &PreallocatedBackend, name: &String, change: &dyn Fn(&mut ObservedServer)| {
                let servers = self.pools.get_mut(pool);
                if let Some(server) = servers.and_then(|servers| servers.get_mut(name)) {
                    change(server);
                }
            };
        match command {
            AdminSocketCommand::AddServer(pool, name, address, weight) => {
                if let Some(servers) = self.pools.get_mut(pool) {
                    servers
                        .entry(name.clone())
                        .or_insert_with(|| ObservedServer {
                            address: Some(*address),
                            weight: u16::from(*weight),
                            state: ServerState::Maintenance,
                        });
                }
            }
            AdminSocketCommand::Enable(pool, name) => {
                server(pool, name, &|server| server.state = ServerState::Ready);
            }
            AdminSocketCommand::SetWeight(pool, name, weight) => {
                server(pool, name, &|server| server.weight = u16::from(*weight));
            }
            AdminSocketCommand::Disable(pool, name) => {
                server(pool, name, &|entry| entry.state = ServerState::Maintenance);
            }
            AdminSocketCommand::AddPort(port, pool) => {
                self.ports
                    .entry(*port)
                    .or_default()
                    .insert(pool.to_string());
            }
            AdminSocketCommand::SetPort(port, pool) => {
                if let Some(values) = self.ports.get_mut(port) {
                    *values = BTreeSet::from([pool.to_string()]);
                }
            }
            AdminSocketCommand::DeletePort(port) => drop(self.ports.remove(port)),
            AdminSocketCommand::DeleteInvalidEntry(reference) => {
                self.invalid_entries.retain(|stray| stray != reference);
            }
            AdminSocketCommand::DeleteServer(pool, name) => {
                if let Some(servers) = self.pools.get_mut(pool) {
                    let is_idle =
                        |server: &ObservedServer| server.state == ServerState::Maintenance;
                    if servers.get(name).is_some_and(is_idle) {
                        servers.remove(name);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
