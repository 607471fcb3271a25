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

fn diagnostics(source: &Source) -> String {
    source.status()["remarks"].to_string()
}

/// Waits for a diagnostic. No listing until then may contain an instance.
async fn await_diagnostic(session: &mut Session, remark: &str) {
    while !diagnostics(&session.source).contains(remark) {
        assert_eq!(session.listing().await, [""; 0]);
    }
}

#[tokio::test]
async fn recheck_finds_port_changed_by_a_network_event() {
    let mut session = Session::with_web().await;
    for (action, port) in [("connect", 32769), ("disconnect", 32770)] {
        // When the event arrives, the listing still has the old port.
        let event = network_event(action, A);
        session.send_and_wait(&event, 1).await;
        session.daemon.set(0, container(A, "web", port)).await;
        let expected = format!("apply aaaaaaaaaaaa web [{port}]");
        session.expect(expected).await;
    }
}

#[tokio::test]
async fn shared_network_announces_the_ports_of_its_owner() {
    let web = |second| user_of(B, container(A, "web", 0), second);
    let mut session = Session::start([web(2), vpn(9111, 1)]).await;
    assert_eq!(session.listed, ["listed aaaaaaaaaaaa web [9111]"]);
    assert_eq!(diagnostics(&session.source), "[]");

    // The owner has another port.
    session.daemon.set(1, vpn(9222, 1)).await;
    session.send(&[&network_event("connect", B)]).await;
    assert_eq!(session.listing().await, ["listed aaaaaaaaaaaa web [9222]"]);

    // The owner exits, and has a new network after its restart.
    session.send(&[&kill(15, B)]).await;
    while !session.listing().await.is_empty() {}
    assert!(diagnostics(&session.source).contains("uses the network of vpn_1, which is stopping"));
    let mut exited = vpn(9222, 1);
    exited["State"] = json!("exited");
    exited["Inspected"] = json!({"State": {"Running": false}});
    session.daemon.set(1, exited).await;
    session.send(&[&event("die", B)]).await;
    let stopped = "docker start bbbbbbbbbbbb && docker restart web_1";
    await_diagnostic(&mut session, stopped).await;
    session.daemon.set(1, vpn(9222, 3)).await;
    session.send(&[&event("start", B)]).await;
    let remark = "vpn_1, which owns the network, was started after web_1; docker restart web_1";
    await_diagnostic(&mut session, remark).await;
    session.daemon.set(0, web(4)).await;
    session.send(&[&event("die", A), &event("start", A)]).await;
    while session.listing().await.is_empty() {}
    assert_eq!(diagnostics(&session.source), "[]");

    session.daemon.containers.lock().await.pop();
    session.send(&[&event("die", B)]).await;
    let remark = "bbbbbbbbbbbb, which owned the network, was removed";
    await_diagnostic(&mut session, remark).await;
}

#[tokio::test]
async fn unreachable_private_port_is_omitted_with_a_remedy() {
    // The fake daemon names networks after their drivers.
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
        let session = Session::start(containers).await;
        assert_eq!(session.listed, ["listed aaaaaaaaaaaa web []"]);
        let remark = diagnostics(&session.source);
        let cause = "192.0.2.7 is not on a bridge of this host";
        assert!(remark.contains(cause), "{remark}");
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
    // The fake daemon names networks after their drivers.
    let session = Session::start([of(A, "macvlan"), of(B, "bridge")]).await;
    let status = session.source.status();
    let remarks = status["remarks"].as_array().unwrap();
    let [remark] = &remarks[..] else {
        panic!("{status}");
    };
    assert_eq!(remark["subject"], "macvlan_1 (aaaaaaaaaaaa)");
    let notice = remark["remarks"].to_string();
    for part in ["own containers in a macvlan network", "HealthCheck=Docker"] {
        assert!(notice.contains(part), "{notice}");
    }
}

#[tokio::test]
async fn container_that_has_just_ended_gets_no_advice_about_its_network() {
    let lately = catalog::Timestamp::from(std::time::SystemTime::now()).to_string();
    let long_ago = "2020-02-03T12:00:00Z";
    for (process, restarts, ended, has_advice) in [
        (0, 0, &*lately, false),
        (7, 1, &lately, false),
        (7, 1, long_ago, true),
        // `docker restart`.
        (7, 0, &lately, true),
    ] {
        let mut web = container(A, "web", 0);
        web["NetworkSettings"] = json!({"Networks": {"overlay": {"IPAddress": "192.0.2.7"}}});
        web["Inspected"] =
            json!({"RestartCount": restarts, "State": {"Pid": process, "FinishedAt": ended}});
        let remark = diagnostics(&Session::start([web]).await.source);
        assert_eq!(remark.contains("CAP_SYS_ADMIN"), has_advice, "{remark}");
    }
}
