//! Glitches: lost packets, an outage of 1 s and a paused server.
//!
//! The usual requests are too short to be in progress for a whole glitch. So each host also asks for slow reports meanwhile, and
//! the instances list those that they have begun.

use std::{
    thread::{self, sleep},
    time::Duration,
};

use super::{
    STEP_TIMEOUT,
    client::local_address,
    cluster::{Cluster, lock},
    judge::{Condition, Connection, Flow, Outcome, Place, Request},
    layout::{HOSTS, IN_HTTP, Protocol, REPLICAS, STREAM_PORT},
    now,
    schedule::{Event, Glitch},
    server::{BEGUN_REPORTS_PATH, REPORT_PATH, REPORT_TAKES},
};
use crate::eventually;

/// Lengths of an outage and of a stall.
const OUTAGE: Duration = Duration::from_secs(1);
const STALL: Duration = Duration::from_secs(2);
/// Interval between the reports of a flow. An outage or stall begins after the first of them, and before the last.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

impl Cluster<'_> {
    pub(super) fn glitch(&self, glitch: Glitch, event: &Event) {
        // Glitches that overlap or follow each other at once would add up to a longer outage.
        let _glitch = lock(&self.glitch);
        let reports = thread::scope(|scope| {
            scope.spawn(|| self.disturb(glitch, event));
            let mut calls = Vec::new();
            for _ in 0..2 * REPLICAS {
                for flow in report_flows() {
                    let sent = now();
                    calls.push(scope.spawn(move || self.ask_for_report(flow, sent)));
                }
                sleep(REPORT_INTERVAL);
            }
            Vec::from_iter(
                calls
                    .into_iter()
                    .map(|call| call.join().expect("a call does not panic")),
            )
        });
        let begun = self.begun_reports();
        let mut journal = lock(&self.journal);
        for report in reports {
            journal.request(&report);
            let times = begun
                .iter()
                .filter(|number| **number == report.sent.as_nanos())
                .count();
            if times > 1 {
                let text = format!("{}: a report was computed {times} times", report.flow);
                journal.violation(report.sent, text);
            }
        }
    }

    fn disturb(&self, glitch: Glitch, event: &Event) {
        let lose_packets = |lose: &dyn Fn()| {
            self.announce(event, HOSTS[event.host]);
            self.begin(Condition::PacketLoss);
            lose();
            self.end(&Condition::PacketLoss);
        };
        let await_reports = || sleep(REPORT_INTERVAL * REPLICAS as u32);
        match glitch {
            Glitch::LoseFewPackets => lose_packets(&|| {
                let _loss = self.lab.drop_few_packets(event.host);
                sleep(REPORT_TAKES + event.hold);
            }),
            Glitch::InterruptLink => {
                await_reports();
                lose_packets(&|| self.lab.interrupt(event.host, OUTAGE));
            }
            Glitch::StallServer => self.with_container(event, |container| {
                let send = |signal| eventually(signal, STEP_TIMEOUT, || container.signal(signal));
                await_reports();
                send("STOP");
                sleep(STALL);
                send("CONT");
            }),
        }
    }

    fn ask_for_report(&self, flow: Flow, sent: Duration) -> Request {
        let path = format!("{REPORT_PATH}{}", sent.as_nanos());
        let outcome = match self.lab.host(flow.host).get_with_timeout(
            local_address(flow),
            &path,
            STEP_TIMEOUT,
        ) {
            Ok(response) if response.status == 200 => {
                Outcome::Answered(response.body.trim_end().to_owned())
            }
            Ok(response) => Outcome::Failed(format!("{}: {}", response.status, response.body)),
            Err(error) => Outcome::Failed(error.to_string()),
        };
        Request {
            flow,
            earlier: None,
            session: None,
            sent,
            ended: now(),
            outcome,
        }
    }

    /// The number of each report, once for each time that an instance has begun it.
    fn begun_reports(&self) -> Vec<u128> {
        let mut numbers = Vec::new();
        for service in IN_HTTP {
            for container in lock(&self.services[service]).iter() {
                let what = format!("{} lists its reports", container.name);
                numbers.extend(eventually(&what, STEP_TIMEOUT, || {
                    let at = (container.address().ok_or("it has no address")?, STREAM_PORT);
                    let response = self
                        .lab
                        .host(container.host)
                        .get(at.into(), BEGUN_REPORTS_PATH);
                    let body = response.map_err(|error| error.to_string())?.body;
                    serde_json::from_str::<Vec<u128>>(&body)
                        .map_err(|error| format!("{error}: {body}"))
                }));
            }
        }
        numbers
    }
}

fn report_flows() -> impl Iterator<Item = Flow> {
    Flow::all().filter(|flow| {
        (flow.place, flow.protocol, flow.connection)
            == (Place::Host, Protocol::Http, Connection::New)
    })
}
