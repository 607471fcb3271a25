//! The arguments that the `plane` module passes to classic or runtime mode when it brings HAProxy
//! up to date.

use std::{net::IpAddr, sync::Arc};

use super::{HaproxyStatus, counters::HaproxyCounterReader, process::HaproxyProcess};
use proxy::plane::ServedRoutes;

/// The HAProxy process handle, status and counters, which both classic and runtime mode use.
#[derive(Debug)]
pub(super) struct ManagedHaproxy {
    pub(super) process: HaproxyProcess,
    pub(super) bind: IpAddr,
    pub(super) has_syslog: bool,
    pub(super) status: HaproxyStatus,
    pub(super) served: ServedRoutes,
    pub(super) counters: Arc<HaproxyCounterReader>,
}

/// Whether to apply only a change to HAProxy, or to check its whole state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReconcileScope {
    /// Apply a change of the routes or the catalog.
    Change,
    /// Check and repair HAProxy's whole state.
    Whole,
}
