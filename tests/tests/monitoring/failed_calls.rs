//! Calls that fail without a status from 500, in all data planes, and the figures by instance and version.

use std::{io::ErrorKind, net::Shutdown, thread, time::Duration};

use blackbox::{Agent, AgentBuilder, Host, Lab, MockResponse, Responder};
use serde_json::{Value, json};

use crate::fixtures::{agent::get_json, check::*, plane::*};

/// Ports of the instances.
const OLD: u16 = 8300;
const NEW: u16 = 8301;
/// Service ports.
const WEB: u16 = 10_000;
const DB: u16 = 10_001;

/// Traffic of a service in the last hour, from a question with this query.
fn traffic_with(agent: &Agent, service: &str, query: &str) -> Check<Value> {
    let document = get_json(agent, &format!("/api/v2/traffic?window=1h{query}"))?;
    let mut services = document["services"].as_array().into_iter().flatten();
    let traffic = services.find(|traffic| traffic["name"] == service).cloned();
    traffic.ok_or_else(|| format!("no {service} in {document}"))
}

fn traffic(agent: &Agent, service: &str) -> Check<Value> {
    traffic_with(agent, service, &format!("&service={service}"))
}

fn expect(agent: &Agent, service: &str, key: &str, value: impl Into<Value>) -> Value {
    let value = value.into();
    wait(key, || {
        let traffic = traffic(agent, service)?;
        ensure(traffic[key] == value, (&value, &traffic)).map(|()| traffic)
    })
}

/// Waits until the data plane counts calls to a service.
fn wait_counted(agent: &Agent, service: &str, port: u16) {
    wait("calls are counted", || {
        let response = agent.host.get(proxied(port), "/").map_err(describe)?;
        let traffic = traffic(agent, service)?;
        ensure(
            response.status == 200 && traffic["instances"] != json!([]),
            traffic,
        )
    });
}

fn errors(agent: &Agent, service: &str) -> u64 {
    wait(service, || traffic(agent, service))["errors"]
        .as_u64()
        .unwrap()
}

/// Sends a request that gets no response, and gives up after a while.
fn give_up(host: &Host, instance: &Responder) {
    let earlier = instance.request_times("/hang").len();
    let client = host.send_without_reading(proxied(WEB), "/hang").unwrap();
    wait("the request has arrived", || {
        equals(instance.request_times("/hang").len(), earlier + 1)
    });
    // The client's timeout.
    thread::sleep(Duration::from_millis(200));
    client.shutdown(Shutdown::Both).unwrap();
}

/// Returns the traffic after three clients have given up, which the data plane counts or names as unseen.
fn hang(plane: Plane) -> Value {
    let lab = Lab::new(&["solo"]);
    let (host, proxy) = (lab.host(0), plane.on(&lab, 0));
    let instance = Responder::start(host, any(OLD));
    instance.set_raw("/hang", "");
    let agent = proxy.agent(&[target("web", "http", OLD, WEB)]).start();
    wait_counted(&agent, "web", WEB);
    let earlier = errors(&agent, "web");
    (0..3).for_each(|_| give_up(host, &instance));
    if traffic(&agent, "web").unwrap()["unseen_errors"]
        .to_string()
        .contains("HAProxy counts only")
    {
        assert_eq!(plane, Plane::Runtime);
    } else {
        let web = expect(&agent, "web", "errors", earlier + 3);
        assert_eq!(web["instances"][0]["errors"], 3, "{web}");
        assert_eq!(web["unseen_errors"], json!([]));
    }
    let web = traffic(&agent, "web").unwrap();
    for (name, key) in [("calls", "total"), ("call_errors", "errors")] {
        let series = format!("sidecar_service_{name}_total{{service=\"web\"}}");
        assert_eq!(metric(&agent, &series).ok(), web[key].as_f64());
    }
    web
}

#[test]
fn clients_that_give_up_are_errors_with_their_time() {
    let web = hang(Plane::Builtin);
    assert!(web["p99_ms"].as_f64() > Some(190.0), "{web}");
}

#[test]
fn envoy_counts_clients_that_give_up() {
    hang(Plane::Envoy);
}

#[test]
fn haproxy_counts_clients_that_give_up_or_says_that_it_cannot() {
    hang(Plane::Runtime);
}

