//! Renders the Compose override file. Does no I/O.
//!
//! Compose recreates a container when any setting other than `depends_on`, `build` or `profiles`
//! changes. Moving one service to another host must not recreate the rest. So for a local service
//! and the stand-in beside it, only those three settings may depend on which hosts run which
//! services.

pub mod addresses;
pub(crate) mod builds;
pub(crate) mod jobs;
pub(crate) mod override_entry;
pub mod recreation;
pub mod renewal;
pub mod unmanaged;

use discovery::docker::project::{
    SERVICE_LIST_LABEL, SERVICE_NAME_LABEL, STAND_IN_LABEL, STATEFUL_LABEL,
    STATEFUL_LABEL_COPY_VALUE,
};
use net::linux::stand_in::{LISTED_PARTNERS_MAX, PARTNER_PREFIX, format_port};
use serde_json::json;

use self::{
    addresses::StandInAddresses,
    override_entry::OverrideEntry,
    recreation::is_recreated_by_sidecar,
    renewal::{has_outdated_image, stand_in_grace_period, stand_in_image},
};
use crate::{
    daemon::image,
    plan::{
        PersistedStandInSettings, Plan,
        links::{external_links, link_aliases, links_to_remote_stand_in},
    },
    project::{
        Project,
        targets::{PROJECT_NAME_PLACEHOLDER, split_link},
    },
    stand_in::{
        HEALTHCHECK_RETRIES, HEALTHCHECK_SUBCOMMAND, PROXY_SOCKET_DIRECTORY,
        SKIPPED_JOB_SUBCOMMAND, STAND_IN_SUBCOMMAND,
    },
};

/// Number of words in a stand-in's entry point before its list of ports. These words are the
/// binary, the subcommand and the service name.
const ARGS_BEFORE_PORTS: usize = 3;

/// Renders the override file. `directory` is the host path of the directory with the proxy's
/// socket.
pub fn render_override_file(plan: &Plan<'_>, directory: &str) -> String {
    let mut text = plan.placement.override_file_header() + "services:\n";
    let addresses = StandInAddresses::assign(plan);
    let base = |name| base_stand_in_entry(plan, name, directory);
    for (name, service) in &plan.project.services {
        if plan.runs_here(name) {
            let mut settings = local_service_entry(plan, name);
            if plan.is_job_needing_lock(name) {
                let lock = jobs::add_lock_dependency(
                    plan,
                    name,
                    &mut settings,
                    base(name),
                    cluster_service_name,
                );
                text += &lock.to_yaml(&plan.job_lock_helper_name(name), "");
            }
            text += &settings.to_yaml(name, "");
            if plan.starts_despite_profile(name) && !service.profiles.is_empty() {
                text += "    profiles: !reset []\n";
            }
            if plan.has_ingress(name) {
                text += "    ports: !reset []\n";
            }
        } else {
            let settings = match plan.placement.stand_ins.get(name) {
                Some(placement) => addresses.add_addresses_to_entry(
                    name,
                    remote_stand_in_entry(base(name), plan, name, placement),
                ),
                None if plan.is_job_skipped_on_guest(name) => {
                    skipped_job_entry(base(name), plan, name)
                }
                None => wrong_host_error_entry(base(name), plan, name).scaled_to_zero(),
            };
            text += &settings.to_yaml(name, " !override");
            if plan.cluster.has_locks && plan.project.is_job(name) {
                text += &base(name)
                    .scaled_to_zero()
                    .to_yaml(&plan.job_lock_helper_name(name), "");
            }
        }
        if plan.placement.doubled.contains(name) {
            let added = plan.extra_stand_in_name(name);
            let settings = match plan.adjacent_stand_ins.contains(name.as_str()) {
                true => addresses
                    .add_addresses_to_entry(&added, extra_stand_in_entry(base(name), plan, name)),
                false => base(name).scaled_to_zero(),
            };
            text += &settings.to_yaml(&added, "");
        }
        let added = plan.ingress_name(name);
        if plan.has_ingress(name) {
            let settings =
                addresses.add_addresses_to_entry(&added, ingress_entry(base(name), plan, name));
            text += &settings.to_yaml(&added, "");
        } else if plan.has_ingress_container(name) {
            text += &base(name).scaled_to_zero().to_yaml(&added, "");
        }
    }
    for (name, settings) in builds::builder_entries(plan) {
        text += &settings.to_yaml(&name, "");
    }
    text
}

