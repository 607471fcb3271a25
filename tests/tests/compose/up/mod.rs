//! `sidecar up`, `down`, `ps`, `logs` and `exec`, through real OpenSSH servers.

mod database;
mod desired_state;
mod differential;
mod down;
mod inputs;
mod lifecycle;
mod moves;
mod order;
mod plain_compose;
mod sequences;
mod shop;
mod versions;

use blackbox::Laptop;

use super::*;

/// Agents as the package starts them: each is alone, and has no key.
pub(super) fn lone_agents(lab: &Lab, engines: &[Engine]) -> Vec<Agent> {
    let start =
        |(host, engine): (usize, &Engine)| engine.agent(lab, host).without("SIDECAR_SEEDS").start();
    let agents: Vec<_> = engines.iter().enumerate().map(start).collect();
    agents.iter().for_each(wait_ready);
    agents
}

fn with_logins<'lab, const HOSTS: usize>(
    lab: &'lab Lab,
    engines: &[Engine; HOSTS],
) -> (Laptop<'lab>, [ProjectDirectory<'lab>; HOSTS]) {
    let mut laptop = Laptop::new(lab, "shop");
    let hosts =
        std::array::from_fn(|host| ProjectDirectory::new(lab, host, &engines[host], "shop"));
    hosts.iter().for_each(|host| laptop.gets_login(host));
    (laptop, hosts)
}

/// Requests the page of a service from the container of `web`.
fn page_of(checkout: &ProjectDirectory<'_>, service: &str) -> String {
    checkout.types(&format!(
        "sidecar exec web /bin/busybox wget -qO- http://{service}/ </dev/null"
    ))
}
