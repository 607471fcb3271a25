//! The text of the override file. Pure.
//!
//! Compose recreates a container when a setting other than `depends_on` changes. So the settings of a local service follow
//! from the project alone, wherever the others run: it links their names to aliases, which the stand-ins of this host have.

use std::collections::{BTreeMap, BTreeSet};

use discovery::docker::project::{ACCEPTED_COPY, DATA, NAME, SERVICES, STAND_IN};
use net::linux::stand_in::port_text;
use serde_json::{Value, json};

use crate::{
    builds,
    choice::StandInChoice,
    image, jobs,
    plan::Plan,
    project::{Project, aliases},
    stand_in::{CHECK_COMMAND, COMMAND, JOB_COMMAND, PROXY_DIRECTORY},
};

/// Compose fills this in, so that a project under another name is a stranger even with this file.
const PROJECT_VARIABLE: &str = "${COMPOSE_PROJECT_NAME}";

/// `directory` is the host's path of the directory with the proxy's socket.
pub fn render(plan: &Plan<'_>, directory: &str) -> String {
    let mut text = plan.choice.head() + "services:\n";
    let base = |name| stand_in(plan.project, name, directory);
    for (name, service) in &plan.project.services {
        if plan.is_here(name) {
            let mut settings = local(plan, name);
            if plan.takes_lock(name) {
                let lock = jobs::add_lock(plan, name, &mut settings, base(name), cluster_name);
                text += &entry(&plan.lock_of(name), "", &lock);
            }
            text += &entry(name, "", &settings);
            if plan.is_wanted(name) && !service.profiles.is_empty() {
                text += "    profiles: !reset []\n";
            }
        } else {
            let settings = match plan.choice.stand_ins.get(name) {
                Some(choice) => replacement(base(name), plan, name, choice),
                None if plan.is_skipped_job(name) => completed(base(name), name),
                None => absent(base(name)),
            };
            text += &entry(name, " !override", &settings);
            if plan.cluster.has_locks && plan.project.is_job(name) {
                text += &entry(&plan.lock_of(name), "", &absent(base(name)));
            }
        }
        if plan.choice.doubled.contains(name) {
            let settings = match plan.has_caller(name) {
                true => double(base(name), plan.project, name),
                false => absent(base(name)),
            };
            text += &entry(&plan.double_of(name), "", &settings);
        }
    }
    for (name, settings) in builds::builders(plan) {
        text += &entry(&name, "", &settings);
    }
    text
}

/// Writes the settings of a service, without empty ones. JSON is valid YAML.
fn entry(name: &str, tag: &str, settings: &Value) -> String {
    let mut text = format!("  {}:{tag}\n", json!(name));
    for (key, value) in settings.as_object().into_iter().flatten() {
        let value = value.to_string();
        if !["null", "[]", "{}"].contains(&value.as_str()) {
            text += &format!("    {key}: {value}\n");
        }
    }
    text
}

fn cluster_name(project: &Project, name: &str) -> String {
    format!(
        "{}/{name}",
        project.services[name]
            .own_project()
            .unwrap_or(PROJECT_VARIABLE)
    )
}

/// The name of a service's stand-ins in Docker's DNS. Projects may share a network.
fn alias(name: &str) -> String {
    format!("{name}.{PROJECT_VARIABLE}.stand-in")
}

/// Additions to a service that runs here.
fn local(plan: &Plan<'_>, name: &str) -> Value {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let announced = Vec::from_iter(plan.choice.announced.iter().map(String::as_str));
    let mut labels = json!({ NAME: cluster_name(project, name), SERVICES: announced.join(",") });
    if plan.choice.copies.contains(name) {
        labels[DATA] = json!(ACCEPTED_COPY);
    } else if service.label(DATA).is_none() && service.data_mount().is_some() {
        labels[DATA] = json!("true");
    }
    if project.is_job(name) || plan.cluster.is_guest {
        labels["SidecarDiscover"] = json!("false");
    } else if project.is_worker(name) {
        labels["HealthCheck"] = json!("AlwaysSuccessful");
    }
    let mut settings = json!({ "labels": labels, "external_links": links(plan, name) });
    if !service.networks.is_empty() {
        settings["expose"] = project
            .implied_ports(name)
            .into_iter()
            .map(port_text)
            .collect();
    }
    if plan.tools.contains(name) {
        // It has no stand-in, but the others link its name.
        for network in service.networks.keys() {
            settings["networks"][network] = json!({ "aliases": [alias(name)] });
        }
    } else if plan.choice.doubled.contains(name) && plan.has_caller(name) {
        settings["depends_on"][plan.double_of(name)] = json!({ "condition": "service_started" });
    }
    // The names resolve from its first moment, also if it is started alone.
    for callee in project.callees(name) {
        let stand_in = match plan.choice.stand_ins.get(callee) {
            _ if plan.choice.doubled.contains(callee) => plan.double_of(callee),
            Some(choice) if choice.is_active && !service.depends_on.contains_key(callee) => {
                callee.to_owned()
            }
            _ => continue,
        };
        settings["depends_on"][stand_in] = json!({ "condition": "service_started" });
    }
    settings["build"] = builds::additions(plan, name);
    settings
}

