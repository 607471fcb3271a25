//! Tests of the loop with a data plane that records its calls, in paused time.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use routes::Routes;
use tokio::sync::mpsc;

use super::*;

fn report(routes: Option<u64>) -> PlaneReport {
    PlaneReport {
        served: routes.map(|routes| ServedRoutes {
            routes,
            ..ServedRoutes::default()
        }),
        error: None,
        detail: PlaneSpecificStatus::Builtin(Arc::default()),
    }
}

struct Recorder {
    calls_tx: mpsc::UnboundedSender<String>,
    started: Instant,
    fails: Arc<AtomicBool>,
}

impl Recorder {
    fn record(&self, call: &str) {
        let millis = self.started.elapsed().as_millis();
        self.calls_tx.send(format!("{call} at {millis}")).unwrap();
    }
}

impl DataPlane for Recorder {
    const NAME: &'static str = "recorder";

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        self.record(&format!("apply {}", view.routes.number));
        tokio::time::sleep(Duration::from_millis(600)).await;
        None
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        self.record("check");
        None
    }

    async fn shut_down(self, leaving: bool) {
        self.record(if leaving { "leave" } else { "stay" });
    }

    fn report(&self) -> PlaneReport {
        PlaneReport {
            error: self
                .fails
                .load(Relaxed)
                .then(|| problem::Problem::failed("recorder", "broken")),
            ..report(None)
        }
    }

    fn check_schedule(&self) -> DriftRepairSchedule {
        DriftRepairSchedule {
            runs_while_leaving: false,
            ..DriftRepairSchedule::default()
        }
    }
}

struct Rig {
    planes: DataPlaneRunner,
    views_tx: watch::Sender<Arc<RoutingView>>,
    calls_rx: mpsc::UnboundedReceiver<String>,
    fails: Arc<AtomicBool>,
}

impl Rig {
    fn start() -> Self {
        let (views_tx, views_rx) = watch::channel(Arc::new(RoutingView::empty("here", "lab")));
        let (calls_tx, calls_rx) = mpsc::unbounded_channel();
        let planes = DataPlaneRunner {
            ports_released: CancellationToken::new(),
            ..DataPlaneRunner::new(views_rx, CancellationToken::new())
        };
        let fails = Arc::<AtomicBool>::default();
        tokio::spawn(planes.start_control_loop(Recorder {
            calls_tx,
            started: Instant::now(),
            fails: fails.clone(),
        }));
        Self {
            planes,
            views_tx,
            calls_rx,
            fails,
        }
    }

    fn route(&self, number: u64) {
        self.views_tx.send_replace(RoutingView::from_routes(Routes {
            number,
            ..Routes::default()
        }));
    }

    async fn expect(&mut self, calls: &[&str]) {
        for call in calls {
            assert_eq!(self.calls_rx.recv().await.as_deref(), Some(*call));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn newest_view_is_applied_once_the_ports_are_vacated() {
    let mut rig = Rig::start();
    rig.route(1);
    rig.expect(&["check at 0", "check at 1000"]).await;
    rig.route(2);
    rig.planes.ports_released.cancel();
    rig.expect(&["apply 2 at 1000", "check at 2000"]).await;
    rig.planes.shutdown.cancel();
    rig.expect(&["stay at 2000"]).await;
}

#[tokio::test(start_paused = true)]
async fn constant_changes_do_not_prevent_checks() {
    let mut rig = Rig::start();
    rig.planes.ports_released.cancel();
    rig.expect(&["check at 0"]).await;
    rig.route(1);
    rig.expect(&["apply 1 at 0"]).await;
    rig.route(2);
    rig.expect(&["apply 2 at 600"]).await;
    rig.route(3);
    rig.expect(&["check at 1200", "apply 3 at 1200"]).await;
}

#[tokio::test(start_paused = true)]
async fn problem_is_retried_with_growing_pauses() {
    let mut rig = Rig::start();
    rig.fails.store(true, Relaxed);
    for millis in [0, 200, 600, 1400, 2400] {
        rig.expect(&[&format!("check at {millis}")]).await;
    }
    rig.fails.store(false, Relaxed);
    rig.expect(&["check at 3400"]).await;
    rig.fails.store(true, Relaxed);
    rig.expect(&["check at 4400", "check at 4600"]).await;
}

#[tokio::test(start_paused = true)]
async fn departure_is_not_applied_and_the_plane_ends_with_the_shutdown() {
    let mut rig = Rig::start();
    rig.planes.ports_released.cancel();
    rig.planes.leaving.cancel();
    rig.route(1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    rig.planes.shutdown.cancel();
    rig.expect(&["leave at 2000"]).await;
}

#[test]
fn host_serves_the_oldest_routes_of_the_planes_that_it_depends_on() {
    let reports = PlaneReports::default();
    assert_eq!(reports.served_routes().routes, u64::MAX);
    reports.publish("haproxy", report(Some(7)));
    for (relay, routes) in [(None, 7), (Some(0), 0), (Some(6), 6), (Some(8), 7)] {
        reports.publish("proxy", report(relay));
        assert_eq!(reports.served_routes().routes, routes);
    }
}
