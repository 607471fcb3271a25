//! Tests of the responses below `/api/v2`.

use std::{io::Read as _, net::SocketAddr};

use catalog::{DepartedHost, DepartureKind};
use cluster_state::member_meta;
use flate2::read::GzDecoder;
use memberlist::{NodeState, ProtocolVersions};
use routes::{ExclusionReason, RouteExclusion};

use super::*;

pub(super) fn member(name: &str, last: u8, state: NodeState, meta: &str) -> Member {
    Member {
        name: name.into(),
        addr: SocketAddr::from(([10, 0, 0, last], 7946)),
        meta: meta.as_bytes().to_vec().into(),
        incarnation: 1,
        state,
        versions: ProtocolVersions::SUPPORTED,
        silent_since: None,
    }
}

pub(super) fn at(second: u64) -> Moment {
    let wall: Timestamp = "2026-02-03T09:15:00Z".parse().unwrap();
    Moment {
        wall: wall.plus(Duration::from_secs(second)),
        monotonic: Instant::now(),
    }
}

/// Instances of `web` on hosts that are alive, dead, left, and never members.
pub(super) fn cluster() -> CatalogState {
    let mut state = CatalogState::new("web-01", "lab");
    for name in ["web-01", "web-02", "web-03", "web-04"] {
        state.mark_member_up(name, RecordExpiryPolicy::Membership, at(0));
    }
    for (host, status) in [
        ("web-01", Status::Alive),
        ("web-02", Status::Unhealthy),
        ("web-03", Status::Alive),
        ("web-04", Status::Tombstone),
        ("partner", Status::Alive),
    ] {
        let record = instance(host, "0f", status, 1);
        state
            .merge_record(record, RecordAuthor::Peer, at(2))
            .unwrap();
    }
    let dead = DepartedHost {
        name: "web-03".to_owned(),
        address: ([10, 0, 0, 3], 7946).into(),
        kind: Some(catalog::MemberImplementation::Ours),
        departure: DepartureKind::Dead,
        since: at(3).wall,
        last_heard: Some(at(2).wall),
        instances: state.stored_records_of_host("web-03").cloned().collect(),
    };
    state.mark_member_down("web-03", at(3));
    state.merge_departed_host(dead, at(3));
    state.mark_member_down("web-04", at(3));
    state
}

const HOSTS: [&str; 5] = ["partner", "web-01", "web-02", "web-03", "web-04"];

#[tokio::test]
async fn services_are_summarized_and_one_lists_its_instances() {
    let (handler, _agent) = handler(cluster().snapshot().clone());
    let services = handler.document("/api/v2/services").await;
    let counts =
        json!({"alive": 2, "unhealthy": 1, "unknown": 0, "draining": 0, "tombstone": 2, "down": 1});
    let web = json!({"name": "web", "state": "up", "condition": "degraded", "instances": counts, "hosts": 3, "dead_hosts": ["web-03"],
        "causes": [{"code": "dead-host", "text": "host web-03 is dead"}, {"code": "unhealthy", "text": "1 unhealthy"}],
        "service_ports": [8080], "mode": "http"});
    assert_eq!(services["services"], json!([web]));
    let one = handler.document("/api/v2/services/web").await;
    assert_eq!(one["version"], services["version"]);
    assert_eq!(column(&one["instances"], "hostname"), json!(HOSTS));
    let fields = ["version", "weight", "ports/0/service_port"];
    assert_eq!(
        pick(&one["instances"][1], fields),
        json!(["1.2", 100, 8080])
    );
    let missing = handler.get("/api/v2/services/we%22b").await;
    missing.assert_error(404, "no instances of we\"b found");
}

#[tokio::test]
async fn instances_are_filtered() {
    let (handler, _agent) = handler(cluster().snapshot().clone());
    for (query, hosts) in [
        ("", &HOSTS[..]),
        ("?status=alive", &["partner", "web-01"]),
        ("?status=Tombstone&host=web-03", &["web-03"]),
        ("?service=web&host=web-02", &["web-02"]),
        ("?service=web%2f2", &[]),
        ("?service=", &HOSTS),
    ] {
        let document = handler.document(&format!("/api/v2/instances{query}")).await;
        let listed = column(&document["instances"], "hostname");
        assert_eq!(listed, json!(hosts), "{query}");
    }
}

