//! Check of the agent's DNS server, with a query.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};

use super::host::unusable;
use crate::config::Config;
use net::port_trouble;
use problem::Finding;

/// Query timeout. A server on this host responds in less than a millisecond.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Returns `None` if the DNS server is not configured.
pub(super) fn look(config: &Config, running: bool) -> Option<Finding> {
    let address = config.dns.bind?;
    if is_served(address).unwrap_or(false) {
        let what =
            format!("the DNS server answers at {address}, for names such as NAME.service.sidecar");
        return Some(Finding::ok("dns", what));
    }
    let what = format!("DNS port {address}");
    let tried = UdpSocket::bind(address).and_then(|_| TcpListener::bind(address));
    Some(match tried {
        Ok(_) if running => Finding::failed("dns", format!("no DNS server answers at {address}"))
            .because("the running agent has not opened the port")
            .fix("restart the agent with SIDECAR_DNS_BIND; if it cannot listen, its log has the reason"),
        Ok(_) => Finding::ok("dns", format!("{what} is free")),
        // The `bind-ip` step reports the missing address, and an agent may add it.
        Err(error)
            if error.kind() == io::ErrorKind::AddrNotAvailable
                && !running
                && address.ip() == config.bind_ip =>
        {
            Finding::ok("dns", format!("{what} becomes available with the bind address"))
        }
        Err(error) => unusable("dns", &port_trouble::DNS.trouble(address, &error)),
    })
}

/// Returns whether the server at this address is authoritative for the zone `sidecar`.
fn is_served(address: SocketAddr) -> io::Result<bool> {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let any = match ip {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    // A connected socket receives only datagrams of this server, and reports at once if the port is closed.
    socket.connect((ip, address.port()))?;
    let mut question = Message::query();
    let zone = Name::from_ascii("sidecar.").map_err(io::Error::other)?;
    question.add_query(Query::query(zone, RecordType::SOA));
    socket.send(&question.to_vec().map_err(io::Error::other)?)?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer)?;
    let answer = Message::from_vec(&answer[..length]).map_err(io::Error::other)?;
    Ok(answer.metadata.authoritative && !answer.answers.is_empty())
}