fn cluster_service_name(project: &Project, name: &str) -> String {
    format!(
        "{}/{name}",
        project.services[name]
            .project_name_override()
            .unwrap_or(PROJECT_NAME_PLACEHOLDER)
    )
}

/// Returns the override settings for a service that runs on this host.
fn local_service_entry<'a>(plan: &Plan<'a>, name: &'a str) -> OverrideEntry {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let guesses = &plan.placement.guesses[name];
    let announced = match plan.container_kept_by_plan(name) {
        Some(container) => container.announced.clone(),
        None => plan.placement.announced.iter().cloned().collect(),
    };
    let mut settings = OverrideEntry {
        labels: service.added_labels.clone(),
        external_links: external_links(plan, name),
        expose: guesses.ports.clone(),
        build: Some(builds::build_overrides(plan, name)),
        ..OverrideEntry::default()
    };
    settings.set_label(SERVICE_NAME_LABEL, &cluster_service_name(project, name));
    settings.set_label(SERVICE_LIST_LABEL, &announced.join(","));
    if plan.placement.copies.contains(name) {
        settings.set_label(STATEFUL_LABEL, STATEFUL_LABEL_COPY_VALUE);
    } else if service.label(STATEFUL_LABEL).is_none() && service.first_data_mount().is_some() {
        settings.set_label(STATEFUL_LABEL, "true");
    }
    if plan.placement.http.contains(name) && service.label("ProxyMode").is_none() {
        settings.set_label("ProxyMode", "http");
    }
    if project.is_job(name) || plan.cluster.is_guest {
        settings.set_label("SidecarDiscover", "false");
    } else if guesses.is_worker {
        settings.set_label("HealthCheck", "AlwaysSuccessful");
    }
    if plan.tools.contains(name) {
        // A tool (a service for `docker compose run`) has no stand-in, so it gets the network
        // aliases that other services link to.
        for network in service.networks.keys() {
            settings.set_aliases(network, link_aliases(plan, name, network));
        }
    }
    delegate_ports_to_ingress(&mut settings, plan, name);
    // Start the stand-ins first, so that their names resolve immediately, even if this service is
    // started alone.
    for callee in project
        .callees(name)
        .chain([name])
        .filter(|callee| plan.is_in_running_project(callee))
    {
        if plan.adjacent_stand_ins.contains(callee) {
            settings.start_after(&plan.extra_stand_in_name(callee));
        }
        if plan.placement.stand_ins.contains_key(callee) && !service.depends_on.contains_key(callee)
        {
            settings.start_after(callee);
        }
    }
    // Compose restarts a container whenever a service in its `links` restarts. Only a new version
    // of the linked service should cause that, as on a single host. So turn the restart off if the
    // service merely moves: calls go through a stand-in that keeps running.
    for (callee, _) in service.links.iter().map(|link| split_link(link)) {
        if let Some(dependency) = service.depends_on.get(callee)
            && plan.adjacent_stand_ins.contains(callee)
            && (!plan.runs_here(callee) || is_recreated_by_sidecar(plan, callee))
        {
            let mut copy = dependency.whole.clone();
            copy["restart"] = json!(false);
            settings.depends_on.insert(callee.to_owned(), copy);
        }
    }
    // If another service has the same `container_name`, make Compose remove that service's
    // container before it creates this one.
    for other in project.container_name_conflicts(name) {
        if !plan.runs_here(other)
            && (plan.is_in_running_project(other) || plan.hostname_successor(other).is_some())
        {
            settings.start_after(other);
        }
    }
    settings
}

fn delegate_ports_to_ingress(settings: &mut OverrideEntry, plan: &Plan<'_>, name: &str) {
    let service = &plan.project.services[name];
    if plan.has_ingress(name) {
        for port in service.published_ports().map(format_port) {
            if !service.expose.contains(&port) && !settings.expose.contains(&port) {
                settings.expose.push(port);
            }
        }
    }
    // Depend on the ingress (the stand-in that publishes the service's ports), so that `up SERVICE`
    // starts it too, and `stop` stops it after the last response. A published port can move between
    // the service and the ingress in either direction, because `up` removes all outdated containers
    // before it starts any.
    if plan.has_ingress(name) || plan.has_ingress_container(name) {
        settings.start_after(&plan.ingress_name(name));
    }
}

