//! Kernel data plane: the kernel leads connections to services in tcp mode, and datagrams, to their endpoints, so that
//! no process copies a byte of them.
//!
//! When a program on this host connects to a service, the BPF programs of `program.c` replace the address by that of an
//! instance. From then on the connection is a direct one, without any cost per packet.
//!
//! - `driver`: the data plane; `attachment`: loads the programs, and pins them so that they outlive the agent;
//! - `balancer`: from routes to `tables`, the maps; with `eligibility` and `round_robin`, which are pure;
//! - `departures`, `host_test` and `closing`: find dead endpoints and close their connections;
//! - `masquerade`: source address of connections from networks behind this host;
//! - `old_rules` and `conntrack`: removal of the rules of versions that used nf_tables.
//!
//! The built-in proxy has every route as well. It answers clients that the programs do not see or leave alone, and all
//! clients where the programs cannot be attached. The next agent reads the maps and changes only the differences.
//!
//! Sources: `linux/bpf.h`, `linux/inet_diag.h`; Cilium's `bpf_sock.c`.

#[cfg(target_os = "linux")]
mod attachment;
#[cfg(target_os = "linux")]
mod balancer;
#[cfg(target_os = "linux")]
mod closing;
#[cfg(target_os = "linux")]
mod conntrack;
#[cfg(target_os = "linux")]
mod departures;
#[cfg(target_os = "linux")]
mod driver;
#[cfg(target_os = "linux")]
mod eligibility;
#[cfg(target_os = "linux")]
mod error;
#[cfg(target_os = "linux")]
mod host_test;
#[cfg(target_os = "linux")]
mod masquerade;
#[cfg(target_os = "linux")]
mod old_rules;
#[cfg(target_os = "linux")]
mod round_robin;
#[cfg(target_os = "linux")]
mod sock_diag;
mod status;
#[cfg(target_os = "linux")]
mod tables;

use std::{net::IpAddr, path::PathBuf};

#[cfg(target_os = "linux")]
use {
    crate::builtin::PlaneStatus,
    routes::{Routes, View},
    std::{sync::Arc, time::Duration},
    tokio::sync::watch,
    tokio_util::sync::CancellationToken,
};

pub use self::status::{KernelEndpoint, KernelPort, KernelState, KernelStatus, Mechanism};
#[cfg(target_os = "linux")]
pub use self::{
    attachment::{can_detach, check_requirements, detach, detach as retire},
    balancer::Balancer,
    driver::KernelPlane,
    error::KernelError,
    old_rules::OldRules,
    sock_diag::close_listener,
};

#[cfg(target_os = "linux")]
/// Inputs of the driver.
#[derive(Debug)]
pub struct Inputs {
    /// Catalog and all routes. The rules of an earlier agent stay in force until routing begins.
    pub views_rx: watch::Receiver<Arc<View>>,
    /// Routes for the built-in proxy.
    pub builtin_routes_tx: watch::Sender<Arc<Routes>>,
    /// Status of the built-in proxy.
    pub builtin_status_rx: watch::Receiver<Arc<PlaneStatus>>,
    /// Cancelled before `shutdown` when this host leaves the cluster. Rules and programs are
    /// then removed as well.
    pub leaving: CancellationToken,
    /// Stops the driver.
    pub shutdown: CancellationToken,
}

/// Static settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Address of the services.
    pub bind: IpAddr,
    /// Gossip port of the agent. It distinguishes agents in one network namespace.
    pub gossip_port: u16,
    /// Ports that are never translated.
    pub reserved_ports: Vec<u16>,
    /// Control group of the clients; by default all programs of this machine.
    pub control_group: Option<PathBuf>,
}

/// Applies the newest routes to the kernel until `shutdown`.
#[cfg(target_os = "linux")]
pub async fn run(
    settings: Settings,
    mut inputs: Inputs,
    status_tx: watch::Sender<Arc<KernelStatus>>,
) {
    let mut plane = KernelPlane::new(settings);
    let mut checks = tokio::time::interval(Duration::from_secs(1));
    inputs.views_rx.mark_changed();
    loop {
        tokio::select! {
            biased;
            () = inputs.shutdown.cancelled() => break,
            // Further changes announce the departure of this host and are no reason to close connections.
            () = inputs.leaving.cancelled() => break,
            _ = checks.tick() => { plane.check().await; }
            Ok(()) = inputs.views_rx.changed() => {
                let view = inputs.views_rx.borrow_and_update().clone();
                if view.is_routing {
                    plane.apply(&view).await;
                    inputs.builtin_routes_tx.send_replace(view.routes.clone());
                }
            }
        }
        crate::send_if_changed(&status_tx, plane.status());
    }
    inputs.shutdown.cancelled().await;
    plane.end(inputs.leaving.is_cancelled());
}
