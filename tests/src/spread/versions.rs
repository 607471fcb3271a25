//! The Compose and the image store of a seed. Any six consecutive seeds have all combinations.

use std::path::PathBuf;

use crate::{compose, daemon::newest_programs};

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
    pub(super) name: &'static str,
    /// Whether its Compose has all kinds of hooks.
    pub(super) has_hooks: bool,
    pub(super) compose: PathBuf,
    pub(super) buildx: PathBuf,
}

impl Plugins {
    pub(super) fn of(seed: u64) -> Self {
        let (name, compose) = match seed % 3 {
            1 => ("stable", compose::stable_compose()),
            2 => ("newest", compose::newest_compose()),
            _ => (
                "packaged",
                compose::plugin_directory().join("docker-compose"),
            ),
        };
        Self {
            name,
            has_hooks: seed % 3 == 2,
            compose,
            buildx: newest_programs().join("docker-buildx"),
        }
    }
}
