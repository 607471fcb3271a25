//! Containers that stop, pause, get another name or fail their check.

use serde_json::Value;
use tokio::time::Instant;

use super::*;

#[tokio::test]
async fn stop_signal_marks_the_instance_as_leaving() {
    let mut session = Session::with_web().await;
    session.send(&[&kill(15, A)]).await;
    let leaving = "aaaaaaaaaaaa web [32768] leaving";
    session.expect(format!("apply {leaving}")).await;
    // The container is still listed as running, but a new listing does not clear its leaving state.
    assert_eq!(session.relist().await, [format!("listed {leaving}")]);
    let remark = session.source.status()["remarks"][0].clone();
    assert_eq!(remark["subject"], "web_1 (aaaaaaaaaaaa)");
    let state = remark["remarks"][0].as_str().unwrap();
    assert!(state.starts_with("it received a stop signal"), "{state}");
    // A restart starts over, with another port.
    session.daemon.set(0, container(A, "web", 40000)).await;
    session.send(&[&event("die", A), &event("start", A)]).await;
    session.expect("delete aaaaaaaaaaaa").await;
    session.expect("apply aaaaaaaaaaaa web [40000]").await;
}

#[tokio::test(start_paused = true)]
async fn killed_container_is_withdrawn_before_its_end() {
    let mut session = Session::with_web().await;
    session.send(&[&kill(9, A)]).await;
    session.expect(WEB_LEAVING).await;
    session.expect("delete aaaaaaaaaaaa").await;
    // A large process takes seconds to exit, and stays listed meanwhile.
    session.source.silence(Duration::from_secs(5)).await;
    assert_eq!(session.relist().await, [""; 0]);
    // The exit is not a crash, and the container can start again.
    session.send(&[&failure(137, A), &event("start", A)]).await;
    session.expect("apply aaaaaaaaaaaa web [32768]").await;
}

#[tokio::test]
async fn other_signals_count_only_as_the_configured_stop_signal() {
    let mut graceful = container(B, "db", 32769);
    graceful["Inspected"] = json!({"Config": {"StopSignal": "SIGWINCH"}});
    let mut session = Session::start([container(A, "web", 32768), graceful]).await;
    // HUP, USR1 and WINCH for one, and then WINCH for the other.
    let signals = [kill(1, A), kill(10, A), kill(28, A), kill(28, B)];
    session.send(&[&signals.concat()]).await;
    session
        .expect("apply bbbbbbbbbbbb db [32769] leaving")
        .await;
}

