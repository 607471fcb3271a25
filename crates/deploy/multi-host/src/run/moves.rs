//! Carries out data moves from the laptop: queries the hosts' storage, copies the data, and rolls a
//! move back.

use std::time::Instant;

use compose::{output::format_size, rules::ServiceDataPresence};
use problem::{Error, Problem};

use super::{
    hosts::{Hosts, Reporter},
    meter::ProgressMeter,
};
use crate::{
    messages::{DiskUsage, MountDigest, Request},
    plan::{
        DataMove, UpOptions,
        inputs::ReadOnlyMountCopy,
        moves::{HostStorageQueries, MountOnHost, MountTransfer},
        rollback::FailedRun,
    },
    transport::{Session, frames::forward_stream},
};

impl HostStorageQueries for Vec<Session> {
    fn measure_disk_usage(
        &mut self,
        MountOnHost { host, mount }: MountOnHost<'_>,
    ) -> Result<DiskUsage, Error> {
        self[host].call(&Request::Measure(mount.clone()))
    }

    fn digest(&mut self, MountOnHost { host, mount }: MountOnHost<'_>) -> Option<MountDigest> {
        self[host].call(&Request::Digest(mount.clone())).ok()
    }

    fn is_same_storage(
        &mut self,
        source: MountOnHost<'_>,
        target: MountOnHost<'_>,
    ) -> Option<bool> {
        let [from, to] = self.get_disjoint_mut([source.host, target.host]).ok()?;

        let name = from
            .call(&Request::CreateProbe(source.mount.clone()))
            .ok()?;
        let is_found = to.call(&Request::FindProbe(target.mount.clone(), name));
        from.call::<()>(&Request::RemoveProbe).and(is_found).ok()
    }
}

/// Stops the services, copies their data, and records the new host as the holder of that data.
pub(super) fn execute_data_move(hosts: &mut Hosts, planned: &DataMove) -> Result<(), Error> {
    let [from, to] = hosts
        .sessions
        .get_disjoint_mut([planned.from, planned.to])
        .expect("a move has two hosts");
    let services = planned.services.join(", ");
    let home = &hosts.facts[planned.to].description.name;
    let mut moved = planned
        .services
        .iter()
        .filter_map(|name| hosts.facts[planned.from].service(name));
    let has_home = moved.any(|service| service.data != ServiceDataPresence::None);
    let (old_host, mut began) = (from.destination.clone(), Instant::now());
    let mut done = |action: &str| {
        hosts
            .reporter
            .step_done(&old_host, began, &format!("{services}: {action}"));
        began = Instant::now();
    };
    let mut steps = || {
        from.call::<()>(&Request::Stop(planned.services.clone()))?;
        done("stop for the move");
        for transfer in &planned.transfers {
            copy_between_hosts(from, to, transfer, hosts.reporter)?;
            done(&describe_copy(transfer, to));
        }
        from.call::<()>(&Request::MoveHome(home.clone()))?;
        if has_home {
            done(&format!("make {home} its home"));
        }
        hosts.reporter.print_note(
            &old_host,
            &format!("{services}: the old data stays on {old_host}"),
        );
        Ok(())
    };
    // On failure, close both sessions, since either may be in the middle of a stream. The old host
    // then restarts the service.
    steps().inspect_err(|_| [from, to].iter().for_each(|session| session.close()))
}

/// Copies files that the service only reads, while it keeps running.
pub(super) fn copy_read_only_mount(
    hosts: &mut Hosts,
    planned: &ReadOnlyMountCopy,
) -> Result<(), Error> {
    let [from, to] = hosts
        .sessions
        .get_disjoint_mut([planned.from, planned.to])
        .expect("a copy has two hosts");
    let (transfer, began) = (&planned.transfer, Instant::now());
    let outcome = copy_between_hosts(from, to, transfer, hosts.reporter);
    // On failure, close both sessions, since either may be in the middle of a stream.
    outcome.inspect_err(|_| [&from, &to].iter().for_each(|session| session.close()))?;
    let action = format!(
        "{}: {}",
        transfer.source.service,
        describe_copy(transfer, to)
    );
    hosts.reporter.step_done(&from.destination, began, &action);
    Ok(())
}

fn describe_copy(MountTransfer { source, bytes, .. }: &MountTransfer, to: &Session) -> String {
    format!(
        "copy {} ({}) to {}, and compare the checksums",
        source.source,
        format_size(*bytes),
        to.destination
    )
}

