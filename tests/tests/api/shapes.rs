//! Compatibility of the HTTP API with Go Sidecar: the same cluster as in the recordings under `vectors/http`, the same
//! requests, and responses that differ only in times and IDs. The crates `api` and `catalog` compare the bytes.

use std::{collections::BTreeSet, fs, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Json, Lab, MockResponse, Request, Responder, Response, project_root,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::get_v2_json,
    check::{WAIT_TIMEOUT, equals},
    cluster::{items, on_all},
};

const NAMES: [&str; 3] = ["web-01", "web-02", "web-03"];

fn recording(name: &str) -> String {
    fs::read_to_string(project_root().join("tests/vectors/http").join(name)).expect(name)
}

fn recorded_json(name: &str) -> Value {
    serde_json::from_str(&recording(name)).expect(name)
}

/// Starts the hosts of the recordings, with the same services and states. The first agent gave the responses.
fn recorded_cluster(lab: &Lab) -> (Vec<Responder>, [Agent; 3]) {
    let checks = Responder::on_each(lab, 9000);
    checks[1].set("/h/7", MockResponse::status(500));
    let inputs = recorded_json("inputs-static.json");
    let services = NAMES.map(|name| inputs[name].as_array().expect("an array"));
    let agents = [0, 1, 2].map(|host| {
        let agent = AgentBuilder::new(lab, host).services(services[host]);
        agent.env("SIDECAR_PROXY", "none").start()
    });
    let total: usize = services.iter().map(|services| services.len()).sum();
    on_all("the cluster is in the recorded state", &agents, |agent| {
        agent.expect_members(&NAMES)?;
        let counts = &get_v2_json(agent, "overview")?["instances"];
        let counts = json!([counts["alive"], counts["unhealthy"]]);
        equals(counts, json!([total - 1, 1]))
    });
    (checks, agents)
}

/// Sends the request of a recording, and compares the status and all headers that are not about the connection.
fn replay(agent: &Agent, file: &str) -> Response {
    let head = &recorded_json("heads.json")[file];
    let line = head["request"].as_str().expect(file);
    let (method, path) = line.split_once(' ').expect(line);
    let mut request = Request::get(path);
    request.method = method;
    let response = agent.host.request(agent.api_address(), &request);
    let response = response.expect(line);
    let status = head["status"].as_str().expect(file);
    assert!(status.contains(&format!(" {} ", response.status)), "{line}");
    let comparable = |(name, value): (&str, &str)| {
        let name = name.to_ascii_lowercase();
        let ignored = ["date", "connection", "transfer-encoding", "content-length"];
        (!ignored.contains(&&*name)).then(|| format!("{name}: {value}"))
    };
    let actual = response.headers.iter();
    let actual = actual.filter_map(|(name, value)| comparable((name, value)));
    let recorded = items(&head["headers"]).filter_map(|header| header.as_str()?.split_once(": "));
    let recorded = BTreeSet::from_iter(recorded.filter_map(comparable));
    assert_eq!(BTreeSet::from_iter(actual), recorded, "{line}");
    response
}

/// A document without the values that differ between runs: times, IDs, and the order of instances.
fn masked(json: &Json) -> Json {
    let mask = |(key, value): &(String, Json)| match &**key {
        "Created" | "Updated" | "LastUpdated" | "LastChanged" => (key.clone(), Json::Array(vec![])),
        "ID" => (key.clone(), Json::Scalar(value.text().len().into())),
        _ => (key.clone(), masked(value)),
    };
    let is_instance = |value: &Json| value.member("ID").is_some();
    let mut values = Vec::from_iter(json.elements());
    values.extend(json.members().iter().map(|(_, value)| value));
    let mut values = Vec::from_iter(values.into_iter().map(masked));
    if values.iter().any(is_instance) {
        values.sort_by_key(Json::compact);
        return Json::Array(values);
    }
    match json {
        Json::Scalar(_) => json.clone(),
        Json::Array(_) => Json::Array(values),
        Json::Object(members) => Json::Object(members.iter().map(mask).collect()),
    }
}

#[track_caller]
fn assert_like_recording(body: &str, file: &str) {
    let [actual, recorded] = [body, &recording(file)].map(|body| masked(&Json::parse(body)));
    assert_eq!(actual.to_string(), recorded.to_string(), "{file}");
}

/// The lines of `/servers` in sorted order, without IDs and ages.
fn masked_lines(page: &str) -> Vec<Vec<&str>> {
    let is_id = |word: &str| word.len() == 12 && u64::from_str_radix(word, 16).is_ok();
    let is_age = |word: &str| word.trim_start_matches('(').parse::<f32>().is_ok();
    let is_stable = |word: &&str| !is_id(word) && !is_age(word) && !word.starts_with("sec");
    let lines = page.lines().map(str::split_whitespace);
    let mut lines = Vec::from_iter(lines.map(|words| Vec::from_iter(words.filter(is_stable))));
    lines.sort();
    lines
}

#[test]
fn listings_match_go_sidecar() {
    let lab = Lab::in_subnet([10, 77, 0], &NAMES);
    let (_checks, [agent, _second, _third]) = recorded_cluster(&lab);
    for (file, format) in [
        ("api-services.json", Json::to_string as fn(&Json) -> String),
        ("api-services-frontend.json", Json::to_string),
        ("api-services-sick.json", Json::to_string),
        ("api-state.json", Json::compact),
    ] {
        let response = replay(&agent, file);
        assert_eq!(response.body, format(&response.json()), "{file}");
        assert_like_recording(&response.body, file);
    }
    let (page, recorded) = (replay(&agent, "servers.txt"), recording("servers.txt"));
    assert_eq!(masked_lines(&page.body), masked_lines(&recorded));
}

#[test]
fn watch_sends_state_at_once_and_after_change() {
    let lab = Lab::in_subnet([10, 77, 0], &NAMES);
    let (checks, [agent, _second, _third]) = recorded_cluster(&lab);
    let streams = [
        ("/api/watch", "api-watch.1.json"),
        (
            "/watch?by_service=false",
            "api-watch-by_service-false.1.json",
        ),
    ]
    .map(|(path, file)| {
        let mut stream = agent.host.stream(agent.api_address(), path).expect(path);
        let content_type = ("Content-Type".into(), "application/json".into());
        assert!(stream.headers.contains(&content_type), "{stream:?}");
        assert_like_recording(&stream.next(Duration::from_secs(1)), file);
        stream
    });
    // The only unhealthy instance, on another host, recovers.
    checks[1].set("/h/7", MockResponse::ok("better"));
    for mut stream in streams {
        let next = stream.next(WAIT_TIMEOUT);
        assert!(next.contains(r#""Name":"sick""#), "{next}");
        assert!(!next.contains(r#""Status":2"#), "{next}");
    }
}

#[test]
fn errors_and_redirects_match_go_sidecar() {
    let lab = Lab::new(&["web-01"]);
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_PROXY", "none");
    let agent = agent.first_host().start();
    for file in [
        "err-no-such-service.json",
        "err-drain-unknown.json",
        "root-redirect.txt",
    ] {
        assert_eq!(replay(&agent, file).body, recording(file), "{file}");
    }
}
