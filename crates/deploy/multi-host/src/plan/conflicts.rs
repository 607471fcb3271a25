//! The error message for each [`DataPlacementConflict`], which arises if the hosts that should run
//! a service do not match the hosts that have its data.

use std::path::Path;

use compose::rules::{
    FailedCheck, FixAdviceWording, ServiceDataPresence, data::DataPlacementConflict,
};
use problem::Problem;
use sys::text::format_list;

use super::{
    facts::{Host, contains_name},
    mounts::DataMountClassesByHost,
    moves::{HostStorageQueries, MountOnHost, describe_usage},
};
use crate::messages::DataMount;

pub(super) fn placement_conflict_error(
    name: &str,
    conflict: &DataPlacementConflict,
    mounts: &DataMountClassesByHost<'_>,
    advice: FixAdviceWording,
    storage: &mut dyn HostStorageQueries,
) -> FailedCheck {
    let hosts = mounts.hosts;
    let copies = DuplicateDataDetails::measure_copies_on_hosts(name, mounts, storage);
    let disposable = advice.how_to_mark_disposable(name);
    let mut fixes = Vec::new();
    if let Some(earlier) = copies.earlier_home {
        // An outdated sidecar.yaml is the likely cause, so the harmless fix comes first.
        if let DataPlacementConflict::OtherHost { from, .. } = conflict {
            let fix = advice.how_to_remove_service(name, earlier, &hosts[*from].destination);
            fixes.push(format!("to keep the current data, {fix}"));
        }
        fixes.push(format!(
            "to return to the earlier data on {earlier}, add {}, which keeps both copies",
            advice.force_flag()
        ));
    }
    let what = match conflict {
        DataPlacementConflict::OtherHost { from, to } => {
            let [old, new] = [from, to].map(|host| &hosts[*host]);
            fixes.push(data_move_advice(name, old, new, advice));
            // Suggest that the data may be just a cache only if the user has never moved this
            // service's data before.
            if new.service_data_presence(name) != ServiceDataPresence::HandedOver {
                fixes.push(format!("if {name} only keeps a cache, {disposable}"));
            }
            format!(
                "{name} has its data on {}, but sidecar.yaml places it on {}",
                old.destination, new.destination
            )
        }
        DataPlacementConflict::SeveralCopies { holders, target } => {
            fixes.push(format!(
                "list {name} under the host with the current data in sidecar.yaml, and use {} \
                 once, which keeps all volumes",
                advice.force_flag()
            ));
            // Mark the hosts that do not run the service, since their copy may be a leftover.
            let holders = format_list(holders.iter().map(|host| {
                let host = &hosts[*host];
                let mark = if contains_name(&host.description.services, name) {
                    ""
                } else {
                    " (not running)"
                };
                format!("{}{mark}", host.destination)
            }));
            format!(
                "{name} has different data on {holders}, and would use only the data on {}",
                hosts[*target].destination
            )
        }
        DataPlacementConflict::SeveralTargets(targets) => {
            fixes.push(format!(
                "list {name} under one host only; if it only reads the files, mount them with \
                 :ro; if they are a cache or on shared storage such as NFS, {disposable}"
            ));
            format!(
                "{name} is stateful, but sidecar.yaml places it on several hosts ({}), each of \
                 which would have different data",
                format_list(targets.iter().map(|host| &hosts[*host].destination))
            )
        }
    };
    let cause = match hosts.iter().find_map(|host| host.data_mounts(name).first()) {
        None => String::new(),
        Some(mount) if copies.summaries.is_empty() => {
            format!("{name} keeps data in {}", mount.target)
        }
        Some(mount) => format!(
            "{name} keeps data in {} ({})",
            mount.target,
            copies.summaries.join("; ")
        ),
    };
    FailedCheck::data_at_risk(
        name,
        Problem::failed("data", what)
            .with_cause(cause)
            .with_remedy(fixes.join("; ")),
    )
}

/// Details for the error about a service that has copies of its data on several hosts.
#[derive(Default)]
struct DuplicateDataDetails<'a> {
    /// A description of each copy, with its size and last write time. Volumes can only be measured
    /// if the session runs as root.
    summaries: Vec<String>,
    /// The host that the service is about to return to, if that host still has the service's old
    /// data.
    earlier_home: Option<&'a str>,
}

impl<'a> DuplicateDataDetails<'a> {
    fn measure_copies_on_hosts(
        name: &str,
        mounts: &DataMountClassesByHost<'a>,
        storage: &mut dyn HostStorageQueries,
    ) -> Self {
        let hosts = mounts.hosts;
        let listed = Vec::from_iter(
            (0..hosts.len()).filter(|host| contains_name(&hosts[*host].listed, name)),
        );
        let has_copy = |host: &usize| match mounts.service_data_presence(*host, name) {
            ServiceDataPresence::Here => true,
            ServiceDataPresence::HandedOver => listed == [*host],
            ServiceDataPresence::None | ServiceDataPresence::Declared => false,
        };
        let holders = Vec::from_iter((0..hosts.len()).filter(has_copy));
        let mut copies = Self::default();
        if holders.len() < 2 {
            return copies;
        }
        for host in holders {
            let destination = &hosts[host].destination;
            let is_current = mounts.service_data_presence(host, name) == ServiceDataPresence::Here;
            for mount in hosts[host].data_mounts(name) {
                if let Ok(usage) = storage.measure_disk_usage(MountOnHost { host, mount })
                    && (is_current || usage.has_data)
                {
                    copies.summaries.push(format!(
                        "{} on {destination}: {}",
                        mount.source,
                        describe_usage(&usage)
                    ));
                    if !is_current {
                        copies.earlier_home = Some(destination);
                    }
                }
            }
        }
        copies
    }
}

/// Returns advice on how to move a service's data, including any change that the user must make
/// before `--move-data` is accepted.
fn data_move_advice(name: &str, old: &Host, new: &Host, advice: FixAdviceWording) -> String {
    let (mounts, to) = (old.data_mounts(name), &new.destination);
    let flag = advice.how_to_pass_project_flag("--move-data");
    let is_project =
        |mount: &&DataMount| Path::new(&old.description.directory).starts_with(&mount.source);
    let has_target = |mount: &DataMount| {
        new.data_mounts(name)
            .iter()
            .any(|other| other.target == mount.target)
    };
    let unmatched = Vec::from_iter(mounts.iter().filter(|mount| !has_target(mount)));
    if let Some(mount) = mounts.iter().find(is_project) {
        format!(
            "{} is the whole project directory, which cannot be moved, so mount it with :ro",
            mount.target
        )
    } else if mounts.is_empty() || !unmatched.iter().all(|mount| mount.is_anonymous()) {
        format!(
            "sidecar can only move bind mounts and local named volumes that keep their path, so \
             copy the data to {to} yourself and use --force"
        )
    } else if !unmatched.is_empty() {
        let paths = format_list(unmatched.iter().map(|mount| &mount.target));
        format!(
            "the data is in an anonymous volume, so to move it, first mount a named volume at \
             {paths} in the Compose file, and then {flag}"
        )
    } else if new.service_data_presence(name) == ServiceDataPresence::HandedOver {
        format!(
            "to move the data, first move any old copy on {to} to a backup directory, and then \
             {flag}"
        )
    } else {
        format!("to move the data, {flag}, which stops {name} during the copy")
    }
}
