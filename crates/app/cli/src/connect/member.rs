//! `sidecar connect` on a host that is already a cluster member. It needs no invitation: the local
//! agent knows the services, and the agent's proxy serves them.
//!
//! Service ports are forwarded to the proxy's bind address, which every user of the host can reach
//! anyway. Forwarding a port that a Compose project reaches by service name needs privileges: see
//! the module `shared_socket`.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use api::schema::{DataPlaneInfo, Routes, ServiceState, ServiceSummary};
use catalog::Protocol;
use guest::{ForwardablePort, ForwardableService, GuestOutputChannels, PortForward};
use problem::{CommandExitCode, Error, Problem};
use routes::PortKey;
use routes::RoutingView;

use crate::api_client::{
    address::{ConnectionFlags, local_connect_address},
    agent::AgentClient,
};

/// Interval at which the agent is polled for services and routes. A change of an individual
/// instance takes effect without waiting for the next poll, because the agent's proxy applies it.
const AGENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait until an agent that has just started has its routes.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(8);

/// The agent of this host, whose proxy serves the forwarded ports.
#[derive(Debug)]
pub(super) struct LocalMemberAgent {
    agent: AgentClient,
    pub(super) hostname: String,
    plane: DataPlaneInfo,
    /// The ports of Compose services for which this process has handed a socket to the agent's
    /// proxy. Each entry has the service name, the port, and the socket's address.
    shared_ports: Vec<(String, PortKey, SocketAddr)>,
}

impl LocalMemberAgent {
    /// Finds the agent of this host; `None` if none is running.
    pub(super) async fn find() -> Result<Option<Self>, Error> {
        let agent = AgentClient::from_connection(&ConnectionFlags::default())?;
        if !agent.endpoint.is_this_host() {
            return Ok(None);
        }
        let overview = match agent.fetch_overview().await {
            Err(failure) if failure.exit == CommandExitCode::Unreachable => return Ok(None),
            overview => overview?,
        };
        Ok(overview.guest.is_none().then(|| Self {
            agent,
            hostname: overview.hostname,
            plane: overview.proxy,
            shared_ports: Vec::new(),
        }))
    }

    /// Keeps the set of local ports up to date with the agent's services. Returns only if the
    /// agent's proxy refuses to serve a port.
    pub(super) async fn sync_forwarded_ports(
        mut self,
        forwards: Vec<PortForward>,
        outputs: GuestOutputChannels,
    ) -> Error {
        let (mut published, started) = (None, Instant::now());
        loop {
            match self.fetch_services().await {
                Ok(mut services) => {
                    if let Err(failure) =
                        self.assign_proxy_addresses(&mut services, &forwards).await
                    {
                        return failure;
                    }
                    if published.as_ref() != Some(&services) {
                        outputs.publish_forwards(&self.hostname, &forwards, &services);
                        published = Some(services);
                    }
                }
                Err(failure) if published.is_none() && started.elapsed() > AGENT_START_TIMEOUT => {
                    return failure;
                }
                // Keep the local ports open while the agent is unavailable, because the agent's
                // proxy process keeps serving without it.
                Err(_) => {}
            }
            tokio::time::sleep(AGENT_POLL_INTERVAL).await;
        }
    }

    async fn fetch_services(&self) -> Result<Vec<ForwardableService>, Error> {
        let overview = self.agent.fetch_overview().await?;
        // Fail while the agent is still starting, so that the local ports stay as they are. A
        // starting agent reports no routes, although its proxy still serves those of the previous
        // agent.
        let mut pending = overview.status.awaited.iter();
        if let Some(part) =
            pending.find(|part| !["proxy", RoutingView::CATALOG_SYNC_STEP].contains(&part.as_str()))
        {
            let problem = Problem::failed("agent", "the agent of this host is not ready");
            let problem = problem
                .with_cause(format!("it is waiting for: {part}"))
                .with_remedy("try again in a few seconds; if the problem remains, run");
            return Err(Error::new(
                CommandExitCode::No,
                problem.with_command("sidecar doctor"),
            ));
        }
        let services = self.agent.fetch_services().await?;
        let routes = self.agent.fetch_routes().await?;
        let existing = services.services.iter();
        let existing = existing.filter(|service| service.state != ServiceState::Removed);
        Ok(existing
            .map(|service| to_member_service(service, &routes))
            .collect())
    }

