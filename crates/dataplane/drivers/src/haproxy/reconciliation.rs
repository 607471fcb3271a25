//! Arguments of a reconciliation, which `plane` passes to either mode.

use std::{net::IpAddr, sync::Arc};

use super::{HaproxyStatus, counters::HaproxyCounters, process::Process};
use proxy::plane::Served;

/// State of HAProxy that a mode works on.
#[derive(Debug)]
pub(super) struct Haproxy {
    pub(super) process: Process,
    pub(super) bind: IpAddr,
    pub(super) has_syslog: bool,
    pub(super) status: HaproxyStatus,
    pub(super) served: Served,
    pub(super) counters: Arc<HaproxyCounters>,
}

/// Scope of a reconciliation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Apply a changed view.
    Change,
    /// Check and repair HAProxy's whole state.
    Whole,
}
