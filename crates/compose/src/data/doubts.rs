//! Warnings for the steps that the rule cannot judge. For example, no engine remembers after `down` when a service last ran.

use host::text::some_of;
use problem::Problem;
use routes::DATA_PART;

use super::hazards::relinked_mount;
use crate::{
    plan::Plan,
    project::{
        contents::is_named_for_logs,
        storage::{Files, Usage},
    },
    rules::check::FailedCheck,
};

impl Plan<'_> {
    /// Returns at most one warning for each service.
    pub fn doubts(&self) -> Vec<FailedCheck> {
        let names = self
            .project
            .services
            .keys()
            .filter(|name| self.may_have_data(name) && !self.cluster.is_guest);
        let doubts = names.filter_map(|name| {
            let doubt = if !self.local.contains(name.as_str()) {
                self.unexplained_files(name)
            } else if self.previous.services.contains(name) {
                self.second_replica(name)
                    .or_else(|| self.logs_left_behind(name))
            } else {
                self.unseen_data(name)
                    .or_else(|| self.unproven_copy(name))
                    .or_else(|| self.logs_left_behind(name))
            };
            Some(FailedCheck::data_at_risk(name, doubt?))
        });
        doubts.collect()
    }

    fn logs_left_behind(&self, name: &str) -> Option<Problem> {
        let scan = &self.project.scan;
        let directory_of = |usage: &Usage| {
            if scan.log_directories.contains(&usage.place) {
                return scan
                    .of(Some(&usage.place))
                    .is_filled()
                    .then(|| usage.place.to_string());
            }
            let source = &relinked_mount(self, self.container(name)?, usage)?.source;
            is_named_for_logs(source.as_ref()).then(|| format!("the previous target of {source}"))
        };
        let directory = self.present_usages(name).iter().find_map(directory_of)?;
        let problem = Problem::warning(
            DATA_PART,
            format!("{name} leaves its logs behind in {directory}"),
        );
        Some(problem.fix("to keep them together, mount the same directory in every deploy"))
    }

    /// Replicas may share uploads, but not the files of a database. Nothing shows which it is.
    fn second_replica(&self, name: &str) -> Option<Problem> {
        let service = &self.project.services[name];
        let is_single = self
            .containers
            .iter()
            .filter(|container| container.service == name)
            .count()
            == 1;
        let mount = service
            .data_mounts()
            .find(|mount| self.project.contents(mount).files == Files::Data)?;
        (is_single && service.replicas() > 1).then(|| {
            Problem::warning(
                DATA_PART,
                format!(
                    "all replicas of {name} may write to {}",
                    mount.title_with_path()
                ),
            )
            .fix("if it is a database, run only one")
        })
    }

    fn unseen_data(&self, name: &str) -> Option<Problem> {
        let mount = self
            .lost_mount(name)
            .filter(|_| self.remote_data(name).is_none())?;
        let stranger = self
            .project
            .scan
            .strangers
            .iter()
            .find(|(_, usage)| usage.service == name);
        let cause = match (stranger, &self.cluster.inventories.unanswered[..]) {
            (Some((container, usage)), _) => format!("{container} has {}, but belongs to a project with another name", usage.place),
            (_, []) if mount.is_bind() => "no host shows earlier data, but `docker compose down` leaves no trace of a directory".to_owned(),
            (_, []) => return None,
            (_, hosts) => format!("{} cannot be asked for earlier data: the host or its engine is away, or its agent is older than 0.6.0", some_of(hosts)),
        };
        let problem = Problem::warning(
            DATA_PART,
            format!("{name} starts without data in {}", mount.title()),
        );
        Some(
            problem.because(cause).fix(
                "if it is to go on with earlier data, run it where that is, or copy that first",
            ),
        )
    }

    fn unproven_copy(&self, name: &str) -> Option<Problem> {
        let from = self
            .remote_data(name)
            .filter(|from| !from.service.is_running && self.has_files(name))?;
        let host = some_of(&from.hosts);
        let cause = match (from.service.last_run, self.empty_mount(name)) {
            (None, _) => format!("no container on {host} shows when it last ran"),
            (Some(_), mount) => format!("{} is empty", mount?.title()),
        };
        let problem = Problem::warning(
            DATA_PART,
            format!("the copy of {name} on this host may be incomplete"),
        );
        Some(
            problem
                .because(cause)
                .fix(format!("if {host} has more, copy again")),
        )
    }

    fn unexplained_files(&self, name: &str) -> Option<Problem> {
        if !self.is_first_call() || self.has_handed_over(name, None) {
            return None;
        }
        let mut mounts = self.project.services[name].data_mounts();
        let mount = mounts.find(|mount| {
            self.project.contents(mount).files == Files::Unwritten && !mount.is_source
        })?;
        let problem = Problem::warning(
            DATA_PART,
            format!(
                "{name} is left out, and {} has files on this host",
                mount.title()
            ),
        );
        Some(problem.fix(format!(
            "if they are its data and no settings, name {name} here"
        )))
    }
}
