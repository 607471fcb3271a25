//! The images of stand-ins and forwarders, made of this very program.
//!
//! The image has no `build`. Compose would then accept `up --pull always`, but `build --no-cache` would recreate all
//! stand-ins under their callers.

use std::{collections::BTreeSet, fs, io, time::SystemTime};

use docker::{DockerClient, EngineError, within};
use problem::Error;

use crate::{
    errors::{cause_of, program_error},
    programs::process::{CommandLine, TIMEOUT, run},
};

/// The image of new containers. No registry has it, and Compose's error quotes only its name: so that names the remedies, for
/// `up --pull always` and after a prune.
///
/// A new image of an existing name would make Compose recreate the stand-ins. So an upgrade keeps the image, and a program with
/// new behaviour needs another name. That of 0.4.0 is `sidecar-stand-in:1`, and that of 0.5.0 lacks the number.
pub const NAME: &str = "sidecar-stand-in-never-pull:made-by-sidecar-compose-2";
/// The image of forwarders. That of stand-ins may have a program without their command.
pub(crate) const FORWARDER_NAME: &str = "sidecar-forwarder:1";
/// Path of the program in both.
pub(crate) const PROGRAM: &str = "/sidecar";
const TAR_BLOCK_BYTES: usize = 512;

/// Makes the image of stand-ins, unless the engine has it.
pub async fn provide(docker: &DockerClient) -> Result<(), Error> {
    provide_as(docker, NAME).await
}

/// Makes an image with this name, unless the engine has it.
///
/// The engine stores a name durably, but not the files. So the image gets its name only when these are on the disk.
pub(crate) async fn provide_as(docker: &DockerClient, name: &str) -> Result<(), Error> {
    if docker.image(name).await.is_ok() {
        return Ok(());
    }
    let fail = |cause: String| program_error(&format!("cannot create the image {name}"), &cause);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let draft = format!("{name}-unfinished-{}", now.as_nanos());
    let archive = archive(&draft).map_err(|error| fail(error.to_string()))?;
    let import = docker.import(&draft, "ENV LD_LIBRARY_PATH=/lib", archive);
    within(TIMEOUT, import)
        .await
        .map_err(|error| fail(cause_of(&error)))?;
    // Only root could find the engine's file systems. An unrelated one may hang, so this is a process, and may fail.
    let _ = run(&CommandLine::new(&["sync"]), &[]).await;
    within(TIMEOUT, finish(docker, &draft, name))
        .await
        .map_err(|error| fail(cause_of(&error)))
}

async fn finish(docker: &DockerClient, draft: &str, name: &str) -> Result<(), EngineError> {
    // The command of another project may have been faster, and have containers of its image by now.
    if docker.image(name).await.is_err() {
        let (repository, tag) = name.split_once(':').unwrap_or_default();
        docker.tag(draft, repository, tag).await?;
    }
    docker.remove_image(draft).await
}

fn archive(draft: &str) -> io::Result<Vec<u8>> {
    let mut archive = Vec::new();
    // The engine would reuse the files of an equal archive, which a power failure may have truncated.
    append(&mut archive, "draft", draft.as_bytes());
    append(&mut archive, &PROGRAM[1..], &fs::read("/proc/self/exe")?);
    // The program of `cargo install` is not static.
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
        append(&mut archive, &format!("lib/{name}"), &library);
        if name.starts_with("ld-") {
            append(&mut archive, &format!("lib64/{name}"), &library);
        }
    }
    archive.extend([0; 2 * TAR_BLOCK_BYTES]);
    Ok(archive)
}

/// Appends an executable file of root, in the original format of tar.
fn append(archive: &mut Vec<u8>, path: &str, content: &[u8]) {
    // Name, mode, user, group, length and time; then the sum of the header's bytes, in which that field counts as blanks.
    let fields = format!(
        "{path:\0<100.100}{:07o}\0{zero:07}\0{zero:07}\0{:011o}\0{zero:011}\0",
        0o755,
        content.len(),
        zero = 0
    );
    let sum: u32 = fields.bytes().chain([b' '; 8]).map(u32::from).sum();
    for part in [format!("{fields}{sum:06o}\0 ").as_bytes(), content] {
        archive.extend_from_slice(part);
        archive.resize(archive.len().next_multiple_of(TAR_BLOCK_BYTES), 0);
    }
}
