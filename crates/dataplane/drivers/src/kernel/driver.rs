//! The kernel as a data plane: keeps the programs attached, passes the routes to them, and closes
//! the connections to dead endpoints.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use aya::maps::MapData;
use catalog::Protocol;
use problem::Problem;
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};

use super::{
    KernelPlaneSettings, KernelRedirectMechanism, KernelStatus, KernelSyncState,
    attachment::detach_or_log, balancer::KernelBalancer, closing, host_probe::unreachable_hosts,
};
use proxy::{
    bpf::KernelError,
    plane::{
        DataPlane, DriftRepairSchedule, NextCheckTime, PlaneCounters, PlaneReport,
        PlaneSpecificStatus, ServedRoutes,
    },
};
use routes::RoutingView;

/// Interval between counter reads.
const COUNTER_READ_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before loading the BPF programs again after the kernel has rejected them. If attaching
/// failed for any other reason, it is retried at every periodic check, because those reasons are
/// cheap to test.
const BPF_LOAD_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The kernel data plane.
#[derive(Debug)]
pub struct KernelPlane {
    settings: KernelPlaneSettings,
    view: Option<Arc<RoutingView>>,
    /// The attached BPF programs with their routes; `None` while no programs are attached.
    balancer: Option<KernelBalancer>,
    /// The BPF socket map, kept after another process has detached the programs. The programs reuse
    /// it when they are attached again.
    sockets: Option<Arc<MapData>>,
    /// The running reachability probe of hosts that have no agent; at most one at a time.
    host_probe: JoinSet<BTreeSet<IpAddr>>,
    closing: Option<JoinHandle<()>>,
    attach_due: Instant,
    count_due: Instant,
    status: KernelStatus,
    problem: Option<Problem>,
}

impl KernelPlane {
    /// Creates the data plane. No BPF program is attached until the first route update.
    pub fn new(settings: KernelPlaneSettings) -> Self {
        Self {
            settings,
            view: None,
            balancer: None,
            sockets: None,
            host_probe: JoinSet::new(),
            closing: None,
            attach_due: Instant::now(),
            count_due: Instant::now(),
            status: KernelStatus::default(),
            problem: None,
        }
    }

    async fn attach_bpf_programs(&mut self, view: &Arc<RoutingView>) {
        let (settings, sockets) = (self.settings.clone(), self.sockets.clone());
        let first = RoutingView::clone(view);
        let attached = sys::task::spawn_blocking(move || {
            KernelBalancer::new(settings, sockets.as_deref(), &first)
        });
        match attached.await {
            Ok(Ok(balancer)) => self.balancer = Some(balancer),
            Ok(Err(error)) => return self.fall_back_to_builtin(&error),
            Err(error) => {
                return self.fall_back_to_builtin(&KernelError::Rejected(error.to_string()));
            }
        }
        info!("the kernel connects the programs of this host directly to instances");
        self.status.mechanism = KernelRedirectMechanism::Sockets;
        self.status.cannot_close = !closing::can_destroy_sockets();
        self.update_bpf_maps(view);
        if let Some(balancer) = &self.balancer {
            balancer.attachment.detach_other_versions();
        }
    }

    /// Leaves all services to the built-in proxy.
    fn fall_back_to_builtin(&mut self, error: &KernelError) {
        if error.is_bpf_load_error() {
            self.attach_due = Instant::now() + BPF_LOAD_RETRY_DELAY;
        }
        if self.status.state != KernelSyncState::Unusable {
            // Detach the programs of an earlier agent, which would keep using their last endpoints.
            detach_or_log(self.settings.gossip_port);
        }
        self.problem = Some(error.problem());
        self.status = KernelStatus {
            mechanism: KernelRedirectMechanism::None,
            state: KernelSyncState::Unusable,
            last_error: Some(error.to_string()),
            services: 0,
            dead_endpoints: 0,
            left_to_builtin: Arc::default(),
            ports: Arc::default(),
            udp_ports: Arc::default(),
            ..self.status.clone()
        };
    }

