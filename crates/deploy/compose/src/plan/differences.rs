//! Notes on how running on several hosts differs from running on one, as far as the Compose file
//! shows. Does no I/O.
//!
//! These notes never block a deploy.

use std::collections::BTreeSet;

use catalog::Protocol;
use sys::text::format_list;

use crate::{
    plan::Plan,
    project::{ComposeService, is_hostname_char},
};

const FTP_PORT: u16 = 21;
/// Substrings of flags and variables that list a cluster's members.
const PEER_LIST_KEYWORDS: [&str; 11] = [
    "cluster", "join", "master", "node", "peer", "quorum", "replica", "routes", "seed", "sentinel",
    "slave",
];
/// Substrings of variable names that list the proxies whose `X-Forwarded-For` an application
/// trusts.
const TRUSTED_PROXY_KEYWORDS: [[&str; 2]; 6] = [
    ["TRUST", "PROX"],
    ["KNOWN", "PROX"],
    ["INTERNAL", "PROX"],
    ["FORWARDED", "ALLOW"],
    ["REAL_IP", "FROM"],
    ["PROXY", "WHITELIST"],
];
/// Advice on how to bypass stand-ins.
const BYPASS_STAND_IN_ADVICE: &str =
    "run it on the same host as its clients, with the label SidecarDirect=true";

pub fn multi_host_caveats(plan: &Plan<'_>) -> Vec<String> {
    let mut notes = Vec::from_iter(ip_allow_list_note(plan));
    notes.extend(clustered_service_note(plan));
    for name in plan
        .service_names()
        .filter(|name| plan.is_in_running_project(name))
    {
        notes.extend(passive_ftp_note(plan, name));
        notes.extend(host_network_note(plan, name));
    }
    notes
}

/// Warns if an application is configured to trust its reverse proxy by hostname. The application
/// compares the address of that hostname with each client's address, and they do not match behind a
/// stand-in.
pub fn trusted_proxy_hostname_note(plan: &Plan<'_>, name: &str) -> Option<String> {
    let project = plan.project;
    for (variable, value) in &project.services[name].environment {
        let upper_case = variable.to_uppercase();
        let is_trust_list = TRUSTED_PROXY_KEYWORDS
            .iter()
            .any(|words| words.iter().all(|word| upper_case.contains(word)));
        if !is_trust_list {
            continue;
        }
        let value = value.as_str().unwrap_or_default();
        let words = Vec::from_iter(value.split(|char| !is_hostname_char(char)));
        for proxy in project.callees(name) {
            let is_trusted = project
                .host_names(proxy)
                .iter()
                .any(|host| words.contains(host));
            if is_trusted && !(plan.is_called_directly(name) && plan.is_called_directly(proxy)) {
                return Some(format!(
                    "{name} trusts {proxy} by name in {variable}, but connections through sidecar \
                     come from another address, so {name} will not see the visitors' addresses. \
                     Run both on one host, and {}.",
                    plan.fix_advice_wording().how_to_call_directly()
                ));
            }
        }
    }
    None
}

/// Warns that IP allow lists see a stand-in's address instead of the caller's. Such a list can be
/// in any config file, so this warns whenever callers have static addresses.
fn ip_allow_list_note(plan: &Plan<'_>) -> Option<String> {
    let project = plan.project;
    let mut callers = Vec::new();
    for (name, service) in &project.services {
        let is_served_here =
            |callee| plan.local.contains(callee) && !plan.is_called_directly(callee);
        if plan.is_in_running_project(name)
            && service
                .networks
                .values()
                .any(|network| network.has_fixed_address())
            && project.callees(name).any(is_served_here)
        {
            callers.push(name);
        }
    }
    (!callers.is_empty()).then(|| {
        format!(
            "Connections through sidecar come from the network's gateway, not from the fixed \
             address of {}. If a service has an IP allow list, add the gateway, or {BYPASS_STAND_IN_ADVICE}.",
            format_list(callers)
        )
    })
}

/// Warns about services that form their own cluster, such as database replicas. The members of such
/// a cluster may identify each other by the source address of a connection, and a stand-in changes
/// that address. Services with locally built images are skipped, because they run the user's own
/// code.
fn clustered_service_note(plan: &Plan<'_>) -> Option<String> {
    let project = plan.project;
    let mut members = BTreeSet::new();
    for (name, service) in &project.services {
        if service.image.is_none()
            || service.build.is_some()
            || project.is_job(name)
            || !plan.is_in_running_project(name)
        {
            continue;
        }
        for callee in project.callees(name) {
            if project.services[callee].image == service.image
                && is_behind_stand_in(plan, callee)
                && project
                    .host_names(callee)
                    .iter()
                    .any(|host| lists_as_cluster_peer(service, host))
            {
                members.extend([name.as_str(), callee]);
            }
        }
    }
    members
        .iter()
        .any(|name| plan.local.contains(name))
        .then(|| {
            format!(
                "{} have the same image and refer to each other. If they exchange peer IP \
                 addresses, as NATS and Redis Sentinel do, run them on one host with the label \
                 SidecarDirect=true.",
                format_list(members)
            )
        })
}

/// Whether a service names `host` in a clustering setting. Other mentions do not count, because a
/// worker often refers to the server whose image it shares without being its peer.
fn lists_as_cluster_peer(service: &ComposeService, host: &str) -> bool {
    let variables = service
        .environment
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    variables
        .chain([service.command.to_string()])
        .any(|setting| {
            let context = setting.replace(host, "").to_lowercase();
            setting
                .split(|char| !is_hostname_char(char))
                .any(|word| word == host)
                && PEER_LIST_KEYWORDS.iter().any(|word| context.contains(word))
        })
}

fn is_behind_stand_in(plan: &Plan<'_>, name: &str) -> bool {
    let has_stand_in =
        plan.adjacent_stand_ins.contains(name) || plan.placement.stand_ins.contains_key(name);
    has_stand_in && !plan.is_called_directly(name)
}

fn passive_ftp_note(plan: &Plan<'_>, name: &str) -> Option<String> {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let mut variables = service.environment.keys();
    let is_ftp = project
        .declared_and_implied_ports(name)
        .contains(&(Protocol::Tcp, FTP_PORT))
        || variables.any(|variable| variable.contains("PASV"));
    (is_ftp && is_behind_stand_in(plan, name)).then(|| {
        format!(
            "{name} looks like an FTP server, and passive transfers fail through sidecar's proxy. \
             If the project's services use it, {BYPASS_STAND_IN_ADVICE}."
        )
    })
}

fn host_network_note(plan: &Plan<'_>, name: &str) -> Option<String> {
    if plan.project.services[name].network_mode != "host" {
        return None;
    }
    if plan.local.contains(name) {
        return Some(format!(
            "{name} uses the network of the host, so it cannot reach services on other hosts, \
             either by name or on localhost."
        ));
    }
    (!plan.local.is_empty()).then(|| {
        format!(
            "{name} uses the network of another host, so containers on {} cannot reach it through \
             localhost or host.docker.internal.",
            plan.cluster.hostname
        )
    })
}
