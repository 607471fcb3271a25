//! Facts about the containers that Compose runs on this host, for projects that are spread over hosts.

use std::collections::{BTreeMap, BTreeSet};

/// The containers of this host that may need an operator.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalProjects {
    /// Running containers that this host's choice of services does not cover, by `PROJECT/SERVICE`.
    pub uncovered: BTreeMap<String, Uncovered>,
    /// Services for which a stand-in may still wait, by `PROJECT/SERVICE`, each with all known services of its project.
    pub awaited: BTreeMap<String, BTreeSet<String>>,
    /// Those of them whose stand-in has never been healthy, so that Compose does not start their dependents.
    pub blocking: BTreeSet<String>,
    /// Services with a running stand-in, by `PROJECT/SERVICE`.
    pub stand_ins: BTreeSet<String>,
    /// Services with a running caller, whose stand-in for such callers is stopped or missing.
    pub absent_stand_ins: BTreeSet<String>,
    /// Services with the label `SidecarDirect` and a running caller, each with the short IDs of its running containers.
    pub direct: BTreeMap<String, Vec<String>>,
}

/// A container that this host's choice does not cover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uncovered {
    /// Its name.
    pub container: String,
    /// Whether it may store data.
    pub has_data: bool,
    /// The place of its service in the choice.
    pub coverage: Coverage,
}

/// The place of a service in a host's choice. Except for a tool, its container was started without the override file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// It is meant to run here.
    Chosen,
    /// It is meant for other hosts.
    LeftOut,
    /// The choice does not know it, or only other containers show that there is a choice.
    Unknown,
    /// It is in a profile, and meant for `docker compose run`.
    Tool,
    /// The project had a choice earlier, which may have been ended on purpose.
    FormerChoice,
}