/// Settings that all stand-ins have.
fn base_stand_in_entry(plan: &Plan<'_>, name: &str, directory: &str) -> OverrideEntry {
    let project = plan.project;
    let service = cluster_service_name(project, name);
    let mut entrypoint = vec![
        image::BINARY_PATH_IN_IMAGE.to_owned(),
        STAND_IN_SUBCOMMAND.to_owned(),
        service.clone(),
    ];
    entrypoint.extend(
        project
            .declared_and_implied_ports(name)
            .into_iter()
            .map(format_port),
    );
    let mut settings = OverrideEntry {
        image: Some(image::STAND_IN_IMAGE.to_owned()),
        pull_policy: Some("never"),
        entrypoint,
        restart: Some("unless-stopped"),
        cap_drop: &["ALL"],
        sysctls: json!({ "net.ipv4.ip_unprivileged_port_start": "0" }),
        // Turn off SELinux labelling, which would block access to the proxy's socket. Also turn off
        // user namespace remapping, because the proxy does not trust remapped users.
        security_opt: &["label=disable"],
        userns_mode: Some("host"),
        volumes: json!([{
            "type": "bind",
            "source": directory.replace('$', "$$"),
            "target": format!("/{PROXY_SOCKET_DIRECTORY}"),
            "read_only": true,
            "bind": { "create_host_path": true },
        }]),
        ..OverrideEntry::default()
    };
    settings.set_label(STAND_IN_LABEL, &service);
    settings.set_label("SidecarDiscover", "false");
    settings
}

/// Sets the image and the stop grace period of the stand-in `name`.
fn set_image_and_grace_period(settings: &mut OverrideEntry, plan: &Plan<'_>, name: &str) {
    settings.image = Some(stand_in_image(plan, name).to_owned());
    let period = stand_in_grace_period(plan, name);
    settings.stop_grace_period = period.map(|period| format!("{}s", period.as_secs()));
}

/// Settings for a stand-in that replaces a remote service, for all containers and reverse proxies
/// on this host.
fn remote_stand_in_entry(
    mut settings: OverrideEntry,
    plan: &Plan<'_>,
    name: &str,
    persisted: &PersistedStandInSettings,
) -> OverrideEntry {
    let (project, service) = (plan.project, &plan.project.services[name]);
    set_image_and_grace_period(&mut settings, plan, name);
    let args = &mut settings.entrypoint;
    match plan.container_kept_by_plan(name) {
        Some(container) => {
            let kept = container.entrypoint.iter();
            args.extend(
                kept.filter(|word| word.starts_with(PARTNER_PREFIX))
                    .cloned(),
            );
        }
        None => args.extend(partner_args(project, name)),
    }
    for (label, value) in &service.labels {
        settings
            .labels
            .entry(label)
            .or_insert_with(|| value.clone());
    }
    settings.environment = service.nginx_proxy_variables();
    // If several services use this `container_name`, give it to the stand-in as a network alias
    // instead. Only one container can have a given name, but several can share an alias.
    let shared_name = project
        .container_name_conflicts(name)
        .next()
        .and(service.container_name.as_deref());
    if shared_name.is_none() {
        settings.container_name.clone_from(&service.container_name);
    }
    settings.hostname.clone_from(&service.hostname);
    let ports = project
        .declared_and_implied_ports(name)
        .into_iter()
        .map(format_port);
    settings.expose = ports.chain(persisted.image_ports.iter().cloned()).collect();
    for (network, attachment) in &service.networks {
        // Copy the service's network settings only in a network that is private to this host. In
        // any other network, the service itself may be using its fixed address.
        if project.is_private_network(network) {
            settings
                .networks
                .insert(network.clone(), attachment.whole.clone());
        }
        let mut names = Vec::from_iter(attachment.aliases().chain(shared_name).map(str::to_owned));
        if links_to_remote_stand_in(plan, name) {
            names.extend(link_aliases(plan, name, network));
        }
        settings.set_aliases(network, names);
    }
    if plan.adjacent_stand_ins.contains(name) {
        settings.start_after(&plan.extra_stand_in_name(name));
    }
    if service.networks.is_empty() {
        settings.network_mode = Some("none");
    }
    if !persisted.is_active {
        settings.profiles.clone_from(&service.profiles);
    }
    if persisted.has_check {
        // An older stand-in binary reports each failure only once. With such a binary, a single
        // failed check must therefore mark the container as unhealthy.
        let retries = if has_outdated_image(plan, name) {
            1
        } else {
            HEALTHCHECK_RETRIES
        };
        // The timeout is practically infinite, because each health check blocks until the service's
        // state changes; see `stand_in::health`.
        settings.healthcheck = json!({ "test": ["CMD", image::BINARY_PATH_IN_IMAGE, HEALTHCHECK_SUBCOMMAND], "interval": "100ms", "timeout": "87600h", "retries": retries });
    }
    settings
}

