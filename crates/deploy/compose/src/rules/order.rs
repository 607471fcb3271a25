//! The order in which services are deployed, on one host and across hosts.
//!
//! A service is deployed after the services in its `depends_on`. Jobs run as early as their
//! dependencies allow, so that few services have been replaced if a job fails. A service is also
//! deployed before its callers, if their variables or command mention it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceDeployAction {
    /// Checks the health of a service that already runs the new version.
    Check,
    Replace,
    Start,
    /// Runs a job.
    Run,
}

/// The work that is left for a service.
#[derive(Debug, Clone, Copy)]
pub struct PendingServiceAction<'a> {
    pub service: &'a str,
    pub action: ServiceDeployAction,
    /// All services that are replaced in the same step, since they share a namespace.
    pub companions: &'a [&'a str],
}

/// How the deploy order treats a call between services that `depends_on` does not declare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndeclaredCallOrder {
    /// Calls that `depends_on` does not declare only decide between services that could otherwise
    /// be deployed in either order. `sidecar deploy` uses this mode.
    Advisory,
    /// A callee gets the new version on all hosts before its caller gets it on any. `sidecar up`
    /// uses this mode.
    Binding,
}

type Edges<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The dependencies among the services of a project.
#[derive(Debug)]
pub struct DependencyGraph<'a> {
    /// Direct and transitive `depends_on` edges.
    requires: Edges<'a>,
    /// Edges from a caller to the services that its settings mention.
    mentions: Edges<'a>,
    /// The transitive closure of the edges in `requires` and `mentions` together.
    uses: Edges<'a>,
    calls: UndeclaredCallOrder,
}

/// Returns all nodes that are reachable from `start` through at least one edge.
pub fn reachable_from<'a, I: IntoIterator<Item = &'a str>>(
    start: &'a str,
    edges: impl Fn(&'a str) -> I,
) -> BTreeSet<&'a str> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(node) = pending.pop() {
        pending.extend(edges(node).into_iter().filter(|next| found.insert(*next)));
    }
    found
}

fn has_edge(edges: &Edges<'_>, from: &str, to: &str) -> bool {
    edges.get(from).is_some_and(|ends| ends.contains(to))
}

/// Whether there is an edge from `from` to `to`, but not back. Services in a cycle have no order.
fn has_one_way_edge(edges: &Edges<'_>, from: &str, to: &str) -> bool {
    has_edge(edges, from, to) && !has_edge(edges, to, from)
}

impl<'a> DependencyGraph<'a> {
    /// Builds the graph. `depends_on(a, b)` says whether service `a` lists `b` in `depends_on`, and
    /// `mentions(a, b)` says whether the settings of `a` mention `b`.
    pub fn new(
        services: &[&'a str],
        depends_on: impl Fn(&str, &str) -> bool,
        mentions: impl Fn(&str, &str) -> bool,
        calls: UndeclaredCallOrder,
    ) -> Self {
        let all = || services.iter().copied();
        let direct = |test: &dyn Fn(&str, &str) -> bool| {
            Edges::from_iter(all().map(|from| (from, all().filter(|to| test(from, to)).collect())))
        };
        let (depends_on, mentions) = (direct(&depends_on), direct(&mentions));
        let required = |from| reachable_from(from, |node| depends_on[node].clone());
        let used = |from| reachable_from(from, |node| &depends_on[node] | &mentions[node]);
        Self {
            requires: all().map(|from| (from, required(from))).collect(),
            uses: all().map(|from| (from, used(from))).collect(),
            mentions,
            calls,
        }
    }

    pub fn requires(&self, service: &str, other: &str) -> bool {
        has_edge(&self.requires, service, other)
    }

    pub fn requires_or_mentions(&self, caller: &str, callee: &str) -> bool {
        self.requires(caller, callee) || has_edge(&self.mentions, caller, callee)
    }

    pub fn uses_transitively(&self, caller: &str, callee: &str) -> bool {
        has_edge(&self.uses, caller, callee)
    }

    /// Whether a service starts after another, and stops before it.
    pub fn starts_after(&self, service: &str, other: &str) -> bool {
        has_one_way_edge(&self.requires, service, other)
            || (self.calls == UndeclaredCallOrder::Binding
                && has_one_way_edge(&self.uses, service, other))
    }

    fn waits_for(&self, work: &PendingServiceAction<'_>, other: &PendingServiceAction<'_>) -> bool {
        match (work.action, other.action) {
            // A job waits for the replacement of a service in its `depends_on`, but not of one that
            // its settings merely mention.
            (ServiceDeployAction::Run, ServiceDeployAction::Replace) => {
                has_one_way_edge(&self.requires, work.service, other.service)
            }
            _ => self.starts_after(work.service, other.service),
        }
    }

    /// Returns the services to deploy before all unrelated work: those that `is_priority` selects,
    /// such as jobs, and everything that they need.
    pub fn services_to_deploy_first(
        &self,
        pending: &[PendingServiceAction<'_>],
        is_priority: impl Fn(&PendingServiceAction<'_>) -> bool,
    ) -> BTreeSet<&'a str> {
        let needs =
            |priority_work: &PendingServiceAction<'_>, other: &PendingServiceAction<'_>| match self
                .calls
            {
                _ if priority_work.service == other.service => true,
                UndeclaredCallOrder::Advisory => {
                    other.action == ServiceDeployAction::Start
                        && self.requires_or_mentions(priority_work.service, other.service)
                }
                UndeclaredCallOrder::Binding => self.waits_for(priority_work, other),
            };
        let mut urgent = BTreeSet::new();
        for work in pending {
            if pending
                .iter()
                .any(|priority_work| is_priority(priority_work) && needs(priority_work, work))
                && let Some((service, dependencies)) = self.requires.get_key_value(work.service)
            {
                urgent.extend(dependencies.iter().chain([service]));
            }
        }
        urgent
    }

    /// Returns the indices in `pending` of the work to do next. The result is empty only if
    /// `pending` is. Among otherwise equal work, that with the lowest `preference` is chosen.
    pub fn indices_of_next_work<P: Ord>(
        &self,
        pending: &[PendingServiceAction<'_>],
        urgent: &BTreeSet<&str>,
        preference: impl Fn(&PendingServiceAction<'_>) -> P,
    ) -> Vec<usize> {
        let rank = |work: &PendingServiceAction<'_>| {
            let delays_companion = |other: &PendingServiceAction<'_>| {
                let mut companions = work.companions.iter();
                !work.companions.contains(&other.service)
                    && companions.any(|companion| self.starts_after(companion, other.service))
            };
            (
                pending.iter().any(|other| self.waits_for(work, other)),
                pending.iter().any(delays_companion),
                !urgent.contains(work.service),
                preference(work),
            )
        };
        let ranks = Vec::from_iter(pending.iter().map(rank));
        let best = ranks.iter().min();
        Vec::from_iter((0..pending.len()).filter(|position| ranks.get(*position) == best))
    }
}
