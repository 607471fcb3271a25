//! Listening sockets of a stand-in.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr},
    os::fd::{AsFd as _, BorrowedFd},
};

use catalog::Protocol;
use net::linux::stand_in::{PORTS_PER_STAND_IN_MAX, format_port, parse_port, stop_dropping_syns};
use routes::PortKey;
use socket2::{Domain, Socket, Type};

/// File in the container that lists the open ports. After a reboot, the stand-in reopens them
/// before the proxy runs, so that clients wait instead of being refused.
const PORTS_FILE: &str = "ports";
/// Maximum number of clients that wait at a port.
const LISTEN_BACKLOG: i32 = 4096;

pub(super) struct Sockets(Vec<(PortKey, Socket)>);

impl Sockets {
    /// Opens the UDP ports among `ports`. TCP ports are not opened yet, because scripts that wait
    /// for an open port would conclude that the service is up.
    pub(super) fn open(ports: Vec<PortKey>) -> io::Result<Self> {
        let mut sockets = Self(Vec::new());
        for port in ports.into_iter().filter(|port| port.0 == Protocol::Udp) {
            sockets.get_or_open(port)?;
        }
        Ok(sockets)
    }

    /// Opens the ports that the container had when it last ran.
    pub(super) fn reopen_previous_ports(&mut self) {
        let earlier = std::fs::read_to_string(PORTS_FILE).unwrap_or_default();
        for port in earlier.lines().filter_map(parse_port) {
            // Ignore failure: if the service still has this port, the proxy requests it again and
            // reports the error.
            let _ = self.get_or_open(port);
        }
    }

    /// Stores the open ports for [`Self::reopen_previous_ports`].
    pub(super) fn save_open_ports_to_file(&self) {
        let lines = Vec::from_iter(self.ports().into_iter().map(format_port));
        // Ignore a full disk: the proxy requests the ports again after a restart.
        let _ = std::fs::write(PORTS_FILE, lines.join("\n"));
    }

    /// Closes a port, which resets the clients that wait there.
    pub(super) fn close(&mut self, port: PortKey) {
        for (_, socket) in self.0.extract_if(.., |(open, _)| *open == port) {
            if port.0 == Protocol::Tcp {
                // Shut the socket down explicitly, because an earlier proxy process may still hold
                // a copy of it. The call fails only if the socket has already stopped listening.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
    }

    /// Removes the socket filters that a proxy attached to delay new connections.
    pub(super) fn remove_syn_filters(&self) {
        for (_, socket) in &self.0 {
            stop_dropping_syns(socket.as_fd());
        }
    }

    pub(super) fn ports(&self) -> Vec<PortKey> {
        self.0.iter().map(|(port, _)| *port).collect()
    }

    /// Returns the socket of a port, and opens it if necessary.
    pub(super) fn get_or_open(&mut self, port: PortKey) -> io::Result<BorrowedFd<'_>> {
        let index = self
            .0
            .iter()
            .position(|(open, _)| *open == port)
            .unwrap_or(self.0.len());
        if index == PORTS_PER_STAND_IN_MAX {
            return Err(io::Error::other(format!(
                "the stand-in has reached its limit of {PORTS_PER_STAND_IN_MAX} ports"
            )));
        }
        if index == self.0.len() {
            // Fall back to IPv4 if the kernel lacks IPv6.
            let socket = bind(port, Ipv6Addr::UNSPECIFIED.into())
                .or_else(|_| bind(port, Ipv4Addr::UNSPECIFIED.into()));
            let socket = socket.map_err(|error| {
                io::Error::other(format!("cannot open {}: {error}", format_port(port)))
            })?;
            self.0.push((port, socket));
        }
        Ok(self.0[index].1.as_fd())
    }
}

fn bind((protocol, number): PortKey, ip: IpAddr) -> io::Result<Socket> {
    let address = SocketAddr::new(ip, number);
    let kind = match protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if ip.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Allow address reuse, because connections or UDP sessions of an earlier socket may still use
    // the port.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    if protocol == Protocol::Tcp {
        socket.listen(LISTEN_BACKLOG)?;
    }
    Ok(socket)
}
