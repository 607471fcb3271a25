//! The address at which clients of this host reach services.
//!
//! On every host, clients reach services at `192.168.168.168:<ServicePort>`. That address is not
//! routed between hosts; containers on a bridge reach it through their own host. If no interface
//! has the address, this module adds it to the loopback interface: by netlink on Linux, and with
//! `ifconfig` on macOS.
//!
//! An agent that stops leaves the address in place, as it cannot know which other programs use it
//! (another agent, HAProxy or Envoy on this host, established connections).
//!
//! The address of a gateway is never added. The host would lose its routes, and would answer its
//! neighbours' ARP requests in place of their router. On Linux, the address is also taken off the
//! loopback interface for as long as a gateway has it: routes can arrive after the agent's start.

#[cfg(any(test, not(target_os = "linux")))]
mod ifconfig;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use problem::{Problem, ProblemReporter};
use sys::platform::Platform;
use tracing::{info, warn};

use crate::interfaces::interfaces;

/// The default of `SIDECAR_BIND_IP`.
pub const DEFAULT_BIND_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 168, 168));

/// Interval between checks that the host still has the bind address.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHOOSE_ADDRESS_REMEDY: &str =
    "set SIDECAR_BIND_IP to an address that no machine has, the same on every host";

/// Adds `wanted`, the address at which clients reach services, to this host if possible. Returns
/// the address on which the data plane should listen.
///
/// If `wanted` cannot be added, returns a loopback address instead, together with a problem report.
/// `plane` is the name of the data plane, for the log.
pub fn assign_or_fall_back(wanted: IpAddr, plane: &str) -> (IpAddr, Option<Problem>) {
    let place = match ensure_on_loopback(wanted) {
        Err(problem) => return (loopback_of_same_family(wanted), Some(problem)),
        Ok(_) if wanted.is_unspecified() => "all addresses of this host".to_owned(),
        Ok(true) => {
            #[cfg(target_os = "linux")]
            write_added_marker(wanted);
            let interface = loopback_interface_name(Platform::CURRENT);
            format!("{wanted}, which was added to {interface}")
        }
        Ok(false) => wanted.to_string(),
    };
    info!("services are reachable through {plane} at {place}");
    (wanted, None)
}

/// Watches `bind`, the address at which clients reach services, and adds it to the loopback
/// interface again whenever it disappears, as in a network restart. If that is not possible,
/// reports the address as missing. Also reports `startup_problem`, from
/// [`assign_or_fall_back`]. Never returns.
///
/// An address that was ever seen on an interface other than loopback is not restored, because it
/// may have moved to another host. Any other address is restored even if this agent did not add it,
/// because an earlier agent may have.
pub async fn keep_assigned(bind: IpAddr, startup_problem: Option<Problem>) {
    let mut may_restore = is_on_loopback(bind);
    let mut reporter = ProblemReporter::default();
    loop {
        may_restore = may_restore && (is_on_loopback(bind) || !host_has_address(bind));
        reporter.replace_problems(
            startup_problem
                .clone()
                .or_else(|| yield_to_gateway(bind))
                .or_else(|| restore_if_missing(bind, may_restore)),
        );
        tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
    }
}

/// If a gateway has the address `bind`, takes it off the loopback interface and returns a problem.
#[cfg(target_os = "linux")]
fn yield_to_gateway(bind: IpAddr) -> Option<Problem> {
    use crate::{
        interface::LOOPBACK_INDEX,
        linux::rtnetlink::{remove_from_loopback, subnets},
    };
    // This runs periodically, and a router can have a million routes. So look at subnets first.
    let mut subnets = subnets().ok()?.into_iter();
    let is_near = subnets.any(|(index, subnet)| index != LOOPBACK_INDEX && subnet.contains(&bind));
    if !is_near || !is_gateway(bind) {
        return None;
    }
    let problem = foreign_address_problem(bind, "a gateway");
    match is_on_loopback(bind).then(|| remove_from_loopback(bind)) {
        Some(Err(error)) => Some(
            problem
                .with_cause(format!(
                    "lo has it too, which cuts off this host and its neighbours; removing it failed: {error}"
                ))
                .with_remedy(format!("{CHOOSE_ADDRESS_REMEDY}, and run"))
                .with_command(format!("sudo ip address del {bind} dev lo")),
        ),
        // Another interface has the address, so this host is that gateway itself.
        None if host_has_address(bind) => None,
        _ => Some(problem.with_cause("services are unreachable in this network")),
    }
}

