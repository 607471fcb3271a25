//! Compares what the containers will get on the hosts with what plain Compose would give them on
//! the user's machine.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use compose::{
    files::{Manifest, content::blob_id_or_size},
    rules::FailedCheck,
};
use problem::Problem;
use sys::text::format_list;

use super::hosts::Hosts;
use crate::{
    messages::{MountAccess, MountFilesReport, NonCheckoutFiles, Request},
    plan::{Host, UpOptions, inputs::other_host_with_files},
    project::{Checkout, unsent::LocalMountSource},
    transport::Session,
};

const PROBLEM_CATEGORY: &str = "files";
const OUTSIDE_PROJECT_ADVICE: &str = "files outside the directory of sidecar.yaml are never uploaded; move them into the project, \
     or use an absolute path if they belong to the host";

/// Compares the mount sources on the hosts with the same paths on the user's machine.
pub(crate) struct CheckoutMountComparer<'a> {
    pub(crate) checkout: &'a Checkout,
    pub(crate) manifest: &'a Manifest,
    pub(crate) options: &'a UpOptions,
}

impl CheckoutMountComparer<'_> {
    /// Compares the mounts of all hosts with the user's machine. Returns the failed checks that
    /// `--force` can override, and adds all other problems to `hosts`.
    pub(super) fn compare_mounts(&self, hosts: &mut Hosts) -> Vec<FailedCheck> {
        let mut failed = Vec::new();
        for (index, host) in hosts.facts.iter().enumerate() {
            let mut problems = self.compare_outside_env(&mut hosts.sessions[index]);
            for input in host.deployed_mounts(self.options) {
                let local = self.checkout.find_local_mount_source(input);
                let is_lacking = !input.is_in_use
                    && !input.is_sent
                    && input.host_files == NonCheckoutFiles::None;
                let problem = match other_host_with_files(&hosts.facts, index, input)
                    .filter(|_| is_lacking)
                {
                    // This host lacks the files but another host has them, so this host either
                    // gets a copy or fails the checks. Compare the files on the user's machine
                    // with those on the other host instead.
                    Some((from, old)) => local.and_then(|local| {
                        self.unsent_files_warning(
                            &mut hosts.sessions[from],
                            &hosts.facts,
                            old,
                            &local,
                        )
                    }),
                    None => self
                        .missing_mount_problem(&hosts.facts, input, local.as_ref(), host)
                        .or_else(|| {
                            self.unsent_files_warning(
                                &mut hosts.sessions[index],
                                &hosts.facts,
                                input,
                                &local?,
                            )
                        }),
                };
                match input.project_path {
                    Some(_) => problems.extend(problem),
                    None => failed.extend(
                        host.tag_problems_with_host(problem.as_slice())
                            .map(FailedCheck::from),
                    ),
                }
            }
            hosts
                .problems
                .extend(host.tag_problems_with_host(&problems));
        }
        failed
    }

    /// Compares the env files outside the project directory on the user's machine with those on a
    /// host. They need this separate comparison because only Compose reads them, so the host's
    /// report does not list them as mounts.
    fn compare_outside_env(&self, session: &mut Session) -> Vec<Problem> {
        let binds = self.checkout.references.binds.iter();
        let outside = binds.filter(|bind| bind.target.is_empty() && bind.source.starts_with(".."));
        let warnings = outside.filter_map(|bind| {
            let local = self
                .checkout
                .locate_mount_source(&bind.source)
                .filter(|local| local.path.is_file())?;
            let files = differing_files(
                session,
                &local,
                Path::new(&bind.source),
                vec![String::new()],
            );
            differing_files_warning(&files, OUTSIDE_PROJECT_ADVICE)
        });
        warnings.collect()
    }

    /// Whether the service needs this mount's files, so that an empty directory on the host would
    /// not do. This is assumed if, on the user's machine, the mount source is a file, or a
    /// non-empty directory that is not a data directory.
    fn service_needs_files(
        &self,
        input: &MountFilesReport,
        local: Option<&LocalMountSource>,
    ) -> bool {
        local.is_some_and(
            |LocalMountSource {
                 display_name: name,
                 path,
             }| {
                let has_files = path
                    .read_dir()
                    .is_ok_and(|mut entries| entries.next().is_some());
                path.is_file()
                    || self.manifest.absent.contains(name)
                    || (has_files && input.access != MountAccess::Data)
            },
        )
    }

    /// Reports a mount for which a container would get an empty directory.
    pub(crate) fn missing_mount_problem(
        &self,
        hosts: &[Host],
        input: &MountFilesReport,
        local: Option<&LocalMountSource>,
        host: &Host,
    ) -> Option<Problem> {
        let (service, source) = (&input.mount.service, &input.mount.source);
        let name = local.map_or_else(|| input.display_name(), |local| local.display_name.clone());
        let is_empty = input.host_files == NonCheckoutFiles::None && !input.is_sent;
        if let Some(previous) = input
            .previous_source
            .as_ref()
            .filter(|_| name.starts_with('~') && (is_empty || input.access != MountAccess::Data))
        {
            let problem = Problem::failed(
                PROBLEM_CATEGORY,
                format!("{service} mounts {name}, which now means {source} instead of {previous}"),
            )
            .with_cause(
                "`~` is the SSH user's home directory, or root's whenever sidecar needs sudo",
            )
            .with_remedy("write the absolute path in the Compose file");
            return Some(if is_empty {
                problem
            } else {
                problem.into_warning()
            });
        }
        if !self.service_needs_files(input, local) {
            let is_new_gap = input.is_missing || (is_empty && input.previous_source.is_some());
            let what = format!("{service} mounts {name}, which is missing or empty on the host");
            return (is_new_gap && !is_inside_data_mount(host, input)).then(|| {
                Problem::warning(PROBLEM_CATEGORY, what).with_remedy(format!(
                    "if {service} needs files in it, create them on the host, and then restart \
                     {service}"
                ))
            });
        }
        let problem = Problem::failed(
            PROBLEM_CATEGORY,
            format!("{service} mounts {name}, which is not uploaded"),
        );
        if input.project_path.is_some() {
            let fix = format!(
                "`git add` it or list it under `include` in sidecar.yaml; if it belongs to the \
                 host, create it in {}",
                host.description.directory
            );
            let mut deletions = host.report.deletions.iter();
            let is_emptied = is_empty && deletions.any(|path| Path::new(path).starts_with(&name));
            return (input.is_missing || is_emptied).then(|| {
                problem
                    .with_cause("it is missing from your checkout, not tracked by Git, or excluded")
                    .with_remedy(fix)
            });
        }
        let problem = problem
            .with_cause("it is outside the directory of sidecar.yaml")
            .with_remedy(format!(
                "create {source} on the host with the content that {service} needs, or move the \
                 files into the project"
            ));
        let may_work = !input.is_missing
            || runs_with_empty_mount(hosts, input)
            || local.is_some_and(LocalMountSource::is_user_dotfile);
        is_empty.then(|| {
            if may_work {
                problem.into_warning()
            } else {
                problem
            }
        })
    }

    /// Reports a mount's local files that are not uploaded, and are missing or different on the
    /// host.
    fn unsent_files_warning(
        &self,
        session: &mut Session,
        hosts: &[Host],
        input: &MountFilesReport,
        local: &LocalMountSource,
    ) -> Option<Problem> {
        // Do not warn about data that a container wrote, which is expected to differ between
        // machines.
        let is_data = input.access == MountAccess::Data;
        let is_written = |other: &MountFilesReport| {
            other.is_written && other.display_name() == input.display_name()
        };
        if local.is_user_dotfile()
            || (is_data && !input.is_sent && all_mount_inputs(hosts).any(is_written))
        {
            return None;
        }
        let nested = Vec::from_iter(
            all_mount_inputs(hosts).filter_map(|other| other.project_path.as_deref()),
        );
        let unsent = self.checkout.unsent_files_in(local, &nested, self.manifest);
        if is_data
            && !input.is_sent
            && unsent.iter().any(|file| {
                self.checkout
                    .looks_written_by_container(&join_path(&local.path, file))
            })
        {
            return None;
        }
        let fix = match input.project_path {
            Some(_) if is_data => {
                "if this is local development data, list it under `exclude` in sidecar.yaml; to \
                 deploy code or build output, list it under `include`"
            }
            Some(_) => {
                "to deploy your version, list it under `include` in sidecar.yaml; if it is data \
                 or belongs to the host, list it under `exclude`"
            }
            None => OUTSIDE_PROJECT_ADVICE,
        };
        differing_files_warning(
            &differing_files(session, local, Path::new(&input.mount.source), unsent),
            fix,
        )
    }
}

