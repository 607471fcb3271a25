//! Classifies a project's mounts using the reports of all hosts.
//!
//! A host sees only its own files, so it cannot recognise shared storage, or know that a missing
//! path is a file on another host. The reports are never modified; the planner queries this module
//! instead.

use std::{collections::BTreeMap, path::Path};

use compose::rules::{DataState, FailedCheck, HostDataFacts};

use super::{
    facts::{Host, contains_name},
    moves::{HostStorage, MountLocation, matching_mount_on_host},
};
use crate::messages::{MountAccess, MountInput};

pub(super) struct ClassifiedMounts<'a> {
    pub(super) hosts: &'a [Host],
    /// The class for each host index and service name.
    classes: BTreeMap<(usize, &'a str), DataMountDiagnosis>,
}

/// How a service's data mounts on one host are classified, after comparing the reports of all
/// hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DataMountDiagnosis {
    /// The host's own classification is correct.
    AsReported(DataState),
    /// The host lacks a configuration file that is mounted without `:ro`, and mistakes the path for
    /// a data directory.
    MissingFile,
    /// The host shares storage with the host that holds the service's data, and mistakes those
    /// files for a second copy.
    SharedStorage,
}

impl<'a> ClassifiedMounts<'a> {
    pub(super) fn classify(hosts: &'a [Host], storage: &mut dyn HostStorage) -> Self {
        let mut classes = BTreeMap::new();
        for (index, host) in hosts.iter().enumerate() {
            for service in &host.report.services {
                let name = service.name.as_str();
                let class = match service.data {
                    DataState::Declared
                        if hosts.iter().any(|other| has_only_config(other, name)) =>
                    {
                        DataMountDiagnosis::MissingFile
                    }
                    DataState::Here if shares_storage_with_home(hosts, index, name, storage) => {
                        DataMountDiagnosis::SharedStorage
                    }
                    data => DataMountDiagnosis::AsReported(data),
                };
                classes.insert((index, name), class);
            }
        }
        Self { hosts, classes }
    }

    fn mount_class(&self, host: usize, name: &str) -> DataMountDiagnosis {
        self.classes
            .get(&(host, name))
            .copied()
            .unwrap_or(DataMountDiagnosis::AsReported(DataState::None))
    }

    pub(super) fn data_state(&self, host: usize, name: &str) -> DataState {
        match self.mount_class(host, name) {
            DataMountDiagnosis::AsReported(data) => data,
            DataMountDiagnosis::MissingFile => DataState::None,
            DataMountDiagnosis::SharedStorage => DataState::Declared,
        }
    }

    /// Returns a host's failed checks, except those caused by mistaking a missing configuration
    /// file for a data directory.
    pub(super) fn failed_checks(&self, host: usize) -> impl Iterator<Item = &FailedCheck> {
        let reported = self.hosts[host].report.failed_checks.iter();
        reported.filter(move |check| {
            self.mount_class(host, &check.problem.subject) != DataMountDiagnosis::MissingFile
        })
    }

    /// Returns each host's facts about a service's data. `decide_data_placement` uses them to
    /// decide where the service may run.
    pub(super) fn data_facts(&self, name: &str) -> Vec<HostDataFacts<'a>> {
        let is_risk = |check: &&FailedCheck| check.is_data_check() && check.problem.subject == name;
        Vec::from_iter(self.hosts.iter().enumerate().map(|(index, host)| {
            HostDataFacts {
                display_name: &host.destination,
                member: &host.description.name,
                data: self.data_state(index, name),
                home: host
                    .service(name)
                    .and_then(|service| service.home.as_deref()),
                is_placed: contains_name(&host.description.services, name),
                is_target: contains_name(&host.listed, name),
                risks: self.failed_checks(index).filter(is_risk).cloned().collect(),
            }
        }))
    }
}

/// Whether a host runs the service with no data, but with its own configuration file in a writable
/// mount.
fn has_only_config(host: &Host, name: &str) -> bool {
    host.data_state(name) == DataState::None
        && host.report.inputs.iter().any(|input| {
            input.mount.service == name
                && input.is_in_use
                && input.access == MountAccess::Config
                && input.source_with_host_owned_files().is_some()
        })
}

/// Whether the host at index `host` only appears to have a copy of a service's data. This is the
/// case if each of the service's mounts on that host is empty, or is storage shared with the single
/// host that runs the service.
fn shares_storage_with_home(
    hosts: &[Host],
    host: usize,
    name: &str,
    storage: &mut dyn HostStorage,
) -> bool {
    let runs_on_data = |other: &usize| {
        hosts[*other].data_state(name) == DataState::Here
            && contains_name(&hosts[*other].description.services, name)
    };
    let [home] = Vec::from_iter((0..hosts.len()).filter(runs_on_data))[..] else {
        return false;
    };
    let is_shared_or_empty = |mount| {
        let target = MountLocation { host, mount };
        let source = matching_mount_on_host(hosts, home, mount);
        source.and_then(|source| storage.is_same_storage(source, target)) == Some(true)
            || storage
                .measure_disk_usage(target)
                .is_ok_and(|usage| !usage.has_data)
    };
    let mounts = hosts[host].data_mounts(name);
    home != host && !mounts.is_empty() && mounts.iter().all(is_shared_or_empty)
}

/// Returns the services whose data directory contains the source of this mount, as `./storage`
/// contains `./storage/public`.
pub(super) fn services_writing_to<'a>(hosts: &'a [Host], input: &MountInput) -> Vec<&'a str> {
    let mut writers = Vec::new();
    for host in hosts {
        for outer in host
            .report
            .inputs
            .iter()
            .filter(|outer| outer.access == MountAccess::Data)
        {
            let name = &outer.mount.service;
            let is_writable = host
                .data_mounts(name)
                .iter()
                .any(|mount| mount.target == outer.mount.target);
            // A service that mounts the whole project directory does not count as a writer of the
            // other services' files.
            let is_project =
                Path::new(&host.description.directory).starts_with(&outer.mount.source);
            let is_around = match (&outer.project_path, &input.project_path) {
                (Some(outer), Some(inner)) => Path::new(inner).starts_with(outer),
                _ => Path::new(&input.mount.source).starts_with(&outer.mount.source),
            };
            if is_writable && is_around && !is_project && input.access != MountAccess::Data {
                writers.push(name.as_str());
            }
        }
    }
    writers
}