#[cfg(not(target_os = "linux"))]
fn yield_to_gateway(_: IpAddr) -> Option<Problem> {
    None
}

/// Whether a route of this host leads through `address`. `false` if the routes cannot be read.
fn is_gateway(address: IpAddr) -> bool {
    #[cfg(target_os = "linux")]
    {
        crate::linux::gateways::is_gateway(address).unwrap_or(false)
    }
    #[cfg(not(target_os = "linux"))]
    {
        ifconfig::is_gateway(std::process::Command::new("/usr/sbin/netstat"), address)
    }
}

/// Returns a problem if this host lacks the address `wanted`, and must not add it because a gateway
/// has it.
pub fn gateway_problem(wanted: IpAddr) -> Option<Problem> {
    (!host_has_address(wanted) && is_gateway(wanted))
        .then(|| foreign_address_problem(wanted, "a gateway"))
}

/// Builds the problem report for a bind address that is not added, because it belongs to `owner`.
pub fn foreign_address_problem(wanted: IpAddr, owner: &str) -> Problem {
    let used = loopback_of_same_family(wanted);
    Problem::failed("bind-ip", format!("{owner} has the bind address {wanted}"))
        .with_cause(format!("it is not added, so services are at {used}"))
        .with_remedy(CHOOSE_ADDRESS_REMEDY)
}

/// Checks once that this host still has the address `bind`, and adds it again if `may_restore` is
/// set. Returns a problem if the address is still missing afterwards.
fn restore_if_missing(bind: IpAddr, may_restore: bool) -> Option<Problem> {
    const ADDRESS_REMOVED_MESSAGE: &str = "it was removed, so services are unreachable";
    if host_has_address(bind) {
        return None;
    }
    if !may_restore {
        return Some(missing_address_problem(bind).with_cause(ADDRESS_REMOVED_MESSAGE));
    }
    if let Err(reason) = add_to_loopback(bind) {
        return Some(missing_address_problem(bind).with_cause(format!(
            "{ADDRESS_REMOVED_MESSAGE}; adding it again failed: {reason}"
        )));
    }
    warn!("the bind address {bind} was removed from lo; added it again");
    None
}

/// Whether the loopback interface has this address.
pub fn is_on_loopback(address: IpAddr) -> bool {
    let mut all = interfaces().into_iter();
    all.any(|interface| interface.is_loopback && interface.addresses.contains(&address))
}

/// Records that the agent added an address to `lo`, by creating a marker file in the systemd unit's
/// runtime directory. Uninstalling the package removes only the addresses that have such a file,
/// and leaves those that an operator added. The file and the address both last until the next boot.
#[cfg(target_os = "linux")]
fn write_added_marker(address: IpAddr) {
    if let Some(directory) = std::env::var_os("RUNTIME_DIRECTORY") {
        // Ignore a failed write. Without the marker file, uninstalling merely leaves the address in
        // place until the next boot.
        let _ = std::fs::write(
            std::path::Path::new(&directory).join(format!("added-{address}")),
            "",
        );
    }
}

/// Returns an address at which clients can reach a socket that is bound to `ip`. That is `ip`
/// itself, unless it is a wildcard. For a wildcard it is the host's `advertised` address, or
/// 127.0.0.1 if the socket is IPv4 and `advertised` is IPv6.
pub fn reachable_ip_for_bound(ip: IpAddr, advertised: IpAddr) -> IpAddr {
    if !ip.is_unspecified() {
        return ip;
    }
    // A socket that is bound to `0.0.0.0` does not accept IPv6.
    if ip.is_ipv4() && advertised.is_ipv6() {
        return Ipv4Addr::LOCALHOST.into();
    }
    advertised
}

