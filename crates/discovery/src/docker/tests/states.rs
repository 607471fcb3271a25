//! Containers that stop, pause, get another name or fail their check.

use serde_json::Value;
use tokio::time::Instant;

use super::*;

#[tokio::test]
async fn stop_signal_marks_the_instance_as_leaving() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    send(&mut stream, &[&kill(15, A)]).await;
    let leaving = "aaaaaaaaaaaa web [32768] leaving";
    assert_eq!(source.next().await, format!("apply {leaving}"));
    // It is still listed, and a requested listing does not end that.
    send(&mut stream, &["?\n"]).await;
    assert_eq!(source.listing().await, [format!("listed {leaving}")]);
    let remark = source.shown()["remarks"][0].clone();
    assert_eq!(remark["subject"], "web_1 (aaaaaaaaaaaa)");
    assert!(
        remark["remarks"][0]
            .as_str()
            .unwrap()
            .starts_with("it received a stop signal")
    );
    // A restart starts over, with another port.
    engine.containers.lock().await[0] = container(A, "web", 40000);
    send(&mut stream, &[&event("die", A), &event("start", A)]).await;
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
    assert_eq!(source.next().await, "apply aaaaaaaaaaaa web [40000]");
}

#[tokio::test]
async fn other_signals_count_only_as_the_configured_stop_signal() {
    let mut graceful = container(B, "db", 32769);
    graceful["Inspected"] = json!({"Config": {"StopSignal": "SIGWINCH"}});
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768), graceful]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    // HUP, USR1 and WINCH for one, and then WINCH for the other.
    let signals = [kill(1, A), kill(10, A), kill(28, A), kill(28, B)];
    send(&mut stream, &signals.each_ref().map(String::as_str)).await;
    assert_eq!(source.next().await, "apply bbbbbbbbbbbb db [32769] leaving");
}

