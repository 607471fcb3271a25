//! The preflight checks of `--move-data`: what each move has to copy, and whether that is safe.
//!
//! If there are two copies, only the user knows which is current, so no message here advises
//! deleting either.

use std::{collections::BTreeMap, path::Path};

use compose::{
    output::format_size,
    rules::{FailedCheck, FixAdviceWording, data::data_path_mismatch_error},
};
use jiff::Timestamp;
use problem::{Error, Problem, shell_quote};

use super::facts::Host;
use crate::messages::{
    DataMount, DiskUsage, MountAccess, MountDigest, MountFilesReport, NonCheckoutFiles,
};

/// A planned move of some services and their data from one host to another. The services share
/// files or a namespace, so they stop together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataMove {
    pub from: usize,
    pub to: usize,
    pub services: Vec<String>,
    pub transfers: Vec<MountTransfer>,
    /// The services that mount a part of the data, and so start on the new host only after the
    /// copy.
    pub readers: Vec<String>,
    /// Whether the old host has running containers that a rollback can restart.
    pub is_reversible: bool,
}

/// The planned copy of one volume, directory or file from one host to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountTransfer {
    pub source: DataMount,
    pub target: DataMount,
    pub bytes: u64,
}

/// A volume or directory on the host with this index.
#[derive(Debug, Clone, Copy)]
pub struct MountOnHost<'a> {
    pub host: usize,
    pub mount: &'a DataMount,
}

