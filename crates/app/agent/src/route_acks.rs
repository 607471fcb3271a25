//! Tracks which routes the data planes have applied. The result decides whether the agent is ready,
//! and lets it confirm to other hosts that it routes to their instances.

use std::{sync::Arc, time::Duration};

use cluster_state::route_ack::AppliedRoutes;
use proxy::plane::{DataPlaneRunner, ServedRoutes};
use routes::RoutingView;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::Agent;

/// How long a data plane may take to apply new routes before the agent reports that it is not
/// ready. The limit is generous because HAProxy takes up to 20 s to reload thousands of services.
const ROUTE_APPLY_TIMEOUT: Duration = Duration::from_secs(30);

impl Agent {
    /// Starts the task that tells the catalog writer which catalog version the data plane has
    /// applied. The writer needs this version to confirm to another host that its instances are
    /// routed here.
    ///
    /// Returns a channel that says whether the data plane applies new routes in time.
    pub(super) fn start_route_acks(
        &self,
        planes: &DataPlaneRunner,
        routed_tx: watch::Sender<AppliedRoutes>,
    ) -> watch::Receiver<bool> {
        let (are_routes_applied_tx, are_routes_applied_rx) = watch::channel(false);
        self.spawn_until_shutdown(report_applied_routes(
            planes.clone(),
            routed_tx,
            are_routes_applied_tx,
        ));
        are_routes_applied_rx
    }
}

async fn report_applied_routes(
    mut planes: DataPlaneRunner,
    routed_tx: watch::Sender<AppliedRoutes>,
    are_routes_applied_tx: watch::Sender<bool>,
) -> Option<()> {
    planes.ports_released.cancelled().await;
    let mut reports_rx = planes.reports.subscribe();
    loop {
        // Wait until the data plane has applied this view before moving on to a newer one. Always
        // waiting for the newest view might never end, because the data plane cannot catch up with
        // a catalog that changes constantly.
        let view = planes.views_rx.borrow_and_update().clone();
        let deadline = Instant::now() + ROUTE_APPLY_TIMEOUT;
        let mut served = planes.reports.served_routes();
        while served.routes < view.routes.number {
            let is_in_time = *are_routes_applied_tx.borrow() && Instant::now() < deadline;
            let mut reports = planes.reports.all().into_values();
            let is_delayed = reports.any(|report| report.delays_readiness(view.routes.number));
            send_if_changed(&are_routes_applied_tx, is_in_time || !is_delayed);
            tokio::select! {
                changed = reports_rx.changed() => changed.ok()?,
                () = sleep_until(deadline), if is_in_time => {}
            }
            served = planes.reports.served_routes();
        }
        send_if_changed(&are_routes_applied_tx, true);
        send_if_changed(&routed_tx, applied_routes_report(&view, served));
        tokio::select! {
            changed = reports_rx.changed() => changed.ok()?,
            changed = planes.views_rx.changed() => changed.ok()?,
        }
    }
}

/// Builds the report that tells the catalog writer that the data planes have applied the routes of
/// `view`. It includes the ports and instances that they do not serve.
fn applied_routes_report(view: &RoutingView, served: ServedRoutes) -> AppliedRoutes {
    let excluded = view.routes.excluded.iter();
    let mut left_out = served.missing_instances;
    left_out.extend(excluded.map(|instance| (instance.hostname.clone(), instance.id.clone())));
    AppliedRoutes {
        version: view.catalog.version,
        unserved_ports: Arc::new(served.missing_ports),
        excluded_instances: Arc::new(left_out),
    }
}

fn send_if_changed<T: PartialEq>(values_tx: &watch::Sender<T>, value: T) {
    values_tx.send_if_modified(|current| std::mem::replace(current, value) != *current);
}
