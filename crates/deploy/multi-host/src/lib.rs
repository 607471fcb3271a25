//! `sidecar up` and `sidecar down`: one Compose project on several hosts. The `compose` crate does
//! the work on each host, and the `cli` crate has the flags and the output.
//!
//! The modules are:
//! - `project`: reads the project on the user's machine (the *laptop*).
//! - `transport`: opens an SSH connection to each host.
//! - `session`: responds to the laptop's requests on a host.
//! - `messages`: defines those requests and responses.
//! - `plan`: derives errors, data moves and the order of steps from the responses.
//! - `run`: sends the requests.
//! - `name`: stops a command from acting on the wrong project.
//!
//! The laptop stores nothing, so any run can repair an earlier one.
//!
//! # A deploy on all hosts
//!
//! Nothing changes before all hosts are checked.
//!
//! 1. `project` reads `sidecar.yaml` and the checkout. `run::up` drives the deploy from the laptop.
//! 2. Each host receives the files in a scratch directory. There `session::preflight` checks and
//!    builds the new version.
//! 3. `plan` turns the reports of all hosts into errors, joins, data moves and stages.
//! 4. Each agent records what its host should run (crate `deploy_state`).
//! 5. The stages run. Each is a deploy on one host, restricted to some services, and also updates
//!    their mounted files. `run::moves` runs the data moves.
//! 6. `run::verify` compares the hosts with their records, between the stages and at the end.
//!
//! `sidecar down` uses the same sessions. `session::removal` first adds the facts of each container
//! to the stored placement, so that the data checks of the next deploy still find them.
//!
//! # Where a deploy decides
//!
//! The `compose` crate lists the decisions that concern one host. These need several:
//!
//! - Whether a mount is shared storage, or a part of another service's data: `plan::mounts`.
//! - Which mounts move, are copied, or stop the deploy: `plan::data`.
//! - Whether a container would lack a file: `run::comparison` compares each host with the laptop,
//!   and `plan::inputs` with the other hosts. `plan::variables` checks the variables.
//! - Whether the deploy continues after a failure: `plan::already_failing`.
//! - How a move is rolled back: `run::moves`. `session::abort_move` checks that no write is lost.
//! - Which command returns to an earlier deploy: `plan::versions`.
//! - Whether a host's last deploy still counts: `api::cluster_problems::dropped_hosts`.
//!
//! # What can delete a user's data
//!
//! The `compose` crate states the rule and lists its own functions. This crate has two:
//!
//! - `ProjectRemoval::remove_remaining` deletes volumes, after the user has
//!   confirmed the list. Each must be an anonymous volume of the project, or be declared as its
//!   own. No Compose file may call it external, and no other container may use it
//!   (`compose::rules::teardown`).
//! - `receive_archive` replaces the files at the destination of a move or copy. Just before,
//!   `receive_copy` checks that these are unchanged files of the checkout, or a copy that is
//!   unchanged since it arrived. The changed copy of a rolled-back move first goes to a backup
//!   directory.
//!
//! `SharedStorageProbe` deletes only its own file.

pub mod messages;
pub mod name;
pub mod plan;
pub mod project;
#[cfg(test)]
mod released;
pub mod run;
#[cfg(target_os = "linux")]
pub mod session;
pub mod transport;
