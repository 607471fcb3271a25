//! The order in which data planes release and take over ports. `routes::port_placement` decides
//! which proxy serves a port in the end.
//!
//! The built-in proxy can serve a port without binding it, by having the kernel divert (*steer*)
//! the port's connections to it. It can therefore take a port over before another data plane
//! releases it, and keep a port until another data plane serves it. Without the privileges to
//! steer, the port is closed for a moment.
//!
//! When an agent starts, the previous agent's data planes serve until routing begins. Then:
//! 1. If the new data plane is HAProxy or Envoy, leftover BPF programs are detached. The previous
//!    agent's built-in proxy keeps its ports for now ([`fallback`]).
//! 2. A HAProxy that is no longer configured is stopped ([`leftover_haproxy`]), unless the built-in
//!    proxy can steer connections.
//! 3. The built-in proxy gets the routes and unbinds the ports. Then HAProxy or Envoy gets the
//!    routes.
//! 4. Once all data planes serve the routes, a HAProxy that step 2 spared is stopped, and the agent
//!    is ready.
//! 5. The built-in proxy closes each port kept in step 1 once HAProxy or Envoy serves it. Existing
//!    connections stay open. If the built-in proxy is the only data plane, leftover BPF programs
//!    are detached now.
//!
//! Later, a port may move from HAProxy or Envoy to the built-in proxy. The built-in proxy opens it
//! first ([`fallback`]).
//!
//! Two cases are handled elsewhere. HAProxy's port is released for a starting container in a
//! separate task, because that cannot wait for a reload. The proxy process detaches BPF programs
//! itself, because agents of earlier releases rely on that.

mod fallback;
mod leftover_haproxy;

use std::{net::IpAddr, time::Duration};

use catalog::Protocol;
use problem::{Problem, ProblemReporter};
use proxy::plane::{DataPlaneRunner, PlaneReport, PreviousProxy};
use routes::wait_for_routing;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

pub use self::fallback::{FallbackPlane, hold_routes_for_builtin};
use crate::{
    haproxy::HaproxyConfig,
    kinds::{BuiltinProxyPortScope, DataPlaneKind},
};

/// How long to wait for the data plane to serve the first routes. Afterwards the agent counts as
/// ready anyway; the data plane has logged its error by then.
const FIRST_ROUTES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the old and the new data plane both serve a port during a handover. The old one accepts
/// its last clients meanwhile. The new one gets time to start listeners that it has already
/// reported as ready.
const HANDOVER_OVERLAP: Duration = Duration::from_millis(250);
/// Interval of the attempts to detach BPF programs.
const DETACH_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Moves the service ports from an earlier agent's data planes to this agent's data planes at
/// startup.
#[derive(Debug)]
pub struct StartupPortTakeover {
    /// The combination of data planes that this agent is configured to run.
    pub kind: DataPlaneKind,
    /// Handle for receiving route updates and reading the data planes' status reports.
    pub planes: DataPlaneRunner,
    /// The bind address, at which clients reach services; `None` if no data plane is configured.
    pub bind: Option<IpAddr>,
    /// The agent's gossip port. It also serves as an ID that tells apart several agents in one
    /// network namespace.
    pub gossip_port: u16,
    /// Settings of HAProxy.
    pub haproxy: HaproxyConfig,
    /// Publishes the state of the previous agent's proxy to the [`FallbackPlane`].
    pub predecessor_tx: watch::Sender<PreviousProxy>,
    /// Cancelled to signal that this agent's data planes serve their first routes, or that the wait
    /// for them has ended.
    pub ready: CancellationToken,
}

