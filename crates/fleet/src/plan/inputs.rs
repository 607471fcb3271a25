//! The files that a service reads from its host. A new host needs them too, or its containers would serve from an empty directory.
//!
//! The data rule covers the mounts in which services store data. This module covers all others.

use compose::rules::{Data, FailedCheck};
use problem::{Error, Problem};

use super::{
    facts::{Host, UpOptions},
    moves::{self, Location, Move, Storage, Transfer, lack_of_room},
};
use crate::messages::{Access, DataMount, HostFiles, Input};

const PART: &str = "files";

/// A copy for which no service has to stop. Hosts are known by their positions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputCopy {
    pub from: usize,
    pub to: usize,
    pub transfer: Transfer,
}

/// An input of a service on the host that is to run it, and on a host that has files for it now.
struct Pair<'a> {
    hosts: &'a [Host],
    from: usize,
    to: usize,
    old: &'a Input,
    new: &'a Input,
}

enum Need {
    Copy,
    /// The service may write to the file, so it stops first.
    Move,
    Warning(&'static str),
}

/// The host on which a service has files for an input that did not come from the checkout.
pub(crate) fn origin<'a>(hosts: &'a [Host], to: usize, new: &Input) -> Option<(usize, &'a Input)> {
    let all = hosts.iter().enumerate().filter(|(from, _)| *from != to);
    let mut all =
        all.flat_map(|(from, host)| host.report.inputs.iter().map(move |old| (from, old)));
    all.find(|(_, old)| {
        old.is_in_use
            && old.access != Access::Data
            && (&old.mount.service, &old.mount.target) == (&new.mount.service, &new.mount.target)
            && original(old).is_some()
    })
}

/// `~` may lead elsewhere than it did for the present container.
fn original(input: &Input) -> Option<&String> {
    match input.host_files {
        HostFiles::Some(_) => Some(&input.mount.source),
        HostFiles::None | HostFiles::Unknown => {
            input.previous_source.as_ref().filter(|_| !input.is_sent)
        }
    }
}

/// A host takes a missing file without `:ro` for a data directory. This corrects its answer by that of a host which has the file.
pub(crate) fn recognise_missing_files(hosts: &mut [Host]) {
    let mut stateless = Vec::new();
    for host in &*hosts {
        let files = host.report.inputs.iter().filter(|input| {
            input.is_in_use && input.access == Access::Config && original(input).is_some()
        });
        let names = files.map(|input| input.mount.service.clone());
        stateless.extend(names.filter(|name| host.data(name) == Data::None));
    }
    for Host { report, .. } in hosts {
        for service in &mut report.services {
            if service.data == Data::Declared && stateless.contains(&service.name) {
                service.data = Data::None;
                report
                    .failed_checks
                    .retain(|check| check.problem.subject != service.name);
            }
        }
    }
}

/// Adds to the `moves` and the `failed` checks, and returns the copies.
pub(crate) fn plan(
    hosts: &[Host],
    options: &UpOptions,
    moves: &mut Vec<Move>,
    failed: &mut Vec<FailedCheck>,
) -> Vec<InputCopy> {
    let mut copies = Vec::new();
    for (to, host) in hosts.iter().enumerate() {
        for new in host.inputs(options) {
            let Some((from, old)) = origin(hosts, to, new) else {
                continue;
            };
            let (pair, name) = (
                Pair {
                    hosts,
                    from,
                    to,
                    old,
                    new,
                },
                &new.mount.service,
            );
            let is_moving = moves.iter().any(|planned| planned.services.contains(name));
            match pair.need() {
                None => {}
                // A move takes every writable file of its services along.
                Some(_) if is_moving && old.access == Access::Config => {}
                Some(Need::Warning(relation)) => failed.push(pair.warning(relation).into()),
                Some(Need::Copy | Need::Move) if !options.deploy.move_data => {
                    failed.push(pair.refusal(options).into());
                }
                Some(Need::Move) => moves::add(moves, hosts, name, from, to),
                Some(Need::Copy) => {
                    failed.extend(old.is_written.then(|| {
                        pair.warning("becomes a separate copy of the one")
                            .fix(format!(
                                "if {name} writes to it, list {name} under one host only"
                            ))
                            .into()
                    }));
                    copies.push(pair.copy());
                }
            }
        }
    }
    copies
}

