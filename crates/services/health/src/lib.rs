//! Health checks for discovered instances.
//!
//! The modules, in the order in which an instance passes through them:
//!
//! - `inventory` merges the events of the discovery sources.
//! - `check` turns an instance's settings into a check plan, using `arguments` and `policy`.
//! - `schedule` decides when the instance's task runs the check.
//! - `probe` runs the check, using `grpc`, `tcp` and `sys::subprocess::command`.
//! - `flap_damping` derives the instance's status from the results.
//! - `checker` drives all of this, and sends changes to the catalog writer.
//!
//! Further modules handle special cases:
//!
//! - `timeout_grace` lets an instance keep its traffic for a while if its checks time out.
//! - `trial` switches the default check to TCP for ports that do not speak HTTP.
//! - `listening` finds out why a container refuses connections.
//! - `nat` finds the address at which a host behind NAT reaches each of its own ports, for checks
//!   and routes.
//! - `named_ports` tests which ports of a project's service are open.
//!
//! This crate does not decide on draining, or on how the cluster uses a status.

mod address_loss;
mod arguments;
mod check;
mod checker;
mod flap_damping;
mod grpc;
mod inventory;
mod listening;
mod named_ports;
mod nat;
mod policy;
mod probe;
mod schedule;
mod status;
mod tcp;
mod timeout_grace;
mod trial;

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    pub use crate::{check::kinds::HEADERS_MAX, timeout_grace::TIMEOUT_GRACE_PERIOD};
}

use std::{net::IpAddr, sync::Arc, time::Duration};

use catalog::{InstanceRecord, LocalHost, Snapshot, Timestamp};
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::probe::Prober;
pub use self::status::{
    CheckResultReport, CheckStatus, CheckStatuses, CheckTotals, FlapDampingStatus,
};
pub use self::{check::fix_diagnostics, checker::initial_check_status};
use discovery::{SourceEvent, SourceName, WebhookUrls};
use net::connector::Dialer;
use sys::subprocess::reaper::ProcessReaper;

/// Update about an instance of this host, for the catalog's writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalInstanceUpdate {
    /// An instance is new, or its record or health status has changed.
    Present {
        /// The instance's record. Its status is the result of the checks, or `Unknown` before the
        /// first result. Its `updated` field is not meaningful.
        record: InstanceRecord,
        /// Whether enough checks have run since discovery to decide the instance's status. One
        /// result is enough unless the user configured more. Until then, the catalog writer keeps
        /// the last status known to the cluster.
        checked: bool,
        /// Whether the instance could serve despite its status, because it is only stopping, paused
        /// or flap-damped. It then gets traffic if it is the last instance of its service.
        can_serve: bool,
        /// The names that stay the same when this instance is replaced, and so identify its
        /// replacement ([`discovery::Instance::stable_names`]).
        container_names: Vec<String>,
    },
    /// An instance's container has crashed. The instance is only shown if its service has no other
    /// instance.
    Crashed {
        /// The instance's record, with the status `Unhealthy`.
        record: InstanceRecord,
        /// Time of the crash, by the Docker daemon's clock.
        ended: Timestamp,
    },
    /// An instance is gone.
    Gone {
        /// The instance's [`InstanceRecord::id`].
        id: String,
    },
    /// A discovery source finished its first complete listing. Records of this host that the
    /// cluster still has, but that were not listed, are left over from a previous run.
    Listed(SourceName),
}

/// Settings of health checks.
#[derive(Debug, Clone)]
pub struct HealthConfig {
    /// This host's advertised address. It is the value of `{{ host }}` in check templates, and the
    /// address at which ports bound to all addresses are checked.
    pub advertise_rx: watch::Receiver<IpAddr>,
    /// The address at which the proxy serves all services. A check should not target it.
    pub bind_ip: IpAddr,
    /// Path of the default check, for instances without a check of their own; Go Sidecar's is
    /// `/version`. Empty means `/`.
    pub default_endpoint: String,
    /// Default interval between checks; 3 s in Go Sidecar. New instances that are not healthy yet
    /// are checked more often. A shorter interval detects failures sooner, at the cost of more
    /// requests.
    pub interval: Duration,
    /// Default timeout of a check, including redirects; 2.999 s in Go Sidecar. A timeout longer
    /// than the interval delays the detection of a hanging instance.
    pub timeout: Duration,
    /// The catalog, which shows how the other instances of each service fare.
    pub catalog_rx: watch::Receiver<Arc<Snapshot>>,
    /// Publishes the status of the checks.
    pub status_tx: watch::Sender<CheckStatuses>,
    /// Publishes the ports that this host reaches at a local address because it is behind NAT
    /// ([`LocalHost::nat_local_addresses`]), and the addresses whose checks fail
    /// ([`LocalHost::failing_targets`]).
    pub host_tx: watch::Sender<LocalHost>,
    /// Publishes the instances' event listeners (webhooks).
    pub listeners_tx: watch::Sender<WebhookUrls>,
    /// Cancelled when the host is about to shut down. All instances then count as stopping.
    pub withdrawal: CancellationToken,
}

/// Checks the instances that arrive on `events_rx`, until `shutdown` or until the receiver of
/// `updates_tx` is closed.
///
/// An instance is announced unchecked as soon as it is discovered, and again whenever its record or
/// its status changes. When this returns, no check or check process is running.
pub async fn run(
    config: HealthConfig,
    dialer: Dialer,
    events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
    updates_tx: mpsc::Sender<LocalInstanceUpdate>,
    shutdown: CancellationToken,
) {
    let orphans = ProcessReaper::default();
    let probe = Prober::new(dialer, orphans.clone());
    let _orphans = AbortOnDropHandle::new(sys::task::spawn(orphans.run(shutdown.clone())));
    checker::run(config, probe, events_rx, updates_tx, shutdown).await;
}

#[cfg(test)]
mod tests {
    use catalog::{Port, Status};
    use discovery::{CheckSpec, Instance};

    use super::*;

    /// An instance of `web` with service port 8080 behind 10.0.0.1:32768.
    pub(super) fn service(id: &str) -> InstanceRecord {
        InstanceRecord {
            id: id.to_owned(),
            name: "web".to_owned(),
            image: "web:1.0".to_owned(),
            created: Timestamp::EPOCH,
            hostname: "node-a".to_owned(),
            ports: Some(vec![Port {
                kind: "tcp".to_owned(),
                port: 32768,
                service_port: 8080,
                ip: "10.0.0.1".to_owned(),
                reachability: catalog::PortReachability::Public,
                claim_state: catalog::ServicePortOwnership::Holding,
            }]),
            updated: Timestamp::EPOCH,
            proxy_mode: "http".to_owned(),
            weight: None,
            locality: None,
            tags: catalog::Tags::default(),
            status: Status::Unknown,
        }
    }

    /// An instance of [`record`] with a check of this kind.
    pub(super) fn instance(id: &str, kind: Option<&str>, args: Option<&str>) -> Instance {
        let check = CheckSpec {
            kind: kind.map(str::to_owned),
            args: args.map(str::to_owned),
            ..CheckSpec::default()
        };
        Instance::new(service(id), check)
    }
}
