//! State of this host's Compose containers, for projects that span several hosts. A host's
//! *placement* is the set of a project's services that are assigned to it.

use std::collections::{BTreeMap, BTreeSet};

/// This host's Compose containers that may need an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ComposeIssues {
    /// Running containers that were not started as part of the services assigned to this host,
    /// keyed by `PROJECT/SERVICE`.
    pub uncovered: BTreeMap<String, UnmanagedContainer>,
    /// Services whose stand-in may still be waiting for the real service to become available, as
    /// `PROJECT/SERVICE`. Each maps to all known services of its project.
    pub pending: BTreeMap<String, BTreeSet<String>>,
    /// The services in `pending` whose stand-in has never been healthy, while their project has
    /// containers here. Compose does not start those that depend on them.
    pub blocking: BTreeSet<String>,
    /// Services with a running stand-in, by `PROJECT/SERVICE`.
    pub stand_ins: BTreeSet<String>,
    /// Services that a running container calls, but whose stand-in (the local placeholder container
    /// that forwards those calls) is stopped or missing.
    pub absent_stand_ins: BTreeSet<String>,
    /// Services that have the label `SidecarDirect` and are called by a running container. Each
    /// maps to the short IDs of the service's running containers.
    pub direct: BTreeMap<String, Vec<String>>,
}

/// A running Compose container that was not started as one of the services that `sidecar compose`
/// assigned to this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnmanagedContainer {
    /// The container's name.
    pub container: String,
    /// Whether the container may store data.
    pub has_data: bool,
    /// Whether the container's service is assigned to this host, to another one, or to none.
    pub placement_status: ServiceHostAssignment,
}

/// Whether a running container's service is assigned to this host, to another host, or to none. In
/// all variants but `Tool`, the container was started without the override file that `sidecar
/// compose` generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceHostAssignment {
    /// The service is assigned to this host.
    PlacedHere,
    /// The service is assigned to other hosts.
    PlacedElsewhere,
    /// It is not known where the service should run. This covers two cases:
    /// - The project has services assigned to this host, but this service is not known to be
    ///   assigned to any host.
    /// - No assignment is stored, although other containers of the project were started with one.
    Unknown,
    /// The service belongs to a Compose profile, and is meant for one-off use with `docker compose
    /// run`.
    Tool,
    /// The project used to have services assigned to this host, but no longer does. The assignment
    /// may have been removed on purpose.
    FormerPlacement,
}
