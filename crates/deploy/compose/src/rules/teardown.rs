//! Decides which volumes `sidecar down --volumes` deletes.
//!
//! Compose's project label proves nothing by itself, since a volume keeps it when it becomes
//! external. A named volume is deleted only if a Compose file declares it as the project's own, and
//! no other version of that file calls it external.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The top-level `volumes` of one version of a project. This type is part of the SSH protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDeclarations {
    /// The declared volumes, by their keys in the Compose file.
    pub volumes: BTreeMap<String, VolumeDeclaration>,
    /// Whether one of the Compose files could not be parsed. That file may declare more external
    /// volumes.
    pub is_incomplete: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDeclaration {
    pub name: VolumeName,
    pub is_external: bool,
}

/// The `name` of a declared volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeName {
    /// The Compose file sets no name, so Compose derives one from the project name and the volume's
    /// key.
    #[default]
    Derived,
    Fixed(String),
    /// The name contains a variable whose value is not available here.
    Unknown,
}

/// A Docker volume, which may belong to any project.
#[derive(Debug, Clone, Copy, Default)]
pub struct VolumeFacts<'a> {
    pub name: &'a str,
    /// The project named in the volume's Compose label.
    pub owner: Option<&'a str>,
    /// Whether the volume is an anonymous volume of one of the project's containers.
    pub is_own_anonymous: bool,
    /// A container that uses the volume and is not being removed.
    pub other_user: Option<&'a str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeTeardownAction<'a> {
    Delete,
    /// The volume has nothing to do with the project.
    Unrelated,
    Keep(VolumeKeepReason<'a>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeKeepReason<'a> {
    External,
    /// The volume may be external: a Compose file declares an external volume whose name is
    /// unknown, or a file could not be parsed.
    MaybeExternal,
    Undeclared,
    UsedBy(&'a str),
}

/// Decides whether to delete a volume. `files` holds the volume declarations of the checkout's
/// Compose files and of the deployed ones, as far as they are readable.
pub fn decide_volume_deletion<'a>(
    project: &str,
    volume: VolumeFacts<'a>,
    files: &[VolumeDeclarations],
) -> VolumeTeardownAction<'a> {
    let name = volume.name;
    let is_declared = files
        .iter()
        .any(|file| file.declares_own_volume(project, name));
    let is_related = match volume.owner {
        Some(owner) => owner == project,
        // The volume has no project label, for example because it was copied by hand. Treat it as
        // the project's own only if its name has the project's prefix, because a volume with a
        // fixed name may belong to any project.
        None => {
            volume.is_own_anonymous || (is_declared && name.starts_with(&format!("{project}_")))
        }
    };
    if !is_related {
        VolumeTeardownAction::Unrelated
    } else if let Some(reason) = files
        .iter()
        .find_map(|file| file.reason_to_keep(project, volume))
    {
        VolumeTeardownAction::Keep(reason)
    } else if !is_declared && !volume.is_own_anonymous {
        VolumeTeardownAction::Keep(VolumeKeepReason::Undeclared)
    } else if let Some(container) = volume.other_user {
        VolumeTeardownAction::Keep(VolumeKeepReason::UsedBy(container))
    } else {
        VolumeTeardownAction::Delete
    }
}

impl VolumeDeclarations {
    /// Returns the reason, if any, why these declarations forbid deleting `volume`.
    pub fn reason_to_keep(
        &self,
        project: &str,
        volume: VolumeFacts<'_>,
    ) -> Option<VolumeKeepReason<'static>> {
        let mut has_unknown_name = false;
        for (key, declared) in self
            .volumes
            .iter()
            .filter(|(_, declared)| declared.is_external)
        {
            // If a volume's declaration was changed to `external`, also keep the volume that
            // Compose created earlier for that declaration. Compose keeps it too.
            if declared.resolves_to_name(project, key, volume.name)
                || volume.name == format!("{project}_{key}")
            {
                return Some(VolumeKeepReason::External);
            }
            has_unknown_name |= declared.name == VolumeName::Unknown;
        }
        let may_be_meant = self.is_incomplete
            || (has_unknown_name && !self.declares_own_volume(project, volume.name));
        (may_be_meant && !volume.is_own_anonymous).then_some(VolumeKeepReason::MaybeExternal)
    }

    fn declares_own_volume(&self, project: &str, name: &str) -> bool {
        self.volumes.iter().any(|(key, declared)| {
            !declared.is_external && declared.resolves_to_name(project, key, name)
        })
    }
}

impl VolumeDeclaration {
    fn resolves_to_name(&self, project: &str, key: &str, name: &str) -> bool {
        match &self.name {
            VolumeName::Fixed(fixed) => name == fixed,
            VolumeName::Derived if self.is_external => name == key,
            VolumeName::Derived => name == format!("{project}_{key}"),
            VolumeName::Unknown => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{VolumeKeepReason::*, VolumeTeardownAction::*, *};

    fn file(key: &str, name: VolumeName, is_external: bool) -> VolumeDeclarations {
        VolumeDeclarations {
            volumes: [(key.to_owned(), VolumeDeclaration { name, is_external })].into(),
            is_incomplete: false,
        }
    }

    #[test]
    fn volume_is_deleted_only_with_proof_that_the_project_owns_it() {
        let own = || file("rows", VolumeName::Derived, false);
        let other = || file("cache", VolumeName::Derived, false);
        let marked = || file("rows", VolumeName::Derived, true);
        let backup = || file("old", VolumeName::Fixed("shop_rows".into()), true);
        let variable = || file("old", VolumeName::Unknown, true);
        let broken = || VolumeDeclarations {
            is_incomplete: true,
            ..VolumeDeclarations::default()
        };
        let mut own_and_variable = own();
        own_and_variable.volumes.extend(variable().volumes);

        let copied = VolumeFacts {
            name: "shop_rows",
            ..VolumeFacts::default()
        };
        let labelled = VolumeFacts {
            owner: Some("shop"),
            ..copied
        };
        let foreign = VolumeFacts {
            owner: Some("blog"),
            ..copied
        };
        let shared = VolumeFacts {
            other_user: Some("backup"),
            ..labelled
        };
        let anonymous = VolumeFacts {
            name: "0f0f",
            is_own_anonymous: true,
            ..copied
        };
        for (volume, mut files, expected) in [
            (labelled, vec![own(), own()], Delete),
            (labelled, vec![own(), other()], Delete),
            (labelled, vec![own()], Delete),
            (labelled, vec![own_and_variable], Delete),
            (labelled, vec![], Keep(Undeclared)),
            (labelled, vec![other(), other()], Keep(Undeclared)),
            (labelled, vec![marked()], Keep(External)),
            (labelled, vec![own(), marked()], Keep(External)),
            (labelled, vec![own(), backup()], Keep(External)),
            (labelled, vec![own(), variable()], Keep(MaybeExternal)),
            (labelled, vec![own(), broken()], Keep(MaybeExternal)),
            (copied, vec![own()], Delete),
            (copied, vec![], Unrelated),
            (foreign, vec![own()], Unrelated),
            (shared, vec![own()], Keep(UsedBy("backup"))),
            (shared, vec![], Keep(Undeclared)),
            (anonymous, vec![variable()], Delete),
            (anonymous, vec![], Delete),
        ] {
            assert_eq!(
                decide_volume_deletion("shop", volume, &files),
                expected,
                "{volume:?} {files:?}"
            );
            files.reverse();
            assert_eq!(
                decide_volume_deletion("shop", volume, &files),
                expected,
                "{volume:?} {files:?}"
            );
        }
    }
}
