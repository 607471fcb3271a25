//! The Compose and the image store of a seed. Any six consecutive seeds have all combinations.

use std::{env, path::PathBuf};

use crate::{compose, daemon::newest_programs, tools};

/// The image store of the two hosts over which a project is spread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Store {
    Classic,
    Containerd,
}

impl Store {
    pub(super) fn of(seed: u64) -> Self {
        match seed % 2 {
            1 => Self::Classic,
            _ => Self::Containerd,
        }
    }
}

/// Paths of the plugins of `docker`.
pub(super) struct Plugins {
    pub(super) compose: PathBuf,
    pub(super) buildx: PathBuf,
}

impl Plugins {
    pub(super) fn of(seed: u64) -> Self {
        let directory = match (seed % 3, env::var_os("SPREAD_COMPOSE")) {
            (1, _) => compose::stable_plugins(),
            (0, Some(directory)) => directory.into(),
            _ => compose::plugin_directory(),
        };
        Self {
            compose: directory.join("docker-compose"),
            buildx: newest_programs().join("docker-buildx"),
        }
    }

    pub(super) fn compose_version(&self) -> String {
        let program = self.compose.display().to_string();
        let output = tools::run(&["env", &program, "version", "--short"]);
        output.trim().to_owned()
    }
}
