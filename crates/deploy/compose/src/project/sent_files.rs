//! Derives labels and mounts from the files that `sidecar up` uploaded. Every later command in that
//! directory gets the same ones.

use std::path::PathBuf;

use crate::{
    files::{MountInProjectDirectory, ProjectDirectory, relative_path},
    project::{FILES_CHECKSUM_LABEL, Project, sections::unescape_dollars},
};

impl Project {
    pub fn add_labels_from_upload(
        &mut self,
        directory: &ProjectDirectory,
        variable: impl Fn(&str) -> Option<String>,
    ) {
        let manifest = &directory.record.manifest;
        for label in &manifest.labels {
            if let Some(service) = self.services.get_mut(&label.service) {
                for labels in [&mut service.labels, &mut service.added_labels] {
                    labels.insert(label.name.clone(), label.value.as_str().into());
                }
            }
        }
        let mounts = self.project_mount_paths(directory);
        let contents = self.services.iter().map(|(name, service)| {
            // Compose copies these secrets and configs into a new container, but does not detect
            // changes to them.
            let copied = self.secrets_and_configs(service).filter_map(|grant| {
                match grant["environment"].as_str() {
                    Some(name) => variable(name),
                    None => grant["content"].as_str().map(str::to_owned),
                }
            });
            manifest.mounts_fingerprint(name, &mounts) + &copied.collect::<String>()
        });
        let contents: Vec<_> = contents.collect();
        for (service, contents) in self
            .services
            .values_mut()
            .zip(contents)
            .filter(|(_, contents)| !contents.is_empty())
        {
            // Keep the checksum out of `labels`. Stand-ins copy their service's labels, and should
            // not be recreated when its files change.
            let checksum = format!("{:016x}", sys::fnv1a(contents.bytes()));
            service
                .added_labels
                .insert(FILES_CHECKSUM_LABEL.to_owned(), checksum.into());
        }
    }

    /// The paths in the project directory that are mounted into containers.
    pub fn project_mount_paths(
        &self,
        ProjectDirectory { root, record }: &ProjectDirectory,
    ) -> Vec<MountInProjectDirectory> {
        let mut mounts = Vec::new();
        for (name, service) in &self.services {
            let binds = service.volumes.iter().filter(|mount| mount.is_bind());
            let read_only = |source: &str| {
                let source = PathBuf::from(unescape_dollars(source));
                Some(MountInProjectDirectory {
                    service: name.clone(),
                    path: relative_path(root, &source)?,
                    is_missing: !source.exists(),
                    ..MountInProjectDirectory::default()
                })
            };
            mounts.extend(binds.filter_map(|bind| {
                Some(MountInProjectDirectory {
                    is_writable: bind.may_store_service_files()
                        && !bind.is_source
                        && service.stores_data_label_value() != Some(false),
                    may_be_empty: !bind.read_only,
                    ..read_only(&bind.source)?
                })
            }));
            mounts.extend(
                self.secrets_and_configs(service)
                    .filter_map(|grant| read_only(grant["file"].as_str()?)),
            );
        }
        record.manifest.add_resolved_mounts(&mut mounts);
        mounts
    }
}
