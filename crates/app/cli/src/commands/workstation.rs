//! Advice for a workstation: a machine that deploys with `sidecar up` but runs no agent. Commands
//! that need an agent suggest running them on one of the project's hosts instead.

use std::{
    env,
    path::{Path, PathBuf},
};

use compose::files::names::DEFAULT_COMPOSE_FILES;
use multi_host::project::SidecarYamlSettings;
use net::api_beacon;
use problem::{Problem, shell_quote};
use sys::files::user_file;

use crate::packaged::SETTINGS_FILE;

const SIDECAR_YAML_FILE_NAMES: [&str; 2] = ["sidecar.yaml", "sidecar.yml"];
const SIDECAR_YAML_BYTES_MAX: u64 = 16 << 20;
/// The environment variables with which the user can select an agent.
const AGENT_ADDRESS_ENV_VARS: [&str; 2] = ["SIDECAR_ADDR", "SIDECAR_HTTP_BIND"];

/// Returns advice to run the command on one of the project's hosts, to show in place of the error
/// that no agent is reachable.
///
/// Returns `None` if the user selected an agent, if this machine has one, or if the working
/// directory is not in a project with a `sidecar.yaml`.
pub fn run_on_project_host_advice() -> Option<Problem> {
    let is_set = |name: &&str| env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_agent =
        Path::new(SETTINGS_FILE).exists() || !api_beacon::published_api_addresses().is_empty();
    if has_agent || AGENT_ADDRESS_ENV_VARS.iter().any(is_set) {
        return None;
    }
    let args = env::args_os().skip(1);
    let args = Vec::from_iter(args.map(|arg| arg.to_string_lossy().into_owned()));
    ssh_command_advice(&env::current_dir().ok()?, &args)
}

/// Finds `sidecar.yaml` in the directory `start` or one of its ancestors. The search stops at the
/// first directory with a Compose file, because a `sidecar.yaml` above that may belong to another
/// project.
pub(super) fn find_sidecar_yaml(start: &Path) -> Option<PathBuf> {
    for directory in start.ancestors() {
        let first = |names: &[&str]| {
            let mut files = names.iter().map(|name| directory.join(name));
            files.find(|file| file.metadata().is_ok_and(|file| file.len() > 0))
        };
        let file = first(&SIDECAR_YAML_FILE_NAMES);
        if file.is_some() || first(&DEFAULT_COMPOSE_FILES).is_some() {
            return file;
        }
    }
    None
}

fn ssh_command_advice(directory: &Path, args: &[String]) -> Option<Problem> {
    if args.iter().any(|arg| arg.starts_with("--addr")) {
        return None;
    }
    let (ssh, sidecar) = match args.first()?.as_str() {
        "status" | "members" | "services" | "watch" | "history" | "explain" | "doctor" | "home"
        | "wait" | "drain" | "undrain" => ("ssh", "sidecar"),
        "top" => ("ssh -t", "sidecar"),
        "invite" | "expel" | "join-token" => ("ssh -t", "sudo sidecar"),
        // The remaining commands are meant to act on this machine, so do not suggest running them
        // on another host. In addition, `join` has a secret argument that must not be printed.
        _ => return None,
    };
    let file = find_sidecar_yaml(directory)?;
    let name = file.file_name()?.to_string_lossy();
    let text = user_file::read(&file, SIDECAR_YAML_BYTES_MAX).ok()?;
    let settings = SidecarYamlSettings::parse(&name, &text);
    let destination = shell_quote(&settings.hosts.first()?.0);
    // Quote each argument twice: once for the local shell, and once for the shell on the remote
    // host.
    let args = Vec::from_iter(args.iter().map(|arg| shell_quote(&shell_quote(arg)))).join(" ");
    let problem = Problem::failed("agent", "no agent is running on this machine")
        .with_remedy(format!("run the command on a host from {name}"))
        .with_command(format!("{ssh} {destination} {sidecar} {args}"));
    Some(problem)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn project() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let text = "hosts:\n  deploy@web-01: [web]\n  web-02: [db]\n";
        fs::write(root.path().join("sidecar.yaml"), text).unwrap();
        root
    }

    fn command(directory: &Path, line: &str) -> Option<String> {
        let args = Vec::from_iter(line.split(' ').map(str::to_owned));
        ssh_command_advice(directory, &args).map(|problem| problem.command)
    }

    #[test]
    fn typed_command_runs_on_the_first_host() {
        let root = project();
        for (line, expected) in [
            ("status --json", "ssh deploy@web-01 sidecar status --json"),
            ("top", "ssh -t deploy@web-01 sidecar top"),
            ("invite", "ssh -t deploy@web-01 sudo sidecar invite"),
            ("wait a;b", r"ssh deploy@web-01 sidecar wait ''\''a;b'\'''"),
        ] {
            assert_eq!(command(root.path(), line).as_deref(), Some(expected));
        }
    }

    #[test]
    fn explicit_addresses_and_local_commands_get_no_advice() {
        let root = project();
        for line in ["status --addr a", "top --addr=a", "join s3cret", "connect"] {
            assert_eq!(command(root.path(), line), None, "{line}");
        }
    }

    #[test]
    fn search_ends_at_another_project() {
        let root = project();
        let inner = root.path().join("inner");
        fs::create_dir(&inner).unwrap();
        assert!(command(&inner, "status").is_some());
        fs::write(inner.join("compose.yaml"), "services: {}\n").unwrap();
        assert_eq!(command(&inner, "status"), None);
    }
}