/// Queries to the hosts about their files.
pub trait HostStorageQueries {
    fn measure_disk_usage(&mut self, location: MountOnHost<'_>) -> Result<DiskUsage, Error>;
    /// Whether both locations are the same storage, as with NFS; `None` if the hosts cannot tell.
    fn is_same_storage(&mut self, source: MountOnHost<'_>, target: MountOnHost<'_>)
    -> Option<bool>;

    /// Checksums the files at a location. Returns `None` if the host cannot read them, or is too
    /// old for this request.
    fn digest(&mut self, location: MountOnHost<'_>) -> Option<MountDigest>;
}

/// Adds a service's data move to `moves`. Services that share files or a namespace are merged into
/// one move.
pub(super) fn add_move(
    moves: &mut Vec<DataMove>,
    hosts: &[Host],
    name: &str,
    from: usize,
    to: usize,
) {
    let host = &hosts[from];
    let overlap = |one: &DataMount, other: &DataMount| {
        nested_source_path(one, other)
            .or_else(|| nested_source_path(other, one))
            .is_some()
    };
    let is_related = |other: &String| {
        host.service(name)
            .is_some_and(|service| service.shares.contains(other))
            || host.data_mounts(name).iter().any(|own| {
                host.data_mounts(other)
                    .iter()
                    .any(|theirs| overlap(own, theirs))
            })
    };
    let related = moves.extract_if(.., |other| {
        (other.from, other.to) == (from, to) && other.services.iter().any(is_related)
    });
    let mut merged = DataMove {
        from,
        to,
        ..DataMove::default()
    };
    for other in related {
        merged.services.extend(other.services);
        merged.readers.extend(other.readers);
    }
    merged.services.push(name.to_owned());
    moves.push(merged);
}

/// Checks each move, and fills in the volumes and directories that it has to copy. Returns the
/// errors and warnings found.
pub fn check_and_fill_in_moves(
    moves: &mut [DataMove],
    hosts: &[Host],
    project: &str,
    storage: &mut dyn HostStorageQueries,
) -> Result<Vec<Problem>, Error> {
    let mut preflight = DataMoveValidator {
        hosts,
        storage,
        needed_bytes: BTreeMap::new(),
        backup_bytes: BTreeMap::new(),
        problems: Vec::new(),
    };
    for planned in moves {
        let (old, new) = (&hosts[planned.from], &hosts[planned.to]);
        planned.is_reversible = planned
            .services
            .iter()
            .any(|name| old.is_running(project, name));

        for name in planned
            .services
            .iter()
            .filter(|name| old.data_mounts(name).is_empty())
        {
            let problem =
                Problem::failed("data", format!("cannot move {name} to {}", new.destination))
                    .with_cause("its data is not in a local volume or bind mount")
                    .with_remedy("copy the data yourself, and use --force instead of --move-data");
            preflight.problems.push(problem);
        }
        let mut sources: Vec<_> = planned
            .services
            .iter()
            .flat_map(|name| old.data_mounts(name))
            .filter(|mount| !has_own_configuration(old, new, mount))
            .collect();
        // Sort by path, so that a directory is handled before the mounts inside it.
        sources.sort_by_key(|mount| &mount.source);
        for mount in sources {
            preflight.add_mount_transfer(planned, mount)?;
        }
    }
    Ok(preflight.problems)
}

/// Whether a mount has configuration that its service has not changed, and the new host has its own.
fn has_own_configuration(old: &Host, new: &Host, mount: &DataMount) -> bool {
    let is_same = |input: &&MountFilesReport| {
        (&input.mount.service, &input.mount.target) == (&mount.service, &mount.target)
    };
    let [old, new] = [old, new].map(|host| host.report.inputs.iter().find(is_same));
    old.zip(new).is_some_and(|(old, new)| {
        old.access == MountAccess::Config
            && !old.is_written
            && matches!(new.host_files, NonCheckoutFiles::Some(_))
    })
}

/// The error for one-off containers that would keep writing to the old copy.
pub(crate) fn running_tasks_problem(mount: &DataMount, host: &str, tasks: &[String]) -> Problem {
    let names = tasks.join(", ");
    Problem::failed(
        "data",
        format!("cannot move {} while {names} runs on {host}", mount.service),
    )
    .with_cause(format!(
        "that one-off container can write to {}, and its writes would stay behind",
        mount.source
    ))
    .with_remedy("wait until it has exited, or stop it, and run the command again")
}

struct DataMoveValidator<'a> {
    hosts: &'a [Host],
    storage: &'a mut dyn HostStorageQueries,
    /// The disk space needed so far, by index of the receiving host.
    needed_bytes: BTreeMap<usize, u64>,
    /// The size of the backups that go to another disk, by index of the receiving host.
    backup_bytes: BTreeMap<usize, u64>,
    problems: Vec<Problem>,
}

impl DataMoveValidator<'_> {
    fn add_mount_transfer(
        &mut self,
        planned: &mut DataMove,
        mount: &DataMount,
    ) -> Result<(), Error> {
        let host = planned.from;
        let source = MountOnHost { host, mount };
        let name = &source.mount.service;
        let old = &self.hosts[planned.from].destination;
        let new = &self.hosts[planned.to].destination;
        let rejection = |cause: String| {
            Problem::failed("data", format!("cannot move {name} to {new}")).with_cause(cause)
        };
        let original = self.storage.measure_disk_usage(source)?;
        if original.is_of_project {
            return Ok(());
        }
        let Some(target) = matching_mount_on_host(self.hosts, planned.to, source.mount) else {
            let problem = rejection(format!(
                "the Compose file has no bind mount or local named volume at {} to copy the data \
                 into",
                source.mount.target
            ));
            self.problems.push(problem.with_remedy(format!(
                "mount a named volume at {}, and run the command again",
                mount.target
            )));
            return Ok(());
        };
        let has_same_target = |other: &MountTransfer| {
            other.target.source == target.mount.source && other.source.source != mount.source
        };
        if let Some(position) = planned.transfers.iter().position(has_same_target)
            && original.has_data
        {
            let conflicting_source = planned.transfers.remove(position).source;
            if self
                .storage
                .measure_disk_usage(MountOnHost {
                    host,
                    mount: &conflicting_source,
                })?
                .has_data
            {
                let cause = format!(
                    "{old} has two volumes for {}: {} and {}",
                    mount.target, conflicting_source.source, mount.source
                );
                self.problems.push(rejection(cause).with_remedy(format!(
                    "first deploy {name} on {old} with the volume that has the current data, and \
                     then move it"
                )));
            }
        }
        if planned
            .transfers
            .iter()
            .any(|transfer| transfer.also_copies_mount(source.mount, target.mount))
        {
            return Ok(());
        }
        let (path, is_shared) = (
            &target.mount.source,
            self.storage.is_same_storage(source, target),
        );
        if is_shared == Some(true) {
            self.problems.push(Problem::warning(
                "data",
                format!(
                    "{old} and {new} share the storage at {path}, so {name} moves without copying \
                     it"
                ),
            ));
            return Ok(());
        }
        if !original.tasks.is_empty() {
            self.problems
                .push(running_tasks_problem(mount, old, &original.tasks));
        }
        let existing = self.storage.measure_disk_usage(target)?;
        let needed = self.needed_bytes.entry(planned.to).or_default();
        *needed += original.used_bytes;
        if existing.has_data {
            let problem = rejection(format!(
                "{path} already contains data on {new} ({old}, in use: {}; {new}: {})",
                describe_usage(&original),
                describe_usage(&existing)
            ));
            self.problems.push(duplicate_data_fixes(
                problem, old, new, &existing, is_shared,
            ));
        } else if let Some(cause) = describe_space_shortage(path, existing.free_bytes, *needed) {
            self.problems
                .push(rejection(cause).with_remedy(format!("free up disk space on {new}")));
        } else if let Some(backup) = &existing.backup {
            let shortage = backup.free_bytes.and_then(|free| {
                let needed = self.backup_bytes.entry(planned.to).or_default();
                *needed += existing.used_bytes;
                describe_space_shortage(&backup.path, free, *needed)
            });
            self.problems.push(match shortage {
                Some(cause) => rejection(cause).with_remedy(format!("free up disk space on {new}")),
                None => Problem::warning(
                    "data",
                    format!(
                        "the copy of {path} on {new} will be kept in {}",
                        backup.path
                    ),
                )
                .with_cause(format!(
                    "{name} may have written to it before its last move was rolled back ({})",
                    describe_usage(&existing)
                )),
            });
        }
        planned.transfers.push(MountTransfer {
            source: source.mount.clone(),
            target: target.mount.clone(),
            bytes: original.used_bytes,
        });
        Ok(())
    }
}