#[tokio::test(start_paused = true)]
async fn container_that_survives_its_grace_period_returns() {
    let mut patient = container(A, "web", 32768);
    patient["Inspected"] = json!({"Config": {"StopTimeout": 60}});
    let mut engine = FakeEngine::start(vec![patient]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    let started = Instant::now();
    send(&mut stream, &[&kill(15, A)]).await;
    let leaving = "apply aaaaaaaaaaaa web [32768] leaving";
    assert_eq!(source.next().await, leaving);
    while source.listing().await != ["listed aaaaaaaaaaaa web [32768]"] {}
    let grace = started.elapsed().as_secs();
    assert!((65..=67).contains(&grace), "{grace} s");
    assert!(source.shown()["remarks"].as_array().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn stale_listing_does_not_revive_an_ended_container() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    // The engine still lists it after reporting its end.
    send(&mut stream, &[&event("die", A), "?\n"]).await;
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
    assert_eq!(source.listing().await, [""; 0]);
    // If it is still listed after a while, it runs.
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
}

#[tokio::test]
async fn follows_pause_unpause_and_rename() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let naming = Naming::pattern("^/(.+)_1$").unwrap();
    let mut source = Source::with(DockerConfig {
        naming,
        ..config(engine.endpoint())
    });
    source.listing().await;
    let mut stream = engine.event_stream().await;
    send(&mut stream, &[&event("pause", A)]).await;
    let leaving = "apply aaaaaaaaaaaa web [32768] leaving";
    assert_eq!(source.next().await, leaving);
    // The listing may still show it as paused.
    engine.containers.lock().await[0]["State"] = json!("paused");
    send(&mut stream, &[&event("unpause", A)]).await;
    assert_eq!(source.next().await, "apply aaaaaaaaaaaa web [32768]");
    engine.containers.lock().await[0] = container(A, "shop", 32768);
    send(&mut stream, &[&event("rename", A)]).await;
    assert_eq!(source.next().await, "apply aaaaaaaaaaaa shop [32768]");
}

#[tokio::test]
async fn docker_health_includes_its_output() {
    let checked = |status: &str, output: &str| {
        let mut it = container(A, "web", 32768);
        it["Labels"]["HealthCheck"] = json!("Docker");
        it["Status"] = json!(format!("Up 3 seconds ({status})"));
        let health = json!({"Status": status, "Log": [{"Output": output}]});
        it["Inspected"] = json!({"State": {"Health": health}});
        it
    };
    let mut engine = FakeEngine::start(vec![checked("health: starting", "")]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(
        source.listing().await,
        ["listed aaaaaaaaaaaa web [32768] None "]
    );
    let mut stream = engine.event_stream().await;
    for (status, output, told) in [
        ("healthy", "fine", "Some(true) fine"),
        ("unhealthy", "refused", "Some(false) refused"),
    ] {
        engine.containers.lock().await[0] = checked(status, output);
        send(
            &mut stream,
            &[&event(&format!("health_status: {status}"), A)],
        )
        .await;
        let told = format!("apply aaaaaaaaaaaa web [32768] {told}");
        assert_eq!(source.next().await, told);
    }
}

#[tokio::test]
async fn podman_health_is_read_by_inspection() {
    let checked = |id: &str, name: &str, status: &str, output: &str| {
        let mut it = container(id, name, 32768);
        it["Labels"]["HealthCheck"] = json!("Docker");
        it["Status"] = json!("Up 3 seconds");
        let health = json!({"Status": status, "FailingStreak": 0, "Log": [{"Output": output}]});
        it["Inspected"] = json!({"State": {"Running": true, "Health": health}});
        it
    };
    let unchecked = checked(B, "db", "", "");
    let mut engine = FakeEngine::start(vec![checked(A, "web", "starting", ""), unchecked]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(
        source.listing().await,
        [
            "listed aaaaaaaaaaaa web [32768] None ",
            "listed bbbbbbbbbbbb db [32768]"
        ]
    );
    let mut stream = engine.event_stream().await;
    for (status, output, told) in [
        ("healthy", "fine", "Some(true) fine"),
        ("unhealthy", "refused", "Some(false) refused"),
    ] {
        engine.containers.lock().await[0] = checked(A, "web", status, output);
        send(&mut stream, &[&event("health_status", A)]).await;
        let told = format!("apply aaaaaaaaaaaa web [32768] {told}");
        assert_eq!(source.next().await, told);
    }
    // The next listing makes up for a missed event.
    engine.containers.lock().await[1] = checked(B, "db", "healthy", "fine again");
    send(&mut stream, &["{\n"]).await;
    let listed = [
        "listed aaaaaaaaaaaa web [32768] Some(false) refused",
        "listed bbbbbbbbbbbb db [32768] Some(true) fine again",
    ];
    assert_eq!(source.listing().await, listed);
    // Without a usable answer of the engine, the last known health stays.
    engine.containers.lock().await[1]["Inspected"] = json!([]);
    send(&mut stream, &["{\n"]).await;
    assert_eq!(source.listing().await, listed);
}

/// Podman 4 sends the event before it stores the result.
#[tokio::test]
async fn recheck_finds_health_stored_after_its_event() {
    let checked = |status: &str| {
        let mut it = container(A, "web", 32768);
        it["Labels"]["HealthCheck"] = json!("Docker");
        it["Inspected"] = json!({"State": {"Running": true, "Health": {"Status": status}}});
        it
    };
    let mut engine = FakeEngine::start(vec![checked("starting")]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(
        source.listing().await,
        ["listed aaaaaaaaaaaa web [32768] None "]
    );
    let mut stream = engine.event_stream().await;
    let event = event("health_status", A);
    // One request for the listing, and one for the description.
    send_and_wait(&mut engine, &mut stream, &event, 2).await;
    engine.containers.lock().await[0] = checked("healthy");
    let told = "apply aaaaaaaaaaaa web [32768] Some(true) ";
    assert_eq!(source.next().await, told);
}

/// A container that does not run, as the engine lists and describes it.
fn exited(id: &str, name: &str, exit_code: i64, state: Value) -> Value {
    let mut container = container(id, name, 32768);
    container["State"] = json!("exited");
    container["Status"] = json!(format!("Exited ({exit_code}) 3 minutes ago"));
    container["Ports"] = json!([]);
    container["Inspected"] = json!({
        "State": state,
        "Config": {"ExposedPorts": {"80/tcp": {}, "81/tcp": {}}},
        "HostConfig": {
            "PublishAllPorts": true,
            "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]},
        },
    });
    container
}

#[tokio::test]
async fn crash_is_announced_until_start_or_removal() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    let crashed = "aaaaaaaaaaaa web [32768] exited with code 1: docker logs web_1";
    for end in ["start", "destroy"] {
        // The container is still listed as running, and then as stopped. Docker disconnects it after its end.
        let left = network_event("disconnect", A);
        send(&mut stream, &[&failure(1, A), &left, "?\n"]).await;
        assert_eq!(source.next().await, format!("apply {crashed}"));
        assert_eq!(source.listing().await, [format!("listed {crashed}")]);
        engine.containers.lock().await[0] = exited(A, "web", 1, json!({}));
        send(&mut stream, &["?\n"]).await;
        assert_eq!(source.listing().await, [format!("listed {crashed}")]);
        // A second look at the container may come before the event.
        match end {
            "start" => engine.containers.lock().await[0] = container(A, "web", 32768),
            _ => engine.containers.lock().await.clear(),
        }
        send(&mut stream, &[&event(end, A)]).await;
        let told = match end {
            "start" => "apply aaaaaaaaaaaa web [32768]",
            _ => "delete aaaaaaaaaaaa",
        };
        assert_eq!(source.next().await, told);
    }
}

#[tokio::test]
async fn stopped_container_has_not_crashed() {
    let both = vec![container(A, "web", 32768), container(B, "db", 32769)];
    let mut engine = FakeEngine::start(both);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    send(&mut stream, &[&kill(15, A), &failure(1, A)]).await;
    let leaving = "apply aaaaaaaaaaaa web [32768] leaving";
    assert_eq!(source.next().await, leaving);
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
    // Some versions of Docker report the stop first.
    send(&mut stream, &[&event("stop", B), &failure(1, B)]).await;
    assert_eq!(source.next().await, "delete bbbbbbbbbbbb");
    let stopped = [(A, "web"), (B, "db")].map(|(id, name)| exited(id, name, 1, json!({})));
    *engine.containers.lock().await = stopped.into();
    send(&mut stream, &["?\n"]).await;
    assert_eq!(source.listing().await, [""; 0]);
}

#[tokio::test]
async fn crash_before_the_agent_started_is_found() {
    let id = |number: usize| format!("{number:0>12}{:0>52}", 0);
    let mut command = exited(&id(5), "web", 1, json!({}));
    command["Labels"] = json!({});
    let engine = FakeEngine::start(vec![
        exited(&id(0), "web", 1, json!({})),
        exited(&id(1), "web", 137, json!({"OOMKilled": true})),
        exited(&id(2), "web", 137, json!({"OOMKilled": false})),
        exited(&id(3), "web", 143, json!({})),
        exited(&id(4), "web", 0, json!({})),
        command,
    ]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(
        source.listing().await,
        [
            "listed 000000000000 web [8080, 81] exited with code 1: docker logs web_1",
            "listed 000000000001 web [8080, 81] exited with code 137: docker logs web_1",
        ]
    );
}