impl Pair<'_> {
    fn need(&self) -> Option<Need> {
        let (old, new) = (self.old, self.new);
        let runs = |host: &Host| host.will_run(&new.mount.service);
        let is_handed_over = !runs(&self.hosts[self.from])
            && self.hosts.iter().filter(|host| runs(host)).count() == 1;
        let may_move = old.access == Access::Config && is_handed_over && !new.is_in_use;
        // Secrets that only the hosts have are compared in every run.
        let mut secrets = self.hosts[self.to].report.own_files.iter();
        if secrets.any(|file| Some(&file.path) == new.project_path.as_ref()) {
            return None;
        }
        Some(match (old.host_files, new.host_files) {
            (_, HostFiles::Unknown) => return None,
            (_, HostFiles::None) if new.is_in_use && new.is_sent => return None,
            (_, HostFiles::None) if new.is_in_use => Need::Warning("is empty, unlike the one"),
            // Beside the files of the checkout, those of the host may be mere leftovers.
            (_, HostFiles::None) if new.is_sent && !old.is_written => {
                Need::Warning("lacks the untracked files that it has")
            }
            (_, HostFiles::None) if may_move => Need::Move,
            (_, HostFiles::None) => Need::Copy,
            (HostFiles::Some(Some(theirs)), HostFiles::Some(Some(own)))
                if theirs != own && (!new.is_in_use || is_handed_over) =>
            {
                match may_move && old.is_written {
                    true => Need::Move,
                    false => Need::Warning("differs from the one"),
                }
            }
            (_, HostFiles::Some(_)) => return None,
        })
    }

    fn copy(&self) -> InputCopy {
        let source = DataMount {
            source: original(self.old).cloned().unwrap_or_default(),
            ..self.old.mount.clone()
        };
        InputCopy {
            from: self.from,
            to: self.to,
            transfer: Transfer {
                source,
                target: self.new.mount.clone(),
                bytes: 0,
            },
        }
    }

    fn hosts(&self) -> [&str; 2] {
        [self.from, self.to].map(|host| &*self.hosts[host].destination)
    }

    fn refusal(&self, options: &UpOptions) -> Problem {
        let ([from, to], name) = (self.hosts(), &self.new.mount.service);
        let what = format!(
            "{name} would start on {to} without the content of {}",
            self.new.title()
        );
        let cause = match self.old.is_written {
            true => format!("it was modified on {from}, so it may be data"),
            false => format!("only {from} has it"),
        };
        let fix = format!(
            "to copy it, {}; if {name} does not need it on {to}, use --force",
            options.advice().project_flag("--move-data")
        );
        Problem::failed(PART, what).because(cause).fix(fix)
    }

    fn warning(&self, relation: &str) -> Problem {
        let ([from, to], name) = (self.hosts(), &self.new.mount.service);
        let what = format!(
            "{}, which {name} mounts on {to}, {relation} on {from}",
            self.new.title()
        );
        Problem::warning(PART, what).fix(format!(
            "if {name} needs the same files, copy them from {from}"
        ))
    }
}

/// Fills in the sizes, and drops the copies that another one covers. Returns the errors.
pub(crate) fn preflight(
    copies: &mut Vec<InputCopy>,
    hosts: &[Host],
    storage: &mut dyn Storage,
) -> Result<Vec<Problem>, Error> {
    let (mut open, mut errors) = (std::mem::take(copies), Vec::new());
    // A directory comes before the mounts inside it.
    open.sort_by_key(|copy| copy.transfer.source.source.clone());
    for mut copy in open {
        let (
            from,
            to,
            Transfer {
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
        if earlier().any(|other| other.covers(source, target)) {
            continue;
        }
        *bytes = storage
            .measure(Location {
                host: from,
                mount: source,
            })?
            .used_bytes;
        let existing = storage.measure(Location {
            host: to,
            mount: target,
        })?;
        let needed = *bytes + earlier().map(|other| other.bytes).sum::<u64>();
        let error = Problem::failed(
            PART,
            format!("cannot copy {} to {}", source.source, hosts[to].destination),
        );
        if existing.has_data {
            errors.push(
                error
                    .because(format!("{} already contains other files", target.source))
                    .fix(format!(
                        "move them to a backup directory on {}, or copy the missing files yourself",
                        hosts[to].destination
                    )),
            );
        } else if let Some(cause) = lack_of_room(&target.source, existing.free_bytes, needed) {
            errors.push(
                error
                    .because(cause)
                    .fix(format!("free up disk space on {}", hosts[to].destination)),
            );
        }
        copies.push(copy);
    }
    Ok(errors)
}