impl StartupPortTakeover {
    /// Runs the takeover steps that the module documentation lists. `predecessor` resolves to the
    /// state of the built-in proxy that an earlier agent may have left running.
    pub async fn run(mut self, predecessor: impl Future<Output = PreviousProxy>) -> Option<()> {
        wait_for_routing(&mut self.planes.views_rx).await?;
        let view = self.planes.views_rx.borrow().clone();
        let is_builtin_alone = self.kind.builtin_proxy_port_scope() == BuiltinProxyPortScope::All;
        if !is_builtin_alone {
            self.predecessor_tx.send_replace(predecessor.await);
            // Ignore a failure to detach for now. The proxy process may still have the privilege
            // that the agent lacks, and can then detach the programs itself.
            let _ = self.detach_bpf_programs();
        }
        let must_stop_haproxy_first = !(is_builtin_alone && view.host.can_steer_connections);
        if must_stop_haproxy_first {
            self.stop_leftover_haproxy();
        }
        self.planes.ports_released.cancel();

        let (reports, first) = (&self.planes.reports, view.routes.number);
        let is_settled = |_: &str, report: &PlaneReport| {
            !report.delays_readiness(first) || report.error.is_some()
        };
        // Continue even if a data plane is not ready in time, since the rest of the agent works.
        let _ = timeout(FIRST_ROUTES_TIMEOUT, reports.wait_until_all(is_settled)).await;
        if !must_stop_haproxy_first {
            self.stop_leftover_haproxy();
        }
        self.ready.cancel();

        // Leftover BPF programs are detached only now. They block no port, so they were left to
        // serve clients until the proxy had opened all ports.
        let ((), ended) = tokio::join!(
            self.detach_bpf_with_retries(),
            self.release_builtin_ports(first)
        );
        ended
    }

    /// Detaches BPF programs that an earlier agent left behind and that this agent does not use.
    /// Retries on failure, and reports a problem until it succeeds.
    async fn detach_bpf_with_retries(&self) {
        let mut reporter = ProblemReporter::default();
        while let Err(problem) = self.detach_bpf_programs() {
            reporter.replace_problems([problem]);
            sleep(DETACH_RETRY_INTERVAL).await;
        }
    }

    /// Hands over to HAProxy or Envoy the ports that the previous agent's built-in proxy had open.
    /// The built-in proxy releases each port once HAProxy or Envoy serves it with routes of
    /// `routes_version` or newer.
    ///
    /// There is no timeout: the built-in proxy keeps serving if HAProxy fails, Envoy has not
    /// started, or another process has the port.
    async fn release_builtin_ports(&self, routes_version: u64) -> Option<()> {
        let PreviousProxy::Running(mut kept_ports) = self.predecessor_tx.borrow().clone() else {
            return Some(());
        };
        let mut reports_rx = self.planes.reports.subscribe();
        while !kept_ports.is_empty() {
            let served = self.planes.reports.served_routes();
            let is_served = |port: &u16| {
                served.routes >= routes_version
                    && !served.missing_ports.contains(&(Protocol::Tcp, *port))
            };
            if !kept_ports.keys().any(is_served) {
                reports_rx.changed().await.ok()?;
                continue;
            }
            sleep(HANDOVER_OVERLAP).await;
            kept_ports.retain(|port, _| !is_served(port));
            self.predecessor_tx
                .send_replace(PreviousProxy::Running(kept_ports.clone()));
        }
        Some(())
    }

    fn detach_bpf_programs(&self) -> Result<(), Problem> {
        #[cfg(target_os = "linux")]
        if self.kind != DataPlaneKind::Kernel || !crate::kernel::can_detach_programs() {
            crate::kernel::try_detach_bpf_programs(self.gossip_port)?;
            crate::kernel::leftover_programs_warning(self.gossip_port).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    fn stop_leftover_haproxy(&self) {
        // With no data plane configured, leave HAProxy running, as `haproxy-api` may control it.
        if let Some(bind) = self.bind {
            let is_used = self.kind == DataPlaneKind::Haproxy;
            tokio::task::block_in_place(|| {
                leftover_haproxy::stop_leftover_processes(&self.haproxy, is_used, bind);
            });
        }
    }
}
