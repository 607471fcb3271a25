//! Finds the services that an unfinished deploy leaves with an old copy of moved data.
//!
//! A service that only reads another one's data leaves the old host in the last step. The answer
//! comes from the containers that run after the failure, so it does not matter which step failed, or
//! whether an earlier deploy made the move.

use problem::Problem;

use super::{facts::Host, inputs::PROBLEM_CATEGORY, mounts::services_writing_to};

/// A service that reads another one's data on a host which it leaves in this deploy.
#[derive(Debug)]
pub struct LeavingReader {
    destination: String,
    service: String,
    /// The name of the volume or directory in messages.
    source: String,
    writers: Vec<String>,
}

impl LeavingReader {
    /// Finds these services in the hosts' reports from before the first step.
    pub fn find_all(hosts: &[Host]) -> Vec<Self> {
        let mut readers = Vec::new();
        for host in hosts {
            let inputs = host.report.inputs.iter().filter(|input| {
                !host.will_run(&input.mount.service) && !input.has_only_checkout_files()
            });
            let of_host = inputs.map(|input| Self {
                destination: host.destination.clone(),
                service: input.mount.service.clone(),
                source: input.display_name(),
                writers: Vec::from_iter(
                    services_writing_to(hosts, input)
                        .into_iter()
                        .map(str::to_owned),
                ),
            });
            readers.extend(of_host.filter(|reader| !reader.writers.is_empty()));
        }
        readers
    }

    /// Returns a warning if the service still runs on its old host, but a writer only runs on
    /// another. `hosts` are those that responded after the failure.
    pub fn old_copy_warning(&self, hosts: &[Host], project: &str) -> Option<Problem> {
        let Self {
            destination,
            service,
            source,
            writers,
        } = self;
        let old = hosts.iter().find(|host| host.destination == *destination)?;
        if !old.is_running(project, service) {
            return None;
        }
        let mut departed = writers.iter().filter(|name| !old.is_running(project, name));
        let (writer, new) = departed.find_map(|name| {
            let new = hosts.iter().find(|host| host.is_running(project, name))?;
            Some((name, &new.destination))
        })?;
        let what = format!(
            "{service} reads the old copy of {source} on {destination} until a deploy succeeds"
        );
        Some(Problem::warning(PROBLEM_CATEGORY, what).with_cause(format!("{writer} runs on {new}")))
    }
}
