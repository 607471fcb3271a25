//! The API below `/api/v2` with real agents. Documents and events have their cases in the crate `api`.

use std::time::{Duration, Instant};

use blackbox::{Agent, AgentBuilder, EventStream, Lab, Status};
use serde_json::json;

use crate::fixtures::{
    agent::get_v2_json,
    cluster::{items, on_all, own_id, post, service},
};

const NAMES: [&str; 2] = ["a", "b"];
const AT_ONCE: Duration = Duration::from_secs(2);

fn agent(lab: &Lab, host: usize) -> AgentBuilder<'_> {
    let agent = AgentBuilder::new(lab, host).services(&[service("web", 18080)]);
    agent.env("SIDECAR_PROXY", "none")
}

/// Starts an agent with an instance of `web` on each host.
fn cluster(lab: &Lab) -> Vec<Agent> {
    let agents = Vec::from_iter((0..lab.hosts().len()).map(|host| agent(lab, host).start()));
    let instances = NAMES.map(|name| (name, Status::Alive));
    on_all("all instances are known", &agents, |agent| {
        agent.expect_ready()?;
        agent.expect_instances("web", &instances[..agents.len()])
    });
    agents
}

fn subscribe(agent: &Agent) -> EventStream {
    let path = "/api/v2/events?topics=changes";
    let mut stream = agent
        .host
        .events(agent.api_address(), path, &[])
        .expect(path);
    assert_eq!(stream.next(AT_ONCE).name, "hello");
    stream
}

/// Drains the instance on the agent's own host, and returns its ID.
fn drain(agent: &Agent) -> String {
    let id = own_id(agent, "web");
    let response = post(agent, &format!("/api/services/{id}/drain"));
    assert_eq!(response.status, 202, "{response:?}");
    id
}

fn response_time(agent: &Agent, path: &str) -> Duration {
    let start = Instant::now();
    assert_eq!(agent.api(path).expect(path).status, 200);
    start.elapsed()
}

#[test]
fn documents_have_gossip_checks_and_routes_of_every_host() {
    let lab = Lab::new(&NAMES);
    let agents = cluster(&lab);
    let instance_of_b = format!("instances/b/{}", own_id(&agents[1], "web"));
    for (agent, check) in agents.iter().zip([None, Some("AlwaysSuccessful")]) {
        let get = |path: &str| get_v2_json(agent, path).unwrap();
        let hosts = get("hosts");
        let hosts = items(&hosts["hosts"]);
        let hosts =
            hosts.map(|host| json!([host["name"], host["state"], host["kind"], host["own"]]));
        let expected = NAMES.map(|name| json!([name, "alive", "sidecar", name == agent.host.name]));
        assert_eq!(Vec::from_iter(hosts), expected);
        // Only the agent that runs a check has its result.
        let instance = get(&instance_of_b);
        assert_eq!(instance["check"]["kind"].as_str(), check);
        assert_eq!(instance["routes"][0]["routed"], true);
        let overview = get("overview");
        assert_eq!(overview["ready"], true);
        assert_eq!(overview["proxy"]["plane"], "none");
        assert_eq!(overview["sources"]["static"]["state"], "following");
        assert_eq!(overview["version"], get("routes")["version"]);
    }
}

#[test]
fn remote_change_is_streamed_with_its_latency() {
    let lab = Lab::new(&NAMES);
    let agents = cluster(&lab);
    let mut stream = subscribe(&agents[0]);
    let id = drain(&agents[1]);
    let change = stream.next(AT_ONCE).json();
    let instance = &change["instance"];
    let transition = json!([instance["id"], change["previous"], instance["status"]]);
    assert_eq!(transition, json!([id, "Alive", "Draining"]));
    let latency_ms = change["latency_ms"].as_f64().expect("a latency");
    assert!((0.0..2_000.0).contains(&latency_ms), "{change}");
    // The documents include the change already.
    let draining = get_v2_json(&agents[0], "instances?status=Draining").unwrap();
    assert_eq!(draining["instances"][0]["id"], id);
}

#[test]
fn root_paths_respond_like_api_paths() {
    let lab = Lab::new(&NAMES[..1]);
    let agents = cluster(&lab);
    for path in ["/services.json", "/state.json"] {
        let [at_root, below_api] = ["", "/api"].map(|prefix| {
            let mut response = agents[0].api(&format!("{prefix}{path}")).unwrap();
            response.headers.retain(|(name, _)| name != "Date");
            (response.status, response.headers, response.body)
        });
        assert_eq!(at_root, below_api);
    }
}

#[test]
fn stalled_clients_delay_no_other_client() {
    let lab = Lab::new(&NAMES);
    let agents = cluster(&lab);
    let agent = &agents[0];
    // More streams than the limit of ordinary connections. None of the clients reads.
    let paths = ["/api/v2/events", "/watch", "/watch?by_service=false"];
    let stall = |path| {
        agent
            .host
            .send_without_reading(agent.api_address(), path)
            .unwrap()
    };
    let _stalled = Vec::from_iter(paths.into_iter().cycle().take(1200).map(stall));
    let mut stream = subscribe(agent);
    let mut times = [(); 300].map(|()| response_time(agent, "/api/v2/services"));
    times.sort_unstable();
    assert!(times[297] < Duration::from_secs(1), "{times:?}");
    drain(&agents[1]);
    let change = stream.next(AT_ONCE).json();
    assert_eq!(change["instance"]["status"], "Draining");
}

/// Gossip is rare here, so that a response that waited for it would take seconds.
#[test]
fn responses_do_not_wait_for_gossip() {
    let lab = Lab::new(&NAMES);
    let agent = agent(&lab, 0).env("SIDECAR_GOSSIP_INTERVAL", "4s").start();
    for path in ["/api/v2/services", "/api/services.json"].repeat(50) {
        assert!(response_time(&agent, path) < AT_ONCE, "{path}");
    }
}
