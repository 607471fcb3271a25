//! The status of the discovery sources, and diagnostics about their containers, pods and files.
//!
//! The sources write it; the API, the metrics and `sidecar explain` read it. No decision depends on
//! it.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use problem::{Problem, ProblemReporter};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sys::text::{pluralize, truncate_list};
use tokio::sync::watch;

use crate::{CallerIndex, Instance, SourceName};

/// Maximum number of diagnostics per subject (a container, pod or file), and maximum number of
/// subjects with diagnostics. Further diagnostics of a subject are only counted.
const DIAGNOSTICS_PER_SUBJECT_MAX: usize = 32;
const DIAGNOSED_SUBJECTS_MAX: usize = 10_000;
/// Maximum number of containers, pods or files per source whose problems are logged and registered.
/// The limit leaves room for the problems of other components.
const REPORTERS_PER_SOURCE_MAX: usize = 256;
/// Maximum number of remembered names of former containers. The catalog keeps the same number of
/// tombstones per host.
const FORMER_NAMES_MAX: usize = 256;

/// The status of all sources.
#[derive(Debug, Clone, Default)]
pub struct DiscoveryStatus {
    /// The status of each source that was started.
    pub sources: BTreeMap<SourceName, SourceStatus>,
    /// The Docker containers, indexed to identify callers.
    pub containers: Arc<CallerIndex>,
    /// The diagnostics of each container, pod or file, by source and by a key that survives a
    /// rename.
    diagnostics: BTreeMap<(SourceName, String), SubjectDiagnostics>,
    /// The IDs of the announced containers by name, and the names and IDs of former ones, latest
    /// first.
    names: BTreeMap<String, String>,
    former_names: VecDeque<(String, String)>,
}

/// The status of one source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "Source")]
pub struct SourceStatus {
    /// The state, as a stable machine-readable value: `listing`, `following`, `unreachable` or
    /// `invalid`.
    pub state: String,
    /// When the source entered this state, RFC 3339.
    pub since: String,
    /// The current error, as human-readable text; `None` if there is none.
    pub trouble: Option<String>,
    /// Number of the source's instances, or the last known number.
    pub instances: usize,
    /// While the source is unreachable, the time until which its instances stay announced, RFC
    /// 3339; `None` while it responds.
    pub held_until: Option<String>,
}

impl SourceStatus {
    /// Describes the state of the source with this name, for people.
    pub fn describe_state(&self, name: &str) -> String {
        let source = SourceName::from_name(name).map_or(name, |source| source.description());
        match self.state.as_str() {
            "listing" => format!("the agent is loading services from {source}"),
            "following" => format!("the agent is watching {source}"),
            "unreachable" => format!("the agent cannot access {source}"),
            state => format!("{source} is {state}"),
        }
    }
}

/// The diagnostics about one container, pod or file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Remarked")]
pub struct SubjectDiagnostics {
    /// Name of the discovery source.
    pub source: String,
    /// Name of the container, pod or file.
    pub subject: String,
    /// The diagnostics, as sentences.
    pub remarks: Vec<String>,
}

impl DiscoveryStatus {
    /// Returns the diagnostics of all subjects.
    pub fn diagnostics(&self) -> Vec<SubjectDiagnostics> {
        self.diagnostics.values().cloned().collect()
    }

    /// Returns the ID of the last announced container with this name, even if Docker has since
    /// removed it.
    pub fn last_container_id(&self, name: &str) -> Option<&String> {
        let mut former = self.former_names.iter();
        let former = former.find(|(former, _)| former == name);
        self.names.get(name).or_else(|| Some(&former?.1))
    }

    /// Returns the names of the announced containers and of the latest former ones, by ID.
    pub fn container_names(&self) -> BTreeMap<String, String> {
        // The latest name of a renamed container comes last, and wins.
        let former = self.former_names.iter().rev().map(|(name, id)| (name, id));
        let all = former.chain(&self.names);
        all.map(|(name, id)| (id.clone(), name.clone())).collect()
    }

    /// Returns how many of a source's containers, pods or files have diagnostics.
    pub fn diagnosed_subject_count(&self, name: SourceName) -> usize {
        let subjects = self.diagnostics.keys();
        subjects.filter(|(source, _)| *source == name).count()
    }
}

#[cfg(test)]
impl DiscoveryStatus {
    /// The part of `/api/v2/local` about the sources.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let sources = self.sources.iter();
        let sources: BTreeMap<_, _> = sources
            .map(|(name, status)| (name.as_str(), status))
            .collect();
        serde_json::json!({ "sources": sources, "remarks": self.diagnostics() })
    }
}

