//! Compares what the agents report, and produces one line per change with the time that it took to
//! spread from the first agent to the last. No I/O.

use std::{
    collections::{BTreeMap, HashMap},
    time::Instant,
};

use api::schema::InstanceStatus;
use catalog::Status;

/// Maps each instance's host and ID to its service name and status.
pub(super) type InstanceStatuses = BTreeMap<(String, String), (String, Status)>;

/// The instances that one agent reports at one time; `seen` is `None` if the agent no longer
/// responds.
#[derive(Debug)]
pub(super) struct AgentInstancesReport {
    pub(super) agent: usize,
    pub(super) at: Instant,
    pub(super) seen: Option<InstanceStatuses>,
}

/// A change that some agents have not reported yet.
#[derive(Debug)]
struct PropagatingStatusChange {
    name: String,
    to: Status,
    first: Instant,
}

/// Compares the agents' reports to measure how long each change takes to reach all of them.
#[derive(Debug)]
pub(super) struct PropagationObserver {
    names: Vec<String>,
    views: Vec<Option<InstanceStatuses>>,
    /// Whether every agent has reported at least once. Until then, a change that only the first
    /// agent has seen would count as seen by all.
    have_all_agents_reported: bool,
    /// The last status that all agents agreed on, by the instance's host and ID.
    agreed: HashMap<(String, String), Status>,
    pending: BTreeMap<(String, String), PropagatingStatusChange>,
}

impl PropagationObserver {
    pub(super) fn new(names: Vec<String>) -> Self {
        let views = names.iter().map(|_| None).collect();
        Self {
            names,
            views,
            have_all_agents_reported: false,
            agreed: HashMap::new(),
            pending: BTreeMap::new(),
        }
    }

    /// Records one agent's report, and returns the lines to print.
    pub(super) fn record_agent_report(
        &mut self,
        agent: usize,
        at: Instant,
        seen: Option<InstanceStatuses>,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        let before = self.views[agent].take();
        match (&before, &seen) {
            (None, Some(_)) => lines.push(format!("{} responds", self.names[agent])),
            (Some(_), None) => lines.push(format!("{} no longer responds", self.names[agent])),
            _ => {}
        }
        for (key, (name, to)) in seen.iter().flatten() {
            let old = before.as_ref().and_then(|view| Some(&view.get(key)?.1));
            let pending = self.pending.get(key).map(|pending| &pending.to);
            if ![old, self.agreed.get(key), pending].contains(&Some(to)) {
                let (name, to, first) = (name.clone(), *to, at);
                self.pending
                    .insert(key.clone(), PropagatingStatusChange { name, to, first });
            }
        }
        self.views[agent] = seen;
        self.have_all_agents_reported |= self.views.iter().all(Option::is_some);
        lines.extend(self.take_completed_changes(at));
        lines
    }

    /// Returns the number of instances once all agents agree that all are alive.
    pub(super) fn instance_count_if_all_alive(&self) -> Option<usize> {
        let is_settled = self.have_all_agents_reported && self.pending.is_empty();
        let alive = self.agreed.values().all(|status| *status == Status::Alive);
        (is_settled && alive).then_some(self.agreed.len())
    }

    /// Removes the pending changes that every responding agent now reports, and returns a line to
    /// print for each.
    fn take_completed_changes(&mut self, at: Instant) -> Vec<String> {
        let answering = self.views.iter().flatten().count();
        if !self.have_all_agents_reported || answering == 0 {
            return Vec::new();
        }
        let hosts = match answering {
            1 => "one host".to_owned(),
            2 => "both hosts".to_owned(),
            _ => format!("all {answering} hosts"),
        };
        let completed = self.pending.extract_if(.., |key, pending| {
            // Wait for a restarted agent's own first report. The other agents may learn of its
            // instances by gossip before that report arrives here.
            let mut agents = self.names.iter().zip(&self.views);
            let awaits_own_report = pending.to == Status::Alive
                && agents.any(|(name, view)| *name == key.0 && view.is_none());
            let mut views = self.views.iter().flatten();
            !awaits_own_report
                && views.all(|view| {
                    view.get(key)
                        .is_some_and(|(_, status)| *status == pending.to)
                })
        });
        let lines = completed.map(|(key, PropagatingStatusChange { name, to, first })| {
            let from = self.agreed.insert(key.clone(), to);
            let from = from.map_or_else(|| "new".to_owned(), status_label);
            let to = status_label(to);
            let (host, took) = (
                key.0,
                at.saturating_duration_since(first).as_secs_f64() * 1000.0,
            );
            format!("{name} on {host}: {from} → {to}, on {hosts} in {took:.1} ms")
        });
        lines.collect()
    }
}

/// Returns the display label of a status. The label of a stopped instance says that it was lost
/// because its host died, since that is the only way an instance stops in the demo.
fn status_label(status: Status) -> String {
    InstanceStatus::from(status).display_name(true).to_owned()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn view(status: Status) -> Option<InstanceStatuses> {
        Some([(("h1".into(), "1".into()), ("web".into(), status))].into())
    }

    #[test]
    fn alive_instance_is_reported_once_its_own_agent_responds() {
        let mut observer = PropagationObserver::new(vec!["h1".into(), "h2".into(), "h3".into()]);
        let at = Instant::now();
        let mut record = |agent, view| observer.record_agent_report(agent, at, view).join("|");
        for agent in 0..3 {
            record(agent, view(Status::Tombstone));
        }
        record(0, None);
        assert_eq!(record(1, view(Status::Alive)), "");
        assert_eq!(record(2, view(Status::Alive)), "");
        let expected = "h1 responds|web on h1: Down → Alive, on all 3 hosts in 0.0 ms";
        assert_eq!(record(0, view(Status::Alive)), expected);
    }

    #[test]
    fn change_is_reported_once_all_responding_agents_have_it() {
        let mut observer = PropagationObserver::new(vec!["a".into(), "b".into(), "c".into()]);
        observer.have_all_agents_reported = true;
        let start = Instant::now();
        let started = "web on h1: new → Alive, on both hosts in 2.0 ms";
        let removed = "c no longer responds|web on h1: Alive → Down, on both hosts in 4.0 ms";
        for (agent, millis, view, lines, all_alive) in [
            (0, 0, Some([].into()), "a responds", Some(0)),
            (1, 0, Some([].into()), "b responds", Some(0)),
            (0, 5, view(Status::Unknown), "", None),
            (0, 10, view(Status::Alive), "", None),
            (1, 12, view(Status::Alive), started, Some(1)),
            // Another agent with the same view is no change.
            (2, 20, view(Status::Alive), "c responds", Some(1)),
            (0, 30, view(Status::Tombstone), "", None),
            (1, 31, view(Status::Tombstone), "", None),
            // The third agent dies before it reports the change; the others agree.
            (2, 34, None, removed, None),
        ] {
            let at = start + Duration::from_millis(millis);
            assert_eq!(
                observer.record_agent_report(agent, at, view).join("|"),
                lines
            );
            assert_eq!(
                observer.instance_count_if_all_alive(),
                all_alive,
                "at {millis} ms"
            );
        }
    }
}
