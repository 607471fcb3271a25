//! The notes and warnings printed with a plan. They never block a deploy. Does no I/O.

use std::collections::BTreeSet;

use api_types::Mode;
use catalog::ProxyMode;
use discovery::docker::project::{BYPASSES_STAND_IN_LABEL, PUBLISHED_BY_STAND_IN_LABEL};
use problem::{Problem, printable};
use sys::text::format_list;

use crate::{
    daemon::image,
    data::local::{find_empty_data_mount, has_files_in_data_mounts, switches_mount_source},
    deploy::{DeployChanges, ProjectVersion, version::format_service_names},
    override_file::{
        renewal::{any_keeps_older_image, outdated_stand_ins},
        unmanaged,
    },
    plan::{Plan, StaleSettingsProblem, differences},
    project::{mount::DataPersistence, sections::unescape_dollars},
};

#[derive(derive_more::Display)]
enum DeployNote {
    Info(String),
    #[display("Warning: {_0}")]
    Warning(String),
}

impl DeployNote {
    fn into_text(self) -> String {
        let (Self::Info(text) | Self::Warning(text)) = self;
        text
    }
}

/// Lists the effects of a plan that a user might not expect. `compose` is the Compose command
/// prefix to use in hints.
pub fn plan_notes(plan: &Plan<'_>, compose: &str) -> Vec<String> {
    let mut notes = vec![String::new()];
    for name in plan
        .local
        .iter()
        .filter(|name| plan.is_in_running_project(name))
    {
        notes.extend(notes_on_local_service(plan, name, compose));
    }
    for name in plan
        .service_names()
        .filter(|name| plan.is_job_skipped_on_guest(name))
    {
        notes.push(format!(
            "{name} is a one-off job, which is skipped under `sidecar connect`, even with `docker \
             compose run`. To run it on this machine, add it to the arguments."
        ));
    }
    let is_leaving = |name: &&String| {
        plan.project.services.contains_key(*name) && !plan.local.contains(name.as_str())
    };
    let leaving = Vec::from_iter(plan.previous.services.iter().filter(is_leaving));
    if !leaving.is_empty() {
        notes.push(format!(
            "This host no longer runs {}, which you left out of the arguments.",
            format_list(leaving)
        ));
    }
    notes.extend(profile_notes(plan));
    notes.extend(data_in_code_mount_notes(plan, &(&plan.local | &plan.tools)));
    notes.extend(differences::multi_host_caveats(plan));
    if any_keeps_older_image(plan) {
        notes.push(format!(
            "Sidecar's helper containers need the image {}. If `docker system prune -a` removes \
             it, run this command again.",
            image::STAND_IN_IMAGE
        ));
    }
    for name in &plan.placement.kept_tools {
        notes.push(format!(
            "{name} is not in the arguments, but keeps running on this host as before the \
             upgrade. To remove it, run this command once with {name}, then without."
        ));
    }
    let mut missing_dependencies = Vec::new();
    for (name, stand_in) in &plan.placement.stand_ins {
        let service = &plan.project.services[name];
        let is_missing = !plan.runs_elsewhere(name);
        if let Some(note) = note_on_hidden_service(plan, name) {
            notes.push(note);
        } else if !stand_in.is_active {
            notes.push(format!(
                "{name} is in a profile. Add it to the arguments to run it on this host, or run \
                 this command again once another host runs it."
            ));
        } else if is_missing && stand_in.has_check {
            missing_dependencies.push(name);
        }
        if service.has_proxy_settings()
            && stand_in.image_ports.is_empty()
            && plan.project.declared_and_implied_ports(name).is_empty()
        {
            notes.push(format!(
                "A reverse proxy on this host cannot detect the port of {name} yet. Run this \
                 command again once another host runs {name}."
            ));
        }
    }
    // Skip this note if a similar project under another name was found. In that case, following the
    // note's advice could start a second database.
    if !missing_dependencies.is_empty() && unmanaged::similar_project_warnings(plan).is_empty() {
        let missing_dependencies = format_list(missing_dependencies);
        let unseen = if plan.cluster.is_guest {
            ", or your invitation does not include it"
        } else {
            ""
        };
        notes.push(format!(
            "No host runs {missing_dependencies} yet{unseen}. Until one does, `docker compose up --wait` and \
             `condition: service_healthy` keep waiting."
        ));
    }
    let notes = notes.iter().map(|note| printable::escape_message(note));
    notes.chain(notes_for_unchanged_placement(plan)).collect()
}

