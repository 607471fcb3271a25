//! Changes of instances, as readers of the catalog receive them.

use std::sync::Arc;

use crate::{Service, Status, Timestamp};

/// Material change of an instance, which is more than a refresh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The instance after the change, as snapshots show it.
    pub service: Arc<Service>,
    /// Previous status; [`Status::Unknown`] for an instance never seen.
    pub previous: Status,
    /// The state's `LastChanged` at the change.
    pub time: Timestamp,
    /// Whether this host derived the change from a membership change or from the passing of time, rather than from a
    /// received record. The record's stamp is then not the time of the change.
    pub derived: bool,
}
