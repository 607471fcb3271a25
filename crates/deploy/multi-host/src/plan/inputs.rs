//! Plans copies of *inputs*: the mounts, secrets and configs that a service reads from its host. A
//! new host needs these files too, or its containers would serve from an empty directory.
//!
//! Mounts in which services store data are handled by the data rule (`compose::rules::data`). This
//! module covers all others.

use compose::rules::{FailedCheck, ServiceDataPresence};
use problem::{Error, Problem};

use super::{
    facts::{Host, UpOptions, contains_name},
    mounts::services_writing_to,
    moves::{
        self, DataMove, HostStorageQueries, MountOnHost, MountTransfer, describe_space_shortage,
    },
};
use crate::messages::{DataMount, MountAccess, MountFilesReport, NonCheckoutFiles};

pub(super) const PROBLEM_CATEGORY: &str = "files";

/// A planned copy, from one host to another, of files that a service only reads. No service has to
/// stop for such a copy. Hosts are identified by index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOnlyMountCopy {
    pub from: usize,
    pub to: usize,
    pub transfer: MountTransfer,
}

/// One mount, secret or config of a service, as seen on two hosts: the one that will run the
/// service, and one that has the files now.
struct MountOnTwoHosts<'a> {
    hosts: &'a [Host],
    from: usize,
    to: usize,
    old: &'a MountFilesReport,
    new: &'a MountFilesReport,
    /// The name of another service that writes these files, if there is one. Its writes would make
    /// a copy outdated.
    writer: Option<&'a str>,
}

enum MountSyncAction {
    Copy,
    /// The files are moved while the service is stopped, because it may write to them.
    Move,
    Warning(&'static str),
}

/// Finds another host on which this mount, secret or config has files that did not come from the
/// checkout.
pub(crate) fn other_host_with_files<'a>(
    hosts: &'a [Host],
    to: usize,
    new: &MountFilesReport,
) -> Option<(usize, &'a MountFilesReport)> {
    let all = hosts.iter().enumerate().filter(|(from, _)| *from != to);
    let mut all =
        all.flat_map(|(from, host)| host.report.inputs.iter().map(move |old| (from, old)));
    // In a volume, a host cannot tell its own files from those that the image provided. So if the
    // new host already has the volume, always compare the two copies.
    let has_volume = new.mount.is_volume() && matches!(new.host_files, NonCheckoutFiles::Some(_));
    all.find(|(_, old)| {
        old.is_in_use
            && old.access != MountAccess::Data
            && (&old.mount.service, &old.mount.target) == (&new.mount.service, &new.mount.target)
            && (old.source_with_host_files().is_some() || has_volume)
    })
}

