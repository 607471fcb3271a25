//! State of this host's Compose containers, for projects that span several hosts. A host's
//! *placement* is the set of a project's services that are assigned to it.

use std::collections::{BTreeMap, BTreeSet};

/// This host's Compose containers that may need an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalProjects {
    /// Running containers that this host's placement (its assigned services) does not cover, by
    /// `PROJECT/SERVICE`.
    pub uncovered: BTreeMap<String, UnplacedContainer>,
    /// Services for which a stand-in (the local placeholder for a remote service) may still be
    /// waiting, by `PROJECT/SERVICE`. Each maps to all known services of its project.
    pub pending: BTreeMap<String, BTreeSet<String>>,
    /// The services in `pending` whose stand-in has never been healthy, so that Compose does not
    /// start their dependents.
    pub blocking: BTreeSet<String>,
    /// Services with a running stand-in, by `PROJECT/SERVICE`.
    pub stand_ins: BTreeSet<String>,
    /// Services that a running container calls, but whose stand-in (the local placeholder container
    /// that forwards those calls) is stopped or missing.
    pub absent_stand_ins: BTreeSet<String>,
    /// Services with the label `SidecarDirect` and a running caller, each with the short IDs of its
    /// running containers.
    pub direct: BTreeMap<String, Vec<String>>,
}

/// A running container that this host's placement does not cover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnplacedContainer {
    /// The container's name.
    pub container: String,
    /// Whether the container may store data.
    pub has_data: bool,
    /// How the container's service relates to the placement.
    pub coverage: PlacementStatus,
}

/// How a running container's service relates to the services assigned to this host (its placement).
/// Except for `Tool`, the container was started without the override file of `sidecar compose`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementStatus {
    /// The service is placed on this host.
    PlacedHere,
    /// The service is placed on other hosts.
    PlacedElsewhere,
    /// The placement does not know the service, or only other containers show that a placement
    /// exists.
    Unknown,
    /// The service is in a Compose profile, and meant for `docker compose run`.
    Tool,
    /// The project used to have a placement, which may have been removed on purpose.
    FormerPlacement,
}
