//! A catalog of several pages, and more hosts than enrol each other one by one.

use std::fs;

use blackbox::{Agent, AgentBuilder, Lab, under_load};
use serde_json::{Value, json};

use crate::{
    fixtures::{
        agent::{get_v2_json, stop_for_restart},
        check::*,
        plane::*,
    },
    keys::{
        invitations::state_directory,
        join_token::{join_token, private},
    },
};

/// Number of instances of 2 kB on the seed. They precede the routed service in the pages.
const FILLERS: usize = 800;
const PORT: u16 = 10_000;

fn fillers() -> Vec<Value> {
    let padding = "x".repeat(1000);
    let filler = |number| {
        json!({
            "Service": { "Name": padding, "Image": format!("{number}{padding}"), "Ports": [] },
            "Check": { "Type": "AlwaysSuccessful" },
        })
    };
    (0..FILLERS).map(filler).collect()
}

fn has_instances(agent: &Agent, count: usize) -> Check {
    let overview = get_v2_json(agent, "overview")?;
    equals(overview["instances"]["alive"].clone(), count)
}

#[test]
fn restarted_agent_keeps_its_routes_until_a_large_catalog_has_arrived() {
    let lab = Lab::new(&["a", "b", "client"]);
    let _server = respond(lab.host(1), 8000, "web");
    let builder = |host| {
        let seed = lab.host(0).ip.to_string();
        AgentBuilder::new(&lab, host).env("SIDECAR_SEEDS", &seed)
    };
    let web = vec![target("web", "http", 8000, PORT)];
    let _hosts = [(0, fillers()), (1, web)].map(|(host, services)| {
        let agent = builder(host).services(&services).start();
        wait("the host has all", || has_instances(&agent, FILLERS + host));
        agent
    });
    let mut client = builder(2).start();
    wait("the client has all", || {
        has_instances(&client, FILLERS + 1)?;
        serves(lab.host(2), PORT, "web")
    });
    under_load(lab.host(2), &[PORT], || {
        stop_for_restart(&mut client);
        client.restart();
        wait("the client is ready", || client.expect_ready());
        has_instances(&client, FILLERS + 1).unwrap();
    });
    assert_eq!(client.count_log_lines("cannot join"), 0);
}

#[test]
fn each_of_many_hosts_enrols_all_others() {
    let names = Vec::from_iter((0..24).map(|number| format!("host-{number:02}")));
    let lab = Lab::new(&Vec::from_iter(names.iter().map(String::as_str)));
    let token = join_token(&lab, lab.host(0), "").token();
    let launch = |host| {
        private(&lab, host, &token)
            .env("SIDECAR_PROXY", "none")
            .launch()
    };
    let _agents = Vec::from_iter((0..names.len()).map(launch));
    for (host, name) in names.iter().enumerate() {
        let file = state_directory(&lab, host).join("roster.json");
        wait("the roster has all hosts", || {
            let roster = fs::read_to_string(&file).unwrap_or_default();
            let mut others = names.iter().filter(|other| *other != name);
            equals(
                others.find(|other| !roster.contains(*other)),
                None::<&String>,
            )
        });
    }
}
