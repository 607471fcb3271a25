//! Migration of a host from Go Sidecar to an agent and back, as in `docs/integrations/migration.md`. Clients on this host and on
//! another one send requests all the time.

use blackbox::{
    AgentBuilder, Haproxy, Lab, Responder, Route,
    Status::{self, Alive, Tombstone},
    Timing, eventually, under_load,
};

use crate::fixtures::{
    agent::stop_for_restart,
    check::WAIT_TIMEOUT,
    cluster::{PORT, checked_service, go_sidecar, join, own_id},
};

/// The host that migrates. `alpha` runs an agent, `gamma` Go Sidecar.
const BETA: usize = 1;
const SERVICE_PORT: u16 = 9500;
/// A container that is down while the agent runs.
const AWAY: &str = "3f2a9c0d77e1";

#[test]
fn host_returns_to_go_sidecar_without_outage() {
    let lab = Lab::new(&["alpha", "beta", "gamma"]);
    let _services = Responder::on_each(&lab, PORT);
    let alpha = AgentBuilder::new(&lab, 0).start();
    let gamma = go_sidecar(&lab, 2, 0, Timing::GO);
    let beta = lab.host(BETA);
    // Waits until both kinds of peers list these instances of `beta`.
    let await_listed = |service: &str, statuses: &[Status]| {
        let instances = Vec::from_iter(statuses.iter().map(|status| ("beta", *status)));
        eventually("the peers list the instances", WAIT_TIMEOUT, || {
            alpha.expect_instances(service, &instances)?;
            gamma.expect_instances(service, &instances)
        });
    };

    let mut go = go_sidecar(&lab, BETA, 0, Timing::GO);
    go.offer(AWAY, "away", Alive);
    go.offer_static("listed", Alive);
    await_listed("away", &[Alive]);
    await_listed("listed", &[Alive]);
    go.kill();

    let services = [("web", SERVICE_PORT), ("extra", 0)];
    let services = services.map(|(name, port)| checked_service(name, port));
    let mut agent = AgentBuilder::new(&lab, BETA).services(&services).start();
    await_listed("web", &[Alive]);
    await_listed("extra", &[Alive]);
    await_listed("away", &[Tombstone]);
    await_listed("listed", &[Tombstone]);
    eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
    let web = own_id(&agent, "web");
    let served = Route::Answer("beta".to_owned());
    eventually("the other host routes", WAIT_TIMEOUT, || {
        alpha.host.expect_route(SERVICE_PORT, &served)
    });

    let haproxy = Haproxy::new(&lab, "haproxy");
    let [config, pids] =
        [haproxy.config(), haproxy.pid_file()].map(|path| path.display().to_string());
    under_load(&alpha.host, &[SERVICE_PORT], || {
        stop_for_restart(&mut agent);
        agent.set_env("SIDECAR_PROXY", "haproxy");
        agent.set_env("SIDECAR_HAPROXY_MODE", "classic");
        agent.set_env("HAPROXY_CONFIG_FILE", &config);
        agent.set_env("HAPROXY_PID_FILE", &pids);
        agent.restart();
        eventually("HAProxy has the ports", WAIT_TIMEOUT, || {
            agent.expect_ready()?;
            beta.expect_route(SERVICE_PORT, &served)
        });
        under_load(beta, &[SERVICE_PORT], || {
            stop_for_restart(&mut agent);
            go.replace_agent();
            // Both programs use Docker's container IDs.
            go.offer_routed(&web, "web", PORT, SERVICE_PORT);
            join(&go, &alpha.host);
            // The default reload command of Go Sidecar.
            let reload = format!("haproxy -f {config} -p {pids} -sf $(cat {pids})");
            beta.output(&["bash", "-c", &reload]);
            await_listed("extra", &[Tombstone]);
            await_listed("away", &[Alive]);
            await_listed("listed", &[Alive, Tombstone]);
            await_listed("web", &[Alive]);
        });
    });
}
