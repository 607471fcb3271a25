//! Names of containers by their addresses.

use std::time::SystemTime;

use serde_json::Value;

use super::*;
use crate::Containers;

const C: &str = "cccccccccccc0000000000000000000000000000000000000000000000000000";

fn hidden(id: &str, name: &str, networks: Value) -> Value {
    json!({
        "Id": id, "Labels": {"ServiceName": name, "SidecarDiscover": "false"}, "State": "running",
        "NetworkSettings": {"Networks": networks},
    })
}

/// Starts a source, and returns the receiver of its containers.
fn start(engine: &FakeEngine) -> (Source, watch::Receiver<Sources>) {
    let config = config(engine.endpoint());
    let sources_rx = config.sources_tx.subscribe();
    (Source::with(config), sources_rx)
}

async fn until(sources_rx: &mut watch::Receiver<Sources>, holds: impl Fn(&Containers) -> bool) {
    let waiting = sources_rx.wait_for(|sources| holds(&sources.containers));
    timeout(PATIENCE, waiting).await.unwrap().unwrap();
}

fn name_at<'a>(containers: &'a Containers, ip: &str, time: SystemTime) -> Option<&'a str> {
    containers.name_at(ip.parse().unwrap(), time)
}

#[tokio::test]
async fn hidden_container_is_named_until_its_address_is_reused() {
    let bridge = json!({"IPAddress": "172.17.0.2"});
    let mut engine = FakeEngine::start(vec![hidden(A, "worker", json!({"bridge": bridge}))]);
    let (mut source, mut sources_rx) = start(&engine);
    source.listing().await;
    let mut stream = engine.event_stream().await;

    let networks = json!({"bridge": bridge, "app": {"GlobalIPv6Address": "fd00::2"}});
    engine.containers.lock().await[0] = hidden(A, "worker", networks);
    send(&mut stream, &[&network_event("connect", A)]).await;
    until(&mut sources_rx, |containers| {
        name_at(containers, "fd00::2", SystemTime::now()) == Some("worker")
    })
    .await;

    let now = jiff::Timestamp::now();
    let ago = |seconds| now - Duration::from_secs(seconds);
    let nanos = |seconds| i64::try_from(ago(seconds).as_nanosecond()).unwrap();
    let mut connect: Value = serde_json::from_str(&network_event("connect", B)).unwrap();
    connect["timeNano"] = nanos(3).into();
    let (end, start) = (event_at("die", A, nanos(5)), event_at("start", B, nanos(1)));
    engine.containers.lock().await[0] = hidden(B, "job", json!({"bridge": bridge}));
    send(&mut stream, &[&format!("{end}{connect}\n{start}")]).await;
    until(&mut sources_rx, |containers| {
        let names = [6, 4, 2].map(|seconds| name_at(containers, "172.17.0.2", ago(seconds).into()));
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
    let engine = FakeEngine::start(vec![user, hidden(B, "shop", networks), on_host]);
    let (_source, mut sources_rx) = start(&engine);
    until(&mut sources_rx, |containers| {
        name_at(containers, "172.18.0.2", SystemTime::now()) == Some("shop")
            && containers.has_host_network()
    })
    .await;
}
