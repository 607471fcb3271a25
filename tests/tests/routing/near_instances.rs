//! Preference for near instances: four hosts in two zones, each with a client and an instance.

use blackbox::{Host, Lab, Responder, under_load};
use serde_json::json;

use crate::fixtures::{agent::get_json, check::*, plane::*};

const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 9500;
const HOSTS: [&str; 4] = ["a1", "a2", "b1", "b2"];

fn wait_served_by(client: &Host, instances: &[&str]) {
    wait("exactly these instances respond", || {
        equals(
            Vec::from_iter(client.count_responses(SERVICE_PORT, 40)?.keys()),
            instances,
        )
    });
}

#[test]
fn requests_stay_in_their_zone_while_it_has_capacity() {
    let lab = Lab::new(&HOSTS);
    let mut servers = Responder::on_each(&lab, PORT);
    let mut service = with(
        target("orders", "http", PORT, SERVICE_PORT),
        "Locality",
        "zone",
    );
    let url = format!("http://127.0.0.1:{PORT}/");
    service["Check"] = json!({ "Type": "HttpGet", "Args": url, "Interval": "500ms" });
    // A template sees the instances of a service, not those of a port.
    let plane = |host| {
        if host == 0 {
            Plane::Classic
        } else {
            Plane::Builtin
        }
    };
    let proxies = [0, 1, 2, 3].map(|host| plane(host).on(&lab, host));
    let agents = Vec::from_iter(proxies.iter().zip(HOSTS).map(|(proxy, name)| {
        let agent = proxy.agent(std::slice::from_ref(&service));
        let agent = agent.env("SIDECAR_ZONE", &name[..1]);
        agent.env("SIDECAR_REGION", "north").start()
    }));
    for (number, client) in lab.hosts().iter().enumerate() {
        wait_served_by(client, &HOSTS[number / 2 * 2..][..2]);
    }
    wait("the API has the zones", || {
        contains(get_json(&agents[0], "/api/v2/hosts")?, "\"zone\":\"b\"")
    });

    // One of two instances fails, and then the whole zone: clients notice neither.
    let client = lab.host(2);
    under_load(client, &[SERVICE_PORT], || {
        drop(servers.pop());
        wait_served_by(client, &["b1"]);
        drop(servers.pop());
        wait_served_by(client, &HOSTS[..2]);
        servers.extend([2, 3].map(|host| respond(lab.host(host), PORT, HOSTS[host])));
        wait_served_by(client, &HOSTS[2..]);
    });
}