#[tokio::test]
async fn invalid_parameters_are_rejected_by_name() {
    let (handler, _agent) = handler(empty());
    let unknown = "unknown parameter \"hots\": expected service, host, status";
    let invalid = "status=\"well\" is invalid: expected Alive, Tombstone";
    for (path, message) in [
        ("instances?host=a&hots=b", unknown),
        ("instances?status=well", invalid),
        ("services?name=web", "unknown parameter \"name\""),
        ("changes?since=yesterday", "since=\"yesterday\" is invalid"),
        ("events?topics=changes,rain", "topics=\"rain\" is invalid"),
        ("wait/web?count=0", "count"),
        ("wait/web?count=many", "from 1 to 256"),
        ("wait/web?timeout=2h", "up to 1h"),
        ("wait/web?gone=yes", "true or false"),
        ("wait/web?versoin=1", "versoin"),
    ] {
        let reply = handler.get(&format!("/api/v2/{path}")).await;
        reply.assert_error(400, message);
    }
}

#[tokio::test(start_paused = true)]
async fn explanations_are_limited_and_closed_to_other_origins() {
    let (handler, _agent) = handler(cluster().snapshot().clone());
    let path = "/api/v2/explain/wbe";
    let reply = handler.get(path).await;
    let fields = pick(&reply.json(), ["routed", "parts/0/steps/0/command"]);
    assert_eq!(fields, json!([false, "sidecar explain web"]));
    assert_eq!(reply.header("access-control-allow-origin"), "");
    let foreign = handler.get_with(path, "host", "other.example").await;
    assert_eq!(foreign.status, 421);
    let _busy = handler.explain_permits.try_acquire_many(2).unwrap();
    handler.get(path).await.assert_error(503, "too many");
}

#[tokio::test]
async fn instance_includes_its_check_and_routes() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let own = instance("web-01", "0f", Status::Alive, 1);
    agent.route(Routes::from_snapshot(&merged(vec![own])));
    let fields = ["check_at_host", "routes/0/routed", "routes/0/reason"];
    for (host, expected) in [
        ("web-01", json!([true, true, null])),
        ("web-02", json!([false, false, "not-alive"])),
        ("partner", json!([false, false, "pending"])),
    ] {
        let detail = handler
            .document(&format!("/api/v2/instances/{host}/0f"))
            .await;
        assert_eq!(pick(&detail, fields), expected);
        match host {
            "web-01" => assert_eq!(detail["check"]["last"]["summary"], "status 200"),
            _ => assert_eq!(detail["check"], Value::Null),
        }
    }
    let missing = handler.get("/api/v2/instances/web-09/0f").await;
    missing.assert_error(404, "there is no instance 0f on host web-09");
}

#[tokio::test]
async fn routes_include_exclusions_with_their_reasons() {
    let (handler, agent) = handler(empty());
    let mut routes =
        Routes::from_snapshot(&merged(vec![instance("web-01", "a", Status::Alive, 1)]));
    // A route without an endpoint is not listed.
    routes.by_port.insert(8081, Arc::default());
    let excluded = |reason| RouteExclusion {
        protocol: catalog::Protocol::Tcp,
        service_port: 8080,
        service: "late".into(),
        hostname: "web-02".into(),
        id: "b".into(),
        is_static: false,
        reason,
    };
    routes.excluded = vec![
        excluded(ExclusionReason::PortOwnedBy("web".into())),
        excluded(ExclusionReason::NoAddress("ten".into())),
    ];
    agent.route(routes);
    let document = handler.document("/api/v2/routes").await;
    assert_eq!(column(&document["routes"], "service_port"), json!([8080]));
    let route = pick(&document["routes"][0], ["mode", "endpoints/0/address"]);
    assert_eq!(route, json!(["http", "10.0.0.1:32768"]));
    let excluded = &document["excluded"];
    assert_eq!(excluded[0]["reason"], "port-owned");
    let explanation = |index: usize| excluded[index]["explanation"].as_str().unwrap();
    assert!(explanation(0).contains("belongs to web") && explanation(1).contains("\"ten\""));
}