/// Adds `wanted` to the loopback interface if this host does not have that address yet, and returns
/// whether it was added. Wildcard and loopback addresses can always be bound, and are never added.
///
/// # Errors
/// A gateway has the address, or the host lacks it and this process cannot add it.
pub fn ensure_on_loopback(wanted: IpAddr) -> Result<bool, Problem> {
    // An earlier agent may have added the address. If it stays, `keep_assigned` reports that.
    let _ = yield_to_gateway(wanted);
    if host_has_address(wanted) {
        return Ok(false);
    }
    if let Some(problem) = gateway_problem(wanted) {
        return Err(problem);
    }
    add_to_loopback(wanted).map_err(|reason| cannot_add_problem(wanted, &reason))?;
    Ok(true)
}

/// Builds the problem report for a bind address that could not be added to an interface.
pub fn cannot_add_problem(wanted: IpAddr, reason: &str) -> Problem {
    let used = loopback_of_same_family(wanted);
    missing_address_problem(wanted)
        .with_cause(format!(
            "it cannot be added, so services are at {used}: {reason}"
        ))
        .with_remedy(missing_privilege_remedy(Platform::CURRENT))
}

fn missing_privilege_remedy(platform: Platform) -> &'static str {
    match platform {
        Platform::Linux => "give the agent CAP_NET_ADMIN, or add the address and restart the agent",
        Platform::MacOs => "start the agent with sudo, or add the address and restart the agent",
    }
}

fn loopback_interface_name(platform: Platform) -> &'static str {
    match platform {
        Platform::Linux => "lo",
        Platform::MacOs => "lo0",
    }
}

/// Builds the problem report for a bind address that no interface has.
pub fn missing_address_problem(wanted: IpAddr) -> Problem {
    Problem::failed(
        "bind-ip",
        format!("no interface has the bind address {wanted}"),
    )
    .with_command(format!(
        "sudo {}",
        add_address_command(wanted, Platform::CURRENT)
    ))
}

/// Whether this host already has the address. Unlike [`ensure_on_loopback`], this never
/// adds it.
pub fn host_has_address(wanted: IpAddr) -> bool {
    is_always_assigned(wanted) || is_assigned(wanted)
}

/// Whether this host has the address, or this process could add it.
pub fn is_present_or_addable(wanted: IpAddr) -> bool {
    host_has_address(wanted) || check_can_add_address().is_ok()
}

/// Returns the shell command with which a privileged user can add the address to this host.
fn add_address_command(wanted: IpAddr, platform: Platform) -> String {
    let prefix_bits = if wanted.is_ipv4() { 32 } else { 128 };
    match platform {
        Platform::Linux => format!("ip address add {wanted}/{prefix_bits} dev lo"),
        Platform::MacOs => format!("ifconfig {}", ifconfig_arguments(wanted)),
    }
}

fn ifconfig_arguments(wanted: IpAddr) -> String {
    match wanted {
        IpAddr::V4(_) => format!("lo0 inet {wanted}/32 alias"),
        IpAddr::V6(_) => format!("lo0 inet6 {wanted}/128 alias"),
    }
}

/// Checks that this process is allowed to add an IP address, by trying an operation that changes
/// nothing.
///
/// # Errors
/// Returns the reason if it is not allowed to.
pub fn check_can_add_address() -> Result<(), String> {
    #[cfg(target_os = "linux")]
    {
        let tried = crate::linux::rtnetlink::check_may_change_ips();
        tried.map_err(|error| error.to_string())
    }
    #[cfg(not(target_os = "linux"))]
    {
        ifconfig::check_may_add_address(rustix::process::geteuid())
    }
}

/// Whether the address can be bound without first being added to an interface. On Linux that
/// includes all of 127.0.0.0/8; elsewhere 127.0.0.1 is the only such IPv4 loopback address.
fn is_always_assigned(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) if v4.is_loopback() => {
            cfg!(target_os = "linux") || v4 == Ipv4Addr::LOCALHOST
        }
        address => address.is_unspecified() || address.is_loopback(),
    }
}

/// Whether a socket can bind to the address. That does not prove that an interface has it: Linux
/// allows binding broadcast addresses, and any address in a network namespace without addresses.
fn can_bind(address: IpAddr) -> bool {
    UdpSocket::bind(SocketAddr::new(address, 0)).is_ok()
}

