//! Runs one host's part of a Compose project. A generated override file makes Compose start some
//! services on this host, and a *stand-in* container for each service that runs elsewhere.
//!
//! The main modules are:
//! - `preparation`: collects facts from Compose (`compose_cli`) and Docker (`daemon`), using the
//!   types in `project`.
//! - `plan`: decides each service's role on this host.
//! - `preflight`: rejects plans that cannot work or would lose data (see `data`).
//! - `override_file`: renders the plan as the override file.
//! - `deploy`: applies that file without downtime.
//!
//! `plan`, `preflight` and `override_file` do no I/O. The `multi_host` crate also uses the modules
//! `files`, `options`, `output` and `rules` on a laptop, so only these are built for macOS.
//!
//! Moving a service does not change the configuration of its clients, unless they call it directly.
//! The next deploy repairs one that was killed. Files that exist only on a host are never lost.
//!
//! # A call by name
//!
//! 1. The override file labels the local services, and links service names to stand-ins. A local
//!    service with the label `SidecarDirect` gets no links (`plan::direct`), so Docker alone
//!    carries its calls.
//! 2. In the agent, `discovery::docker::project` gives each labelled container named ports, and
//!    `routes::project_routes` derives their routes.
//! 3. A stand-in (`stand_in`) passes its listening sockets to the host's proxy.
//! 4. The proxy accepts the clients (`proxy::builtin::stand_ins`), or lets them wait by dropping
//!    their SYNs.
//!
//! # A deploy on one host
//!
//! `commands::deploy::phases` in the `cli` crate runs these phases:
//!
//! 1. `preparation` reads the project, runs the preflight checks and drafts the override file.
//!    `sidecar compose` stops after writing that file.
//! 2. `deploy::images` builds and pulls. `deploy::inspect` finds the outdated containers.
//! 3. `deploy::steps` chooses a strategy for each service, and `deploy::batches` groups the steps
//!    that can run together.
//! 4. `deploy::rollout` runs the steps. It first records the old containers, which a rollback
//!    restores. The agent withholds traffic from new instances (`cluster_state::replica::holds`),
//!    and then keeps proxies from avoiding them (`watches` beside it). Jobs, and services that stop
//!    first, take a lock from `cluster_state::locks`.
//!
//! # Where a deploy decides
//!
//! - Whether a mount is data, configuration, logs or a part of the host: `project::mount`.
//! - Whether a service has changed a mount that looks like configuration: `project::changed_mounts`.
//! - Which files and values of plain Compose's containers the first deploy keeps: `deploy::own_files`
//!   and `lost_values`.
//! - Whether a service is stateful: `project::service`.
//! - Whether a service would lose its data: `rules::data`, and `image_check` after the build.
//! - Whether a sent file may replace the one on the host: `files::rule`.
//! - Which service comes next: `rules::order`.
//! - Whether a container's exit is a crash: `deploy_state::baseline`.
//! - Whether the deploy may continue or report success: `rules::verification`.
//! - How a failed replacement is rolled back: `deploy::rollout::rollback`.
//!
//! # What can delete a user's data
//!
//! sidecar deletes only what it can prove to be disposable. "Unknown" never means "unused" or
//! "equal". A service's containers are removed without their volumes. Only the following functions,
//! and two in `multi_host`, delete or overwrite a file or volume that may be a user's:
//!
//! - `ProjectDirectory::apply_file_changes` replaces and deletes files in the project directory.
//!   `files::rule` requires that the old content was sent by `up`, is in Git, or gets a backup.
//!   Another checkout's secret needs `--replace-secrets`. The content and SQLite's journals are
//!   checked again at the moment of the change.
//! - `remove_empty_parents` and `remove_empty_directories` in `files::root` delete directories.
//!   They use `rmdir`, which fails unless a directory is empty.
//! - `ProjectDirectory::save` deletes the file versions that were kept for a rollback, once no
//!   unfinished change refers to them.
//! - `OverrideFile::replace_with` and `OverrideFile::remove` change the override file, which must
//!   have sidecar's header.
//! - `volume_has_own_files` deletes anonymous volumes that Docker has just created for a
//!   container that never ran. `remove_step` deletes those of a finished `pre_start` step.
//!
//! `PlacementStore::clear` and `ScratchDirectory` delete only sidecar's own volumes and files.

pub mod files;
pub mod options;
pub mod output;
pub mod rules;

#[cfg(target_os = "linux")]
pub mod compose_cli;
#[cfg(target_os = "linux")]
pub mod console;
#[cfg(target_os = "linux")]
pub mod daemon;
#[cfg(target_os = "linux")]
pub mod data;
#[cfg(target_os = "linux")]
pub mod deploy;
#[cfg(target_os = "linux")]
pub mod errors;
#[cfg(target_os = "linux")]
pub mod image_check;
#[cfg(target_os = "linux")]
pub mod invocation;
#[cfg(target_os = "linux")]
pub mod lost_values;
#[cfg(target_os = "linux")]
pub mod notes;
#[cfg(target_os = "linux")]
pub mod override_file;
#[cfg(target_os = "linux")]
pub mod plan;
#[cfg(target_os = "linux")]
pub mod preflight;
#[cfg(target_os = "linux")]
pub mod preparation;
#[cfg(target_os = "linux")]
pub mod project;
#[cfg(target_os = "linux")]
pub mod stand_in;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests;
