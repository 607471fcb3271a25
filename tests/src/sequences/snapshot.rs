//! The record of all containers, which shows whether a command has changed any. Pure.

use std::collections::BTreeSet;

use super::{
    findings::{Finding, Invariant},
    project::Place,
};

/// A container, and its present run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ContainerRun {
    pub(super) place: Place,
    pub(super) name: String,
    pub(super) id: String,
    pub(super) is_running: bool,
    /// `None` for a broken version, which Docker keeps restarting.
    pub(super) started_at: Option<String>,
}

#[derive(Debug)]
pub(super) struct Snapshot(pub(super) BTreeSet<ContainerRun>);

impl Snapshot {
    pub(super) fn check_unchanged_since(&self, before: &Self) -> Option<Finding> {
        let gone = before
            .0
            .difference(&self.0)
            .map(|run| format!("before: {run:?}"));
        let new = self
            .0
            .difference(&before.0)
            .map(|run| format!("after: {run:?}"));
        let lines = Vec::from_iter(gone.chain(new));
        let summary = "a container has changed, although the output says that none has";
        (!lines.is_empty()).then(|| Finding::new(Invariant::Unchanged, summary, lines.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(id: &str, is_running: bool, started_at: &str) -> Snapshot {
        Snapshot(BTreeSet::from([ContainerRun {
            place: Place::One,
            name: "shop-db-1".to_owned(),
            id: id.to_owned(),
            is_running,
            started_at: Some(started_at.to_owned()),
        }]))
    }

    #[test]
    fn replacement_stop_restart_and_removal_are_changes() {
        let before = snapshot("a", true, "noon");
        assert_eq!(before.check_unchanged_since(&before), None);
        for after in [
            snapshot("b", true, "noon"),
            snapshot("a", false, "noon"),
            snapshot("a", true, "night"),
            Snapshot(BTreeSet::new()),
        ] {
            assert!(after.check_unchanged_since(&before).is_some(), "{after:?}");
        }
    }
}