/// Returns the notes that can arise even when this host runs the same services as before.
pub fn notes_for_unchanged_placement(plan: &Plan<'_>) -> Vec<String> {
    let modes = plan
        .local
        .iter()
        .filter_map(|name| note_on_proxy_mode(plan, name));
    let notes = modes
        .chain(new_proxy_setting_notes(plan))
        .chain(outdated_stand_ins_note(plan))
        .map(DeployNote::Info)
        .chain(notes_on_data_homes(plan))
        .chain(recreation_notes(plan));
    notes
        .map(|note| printable::escape_message(&note.to_string()))
        .collect()
}

/// The notes for `sidecar up`: only those that are still true once it has deployed to all hosts.
#[derive(Debug, Default)]
pub struct UpCommandNotes {
    /// Warnings that the user may need to act on.
    pub warnings: Vec<Problem>,
    pub routine: Vec<String>,
}

/// Collects the notes for `sidecar up`. `is_deployed` selects the services that the user named.
pub fn notes_for_up_command(plan: &Plan<'_>, is_deployed: impl Fn(&str) -> bool) -> UpCommandNotes {
    let (mut warnings, mut routine) = (Vec::new(), Vec::new());
    for name in &plan.local {
        let notes = if forwards_client_ip(plan, name) {
            &mut routine
        } else {
            &mut warnings
        };
        notes.extend(note_on_ingress(plan, name).filter(|_| needs_new_ingress(plan, name)));
        routine.extend(note_on_direct_label(plan, name));
        warnings.extend(trusted_proxy_note(plan, name));
        warnings.extend(missing_data_note(plan, name).map(DeployNote::into_text));
    }
    warnings.extend(outdated_stand_ins_note(plan));
    for (name, issue) in &plan.recreated {
        // Only mention a recreation that sidecar causes. Otherwise the user has changed the
        // service, and expects a new container.
        if is_deployed(name) && issue.is_some() {
            let note = note_on_recreation(plan, name, issue.as_ref());
            routine.extend(note.map(DeployNote::into_text));
        }
    }
    for (name, issue) in &plan.stale_settings_issues {
        let may_fail = !matches!(
            issue,
            StaleSettingsProblem::NoLink(_) | StaleSettingsProblem::NeedlessStandIn(_)
        );
        let notes = if may_fail {
            &mut warnings
        } else {
            &mut routine
        };
        notes.push(note_on_stale_settings(name, issue));
    }
    if plan.placement.services != plan.previous.services {
        routine.extend(data_in_code_mount_notes(plan, &plan.local));
        warnings.extend(differences::multi_host_caveats(plan));
        routine.extend(
            plan.placement
                .stand_ins
                .keys()
                .filter_map(|name| note_on_hidden_service(plan, name)),
        );
    }
    let warning = |note| Problem::warning("compose", note);
    UpCommandNotes {
        warnings: warnings.into_iter().map(warning).collect(),
        routine,
    }
}

/// Returns notes on the settings that first apply on this host in this run: `SidecarIngress`,
/// `SidecarDirect`, and variables that name a trusted proxy.
fn new_proxy_setting_notes(plan: &Plan<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    for name in &plan.local {
        notes.extend(note_on_ingress(plan, name).filter(|_| needs_new_ingress(plan, name)));
        notes.extend(note_on_direct_label(plan, name));
        notes.extend(trusted_proxy_note(plan, name));
    }
    notes
}

fn trusted_proxy_note(plan: &Plan<'_>, name: &str) -> Option<String> {
    differences::trusted_proxy_hostname_note(plan, name)
        .filter(|_| plan.container_kept_by_plan(name).is_none())
}

fn note_on_hidden_service(plan: &Plan<'_>, name: &str) -> Option<String> {
    plan.project.services[name]
        .is_hidden_from_discovery()
        .then(|| {
            format!("{name} has the label SidecarDiscover=false, so other hosts cannot reach it.")
        })
}

fn missing_data_note(plan: &Plan<'_>, name: &str) -> Option<DeployNote> {
    plan.home_if_stateful(name)
        .filter(|home| home.host == plan.cluster.hostname)?;
    let mount = find_empty_data_mount(plan, name)?.display_name();
    let effect = if has_files_in_data_mounts(plan, name) {
        ""
    } else {
        " The service starts empty; restore a backup if you need the data."
    };
    Some(DeployNote::Warning(format!(
        "{name} last had its data on {}, but {mount} has no data.{effect}",
        plan.cluster.hostname
    )))
}

