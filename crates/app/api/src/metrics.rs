//! Metrics in Prometheus text format. Read at each scrape; this module keeps no counters.

mod calls;
pub(crate) mod deploys;
mod dns;
mod envoy;
mod gossip;
mod haproxy;
mod kernel;
pub(crate) mod outages;
pub(crate) mod plane;
mod process;
pub mod statsd;

use std::{
    collections::{BTreeMap, HashMap},
    fmt::{self, Display, Write as _},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use catalog::Status;
use cluster_state::state_machine::ClusterCounters;
use problem::Problem;
use routes::RoutingView;
use sys::version::Version;
use tokio::sync::watch;

use crate::local_status::ComponentStatusReceivers;

/// Data sources of the metrics.
#[derive(Debug)]
pub struct Metrics {
    /// The newest catalog.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// The gossip node.
    pub gossip: memberlist::Handle,
    /// Counters of the catalog writer, such as the records received and sent.
    pub counters: Arc<ClusterCounters>,
    /// The status of each component of the agent.
    pub status: ComponentStatusReceivers,
    /// Names of the agent's components that are not ready yet; empty means ready.
    pub ready_rx: watch::Receiver<Vec<&'static str>>,
    /// Start time of the agent.
    pub started: SystemTime,
    /// Version of the `sidecar` binary.
    pub version: Version<'static>,
}

/// Collects metric families in text exposition format 0.0.4.
#[derive(Default)]
struct MetricsText(String);

impl MetricsText {
    /// Begins a metric family whose `HELP` line will be `help`.
    fn begin_family<'a>(&'a mut self, help: &'a str) -> MetricFamily<'a> {
        MetricFamily { text: self, help }
    }

    fn write_line(&mut self, line: fmt::Arguments<'_>) {
        writeln!(self.0, "{line}").expect("invariant: writing to a String cannot fail");
    }
}

/// A metric family whose name and type are not yet written.
struct MetricFamily<'a> {
    text: &'a mut MetricsText,
    help: &'a str,
}