fn all_mount_inputs(hosts: &[Host]) -> impl Iterator<Item = &MountFilesReport> {
    hosts.iter().flat_map(|host| &host.report.inputs)
}

/// Whether the source of `input` is at or below a mount in which a service on this host stores
/// files.
fn is_inside_data_mount(host: &Host, input: &MountFilesReport) -> bool {
    let mut written = host
        .report
        .inputs
        .iter()
        .filter(|other| other.access == MountAccess::Data);
    input.access == MountAccess::Data
        || written.any(|other| Path::new(&input.mount.source).starts_with(&other.mount.source))
}

/// Whether a service already runs with an empty directory in place of this mount's files.
fn runs_with_empty_mount(
    hosts: &[Host],
    MountFilesReport { mount, .. }: &MountFilesReport,
) -> bool {
    let mut same = all_mount_inputs(hosts)
        .filter(|other| other.mount.service == mount.service && other.mount.target == mount.target);
    same.any(|other| {
        other.is_in_use
            && !other.is_missing
            && !matches!(other.host_files, NonCheckoutFiles::Some(_))
    })
}

fn differing_files_warning(files: &[String], fix: &str) -> Option<Problem> {
    let what = format!(
        "these files are not uploaded, and differ or are missing on the host: {}",
        format_list(files)
    );
    (!files.is_empty()).then(|| Problem::warning(PROBLEM_CATEGORY, what).with_remedy(fix))
}