fn outdated_stand_ins_note(plan: &Plan<'_>) -> Option<String> {
    let outdated = outdated_stand_ins(plan);
    let running = outdated.iter().filter(|stand_in| stand_in.is_running);
    let names: Vec<_> = running.map(|stand_in| &stand_in.service).collect();
    (!names.is_empty()).then(|| {
        format!(
            "These stand-ins (sidecar's forwarding containers) are outdated, and may stop before \
             their clients at shutdown: {}. Use --renew-stand-ins to replace them, which closes \
             their open connections.",
            format_list(names)
        )
    })
}

fn needs_new_ingress(plan: &Plan<'_>, name: &str) -> bool {
    plan.has_ingress(name) && !plan.has_ingress_container(name)
}

/// Notes that a service's proxy mode differs between hosts, since each host has its own `--http`.
fn note_on_proxy_mode(plan: &Plan<'_>, name: &str) -> Option<String> {
    let is_http = plan.placement.http.contains(name);
    let others = plan
        .remote_instances(name)
        .filter(|other| !other.down && (other.mode == Mode::Http) != is_http);
    let hosts = BTreeSet::from_iter(others.map(|other| &other.hostname));
    let is_labelled = plan.project.services[name].label("ProxyMode").is_some();
    if hosts.is_empty() || is_labelled || plan.cluster.is_guest {
        return None;
    }
    let hosts = format_list(hosts);
    let lacking = if is_http {
        &hosts
    } else {
        &plan.cluster.hostname
    };
    Some(format!(
        "{name} has a different proxy mode on {hosts}, so its traffic is proxied as tcp. For \
         http, add `--http {name}` on {lacking}."
    ))
}

fn describe_stale_settings(issue: &StaleSettingsProblem) -> String {
    match issue {
        StaleSettingsProblem::WrongLink(host) => {
            format!("the hostname {host} now refers to a different service")
        }
        StaleSettingsProblem::NewAddress(callee) => {
            format!("{callee} may get a new IP address")
        }
        StaleSettingsProblem::NoLink(callee) => {
            format!("it would connect to the local {callee} directly instead of through sidecar")
        }
        StaleSettingsProblem::NeedlessStandIn(callee) => {
            format!(
                "its connections to {callee} still go through sidecar despite the label \
                 SidecarDirect"
            )
        }
        StaleSettingsProblem::Dependency(other) => {
            format!("its dependency {other} changes, and Compose is older than 2.29.3")
        }
        StaleSettingsProblem::UnknownPort(port) => {
            format!("other hosts do not know its port {port} yet")
        }
    }
}

fn recreation_notes(plan: &Plan<'_>) -> Vec<DeployNote> {
    let recreated = plan
        .recreated
        .iter()
        .filter_map(|(name, issue)| note_on_recreation(plan, name, issue.as_ref()));
    let kept = plan
        .stale_settings_issues
        .iter()
        .map(|(name, issue)| DeployNote::Info(note_on_stale_settings(name, issue)));
    recreated.chain(kept).collect()
}

fn note_on_recreation(
    plan: &Plan<'_>,
    name: &str,
    issue: Option<&StaleSettingsProblem>,
) -> Option<DeployNote> {
    let reason = issue.map(describe_stale_settings);
    if switches_mount_source(plan, name) {
        // Not a warning: the data checks stop the deploy unless the data was copied.
        return Some(DeployNote::Info(format!(
            "Compose recreates {name} with a different volume or bind mount for its data. The \
                 old one is not deleted."
        )));
    }
    if plan.container_persistence(name) == DataPersistence::Stateful {
        let reason = reason.as_deref().unwrap_or("its configuration changed");
        return Some(DeployNote::Warning(format!(
            "Compose recreates {name}, which is stateful: {reason}. Its volumes are kept."
        )));
    }
    Some(DeployNote::Info(format!(
        "Compose recreates {name}: {}.",
        reason?
    )))
}

fn note_on_stale_settings(name: &str, issue: &StaleSettingsProblem) -> String {
    let remedy = match issue {
        StaleSettingsProblem::NewAddress(_) => {
            "If it caches DNS results, as nginx does, restart it afterwards"
        }
        _ => {
            "To recreate it, change any of its settings, such as a label, and run this \
             command again"
        }
    };
    format!(
        "{name} keeps its container, although {}. {remedy}.",
        describe_stale_settings(issue)
    )
}

