//! Filters the output of a deploy. No I/O.
//!
//! The filter drops repeated warnings and notes. It also collects the services whose new containers
//! got no requests while the deploy monitored them, so that they can be reported together at the
//! end.

use std::collections::{BTreeMap, BTreeSet};

use compose::output::{
    self, NO_REQUESTS_REASON, NOTE_PREFIX, StepLine, StepStatus, WARNING_PREFIX,
    WATCH_ERROR_RATE_ACTION,
};

/// Maximum number of lines and services that the filter remembers. Once it is full, further lines
/// are printed unfiltered.
const REMEMBERED_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct RepeatFilter {
    /// The warnings and notes that have already been printed, as host and text. A warning is stored
    /// with its host and so printed once per host, because the user has to act on each host. A note
    /// is stored without a host, and printed once per deploy.
    printed: BTreeSet<(Option<String>, String)>,
    /// By service name: whether the service's new containers got requests during the time in which
    /// the deploy monitored their health.
    watches: BTreeMap<String, TrafficWatchResult>,
}

#[derive(Debug)]
enum TrafficWatchResult {
    /// The service saw requests on at least one host.
    Called,
    Idle {
        reason: String,
        hosts: BTreeSet<String>,
    },
}

impl RepeatFilter {
    /// Returns the text to show for a line from `host`, or `None` if the line repeats an earlier
    /// warning or note.
    pub(super) fn line_to_show(&mut self, host: &str, line: &str) -> Option<String> {
        if self.printed.len() + self.watches.len() >= REMEMBERED_MAX {
            return Some(line.to_owned());
        }
        if line.starts_with(WARNING_PREFIX) || line.starts_with(NOTE_PREFIX) {
            let host = line.starts_with(WARNING_PREFIX).then(|| host.to_owned());
            return self
                .printed
                .insert((host, line.to_owned()))
                .then(|| line.to_owned());
        }
        let idle = StepLine::parse(line).and_then(|step| self.record_traffic_watch(host, &step));
        Some(idle.unwrap_or_else(|| line.to_owned()))
    }

    /// Records the result of a deploy step that watched a new container's traffic.
    ///
    /// If the step's line notes that the container got no requests, returns the line without that
    /// note. `no_requests_received_notes` reports all such services together at the end of the
    /// deploy.
    fn record_traffic_watch(&mut self, host: &str, step: &StepLine<'_>) -> Option<String> {
        let reason = step
            .text
            .strip_prefix(WATCH_ERROR_RATE_ACTION)?
            .trim_start_matches(": ");
        let is_idle =
            step.sign == StepStatus::Inconclusive && reason.starts_with(NO_REQUESTS_REASON);
        for service in step.services().filter(|_| step.sign != StepStatus::Running) {
            let idle = || TrafficWatchResult::Idle {
                reason: reason.to_owned(),
                hosts: BTreeSet::new(),
            };
            match self.watches.entry(service.to_owned()).or_insert_with(idle) {
                TrafficWatchResult::Idle { hosts, .. } if is_idle => {
                    hosts.insert(host.to_owned());
                }
                watch => *watch = TrafficWatchResult::Called,
            }
        }
        is_idle.then(|| {
            output::format_step(
                StepStatus::Done,
                step.time,
                &format!("{}: {WATCH_ERROR_RATE_ACTION}", step.subject),
            )
        })
    }

    /// Returns the notes about services whose new containers got no requests, to print at the end
    /// of the deploy. Each note comes with the hosts to which it applies.
    pub(super) fn no_requests_received_notes(&self) -> Vec<(String, String)> {
        let mut by_reason = BTreeMap::<&str, (BTreeSet<&str>, Vec<&str>)>::new();
        for (service, watch) in &self.watches {
            if let TrafficWatchResult::Idle { reason, hosts } = watch {
                let (all_hosts, services) = by_reason.entry(reason).or_default();
                all_hosts.extend(hosts.iter().map(String::as_str));
                services.push(service);
            }
        }
        let lines = by_reason.into_iter().map(|(reason, (hosts, services))| {
            (
                Vec::from_iter(hosts).join(", "),
                output::format_note(&format!("{}: {reason}", services.join(", "))),
            )
        });
        lines.collect()
    }
}
