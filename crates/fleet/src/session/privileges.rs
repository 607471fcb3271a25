//! `sudo`, where a session needs it. Otherwise it stays with the user, whose logins to registries root does not have.

use std::{env, io, os::unix::process::CommandExt as _, path::Path, process::Command};

use compose::files::OWN_DIRECTORY;
use host::programs::program_output::run_blocking;
use problem::{Error, Problem};
use rustix::{
    fs::{Access, access},
    io::Errno,
    process::geteuid,
};

use super::{
    description::describe,
    machine::{Machine, Member},
};
use crate::messages::Description;

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Describes the host. If the user lacks a privilege, the session begins anew as root in place of this process.
pub(super) async fn describe_with_access(
    machine: &mut Machine<impl Member>,
) -> Result<Description, Error> {
    let opening = &mut machine.opening;
    if opening.home.is_empty() {
        let home = env::home_dir().and_then(|home| home.canonicalize().ok());
        opening.home = home
            .ok_or_else(|| Problem::failed("up", "the user has no home directory"))?
            .display()
            .to_string();
    }
    let (described, opening) = (describe(machine).await, &machine.opening);
    let purpose = match &described {
        _ if geteuid().is_root() => return described,
        _ if opening.needs_root => "to move data",
        Err(_) if is_denied(Path::new(DOCKER_SOCKET)) => "to use Docker",
        Ok(host)
            if opening.writes_files
                && is_denied(&Path::new(&host.directory).join(OWN_DIRECTORY)) =>
        {
            "to write to the project's directory"
        }
        _ => return described,
    };
    require_sudo(purpose)?;
    Err(as_root()?
        .args(["session", &opening.encode()])
        .exec()
        .into())
}

/// Whether this user may not write to a path, or not create it.
fn is_denied(path: &Path) -> bool {
    let mut outcomes = path.ancestors().map(|path| access(path, Access::WRITE_OK));
    outcomes.find(|outcome| *outcome != Err(Errno::NOENT)) == Some(Err(Errno::ACCESS))
}

pub(super) fn require_sudo(purpose: &str) -> Result<(), Error> {
    run_blocking(as_root()?.arg("--version"), "")
        .map(drop)
        .map_err(|error| {
            let problem =
                Problem::failed("up", format!("the user needs root {purpose}")).because(error);
            problem
                .fix("log in as root, or allow `sudo sidecar` without a password")
                .into()
        })
}

/// This program, without arguments.
pub(super) fn as_root() -> io::Result<Command> {
    let program = env::current_exe()?;
    if geteuid().is_root() {
        return Ok(Command::new(program));
    }
    let mut sudo = Command::new("sudo");
    sudo.arg("-n").arg(program);
    Ok(sudo)
}
