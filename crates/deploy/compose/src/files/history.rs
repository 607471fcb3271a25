//! A host's history of earlier deploys, which lets a user roll back to one. Does no I/O.
//!
//! sidecar never restores a variable's older value by itself: that could downgrade a database, or
//! bring back a revoked password. Hosts store these types and send them to laptops, so JSON keys
//! may be added but never changed or removed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::environment::ForwardedVariables;

/// Number of successful deploys that a host remembers.
const PAST_DEPLOYS_MAX: usize = 50;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectHistory {
    /// The values of variables that the installed version does not list. Compose does not get them,
    /// but a return to the previous version may need them.
    pub(super) unlisted: ForwardedVariables,
    /// The commit that was being deployed when each variable got its stored value.
    pub commits: BTreeMap<String, String>,
    /// Successful deploys, oldest first.
    pub deploys: Vec<PastDeploy>,
}

/// A successful deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PastDeploy {
    /// Sequence number, which orders deploys across hosts even if some hosts were skipped.
    pub number: u64,
    /// The deployed commit, with `-dirty` if the checkout had changes.
    pub commit: Option<String>,
    /// The values of the forwarded variables in `image:` keys.
    pub image_variables: BTreeMap<String, String>,
    /// The images of the stateful services.
    pub stateful_images: BTreeMap<String, String>,
    /// Whether the deploy may have run images of another commit. This happens if a variable in
    /// `image:` was unset, and the deploy reused a value that was stored with another commit. The
    /// values in `image_variables` then do not belong to this deploy's commit.
    pub is_mismatched: bool,
}

impl ProjectHistory {
    /// Returns all stored variables: the `listed` ones (those in `sidecar.yaml`) and the unlisted
    /// ones.
    pub(super) fn all_variables(&self, listed: &ForwardedVariables) -> ForwardedVariables {
        let all = self.unlisted.values().chain(listed.values());
        ForwardedVariables(
            all.map(|(name, value)| (name.clone(), Some(value.clone())))
                .collect(),
        )
    }

    /// Stores the variable values in `new`. `listed` holds the variables that the installed version
    /// lists in `sidecar.yaml`. Those are updated in `listed`, and all others are stored in
    /// `self.unlisted`.
    pub(super) fn store_variables(
        &mut self,
        listed: &mut ForwardedVariables,
        new: &ForwardedVariables,
        commit: Option<&String>,
    ) {
        let old = self.all_variables(listed);
        for (name, value) in new
            .values()
            .filter(|(name, value)| old.get(name) != Some(value))
        {
            self.commits.remove(name);
            self.commits
                .extend(commit.map(|commit| (name.clone(), commit.clone())));
            let place = if listed.0.contains_key(name) {
                &mut *listed
            } else {
                &mut self.unlisted
            };
            place.0.insert(name.clone(), Some(value.clone()));
        }
    }

    /// Keeps the values of variables that the `next` version no longer lists, in case of a
    /// rollback.
    pub(super) fn keep_dropped_values(
        &mut self,
        listed: &ForwardedVariables,
        next: &ForwardedVariables,
    ) {
        self.unlisted = self.all_variables(listed);
        self.unlisted.0.retain(|name, _| !next.0.contains_key(name));
    }

    pub fn forget_unlisted(&mut self) {
        for name in std::mem::take(&mut self.unlisted).0.keys() {
            self.commits.remove(name);
        }
    }

    /// Appends a deploy to the history. If it repeats the most recent deploy, it replaces that
    /// entry.
    pub fn add_deploy(&mut self, deploy: PastDeploy) {
        self.deploys.pop_if(|last| {
            PastDeploy {
                number: deploy.number,
                ..last.clone()
            } == deploy
        });
        self.deploys.push(deploy);
        self.deploys
            .drain(..self.deploys.len().saturating_sub(PAST_DEPLOYS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_deploys_push_out_the_oldest() {
        let mut history = ProjectHistory::default();
        for number in 0..120 {
            history.add_deploy(PastDeploy {
                number,
                commit: Some((number / 2).to_string()),
                ..PastDeploy::default()
            });
        }
        assert_eq!(history.deploys.len(), PAST_DEPLOYS_MAX);
        assert_eq!(history.deploys[0].commit.as_deref(), Some("10"));
    }
}