fn profile_notes(plan: &Plan<'_>) -> Vec<String> {
    let note = |name: &str| {
        if plan.remote_tools.contains_key(name) {
            return Some(format!(
                "Run {name} on a host that runs {}.",
                plan.describe_host_to_use(name)
            ));
        }
        if plan.tools.contains(name) && plan.has_volume_unused_locally(name) {
            return Some(format!(
                "{name} has separate volumes on each host, so always run it on the same one."
            ));
        }
        let successor = plan.hostname_successor(name)?;
        Some(format!(
            "{successor} now answers to a hostname of {name}. Run this command again once a host \
             runs {name}."
        ))
    };
    let mut notes = Vec::from_iter(plan.service_names().filter_map(|name| note(name)));
    // List the services classified as one-off tools, since the Compose file alone cannot show
    // whether one of them is really a server.
    if !plan.tools.is_empty() {
        notes.push(format!(
            "These services start only with `docker compose run`: {}. If one should keep running, \
             add it to the arguments on its host, and then run this command again on this host.",
            format_list(&plan.tools)
        ));
    }
    notes
}

fn data_in_code_mount_notes(plan: &Plan<'_>, users: &BTreeSet<&str>) -> Vec<String> {
    let (services, mut notes) = (&plan.project.services, Vec::new());
    for name in users {
        for (other, owner) in services {
            if let Some(mount) = owner.data_mount_in_code_of(&services[*name])
                && !plan.local.contains(other.as_str())
                && plan.is_in_running_project(other)
            {
                notes.push(format!(
                    "{name} does not share {} with {other}. If it uses those files, run both on \
                     one host.",
                    mount.display_name()
                ));
            }
        }
    }
    notes
}

fn notes_on_data_homes(plan: &Plan<'_>) -> Vec<DeployNote> {
    let (cluster, mut notes) = (plan.cluster, Vec::new());
    let names = plan.service_names();
    for (name, home) in names.filter_map(|name| Some((name, plan.home_if_stateful(name)?))) {
        if home.host != cluster.hostname {
            continue;
        }
        if plan.local.contains(name.as_str()) {
            notes.extend(missing_data_note(plan, name));
        } else {
            notes.push(DeployNote::Info(format!(
                "The data of {name} is still registered on this host (its home), so clients \
                 cannot reach {name}. Add it to the arguments of this command on its new host."
            )));
        }
    }

    notes
}

fn notes_on_local_service(plan: &Plan<'_>, name: &str, compose: &str) -> Vec<String> {
    let service = &plan.project.services[name];
    let mut notes = Vec::new();
    if plan.is_job_needing_lock(name) {
        notes.push(format!(
            "{name} is a job: it runs on each host that needs it, one host at a time. If it waits \
             or does not start, see `{compose} logs {}`.",
            plan.job_lock_helper_name(name)
        ));
    } else if plan.project.is_job(name) {
        let reason = match plan.cluster.is_guest {
            true => "`sidecar connect` cannot lock jobs",
            false => "the agent does not watch Docker",
        };
        notes.push(format!(
            "{name} is a job, and may run on another host at the same time: {reason}."
        ));
    }
    // The note on a new ingress comes from `notes_for_unchanged_placement`.
    if !needs_new_ingress(plan, name) {
        notes.extend(note_on_ingress(plan, name));
    }
    if let Some(label) = service.label("ServiceName") {
        notes.push(format!(
            "{name} is known as {} in the cluster; its label ServiceName={label} is ignored.",
            plan.project.cluster_wide_name(name)
        ));
    }
    if plan.placement.copies.contains(name) {
        notes.push(format!(
            "Warning: connections to {name} are balanced across several hosts, each with its own \
             data. If that is intended, give it the label SidecarData=false."
        ));
    } else if let Some(host) = plan
        .remote_host_with_data(name)
        .filter(|_| !plan.previous.services.contains(name))
    {
        notes.push(format!(
            "{name} previously had its data on {host}. It now starts with the data on this host."
        ));
    }
    notes
}

