//! Single file operations that the login user delegates to root, for example in a directory that
//! Docker created.
//!
//! Running the whole session as root would lose the user's registry logins and home directory.

use std::{
    env,
    fs::File,
    io::{self, Read},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

use rustix::{
    fs::{Access, access},
    io::Errno,
    process::{Gid, getegid, geteuid, getgroups},
};
use serde::{Deserialize, Serialize};
use sys::{
    files::draft::DraftFile,
    json,
    subprocess::program_output::{run_blocking_with_input, summarize_failure_stderr},
};

use super::tree::prefix_error_with_path;

/// A file operation, passed as a JSON argument to `sidecar session`.
#[derive(Debug, Serialize, Deserialize)]
pub enum FileOperation {
    Read(PathBuf),
    /// Prints the `FileVersion` of a file.
    Identify(PathBuf),
    /// Writes stdin to the file.
    Put {
        path: PathBuf,
        mode: u32,
    },
    Remove(PathBuf),
    RemoveEmptyDirectory(PathBuf),
}

impl FileOperation {
    /// Runs the operation through sudo, and returns its stdout.
    pub(super) fn run_as_root(&self, input: &mut dyn Read) -> io::Result<Vec<u8>> {
        // Pass the content in a temporary file. With a pipe, the root process could not tell
        // complete content from content cut short by a killed session.
        let name = format!(".sidecar-up-{}", std::process::id());
        let path = env::temp_dir().join(name);
        let mut spool =
            DraftFile::create(path.clone(), 0o600).map_err(prefix_error_with_path(&path))?;
        spool
            .copy_from(input)
            .map_err(prefix_error_with_path(&path))?;
        let mut sudo = sudo_self_command()?;
        sudo.args(["session", &json::encode_to_string(self)]);
        let output = sudo
            .stdin(File::open(&path).map_err(prefix_error_with_path(&path))?)
            .output()?;
        summarize_failure_stderr("sudo", &output)
            .map_or(Ok(output.stdout), |text| Err(io::Error::other(text)))
    }
}

/// Whether this user is not root, but may run the sidecar binary with sudo.
pub(super) fn can_sudo() -> bool {
    static CAN_SUDO: LazyLock<bool> = LazyLock::new(|| !geteuid().is_root() && try_sudo().is_ok());
    *CAN_SUDO
}

pub fn try_sudo() -> io::Result<()> {
    run_blocking_with_input(sudo_self_command()?.arg("--version"), "").map(drop)
}

/// Whether the file at `path` has an owner or group that this user cannot assign to a replacement
/// file.
pub(super) fn has_unassignable_owner(path: &Path) -> bool {
    let is_member =
        |group: Gid| group == getegid() || getgroups().is_ok_and(|own| own.contains(&group));
    !geteuid().is_root()
        && path.metadata().is_ok_and(|file| {
            file.is_file()
                && (file.uid() != geteuid().as_raw() || !is_member(Gid::from_raw(file.gid())))
        })
}

/// Whether this user lacks permission to write to or create `path`.
pub fn is_write_denied(path: &Path) -> bool {
    let mut outcomes = path.ancestors().map(|path| access(path, Access::WRITE_OK));
    outcomes.find(|outcome| *outcome != Err(Errno::NOENT)) == Some(Err(Errno::ACCESS))
}

/// Returns a command that runs the current binary as root.
pub fn sudo_self_command() -> io::Result<Command> {
    let program = env::current_exe()?;
    if geteuid().is_root() {
        return Ok(Command::new(program));
    }
    let mut sudo = Command::new("sudo");
    sudo.arg("-n").arg(program);
    Ok(sudo)
}
