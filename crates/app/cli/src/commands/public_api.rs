//! The warning of `doctor` and `invite` about an API that is reachable at a public address without
//! a token.
//!
//! The agent does not register this as a problem: a firewall may close the port, and the agent
//! cannot see that.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use api::schema::Overview;
use net::{interfaces::interfaces, public_address::is_public};
use problem::Problem;

use crate::{
    api_client::{agent::AgentClient, settings::AgentSettings},
    terminal::output::print_to_stderr,
};

/// Prints a warning if this host's agent serves its API at a public address without a token.
pub(super) async fn warn_if_api_is_public(agent: &AgentClient) {
    let overview = agent.fetch_overview().await.ok();
    if let Some((overview, settings)) = overview.zip(AgentSettings::fetch(agent).await)
        && let Some(problem) = unauthenticated_public_api_warning(&overview, &settings)
    {
        print_to_stderr(&format!("warning: {problem}"));
    }
}

/// Returns a warning if this host's agent serves its API at a public address without a token.
pub(super) fn unauthenticated_public_api_warning(
    overview: &Overview,
    settings: &AgentSettings,
) -> Option<Problem> {
    if overview.closed_to_public {
        return None;
    }
    let bound: SocketAddr = settings.value_of("SIDECAR_HTTP_BIND")?.parse().ok()?;
    let advertised = settings.value_of("SIDECAR_ADVERTISE_IP");
    let advertised = advertised.and_then(|ip| ip.parse().ok());
    let mut own = Vec::new();
    if !settings.is_in_other_netns() {
        let up = interfaces().into_iter().filter(|interface| interface.is_up);
        own.extend(up.flat_map(|interface| interface.addresses));
    }
    let public = SocketAddr::new(
        public_address_of(bound.ip(), &own, advertised)?,
        bound.port(),
    );
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()));
    let what = format!("the API answers at the public address {public} without a token");
    let problem = Problem::warning("api", what)
        .with_cause("unless a firewall closes the port, anyone can list all services and hosts")
        .with_remedy(
            "set SIDECAR_API_TOKEN and SIDECAR_API_TOKEN_READS=true, or restart the agent with",
        );
    Some(problem.with_command(format!("SIDECAR_HTTP_BIND={loopback}")))
}

/// Returns a public IP address at which a socket bound to `bound` can be reached, if there is one.
/// `own` are the addresses of the host's interfaces.
fn public_address_of(bound: IpAddr, own: &[IpAddr], advertised: Option<IpAddr>) -> Option<IpAddr> {
    let bound = bound.to_canonical();
    if bound.is_loopback() {
        return None;
    }
    if !bound.is_unspecified() && is_public(bound) {
        return Some(bound);
    }
    let direct = own.iter().copied().filter(|_| bound.is_unspecified());
    // If no interface has the advertised address, NAT forwards that address to this host. It may
    // forward all ports, including the API's.
    let forwarded = advertised.filter(|ip| !own.contains(ip));
    // A socket that is bound to `::` accepts IPv4 connections too.
    let has_family = |ip: &IpAddr| bound.is_ipv6() || ip.is_ipv4();
    let mut candidates = direct.chain(forwarded);
    candidates.find(|ip| is_public(*ip) && has_family(ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_address_has_to_lead_to_the_socket() {
        let public = "203.0.113.1";
        for (bound, own, advertised, expected) in [
            ("0.0.0.0", "127.0.0.1 10.0.0.1 100.64.0.1", "", ""),
            ("0.0.0.0", "10.0.0.1 203.0.113.1", "10.0.0.1", public),
            ("0.0.0.0", "10.0.0.1 2001:db8::1", "", ""),
            ("::", "10.0.0.1 fe80::1 2001:db8::1", "", "2001:db8::1"),
            ("::", public, "", public),
            (public, "", "", public),
            ("10.0.0.1", "10.0.0.1 203.0.113.1", public, ""),
            ("10.0.0.1", "10.0.0.1", public, public),
            ("127.0.0.1", "10.0.0.1", public, ""),
        ] {
            let own = Vec::from_iter(own.split(' ').filter_map(|ip| ip.parse().ok()));
            let found = public_address_of(bound.parse().unwrap(), &own, advertised.parse().ok());
            assert_eq!(found, expected.parse().ok(), "{bound} {own:?} {advertised}");
        }
    }
}