/// Returns the display names of those `files` that differ between `local` and the host's `remote`
/// path.
fn differing_files(
    session: &mut Session,
    local: &LocalMountSource,
    remote: &Path,
    files: Vec<String>,
) -> Vec<String> {
    if files.is_empty() {
        return Vec::new();
    }
    let request = Request::Identify(files.iter().map(|file| join_path(remote, file)).collect());
    // Ignore errors: if the connection is broken, the next request reports that.
    let ids: Vec<Option<String>> = session.call(&request).unwrap_or_default();
    let differs = |file: &str, id: Option<String>| {
        id.zip(blob_id_or_size(&join_path(&local.path, file)))
            .is_some_and(|(theirs, own)| theirs != own)
    };
    let name = |file| {
        join_path(Path::new(&local.display_name), file)
            .display()
            .to_string()
    };
    files
        .iter()
        .zip(ids)
        .filter_map(|(file, id)| differs(file, id).then(|| name(file)))
        .rev()
        .collect()
}

/// Joins a path and a file name. An empty `file` gives the path itself, without a trailing slash.
fn join_path(path: &Path, file: &str) -> PathBuf {
    path.join(file).components().collect()
}

/// Warns about files that a local `docker compose build` would use, but that are not uploaded, so
/// that the builds on the hosts lack them.
pub(super) fn unsent_build_warnings(
    hosts: &[Host],
    checkout: &Checkout,
    manifest: &Manifest,
    options: &UpOptions,
) -> Vec<Problem> {
    const UNSENT_BUILD_FILE_ADVICE: &str = "if the Dockerfile needs it, list it under `include` in sidecar.yaml; otherwise add it to \
         .dockerignore";
    let services = hosts.iter().flat_map(|host| &host.report.services);
    let built =
        services.filter(|service| service.is_local && service.is_built && !options.deploy.no_build);
    let mut warnings = Vec::new();
    for name in BTreeSet::from_iter(built.map(|service| &service.name)) {
        let mut unsent = BTreeSet::from_iter(checkout.unsent_build_inputs(name, manifest));
        let dropped = hosts.iter().flat_map(|host| &host.report.dropped_includes);
        unsent.extend(
            dropped
                .filter(|path| checkout.is_copied_by_dockerfile(name, path))
                .cloned(),
        );
        let unsent = format_list(unsent);
        let what = format!("the build context of {name} lacks {unsent}, which Git does not track");
        warnings.extend((!unsent.is_empty()).then(|| {
            Problem::warning(PROBLEM_CATEGORY, what).with_remedy(UNSENT_BUILD_FILE_ADVICE)
        }));
    }
    warnings
}