pub(super) fn describe_space_shortage(path: &str, free: u64, needed: u64) -> Option<String> {
    (free < needed).then(|| {
        format!(
            "the copy needs {}, but the disk of {path} has only {} free",
            format_size(needed),
            format_size(free)
        )
    })
}

fn duplicate_data_fixes(
    problem: Problem,
    old: &str,
    new: &str,
    existing: &DiskUsage,
    is_shared: Option<bool>,
) -> Problem {
    let shared_storage_clause = if is_shared.is_none() {
        ", or if both hosts share this storage"
    } else {
        ""
    };
    let command = existing.backup_command.as_ref();
    problem
        .with_remedy(format!(
            "to use the data on {new}{shared_storage_clause}, pass --force instead of --move-data, which keeps \
             both copies; to use the data from {old}, first move the files on {new} to a backup \
             directory"
        ))
        .with_command(
            command
                .map(|command| format!("ssh {} {}", shell_quote(new), shell_quote(command)))
                .unwrap_or_default(),
        )
}

impl MountTransfer {
    /// Whether this transfer makes a separate copy from `source` to `target` unnecessary. It does
    /// if it has the same target, or copies a directory that contains that mount.
    pub(super) fn also_copies_mount(&self, source: &DataMount, target: &DataMount) -> bool {
        let nested = nested_source_path(&self.target, target);
        self.target.source == target.source
            || (nested.is_some() && nested == nested_source_path(&self.source, source))
    }
}

fn nested_source_path<'a>(outer: &DataMount, inner: &'a DataMount) -> Option<&'a Path> {
    Path::new(&inner.source).strip_prefix(&outer.source).ok()
}

/// Returns the data mount on `host` that has the same service and container path as `of`.
pub(super) fn matching_mount_on_host<'a>(
    hosts: &'a [Host],
    host: usize,
    of: &DataMount,
) -> Option<MountOnHost<'a>> {
    let mut data_mounts = hosts[host].data_mounts(&of.service).iter();
    Some(MountOnHost {
        host,
        mount: data_mounts.find(|mount| mount.target == of.target)?,
    })
}

/// Warns if the same image tag means a different image on the new host. That version may reject the
/// moved data, or upgrade its format.
pub fn image_mismatch_warnings(planned: &DataMove, hosts: &[Host]) -> Vec<Problem> {
    let (from, to) = (&hosts[planned.from], &hosts[planned.to]);
    let warning = |name: &String| {
        let [old, new] =
            [from, to].map(|host| host.work.images.iter().find(|image| image.service == *name));
        let (old, new) = (old?, new?);
        let is_same = new.reference.contains('@')
            || new
                .digests
                .iter()
                .any(|digest| old.digests.contains(digest));
        let verb = if new.digests.is_empty() {
            "has not been pulled yet, and may differ"
        } else {
            "differs"
        };
        (old.reference == new.reference && !is_same).then(|| {
            Problem::warning(
                "data",
                format!(
                    "the image {} on {} {verb} from the one that {name} runs on {}",
                    new.reference, to.destination, from.destination
                ),
            )
            .with_cause("another version may reject or upgrade the data")
            .with_remedy("pin the exact version in the Compose file")
        })
    };
    planned.services.iter().filter_map(warning).collect()
}

/// Refuses a move if the container on the new host would look for the data at another path.
pub fn check_data_paths(planned: &DataMove, hosts: &[Host]) -> Vec<FailedCheck> {
    let check = |MountTransfer { source, .. }: &MountTransfer| {
        let [old, new] = [planned.from, planned.to]
            .map(|host| hosts[host].work.data_variables.get(&source.service));
        old?.iter().find_map(|(variable, old)| {
            let new = new?.get(variable)?;
            let is_redirected =
                Path::new(old).starts_with(&source.target) && Path::new(old) != Path::new(new);
            is_redirected.then(|| {
                data_path_mismatch_error(
                    &source.service,
                    variable,
                    old,
                    new,
                    FixAdviceWording::Move,
                )
            })
        })
    };
    planned.transfers.iter().filter_map(check).collect()
}

pub(super) fn describe_usage(usage: &DiskUsage) -> String {
    match usage
        .last_write
        .and_then(|seconds| Timestamp::from_second(seconds).ok())
    {
        Some(time) => format!("{}, last written {time}", format_size(usage.used_bytes)),
        None if usage.has_data => format_size(usage.used_bytes),
        None => "empty".to_owned(),
    }
}
