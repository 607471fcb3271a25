//! Keeps secrets out of images that `sidecar deploy` builds in a directory uploaded by `sidecar
//! up`. `COPY .` would include the override file, whose labels may have forwarded variables, and
//! `.sidecar-up`, which has all of them until `up` has replaced it with a link.
//!
//! The user's `.dockerignore` is not modified. Instead, each affected build uses a temporary copy
//! of its Dockerfile with its own `.dockerignore`, which takes precedence in BuildKit.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use problem::Problem;
use serde_json::{Value, json};

use super::daemon_client::DaemonClient;
use crate::{
    compose_cli::override_path::temporary_override_name,
    files::{
        ProjectDirectory, STATE_DIRECTORY, ScratchDirectory, prefix_error_with_path, relative_path,
    },
    project::{
        Project,
        contents::resolve_symlinks,
        sections::{Build, WithRawJson, unescape_dollars},
    },
};

/// The temporary files for the builds of one command.
pub(super) struct BuildOverrides {
    /// A Compose file that selects the copied Dockerfiles.
    pub(super) file: PathBuf,
    pub(super) warning: Option<Problem>,
    _scratch: ScratchDirectory,
}

/// Writes the temporary Dockerfiles and the Compose file that selects them. Returns `None` if no
/// build context contains the stored variables, so that nothing has to be excluded.
pub(super) fn write_build_overrides(
    daemon: &DaemonClient,
    project: &Project,
    services: &[&str],
) -> io::Result<Option<BuildOverrides>> {
    let Some(root) = daemon.upload_directory.as_deref().map(resolve_symlinks) else {
        return Ok(None);
    };
    let has_root = |context: &str| {
        context.starts_with('/')
            && root.starts_with(resolve_symlinks(unescape_dollars(context).as_ref()))
    };
    let has_root_as_additional = |build: &Build| {
        build
            .additional_contexts
            .values()
            .filter_map(Value::as_str)
            .any(has_root)
    };
    let mut builds = Vec::from_iter(
        services
            .iter()
            .filter_map(|name| Some((*name, project.services[*name].build.as_ref()?))),
    );
    let is_unprotected = env::var("DOCKER_BUILDKIT").is_ok_and(|value| value == "0")
        || builds
            .iter()
            .any(|(_, build)| has_root_as_additional(build));
    builds.retain(|(_, build)| {
        build.context.as_deref().is_some_and(has_root) || has_root_as_additional(build)
    });
    if builds.is_empty()
        || ProjectDirectory::open(&root)?
            .record
            .all_stored_variables()
            .is_empty()
    {
        return Ok(None);
    }

    let scratch = ScratchDirectory::create(root.join(STATE_DIRECTORY).join("build"))?;
    let mut entries = Vec::new();
    for (name, build) in builds
        .iter()
        .filter(|(_, build)| build.context.as_deref().is_some_and(has_root))
    {
        let settings = copy_dockerfile(
            build,
            &scratch.path.join(format!("{name}.Dockerfile")),
            &daemon.override_file,
        )?;
        entries.push(format!("{name:?}: {{build: !override {settings}}}"));
    }
    let file = scratch.path.join("compose.yaml");
    fs::write(&file, format!("services: {{{}}}", entries.join(", ")))
        .map_err(prefix_error_with_path(&file))?;
    let is_ignored = fs::read_to_string(root.join(".dockerignore"))
        .is_ok_and(|text| text.contains(STATE_DIRECTORY));
    let warning = (is_unprotected && !is_ignored).then(|| {
        Problem::warning(
            "variables",
            "the build can copy the stored variables into the image",
        )
        .with_cause(
            "the legacy builder and `additional_contexts` read only the project's .dockerignore",
        )
        .with_remedy(format!(
            "add {STATE_DIRECTORY} and {} to it",
            temporary_override_name("*")
        ))
    });
    Ok(Some(BuildOverrides {
        file,
        warning,
        _scratch: scratch,
    }))
}

/// Copies the Dockerfile, writes its ignore file, and returns build settings that use the copy.
fn copy_dockerfile(
    build: &WithRawJson<Build>,
    copy: &Path,
    override_file: &Path,
) -> io::Result<Value> {
    let context =
        resolve_symlinks(unescape_dollars(build.context.as_deref().unwrap_or_default()).as_ref());
    let mut original = context.join(unescape_dollars(
        build.dockerfile.as_deref().unwrap_or("Dockerfile"),
    ));
    // Docker also accepts the default name in lower case.
    let lower_case = original.with_file_name("dockerfile");
    if original.ends_with("Dockerfile") && !original.exists() && lower_case.exists() {
        original = lower_case;
    }
    let mut settings = build.whole.as_object().cloned().unwrap_or_default();
    let dockerfile = match settings.remove("dockerfile_inline") {
        Some(Value::String(inline)) => unescape_dollars(&inline).into_bytes(),
        _ => fs::read(&original).map_err(prefix_error_with_path(&original))?,
    };
    fs::write(copy, dockerfile).map_err(prefix_error_with_path(copy))?;

    let ignore_file =
        |dockerfile: &Path| PathBuf::from(format!("{}.dockerignore", dockerfile.display()));
    let mut patterns = match [ignore_file(&original), context.join(".dockerignore")]
        .iter()
        .find(|file| file.exists())
    {
        Some(file) => fs::read(file).map_err(prefix_error_with_path(file))?,
        None => Vec::new(),
    };
    // Exclude the override file too: its labels may contain the variables' values.
    let override_file = resolve_symlinks(&override_file.with_file_name("."))
        .join(override_file.file_name().unwrap_or_default());
    let override_file = relative_path(&context, &override_file).unwrap_or_default();
    patterns.extend(
        format!(
            "\n**/{STATE_DIRECTORY}\n**/{}\n{override_file}\n",
            temporary_override_name("*")
        )
        .bytes(),
    );
    fs::write(ignore_file(copy), patterns).map_err(prefix_error_with_path(copy))?;

    settings.insert(
        "dockerfile".to_owned(),
        json!(copy.display().to_string().replace('$', "$$")),
    );
    Ok(settings.into())
}
