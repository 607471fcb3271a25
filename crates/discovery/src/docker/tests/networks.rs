//! Containers with changing networks, and containers that use the network of another one.

use serde_json::Value;

use super::*;

/// `container` with the network of another one, and started at this second.
fn user_of(owner: &str, mut container: Value, second: u32) -> Value {
    container["HostConfig"] = json!({"NetworkMode": format!("container:{owner}")});
    container["Ports"] = json!([]);
    started(container, second)
}

fn started(mut container: Value, second: u32) -> Value {
    let at = format!("2026-01-01T00:00:{second:02}Z");
    container["Inspected"] = json!({"State": {"Running": true, "StartedAt": at}});
    container
}

/// A container that publishes port 80 and is hidden from discovery.
fn vpn(port: u16, second: u32) -> Value {
    let mut vpn = started(container(B, "vpn", port), second);
    vpn["Labels"] = json!({"SidecarDiscover": "false"});
    vpn
}

fn remarks(source: &Source) -> String {
    source.shown()["remarks"].to_string()
}

#[tokio::test]
async fn recheck_finds_port_changed_by_a_network_event() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    for (action, port) in [("connect", 32769), ("disconnect", 32770)] {
        // When the event arrives, the listing still has the old port.
        let event = network_event(action, A);
        send_and_wait(&mut engine, &mut stream, &event, 1).await;
        engine.containers.lock().await[0] = container(A, "web", port);
        assert_eq!(
            source.next().await,
            format!("apply aaaaaaaaaaaa web [{port}]")
        );
    }
}

#[tokio::test]
async fn shared_network_announces_the_ports_of_its_owner() {
    let web = |second| user_of(B, container(A, "web", 0), second);
    let mut engine = FakeEngine::start(vec![web(2), vpn(9111, 1)]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [9111]"]);
    assert_eq!(remarks(&source), "[]");
    let mut stream = engine.event_stream().await;

    // The owner has another port.
    engine.containers.lock().await[1] = vpn(9222, 1);
    send(&mut stream, &[&network_event("connect", B)]).await;
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [9222]"]);

    // The owner ends, and has a new network after its restart.
    send(&mut stream, &[&kill(15, B)]).await;
    while !source.listing().await.is_empty() {}
    assert!(remarks(&source).contains("uses the network of vpn_1, which is stopping"));
    engine.containers.lock().await[1]["State"] = json!("exited");
    engine.containers.lock().await[1]["Inspected"] = json!({"State": {"Running": false}});
    send(&mut stream, &[&event("die", B)]).await;
    let stopped = "docker start bbbbbbbbbbbb && docker restart web_1";
    while !remarks(&source).contains(stopped) {
        assert_eq!(source.listing().await, [""; 0]);
    }
    engine.containers.lock().await[1] = vpn(9222, 3);
    send(&mut stream, &[&event("start", B)]).await;
    while !remarks(&source)
        .contains("vpn_1, which owns the network, was started after web_1; docker restart web_1")
    {
        assert_eq!(source.listing().await, [""; 0]);
    }
    engine.containers.lock().await[0] = web(4);
    send(&mut stream, &[&event("die", A), &event("start", A)]).await;
    while source.listing().await.is_empty() {}
    assert_eq!(remarks(&source), "[]");

    engine.containers.lock().await.pop();
    send(&mut stream, &[&event("die", B)]).await;
    while !remarks(&source).contains("bbbbbbbbbbbb, which owned the network, was removed") {
        assert_eq!(source.listing().await, [""; 0]);
    }
}

#[tokio::test]
async fn unreachable_private_port_is_omitted_with_a_remedy() {
    // The fake engine names networks after their drivers.
    let private = |id, driver: &str| {
        let mut container = container(id, "web", 0);
        container["NetworkSettings"] = json!({"Networks": {driver: {"IPAddress": "192.0.2.7"}}});
        container
    };
    let mut task = private(A, "overlay");
    task["Labels"]["com.docker.swarm.service.name"] = json!("shop");
    let mut owner = private(B, "macvlan");
    owner["Labels"] = json!({"SidecarDiscover": "false"});
    let user = user_of(B, container(A, "web", 0), 2);
    for (containers, remedy) in [
        (
            vec![task],
            "docker service update --publish-rm 80 --publish-add mode=host,target=80 shop",
        ),
        (
            vec![user, started(owner, 1)],
            "connect the container to a bridge network",
        ),
    ] {
        let engine = FakeEngine::start(containers);
        let mut source = Source::start(engine.endpoint());
        assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web []"]);
        let remark = remarks(&source);
        assert!(
            remark.contains("192.0.2.7 is not on a bridge of this host"),
            "{remark}"
        );
        assert!(remark.contains(remedy), "{remark}");
    }
}

#[tokio::test]
async fn macvlan_container_has_a_remark_with_remedies() {
    let of = |id, network: &str| {
        let mut container = container(id, network, 0);
        container["Labels"]["SidecarNetwork"] = json!(network);
        container["NetworkSettings"] = json!({"Networks": {network: {"IPAddress": "192.0.2.7"}}});
        container
    };
    // The fake engine names networks after their drivers.
    let engine = FakeEngine::start(vec![of(A, "macvlan"), of(B, "bridge")]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let shown = source.shown();
    let remarks = shown["remarks"].as_array().unwrap();
    let [remark] = &remarks[..] else {
        panic!("{shown}");
    };
    assert_eq!(remark["subject"], "macvlan_1 (aaaaaaaaaaaa)");
    let remark = remark["remarks"].to_string();
    for part in ["own containers in a macvlan network", "HealthCheck=Docker"] {
        assert!(remark.contains(part), "{remark}");
    }
}
