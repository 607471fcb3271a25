//! Warnings for the steps that the rule cannot judge. After `down`, no engine remembers a directory, or when a service last ran.

use host::text::some_of;
use problem::Problem;
use routes::DATA_PART;

use crate::{plan::Plan, storage::Files};

/// Maximum number of hosts that a warning names.
const NAMED_MAX: usize = 8;

impl Plan<'_> {
    /// Returns the warnings for the services that this host has not chosen before.
    pub fn doubts(&self) -> Vec<Problem> {
        let names = self.project.services.keys().filter(|name| {
            self.may_have_data(name)
                && !self.previous.services.contains(*name)
                && !self.cluster.is_guest
        });
        let doubts = names.filter_map(|name| {
            if self.local.contains(name.as_str()) {
                self.unseen_data(name).or_else(|| self.undated_copy(name))
            } else {
                self.unexplained_files(name)
            }
        });
        doubts.collect()
    }

    fn unseen_data(&self, name: &str) -> Option<Problem> {
        let mount = self
            .lost_mount(name)
            .filter(|_| self.remote_data(name).is_none())?;
        let cause = match &self.cluster.inventories.unanswered[..] {
            [] if mount.is_bind() => "no host shows earlier data, but `docker compose down` leaves no trace of a directory".to_owned(),
            [] => return None,
            hosts => format!("{} cannot be asked for earlier data: the host or its engine is away, or its agent is older than 0.6.0", some_of(hosts, NAMED_MAX)),
        };
        let problem = Problem::warning(
            DATA_PART,
            format!("{name} starts without data in {}", mount.title()),
        );
        Some(
            problem
                .because(cause)
                .fix("if it has run elsewhere, name it there, or copy its data first"),
        )
    }

    fn undated_copy(&self, name: &str) -> Option<Problem> {
        let from = self.remote_data(name).filter(|from| {
            from.service.started.is_none() && !from.service.is_running && self.has_files(name)
        })?;
        let problem = Problem::warning(
            DATA_PART,
            format!("the copy of {name} on this host may lack later writes"),
        )
        .because(format!(
            "no container on {} shows when it last ran",
            some_of(&from.hosts, NAMED_MAX)
        ));
        Some(problem.fix("if it has run there since the copy, copy again"))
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
