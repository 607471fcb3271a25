//! The arguments that the `plane` module passes to classic or runtime mode when it brings HAProxy
//! up to date.

use std::{net::IpAddr, sync::Arc};

use super::{HaproxyStatus, counters::HaproxyCounters, process::HaproxyProcess};
use proxy::plane::ServedRoutes;

/// State of HAProxy that a mode works on.
#[derive(Debug)]
pub(super) struct HaproxyContext {
    pub(super) process: HaproxyProcess,
    pub(super) bind: IpAddr,
    pub(super) has_syslog: bool,
    pub(super) status: HaproxyStatus,
    pub(super) served: ServedRoutes,
    pub(super) counters: Arc<HaproxyCounters>,
}

/// Scope of a reconciliation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReconcileScope {
    /// Apply a changed view.
    Change,
    /// Check and repair HAProxy's whole state.
    Whole,
}