/// Plans the copies between hosts of the files that services only read. It may also add data moves
/// to `moves`, and failed checks to `failed`.
pub(super) fn plan_read_only_copies(
    hosts: &[Host],
    project: &str,
    options: &UpOptions,
    storage: &mut dyn HostStorageQueries,
    moves: &mut Vec<DataMove>,
    failed: &mut Vec<FailedCheck>,
) -> Vec<ReadOnlyMountCopy> {
    let mut copies = Vec::new();
    for (to, host) in hosts.iter().enumerate() {
        for new in host.deployed_mounts(options) {
            let name = &new.mount.service;
            let writers = services_writing_to(hosts, new);
            let carrier = moves.iter_mut().find(|planned| {
                writers
                    .iter()
                    .any(|writer| contains_name(&planned.services, writer))
            });
            match carrier {
                Some(planned) if planned.to == to => {
                    planned.readers.push(name.clone());
                    if options.deploy.move_data && !planned.services.contains(name) {
                        failed.extend(stale_reader_warning(host, project, new).map(Into::into));
                    }
                    continue;
                }
                Some(planned) if planned.from == to => {
                    failed.extend(reader_left_behind_warning(hosts, planned, new).map(Into::into));
                }
                _ => {}
            }
            let Some((from, old)) = other_host_with_files(hosts, to, new) else {
                continue;
            };
            // Ignore a service that writes these files but has `data: false` in `sidecar.yaml`. Its
            // files do not move to this host with it, so the service that reads them still needs a
            // copy.
            let is_disposable = |writer: &str| {
                host.will_run(writer)
                    && host.service_data_presence(writer) == ServiceDataPresence::None
            };
            let writer = writers
                .into_iter()
                .filter(|writer| writer != name && !is_disposable(writer))
                .max_by_key(|writer| host.will_run(writer));
            let pair = MountOnTwoHosts {
                hosts,
                from,
                to,
                old,
                new,
                writer,
            };
            let is_moving = moves.iter().any(|planned| planned.services.contains(name));
            let has_local_writer = writer.is_some_and(|writer| host.will_run(writer));
            match pair.required_sync_action(storage) {
                None => {}
                // No separate copy is needed: moving a service includes its writable files.
                Some(MountSyncAction::Copy | MountSyncAction::Move)
                    if is_moving && old.access == MountAccess::Config => {}
                Some(MountSyncAction::Move) if options.deploy.move_data => {
                    moves::add_move(moves, hosts, name, from, to);
                }
                Some(MountSyncAction::Copy) if options.deploy.move_data && pair.splits_data() => {
                    failed.push(FailedCheck::data_at_risk(name, pair.split_error(options)));
                }
                Some(MountSyncAction::Copy) if options.deploy.move_data => {
                    if old.is_written || (writer.is_some() && !has_local_writer) {
                        failed.push(pair.divergence_warning().into());
                    }
                    copies.push(pair.to_input_copy());
                }
                // The service that writes these files runs on this host too. The data checks of
                // that service already cover the files, so nothing is needed here.
                Some(_) if has_local_writer => {}
                Some(MountSyncAction::Warning(relation)) => {
                    failed.push(pair.differing_mount_warning(relation).into());
                }
                Some(MountSyncAction::Copy | MountSyncAction::Move) => {
                    failed.push(pair.missing_content_error(options).into());
                }
            }
        }
    }
    copies
}

/// Warns if a service that reads moved data is already running on the new host. Its container keeps
/// seeing the directory that it mounted, even after the move replaces that directory.
fn stale_reader_warning(host: &Host, project: &str, input: &MountFilesReport) -> Option<Problem> {
    let name = &input.mount.service;
    (input.is_in_use && host.is_running(project, name)).then(|| {
        let what = format!(
            "{name} already runs on {}, and sees the moved {} only in a new container",
            host.destination,
            input.display_name()
        );
        Problem::warning(PROBLEM_CATEGORY, what).with_remedy(format!(
            "after the move, deploy again with --recreate {name}"
        ))
    })
}

/// Warns of a service that stays on its host, while the data that it reads moves away.
fn reader_left_behind_warning(
    hosts: &[Host],
    planned: &DataMove,
    input: &MountFilesReport,
) -> Option<Problem> {
    if input.has_only_checkout_files() {
        return None;
    }
    let name = &input.mount.service;
    let [from, to] = [planned.from, planned.to].map(|host| &hosts[host].destination);
    let writers = planned.services.join(", ");
    let problem = Problem::warning(
        PROBLEM_CATEGORY,
        format!(
            "{name} keeps reading the old copy of {} on {from}",
            input.display_name()
        ),
    );
    Some(
        problem
            .with_cause(format!("the data moves to {to} with {writers}"))
            .with_remedy(same_host_advice(name, &writers)),
    )
}

fn same_host_advice(reader: &str, writer: &str) -> String {
    format!("list {reader} and {writer} under the same host in sidecar.yaml")
}

