//! Builds the commands with which the user can return to an earlier deploy.
//!
//! If a variable is unset, the hosts reuse its most recent value. So if a variable selects an
//! image, checking out an earlier commit does not roll that image back.

use std::collections::{BTreeMap, BTreeSet};

use compose::{
    files::{ForwardedVariables, history::PastDeploy},
    rules::ServiceDataPresence,
};
use deploy_state::DIRTY_SUFFIX;
use problem::{Problem, shell_quote};
use sys::text::format_list;

use super::facts::{Host, UpOptions, all_services};
use crate::messages::Service;

/// Placeholder in a suggested command for a value that no host has recorded.
const UNKNOWN_VALUE: &str = "…";

/// How a run relates to earlier deploys.
#[derive(Debug, Default)]
pub struct VersionComparison {
    /// A warning, set if this deploy reuses images that were deployed with another commit.
    pub mismatch: Option<Problem>,
    /// How to return to the last working deploy if the run fails.
    pub last_working: Option<RollbackAdvice>,
    /// What the hosts record if the run succeeds.
    pub(crate) this_deploy: PastDeploy,
}

#[derive(Debug, Default)]
pub struct RollbackAdvice {
    /// The commit to return to; `None` if the earlier deploy had no commit or had uncommitted
    /// changes.
    pub commit: Option<String>,
    /// The `sidecar up` command that restores the earlier images. `None` if no variable selects an
    /// image, in which case checking out the commit is enough.
    pub command: Option<String>,
    /// The stateful services whose images this run changes.
    pub stateful: Vec<String>,
}

/// The inputs from which [`VersionComparison`] is computed.
pub(crate) struct VersionComparisonInputs<'a> {
    pub(crate) hosts: &'a [Host],
    pub(crate) options: &'a UpOptions,
    pub(crate) shell: &'a ForwardedVariables,
    /// The variables used in `image:` keys, each with the services whose image it selects.
    pub(crate) image_variables: &'a BTreeMap<String, BTreeSet<String>>,
    /// Returns whether the checked-out commit is a proper ancestor of the given commit.
    pub(crate) is_behind: &'a dyn Fn(&str) -> bool,
}

impl<'a> VersionComparisonInputs<'a> {
    pub(crate) fn compare_with_past_deploys(&self) -> VersionComparison {
        let last = self.past_deploys().max_by_key(|deploy| deploy.number);
        let mismatch = self.stale_image_warning();
        // Services excluded from the run keep their recorded values.
        let mut this_deploy = match last {
            Some(last) if !self.options.services.is_empty() => last.clone(),
            _ => PastDeploy::default(),
        };
        this_deploy.number = last.map_or(0, |last| last.number + 1);
        this_deploy.commit.clone_from(&self.options.commit);
        this_deploy.is_mismatched = mismatch.is_some();
        this_deploy.image_variables.extend(
            self.image_variable_values()
                .map(|(name, value)| (name.clone(), value.clone())),
        );
        this_deploy.stateful_images.extend(
            self.stateful_services()
                .filter_map(|service| Some((service.name.clone(), service.image.clone()?))),
        );
        VersionComparison {
            mismatch,
            last_working: self.rollback_advice(last, &this_deploy),
            this_deploy,
        }
    }

