//! Names of containers by their addresses.

use std::time::SystemTime;

use serde_json::Value;

use super::*;
use crate::CallerIndex;

const C: &str = "cccccccccccc0000000000000000000000000000000000000000000000000000";

fn hidden(id: &str, name: &str, networks: Value) -> Value {
    json!({
        "Id": id, "Labels": {"ServiceName": name, "SidecarDiscover": "false"}, "State": "running",
        "NetworkSettings": {"Networks": networks},
    })
}

async fn until(source: &Source, holds: impl Fn(&CallerIndex) -> bool) {
    let mut sources_rx = source.sources_tx.subscribe();
    let waiting = sources_rx.wait_for(|sources| holds(&sources.containers));
    timeout(EVENT_TIMEOUT, waiting).await.unwrap().unwrap();
}

fn name_at<'a>(containers: &'a CallerIndex, ip: &str, time: SystemTime) -> Option<&'a str> {
    containers.service_name_at(ip.parse().unwrap(), time)
}

#[tokio::test]
async fn hidden_container_is_named_until_its_address_is_reused() {
    let bridge = json!({"IPAddress": "172.17.0.2"});
    let mut session = Session::start([hidden(A, "worker", json!({"bridge": bridge}))]).await;

    let networks = json!({"bridge": bridge, "app": {"GlobalIPv6Address": "fd00::2"}});
    session.daemon.set(0, hidden(A, "worker", networks)).await;
    session.send(&[&network_event("connect", A)]).await;
    until(&session.source, |containers| {
        name_at(containers, "fd00::2", SystemTime::now()) == Some("worker")
    })
    .await;

    let now = jiff::Timestamp::now();
    let ago = |seconds| now - Duration::from_secs(seconds);
    let nanos = |seconds| i64::try_from(ago(seconds).as_nanosecond()).unwrap();
    let mut connect: Value = serde_json::from_str(&network_event("connect", B)).unwrap();
    connect["timeNano"] = nanos(3).into();
    let (end, start) = (event_at("die", A, nanos(5)), event_at("start", B, nanos(1)));
    let job = hidden(B, "job", json!({"bridge": bridge}));
    session.daemon.set(0, job).await;
    let events = format!("{end}{connect}\n{start}");
    session.send(&[&events]).await;
    until(&session.source, |containers| {
        let names = [6, 4, 2]
            .map(|seconds| name_at(containers, "172.17.0.2", ago(seconds).try_into().unwrap()));
        names == [Some("worker"), None, Some("job")]
    })
    .await;
}

#[tokio::test]
async fn detects_shared_and_host_networks() {
    // Podman lists the address with each container.
    let networks = json!({"app": {"IPAddress": "172.18.0.2"}});
    let mut user = hidden(A, "exporter", networks.clone());
    user["HostConfig"] = json!({"NetworkMode": format!("container:{B}")});
    let mut on_host = hidden(C, "cron", json!({"host": {}}));
    on_host["Inspected"] = json!({"HostConfig": {"NetworkMode": "host"}});
    let session = Session::start([user, hidden(B, "shop", networks), on_host]).await;
    until(&session.source, |containers| {
        name_at(containers, "172.18.0.2", SystemTime::now()) == Some("shop")
            && containers.has_host_network_container()
    })
    .await;
}
