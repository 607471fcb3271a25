//! `sidecar up`, `down`, `ps`, `logs` and `exec`, through real OpenSSH servers.

mod after_down;
mod callers;
mod changed_mounts;
mod database;
mod desired_state;
mod differential;
mod down;
mod first_deploy;
mod hooks;
mod inputs;
mod lifecycle;
mod moves;
mod order;
mod other_projects;
mod output;
mod pipeline;
mod plain_compose;
mod secrets;
mod sequences;
mod shop;
mod ssh;
mod versions;
mod work;
mod workers;

use blackbox::{Laptop, Release};

use super::*;

const COMMIT: &str = "git init -q; git add -A; git -c user.name=test -c user.email=test@example.org commit -qm change";
const UP: &str = "sidecar up --watch 0s";
const MOVE: &str = "sidecar up --move-data --watch 0s";

/// Agents as the package starts them: each is alone, and has no key.
pub(super) fn lone_agents(lab: &Lab, daemons: &[DockerDaemon]) -> Vec<Agent> {
    let start = |(host, daemon): (usize, &DockerDaemon)| {
        daemon.agent(lab, host).env_remove("SIDECAR_SEEDS").start()
    };
    let agents: Vec<_> = daemons.iter().enumerate().map(start).collect();
    agents.iter().for_each(wait_ready);
    agents
}

fn with_logins<'lab, const HOSTS: usize>(
    lab: &'lab Lab,
    daemons: &[DockerDaemon; HOSTS],
) -> (Laptop<'lab>, [ProjectDirectory<'lab>; HOSTS]) {
    let mut laptop = Laptop::new(lab, "shop");
    let hosts =
        std::array::from_fn(|host| ProjectDirectory::new(lab, host, &daemons[host], "shop"));
    hosts.iter().for_each(|host| laptop.start_ssh_server(host));
    (laptop, hosts)
}

/// Requests the page of a service from the container of `web`.
fn page_of(checkout: &ProjectDirectory<'_>, service: &str) -> String {
    checkout.run(&format!(
        "sidecar exec web /bin/busybox wget -qO- http://{service}/ </dev/null"
    ))
}

/// Runs a test with a checkout, and with a shell and a daemon on each of the hosts `one` and `two`.
fn on_hosts<const HOSTS: usize>(
    test: impl FnOnce(
        &Lab,
        &ProjectDirectory<'_>,
        &[ProjectDirectory<'_>; HOSTS],
        &[DockerDaemon; HOSTS],
    ),
) {
    let lab = Lab::new(&[&["one", "two"][..HOSTS], &["laptop"]].concat());
    let daemons = std::array::from_fn(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, hosts) = with_logins(&lab, &daemons);
    laptop.project.write("sidecar.yaml", "hosts: {one: [web]}");
    test(&lab, &laptop.project, &hosts, &daemons);
}

/// Writes a Compose file with these `volumes`, and with the service `web` with these settings.
fn write_web(checkout: &ProjectDirectory<'_>, settings: &str, volumes: &str) {
    let web = format!("{{image: {IMAGE}, stop_signal: SIGKILL, {settings}}}");
    checkout.write(
        "compose.yaml",
        &format!("{{services: {{web: {web}}}, volumes: {{{volumes}}}}}"),
    );
}

fn in_web(checkout: &ProjectDirectory<'_>, script: &str) -> String {
    checkout.run(&format!(
        "sidecar exec web /bin/busybox sh -c '{script}' </dev/null"
    ))
}
