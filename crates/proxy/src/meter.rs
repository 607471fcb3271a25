//! Reads the traffic counters of the active data plane.

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use catalog::Timestamp;
use tokio::sync::watch;

use super::{
    builtin::{EndpointStatus, PlaneStatus, PortStatus},
    envoy, haproxy,
    kernel::{KernelEndpoint, KernelPort, KernelStatus},
    traffic::{EndpointTraffic, PortTraffic, Traffic},
};

/// Source of the traffic counters.
#[derive(Debug)]
pub enum Meter {
    /// There is no data plane.
    None,
    /// The built-in one, and the services that the kernel serves beside it.
    Builtin(BuiltinMeter),
    /// HAProxy, in either mode.
    Haproxy(haproxy::Meter),
    /// Envoy.
    Envoy(envoy::Meter),
}

impl Meter {
    /// Traffic until now. Takes 2 s at most.
    pub async fn read(&mut self) -> Traffic {
        match self {
            Self::None => Traffic::default(),
            Self::Builtin(meter) => meter.read(SystemTime::now().into()),
            Self::Haproxy(meter) => meter.read().await,
            Self::Envoy(meter) => meter.read().await,
        }
    }
}

/// Reads the status that the built-in data plane and the kernel publish anyway.
#[derive(Debug)]
pub struct BuiltinMeter {
    plane_rx: watch::Receiver<Arc<PlaneStatus>>,
    kernel_rx: Option<watch::Receiver<Arc<KernelStatus>>>,
    /// Counters of the kernel, and the time of their last change: they are read seldom.
    counted: (Timestamp, Arc<BTreeMap<u16, KernelPort>>),
}

impl BuiltinMeter {
    /// `kernel_rx` is present if the kernel serves some of the services.
    pub fn new(
        plane_rx: watch::Receiver<Arc<PlaneStatus>>,
        kernel_rx: Option<watch::Receiver<Arc<KernelStatus>>>,
    ) -> Self {
        Self {
            plane_rx,
            kernel_rx,
            counted: (Timestamp::EPOCH, Arc::default()),
        }
    }

    fn read(&mut self, now: Timestamp) -> Traffic {
        let plane = self.plane_rx.borrow().clone();
        let ports = plane.ports.iter();
        let mut ports: BTreeMap<_, _> = ports
            .map(|(port, status)| (*port, carried(status, now)))
            .collect();
        if let Some(kernel_rx) = &self.kernel_rx {
            let counted = kernel_rx.borrow().ports.clone();
            if !Arc::ptr_eq(&counted, &self.counted.1) {
                self.counted = (now, counted);
            }
            let (at, counted) = &self.counted;
            for (port, it) in counted.iter() {
                let mut of_kernel = translated(it, *at);
                if let Some(of_proxy) = ports.get(port) {
                    // A port that moved from the kernel to the proxy keeps its old connections for a while.
                    let is_served = it.endpoints.iter().any(|endpoint| endpoint.turns > 0);
                    if !is_served {
                        continue;
                    }
                    // The proxy serves the clients that the kernel does not see.
                    add(&mut of_kernel, of_proxy);
                }
                ports.insert(*port, of_kernel);
            }
        }
        Traffic {
            ports,
            trouble: None,
        }
    }
}

fn carried(port: &PortStatus, at: Timestamp) -> PortTraffic {
    let endpoints: Vec<_> = port.endpoints.iter().map(endpoint).collect();
    let sums: Vec<f64> = endpoints.iter().filter_map(|it| it.sum_ms).collect();
    PortTraffic {
        at,
        requests_total: port.requests_total,
        connections_open: Some(port.connections_open),
        connections_total: port.connections_total,
        sum_ms: (!sums.is_empty()).then(|| sums.iter().sum()),
        endpoints,
    }
}

/// In tcp mode connections take the place of requests, and have no latency.
fn endpoint(endpoint: &EndpointStatus) -> EndpointTraffic {
    let requests = endpoint.requests.as_ref();
    EndpointTraffic {
        address: endpoint.address,
        requests_total: requests.map_or(endpoint.connections_total, |it| it.buckets.iter().sum()),
        in_flight: Some(endpoint.connections_open),
        failed: Some(requests.map_or(endpoint.connect_failures, |it| it.failed)),
        sum_ms: requests.map(|it| it.sum_micros as f64 / 1e3),
        avoided: endpoint.avoided,
    }
}

/// The kernel reports neither latencies nor open connections.
fn translated(port: &KernelPort, at: Timestamp) -> PortTraffic {
    let endpoint = |it: &KernelEndpoint| EndpointTraffic {
        address: it.address,
        requests_total: it.connections,
        in_flight: None,
        failed: None,
        sum_ms: None,
        avoided: false,
    };
    PortTraffic {
        at,
        requests_total: 0,
        connections_open: None,
        connections_total: port.endpoints.iter().map(|it| it.connections).sum(),
        sum_ms: None,
        endpoints: port.endpoints.iter().map(endpoint).collect(),
    }
}

/// Adds the connections of the built-in proxy to those of the kernel.
fn add(of_kernel: &mut PortTraffic, of_proxy: &PortTraffic) {
    of_kernel.requests_total += of_proxy.requests_total;
    of_kernel.connections_total += of_proxy.connections_total;
    for endpoint in &of_proxy.endpoints {
        let mut known = of_kernel.endpoints.iter_mut();
        match known.find(|it| it.address == endpoint.address) {
            Some(known) => {
                known.requests_total += endpoint.requests_total;
                known.avoided |= endpoint.avoided;
            }
            None => of_kernel.endpoints.push(endpoint.clone()),
        }
    }
    of_kernel.endpoints.sort_by_key(|it| it.address);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u8) -> Timestamp {
        let text = format!("2026-02-03T09:15:{second:02}Z");
        text.parse().expect("a time")
    }

    #[test]
    fn kernel_traffic_has_the_time_of_its_last_count() {
        let counted = |connections| {
            let endpoint = KernelEndpoint {
                address: "10.0.0.1:80".parse().expect("an address"),
                turns: 1,
                connections,
                packets: None,
                bytes: None,
            };
            let port = KernelPort {
                service: "db".to_owned(),
                host_only: false,
                endpoints: vec![endpoint],
            };
            Arc::new(KernelStatus {
                ports: Arc::new([(5432, port)].into()),
                ..KernelStatus::default()
            })
        };
        let (kernel_tx, kernel_rx) = watch::channel(counted(3));
        let plane_rx = watch::channel(Arc::default()).1;
        let mut meter = BuiltinMeter::new(plane_rx, Some(kernel_rx));
        let port = |traffic: Traffic| {
            let it = &traffic.ports[&5432];
            (it.at, it.connections_total)
        };
        assert_eq!(port(meter.read(at(1))), (at(1), 3));
        assert_eq!(port(meter.read(at(3))), (at(1), 3));
        kernel_tx.send_replace(counted(8));
        assert_eq!(port(meter.read(at(5))), (at(5), 8));
    }
}
