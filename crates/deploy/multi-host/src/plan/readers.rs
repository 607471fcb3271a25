//! Finds the services that an unfinished deploy leaves with an old copy of moved data.
//!
//! A service that only reads another one's data leaves the old host in the last step. The answer
//! comes from the containers that run after the failure, so it does not matter which step failed, or
//! whether an earlier deploy made the move.

use compose::rules::ServiceDataPresence;
use problem::Problem;

use super::{facts::Host, inputs::PROBLEM_CATEGORY, mounts::services_writing_to};
use crate::messages::Service;

/// A service that reads another one's data on a host that this deploy does not place it on.
#[derive(Debug)]
pub struct LeavingReader {
    destination: String,
    service: String,
    writers: Vec<String>,
}

impl LeavingReader {
    /// Finds these services in the hosts' reports from before the first step.
    pub fn find_all(hosts: &[Host]) -> Vec<Self> {
        let mut readers = Vec::new();
        for host in hosts {
            let leaving = host
                .report
                .services
                .iter()
                .filter(|service| !service.is_local);
            let of_host = leaving.map(|service| Self {
                destination: host.destination.clone(),
                service: service.name.clone(),
                writers: writers_read_by(hosts, host, service),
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
            "{service} reads the old copy of {writer}'s data on {destination} until a deploy succeeds"
        );
        Some(Problem::warning(PROBLEM_CATEGORY, what).with_cause(format!("{writer} runs on {new}")))
    }
}

/// Returns the services whose data `service` mounts on `host`, as a whole or in part.
fn writers_read_by(hosts: &[Host], host: &Host, service: &Service) -> Vec<String> {
    let has_data = |name: &&str| host.service_data_presence(name) != ServiceDataPresence::None;
    let of_whole = service
        .shares_files
        .iter()
        .map(String::as_str)
        .filter(has_data);
    let inputs = host.report.inputs.iter();
    let of_part = inputs
        .filter(|input| input.mount.service == service.name && !input.has_only_checkout_files())
        .flat_map(|input| services_writing_to(hosts, input));
    of_whole.chain(of_part).map(str::to_owned).collect()
}