    /// Updates the BPF maps from the routes in `view`, if programs are attached.
    fn update_bpf_maps(&mut self, view: &RoutingView) {
        let (Some(balancer), status) = (&mut self.balancer, &mut self.status) else {
            return;
        };
        let began = Instant::now();
        let (changes, outcome) = balancer.update(&view.routes, &view.catalog);
        if changes > 0 {
            status.transactions += changes;
            status.last_apply = began.elapsed();
            status.apply_total += status.last_apply;
        }
        self.problem = outcome
            .err()
            .map(|error| KernelError::Full(error).problem());
        status.state = KernelSyncState::Applied;
        if let Some(problem) = &self.problem {
            status.failures += 1;
            (status.state, status.last_error) =
                (KernelSyncState::Failed, Some(problem.cause.clone()));
        }
        status.services = balancer.maps.service_count();
        status.left_to_builtin = Arc::new(balancer.ineligible_ports());

        let lost = self.host_probe.try_join_next().and_then(Result::ok);
        let removed_endpoints = &mut balancer.removed_endpoints;
        removed_endpoints.record_local_addresses(&view.host);
        removed_endpoints.mark_dead_endpoints(&view.catalog, &lost.unwrap_or_default(), began);
        status.dead_endpoints = removed_endpoints.dead_endpoint_count();
        if self.closing.as_ref().is_none_or(JoinHandle::is_finished) {
            let dead = removed_endpoints.take_endpoints_to_close();
            if !dead.is_empty() && !status.cannot_close {
                let sockets = balancer.attachment.sockets.clone();
                self.closing = Some(sys::task::spawn_blocking(move || {
                    closing::close_connections_to(&dead, &sockets);
                }));
            }
        }
    }
}

impl DataPlane for KernelPlane {
    const NAME: &'static str = "kernel";

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        match self.view.replace(view.clone()) {
            None => self.attach_bpf_programs(view).await,
            Some(_) => self.update_bpf_maps(view),
        }
        None
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        let (view, now) = (self.view.clone()?, Instant::now());
        let is_lost = |balancer: &mut KernelBalancer| !balancer.attachment.is_attached();
        if let Some(lost) = self.balancer.take_if(is_lost) {
            warn!(
                "the kernel's BPF programs or their control group were removed, attaching them again"
            );
            self.sockets = Some(lost.attachment.sockets);
            self.status.repairs += 1;
        }
        if self.balancer.is_none() && self.attach_due <= now {
            self.attach_bpf_programs(&view).await;
        }
        let balancer = self.balancer.as_mut()?;
        balancer.refresh_host_state();
        if self.count_due <= now {
            self.count_due = now + COUNTER_READ_INTERVAL;
            self.status.ports = Arc::new(balancer.port_statuses(Protocol::Tcp));
            self.status.udp_ports = Arc::new(balancer.port_statuses(Protocol::Udp));
        }
        let hosts = balancer
            .removed_endpoints
            .hosts_without_agent(&view.catalog);
        if self.host_probe.is_empty() && !hosts.is_empty() {
            let test = unreachable_hosts(hosts, self.settings.gossip_port);
            sys::task::spawn_in_join_set(&mut self.host_probe, test);
        }
        self.update_bpf_maps(&view);
        None
    }

    async fn shut_down(self, leaving: bool) {
        if leaving {
            detach_or_log(self.settings.gossip_port);
        }
    }

    /// Always reports the routes as served: a service that the kernel rejects is removed from the
    /// BPF maps, so its clients reach the built-in proxy instead.
    fn report(&self) -> PlaneReport {
        let served = ServedRoutes {
            routes: self.view.as_ref().map_or(0, |view| view.routes.number),
            ..ServedRoutes::default()
        };
        let problem = self.problem.as_ref();
        let status = KernelStatus {
            trouble: problem.map(|problem| problem.cause.clone()),
            remedy: problem.map(Problem::remedy_with_command),
            ..self.status.clone()
        };
        PlaneReport {
            served: Some(served),
            error: problem.cloned(),
            detail: PlaneSpecificStatus::Kernel(Arc::new(status)),
        }
    }

    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        Some(self.balancer.as_ref()?.calls.clone())
    }

    /// Returns a schedule that stops applying route updates once this host starts to leave the
    /// cluster. Those updates remove the host's instances, and applying them would needlessly close
    /// open connections.
    fn check_schedule(&self) -> DriftRepairSchedule {
        DriftRepairSchedule {
            runs_while_leaving: false,
            ..DriftRepairSchedule::default()
        }
    }
}
