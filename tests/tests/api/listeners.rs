//! Webhooks: each listener receives every change with the whole state.

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, Hook, HookRequest, IMAGE, Lab, Status, eventually,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{get_v2_json, write_services},
    check::{WAIT_TIMEOUT, ensure, equals},
    cluster::{assert_contains, contains, service},
};

/// Whether an event reports this status of a service.
fn reports(event: &HookRequest, service: &str, status: Status) -> bool {
    let change = &event.body["ChangeEvent"]["Service"];
    change["Name"] == service && change["Status"] == status as u8
}

/// Waits until this many events report the status, and returns the last of them.
fn await_events(hook: &Hook, count: usize, service: &str, status: Status) -> HookRequest {
    eventually(&format!("{service} is {status:?}"), WAIT_TIMEOUT, || {
        let events = hook.requests().into_iter();
        let mut events = events.filter(|event| reports(event, service, status));
        let last = events.nth(count - 1);
        last.ok_or_else(|| format!("{:?}", hook.requests()))
    })
}

fn listeners(agent: &Agent) -> Value {
    get_v2_json(agent, "local").expect("the API responds")["listeners"].take()
}

/// A repeated request is complete, and a cookie ties the requests of a listener together.
#[test]
fn listeners_urls_get_changes_and_latest_state_after_outage() {
    let lab = Lab::new(&["solo"]);
    let hook = Hook::start(lab.host(0), 9100);
    let services = ["first", "second", "third"].map(|name| service(name, 0));
    let urls = "http://user:password-42@127.0.0.1:9100/hook, http://127.0.0.1:9101/closed";
    let agent = AgentBuilder::new(&lab, 0)
        .services(&services[..1])
        .env("SIDECAR_PROXY", "none")
        .env("LISTENERS_URLS", urls)
        .start();
    let event = await_events(&hook, 1, "first", Status::Alive);
    assert_eq!(event.path, "/hook");
    assert_contains(&event.cookie, &["sidecar-session-host=\"solo-20"]);
    assert_eq!(event.body["State"]["Hostname"], "solo");

    hook.set_status(500);
    write_services(&lab, lab.host(0), &services[..2]);
    let retried = await_events(&hook, 3, "second", Status::Alive);
    assert!(retried.body["State"]["Servers"]["solo"].is_object());
    write_services(&lab, lab.host(0), &services[1..]);
    eventually("the last service is announced", WAIT_TIMEOUT, || {
        agent.expect_instances("third", &[("solo", Status::Alive)])
    });
    hook.set_status(200);
    eventually("the latest state is delivered", WAIT_TIMEOUT, || {
        // The other listener never responds. The API reports that, and it delays no other listener.
        let listeners = listeners(&agent);
        let listeners = listeners.as_object().expect("an object").values();
        let troubles = Vec::from_iter(listeners.filter_map(|entry| entry["trouble"].as_str()));
        equals(troubles.len(), 1)?;
        contains(troubles[0], &["cannot connect to 127.0.0.1:9101"])?;
        let last = hook.requests().pop().expect("there were events");
        contains(&last.body["State"]["Servers"].to_string(), &["third"])
    });
    let counts = agent.metrics("sidecar_listener_events_total").unwrap();
    let is_delivered = |(name, count): (&String, &f64)| name.contains("delivered") && *count >= 2.0;
    assert!(counts.iter().any(is_delivered), "{counts:?}");
    assert_eq!(agent.count_log_lines("password-42"), 0);
}

#[test]
fn instance_listeners_last_as_long_as_their_instances() {
    let lab = Lab::new(&["solo"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "container\n");
    // The container uses the host's network, where the test listens in its place.
    let [boxed, listed] = [8100, 8200].map(|port| Hook::start(lab.host(0), port));
    let mut services = ["listed", "news", "more"].map(|name| service(name, 0));
    services[0]["ListenPort"] = json!(8200);
    let agent = AgentBuilder::new(&lab, 0)
        .services(&services[..1])
        .env("SIDECAR_PROXY", "none")
        .env("SIDECAR_DISCOVERY", "docker static")
        .env("DOCKER_URL", &daemon.url())
        .start();
    let line = format!(
        "run -d --network host --name boxed -l ServiceName=boxed -l SidecarNetwork=host -l ServicePort_8100=9500 \
         -l SidecarListener=9500 -l HealthCheck=AlwaysSuccessful {IMAGE}"
    );
    daemon.docker(&Vec::from_iter(line.split(' ')));
    eventually("both are listeners", WAIT_TIMEOUT, || {
        let names = ["Service(boxed-", "Service(listed-"];
        contains(&listeners(&agent).to_string(), &names)
    });
    write_services(&lab, lab.host(0), &services[..2]);
    for hook in [&boxed, &listed] {
        let event = await_events(hook, 1, "news", Status::Alive);
        assert_eq!(event.path, "/sidecar/update");
    }
    daemon.docker(&["rm", "-f", "boxed"]);
    // The end of this container is a change like any other, and reaches the remaining listener.
    await_events(&listed, 1, "boxed", Status::Tombstone);
    eventually("one listener is left", WAIT_TIMEOUT, || {
        let listeners = listeners(&agent).to_string();
        ensure(!listeners.contains("boxed"), listeners)
    });
    write_services(&lab, lab.host(0), &services);
    await_events(&listed, 1, "more", Status::Alive);
    write_services(&lab, lab.host(0), &services[1..]);
    eventually("none is left", WAIT_TIMEOUT, || {
        equals(listeners(&agent), json!({}))
    });
    for event in boxed.requests() {
        assert!(!reports(&event, "more", Status::Alive), "{event:?}");
        assert!(!reports(&event, "listed", Status::Tombstone), "{event:?}");
    }
}