/// Settings for the extra stand-in that runs in addition to a service's own container. Only
/// containers with a link to this stand-in use it.
fn extra_stand_in_entry(mut settings: OverrideEntry, plan: &Plan<'_>, name: &str) -> OverrideEntry {
    let service = &plan.project.services[name];
    for network in service.networks.keys() {
        settings.set_aliases(network, link_aliases(plan, name, network));
    }
    set_image_and_grace_period(&mut settings, plan, &plan.extra_stand_in_name(name));
    let args = &mut settings.entrypoint;
    let retained = plan.container_kept_by_plan(&plan.extra_stand_in_name(name));
    match retained.filter(|container| !container.entrypoint.is_empty()) {
        // Keep the existing container's arguments, so that Compose does not recreate it. An
        // outdated list of ports does no harm, because the stand-in opens more ports when the proxy
        // asks for them. Neither does a missing `partner` argument for a new service with the same
        // hostname, because the new service's stand-in names this service instead.
        Some(kept) => {
            args.truncate(ARGS_BEFORE_PORTS);
            args.extend(kept.entrypoint.iter().skip(ARGS_BEFORE_PORTS).cloned());
        }
        None => args.extend(partner_args(plan.project, name)),
    }
    if !plan.is_in_running_project(name) {
        settings.profiles.clone_from(&service.profiles);
    }
    settings.hide_from_traefik();
    settings
}

/// Returns the override settings for an ingress: the stand-in that publishes a local service's
/// ports. The settings depend only on the service's ports and networks.
fn ingress_entry(mut settings: OverrideEntry, plan: &Plan<'_>, name: &str) -> OverrideEntry {
    let service = &plan.project.services[name];
    set_image_and_grace_period(&mut settings, plan, &plan.ingress_name(name));
    settings.entrypoint.truncate(ARGS_BEFORE_PORTS);
    settings
        .entrypoint
        .extend(service.published_ports().map(format_port));
    settings.ports = service
        .ports
        .iter()
        .map(|port| port.whole.clone())
        .collect();
    for (network, attachment) in &service.networks {
        // These keys decide in which network Docker publishes the ports.
        let mut kept = attachment.whole.as_object().cloned().unwrap_or_default();
        kept.retain(|key, _| key == "priority" || key == "gw_priority");
        settings.networks.insert(network.clone(), kept.into());
    }
    settings.hide_from_traefik();
    settings
}

/// Returns the stand-in's arguments that list its *partners*: the services that share one of its
/// hostnames.
fn partner_args(project: &Project, name: &str) -> Vec<String> {
    let names = project.host_names(name);
    let partners = project
        .callees(name)
        .filter(|other| !project.host_names(other).is_disjoint(&names));
    partners
        .take(LISTED_PARTNERS_MAX)
        .map(|other| format!("{PARTNER_PREFIX}{}", cluster_service_name(project, other)))
        .collect()
}

/// Settings for a container that replaces a skipped job and exits successfully at once.
fn skipped_job_entry(mut settings: OverrideEntry, plan: &Plan<'_>, job: &str) -> OverrideEntry {
    settings.image = Some(stand_in_image(plan, job).to_owned());
    settings.network_mode = Some("none");
    settings.entrypoint = [image::BINARY_PATH_IN_IMAGE, SKIPPED_JOB_SUBCOMMAND, job]
        .map(str::to_owned)
        .into();
    settings.restart = Some("no");
    settings
}

/// Settings for a container that makes `docker compose run` fail at once, with a message that names
/// the right host. The stand-in binary fails in that way if it gets an argument that is not a port,
/// even in version 0.4.0.
fn wrong_host_error_entry(
    mut settings: OverrideEntry,
    plan: &Plan<'_>,
    name: &str,
) -> OverrideEntry {
    let hint = plan.describe_host_to_use(name).replace('$', "$$");
    settings.entrypoint = [
        image::BINARY_PATH_IN_IMAGE,
        STAND_IN_SUBCOMMAND,
        &hint,
        "run",
    ]
    .map(str::to_owned)
    .into();
    settings.restart = Some("no");
    settings
}
