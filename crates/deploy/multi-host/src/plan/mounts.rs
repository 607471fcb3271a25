//! Classifies a project's mounts using the reports of all hosts.
//!
//! A host sees only its own files, so it cannot recognise shared storage, or know that a missing
//! path is a file on another host. The reports are never modified; the planner queries this module
//! instead.

use std::{collections::BTreeMap, path::Path};

use compose::rules::{FailedCheck, HostDataReport, ServiceDataPresence};

use super::{
    facts::{Host, contains_name},
    moves::{HostStorageQueries, MountOnHost, matching_mount_on_host},
};
use crate::messages::{MountAccess, MountFilesReport};

pub(super) struct DataMountClassesByHost<'a> {
    pub(super) hosts: &'a [Host],
    /// The class for each host index and service name.
    classes: BTreeMap<(usize, &'a str), CrossHostDataMountClass>,
}

/// How a service's data mounts on one host are classified, after comparing the reports of all
/// hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CrossHostDataMountClass {
    /// The host's own classification is correct.
    AsReported(ServiceDataPresence),
    /// The host lacks a configuration file that is mounted without `:ro`, and mistakes the path for
    /// a data directory.
    MissingFile,
    /// The host shares storage with the host that holds the service's data, and mistakes those
    /// files for a second copy.
    SharedStorage,
}

impl<'a> DataMountClassesByHost<'a> {
    pub(super) fn classify(hosts: &'a [Host], storage: &mut dyn HostStorageQueries) -> Self {
        let mut classes = BTreeMap::new();
        for (index, host) in hosts.iter().enumerate() {
            for service in &host.report.services {
                let name = service.name.as_str();
                let class = match service.data {
                    ServiceDataPresence::Declared
                        if hosts
                            .iter()
                            .any(|other| has_config_but_no_data(other, name)) =>
                    {
                        CrossHostDataMountClass::MissingFile
                    }
                    ServiceDataPresence::Here
                        if shares_storage_with_home(hosts, index, name, storage) =>
                    {
                        CrossHostDataMountClass::SharedStorage
                    }
                    data => CrossHostDataMountClass::AsReported(data),
                };
                classes.insert((index, name), class);
            }
        }
        Self { hosts, classes }
    }

    fn data_mount_class(&self, host: usize, name: &str) -> CrossHostDataMountClass {
        self.classes
            .get(&(host, name))
            .copied()
            .unwrap_or(CrossHostDataMountClass::AsReported(
                ServiceDataPresence::None,
            ))
    }

    pub(super) fn service_data_presence(&self, host: usize, name: &str) -> ServiceDataPresence {
        match self.data_mount_class(host, name) {
            CrossHostDataMountClass::AsReported(data) => data,
            CrossHostDataMountClass::MissingFile => ServiceDataPresence::None,
            CrossHostDataMountClass::SharedStorage => ServiceDataPresence::Declared,
        }
    }

    /// Returns a host's failed checks, except those caused by mistaking a missing configuration
    /// file for a data directory.
    pub(super) fn failed_checks(&self, host: usize) -> impl Iterator<Item = &FailedCheck> {
        let reported = self.hosts[host].report.failed_checks.iter();
        reported.filter(move |check| {
            self.data_mount_class(host, &check.problem.subject)
                != CrossHostDataMountClass::MissingFile
        })
    }

    /// Returns each host's facts about a service's data. `decide_data_placement` uses them to
    /// decide where the service may run.
    pub(super) fn facts_per_host(&self, name: &str) -> Vec<HostDataReport<'a>> {
        let is_risk =
            |check: &&FailedCheck| check.is_data_loss_check() && check.problem.subject == name;
        Vec::from_iter(self.hosts.iter().enumerate().map(|(index, host)| {
            HostDataReport {
                display_name: &host.destination,
                member: &host.description.name,
                data: self.service_data_presence(index, name),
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
fn has_config_but_no_data(host: &Host, name: &str) -> bool {
    host.service_data_presence(name) == ServiceDataPresence::None
        && host.report.inputs.iter().any(|input| {
            input.mount.service == name
                && input.is_in_use
                && input.access == MountAccess::Config
                && input.source_with_host_files().is_some()
        })
}

/// Whether the host at index `host` only appears to have a copy of a service's data. This is the
/// case if each of the service's mounts on that host is empty, or is storage shared with the single
/// host that runs the service.
fn shares_storage_with_home(
    hosts: &[Host],
    host: usize,
    name: &str,
    storage: &mut dyn HostStorageQueries,
) -> bool {
    let runs_on_data = |other: &usize| {
        hosts[*other].service_data_presence(name) == ServiceDataPresence::Here
            && contains_name(&hosts[*other].description.services, name)
    };
    let [home] = Vec::from_iter((0..hosts.len()).filter(runs_on_data))[..] else {
        return false;
    };
    let is_shared_or_empty = |mount| {
        let target = MountOnHost { host, mount };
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
pub(super) fn services_writing_to<'a>(hosts: &'a [Host], input: &MountFilesReport) -> Vec<&'a str> {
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
