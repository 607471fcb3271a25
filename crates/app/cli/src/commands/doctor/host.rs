//! Checks that this host has the ports, addresses, privileges and binaries that an agent needs.
//! Used when no agent is running.

use std::{io, net::SocketAddr, time::Duration};

use config::{Config, advertise::advertise_address};
use drivers::kinds::DataPlaneKind;
use net::{agent_port::AgentListenerKind, bind_address};
use problem::{DiagnosticStep, Problem};
use sys::subprocess::program_output::{output_with_timeout, piped_command};

pub(super) const NO_DATA_PLANE_TEXT: &str = "no data plane, so no bind address is needed";
/// Timeout for a program to print its version.
const VERSION_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn check_host_requirements(config: &Config) -> Vec<DiagnosticStep> {
    let mut findings = vec![
        check_port_is_free(AgentListenerKind::Gossip, config.gossip_bind, config),
        check_port_is_free(AgentListenerKind::Api, config.http_bind, config),
        check_advertised_address(config).unwrap_or_else(DiagnosticStep::from),
        check_bind_ip(config),
    ];
    findings.extend(
        (config.dns.bind)
            .map(|address| check_port_is_free(AgentListenerKind::Dns, address, config)),
    );
    match config.proxy {
        #[cfg(target_os = "linux")]
        DataPlaneKind::Kernel => findings.push(check_bpf_support(config)),
        DataPlaneKind::Haproxy => {
            findings.push(check_haproxy_installed(&config.haproxy.binary).await);
        }
        _ => {}
    }
    findings
}

fn check_port_is_free(
    port: AgentListenerKind,
    address: SocketAddr,
    config: &Config,
) -> DiagnosticStep {
    let [step, name, ..] = port.names_for_error_messages();
    let state = match port.try_bind(address) {
        Ok(()) => "is free",
        // Binding failed only because the host does not have the bind address yet, so the port
        // counts as available. The `bind-ip` check reports the missing address, which an agent may
        // add itself.
        Err(error)
            if error.kind() == io::ErrorKind::AddrNotAvailable
                && address.ip() == config.bind_ip =>
        {
            "becomes available once the agent adds the bind address"
        }
        #[cfg(target_os = "linux")]
        Err(_)
            if port == AgentListenerKind::Gossip
                && drivers::worker::is_bound_by_worker(address) =>
        {
            "is held open by sidecar's proxy until the agent starts again"
        }
        Err(error) => return port.bind_failure_problem(address, &error).into(),
    };
    DiagnosticStep::ok(step, format!("{name} port {address} {state}"))
}

fn check_advertised_address(config: &Config) -> Result<DiagnosticStep, Problem> {
    let ip = advertise_address(config)?;
    if bind_address::host_has_address(ip) {
        return Ok(DiagnosticStep::ok(
            "address",
            format!("other hosts reach this one at {ip}"),
        ));
    }
    let what = format!("this host advertises {ip}, which is not on any interface");
    Err(Problem::warning("address", what)
        .with_cause("this works only behind address translation (NAT)")
        .with_remedy("without NAT, let the agent choose its address")
        .with_command("SIDECAR_ADVERTISE_IP="))
}

/// Reports whether the bind address of services exists or can be added.
fn check_bind_ip(config: &Config) -> DiagnosticStep {
    let wanted = config.bind_ip;
    if config.proxy != DataPlaneKind::None
        && let Some(problem) = bind_address::gateway_problem(wanted)
    {
        return problem.into();
    }
    let what = match bind_address::check_can_add_address() {
        _ if config.proxy == DataPlaneKind::None => NO_DATA_PLANE_TEXT.to_owned(),
        _ if bind_address::host_has_address(wanted) => format!("{wanted} is on an interface"),
        Ok(()) => {
            format!("{wanted} is not on any interface yet; an agent started by this user adds it")
        }
        Err(reason) => match config.fallback_loopback_bind_ip(wanted) {
            Some(used) => {
                format!("an agent started by this user cannot add {wanted}, so it serves on {used}")
            }
            None => return bind_address::cannot_add_problem(wanted, &reason).into(),
        },
    };
    DiagnosticStep::ok("bind-ip", what)
}

#[cfg(target_os = "linux")]
fn check_bpf_support(config: &Config) -> DiagnosticStep {
    let settings = drivers::kernel::KernelPlaneSettings {
        bind: config.bind_ip,
        gossip_port: config.gossip_bind.port(),
        reserved_ports: Vec::new(),
        control_group: config.control_group.clone(),
    };
    match drivers::kernel::check_can_attach(&settings) {
        Ok(()) => DiagnosticStep::ok("kernel", "the kernel loads the BPF programs"),
        Err(error) => error.problem().into(),
    }
}

/// Reports whether HAProxy is installed, by running it.
async fn check_haproxy_installed(name: &str) -> DiagnosticStep {
    let cause = match output_with_timeout(
        &mut piped_command(&[name, "-v"]),
        &[],
        VERSION_COMMAND_TIMEOUT,
    )
    .await
    {
        Ok(Ok(output)) if output.status.success() => {
            let text = String::from_utf8_lossy(&output.stdout);
            let version = text.lines().next().unwrap_or_default();
            return DiagnosticStep::ok("haproxy", format!("{name}: {version}"));
        }
        Ok(Ok(output)) => output.status.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it did not respond within {VERSION_COMMAND_TIMEOUT:?}"),
    };
    let problem = Problem::failed("haproxy", format!("cannot start {name}")).with_cause(cause);
    drivers::haproxy::with_binary_remedy(problem, name).into()
}