    async fn assign_proxy_addresses(
        &mut self,
        services: &mut [ForwardableService],
        forwards: &[PortForward],
    ) -> Result<(), Error> {
        for ForwardableService { name, ports } in services {
            ports.extend(forwarded_metrics_port(name, ports, forwards));
            for port in ports {
                let is_forwarded = forwards
                    .iter()
                    .any(|forward| forward.covers(name, port.key.1));
                if port.is_named && is_forwarded {
                    port.address = Some(self.get_or_share_project_port(name, port.key).await?);
                } else if !port.is_named && port.is_routed && (is_forwarded || forwards.is_empty())
                {
                    let none = "this host serves no service ports: SIDECAR_PROXY is none";
                    let bind = self.plane.bind_ip.ok_or_else(|| Error::msg(none))?;
                    port.address = Some(local_connect_address(SocketAddr::new(bind, port.key.1)));
                }
            }
        }
        Ok(())
    }

    async fn get_or_share_project_port(
        &mut self,
        service: &str,
        port: PortKey,
    ) -> Result<SocketAddr, Error> {
        let mut shared_ports = self.shared_ports.iter();
        if let Some((.., address)) =
            shared_ports.find(|shared| shared.0 == service && shared.1 == port)
        {
            return Ok(*address);
        }
        let address = self.share_socket_with_proxy(service, port).await?;
        self.shared_ports.push((service.to_owned(), port, address));
        Ok(address)
    }

    #[cfg(target_os = "linux")]
    async fn share_socket_with_proxy(
        &self,
        service: &str,
        port: PortKey,
    ) -> Result<SocketAddr, Error> {
        let none = "the agent has no state directory, so its proxy serves no projects: set SIDECAR_STATE_DIR";
        let directory = self.plane.stand_ins.as_ref();
        let directory = directory.ok_or_else(|| Error::msg(none))?;
        super::shared_socket::open_shared_socket(directory, service, port).await
    }

    #[cfg(not(target_os = "linux"))]
    async fn share_socket_with_proxy(
        &self,
        _service: &str,
        _port: PortKey,
    ) -> Result<SocketAddr, Error> {
        Err(Error::msg(
            "Compose projects are reachable only from cluster members that run Linux",
        ))
    }
}

/// Returns the port at which the proxy lists a Compose service's instances as Prometheus targets,
/// if the user asked to forward that port number. This port needs special handling because the
/// service's `ports` do not include it.
fn forwarded_metrics_port(
    service: &str,
    ports: &[ForwardablePort],
    forwards: &[PortForward],
) -> Option<ForwardablePort> {
    let named = || ports.iter().filter(|port| port.is_named);
    let number = routes::choose_targets_port(&|number| {
        named().any(|port| port.key == (Protocol::Tcp, number))
    });
    let is_forwarded = forwards
        .iter()
        .any(|forward| forward.names_port_explicitly(service, number));
    (is_forwarded && named().next().is_some()).then_some(ForwardablePort {
        key: (Protocol::Tcp, number),
        is_named: true,
        is_routed: true,
        address: None,
    })
}

/// Converts a service summary to a `ForwardableService`, whose ports have no addresses yet. A port
/// without a route is assumed to be TCP, because only routes include the protocol.
fn to_member_service(service: &ServiceSummary, routes: &Routes) -> ForwardableService {
    let mut ports = Vec::new();
    let kinds = [
        (
            false,
            &service.service_ports,
            [&routes.routes[..], &routes.udp_routes],
        ),
        (true, &service.named_ports, [&routes.named_routes[..], &[]]),
    ];
    for (is_named, numbers, routes) in kinds {
        for &number in numbers {
            let port = |protocol, is_routed| ForwardablePort {
                key: (protocol, number),
                is_named,
                is_routed,
                address: None,
            };
            let count_before = ports.len();
            for route in routes.into_iter().flatten() {
                if route.service_port == number && route.service == service.name {
                    ports.push(port(
                        Protocol::parse(route.mode.as_str()).unwrap_or(Protocol::Tcp),
                        true,
                    ));
                }
            }
            if ports.len() == count_before {
                ports.push(port(Protocol::Tcp, false));
            }
        }
    }
    ForwardableService {
        name: service.name.clone(),
        ports,
    }
}
