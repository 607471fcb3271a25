use compose::files::ForwardedVariables;

use super::*;
use crate::plan::versions::{VersionComparison, VersionComparisonInputs};

/// One host, where `TAG` selects the image of `web`, and `PG` that of the stateful `db`.
struct Site {
    host: Host,
    services: Vec<String>,
}

impl Site {
    fn new() -> Self {
        let mut host = Host::default();
        for (name, data) in [
            ("web", ServiceDataPresence::None),
            ("db", ServiceDataPresence::Here),
        ] {
            host.report.services.push(Service {
                name: name.into(),
                is_local: true,
                data,
                ..Service::default()
            });
        }
        Self {
            host,
            services: Vec::new(),
        }
    }

    /// Runs a successful deploy. Commits are in alphabetical order.
    fn up(&mut self, commit: &str, shell: &[(&str, &str)]) -> VersionComparison {
        let history = &mut self.host.image_history;
        let mut environment = ForwardedVariables::default();
        for &(name, value) in shell {
            environment.0.insert(name.into(), Some(value.into()));
            if history.values.insert(name.into(), value.into()).as_deref() != Some(value) {
                history.commits.insert(name.into(), commit.into());
            }
        }
        self.host.report.services[1].image = history.values.get("PG").cloned();
        let run = VersionComparisonInputs {
            hosts: std::slice::from_ref(&self.host),
            options: &UpOptions {
                commit: Some(commit.into()),
                command: "up".into(),
                services: self.services.clone(),
                ..UpOptions::default()
            },
            shell: &environment,
            image_variables: &[
                ("TAG".into(), ["web".into()].into()),
                ("PG".into(), ["db".into()].into()),
            ]
            .into(),
            is_behind: &|other| commit < other,
        };
        let versions = run.compare_with_past_deploys();
        self.host
            .image_history
            .deploys
            .push(versions.this_deploy.clone());
        versions
    }

    fn advice(&mut self, commit: &str, shell: &[(&str, &str)]) -> String {
        self.up(commit, shell)
            .mismatch
            .map(|warning| warning.remedy_with_command())
            .unwrap_or_default()
    }
}

#[test]
fn only_a_return_to_an_earlier_commit_gets_a_command() {
    let mut site = Site::new();
    assert_eq!(site.advice("a", &[("TAG", "1"), ("PG", "17")]), "");
    assert_eq!(site.advice("c", &[("TAG", "3")]), "");
    assert_eq!(site.advice("c", &[]), "");
    assert_eq!(site.advice("d", &[]), "");
    assert_eq!(
        site.advice("b", &[]),
        "to roll it back, fill in the value for this commit, and run: TAG=… up"
    );
    for commit in ["a", "a-dirty", "a"] {
        assert_eq!(site.advice(commit, &[]), "to roll it back, run: TAG=1 up");
    }
    assert_eq!(site.advice("a", &[("TAG", "1")]), "");
    assert_eq!(site.advice("a", &[]), "");
    assert!(site.advice("d", &[]).ends_with("TAG=3 up"));
}

#[test]
fn downgrade_of_a_database_is_named_unless_the_run_leaves_it_out() {
    let mut site = Site::new();
    site.up("a", &[("TAG", "1"), ("PG", "17")]);
    let rollback = site
        .up("b", &[("TAG", "2"), ("PG", "18")])
        .last_working
        .unwrap();
    assert_eq!(rollback.commit.unwrap(), "a");
    assert_eq!(rollback.command.unwrap(), "PG=17 TAG=1 up");
    assert_eq!(rollback.stateful, ["db"]);
    let advice = site.advice("a", &[]);
    assert!(
        advice.contains("downgrade the stateful db") && advice.ends_with("PG=17 TAG=1 up"),
        "{advice}"
    );
    site.services.push("web".into());
    assert_eq!(site.advice("a", &[]), "to roll it back, run: TAG=1 up");
}