/// Publishes the status of one source, and registers its problems.
#[derive(Debug)]
pub(crate) struct StatusReporter {
    name: SourceName,
    sources_tx: watch::Sender<DiscoveryStatus>,
    pub(crate) outage: ProblemReporter,
    /// One problem reporter for each container, pod or file, by its key.
    subjects: HashMap<String, ProblemReporter>,
}

impl StatusReporter {
    /// Creates the reporter for a source, which starts in the state `listing`.
    pub(crate) fn new(name: SourceName, sources_tx: watch::Sender<DiscoveryStatus>) -> Self {
        sources_tx.send_modify(|sources| drop(sources.sources.remove(&name)));
        let (outage, subjects) = Default::default();
        let reporter = Self {
            name,
            sources_tx,
            outage,
            subjects,
        };
        reporter.replace_source_state("listing");
        reporter
    }

    /// Records the names of all announced containers, and remembers the names that have gone.
    pub(crate) fn record_container_names<'a>(&self, announced: impl Iterator<Item = &'a Instance>) {
        let mut names = BTreeMap::new();
        for instance in announced {
            names.extend(
                instance
                    .container_name
                    .clone()
                    .map(|name| (name, instance.record.id.clone())),
            );
        }
        self.sources_tx.send_if_modified(|sources| {
            for (name, id) in std::mem::replace(&mut sources.names, names) {
                if sources.names.get(&name) != Some(&id) {
                    sources.former_names.push_front((name, id));
                }
            }
            sources.former_names.truncate(FORMER_NAMES_MAX);
            // Do not wake the receivers: none of them reacts to a change of container names.
            false
        });
    }

    fn update(&self, change: impl FnOnce(&mut SourceStatus)) {
        self.sources_tx.send_if_modified(|sources| {
            let status = sources.sources.entry(self.name).or_default();
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    /// Sets the source's state, and returns the previous one.
    pub(crate) fn replace_source_state(&self, state: &'static str) -> String {
        let mut before = String::new();
        self.update(|status| {
            before = std::mem::replace(&mut status.state, state.to_owned());
            if before != state {
                (status.since, status.held_until) = (rfc3339_from_now(Duration::ZERO), None);
            }
        });
        before
    }

    /// Sets the number of announced instances.
    pub(crate) fn set_instance_count(&self, instances: usize) {
        self.update(|status| status.instances = instances);
    }

    /// Marks the source as working. Returns whether it was in the state `listing` before.
    pub(crate) fn mark_working(&mut self, instances: usize) -> bool {
        self.outage.replace_problems(None);
        self.update(|status| (status.trouble, status.instances) = (None, instances));
        self.replace_source_state("following") == "listing"
    }

    /// Marks the source as unreachable or invalid. Its instances stay for `held_for`, or forever if
    /// that is `None`.
    pub(crate) fn mark_source_unavailable(
        &mut self,
        state: &'static str,
        mut problem: Problem,
        instances: usize,
        held_for: Option<Duration>,
    ) {
        self.update(|status| status.trouble = Some(problem.to_string()));
        self.replace_source_state(state);
        self.update(|status| {
            let previous = status.held_until.take();
            let held_for = held_for.filter(|_| instances > 0);
            status.held_until =
                held_for.map(|left| previous.unwrap_or_else(|| rfc3339_from_now(left)));
            status.instances = instances;
            if instances > 0 {
                let until = status.held_until.as_deref().unwrap_or("it is corrected");
                let known = pluralize(instances, "known instance");
                let cause = format!("{}; its {known} will stay until {until}", problem.cause);
                problem.cause = cause.trim_start_matches("; ").to_owned();
            }
        });
        self.outage.replace_problems([problem]);
    }

    /// Reports that an unreachable source's instances were withdrawn. `variable` is the environment
    /// variable that sets how long they are kept.
    pub(crate) fn report_instances_expired(&self, instances: usize, variable: &str) {
        tracing::warn!(
            source = self.name.as_str(),
            "a source was unreachable for too long: deregistering its {} until it answers ({variable})",
            pluralize(instances, "instance")
        );
        self.update(|status| (status.instances, status.held_until) = (0, None));
    }

    /// Replaces the diagnostics of one container, pod or file. `state` is an informational notice
    /// that is not registered as a problem.
    pub(crate) fn set_diagnostics(
        &mut self,
        key: &str,
        subject: &str,
        state: Option<String>,
        problems: Vec<Problem>,
    ) {
        let messages = Vec::from_iter(
            state
                .into_iter()
                .chain(truncate_list(&problems, DIAGNOSTICS_PER_SUBJECT_MAX)),
        );
        if problems.is_empty() {
            self.subjects
                .remove(key)
                .unwrap_or_default()
                .replace_problems(None);
        } else if self.subjects.len() < REPORTERS_PER_SOURCE_MAX || self.subjects.contains_key(key)
        {
            let reporter = self.subjects.entry(key.to_owned()).or_default();
            reporter.replace_problems(problems.into_iter().take(DIAGNOSTICS_PER_SUBJECT_MAX));
        }
        let (source, subject) = (self.name.as_str().to_owned(), subject.to_owned());
        let key = (self.name, key.to_owned());
        self.sources_tx.send_modify(|sources| {
            sources.diagnostics.remove(&key);
            if !messages.is_empty() && sources.diagnostics.len() < DIAGNOSED_SUBJECTS_MAX {
                let remarked = SubjectDiagnostics {
                    source,
                    subject,
                    remarks: messages,
                };
                sources.diagnostics.insert(key, remarked);
            }
        });
    }

    /// Drops the diagnostics of each container, pod or file for whose key `exists` returns false.
    pub(crate) fn retain_diagnostics(&mut self, exists: impl Fn(&str) -> bool) {
        self.subjects.retain(|key, _| exists(key));
        self.sources_tx.send_modify(|sources| {
            sources
                .diagnostics
                .retain(|(source, key), _| *source != self.name || exists(key));
        });
    }
}

/// Formats the wall-clock time `from_now` in the future as RFC 3339.
pub fn rfc3339_from_now(from_now: Duration) -> String {
    let then = jiff::Timestamp::now().checked_add(from_now);
    // A time that is too far away becomes the latest possible one.
    format!("{:.3}", then.unwrap_or(jiff::Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reporter() -> (StatusReporter, watch::Receiver<DiscoveryStatus>) {
        let (sources_tx, sources_rx) = watch::channel(DiscoveryStatus::default());
        (
            StatusReporter::new(SourceName::Docker, sources_tx),
            sources_rx,
        )
    }

    #[test]
    fn remarks_are_replaced_bounded_and_forgotten() {
        let (mut reporter, sources_rx) = reporter();
        let problem = |number: usize| Problem::warning("docker", number.to_string());
        reporter.set_diagnostics("ab", "web", None, (0..40).map(problem).collect());
        let messages = sources_rx.borrow().diagnostics();
        assert_eq!(messages[0].remarks.len(), DIAGNOSTICS_PER_SUBJECT_MAX + 1);
        assert_eq!(
            messages[0].remarks[DIAGNOSTICS_PER_SUBJECT_MAX],
            "and 8 more"
        );

        reporter.set_diagnostics("ab", "shop", Some("stopping".into()), vec![problem(1)]);
        let [remarked] = &sources_rx.borrow().diagnostics()[..] else {
            panic!("a new name replaces the subject");
        };
        assert_eq!(remarked.subject, "shop");
        assert_eq!(remarked.remarks, ["stopping", "1"]);
        assert_eq!(reporter.subjects["ab"].problems(), [problem(1)]);

        for number in 0..2 * REPORTERS_PER_SOURCE_MAX {
            reporter.set_diagnostics(&number.to_string(), "web", None, vec![problem(number)]);
        }
        assert_eq!(reporter.subjects.len(), REPORTERS_PER_SOURCE_MAX);
        reporter.retain_diagnostics(|key| key == "ab");
        assert_eq!(
            sources_rx
                .borrow()
                .diagnosed_subject_count(SourceName::Docker),
            1
        );
        reporter.set_diagnostics("ab", "shop", None, Vec::new());
        assert!(sources_rx.borrow().diagnostics().is_empty() && reporter.subjects.is_empty());
    }

    #[test]
    fn outage_is_one_problem_with_a_fixed_hold_deadline() {
        let (mut reporter, sources_rx) = reporter();
        let status = || sources_rx.borrow().sources[&SourceName::Docker].clone();
        let outage = |cause| Problem::failed("docker", "down").with_cause(cause);
        let left = |seconds| Some(Duration::from_secs(seconds));
        reporter.mark_source_unavailable("unreachable", outage("refused"), 2, left(60));
        let until = status().held_until.unwrap();
        reporter.mark_source_unavailable("unreachable", outage("reset"), 2, left(30));
        assert_eq!(status().trouble.unwrap(), "down: reset");
        let cause = format!("reset; its 2 known instances will stay until {until}");
        assert_eq!(reporter.outage.problems(), [outage(&cause)]);
        reporter.report_instances_expired(2, "SIDECAR_DOCKER_HOLD");
        assert_eq!((status().instances, status().held_until), (0, None));
        reporter.mark_working(3);
        assert_eq!((&*status().state, status().instances), ("following", 3));
        assert_eq!(
            (status().trouble, reporter.outage.problems()),
            (None, vec![])
        );
    }
}
