//! Reports of the kernel data plane, made from the status of its driver.

use futures_util::future::BoxFuture;
use routes::Routes;

use crate::{
    kernel::{self, KernelStatus},
    plane::{Detail, Planes, Report, Served},
    traffic::{EndpointTraffic, Traffic},
};

impl Detail for KernelStatus {
    fn document(&self) -> Option<serde_json::Value> {
        serde_json::to_value(self).ok()
    }

    /// The kernel reports neither latencies nor open connections.
    fn count<'a>(&'a self, _: &'a Routes, traffic: &'a mut Traffic) -> BoxFuture<'a, ()> {
        for (number, port) in self.ports.iter() {
            for endpoint in &port.endpoints {
                let endpoint = EndpointTraffic {
                    address: endpoint.address,
                    requests_total: endpoint.connections,
                    in_flight: None,
                    failed: None,
                    sum_ms: None,
                    avoided: false,
                };
                traffic.port(*number).add(endpoint, true);
            }
        }
        Box::pin(async {})
    }
}

/// Runs the kernel's driver and publishes its reports.
#[cfg(target_os = "linux")]
pub async fn run(settings: kernel::Settings, planes: Planes) {
    use {std::sync::Arc, tokio::sync::watch};
    let (builtin_routes_tx, mut routes_rx) = watch::channel(Arc::<Routes>::default());
    let (builtin_tx, builtin_status_rx) = watch::channel(Arc::default());
    let (status_tx, mut status_rx) = watch::channel(Arc::<KernelStatus>::default());
    let inputs = kernel::Inputs {
        views_rx: planes.views_rx,
        builtin_routes_tx,
        builtin_status_rx,
        leaving: planes.leaving,
        shutdown: planes.shutdown,
    };
    let mut reports_rx = planes.reports.subscribe();
    let mut driver = std::pin::pin!(kernel::run(settings, inputs, status_tx));
    loop {
        let (status, routes) = (status_rx.borrow().clone(), routes_rx.borrow().number);
        let served = Some(Served {
            routes,
            ..Served::default()
        });
        planes.reports.publish(
            "kernel",
            Report {
                served,
                trouble: status.trouble.clone(),
                detail: status,
            },
        );
        builtin_tx.send_replace(planes.reports.detail().unwrap_or_default());
        tokio::select! {
            () = &mut driver => return,
            _ = routes_rx.changed() => {}
            _ = status_rx.changed() => {}
            _ = reports_rx.changed() => {}
        }
    }
}
