//! The companion's end of the link.

use std::{io, time::Duration};

use catalog::Timestamp;
use proxy::{
    calls::{CallCounterReadContext, CallCountsSample},
    plane::{DataPlane as _, DataPlaneRunner, status::companion::CompanionSetup},
};
use tokio::{
    net::UnixStream,
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    backlog::Backlog,
    link::{self, CallsRequest, Message, Report},
};
use crate::{frames, haproxy::HaproxyPlane};

/// Interval between attempts to reach the agent, and between checks for new problems.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for HAProxy's counters. It is shorter than the agent's for the reply, so that a slow
/// HAProxy is not taken for a hung companion.
const COUNTERS_TIMEOUT: Duration = Duration::from_millis(1500);
/// The parts whose problems the agent cannot find by itself.
const FORWARDED_PARTS: [&str; 2] = [HaproxyPlane::NAME, "bind-ip"];

/// Keeps the agent informed whose state `planes` serve, if it runs on this host. `is_following`
/// says whether the companion fetches each change. Never returns.
pub async fn report_to_agent(planes: DataPlaneRunner, setup: CompanionSetup, is_following: bool) {
    let mut reporter = Reporter {
        planes,
        setup,
        is_following,
        counts_calls: true,
    };
    routes::wait_for_routing(&mut reporter.planes.views_rx).await;
    loop {
        let host = reporter.planes.views_rx.borrow().catalog.hostname.clone();
        if let Ok(stream) = link::connect(&host).await {
            // An error means that the agent has exited, or has another companion.
            let _ = reporter.serve(stream).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

struct Reporter {
    planes: DataPlaneRunner,
    setup: CompanionSetup,
    is_following: bool,
    counts_calls: bool,
}

impl Reporter {
    async fn serve(&mut self, stream: UnixStream) -> io::Result<()> {
        let (mut from, mut to) = stream.into_split();
        let (requests_tx, mut requests_rx) = mpsc::channel(1);
        // Reading a frame is not cancel safe, so it has a loop of its own.
        let reading = async {
            while requests_tx
                .send(frames::read::<CallsRequest>(&mut from).await?)
                .await
                .is_ok()
            {}
            Ok(())
        };
        let writing = async {
            let (mut states, mut sent) = (Backlog::new(), None);
            let mut views_rx = self.planes.views_rx.clone();
            let mut reports_rx = self.planes.reports.subscribe();
            views_rx.mark_changed();
            loop {
                let mut message = Message::default();
                tokio::select! {
                    biased;
                    Some(CallsRequest {}) = requests_rx.recv() => {
                        message.calls = Some(self.take_calls().await);
                    }
                    Ok(()) = views_rx.changed() => {
                        let view = views_rx.borrow_and_update();
                        states.push(view.routes.number, view.catalog.last_changed);
                    }
                    Ok(()) = reports_rx.changed() => {}
                    () = sleep(POLL_INTERVAL) => {}
                }
                let report = Some(self.report(&mut states));
                if report != sent {
                    message.report.clone_from(&report);
                    sent = report;
                }
                if message.report.is_some() || message.calls.is_some() {
                    frames::write(&mut to, &message).await?;
                }
            }
        };
        tokio::select! {
            ended = reading => ended,
            ended = writing => ended,
        }
    }

    async fn take_calls(&mut self) -> CallCountsSample {
        let routes = self.planes.views_rx.borrow().routes.clone();
        let context = CallCounterReadContext {
            routes: &routes,
            has_host_network: false,
        };
        let reading = timeout(
            COUNTERS_TIMEOUT,
            self.planes.reports.take_call_counts(context),
        );
        // After a timeout, the next reading has these calls.
        let Ok((calls, error)) = reading.await else {
            return CallCountsSample::default();
        };
        self.counts_calls = error.is_none();
        calls
    }

    fn report(&self, states: &mut Backlog<u64, Timestamp>) -> Report {
        let served = self.planes.reports.served_routes();
        states.advance(served.routes);
        let state = states.served().unwrap_or(Timestamp::EPOCH);
        let mut problems = problem::current_problems();
        problems.retain(|problem| FORWARDED_PARTS.contains(&&*problem.part));
        Report {
            setup: self.setup.clone(),
            served: self.is_following.then_some(state),
            missing_ports: served.missing_ports.iter().map(|port| port.1).collect(),
            counts_calls: self.counts_calls,
            problems,
        }
    }
}