#[tokio::test]
async fn host_states_follow_from_gossip_and_records() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let ours = member_meta::MemberMeta::new("lab").encode().unwrap();
    let ours = String::from_utf8(ours.into()).unwrap();
    let mut members = vec![
        member("serf", 9, NodeState::Alive, "\u{1}"),
        member("web-01", 1, NodeState::Alive, &ours),
        member("web-02", 2, NodeState::Alive, "{}"),
        member("web-03", 3, NodeState::Alive, &ours),
    ];
    agent.members_tx.send_replace(Arc::new(members.clone()));
    handler.document("/api/v2/hosts").await;
    // web-03 is gone, and web-02 does not answer probes.
    members.pop();
    members[2].state = NodeState::Suspect;
    agent.members_tx.send_replace(Arc::new(members));
    let hosts = &handler.document("/api/v2/hosts").await["hosts"];
    let row = |host| pick(host, ["name", "state", "kind", "address"]);
    let expected = json!([
        ["partner", "alive", "foreign", null],
        ["serf", "alive", "foreign", "10.0.0.9:7946"],
        ["web-01", "alive", "sidecar", "10.0.0.1:7946"],
        ["web-02", "suspect", "go-sidecar", "10.0.0.2:7946"],
        ["web-03", "dead", "sidecar", "10.0.0.3:7946"],
        ["web-04", "left", "foreign", null],
    ]);
    let rows = hosts.as_array().unwrap().iter().map(row);
    assert_eq!(Value::from_iter(rows), expected);
    let details = pick(hosts, ["2/own", "4/instances/tombstone", "1/last_updated"]);
    assert_eq!(details, json!([true, 1, null]));
    let overview = handler.document("/api/v2/overview").await;
    let counts = json!({"alive": 3, "suspect": 1, "dead": 1});
    let fields = pick(
        &overview,
        ["hosts", "services", "encrypted", "proxy/bind_ip"],
    );
    assert_eq!(fields, json!([counts, 1, true, "192.168.168.168"]));
}

#[tokio::test]
async fn dead_host_and_its_instances_outlast_their_records() {
    let mut state = cluster();
    let hours_later = Moment {
        monotonic: Instant::now() + catalog::TOMBSTONE_LIFESPAN,
        ..at(4)
    };
    state.expire_records(hours_later);
    assert!(
        state
            .snapshot()
            .instance_by_host_and_id("web-03", "0f")
            .is_none()
    );
    let (handler, _agent) = handler(state.snapshot().clone());
    let hosts = handler.document("/api/v2/hosts").await;
    let mut hosts = hosts["hosts"].as_array().unwrap().iter();
    let dead = hosts.find(|host| host["name"] == "web-03").unwrap();
    let facts = pick(
        dead,
        ["state", "last_heard", "instances/down", "down_instances"],
    );
    assert_eq!(facts, json!(["dead", "2026-02-03T09:15:02Z", 1, ["0f"]]));
    for (path, instance) in [
        ("/api/v2/instances?host=web-03", "/instances/0"),
        ("/api/v2/instances/web-03/0f", "/instance"),
    ] {
        let document = handler.document(path).await;
        let facts = pick(document.pointer(instance).unwrap(), ["status", "down"]);
        assert_eq!(facts, json!(["Tombstone", true]), "{path}");
    }
}