impl MountOnTwoHosts<'_> {
    fn required_sync_action(
        &self,
        storage: &mut dyn HostStorageQueries,
    ) -> Option<MountSyncAction> {
        let (old, new) = (self.old, self.new);
        let runs = |host: &Host| host.will_run(&new.mount.service);
        let is_handed_over = !runs(&self.hosts[self.from])
            && self.hosts.iter().filter(|host| runs(host)).count() == 1;
        let may_move = old.access == MountAccess::Config && is_handed_over && !new.is_in_use;
        // Skip secrets that only the hosts have, because a separate check compares them in every
        // run.
        let mut secrets = self.hosts[self.to].report.own_files.iter();
        if secrets.any(|file| Some(&file.path) == new.project_path.as_ref()) {
            return None;
        }
        Some(match new.host_files {
            NonCheckoutFiles::Unknown => return None,
            NonCheckoutFiles::None if new.is_in_use && new.is_sent => return None,
            NonCheckoutFiles::None if new.is_in_use => {
                MountSyncAction::Warning("is empty, unlike the one")
            }
            // If the checkout also provides files, the host's extra files may be mere leftovers.
            NonCheckoutFiles::None if new.is_sent && !old.is_written => {
                MountSyncAction::Warning("lacks the untracked files that it has")
            }
            NonCheckoutFiles::None if may_move => MountSyncAction::Move,
            NonCheckoutFiles::None => MountSyncAction::Copy,
            NonCheckoutFiles::Some(_) if new.is_in_use && !is_handed_over => return None,
            NonCheckoutFiles::Some(_) => match self.have_equal_files(storage) {
                Some(true) => return None,
                Some(false) if may_move && old.is_written => MountSyncAction::Move,
                Some(false) => MountSyncAction::Warning("differs from the one"),
                None => MountSyncAction::Warning(
                    "may be outdated, because it cannot be compared with the one",
                ),
            },
        })
    }

    /// Compares the files of both hosts; `None` if they are unreadable or too large.
    fn have_equal_files(&self, storage: &mut dyn HostStorageQueries) -> Option<bool> {
        if let (NonCheckoutFiles::Some(Some(old)), NonCheckoutFiles::Some(Some(new))) =
            (self.old.host_files, self.new.host_files)
        {
            return Some(old == new);
        }
        let MountTransfer { source, target, .. } = self.to_input_copy().transfer;
        let old = storage.digest(MountOnHost {
            host: self.from,
            mount: &source,
        })?;
        let new = storage.digest(MountOnHost {
            host: self.to,
            mount: &target,
        })?;
        Some(old.listing == new.listing && old.contents? == new.contents?)
    }

    fn to_input_copy(&self) -> ReadOnlyMountCopy {
        let source = DataMount {
            source: self
                .old
                .source_with_host_files()
                .unwrap_or(&self.old.mount.source)
                .clone(),
            ..self.old.mount.clone()
        };
        ReadOnlyMountCopy {
            from: self.from,
            to: self.to,
            transfer: MountTransfer {
                source,
                target: self.new.mount.clone(),
                bytes: 0,
            },
        }
    }

    fn host_names(&self) -> [&str; 2] {
        [self.from, self.to].map(|host| &*self.hosts[host].destination)
    }

    fn missing_content_error(&self, options: &UpOptions) -> Problem {
        let ([from, to], name) = (self.host_names(), &self.new.mount.service);
        let what = format!(
            "{name} would start on {to} without the content of {}",
            self.new.display_name()
        );
        let copy = format!(
            "to copy it, {}",
            options
                .fix_advice_wording()
                .how_to_pass_project_flag("--move-data")
        );
        let (cause, fix) = match self.writer {
            Some(writer) => (
                format!("{writer} writes to it on another host"),
                same_host_advice(name, writer),
            ),
            None if self.old.is_written => (
                format!("it was modified on {from}, so it may be data"),
                copy,
            ),
            None => (format!("only {from} has it"), copy),
        };
        let fix = format!("{fix}; if {name} does not need it on {to}, use --force");
        Problem::failed(PROBLEM_CATEGORY, what)
            .with_cause(cause)
            .with_remedy(fix)
    }

    fn differing_mount_warning(&self, relation: &str) -> Problem {
        let ([from, to], name) = (self.host_names(), &self.new.mount.service);
        let what = format!(
            "{}, which {name} mounts on {to}, {relation} on {from}",
            self.new.display_name()
        );
        let fix = match self.writer {
            Some(writer) => same_host_advice(name, writer),
            None => format!("copy them from {from}"),
        };
        Problem::warning(PROBLEM_CATEGORY, what)
            .with_remedy(format!("if {name} needs the same files, {fix}"))
    }

    /// Whether the service leaves the host on which it has written these files, for several others.
    /// It would go on writing there after the copy.
    fn splits_data(&self) -> bool {
        self.old.access == MountAccess::Config
            && self.old.is_written
            && !self.hosts[self.from].will_run(&self.new.mount.service)
    }

    fn split_error(&self, options: &UpOptions) -> Problem {
        let ([from, _], name) = (self.host_names(), &self.new.mount.service);
        let what = format!("{name} would leave {from} for several hosts, without its last writes");
        let disposable = options.fix_advice_wording().how_to_mark_disposable(name);
        Problem::failed(PROBLEM_CATEGORY, what)
            .with_cause(format!("it has changed {}", self.old.display_name()))
            .with_remedy(format!(
                "list {name} under one host only; if those changes do not matter, {disposable}"
            ))
    }

    fn divergence_warning(&self) -> Problem {
        let name = &self.new.mount.service;
        let warning = self.differing_mount_warning("becomes a separate copy of the one");
        match self.writer {
            Some(_) => warning,
            None => warning.with_remedy(format!(
                "if {name} writes to it, list {name} under one host only"
            )),
        }
    }
}

