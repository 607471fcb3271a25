//! Checks of the resources that an agent needs on this host: ports, addresses, privileges, files, programs. Resources
//! that a running agent uses without errors are not tested again, as this process may have fewer privileges.

use std::{
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
    path::Path,
    time::Duration,
};

use super::Running;
use crate::{
    agent::advertise_address,
    client::{documents::Driven, kernel},
    config::Config,
};
use keys::key_file::GossipKeys;
use net::{
    bind_address,
    port_trouble::{self, BindProblem},
};
use problem::Finding;

/// Variables of the agent, as the package and its unit name it.
const SETTINGS_FILE: &str = "/etc/default/sidecar";
/// Timeout for a program to print its version.
const PROGRAM_WITHIN: Duration = Duration::from_secs(5);

pub(super) async fn look(config: &Config, running: Option<&Running>) -> Vec<Finding> {
    let mut findings = vec![gossip_port(config.gossip_bind, running.is_some())];
    if running.is_none() {
        findings.push(api_port(config.http_bind));
    }
    let cluster = running.and_then(|it| it.local.cluster.as_ref());
    if cluster.is_none_or(|it| it.advertised.is_none()) {
        findings.push(advertised(config));
    }
    findings.push(bind_ip(config, running));
    if let Some(driven) = running.and_then(|running| running.local.kernel.as_ref()) {
        findings.extend(kernel::problem(driven).or_else(|| in_use("kernel", "BPF", Some(driven))));
    } else if config.proxy.name == "kernel" {
        #[cfg(target_os = "linux")]
        findings.push(bpf(config));
    }
    if config.proxy.name == "haproxy" {
        let driven = running.and_then(|it| it.local.haproxy.as_ref());
        findings.push(match in_use("haproxy", "HAProxy", driven) {
            Some(finding) => finding,
            None => program("haproxy", &config.haproxy.binary).await,
        });
    }
    if let GossipKeys::File(path) = &config.gossip_security.keys {
        findings.push(key_file(path, running.is_some()).await);
    }
    findings.extend(settings_file(Path::new(SETTINGS_FILE)));
    findings
}

/// Reports a data plane that the agent drives without errors.
fn in_use(step: &'static str, name: &str, driven: Option<&Driven>) -> Option<Finding> {
    let driven = driven.filter(|it| it.trouble.is_none())?;
    let what = format!("the agent uses {name} ({})", driven.state);
    Some(Finding::ok(step, what))
}

fn gossip_port(address: SocketAddr, running: bool) -> Finding {
    let tried = UdpSocket::bind(address).and_then(|_| TcpListener::bind(address));
    let what = format!("gossip port {address}");
    match tried {
        Ok(_) if running => Finding::warning("gossip", format!("{what} is free"))
            .because("the running agent uses another port or runs in a container")
            .fix("run doctor in its container: docker exec sidecar sidecar doctor"),
        Ok(_) => Finding::ok("gossip", format!("{what} is free")),
        Err(error) if running && error.kind() == io::ErrorKind::AddrInUse => {
            Finding::ok("gossip", format!("{what} is held by the running agent"))
        }
        Err(error) => unusable("gossip", &port_trouble::GOSSIP.trouble(address, &error)),
    }
}

fn api_port(address: SocketAddr) -> Finding {
    let what = format!("API port {address}");
    match TcpListener::bind(address) {
        Ok(_) => Finding::ok("api", format!("{what} is free")),
        Err(error) => unusable("api", &port_trouble::API.trouble(address, &error)),
    }
}

pub(super) fn unusable(step: &'static str, trouble: &BindProblem) -> Finding {
    Finding::failed(step, &*trouble.what)
        .because(&*trouble.cause)
        .fix(&*trouble.remedy)
}

fn advertised(config: &Config) -> Finding {
    match advertise_address(config) {
        Ok(ip) if !bind_address::is_present(ip) => Finding::warning(
            "address",
            format!("this host advertises {ip}, which is not on any interface"),
        )
        .because("this works only behind address translation (NAT)")
        .fix("without NAT, set SIDECAR_ADVERTISE_IP to an address that `ip address` shows"),
        Ok(ip) => Finding::ok("address", format!("other hosts reach this one at {ip}")),
        Err(_) => Finding::failed("address", "this host has no address to advertise")
            .because("no network interface has an address that other hosts can reach")
            .fix("set SIDECAR_ADVERTISE_IP to the address at which other hosts reach this one"),
    }
}

