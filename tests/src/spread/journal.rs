//! Checks the journal of a server with a ledger. Each line is an event and its subject: see `lab-spread`. Pure.

use std::collections::BTreeSet;

/// Fails if the ledger lacks an acknowledged record, or if the server has started without one of its hooks.
pub(super) fn check(journal: &str, ledger: &str, has_hooks: bool) -> Result<(), String> {
    let events = Vec::from_iter(journal.lines().filter_map(|line| line.split_once(' ')));
    let subjects = |kind: &str| {
        let of_kind = events.iter().filter(|(event, _)| *event == kind);
        BTreeSet::from_iter(of_kind.map(|(_, subject)| *subject))
    };
    let saved = subjects("saved");
    let lost = (&saved - &BTreeSet::from_iter(ledger.lines())).len();
    if saved.is_empty() {
        return Err("has saved no record".to_owned());
    }
    if lost > 0 {
        return Err(format!("has lost {lost} of {} records", saved.len()));
    }
    if !has_hooks {
        return Ok(());
    }
    if let Some(release) = subjects("start").difference(&subjects("pre_start")).next() {
        return Err(format!("has started {release} without its pre_start"));
    }
    // A hook may be quicker than its server's first line.
    let count = |event| events.iter().filter(|other| **other == event).count();
    match events.iter().rfind(|(event, _)| *event == "start") {
        Some(&(_, release)) if count(("post_start", release)) < count(("start", release)) => {
            Err(format!("runs {release} without its post_start"))
        }
        _ => Ok(()),
    }
}
