//! Previews the project as it will be after the upload, before any of its files is installed.
//!
//! Compose reads the project in the *view*: a symlink mirror of the host's file system, with the
//! new files, inside a scratch directory. The result is written as one Compose file. Its mounts
//! point to the host's real paths, so existing containers can be compared with it. Its builds point
//! to the uploaded files, so images can be built from it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use compose::{
    compose_cli::OverrideFile,
    files::{
        MountInProjectDirectory, ProjectDirectory,
        scratch::{FILES_SUBDIRECTORY, MIRROR_SUBDIRECTORY},
    },
    preparation::ProjectSource,
    project::{Project, sections::unescape_dollars},
};
use problem::{Error, Problem};
use serde_json::Value;

/// Replaces the project and Compose files in `source` with the preview, and returns the project's
/// mounts. `directory` is the mirrored project directory in which `source` was read.
pub(super) fn replace_with_preview(
    scratch: &Path,
    directory: &ProjectDirectory,
    source: &mut ProjectSource,
) -> Result<Vec<MountInProjectDirectory>, Error> {
    let (project, files) = (&mut source.project, &mut source.files);
    let mut document: Value = sys::json::decode(&project.document).unwrap_or_default();
    rewrite_mirror_paths(&mut document, scratch, &directory.root);
    let document = document.to_string();

    let mounts = project.project_mount_paths(directory);
    let viewed = std::mem::replace(project, Project::parse(&document).map_err(Error::msg)?);
    project.has_explicit_name = viewed.has_explicit_name;
    project.confidential_values = viewed.confidential_values;
    for (service, viewed) in project
        .services
        .values_mut()
        .zip(viewed.services.into_values())
    {
        // Copy the mount roles and labels from the project as read in the view (the mirror with the
        // uploaded files). They depend on files that are not installed yet.
        for (mount, viewed) in service.volumes.iter_mut().zip(&viewed.volumes) {
            mount.role = viewed.role;
            mount.is_source = viewed.is_source;
        }
        service.labels = viewed.labels;
        service.added_labels = viewed.added_labels;
    }

    // Write the preview next to the user's Compose file, because Compose looks for `.env` there. If
    // that directory is a symlink that leaves the scratch directory, use the mirrored project root
    // instead.
    let beside = Path::new(".")
        .join(&files.directory)
        .canonicalize()
        .ok()
        .filter(|beside| beside.starts_with(scratch));
    let file = beside
        .unwrap_or_else(|| directory.root.clone())
        .join(".sidecar-preview.json");
    fs::write(&file, document)
        .map_err(|error| Error::msg(format!("cannot write {}: {error}", file.display())))?;
    // The scratch directory is private, so the preview may hold secrets.
    source.target = OverrideFile::new(file.with_extension("yaml"), source.target.previous.take());
    files.user_files = vec![file];
    Ok(mounts)
}

/// Rewrites the paths in a Compose document that point into the scratch directory's mirror of the
/// host's file system. Build paths are redirected to the uploaded files, and other paths to the
/// host's real paths. `root` is the project directory in the mirror. The paths of secrets are left
/// in the mirror, so that a build finds the newly uploaded secrets.
fn rewrite_mirror_paths(document: &mut Value, scratch: &Path, root: &Path) {
    let escaped = |path: &Path| path.display().to_string().replace('$', "$$");
    let view = escaped(&scratch.join(MIRROR_SUBDIRECTORY));
    for (_, service) in document["services"].as_object_mut().into_iter().flatten() {
        if let Some(build) = service.get_mut("build") {
            replace_in_json_strings(
                build,
                &escaped(root),
                &escaped(&scratch.join(FILES_SUBDIRECTORY)),
            );
        }
        drop_changed_label_files(service, &view);
        replace_in_json_strings(service, &view, "");
    }
    if let Some(volumes) = document.get_mut("volumes") {
        replace_in_json_strings(volumes, &view, "");
    }
}

/// Removes a service's `label_file` if the upload changes one of its files. Compose 5 keeps that key
/// in its output, and would add the labels of the host's old copy to the new ones in `labels`.
/// The key stays for unchanged files, because it is part of the config hash.
fn drop_changed_label_files(service: &mut Value, view: &str) {
    let is_changed = |in_view: &str| {
        let read = |path: &str| fs::read(unescape_dollars(path)).ok();
        read(in_view) != read(&in_view.replace(view, ""))
    };
    let files = service.get("label_file").and_then(Value::as_array);
    if files
        .into_iter()
        .flatten()
        .any(|file| file.as_str().is_some_and(is_changed))
        && let Some(settings) = service.as_object_mut()
    {
        settings.remove("label_file");
    }
}

/// Fails if a build context lies outside the project, where it would use whatever files the host
/// happens to have. `directory` is the mirrored project directory in which `project` was read.
pub(super) fn check_build_contexts(
    scratch: &Path,
    directory: &ProjectDirectory,
    project: &Project,
) -> Result<(), Error> {
    for (name, service) in &project.services {
        let context = service.build_context();
        let context = PathBuf::from(unescape_dollars(context.unwrap_or_default()));
        if context.starts_with(scratch) && !context.starts_with(&directory.root) {
            let problem = Problem::failed(
                "files",
                format!("cannot upload the build context of {name}"),
            )
            .with_cause("it is outside the directory of sidecar.yaml")
            .with_remedy(
                "move sidecar.yaml to a directory that contains both the context and the Compose \
                 file, and list that file under `files`",
            );
            return Err(problem.into());
        }
    }
    Ok(())
}

fn replace_in_json_strings(value: &mut Value, old: &str, new: &str) {
    match value {
        Value::String(text) => *text = text.replace(old, new),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| replace_in_json_strings(item, old, new)),
        Value::Object(keys) => keys
            .values_mut()
            .for_each(|item| replace_in_json_strings(item, old, new)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn label_file_stays_only_if_the_host_has_the_sent_content() {
        let directory = tempfile::tempdir().unwrap();
        let (on_host, scratch) = (directory.path().join("labels"), directory.path().join("up"));
        let sent = scratch
            .join(MIRROR_SUBDIRECTORY)
            .join(on_host.strip_prefix("/").unwrap());
        fs::create_dir_all(sent.parent().unwrap()).unwrap();
        fs::write(&sent, "team=shop").unwrap();
        for (old, expected) in [
            (None, json!({})),
            (Some("team=shop\npublic=true"), json!({})),
            (Some("team=shop"), json!({ "label_file": [&on_host] })),
        ] {
            if let Some(text) = old {
                fs::write(&on_host, text).unwrap();
            }
            let mut document = json!({ "services": { "web": { "label_file": [&sent] } } });
            rewrite_mirror_paths(&mut document, &scratch, sent.parent().unwrap());
            assert_eq!(document["services"]["web"], expected, "{old:?}");
        }
    }
}
