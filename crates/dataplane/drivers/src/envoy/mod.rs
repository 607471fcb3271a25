//! Envoy data plane: an xDS v3 server for an Envoy that the operator runs on this host. It uses one
//! aggregated stream, state of the world or delta, as Go Sidecar does.
//!
//! Submodules:
//! - `resources` builds clusters, endpoints and listeners from routes, using `encode` and `names`.
//! - `draining` tracks draining instances, which routes omit.
//! - `service_settings` has the operator's per-service settings.
//! - `subscription` decides the content and order of the responses on a stream.
//! - `server` is the gRPC service, and `status` its status.
//! - `traffic` reads Envoy's traffic counters, and `bootstrap` generates its bootstrap file.
//!
//! `resources`, `encode`, `names`, `draining` and `subscription` do no I/O. `service_settings` only
//! reads its file.
//!
//! Sources: Envoy's "xDS REST and gRPC protocol"; measurements with Envoy 1.40.

pub mod bootstrap;
mod calls;
mod draining;
mod encode;
mod messages;
mod names;
mod outcomes;
pub mod resources;
pub(crate) mod server;
pub mod service_settings;
mod status;
pub mod subscription;
mod traffic;

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::future::OptionFuture;
use net::resolver::{DnsNameTracker, Resolver};
use problem::{Problem, ProblemReporter};
use routes::{DerivedPortMap, Route, RoutingView};
use tokio::time::Instant;

pub use self::traffic::EnvoyAdminClient;
use self::{resources::ResourceBuilder, server::XdsServer, service_settings::ServiceSettingsFile};
pub use proxy::plane::status::envoy::{EnvoyStatus, RejectedResourceStatus, XdsStreamStatus};
use proxy::plane::{DataPlane, NextCheckTime, PlaneReport, PlaneSpecificStatus};

/// How long after startup Envoy may take to connect before a problem is reported.
const CONNECT_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Interval between lookups of a host name.
const DNS_LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time that new endpoints are held back for the first DNS lookup of their host's name.
const FIRST_DNS_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Settings of the xDS server.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name of this agent's host. Every Envoy is served, regardless of its node ID.
    pub node: String,
    /// Port on which the xDS server listens, at 127.0.0.1.
    pub port: u16,
    /// IP address to which Envoy binds its service listeners.
    pub bind: IpAddr,
    /// Resolver for the endpoints' host names. If it is set, Envoy gets each endpoint's resolved
    /// address instead of the address in the endpoint's catalog record.
    pub hostnames: Option<Resolver>,
    /// Path of the file with per-service Envoy settings (`SIDECAR_ENVOY_SETTINGS_FILE`).
    pub settings_file: Option<PathBuf>,
    /// Whether Envoy is this host's main data plane (`SIDECAR_PROXY=envoy`). If so, the agent
    /// reports a problem when no Envoy connects.
    pub is_main_plane: bool,
}

/// Serves routes and draining instances to Envoy by xDS. Sends no responses until the agent has
/// computed its first routes, so that Envoy keeps the resources from the previous agent meanwhile.
#[derive(Debug)]
pub struct EnvoyPlane {
    server: XdsServer,
    resource_builder: ResourceBuilder,
    /// Resolves the endpoints' host names if `ENVOY_USE_HOSTNAMES` is set. If a name does not
    /// resolve, its endpoints keep the addresses from the catalog.
    dns_tracker: Option<DnsNameTracker>,
    lookup_reporter: ProblemReporter,
    settings_file: Option<ServiceSettingsFile>,
    is_main_plane: bool,
    /// See [`routes::Routes::without_tunnels`].
    untunneled: [DerivedPortMap<Route>; 2],
    /// Version of the last routes for which resources were published.
    published: Option<u64>,
    /// Time by which an Envoy should have connected.
    connect_deadline: Instant,
    /// Reports problems that do not affect the routes.
    reporter: ProblemReporter,
}

impl EnvoyPlane {
    /// Creates the data plane. The xDS port is opened later, by the first periodic check.
    pub fn new(settings: Settings) -> Self {
        Self {
            server: XdsServer::new((Ipv4Addr::LOCALHOST, settings.port).into(), settings.node),
            resource_builder: ResourceBuilder::new(settings.bind)
                .with_builtin_fallback(settings.is_main_plane),
            dns_tracker: settings
                .hostnames
                .map(|resolver| DnsNameTracker::new(resolver, DNS_LOOKUP_INTERVAL)),
            lookup_reporter: ProblemReporter::default(),
            settings_file: settings.settings_file.map(ServiceSettingsFile::new),
            is_main_plane: settings.is_main_plane,
            untunneled: Default::default(),
            published: None,
            connect_deadline: Instant::now() + CONNECT_GRACE_PERIOD,
            reporter: ProblemReporter::default(),
        }
    }

