//! Tests of the source against a fake daemon, which controls the content and the time of each
//! event.

mod callers;
pub(super) mod fake_daemon;
mod networks;
mod outages;
mod states;

use docker::short_id;
use serde_json::json;
use tokio::time::timeout;

use self::fake_daemon::*;
use super::*;

const WEB_LEAVING: &str = "apply aaaaaaaaaaaa web [32768] leaving";

#[tokio::test]
async fn lists_containers_then_follows_events() {
    let mut session = Session::with_web().await;
    assert_eq!(session.listed, ["listed aaaaaaaaaaaa web [32768]"]);

    let db = container(B, "db", 32769);
    session.daemon.containers.lock().await.push(db);
    let events = [event("create", B), event("start", B)];
    session.send(&[&events.concat()]).await;
    session.expect("apply bbbbbbbbbbbb db [32769]").await;

    session.daemon.containers.lock().await.remove(0);
    // `stop` and `destroy` repeat `die`; the exit of an unknown container changes nothing.
    let ends = ["die", "stop", "destroy"].map(|action| event(action, A));
    session.send(&[&event("die", "cc"), &ends.concat()]).await;
    session.expect("delete aaaaaaaaaaaa").await;

    // A restart with another port, and a start of a container that is gone before it is refreshed.
    session.daemon.set(0, container(B, "db", 40000)).await;
    let events = [event("start", A), event("die", B), event("start", B)];
    session.send(&[&events.concat()]).await;
    session.expect("delete bbbbbbbbbbbb").await;
    session.expect("apply bbbbbbbbbbbb db [40000]").await;

    let requests = session.daemon.requests.lock().await.clone();
    let place = |path| requests.iter().position(|line| line.contains(path));
    let (events, listing) = (place("/events"), place("/containers/json"));
    assert!(events.unwrap() < listing.unwrap(), "{requests:?}");
}

#[tokio::test]
async fn events_may_span_chunks() {
    let mut session = Session::with_web().await;
    let [pause, die, start] = ["pause", "die", "start"].map(|action| event(action, A));
    for piece in format!("\n{pause}\r\n{die}{start}").as_bytes().chunks(7) {
        session.send(&[str::from_utf8(piece).unwrap()]).await;
    }
    session.expect(WEB_LEAVING).await;
    session.expect("delete aaaaaaaaaaaa").await;
    session.expect("apply aaaaaaaaaaaa web [32768]").await;
}

#[tokio::test]
async fn malformed_container_keeps_its_last_instance() {
    let bad = |id: &str| json!({"Id": id, "Names": ["/odd"], "Created": "yesterday"});
    let mut session = Session::start([bad(B), container(A, "web", 32768)]).await;
    assert_eq!(session.listed, ["listed aaaaaaaaaaaa web [32768]"]);
    *session.daemon.containers.lock().await = vec![bad(A), container(B, "db", 1)];
    assert_eq!(
        session.relist().await,
        [
            "listed aaaaaaaaaaaa web [32768]",
            "listed bbbbbbbbbbbb db [1]"
        ]
    );
}

#[tokio::test]
async fn service_keeps_its_image_name_when_the_tag_moves() {
    let old = |image: &str| {
        let mut container = container(A, "web", 32768);
        container["Labels"] = json!({});
        container["Image"] = json!(image);
        container["Inspected"] = json!({"Config": {"Image": "acme/web:1"}});
        container
    };
    let listed = ["listed aaaaaaaaaaaa acme/web:1 [32768]"];
    let mut session = Session::start([old("acme/web:1")]).await;
    assert_eq!(session.listed, listed);
    for id in [&format!("sha256:{A}"), short_id(A)] {
        session.daemon.set(0, old(id)).await;
        assert_eq!(session.relist().await, listed);
    }
    let requests = session.daemon.requests.lock().await;
    let inspection = format!("GET /v1.41/containers/{A}/json ");
    let inspections = requests.iter().filter(|line| line.starts_with(&inspection));
    // The other inspections read the container's published ports and its environment variables.
    assert_eq!(inspections.count(), 3, "{requests:?}");
}

#[tokio::test]
async fn diagnosis_explains_unannounced_containers() {
    let mut hidden = container(A, "web", 32768);
    hidden["Labels"]["SidecarDiscover"] = json!("false");
    let with = |state: &str, status: &str| {
        let mut container = container(B, "db", 1);
        container["Names"] = json!(["/db-1"]);
        container["State"] = json!(state);
        container["Status"] = json!(status);
        container
    };
    let daemon = FakeDaemon::start(vec![
        hidden,
        with("running", "Up 3 minutes"),
        with("exited", "Exited (1) 3 minutes ago"),
        with("paused", "Up 3 minutes (Paused)"),
        with("restarting", "Restarting (1) 2 seconds ago"),
    ]);
    let (naming, resolver) = (ServiceNaming::default(), Resolver::default());
    let diagnoses =
        diagnose_containers(&daemon.endpoint(), &naming, &resolver, EVENT_TIMEOUT).await;
    let diagnoses = diagnoses.unwrap();
    let absence = |number: usize| {
        let problem = diagnoses[number].absence.as_ref().unwrap();
        format!("{}: {}", problem.cause, problem.remedy_with_command())
    };
    assert_eq!(diagnoses[0].service, "web");
    assert!(absence(0).contains("SidecarDiscover=false"));
    assert_eq!(diagnoses[1].service, "db");
    assert_eq!(diagnoses[1].absence, None);
    let exited = "it is not running, and has the status \"Exited (1) 3 minutes ago\": read `docker logs db-1`, then start it: docker start db-1";
    assert_eq!(absence(2), exited);
    assert_eq!(absence(3), "it is paused: docker unpause db-1");
    assert!(absence(4).ends_with("docker logs db-1"));
    let requests = daemon.requests.lock().await;
    assert!(requests[1].starts_with("GET /v1.41/containers/json?all=1 "));
}

#[tokio::test]
async fn stops_on_shutdown_or_closed_receiver() {
    let daemon = FakeDaemon::start(vec![container(A, "web", 32768)]);
    let source = Source::start(daemon.endpoint());
    source.shutdown.cancel();
    timeout(EVENT_TIMEOUT, source.task).await.unwrap().unwrap();
    let source = Source::start(daemon.endpoint());
    drop(source.events_rx);
    timeout(EVENT_TIMEOUT, source.task).await.unwrap().unwrap();
}