/// Links all names by which a service can call others to their stand-ins.
fn links(plan: &Plan<'_>, caller: &str) -> Vec<String> {
    let project = plan.project;
    let mut meanings = BTreeMap::<&str, BTreeSet<&str>>::new();
    let own_links = Vec::from_iter(
        project.services[caller]
            .links
            .iter()
            .filter_map(|link| link.split_once(':')),
    );
    for callee in project.callees(caller).chain([caller]) {
        let linked = own_links
            .iter()
            .filter(|(service, _)| *service == callee)
            .map(|(_, name)| *name);
        for name in project.host_names(callee).into_iter().chain(linked) {
            meanings.entry(name).or_default().insert(callee);
        }
    }
    // A link has one target. Docker resolves a name of several services to all of them.
    meanings.retain(|_, services| services.len() == 1 && !services.contains(caller));
    meanings.retain(|_, services| !services.iter().any(|name| plan.is_called_directly(name)));
    let links = meanings
        .iter()
        .filter_map(|(name, services)| Some(format!("{}:{name}", alias(services.first()?))));
    links.collect()
}

/// Settings that all stand-ins have.
fn stand_in(project: &Project, name: &str, directory: &str) -> Value {
    let service = cluster_name(project, name);
    let mut entrypoint = vec![
        image::PROGRAM.to_owned(),
        COMMAND.to_owned(),
        service.clone(),
    ];
    entrypoint.extend(project.ports(name).into_iter().map(port_text));
    json!({
        "image": image::NAME,
        "pull_policy": "never",
        "entrypoint": entrypoint,
        "restart": "unless-stopped",
        "labels": { STAND_IN: service, "SidecarDiscover": "false" },
        "cap_drop": ["ALL"],
        "sysctls": { "net.ipv4.ip_unprivileged_port_start": "0" },
        // SELinux would keep it from the proxy's socket, and the proxy trusts no remapped user.
        "security_opt": ["label=disable"],
        "userns_mode": "host",
        "volumes": [{
            "type": "bind",
            "source": directory.replace('$', "$$"),
            "target": format!("/{PROXY_DIRECTORY}"),
            "read_only": true,
            "bind": { "create_host_path": true },
        }],
    })
}

/// A stand-in in the place of its service, for all containers and reverse proxies of this host.
fn replacement(mut settings: Value, plan: &Plan<'_>, name: &str, choice: &StandInChoice) -> Value {
    let (project, service) = (plan.project, &plan.project.services[name]);
    // Linked callers stay with the double. Docker resolves a new container's names before its program listens.
    let link_target = (!plan.choice.doubled.contains(name)).then(|| alias(name));
    for (label, value) in &service.labels {
        if settings["labels"][label].is_null() {
            settings["labels"][label] = value.clone();
        }
    }
    settings["environment"] = service.virtual_variables().into();
    settings["container_name"] = json!(service.container_name);
    settings["hostname"] = json!(service.hostname);
    let ports = project.ports(name).into_iter().map(port_text);
    settings["expose"] = ports.chain(choice.image_ports.iter().cloned()).collect();
    for (network, attachment) in &service.networks {
        let own = &mut settings["networks"][network];
        // In any other network, a fixed address may be in use by the service itself.
        if project.is_own_network(network) {
            *own = attachment.clone();
        }
        own["aliases"] = aliases(attachment)
            .map(str::to_owned)
            .chain(link_target.clone())
            .collect();
    }
    if service.networks.is_empty() {
        settings["network_mode"] = json!("none");
    }
    if !choice.is_active {
        settings["profiles"] = json!(service.profiles);
    }
    if choice.has_check {
        // A check lasts until the state changes: see `stand_in::health`.
        settings["healthcheck"] = json!({ "test": ["CMD", image::PROGRAM, CHECK_COMMAND], "interval": "100ms", "timeout": "87600h", "retries": 1 });
    }
    settings
}

/// A stand-in beside its service, for the linked callers alone.
fn double(mut settings: Value, project: &Project, name: &str) -> Value {
    for network in project.services[name].networks.keys() {
        settings["networks"][network] = json!({ "aliases": [alias(name)] });
    }
    // Traefik publishes every container by default.
    settings["labels"]["traefik.enable"] = json!("false");
    settings
}

/// A container that succeeds at once, in the place of a job.
fn completed(mut settings: Value, job: &str) -> Value {
    settings["network_mode"] = json!("none");
    settings["entrypoint"] = json!([image::PROGRAM, JOB_COMMAND, job]);
    settings["restart"] = json!("no");
    settings
}

/// A service without a container here. Unlike a missing entry, it makes Compose remove an earlier one.
fn absent(mut settings: Value) -> Value {
    settings["network_mode"] = json!("none");
    settings["deploy"] = json!({ "replicas": 0 });
    settings
}