#[tokio::test(start_paused = true)]
async fn container_that_survives_its_grace_period_returns() {
    let mut patient = container(A, "web", 32768);
    patient["Inspected"] = json!({"Config": {"StopTimeout": 60}});
    let mut session = Session::start([patient]).await;
    let started = Instant::now();
    session.send(&[&kill(15, A)]).await;
    session.expect(WEB_LEAVING).await;
    while session.listing().await != ["listed aaaaaaaaaaaa web [32768]"] {}
    let grace = started.elapsed().as_secs();
    assert!((65..=67).contains(&grace), "{grace} s");
    assert!(
        session.source.status()["remarks"]
            .as_array()
            .unwrap()
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn stale_listing_does_not_revive_an_ended_container() {
    let mut session = Session::with_web().await;
    // Docker still lists the container after reporting its exit.
    session.send(&[&event("die", A), "?\n"]).await;
    session.expect("delete aaaaaaaaaaaa").await;
    assert_eq!(session.listing().await, [""; 0]);
    // If the container is still listed after a while, it counts as running.
    assert_eq!(session.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
}

#[tokio::test]
async fn follows_pause_unpause_and_rename() {
    let naming = ServiceNaming::from_pattern("^/(.+)_1$").unwrap();
    let web = [container(A, "web", 32768)];
    let mut session = Session::configured(web, |config| config.naming = naming).await;
    session.send(&[&event("pause", A)]).await;
    session.expect(WEB_LEAVING).await;
    // The listing may still show it as paused.
    session.daemon.containers.lock().await[0]["State"] = json!("paused");
    session.send(&[&event("unpause", A)]).await;
    session.expect("apply aaaaaaaaaaaa web [32768]").await;
    session.daemon.set(0, container(A, "shop", 32768)).await;
    session.send(&[&event("rename", A)]).await;
    session.expect("apply aaaaaaaaaaaa shop [32768]").await;
}

/// A container with `HealthCheck=Docker`. As with Podman, only its inspection has the result.
fn with_health(id: &str, name: &str, status: &str, output: &str) -> Value {
    let mut container = container(id, name, 32768);
    container["Labels"]["HealthCheck"] = json!("Docker");
    container["Status"] = json!("Up 3 seconds");
    let health = json!({"Status": status, "FailingStreak": 0, "Log": [{"Output": output}]});
    container["Inspected"] = json!({"State": {"Running": true, "Health": health}});
    container
}

#[tokio::test]
async fn docker_health_includes_its_output() {
    let checked = |status: &str, output: &str| {
        let mut web = with_health(A, "web", status, output);
        web["Status"] = json!(format!("Up 3 seconds ({status})"));
        web
    };
    let mut session = Session::start([checked("health: starting", "")]).await;
    assert_eq!(session.listed, ["listed aaaaaaaaaaaa web [32768] None "]);
    for (status, output, expected) in [
        ("healthy", "fine", "Some(true) fine"),
        ("unhealthy", "refused", "Some(false) refused"),
    ] {
        session.daemon.set(0, checked(status, output)).await;
        let event = event(&format!("health_status: {status}"), A);
        session.send(&[&event]).await;
        let expected = format!("apply aaaaaaaaaaaa web [32768] {expected}");
        session.expect(expected).await;
    }
}

#[tokio::test]
async fn podman_health_is_read_by_inspection() {
    let unchecked = with_health(B, "db", "", "");
    let mut session = Session::start([with_health(A, "web", "starting", ""), unchecked]).await;
    assert_eq!(
        session.listed,
        [
            "listed aaaaaaaaaaaa web [32768] None ",
            "listed bbbbbbbbbbbb db [32768]"
        ]
    );
    for (status, output, expected) in [
        ("healthy", "fine", "Some(true) fine"),
        ("unhealthy", "refused", "Some(false) refused"),
    ] {
        let web = with_health(A, "web", status, output);
        session.daemon.set(0, web).await;
        session.send(&[&event("health_status", A)]).await;
        let expected = format!("apply aaaaaaaaaaaa web [32768] {expected}");
        session.expect(expected).await;
    }
    // The next listing makes up for a missed event.
    let db = with_health(B, "db", "healthy", "fine again");
    session.daemon.set(1, db).await;
    let listed = [
        "listed aaaaaaaaaaaa web [32768] Some(false) refused",
        "listed bbbbbbbbbbbb db [32768] Some(true) fine again",
    ];
    assert_eq!(session.relist().await, listed);
    // Without a usable response from Docker, the last known health stays.
    session.daemon.containers.lock().await[1]["Inspected"] = json!([]);
    assert_eq!(session.relist().await, listed);
}

/// Podman 4 sends the event before it stores the result.
#[tokio::test]
async fn recheck_finds_health_stored_after_its_event() {
    let checked = |status| with_health(A, "web", status, "");
    let mut session = Session::start([checked("starting")]).await;
    assert_eq!(session.listed, ["listed aaaaaaaaaaaa web [32768] None "]);
    let event = event("health_status", A);
    // One request for the listing, and one for the description.
    session.send_and_wait(&event, 2).await;
    session.daemon.set(0, checked("healthy")).await;
    let expected = "apply aaaaaaaaaaaa web [32768] Some(true) ";
    session.expect(expected).await;
}

/// A container that does not run, as the daemon lists and describes it.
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
    let mut session = Session::with_web().await;
    let crashed = "aaaaaaaaaaaa web [32768] exited with code 1 (see `docker logs web_1`)";
    let restarted = vec![container(A, "web", 32768)];
    for (end, remaining, expected) in [
        ("start", restarted, "apply aaaaaaaaaaaa web [32768]"),
        ("destroy", vec![], "delete aaaaaaaaaaaa"),
    ] {
        // The container is listed as running at first, and then as stopped. Docker disconnects it
        // after it exits.
        let left = network_event("disconnect", A);
        session.send(&[&failure(1, A), &left, "?\n"]).await;
        session.expect(format!("apply {crashed}")).await;
        assert_eq!(session.listing().await, [format!("listed {crashed}")]);
        session.daemon.set(0, exited(A, "web", 1, json!({}))).await;
        assert_eq!(session.relist().await, [format!("listed {crashed}")]);
        // A delayed refresh of the container may come before the event.
        *session.daemon.containers.lock().await = remaining;
        session.send(&[&event(end, A)]).await;
        session.expect(expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn crash_outlasts_removal_by_the_engine_until_a_replacement_or_for_an_hour() {
    let crashed = "aaaaaaaaaaaa web [32768] exited with code 1";
    let kept = format!("{crashed}, and --rm has removed its log");
    for is_replaced in [true, false] {
        let mut web = container(A, "web", 32768);
        web["Inspected"] = json!({"HostConfig": {"AutoRemove": true}});
        let mut session = Session::start([web]).await;
        session.send(&[&failure(1, A)]).await;
        session
            .expect(format!("apply {crashed} (see `docker logs web_1`)"))
            .await;
        session.expect(format!("apply {kept}")).await;
        session.daemon.containers.lock().await.clear();
        session.send(&[&event("destroy", A)]).await;
        assert_eq!(session.listing().await, [format!("listed {kept}")]);
        if is_replaced {
            *session.daemon.containers.lock().await = vec![container(B, "web", 32769)];
            session.send(&[&event("start", B)]).await;
            session.expect("apply bbbbbbbbbbbb web [32769]").await;
            session.expect("delete aaaaaaaaaaaa").await;
        } else {
            tokio::time::advance(Duration::from_secs(3600)).await;
            // The first listing may have begun earlier, so only check the second.
            let (first, second) = (session.listing().await, session.listing().await);
            assert_eq!(second, [""; 0], "after {first:?}");
        }
    }
}

#[tokio::test]
async fn crash_is_announced_although_the_container_is_missed_before_its_event() {
    let mut session = Session::with_web().await;
    // A busy agent handles an earlier event when the container has already exited.
    session.daemon.containers.lock().await.clear();
    let left = network_event("disconnect", A);
    session.send(&[&left, &failure(1, A)]).await;
    session.expect(WEB_LEAVING).await;
    let crashed = "apply aaaaaaaaaaaa web [32768] exited with code 1 (see `docker logs web_1`)";
    session.expect(crashed).await;
}

#[tokio::test]
async fn stopped_container_has_not_crashed() {
    let both = [container(A, "web", 32768), container(B, "db", 32769)];
    let mut session = Session::start(both).await;
    session.send(&[&kill(15, A), &failure(1, A)]).await;
    session.expect(WEB_LEAVING).await;
    session.expect("delete aaaaaaaaaaaa").await;
    // Some versions of Docker report the stop first.
    session.send(&[&event("stop", B), &failure(1, B)]).await;
    session.expect("delete bbbbbbbbbbbb").await;
    let stopped = [(A, "web"), (B, "db")].map(|(id, name)| exited(id, name, 1, json!({})));
    *session.daemon.containers.lock().await = stopped.into();
    assert_eq!(session.relist().await, [""; 0]);
}

#[tokio::test]
async fn exit_code_of_a_signal_is_a_stop_with_podman() {
    let (docker, podman) = ("Docker/28.5.0", "Libpod/4.3.1");
    for (software, exit_code, is_out_of_memory, is_crash) in [
        (podman, 143, false, false),
        (podman, 130, false, false),
        (podman, 137, false, false),
        (podman, 137, true, true),
        (podman, 1, false, true),
        // Docker would have reported the signal of a stop.
        (docker, 143, false, true),
    ] {
        let mut web = container(A, "web", 32768);
        web["Inspected"] = json!({"State": {"OOMKilled": is_out_of_memory}});
        let daemon = FakeDaemon::start(vec![web]);
        daemon.settings.lock().await.0 = software;
        let mut session = Session::with_daemon(daemon, |_| {}).await;
        session.send(&[&failure(exit_code, A)]).await;
        let event = session.source.next().await;
        let expected = match is_crash {
            true => "apply aaaaaaaaaaaa web [32768] exited with code",
            false => "delete aaaaaaaaaaaa",
        };
        assert!(
            event.starts_with(expected),
            "{software} {exit_code}: {event}"
        );
    }
}

#[tokio::test]
async fn one_off_container_is_no_instance_and_no_crash() {
    let with_one_off = |mut container: Value, value: &str| {
        container["Labels"]["com.docker.compose.oneoff"] = json!(value);
        container
    };
    let replica = with_one_off(container(A, "web", 32768), "False");
    let job = with_one_off(container(B, "web", 32769), "True");
    let mut session = Session::start([replica, job]).await;
    let listed = ["listed aaaaaaaaaaaa web [32768]"];
    assert_eq!(session.listed, listed);
    let failed = with_one_off(exited(B, "web", 1, json!({})), "True");
    session.daemon.set(1, failed).await;
    session.send(&[&failure(1, B)]).await;
    assert_eq!(session.relist().await, listed);
}

#[tokio::test]
async fn crash_before_the_agent_started_is_found() {
    let id = |number: usize| format!("{number:0>12}{:0>52}", 0);
    let mut command = exited(&id(5), "web", 1, json!({}));
    command["Labels"] = json!({});
    let session = Session::start([
        exited(&id(0), "web", 1, json!({})),
        exited(&id(1), "web", 137, json!({"OOMKilled": true})),
        exited(&id(2), "web", 137, json!({"OOMKilled": false})),
        exited(&id(3), "web", 143, json!({})),
        exited(&id(4), "web", 0, json!({})),
        command,
    ])
    .await;
    assert_eq!(
        session.listed,
        [
            "listed 000000000000 web [8080, 81] exited with code 1 (see `docker logs web_1`)",
            "listed 000000000001 web [8080, 81] exited with code 137 (out of memory) (see `docker logs web_1`)",
        ]
    );
}

#[tokio::test]
async fn lack_of_memory_is_named_before_or_after_the_end_and_for_one_run() {
    let mut session = Session::with_web().await;
    let crashed = |reason| {
        format!(
            "apply aaaaaaaaaaaa web [32768] exited with code 137{reason} (see `docker logs web_1`)"
        )
    };
    session.send(&[&event("oom", A), &failure(137, A)]).await;
    session.expect(crashed(" (out of memory)")).await;
    session.send(&[&event("start", A)]).await;
    session.expect("apply aaaaaaaaaaaa web [32768]").await;
    session.send(&[&failure(137, A), &event("oom", A)]).await;
    session.expect(crashed("")).await;
    session.expect(crashed(" (out of memory)")).await;
}