fn copy_between_hosts(
    from: &mut Session,
    to: &mut Session,
    transfer: &MountTransfer,
    reporter: Reporter,
) -> Result<(), Error> {
    let (source, total) = (&transfer.source, transfer.bytes);
    from.send_request(&Request::Send(source.clone()));
    to.send_request(&Request::Receive(transfer.target.clone()));
    let name = &source.source;
    let mut meter = ProgressMeter::new(reporter, &from.destination, name, total);
    meter.print_status(&format!(
        "copying {} to {}",
        format_size(total),
        to.destination
    ));
    let mut next = || {
        from.read_chunk()
            .inspect(|chunk| meter.add_bytes(chunk.len(), "copied"))
    };
    forward_stream(&mut next, &mut |frame| to.send(frame))?;
    if meter.has_printed_progress() {
        meter.print_status("verifying the copy");
    }
    if from.read_response::<String>()? != to.read_response::<String>()? {
        let what = format!("the copy of {name} differs from the original");
        let problem = Problem::failed(&to.destination, what);
        return Err(problem
            .with_remedy("stop all other programs that write to it, and run the command again")
            .into());
    }
    Ok(())
}

/// Rolls back the data moves whose services have not passed their health checks, and returns a
/// sentence about each.
pub(super) fn roll_back(
    hosts: &mut Hosts,
    run: &FailedRun<'_>,
    options: &UpOptions,
) -> Vec<String> {
    let (mut sentences, mut reverted, mut to_recreate) = (Vec::new(), Vec::new(), Vec::new());
    for planned in run.moves_not_yet_healthy(&hosts.facts) {
        match revert_move(hosts, planned) {
            Ok(without_container) => {
                reverted.push(planned);
                to_recreate.extend(without_container);
            }
            Err(reason) => sentences.push(format!(
                "the move of {services} to {new} {reason}; both copies are kept (to go back to the \
                 one on {old}, list {services} under {old} in sidecar.yaml and use --force instead \
                 of --move-data)",
                services = planned.services.join(", "),
                old = hosts.facts[planned.from].destination,
                new = hosts.facts[planned.to].destination,
            )),
        }
    }
    let mut still_down = Vec::new();
    for (host, session) in hosts.sessions.iter_mut().enumerate() {
        let Some(mut stage) = run.stage_after_revert(&hosts.facts, host, &reverted) else {
            continue;
        };
        stage.subjects = to_recreate
            .iter()
            .filter(|name| stage.services.contains(name))
            .cloned()
            .collect();
        if let Err(error) =
            session.call::<()>(&Request::RunStage(options.stage_request(stage.clone())))
        {
            (hosts.reporter.problem)(*error.problem);
            still_down.extend(stage.subjects);
        }
    }
    for planned in reverted {
        let [old, new] = [planned.from, planned.to].map(|host| &hosts.facts[host].destination);
        let services = planned.services.join(", ");
        let state = match planned
            .services
            .iter()
            .any(|name| still_down.contains(name))
        {
            true => format!("but {services} failed on {old} too"),
            false => format!("and {old} runs {services} again"),
        };
        sentences.push(format!(
            "the move was rolled back, {state}; the files on {new} are kept"
        ));
    }
    sentences
}

/// Rolls back one data move, and returns the services that need a new container on the old host. On
/// failure, returns text that completes a sentence about the move in a message to the user.
fn revert_move(hosts: &mut Hosts, planned: &DataMove) -> Result<Vec<String>, String> {
    if !planned.is_reversible {
        return Err("was not rolled back".to_owned());
    }
    let (services, began) = (&planned.services, Instant::now());
    let failed =
        |Error { problem, .. }| format!("was not fully rolled back ({}: {problem})", problem.part);
    if !hosts.sessions[planned.to]
        .call::<bool>(&Request::AbortMove(services.clone()))
        .map_err(failed)?
    {
        return Err(
            "was not rolled back, because clients may have written to the new copy".to_owned(),
        );
    }
    let old = &mut hosts.sessions[planned.from];
    let without_container = old
        .call(&Request::RevertMove(services.clone()))
        .map_err(failed)?;
    hosts.reporter.step_done(
        &old.destination,
        began,
        &format!("{}: roll back the move", services.join(", ")),
    );
    Ok(without_container)
}
