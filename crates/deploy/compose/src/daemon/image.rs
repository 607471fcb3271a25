//! Creates the images of stand-in and forwarder containers from the running sidecar binary.
//!
//! The override file deliberately has no `build` section for the stand-in image. With one, `docker
//! compose up --pull always` would work, but `build --no-cache` would recreate all stand-ins while
//! their callers use them.

use std::{collections::BTreeSet, fs, io, time::SystemTime};

use docker::{DaemonError, DockerClient, with_timeout};
use problem::Error;

use crate::{
    compose_cli::process::{COMMAND_TIMEOUT, CommandLine, run_capturing_stdout},
    errors::{command_error, describe_daemon_error},
};

/// The image of new stand-ins. It is in no registry, so Compose fails after `up --pull always` or
/// an image prune. Compose's error quotes only the image name, so the name itself tells the user
/// what to do.
///
/// A new image under an existing name would make Compose recreate the stand-ins. So an upgrade
/// keeps the image, and a binary with new behaviour needs a new name. Version 0.4.0 uses
/// `sidecar-stand-in:1`, and 0.5.0 uses this name without the final number.
pub const STAND_IN_IMAGE: &str = "sidecar-stand-in-never-pull:made-by-sidecar-compose-2";
/// The image of forwarder containers. It is separate from the stand-in image, which may contain an
/// older binary without the forwarder command.
pub(crate) const FORWARDER_IMAGE: &str = "sidecar-forwarder:1";
/// Path of the sidecar binary in the stand-in and forwarder images.
pub(crate) const BINARY_PATH_IN_IMAGE: &str = "/sidecar";

/// Creates the stand-in image, unless it exists.
pub async fn ensure_stand_in_image(docker: &DockerClient) -> Result<(), Error> {
    ensure_sidecar_image(docker, STAND_IN_IMAGE).await
}

/// Creates an image with this name from the running sidecar binary, unless the image exists.
///
/// Docker syncs a tag to disk, but not the image's files, so a power failure could leave a tagged
/// but damaged image. The image therefore gets its name only after its files are synced.
pub(crate) async fn ensure_sidecar_image(docker: &DockerClient, name: &str) -> Result<(), Error> {
    if docker.inspect_image(name).await.is_ok() {
        return Ok(());
    }
    let fail = |cause: String| command_error(&format!("cannot create the image {name}"), &cause);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let draft = format!("{name}-unfinished-{}", now.as_nanos());
    let archive = build_image_archive(&draft).map_err(|error| fail(error.to_string()))?;
    let import = docker.import_image(&draft, "ENV LD_LIBRARY_PATH=/lib", archive);
    with_timeout(COMMAND_TIMEOUT, import)
        .await
        .map_err(|error| fail(describe_daemon_error(&error)))?;
    // Sync all file systems, because only root could find out which ones Docker uses. Syncing an
    // unrelated one may hang, so use a child process and ignore failure.
    let _ = run_capturing_stdout(&CommandLine::new(&["sync"]), &[]).await;
    with_timeout(COMMAND_TIMEOUT, rename_draft_image(docker, &draft, name))
        .await
        .map_err(|error| fail(describe_daemon_error(&error)))
}

async fn rename_draft_image(
    docker: &DockerClient,
    draft: &str,
    name: &str,
) -> Result<(), DaemonError> {
    // Another project's deploy may have created the image first, and may already run containers
    // from it.
    if docker.inspect_image(name).await.is_err() {
        let (repository, tag) = name.split_once(':').unwrap_or_default();
        docker.tag_image(draft, repository, tag).await?;
    }
    docker.remove_image(draft).await
}

fn build_image_archive(draft: &str) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    // Make the archive unique. Otherwise Docker would reuse the files of an earlier identical
    // image, which a power failure may have truncated.
    append_tar_entry(&mut archive, "draft", draft.as_bytes())?;
    append_tar_entry(
        &mut archive,
        &BINARY_PATH_IN_IMAGE[1..],
        &fs::read("/proc/self/exe")?,
    )?;
    // Include the shared libraries: a binary from `cargo install` is dynamically linked.
    let mappings = fs::read_to_string("/proc/self/maps")?;
    let paths = mappings
        .lines()
        .filter_map(|line| line.split_whitespace().nth(5));
    for path in BTreeSet::from_iter(paths) {
        let Some((_, name)) = path
            .rsplit_once('/')
            .filter(|(_, name)| name.contains(".so."))
        else {
            continue;
        };
        let library = fs::read(path)?;
        append_tar_entry(&mut archive, &format!("lib/{name}"), &library)?;
        if name.starts_with("ld-") {
            append_tar_entry(&mut archive, &format!("lib64/{name}"), &library)?;
        }
    }
    archive.into_inner()
}

/// Appends a root-owned executable file.
fn append_tar_entry(
    archive: &mut tar::Builder<Vec<u8>>,
    path: &str,
    content: &[u8],
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_size(content.len() as u64);
    archive.append_data(&mut header, path, content)
}
