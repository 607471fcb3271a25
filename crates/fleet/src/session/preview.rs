//! The project as it will be, before any of its files is in place.
//!
//! Compose reads it in the view of a scratch directory. The result becomes one file, whose mounts lead to the host's own paths and
//! whose builds lead to the sent files. So containers can be compared with it, and images built from it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use compose::{
    files::{
        Directory, Mount,
        scratch::{FILES, VIEW},
    },
    programs::{Files, OverrideFile},
    project::{Project, sections::unescaped},
};
use problem::{Error, Problem};
use serde_json::Value;

/// Replaces a project that was read in the view `directory`, and its files. Returns its mounts.
pub(super) fn substitute(
    scratch: &Path,
    directory: &Directory,
    project: &mut Project,
    files: &mut Files,
    target: &mut OverrideFile,
) -> Result<Vec<Mount>, Error> {
    let escaped = |path: &Path| path.display().to_string().replace('$', "$$");
    let prefixes = Prefixes {
        view: escaped(&scratch.join(VIEW)),
        root: escaped(&directory.root),
        files: escaped(&scratch.join(FILES)),
    };
    let mut document: Value = host::json::decode(&project.document).unwrap_or_default();
    prefixes.rewrite(&mut document);
    let document = document.to_string();

    let mounts = project.mounts_in(directory);
    let viewed = std::mem::replace(project, Project::parse(&document).map_err(Error::msg)?);
    for (service, viewed) in project
        .services
        .values_mut()
        .zip(viewed.services.into_values())
    {
        // These follow from files that only the view has.
        for (mount, viewed) in service.volumes.iter_mut().zip(&viewed.volumes) {
            mount.role = viewed.role;
            mount.is_source = viewed.is_source;
        }
        service.labels = viewed.labels;
        service.added_labels = viewed.added_labels;
    }

    // Compose looks for `.env` beside the file. That directory may be a link out of the view.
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
    target.path = file.with_extension("yaml");
    files.of_user = vec![file];
    Ok(mounts)
}

/// Paths as Compose prints them.
struct Prefixes {
    view: String,
    /// The project's directory in the view.
    root: String,
    files: String,
}

impl Prefixes {
    /// The files of secrets stay in the view, where a build finds the new ones.
    fn rewrite(&self, document: &mut Value) {
        for (_, service) in document["services"].as_object_mut().into_iter().flatten() {
            if let Some(build) = service.get_mut("build") {
                replace_in(build, &self.root, &self.files);
            }
            replace_in(service, &self.view, "");
        }
        if let Some(volumes) = document.get_mut("volumes") {
            replace_in(volumes, &self.view, "");
        }
    }
}

/// Fails for a build that would use what the host happens to have beside the project. The project was read in the view `directory`.
pub(super) fn check_contexts(
    scratch: &Path,
    directory: &Directory,
    project: &Project,
) -> Result<(), Error> {
    for (name, service) in &project.services {
        let context = service
            .build
            .as_ref()
            .and_then(|build| build.context.as_deref());
        let context = PathBuf::from(unescaped(context.unwrap_or_default()));
        if context.starts_with(scratch) && !context.starts_with(&directory.root) {
            let problem = Problem::failed("files", format!("the files for the build of {name} are not sent"))
                .because("its context is outside the directory of sidecar.yaml")
                .fix("move sidecar.yaml to a directory above both, and name the Compose file under `files`; or add --no-build");
            return Err(problem.into());
        }
    }
    Ok(())
}

fn replace_in(value: &mut Value, old: &str, new: &str) {
    match value {
        Value::String(text) => *text = text.replace(old, new),
        Value::Array(items) => items.iter_mut().for_each(|item| replace_in(item, old, new)),
        Value::Object(keys) => keys
            .values_mut()
            .for_each(|item| replace_in(item, old, new)),
        _ => {}
    }
}