/// Returns the loopback address of the same family, the fallback if the host lacks `wanted`.
pub fn loopback_of_same_family(wanted: IpAddr) -> IpAddr {
    match wanted {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(std::net::Ipv6Addr::LOCALHOST),
    }
}

#[cfg(target_os = "linux")]
fn is_assigned(wanted: IpAddr) -> bool {
    match crate::linux::rtnetlink::addresses() {
        Ok(addresses) => addresses.contains(&wanted),
        Err(error) => {
            tracing::debug!(%error, "cannot list addresses; trying to bind {wanted} instead");
            can_bind(wanted)
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn is_assigned(wanted: IpAddr) -> bool {
    can_bind(wanted)
}

fn add_to_loopback(wanted: IpAddr) -> Result<(), String> {
    #[cfg(target_os = "linux")]
    crate::linux::rtnetlink::add_to_loopback(wanted).map_err(|error| error.to_string())?;
    #[cfg(not(target_os = "linux"))]
    ifconfig::add_alias(
        std::process::Command::new("/sbin/ifconfig"),
        rustix::process::geteuid(),
        wanted,
    )?;
    if can_bind(wanted) {
        Ok(())
    } else {
        Err("it was added but cannot be bound".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unspecified_addresses_resolve_to_a_reachable_one() {
        for (ip, advertised, expected) in [
            ("192.168.168.168", "10.0.0.1", "192.168.168.168"),
            ("127.0.0.1", "10.0.0.1", "127.0.0.1"),
            ("0.0.0.0", "10.0.0.1", "10.0.0.1"),
            ("::", "10.0.0.1", "10.0.0.1"),
            ("::", "2001:db8::1", "2001:db8::1"),
            ("0.0.0.0", "2001:db8::1", "127.0.0.1"),
        ] {
            let [ip, advertised, expected] =
                [ip, advertised, expected].map(|text| text.parse::<IpAddr>().unwrap());
            assert_eq!(
                reachable_ip_for_bound(ip, advertised),
                expected,
                "{ip} {advertised}"
            );
        }
    }

    #[test]
    fn loopback_and_unspecified_addresses_are_always_present() {
        for text in ["127.0.0.1", "0.0.0.0", "::", "::1"] {
            let wanted = text.parse().unwrap();
            assert_eq!(ensure_on_loopback(wanted), Ok(false));
        }
    }

    #[test]
    fn removed_address_of_another_interface_is_only_reported() {
        let removed = "192.0.2.1".parse().unwrap();
        assert!(!is_on_loopback(removed));
        assert_eq!(
            restore_if_missing(removed, false).unwrap().what,
            missing_address_problem(removed).what
        );
        assert!(!host_has_address(removed));
        assert_eq!(restore_if_missing(Ipv4Addr::LOCALHOST.into(), false), None);
    }

    #[test]
    fn documentation_address_cannot_be_bound() {
        assert!(can_bind("127.0.0.1".parse().unwrap()));
        assert!(!can_bind("192.0.2.1".parse().unwrap()));
    }

    #[test]
    fn missing_address_has_a_fallback_and_a_command() {
        let v4 = "192.168.168.168".parse().unwrap();
        let v6 = "fd00::168".parse().unwrap();
        assert_eq!(loopback_of_same_family(v4).to_string(), "127.0.0.1");
        assert_eq!(loopback_of_same_family(v6).to_string(), "::1");
        for (wanted, platform, command) in [
            (
                v4,
                Platform::Linux,
                "ip address add 192.168.168.168/32 dev lo",
            ),
            (v6, Platform::Linux, "ip address add fd00::168/128 dev lo"),
            (
                v4,
                Platform::MacOs,
                "ifconfig lo0 inet 192.168.168.168/32 alias",
            ),
        ] {
            assert_eq!(add_address_command(wanted, platform), command);
        }
    }

    #[test]
    fn remedy_names_a_capability_only_on_linux() {
        assert!(missing_privilege_remedy(Platform::Linux).contains("CAP_NET_ADMIN"));
        assert!(!missing_privilege_remedy(Platform::MacOs).contains("CAP_"));
    }
}