/// Returns warnings about the limits of this deploy: services removed from the Compose file keep
/// running, and requests to containers of plain Compose may fail.
pub fn deploy_warnings(version: &ProjectVersion<'_>, changes: &DeployChanges) -> Vec<Problem> {
    let mut warnings = version.plan.project.ignored_key_warnings();
    let orphans = Vec::from_iter(version.orphan_containers().cloned());
    if !orphans.is_empty() && !changes.options.remove_orphans {
        let what = format!(
            "found orphan containers for services that are no longer in the Compose file: {}",
            format_service_names(&orphans)
        );
        warnings.push(Problem::warning("compose", what).with_remedy(format!(
            "to remove them, {}",
            version.plan.fix_advice_wording().how_to_pass_project_flag("--remove-orphans")
        )));
    }
    let mut unmanaged = version.plan.containers.to_vec();
    unmanaged.retain(|container| {
        container.is_up() && container.is_unmanaged() && changes.outdated.contains(&container.id)
    });
    if !unmanaged.is_empty() {
        let what = format!(
            "requests to {} may fail during this first deploy",
            format_service_names(&unmanaged)
        );
        warnings.push(Problem::warning("compose", what).with_cause(
            "containers that plain `docker compose` started connect directly, not through sidecar",
        ));
    }
    warnings
}

/// Explains the drawbacks of the label `SidecarDirect` in the first deploy in which a service has
/// it. Returns `None` on a guest, where the label has no drawbacks.
fn note_on_direct_label(plan: &Plan<'_>, name: &str) -> Option<String> {
    (plan.is_local_and_direct(name) && !plan.container_has_direct_label(name) && !plan.cluster.is_guest).then(|| {
        format!(
            "With the label {BYPASSES_STAND_IN_LABEL}, containers connect only to the {name} on their own host. \
             These connections fail while it is down or being replaced, and `sidecar top` does \
             not count them."
        )
    })
}

/// Whether a service is proxied as HTTP. If so, the `X-Forwarded-For` header gives it the client's
/// IP address, which the ingress container would otherwise hide.
fn forwards_client_ip(plan: &Plan<'_>, name: &str) -> bool {
    match plan.project.services[name].label("ProxyMode") {
        Some(mode) => ProxyMode::parse(mode) != Some(ProxyMode::Tcp),
        None => plan.placement.http.contains(name),
    }
}

/// Explains the effect of the label `SidecarIngress` on a local service.
pub(crate) fn note_on_ingress(plan: &Plan<'_>, name: &str) -> Option<String> {
    if !plan.has_ingress(name) {
        return plan.asks_for_ingress(name).then(|| {
            format!(
                "The label {PUBLISHED_BY_STAND_IN_LABEL} of {name} has no effect: it needs `ports` and at least one \
                 replica, and does not work under `sidecar connect`."
            )
        });
    }
    let remedy = match plan.project.services[name].label("ProxyMode") {
        Some(_) => "ProxyMode=http".to_owned(),
        None => plan.fix_advice_wording().how_to_enable_http_mode(name),
    };
    let address = if forwards_client_ip(plan, name) {
        "The client's IP address is the last one in X-Forwarded-For; with TLS and other \
         protocols, it is lost"
            .to_owned()
    } else {
        format!(
            "In tcp mode, the client's IP address is lost; for plain HTTP, {remedy} appends it to \
             X-Forwarded-For"
        )
    };
    Some(format!(
        "{} publishes the ports of {name}, so {name} sees all connections come from a private \
         address of its host. {address}.",
        plan.ingress_name(name)
    ))
}

/// Warns if a service's next container, on this host or another, would lack a variable's value or
/// the image of its current container.
///
/// For a container that plain Compose created, any changed value causes the warning. The old value
/// may have come from a variable in the user's shell, which the deploy does not have.
pub fn lost_env_or_image_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let (service, container) = (
        &plan.project.services[name],
        plan.newest_real_container(name)?,
    );
    let mut lost = Vec::new();
    for (variable, value) in &service.environment {
        let value = unescape_dollars(value.as_str().unwrap_or_default());
        let is_changed = container
            .variables
            .get(variable)
            .is_some_and(|old| *old != sys::fnv1a(value.bytes()));
        if is_changed && (value.is_empty() || container.is_unmanaged()) {
            let kind = if value.is_empty() {
                "an empty"
            } else {
                "a different"
            };
            lost.push(format!("{kind} {variable}"));
        }
    }
    if let Some((old, new)) = container.image.as_ref().zip(service.image.as_ref())
        && container.is_unmanaged()
        && old != new
    {
        lost.push(format!("the image {new} instead of {old}"));
    }
    let what = format!(
        "compared with its current container, {name} gets {}",
        lost.join(", ")
    );
    (!lost.is_empty()).then(|| {
        Problem::warning("variables", what).with_remedy(
            "if the old value came from a shell variable, export it in your shell and list it \
             under `environment` in sidecar.yaml",
        )
    })
}
