//! Decides what happens to the mounts of all services: they stay, move or are copied, or the run is
//! refused.

use std::path::Path;

use compose::rules::{DataMoveMode, FailedCheck, ServiceDataPresence, data};
use problem::Problem;

use super::{
    conflicts,
    facts::{Host, UpOptions, all_services},
    inputs::{self, ReadOnlyMountCopy},
    mounts::DataMountClassesByHost,
    moves::{self, DataMove, HostStorageQueries},
};
use crate::messages::{DataMount, Service};

#[derive(Debug)]
pub struct DataTransferPlan {
    pub moves: Vec<DataMove>,
    pub copies: Vec<ReadOnlyMountCopy>,
    /// The failed checks of all hosts, which `--force` may override.
    pub failed_checks: Vec<FailedCheck>,
    /// The errors and warnings about the transfers, on which `--force` has no effect.
    pub problems: Vec<Problem>,
}

pub fn plan_data_transfers(
    hosts: &[Host],
    project: &str,
    options: &UpOptions,
    storage: &mut dyn HostStorageQueries,
) -> DataTransferPlan {
    let mounts = DataMountClassesByHost::classify(hosts, storage);
    let mut failed_checks = Vec::from_iter(check_unknown_directory(&mounts));
    let mut moves = plan_stateful_moves(&mounts, options, storage, &mut failed_checks);
    let of_hosts = (0..hosts.len()).flat_map(|host| mounts.failed_checks(host));
    failed_checks.extend(
        of_hosts
            .filter(|check| !check.is_data_loss_check())
            .cloned(),
    );
    let mut copies = inputs::plan_read_only_copies(
        hosts,
        project,
        options,
        storage,
        &mut moves,
        &mut failed_checks,
    );

    let mut outcomes = vec![inputs::check_and_deduplicate_copies(
        &mut copies,
        hosts,
        storage,
    )];
    if options.deploy.move_data {
        outcomes.push(moves::check_and_fill_in_moves(
            &mut moves, hosts, project, storage,
        ));
    }
    let problems = outcomes
        .into_iter()
        .flat_map(|outcome| outcome.unwrap_or_else(|error| vec![*error.problem]));
    DataTransferPlan {
        moves,
        copies,
        failed_checks,
        problems: problems.collect(),
    }
}

/// Returns the data moves that stateful services need, and appends any failed checks to `failed`.
fn plan_stateful_moves(
    mounts: &DataMountClassesByHost<'_>,
    options: &UpOptions,
    storage: &mut dyn HostStorageQueries,
    failed: &mut Vec<FailedCheck>,
) -> Vec<DataMove> {
    let copying = if options.deploy.move_data {
        DataMoveMode::Requested
    } else {
        DataMoveMode::No
    };
    let mut moves = Vec::new();
    for Service { name, .. } in all_services(mounts.hosts) {
        let facts = mounts.facts_per_host(name);
        // A service that is excluded from the run does not move.
        if !options.deploys_service(name) {
            failed.extend(facts.into_iter().flat_map(|host| host.risks));
            continue;
        }
        let decision =
            data::decide_data_placement(name, &facts, copying, options.fix_advice_wording());
        failed.extend(decision.failed_checks);
        if let Some(conflict) = &decision.conflict {
            failed.push(conflicts::placement_conflict_error(
                name,
                conflict,
                mounts,
                options.fix_advice_wording(),
                storage,
            ));
        }
        if let Some((from, to)) = decision.change_of_home {
            moves::add_move(&mut moves, mounts.hosts, name, from, to);
        }
    }
    moves
}

/// Fails if data may have been left in a project directory whose location is unknown. Only
/// containers reveal where plain Compose ran. If there are none, the deploy could start in a new
/// directory without that data.
fn check_unknown_directory(mounts: &DataMountClassesByHost<'_>) -> Option<FailedCheck> {
    let hosts = mounts.hosts;
    if hosts
        .iter()
        .any(|host| !host.description.services.is_empty())
    {
        return None;
    }
    let checks = hosts.iter().enumerate().filter_map(|(index, host)| {
        let services = host.report.services.iter();
        let mount = services
            .filter(|service| {
                mounts.service_data_presence(index, &service.name) == ServiceDataPresence::Declared
            })
            .flat_map(|service| &service.data_mounts)
            .find(|mount| Path::new(&mount.source).starts_with(&host.description.directory))?;
        let DataMount {
            service: name,
            source,
            ..
        } = mount;
        let problem = if host.description.was_taken_down {
            let what =
                "cannot find the project's previous directory, because its containers were removed";
            Problem::failed(&host.destination, what)
                .with_cause(format!(
                    "{name} may have data in that directory, and would start with an empty {source}"
                ))
                .with_remedy(format!(
                    "run `docker compose up -d` in the previous directory on {}, and then run this \
                     command again",
                    host.destination
                ))
        } else {
            let directory = host.description.unused_directory.as_ref()?;
            Problem::warning(
                &host.destination,
                format!("{name} starts without data in {source}"),
            )
            .with_cause(format!(
                "{directory} has a Compose file too, but no container shows that it is this project"
            ))
            .with_remedy(format!(
                "if {name} has earlier data in that directory, stop it and copy the data over"
            ))
        };
        Some(FailedCheck::data_at_risk(name, problem))
    });
    checks.min_by_key(FailedCheck::is_warning)
}