/// Fills in the size of each copy, and drops each copy whose files are already part of another
/// copy. Returns an error for each target that already has files or lacks disk space.
pub(crate) fn check_and_deduplicate_copies(
    copies: &mut Vec<ReadOnlyMountCopy>,
    hosts: &[Host],
    storage: &mut dyn HostStorageQueries,
) -> Result<Vec<Problem>, Error> {
    let (mut open, mut errors) = (std::mem::take(copies), Vec::new());
    // Sort by path, so that a directory is handled before the mounts inside it.
    open.sort_by_key(|copy| copy.transfer.source.source.clone());
    for mut copy in open {
        let (
            from,
            to,
            MountTransfer {
                source,
                target,
                bytes,
            },
        ) = (copy.from, copy.to, &mut copy.transfer);
        let earlier = || {
            copies
                .iter()
                .filter(|other| other.to == to)
                .map(|other| &other.transfer)
        };
        if earlier().any(|other| other.also_copies_mount(source, target)) {
            continue;
        }
        *bytes = storage
            .measure_disk_usage(MountOnHost {
                host: from,
                mount: source,
            })?
            .used_bytes;
        let existing = storage.measure_disk_usage(MountOnHost {
            host: to,
            mount: target,
        })?;
        let needed = *bytes + earlier().map(|other| other.bytes).sum::<u64>();
        let error = Problem::failed(
            PROBLEM_CATEGORY,
            format!("cannot copy {} to {}", source.source, hosts[to].destination),
        );
        if existing.has_data {
            errors.push(
                error
                    .with_cause(format!("{} already contains other files", target.source))
                    .with_remedy(format!(
                        "move them to a backup directory on {}, or copy the missing files yourself",
                        hosts[to].destination
                    )),
            );
        } else if let Some(cause) =
            describe_space_shortage(&target.source, existing.free_bytes, needed)
        {
            errors.push(
                error
                    .with_cause(cause)
                    .with_remedy(format!("free up disk space on {}", hosts[to].destination)),
            );
        }
        copies.push(copy);
    }
    Ok(errors)
}
