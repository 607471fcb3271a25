//! The [`RoutingView`] that the agent publishes to its components: a snapshot of the catalog,
//! and the routes derived from that snapshot.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use catalog::{LocalHost, Snapshot};
use problem::ProblemReporter;
use tokio::sync::watch;

use super::{
    RouteExclusion, Router, Routes, data_homes::diverged_volume_problems, late_instances_problem,
    only_backups_problem, project_problems,
};

/// A catalog snapshot and the routes derived from it, shared by all readers. Its version is the
/// catalog's.
#[derive(Debug, Clone)]
pub struct RoutingView {
    /// Snapshot of the catalog.
    pub catalog: Arc<Snapshot>,
    /// The routes derived from `catalog`; empty until routing begins. Consecutive views share this
    /// value while the routes are unchanged.
    pub routes: Arc<Routes>,
    /// The state of this host from which the routes were derived.
    pub host: Arc<LocalHost>,
    /// Whether routing has begun. A data plane keeps the routes of an earlier agent until then.
    pub is_routing: bool,
    /// The names of the agent's start-up steps that are not complete yet.
    pub pending_steps: Vec<&'static str>,
}

impl RoutingView {
    /// The only entry of `pending_steps` until the catalog writer has published its first view.
    pub const PENDING_STEP_AGENT_START: &'static str = "start";
    /// The entry of `pending_steps` while this host's copy of the catalog may be stale, because it
    /// is waiting for changes from a cluster member.
    pub const CATALOG_SYNC_STEP: &'static str = "changes from a member";

    /// Returns the initial state, without records.
    pub fn empty(hostname: &str, cluster_name: &str) -> Self {
        Self::from_snapshot(Snapshot::empty(hostname, cluster_name))
    }

    /// Returns a view of routes without their catalog, for a process that receives only routes.
    pub fn from_routes(routes: Routes) -> Arc<Self> {
        Arc::new(Self {
            routes: Arc::new(routes),
            is_routing: true,
            ..Self::empty("", "")
        })
    }

    /// Returns a view of a snapshot without routes.
    pub fn from_snapshot(snapshot: Snapshot) -> Self {
        Self {
            catalog: Arc::new(snapshot),
            routes: Arc::default(),
            host: Arc::default(),
            is_routing: false,
            pending_steps: vec![Self::PENDING_STEP_AGENT_START],
        }
    }
}

/// Derives the routes from each catalog snapshot, so that readers can share one result.
#[derive(Debug)]
pub struct RouteDeriver {
    router: Router,
    routes: Arc<Routes>,
    number: u64,
    exclusions: ProblemReporter,
    fallbacks: ProblemReporter,
    projects: ProblemReporter,
}

impl RouteDeriver {
    /// Creates a `RouteDeriver` for a host whose advertised address is `advertised`; see
    /// [`Router::with_advertised_ip`].
    pub fn with_advertised_ip(advertised: IpAddr) -> Self {
        // Start the route version at the current time in milliseconds. It must exceed the versions
        // of any earlier agent, whose routes a data plane may still be using.
        let start = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let start = start.unwrap_or(Duration::ZERO).as_millis();
        Self {
            router: Router::with_advertised_ip(advertised),
            routes: Arc::default(),
            exclusions: ProblemReporter::default(),
            fallbacks: ProblemReporter::default(),
            projects: ProblemReporter::default(),
            number: u64::try_from(start).unwrap_or_default(),
        }
    }

    /// Makes the deriver log problems only at `debug` level. For guests, which cannot fix the
    /// cluster's problems.
    pub fn with_debug_logging(mut self) -> Self {
        for reporter in [
            &mut self.exclusions,
            &mut self.fallbacks,
            &mut self.projects,
        ] {
            reporter.log_at_debug_level();
        }
        self
    }

    /// Returns when the routes next change without a new snapshot, which happens at each step of
    /// the gradual shift of traffic back to nearby instances.
    pub fn next_ramp_up_step_at(&self) -> Option<Instant> {
        self.router.next_ramp_up_step_at(Instant::now())
    }

    /// Returns the routes of a snapshot for this host. Also reports problems: excluded instances,
    /// services with data on several hosts or with only backups or late instances, and those of this
    /// host's Compose projects.
    pub fn derive(&mut self, snapshot: &Snapshot, host: &LocalHost) -> Arc<Routes> {
        self.router.set_host(host);
        let newest = self.router.apply_snapshot(snapshot);
        let mut problems = diverged_volume_problems(&newest.named, host);
        problems.extend(project_problems::local_project_problems(
            host,
            &newest.named,
            snapshot,
        ));
        self.projects.replace_problems(problems);
        let current = &self.routes;
        // Always publish the first routes, even if they are empty: the data plane is waiting for
        // them.
        let is_unchanged = current.number > 0
            && current.host == host.address
            && current.port_confirmations == host.port_confirmations
            && current.by_port == newest.by_port
            && current.after_ramp_up == newest.after_ramp_up
            && current.udp == newest.udp
            && current.named == newest.named
            && current.scrapes == newest.scrapes
            && current.retained_instances == newest.retained_instances
            && current.former_addresses == newest.former_addresses
            && current.homes == newest.homes
            && current.vacant == newest.vacant
            && current.tunnels == newest.tunnels
            && current.excluded == newest.excluded;
        if !is_unchanged {
            if current.excluded != newest.excluded {
                self.exclusions
                    .replace_problems(newest.excluded.iter().map(RouteExclusion::to_problem));
            }
            self.number += 1;
            self.routes = Arc::new(Routes {
                host: host.address,
                port_confirmations: host.port_confirmations.clone(),
                number: self.number,
                ..newest.clone()
            });
        }
        let backups = self.router.only_backups.iter();
        let backups = backups.map(|name| only_backups_problem(name));
        let late = self.router.only_late.iter();
        let late = late.map(|name| late_instances_problem(name));
        self.fallbacks.replace_problems(backups.chain(late));
        self.routes.clone()
    }
}

/// Waits until routing begins; `None` if the catalog writer exits first.
pub async fn wait_for_routing(views_rx: &mut watch::Receiver<Arc<RoutingView>>) -> Option<()> {
    views_rx
        .wait_for(|view| view.is_routing)
        .await
        .ok()
        .map(drop)
}
