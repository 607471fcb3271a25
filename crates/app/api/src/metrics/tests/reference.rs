//! Tests that `docs/reference/api.md` lists exactly the metrics that an agent exports, and that
//! those of every released version are among them.

use std::{collections::BTreeSet, fs};

use deploy_state::{DesiredStateMismatch, ServiceStatus};
use drivers::{
    haproxy::HaproxyStatus,
    kernel::{KernelEndpoint, KernelPort, KernelStatus},
};
use health::{CheckStatuses, CheckTotals};
use proxy::{
    builtin::{
        BuiltinProxyStatus, EndpointRequestMetrics, EndpointStatus, LATENCY_BUCKET_BOUNDS_MICROS,
        PortStatus, TunnelStatus,
    },
    plane::{PlaneReport, PlaneReports, PlaneSpecificStatus},
};
use sys::release_fixtures;

use super::*;
use crate::{http::tests::passed_check, webhooks::ListenerStatus};

const PATH: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../docs/reference/api.md"
);

/// The status of a host on which every part runs.
fn status() -> ComponentStatusReceivers {
    let checks = CheckStatuses {
        by_instance: passed_check("a"),
        results: [("Tcp".into(), CheckTotals::default())].into(),
    };
    let listener = ListenerStatus::new("http://a");
    let listeners = [("UrlListener(http://a)".into(), listener)].into();
    let haproxy = HaproxyStatus {
        is_running: Some(true),
        failures: [("verify", 1)].into(),
        ..HaproxyStatus::default()
    };
    let endpoint = KernelEndpoint {
        address: "10.0.0.1:80".parse().unwrap(),
        turns: 1,
        connections: 1,
        packets: None,
        bytes: None,
    };
    let port = KernelPort {
        service: "db".into(),
        host_only: false,
        endpoints: vec![endpoint],
    };
    let kernel = KernelStatus {
        ports: Arc::new([(5432, port)].into()),
        ..KernelStatus::default()
    };
    let planes = PlaneReports::default();
    planes.publish(
        "proxy",
        PlaneReport::from_plane_status(PlaneSpecificStatus::Builtin(plane().into())),
    );
    planes.publish(
        "haproxy",
        PlaneReport::from_plane_status(PlaneSpecificStatus::Haproxy(haproxy.into())),
    );
    planes.publish(
        "kernel",
        PlaneReport::from_plane_status(PlaneSpecificStatus::Kernel(kernel.into())),
    );
    planes.publish(
        "envoy",
        PlaneReport::from_plane_status(PlaneSpecificStatus::Envoy(Arc::default())),
    );
    ComponentStatusReceivers {
        problems: || vec![Problem::failed("docker", "down")],
        sources_rx: sources("following"),
        checks_rx: watch::channel(checks).1,
        listeners_rx: watch::channel(listeners).1,
        planes,
        dns: Some(Arc::default()),
        ..ComponentStatusReceivers::with_no_running_components()
    }
}

/// A data plane with one endpoint that has received a request.
fn plane() -> BuiltinProxyStatus {
    let requests = EndpointRequestMetrics {
        buckets: [1; LATENCY_BUCKET_BOUNDS_MICROS.len() + 1],
        ..EndpointRequestMetrics::default()
    };
    let endpoint = EndpointStatus {
        tunnel: None,
        address: "10.0.0.1:80".parse().unwrap(),
        connections_open: 0,
        connections_total: 1,
        connect_failures: 0,
        avoided: false,
        ejections: 0,
        sent_bytes: 1,
        received_bytes: 1,
        requests: Some(requests),
    };
    let port = PortStatus {
        service: "web".into(),
        own_answers: [(503, 1)].into(),
        faults: vec![proxy::builtin::InstanceFault {
            host: "here".into(),
            id: "a".into(),
            kind: proxy::builtin::FaultKind::Errors,
        }],
        endpoints: vec![endpoint],
        ..PortStatus::default()
    };
    let mut plane = BuiltinProxyStatus {
        tunnels: Some(TunnelStatus::default()),
        ..BuiltinProxyStatus::default()
    };
    plane.ports.set(8080, Some(Arc::new(port)));
    plane
}

