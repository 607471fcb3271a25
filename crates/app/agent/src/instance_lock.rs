//! Lock that lets only one agent per network namespace use a gossip port, whatever its bind
//! address.
//!
//! The proxy's control socket and the kernel rules are named after the port number, so that a
//! restarted agent can find and take them over. Without the lock, a second agent with the same port
//! would take them from a running one.

use std::{
    io,
    net::{Ipv6Addr, SocketAddr},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{self, UnixDatagram},
    },
};

use ::net::agent_port::AgentListenerKind;
use problem::Problem;

/// Locks the gossip port by binding an abstract Unix socket that is named after it. The socket
/// carries no data, and the lock lasts until it is dropped. Returns `None` if the system does not
/// allow abstract sockets.
pub(super) fn lock_gossip_port(gossip: SocketAddr) -> Result<Option<UnixDatagram>, Problem> {
    let name = format!("sidecar-agent-{}", gossip.port());
    let socket = net::SocketAddr::from_abstract_name(name)
        .and_then(|address| UnixDatagram::bind_addr(&address));
    match socket {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            // Look up the port's owner at the wildcard address too, because the agent that holds
            // the lock may have bound the port on a different address.
            let anywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, gossip.port()));
            let port = AgentListenerKind::Gossip;
            let owner = port
                .find_port_owner(gossip)
                .or_else(|| port.find_port_owner(anywhere));
            let is_visible = owner.is_some();
            let mut problem = port.port_in_use_problem(gossip, owner);
            problem
                .what
                .insert_str(0, "an agent already runs on this host, and ");
            if !is_visible {
                problem.cause.clear();
            }
            Err(problem.with_remedy(
                "use the running agent (see `sidecar status`), or give the second agent another \
             port",
            ))
        }
        socket => Ok(socket.ok()),
    }
}