/// Reports whether the bind address of services exists or can be added.
fn bind_ip(config: &Config, running: Option<&Running>) -> Finding {
    if config.proxy.name == "none" {
        return Finding::ok("bind-ip", "no data plane, so no bind address is needed");
    }
    let wanted = config.bind_ip;
    let command = bind_address::command_to_add(wanted);
    let serves = running.and_then(|it| it.overview.proxy.bind_ip.as_ref());
    let serves = serves.and_then(|it| it.parse::<std::net::IpAddr>().ok());
    if let Some(serves) = serves.filter(|it| *it != wanted) {
        let what = format!("services are served at {serves}, not at {wanted}");
        return Finding::failed("bind-ip", what)
            .because("the agent could not add the address when it started")
            .fix(format!("sudo {command}, then restart the agent"));
    }
    if bind_address::is_present(wanted) {
        return Finding::ok("bind-ip", format!("{wanted} is on an interface"));
    }
    if running.is_some() {
        let what = format!("{wanted} is not on any interface, so services are unreachable");
        return Finding::failed("bind-ip", what)
            .because("it was removed after the agent had started")
            .fix(format!("sudo {command}"));
    }
    let what = format!("{wanted} is not on any interface");
    match bind_address::may_add() {
        Ok(()) => Finding::ok(
            "bind-ip",
            format!("{what} yet; an agent started by this user adds it"),
        ),
        Err(reason) => Finding::failed("bind-ip", format!("{what}, and this user cannot add it"))
            .because(reason)
            .fix(format!("sudo {command}, or give the agent CAP_NET_ADMIN")),
    }
}

#[cfg(target_os = "linux")]
fn bpf(config: &Config) -> Finding {
    let settings = proxy::kernel::Settings {
        bind: config.bind_ip,
        gossip_port: config.gossip_bind.port(),
        reserved_ports: Vec::new(),
        control_group: config.control_group.clone(),
    };
    match proxy::kernel::check_requirements(&settings) {
        Ok(()) => Finding::ok("kernel", "the kernel loads the BPF programs"),
        Err(error) => kernel::unusable(&error.to_string(), error.remedy()),
    }
}

/// Reports whether an external proxy is installed, by running it.
async fn program(step: &'static str, name: &str) -> Finding {
    let started = tokio::process::Command::new(name)
        .arg("-v")
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true)
        .output();
    let what = format!("cannot start {name}");
    match tokio::time::timeout(PROGRAM_WITHIN, started).await {
        Ok(Ok(output)) if output.status.success() => {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let first = text.lines().next().unwrap_or_default().to_owned();
            Finding::ok(step, format!("{name}: {first}"))
        }
        Ok(Ok(output)) => Finding::failed(step, format!("{name} -v fails"))
            .because(output.status.to_string())
            .fix("set SIDECAR_HAPROXY_BINARY to a HAProxy"),
        Ok(Err(error)) => Finding::failed(step, what)
            .because(error.to_string())
            .fix("apt-get install haproxy, or set SIDECAR_HAPROXY_BINARY"),
        Err(_) => Finding::failed(step, what).because("it did not respond within 5 s"),
    }
}

/// Reports whether the gossip key file is valid, and unreadable for other users.
async fn key_file(path: &Path, running: bool) -> Finding {
    let shown = path.display();
    if running && std::fs::File::open(path).is_err() {
        let what = format!("the agent has read {shown}; this user has no permission to read it");
        return Finding::ok("keys", what);
    }
    if let Err(error) = keys::key_file::load_file(path).await {
        return Finding::failed("keys", "cannot read the gossip keys")
            .because(error.to_string())
            .fix(format!(
                "copy the file from another host of the cluster; for a new cluster: \
                 (umask 077; sidecar keygen > {shown})"
            ));
    }
    let others = others_may(path, 0o007).filter(|_| !path.starts_with("/run/secrets"));
    match others {
        Some(mode) => Finding::failed("keys", format!("other users can access {shown}"))
            .because(format!("its mode is {mode:03o}"))
            .fix(format!("chmod 600 {shown}")),
        None => Finding::ok("keys", format!("the gossip keys in {shown} are valid")),
    }
}

/// Reports a file of settings, which may hold the join line, if its mode is not that of the package.
pub(super) fn settings_file(path: &Path) -> Option<Finding> {
    let (mode, shown) = (others_may(path, !0o600)?, path.display());
    let finding = Finding::warning("settings-file", format!("the mode of {shown} is not 600"));
    let finding = finding.because(format!("it is {mode:03o}, and the file may hold secrets"));
    Some(finding.fix(format!("sudo chmod 600 {shown}")))
}

/// Returns the mode of a file if it has one of these permissions.
fn others_may(path: &Path, permissions: u32) -> Option<u32> {
    use std::os::unix::fs::PermissionsExt as _;
    let mode = std::fs::metadata(path).ok()?.permissions().mode() & 0o777;
    (mode & permissions != 0).then_some(mode)
}