#[tokio::test]
async fn unchanged_documents_are_answered_with_304() {
    for (path, after_refresh) in [
        ("/api/v2/openapi.json", 304),
        ("/api/v2/services", 200),
        ("/api/v2/services/web", 200),
        ("/api/v2/instances", 200),
        ("/api/v2/instances?host=web-01", 200),
        ("/api/v2/hosts", 200),
        ("/api/v2/routes", 304),
        ("/ui", 304),
    ] {
        let mut state = cluster();
        let (handler, agent) = handler(state.snapshot().clone());
        let first = handler.get(path).await;
        let tag = first.header("etag");
        assert!(tag.starts_with('"'), "{path}: {tag} is not a strong tag");
        assert_eq!(first.header("cache-control"), "no-cache", "{path}");
        let conditional = async |tags: &str| handler.get_with(path, "if-none-match", tags).await;
        for tags in [tag, "*", &format!("\"x\", W/{tag}")] {
            let reply = conditional(tags).await;
            let reply = (reply.status, reply.header("etag"), reply.text());
            assert_eq!(reply, (304, tag, ""), "{path}");
        }
        assert_eq!(conditional("\"x\"").await.status, 200, "{path}");
        // A refresh: a new timestamp, and therefore a different document.
        let mut record = instance("web-01", "0f", Status::Alive, 1);
        record.updated = at(9).wall;
        state
            .merge_record(record, RecordAuthor::Own, at(9))
            .unwrap();
        agent.publish(|snapshot| *snapshot = state.snapshot().clone());
        assert_eq!(conditional(tag).await.status, after_refresh, "{path}");
    }
}

#[tokio::test]
async fn large_documents_are_compressed_on_request() {
    let record = |number| instance("web-01", &format!("{number:012x}"), Status::Alive, 1);
    let (handler, _agent) = handler(merged((0..40).map(record).collect()));
    for path in ["/api/services.json", "/api/v2/instances"] {
        let plain = handler.get(path).await;
        for accepted in ["gzip", "br, gzip;q=0.5", "GZIP"] {
            let reply = handler.get_with(path, "accept-encoding", accepted).await;
            assert_eq!(reply.header("content-encoding"), "gzip", "{path}");
            assert_eq!(reply.header("vary"), "Accept-Encoding", "{path}");
            let (mut decoder, mut decoded) = (GzDecoder::new(&*reply.bytes), String::new());
            decoder.read_to_string(&mut decoded).unwrap();
            assert_eq!(decoded, plain.text(), "{path}");
            if path.contains("v2") {
                let tag = reply.header("etag");
                assert!(tag.ends_with("-gzip\""));
                assert_eq!(
                    handler.get_with(path, "if-none-match", tag).await.status,
                    304
                );
            }
        }
        for accepted in ["identity", "gzip;q=0", "br"] {
            let reply = handler.get_with(path, "accept-encoding", accepted).await;
            assert_eq!(reply.header("content-encoding"), "", "{path}");
            assert_eq!(reply.bytes, plain.bytes, "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn traffic_summary_is_shared_until_it_is_due() {
    let (handler, _agent) = handler(empty());
    let time = async |path| handler.document(path).await["at"].clone();
    let first = time("/api/v2/traffic").await;
    assert_eq!(time("/api/v2/traffic").await, first);
    assert_ne!(time("/api/v2/traffic?service=web").await, first);
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_ne!(time("/api/v2/traffic").await, first);
}

#[tokio::test]
async fn read_endpoints_support_head() {
    let server = Server::start(cluster().snapshot().clone()).await;
    let of_catalog = [
        "services",
        "services/web",
        "instances",
        "instances/web-01/0f",
    ];
    let of_cluster = ["hosts", "routes", "changes", "events"];
    let of_agent = ["openapi.json", "overview", "local", "proxy"];
    for path in [of_catalog, of_cluster, of_agent].concat() {
        let (head, body) = server.request(&format!("HEAD /api/v2/{path}"), "").await;
        assert_eq!((&*head[0], &*body), ("HTTP/1.1 200 OK", ""), "{path}");
        let (head, body) = server.request(&format!("PUT /api/v2/{path}"), "").await;
        assert_eq!(head[0], "HTTP/1.1 405 Method Not Allowed", "{path}");
        assert!(body.contains("does not support PUT"), "{path}: {body}");
    }
    let (head, body) = server.request("GET /api/v2/nothing", "").await;
    assert_eq!(head[0], "HTTP/1.1 404 Not Found");
    assert!(body.contains("there is no /api/v2/nothing"), "{body}");
}