/// Returns one row for each family: name with labels, and type.
fn table(text: &str) -> String {
    let mut table = String::from("| name | type |\n|---|---|\n");
    let mut families: Vec<(&str, &str, &str)> = Vec::new();
    for line in text.lines() {
        if let Some(line) = line.strip_prefix("# HELP ") {
            let (name, help) = line.split_once(' ').unwrap();
            families.push((name, "", help));
        } else if let Some(line) = line.strip_prefix("# TYPE ") {
            let (name, kind) = line.split_once(' ').unwrap();
            let family = families.last_mut().unwrap();
            assert_eq!(family.0, name);
            family.1 = kind;
        }
    }
    families.sort_unstable();
    for (name, kind, help) in families {
        // The samples of a histogram have a suffix after the family's name.
        let sample = text.lines().find_map(|line| {
            let (labels, _) = line.strip_prefix(name)?.rsplit_once(' ')?;
            let labels = labels.strip_prefix("_bucket").unwrap_or(labels);
            (labels.is_empty() || labels.starts_with('{')).then_some(labels)
        });
        let is_retired = help.starts_with("Has no samples");
        assert_eq!(sample.is_none(), is_retired, "samples of {name}");
        let labels: Vec<&str> = sample
            .unwrap_or_default()
            .split([',', '{', '}'])
            .filter_map(|label| Some(label.split_once('=')?.0))
            .filter(|label| *label != "le")
            .collect();
        let labels = match labels.as_slice() {
            [] => String::new(),
            labels => format!("{{{}}}", labels.join(",")),
        };
        writeln!(table, "| `{name}{labels}` | {kind} |").unwrap();
    }
    table
}

/// Returns a scrape in which every family has a sample, unless it is retired.
async fn full_scrape() -> String {
    let (mut metrics, _events_rx) = metrics(status()).await;
    // The families of calls have a sample for each route.
    let mut view = RoutingView::clone(&metrics.views_rx.borrow());
    Arc::make_mut(&mut view.routes)
        .by_port
        .insert(80, Arc::default());
    metrics.views_rx = watch::channel(Arc::new(view)).1;
    // Send one malformed datagram, so that the family has a sample.
    let address = metrics.gossip.local_addr();
    let datagrams = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    datagrams.send_to(b"\xff", address).await.unwrap();
    scraped(&metrics, "sidecar_gossip_malformed_total{").await;
    let differing = ServiceStatus {
        difference: Some(DesiredStateMismatch::default()),
        ..ServiceStatus::default()
    };
    metrics.render() + &deploys::render_drift_metrics(&[differing])
}

/// Splits `name{label,label}` into the name and the labels.
fn name_and_labels(family: &str) -> (&str, BTreeSet<&str>) {
    let mut parts = family
        .split(['{', ',', '}'])
        .filter(|part| !part.is_empty());
    (parts.next().unwrap(), parts.collect())
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
#[tokio::test]
async fn released_metrics_are_exported_with_their_types_and_labels() {
    // Direct connections are not counted by packet, so these families have no samples, and thus no
    // labels.
    let retired = ["sidecar_kernel_bytes_total", "sidecar_kernel_packets_total"];
    let table = table(&full_scrape().await);
    for line in release_fixtures::distinct_lines_across_releases("metrics") {
        let (family, kind) = line.split_once(' ').unwrap();
        let (name, labels) = name_and_labels(family);
        let is_exported = table.lines().skip(2).any(|row| {
            let cells = Vec::from_iter(row.split('|').map(|cell| cell.trim_matches([' ', '`'])));
            let (exported, exported_labels) = name_and_labels(cells[1]);
            let has_labels = labels.is_subset(&exported_labels) || retired.contains(&name);
            exported == name && cells[2] == kind && has_labels
        });
        assert!(is_exported, "{line}");
    }
}

/// Only Linux has the gauges of memory.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn released_statsd_metrics_are_read() {
    let (metrics, _events_rx) = metrics(status()).await;
    let reading = metrics.current_values();
    let values = reading.counters.iter().chain(&reading.gauges);
    let mut names = Vec::from_iter(values.map(|(name, _)| *name));
    names.extend(reading.timers.iter().map(|(name, _)| *name));
    for name in release_fixtures::distinct_lines_across_releases("statsd") {
        assert!(names.contains(&name.as_str()), "{name}");
    }
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
#[tokio::test]
async fn every_metric_is_documented_with_its_type() {
    let text = full_scrape().await;
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let value = line.rsplit_once(' ').unwrap().1;
        assert!(value.parse::<f64>().is_ok(), "{line}");
    }
    let table = table(&text);
    let page = fs::read_to_string(PATH).unwrap();
    let begin = page.find("<!-- metrics:").unwrap();
    let begin = begin + page[begin..].find("-->\n").unwrap() + "-->\n".len();
    let end = page.find("<!-- end of metrics -->").unwrap();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let updated = format!("{}{table}{}", &page[..begin], &page[end..]);
        fs::write(PATH, updated).unwrap();
        return;
    }
    assert_eq!(&page[begin..end], table, "run with UPDATE_EXPECT=1");
}