    /// Reloads the per-service settings if their file has changed. Returns whether any xDS resource
    /// changed.
    async fn reload_settings(&mut self) -> bool {
        let Some(file) = &mut self.settings_file else {
            return false;
        };
        let changed = file.read_if_changed().await;
        changed.is_some_and(|settings| {
            self.resource_builder
                .update_service_settings(&Arc::new(settings))
        })
    }

    /// Returns a problem if Envoy is the main data plane and no Envoy has connected in time.
    ///
    /// If another data plane is the main one, Envoy is optional. The function then only returns a
    /// warning if the xDS port could not be opened.
    fn not_connected_problem(&self) -> Option<Problem> {
        if !self.is_main_plane {
            return self.server.problem.clone().map(Problem::into_warning);
        }
        let (address, is_absent) = (
            self.server.address,
            self.server.status.applied_routes().is_absent,
        );
        (is_absent && self.connect_deadline <= Instant::now()).then(|| {
            Problem::failed("envoy", format!("no Envoy has connected to {address}"))
                .with_cause("SIDECAR_PROXY is envoy, so services are not reachable from this host")
                .with_remedy("start Envoy")
                .with_command("sidecar envoy-bootstrap > envoy.json && envoy -c envoy.json")
        })
    }

    fn publish_resources(&mut self, routes_version: u64) {
        if let Some(dns_tracker) = &mut self.dns_tracker {
            dns_tracker.set_names(&self.resource_builder.instance_hostnames());
            self.resource_builder
                .set_host_addresses(Arc::new(dns_tracker.selected_addresses().collect()));
            let problems = dns_tracker
                .failed_lookups()
                .map(|(name, reason)| dns_lookup_problem(name, reason));
            self.lookup_reporter.replace_problems(problems);
        }
        self.server
            .status
            .set_resource_counts(|kind| self.resource_builder.count(kind));
        self.published = Some(routes_version);
        self.send_resources(routes_version);
    }

    /// Passes the resources to the xDS server. To save work, the resources are not encoded as
    /// protobuf until the first Envoy connects.
    fn send_resources(&mut self, routes_version: u64) {
        if self.server.status.has_streams() {
            self.resource_builder.enable_protobuf_encoding();
        }
        if let Some(resources) = self.resource_builder.resources() {
            self.server.publish(routes_version, resources);
        }
    }
}

fn dns_lookup_problem(name: &str, reason: &str) -> Problem {
    Problem::warning("envoy", format!("cannot resolve the hostname {name}"))
        .with_subject(name)
        .with_cause(reason)
        .with_remedy("add it to DNS or /etc/hosts; until then, Envoy uses the last resolved address, or the instance's IP")
}

impl DataPlane for EnvoyPlane {
    const NAME: &'static str = "envoy";

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        if self.published.is_none() {
            self.reload_settings().await;
        }
        // If another data plane is the main one, no ports are set aside for the built-in proxy, so
        // Envoy gets the routes of all ports. Endpoints that need a tunnel (an encrypted connection
        // between the built-in proxies of two hosts) are then left out, as Envoy cannot reach them.
        let routes = &match self.is_main_plane {
            true => view.routes.clone(),
            false => Arc::new(view.routes.without_tunnels(&mut self.untunneled)),
        };
        self.resource_builder.update_routes(routes, &view.catalog);
        if let Some(dns_tracker) = &mut self.dns_tracker {
            dns_tracker.set_names(&self.resource_builder.instance_hostnames());
            dns_tracker
                .wait_for_first_results(FIRST_DNS_LOOKUP_TIMEOUT)
                .await;
        }
        self.publish_resources(routes.number);
        None
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        self.server.listen().await;
        self.reporter.replace_problems(self.not_connected_problem());
        let routes = self.published?;
        if self.reload_settings().await {
            self.publish_resources(routes);
        }
        None
    }

    /// Closes all xDS streams. Each Envoy keeps serving with the resources that it has.
    async fn shut_down(self, _leaving: bool) {
        drop(self.server);
    }

    fn report(&self) -> PlaneReport {
        let status = &self.server.status;
        PlaneReport {
            served: self.is_main_plane.then(|| status.applied_routes()),
            error: self.server.problem.clone().filter(|_| self.is_main_plane),
            detail: PlaneSpecificStatus::Envoy(Arc::new(status.current_status())),
        }
    }

    async fn wait_for_event(&mut self) -> NextCheckTime {
        let lookup = OptionFuture::from(
            self.dns_tracker
                .as_mut()
                .map(DnsNameTracker::wait_for_lookup_change),
        );
        tokio::select! {
            () = self.server.status.progress.notified() => self.send_resources(self.published?),
            Some(()) = lookup => self.publish_resources(self.published?),
        }
        None
    }
}