    fn past_deploys(&self) -> impl Iterator<Item = &'a PastDeploy> {
        self.hosts
            .iter()
            .flat_map(|host| &host.image_history.deploys)
    }

    /// The services that the run deploys.
    fn services(&self) -> impl Iterator<Item = &'a Service> {
        all_services(self.hosts).into_iter().filter(|service| {
            self.options.deploys_service(&service.name)
                && self.hosts.iter().any(|host| host.will_run(&service.name))
        })
    }

    fn stateful_services(&self) -> impl Iterator<Item = &'a Service> {
        self.services().filter(|service| {
            self.hosts
                .iter()
                .any(|host| host.service_data_presence(&service.name) != ServiceDataPresence::None)
        })
    }

    fn uses_image_variable(&self, service: &Service, variable: &str) -> bool {
        self.image_variables[variable].contains(&service.name)
    }

    /// Returns the variables that the deployed services use in `image:`, with the values that they
    /// get in this run.
    fn image_variable_values(&self) -> impl Iterator<Item = (&'a String, &'a String)> {
        let used = self.image_variables.keys().filter(|name| {
            self.services()
                .any(|service| self.uses_image_variable(service, name))
        });
        used.filter_map(|name| {
            let stored = || {
                self.hosts
                    .iter()
                    .find_map(|host| host.image_history.values.get(name))
            };
            Some((name, self.shell.get(name).or_else(stored)?))
        })
    }

    fn stale_image_warning(&self) -> Option<Problem> {
        let mut wanted = BTreeMap::new();
        let mut stale = Vec::new();
        for (name, value) in self.image_variable_values() {
            if self.shell.get(name).is_some() {
                wanted.insert(name, value.as_str());
            } else if let Some(own) = self.value_at_commit(name).filter(|own| own != value) {
                wanted.insert(name, own);
                stale.push((name, value));
            }
        }
        // Skip images that this run builds: they get the checked-out code, whatever their tag is.
        let is_built = |service: &Service| {
            !self.options.deploy.no_build
                && self
                    .services()
                    .any(|builder| builder.is_built && builder.image == service.image)
        };
        let is_affected = |service: &&Service| {
            !is_built(service)
                && stale
                    .iter()
                    .any(|(name, _)| self.uses_image_variable(service, name))
        };
        let affected = format_list(
            self.services()
                .filter(is_affected)
                .map(|service| &service.name),
        );
        if affected.is_empty() {
            return None;
        }
        let stateful = Vec::from_iter(
            self.stateful_services()
                .filter(is_affected)
                .map(|service| service.name.clone()),
        );
        let stale = format_list(stale.iter().map(|(name, value)| format!("{name}={value}")));
        let fill_in = if wanted.values().any(|value| *value == UNKNOWN_VALUE) {
            "fill in the value for this commit, and "
        } else {
            ""
        };
        let problem = Problem::warning(
            "variables",
            format!("the image of {affected} is not rolled back"),
        )
        .with_cause(format!("the hosts reuse {stale} from another deploy"))
        .with_remedy(format!(
            "to roll it back{}, {fill_in}run",
            downgrade_warning(&stateful)
        ));
        Some(problem.with_command(self.rollback_command(wanted)))
    }

    /// Returns the value that `variable` had when this commit was last deployed. Returns
    /// [`UNKNOWN_VALUE`] if the hosts have values only from later commits.
    fn value_at_commit(&self, variable: &str) -> Option<&'a str> {
        let commit = strip_dirty_suffix(self.options.commit.as_ref()?);
        let own = self.past_deploys().filter(|deploy| {
            !deploy.is_mismatched
                && deploy.commit.as_deref().map(strip_dirty_suffix) == Some(commit)
        });
        let latest = own.max_by_key(|deploy| deploy.number);
        if let Some(value) = latest.and_then(|deploy| deploy.image_variables.get(variable)) {
            return Some(value);
        }
        // Treat the stored value as too new only if every host recorded it under a later commit.
        // One such host proves nothing, since a host that was added later may have recorded an
        // older value under a later commit.
        let sources = BTreeSet::from_iter(
            self.hosts
                .iter()
                .filter_map(|host| host.image_history.commits.get(variable)),
        );
        (!sources.is_empty()
            && sources
                .iter()
                .all(|source| (self.is_behind)(strip_dirty_suffix(source))))
        .then_some(UNKNOWN_VALUE)
    }

    /// Returns advice on how to go back to the `last` successful deploy. Returns `None` on a first
    /// deploy, or if `last` has the same commit and image variables as `this` deploy.
    fn rollback_advice(
        &self,
        last: Option<&PastDeploy>,
        this: &PastDeploy,
    ) -> Option<RollbackAdvice> {
        let is_first_deploy = self
            .hosts
            .iter()
            .all(|host| host.description.services.is_empty());
        let unrecorded = PastDeploy::default();
        let last = match last {
            None if is_first_deploy => return None,
            None => &unrecorded,
            Some(last)
                if last.commit == this.commit && last.image_variables == this.image_variables =>
            {
                return None;
            }
            Some(last) => last,
        };
        let earlier = |name| {
            last.image_variables
                .get(name)
                .map_or(UNKNOWN_VALUE, String::as_str)
        };
        let values = BTreeMap::from_iter(
            self.image_variable_values()
                .map(|(name, _)| (name, earlier(name))),
        );
        let is_changed = |service: &&Service| match last.stateful_images.get(&service.name) {
            Some(image) => service.image.as_ref() != Some(image),
            None => values.iter().any(|(name, value)| {
                *value == UNKNOWN_VALUE && self.uses_image_variable(service, name)
            }),
        };
        Some(RollbackAdvice {
            commit: last
                .commit
                .clone()
                .filter(|commit| !commit.ends_with(DIRTY_SUFFIX)),
            stateful: self
                .stateful_services()
                .filter(is_changed)
                .map(|service| service.name.clone())
                .collect(),
            command: (!values.is_empty()).then(|| self.rollback_command(values)),
        })
    }

    fn rollback_command(&self, values: BTreeMap<&String, &str>) -> String {
        let assignments = values.into_iter().map(|(name, value)| match value {
            UNKNOWN_VALUE => format!("{name}={UNKNOWN_VALUE} "),
            _ => format!("{name}={} ", shell_quote(value)),
        });
        String::from_iter(assignments) + &self.options.command
    }
}

/// A warning to append to rollback advice; empty if there are no stateful services.
pub fn downgrade_warning(stateful: &[String]) -> String {
    if stateful.is_empty() {
        return String::new();
    }
    format!(
        " (this may downgrade the stateful {}, so back up the data first)",
        stateful.join(", ")
    )
}

fn strip_dirty_suffix(commit: &str) -> &str {
    commit.trim_end_matches(DIRTY_SUFFIX)
}
