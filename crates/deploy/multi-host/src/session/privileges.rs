//! Escalates a session with `sudo` when necessary. Otherwise it stays with the login user, whose
//! registry logins root does not have.

use std::{env, os::unix::process::CommandExt as _, path::Path};

use compose::files::{
    STATE_DIRECTORY,
    privileged::{is_write_denied, sudo_self_command, try_sudo},
};
use problem::{Error, Problem};
use rustix::process::geteuid;

use super::{
    description::describe_host,
    machine::{MemberAgent, SessionContext},
};
use crate::messages::HostDescription;

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Describes the host. If the user lacks a needed privilege, re-executes the session as root.
pub(super) async fn describe_or_escalate(
    context: &mut SessionContext<impl MemberAgent>,
) -> Result<HostDescription, Error> {
    let options = &mut context.options;
    if options.home.is_empty() {
        let home = env::home_dir().and_then(|home| home.canonicalize().ok());
        options.home = home
            .ok_or_else(|| Problem::failed("up", "the SSH user has no home directory"))?
            .display()
            .to_string();
    }
    let (described, options) = (describe_host(context).await, &context.options);
    let purpose = match &described {
        _ if geteuid().is_root() => return described,
        _ if options.needs_root => "to move data",
        Err(_) if is_write_denied(Path::new(DOCKER_SOCKET)) => "to use Docker",
        Ok(host)
            if options.writes_files
                && is_write_denied(&Path::new(&host.directory).join(STATE_DIRECTORY)) =>
        {
            "to write to the project's directory"
        }
        _ => return described,
    };
    require_sudo(purpose)?;
    Err(sudo_self_command()?
        .args(["session", &options.encode()])
        .exec()
        .into())
}

pub(super) fn require_sudo(purpose: &str) -> Result<(), Error> {
    try_sudo().map_err(|error| {
        let problem = Problem::failed(
            "up",
            format!(
                "the SSH user needs root {purpose}, but sudo is missing or asks for a password"
            ),
        )
        .with_cause(error);
        problem
            .with_remedy("log in as root, or allow `sudo sidecar` without a password")
            .into()
    })
}
