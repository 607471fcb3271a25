//! Checks the data rule against a model, for all sequences of a few steps on two hosts.
//!
//! Each start of the database writes one order. The model knows which orders each *place* (volume
//! or directory) has, and which place each host's clients use. The command sees only what Docker
//! and the agents would show.

mod world;

use std::collections::HashSet;

use self::world::{ClusterModel, HOSTS, Storage, UpFlag};
use super::*;

#[derive(Debug, Clone, Copy)]
enum Step {
    PlainUp(usize),
    /// `sidecar compose web db && up`, which is a move if the other host has the data.
    Name(usize),
    /// `sidecar compose web && up`.
    LeaveOut(usize),
    /// `sidecar up`, with the database on this host.
    Up(usize, UpFlag),
    Stop(usize),
    Down(usize),
    /// Stops the database, and copies its data to the place that the file names on this host.
    Copy(usize),
    Reinstall(usize),
    Rename,
    /// Changes the Compose file to use another volume or directory.
    OtherPlace,
}

#[derive(Debug, Default)]
struct ExplorationTally {
    accepted: usize,
    refused: usize,
    faults: Vec<String>,
}

fn steps() -> Vec<Step> {
    let of_host = [
        Step::PlainUp,
        Step::Name,
        Step::LeaveOut,
        |host| Step::Up(host, UpFlag::None),
        |host| Step::Up(host, UpFlag::MoveData),
        |host| Step::Up(host, UpFlag::SkipOther),
        Step::Stop,
        Step::Down,
        Step::Copy,
        Step::Reinstall,
    ];
    let of_hosts = of_host.into_iter().flat_map(|step| HOSTS.map(step));
    of_hosts.chain([Step::Rename, Step::OtherPlace]).collect()
}

/// Runs a command without `--force`. An error means a bug in the data rule.
fn command(
    world: &mut ClusterModel,
    host: usize,
    names_database: bool,
    tally: &mut ExplorationTally,
) -> Result<(), String> {
    let before = world.clone();
    let Err(code) = world.compose(host, names_database, false) else {
        tally.accepted += 1;
        return world.check_data_kept(&before);
    };
    tally.refused += 1;
    if !world.has_had_data() {
        return Err(format!("{code:?} without any data"));
    }
    remedy(world.clone(), host, names_database)
        .map_err(|fault| format!("the remedy for {code:?} fails: {fault}"))
}

/// Runs `sidecar up`. Even a run that fails halfway must keep the data.
fn up(
    world: &mut ClusterModel,
    host: usize,
    flag: UpFlag,
    tally: &mut ExplorationTally,
) -> Result<(), String> {
    let before = world.clone();
    if world.up(host, flag) {
        tally.accepted += 1;
    } else if before.has_had_data() {
        tally.refused += 1;
    } else {
        return Err("refused without any data".to_owned());
    }
    world.check_data_kept(&before)
}

/// Applies the fixes that the errors suggest, until the command passes.
fn remedy(mut world: ClusterModel, host: usize, mut names_database: bool) -> Result<(), String> {
    let mut forces = false;
    for _ in 0..5 {
        let before = world.clone();
        match world.compose(host, names_database, forces) {
            // With two diverged databases, the user has to give up one.
            Ok(()) if before.is_split() => return Ok(()),
            Ok(()) => return world.check_data_kept(&before),
            Err(PreflightCheckCode::SecondWriter) => world.remove_orphans(host),
            Err(PreflightCheckCode::AbandonedData) => names_database = true,
            Err(PreflightCheckCode::OutdatedCopy) if world.has_chosen_database(host) => {
                world.take_home(host);
            }
            Err(_) => {
                // `--force` is needed only for a place that has been in use, or if the data is
                // lost.
                forces = world.has_used_place(host) || world.is_split();
                forces |= !world.copy(host);
                world.remove_orphans(host);
            }
        }
    }
    Err("the command still refuses".to_owned())
}

fn explore(storage: Storage) {
    let (steps_max, outcomes_min) = sys::test_effort::quick_or_full_suite((4, 100), (5, 1000));
    let (mut tally, mut seen) = (ExplorationTally::default(), HashSet::new());
    let mut level = vec![(ClusterModel::new(storage), Vec::new())];
    for _ in 0..steps_max {
        for (start, path) in std::mem::take(&mut level) {
            for step in steps() {
                let (mut world, path) = (start.clone(), [&path[..], &[step]].concat());
                let mut outcome = Ok(());
                match step {
                    Step::Name(host) => outcome = command(&mut world, host, true, &mut tally),
                    Step::LeaveOut(host) => outcome = command(&mut world, host, false, &mut tally),
                    Step::Up(host, flag) => outcome = up(&mut world, host, flag, &mut tally),
                    Step::PlainUp(host) => world.plain_up(host),
                    Step::Stop(host) => world.stop(host),
                    Step::Down(host) => world.down(host),
                    Step::Copy(host) => drop(world.copy(host)),
                    Step::Reinstall(host) => world.reinstall(host),
                    Step::Rename => world.rename(),
                    Step::OtherPlace => world.change_place(),
                }
                match outcome {
                    Err(fault) => tally.faults.push(format!("{path:?}: {fault}")),
                    // Sequences that lead to the same state have the same future.
                    Ok(()) if path.len() < steps_max && seen.insert(format!("{world:?}")) => {
                        level.push((world, path));
                    }
                    Ok(()) => {}
                }
            }
        }
    }
    let ExplorationTally {
        accepted,
        refused,
        faults,
    } = tally;
    let first = faults[..faults.len().min(20)].join("\n");
    assert!(
        faults.is_empty(),
        "{} faults in {} commands:\n{first}",
        faults.len(),
        accepted + refused
    );
    assert!(
        accepted > outcomes_min && refused > outcomes_min,
        "{accepted}, {refused}"
    );
}

#[test]
fn no_accepted_step_leaves_the_data_of_a_volume() {
    explore(Storage::Volume);
}

#[test]
fn no_accepted_step_leaves_the_data_of_a_directory() {
    explore(Storage::Directory);
}
