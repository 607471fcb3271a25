//! The status types of each kind of data plane. They are used only for display, and the data planes
//! re-export them.

pub(crate) mod builtin;
pub mod companion;
pub mod envoy;
pub mod haproxy;
pub mod instance_fault;
pub mod kernel;
pub(crate) mod port_statuses;

use std::sync::Arc;

use problem::Problem;

use crate::traffic::Traffic;

/// Status of one kind of data plane.
#[derive(Debug, Clone)]
pub enum PlaneSpecificStatus {
    /// Status of the built-in proxy.
    Builtin(Arc<builtin::BuiltinProxyStatus>),
    /// Status of the kernel (BPF) data plane.
    Kernel(Arc<kernel::KernelStatus>),
    /// Status of the HAProxy data plane.
    Haproxy(Arc<haproxy::HaproxyStatus>),
    /// Status of the xDS server that configures Envoy.
    Envoy(Arc<envoy::EnvoyStatus>),
    /// The agent has no data plane of its own. Holds the status of its companion, if it knows one.
    Companion(Option<Arc<companion::CompanionStatus>>),
}

impl PlaneSpecificStatus {
    /// Returns the problems that the control loop cannot fix by retrying.
    pub fn problems(&self) -> Vec<Problem> {
        match self {
            Self::Builtin(status) => status.problems(),
            Self::Kernel(status) => status.problems(),
            Self::Envoy(status) => status.problems(),
            Self::Companion(Some(status)) => status.problems.clone(),
            Self::Haproxy(_) | Self::Companion(None) => Vec::new(),
        }
    }

    /// Returns the data plane's requests to confirm the ports of other hosts.
    pub(super) fn confirmation_requests(&self) -> Option<&catalog::ConfirmationRequests> {
        match self {
            Self::Builtin(status) => Some(&status.confirmation_requests),
            _ => None,
        }
    }

    /// Adds the traffic counters in this status to `traffic`. HAProxy and Envoy report theirs
    /// through [counters](super::PlaneCounters) instead.
    pub(super) fn add_to_traffic(&self, traffic: &mut Traffic) {
        match self {
            Self::Builtin(status) => status.add_to_traffic(traffic),
            Self::Kernel(status) => status.add_to_traffic(traffic),
            Self::Haproxy(_) | Self::Envoy(_) | Self::Companion(_) => {}
        }
    }
}