impl<'a> MetricFamily<'a> {
    fn counter(self, name: &'static str) -> SampleWriter<'a> {
        self.write_header(name, "counter")
    }

    fn gauge(self, name: &'static str) -> SampleWriter<'a> {
        self.write_header(name, "gauge")
    }

    fn write_header(self, name: &'static str, kind: &str) -> SampleWriter<'a> {
        let Self { text, help } = self;
        text.write_line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
        SampleWriter { text, name }
    }
}

/// Writes the samples of one metric family.
struct SampleWriter<'a> {
    text: &'a mut MetricsText,
    name: &'static str,
}

impl SampleWriter<'_> {
    /// Writes the only sample of a family without labels.
    fn write_unlabelled(self, value: impl Display) {
        self.text.write_line(format_args!("{} {value}", self.name));
    }

    /// Writes a sample. `labels` are pairs such as `kind="Tcp"`, separated by commas.
    fn add_sample(&mut self, labels: impl Display, value: impl Display) {
        let name = self.name;
        self.text
            .write_line(format_args!("{name}{{{labels}}} {value}"));
    }

    /// Writes one sample for each `(labels, item)` pair. `read` extracts the value from the item.
    fn add_sample_per_item<T, V: Display>(mut self, items: &[(String, T)], read: impl Fn(&T) -> V) {
        for (labels, item) in items {
            self.add_sample(labels, read(item));
        }
    }
}

/// Label appended to the series of a UDP port.
const UDP_LABEL: &str = ",protocol=\"udp\"";

/// Escapes a label value.
fn escape_label(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

fn write_problem_counts(current: Vec<Problem>, text: &mut MetricsText) {
    let mut counts = BTreeMap::<String, u64>::new();
    for Problem { part, severity, .. } in current {
        let severity = format!("{severity:?}").to_lowercase();
        let labels = format!("part=\"{part}\",severity=\"{severity}\"");
        *counts.entry(labels).or_default() += 1;
    }
    text.begin_family("Current problems that `sidecar doctor` lists, by part and severity.")
        .gauge("sidecar_problems")
        .add_sample_per_item(&Vec::from_iter(counts), |count| *count);
}

impl Metrics {
    /// Returns all metrics in Prometheus text format.
    pub fn render(&self) -> String {
        let mut text = MetricsText::default();
        self.write_process_metrics(&mut text);
        self.write_catalog_metrics(&mut text);
        self.write_catalog_sync_metrics(&mut text);
        self.write_writer_timings(&mut text);
        self.write_gossip_metrics(&mut text);
        plane::write_proxy_metrics(&self.status.proxy_status(), &mut text);
        self.write_call_metrics(&mut text);
        self.write_haproxy_metrics(&mut text);
        self.write_kernel_plane_metrics(&mut text);
        self.write_envoy_metrics(&mut text);
        self.write_dns_metrics(&mut text);
        self.write_discovery_metrics(&mut text);
        self.write_health_check_metrics(&mut text);
        self.write_webhook_metrics(&mut text);
        write_problem_counts((self.status.problems)(), &mut text);
        text.0
    }

    fn write_catalog_metrics(&self, text: &mut MetricsText) {
        let snapshot = self.views_rx.borrow().catalog.clone();
        let mut by_status: HashMap<Status, u64> = HashMap::new();
        for service in snapshot.instances() {
            *by_status.entry(service.status).or_default() += 1;
        }
        let statuses = [0, 1, 2, 3, 4].map(Status::from_wire);
        let statuses = statuses.map(|status| (format!("status=\"{status}\""), status));
        text.begin_family("Known instances, by status.")
            .gauge("sidecar_catalog_instances")
            .add_sample_per_item(&statuses, |status| by_status.get(status).unwrap_or(&0));
        text.begin_family("Members of the cluster that are not dead, including this host.")
            .gauge("sidecar_members")
            .write_unlabelled(snapshot.members.size());
        text.begin_family("Published snapshots of the catalog.")
            .counter("sidecar_catalog_snapshots_total")
            .write_unlabelled(snapshot.version);
        let view = self.views_rx.borrow().clone();
        outages::write_outage_metrics(&view, text);
    }

    fn write_writer_timings(&self, text: &mut MetricsText) {
        let timings = &self.counters.timings;
        let steps = [
            ("message", &timings.message),
            ("merge", &timings.merge),
            ("announce", &timings.announce),
            ("withdraw", &timings.withdraw),
            ("send", &timings.send),
            ("expire", &timings.expire),
        ];
        let steps = steps
            .map(|(step, timing)| (format!("step=\"{step}\""), timing.count_and_total_micros()));
        text.begin_family("Steps of the catalog writer, by kind.")
            .counter("sidecar_writer_steps_total")
            .add_sample_per_item(&steps, |(count, _)| *count);
        text.begin_family("Total duration of the catalog writer's steps, by kind.")
            .counter("sidecar_writer_seconds_total")
            .add_sample_per_item(&steps, |(_, micros)| *micros as f64 / 1e6);
    }

    fn write_discovery_metrics(&self, text: &mut MetricsText) {
        let sources = self.status.sources_rx.borrow().clone();
        let rows = Vec::from_iter(sources.sources.iter().map(|(source, status)| {
            let labels = format!("source=\"{}\"", source.as_str());
            (labels, (status, sources.diagnosed_subject_count(*source)))
        }));
        text.begin_family("Whether the agent can read a source of services.")
            .gauge("sidecar_source_up")
            .add_sample_per_item(&rows, |(source, _)| u8::from(source.state == "following"));
        text.begin_family("Instances in a source's most recent listing.")
            .gauge("sidecar_source_instances")
            .add_sample_per_item(&rows, |(source, _)| source.instances);
        text.begin_family("Containers or files with remarks in /api/v2/local.")
            .gauge("sidecar_source_remarks")
            .add_sample_per_item(&rows, |(_, warnings)| *warnings);
    }

    fn write_webhook_metrics(&self, text: &mut MetricsText) {
        let help = "Webhook events, by result: delivered, failed (one per request), merged with \
                    later events.";
        let mut events = text
            .begin_family(help)
            .counter("sidecar_listener_events_total");
        for (listener, view) in &*self.status.listeners_rx.borrow() {
            let listener = escape_label(listener);
            for (result, count) in [
                ("delivered", view.delivered),
                ("failed", view.failed),
                ("merged", view.merged),
            ] {
                let labels = format_args!("listener=\"{listener}\",result=\"{result}\"");
                events.add_sample(labels, count);
            }
        }
    }

    fn write_health_check_metrics(&self, text: &mut MetricsText) {
        let checks = self.status.checks_rx.borrow();
        let mut by_status = text
            .begin_family("Health checks of this host's instances, by kind and resulting status.")
            .gauge("sidecar_checks");
        for ((kind, status), count) in checks.count_by_kind_and_status() {
            by_status.add_sample(format_args!("kind=\"{kind}\",status=\"{status}\""), count);
        }
        let mut results = text
            .begin_family("Results of health checks, by kind.")
            .counter("sidecar_check_results_total");
        for (kind, total) in &checks.results {
            for (result, count) in [("passed", total.passed), ("failed", total.failed)] {
                results.add_sample(format_args!("kind=\"{kind}\",result=\"{result}\""), count);
            }
        }
        let mut durations = text
            .begin_family("Total duration of health checks, by kind.")
            .counter("sidecar_check_duration_seconds_total");
        for (kind, total) in &checks.results {
            durations.add_sample(
                format_args!("kind=\"{kind}\""),
                total.duration.as_secs_f64(),
            );
        }
    }

    fn write_catalog_sync_metrics(&self, text: &mut MetricsText) {
        let counters = &self.counters;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        text.begin_family("Records received from peers.")
            .counter("sidecar_records_received_total")
            .write_unlabelled(read(&counters.records_received));
        text.begin_family("Records that could not be decoded.")
            .counter("sidecar_records_undecodable_total")
            .write_unlabelled(read(&counters.records_undecodable));
        text.begin_family(
            "Records rejected because of their timestamp, or because their host has too many.",
        )
        .counter("sidecar_records_rejected_total")
        .write_unlabelled(read(&counters.records_rejected));
        text.begin_family("Records sent, including forwarded ones.")
            .counter("sidecar_records_broadcast_total")
            .write_unlabelled(read(&counters.records_broadcast));
        let help = "State exchanges that this host started with other agents (not Go Sidecars), \
                    by whether both states matched.";
        let mut exchanges = text.begin_family(help).counter("sidecar_exchanges_total");
        exchanges.add_sample("result=\"same\"", read(&counters.exchanges_same));
        exchanges.add_sample("result=\"different\"", read(&counters.exchanges_different));
        text.begin_family("Changes of the catalog that were published.")
            .counter("sidecar_changes_total")
            .write_unlabelled(read(&counters.changes));
        text.begin_family("Reports that another live host uses this host's name.")
            .counter("sidecar_name_conflicts_total")
            .write_unlabelled(read(&counters.name_conflicts));
        let correction = counters.clock_correction_seconds.load(Ordering::Relaxed);
        let help =
            "Correction added to this host's clock; 0 while it agrees with the cluster's time.";
        text.begin_family(help)
            .gauge("sidecar_clock_correction_seconds")
            .write_unlabelled(correction);
    }
}

#[cfg(test)]
mod tests;