#[test]
fn refused_connections_are_errors_in_all_data_planes() {
    let lab = Lab::new(&Plane::HOSTS);
    let _instance = Responder::start(lab.host(0), any(OLD));
    let proxies = Vec::from_iter(
        (0..)
            .zip(Plane::ALL)
            .map(|(host, plane)| plane.on(&lab, host)),
    );
    let mut agents = vec![proxies[0].agent(&[target("db", "tcp", OLD, DB)]).start()];
    agents.extend(proxies[1..].iter().map(|proxy| proxy.agent(&[]).start()));
    for agent in &agents {
        wait_served(&agent.host, DB, "/");
    }
    announce(&lab, &mut agents[0], &[]);
    for agent in &agents {
        let own_errors = || {
            traffic(agent, "db")?;
            metric(agent, "sidecar_service_call_errors_total{service=\"db\"}")
        };
        wait("refusals are counted", || {
            let is_refused = agent.host.get(proxied(DB), "/").is_err();
            ensure(is_refused && own_errors()? > 0.0, &agent.host.name)
        });
        let earlier = own_errors().unwrap();
        for _ in 0..5 {
            agent.host.get(proxied(DB), "/").unwrap_err();
        }
        wait("each counts once", || equals(own_errors()?, earlier + 5.0));
    }
    let refusal = lab.host(0).connect(proxied(DB)).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
    expect(&agents[0], "db", "failing", true);
}

#[test]
fn errors_that_cannot_be_seen_are_named_and_not_zero() {
    let lab = Lab::new(&["solo"]);
    let _instance = Responder::start(lab.host(0), any(OLD));
    let agent = AgentBuilder::new(&lab, 0).kernel();
    let agent = without_capabilities(&lab, agent, "-net_raw");
    let mut agent = agent.services(&[target("db", "tcp", OLD, DB)]).start();
    wait("the kernel has the route", || {
        equals(metric(&agent, "sidecar_kernel_services ")?, 1.0)
    });
    wait_counted(&agent, "db", DB);
    let db = traffic(&agent, "db").unwrap();
    assert!(
        db["error_share"].is_null() && db["instances"][0]["error_share"].is_null(),
        "{db}"
    );
    contains(&db["unseen_errors"], "the kernel makes directly").unwrap();
    announce(&lab, &mut agent, &[]);
    wait("the closed port is named", || {
        contains(&traffic(&agent, "db")?["unseen_errors"], "closed port")
    });
}

#[test]
fn failing_version_is_named_with_the_calls_of_all_hosts() {
    let lab = Lab::new(&["server", "client", "other"]);
    let _old = Responder::start(lab.host(0), any(OLD));
    let new = Responder::start(lab.host(0), any(NEW));
    new.set("/cart", MockResponse::status(500));
    let instance = |port, image| with(target("web", "http", port, WEB), "Image", image);
    let both = [instance(OLD, "web:1"), instance(NEW, "web:2")];
    let start = |host, services: &[Value]| {
        let agent = AgentBuilder::new(&lab, host).services(services);
        agent.env("SIDECAR_PROXY", "builtin").start()
    };
    let mut agents = [start(0, &both), start(1, &[]), start(2, &[])];
    for agent in &agents {
        wait("both are routed", || {
            let proxy = get_json(agent, "/api/v2/proxy")?.to_string();
            let ready =
                [r#""listening":true"#, r#""avoided""#].map(|key| proxy.matches(key).count());
            equals(ready, [1, 2])
        });
    }
    // Only one host sees errors.
    let calls = [(1, "/cart"), (2, "/")].map(|(host, path)| {
        let statuses = (0..20).map(|_| lab.host(host).get(proxied(WEB), path).unwrap().status);
        statuses.filter(|status| *status == 500).count()
    });
    let of_new = new.request_times("/cart").len() + new.request_times("/").len();
    let expected = json!([["1", 40 - of_new, 0, false], ["2", of_new, calls[0], true]]);
    announce(&lab, &mut agents[0], &both[..1]);
    wait("the versions have their figures", || {
        let web = traffic_with(&agents[0], "web", "")?;
        let versions = web["versions"].as_array().into_iter().flatten();
        let rows = versions
            .map(|row| json!([row["version"], row["total"], row["errors"], row["failing"]]));
        equals(&Value::from_iter(rows), &expected)
    });
}
