//! Agents that are restarted while the services of their hosts keep running, observed by clients on other hosts, which
//! send requests continuously, and by the restarted host itself.

use std::{collections::BTreeSet, net::Ipv4Addr, time::Duration};

use blackbox::{API_PORT, Agent, AgentBuilder, Host, Lab, Responder, throughout, under_load};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{agent::stop, check::*, plane::*};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
/// Service port that all hosts offer.
const SHARED: u16 = 9600;
/// Service port that only one host offers, for each host.
const OWN: [u16; 3] = [9601, 9602, 9603];
/// Downtime of a restart. With three hosts, the suspicion timeout is five seconds.
const AWAY: Duration = Duration::from_secs(2);

/// Routes as service port and host.
type Routes = BTreeSet<(u64, String)>;

/// Starts the services and agents of all hosts. On `gamma`, SIGTERM does not cause a graceful leave.
fn start(lab: &Lab) -> (Vec<Responder>, [Agent; 3]) {
    let servers = Responder::on_each(lab, 8300);
    let agents = [0, 1, 2].map(|host| {
        let shared = target("shared", "http", 8300, SHARED);
        let mut own = target(&format!("only-{}", NAMES[host]), "http", 8300, OWN[host]);
        // Slower than a join, as health checks may be.
        own["Check"] = json!({ "Type": "External", "Args": "sleep 0.3" });
        AgentBuilder::new(lab, host)
            .services(&[checked(shared, "http://127.0.0.1:8300/health"), own])
            .env(
                "SIDECAR_LEAVE_ON_STOP",
                &(NAMES[host] != "gamma").to_string(),
            )
            .start()
    });
    wait_complete(&agents);
    (servers, agents)
}

fn wait_complete(agents: &[Agent]) {
    for agent in agents {
        wait("the host routes all services", || {
            agent.expect_members(&NAMES)?;
            equals(routes(&agent.host), Some(all_routes()))?;
            (1..3).try_for_each(|host| serves(&agent.host, OWN[host], NAMES[host]))
        });
    }
}

/// Routes of the agent of a host, if it responds.
fn routes(host: &Host) -> Option<Routes> {
    let api = (Ipv4Addr::LOCALHOST, API_PORT).into();
    let document: Value = serde_json::from_str(&host.get(api, "/api/v2/routes").ok()?.body).ok()?;
    let mut routes = Routes::new();
    for route in document["routes"].as_array()? {
        for endpoint in route["endpoints"].as_array()? {
            let host = endpoint["hostname"].as_str()?.to_owned();
            routes.insert((route["service_port"].as_u64()?, host));
        }
    }
    Some(routes)
}

fn all_routes() -> Routes {
    let routes = |(name, own): (&str, u16)| [SHARED, own].map(|port| (port.into(), name.into()));
    NAMES.into_iter().zip(OWN).flat_map(routes).collect()
}

#[test]
fn agent_restart_drops_no_healthy_service_from_other_hosts() {
    let lab = Lab::new(&NAMES);
    let (alpha, (_servers, mut agents)) = (lab.host(0), start(&lab));
    let changes = agents[0].count_log_lines("service changed");
    for (host, signal) in [(1, Signal::USR1), (2, Signal::TERM), (1, Signal::KILL)] {
        let requests = under_load(alpha, &[OWN[host]], || {
            stop(&mut agents[host], signal);
            throughout("its services stay routed", AWAY, || {
                serves(alpha, OWN[host], NAMES[host])?;
                alpha.count_responses(SHARED, 1).map(drop)
            });
            agents[host].restart();
            wait_complete(&agents);
        });
        assert!(requests > 25, "only {requests} requests");
    }
    assert_eq!(agents[0].count_log_lines("service changed"), changes);
}

#[test]
fn restarted_host_routes_everything_at_once() {
    let lab = Lab::new(&NAMES);
    let (_servers, mut agents) = start(&lab);
    // After SIGTERM, no peer has the services of this host until their first checks. Clients use the other hosts.
    for signal in [Signal::KILL, Signal::USR1, Signal::TERM] {
        let mut seen = BTreeSet::new();
        under_load(lab.host(0), &[SHARED], || {
            stop(&mut agents[1], signal);
            // Empty routes are those of a closed proxy.
            let poll = || seen.extend(routes(lab.host(1)).filter(|routes| !routes.is_empty()));
            while_probing(Duration::from_millis(5), poll, || {
                agents[1].restart();
                wait_complete(&agents);
            });
        });
        seen.remove(&all_routes());
        assert!(seen.is_empty(), "after {signal:?}: {seen:?}");
    }
}

#[test]
fn restart_of_all_agents_at_once_fails_no_request() {
    let lab = Lab::new(&NAMES);
    let (_servers, mut agents) = start(&lab);
    under_load(lab.host(0), &[SHARED, OWN[1], OWN[2]], || {
        for agent in &mut agents {
            agent.signal(Signal::USR1);
        }
        for agent in &mut agents {
            agent.wait_for_exit(WAIT_TIMEOUT);
        }
        agents.iter_mut().for_each(Agent::restart);
        wait_complete(&agents);
    });
}
