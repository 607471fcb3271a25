//! Steering of TCP connections: the BPF program in `program.c` hands connections for a service port
//! to a socket that is bound to a different port. So processes and containers on this host can
//! always listen on that port number, and no packet needs NAT.
//!
//! The program is attached for as long as the [`SteeringBpfProgram`] lives, and ends with its
//! process. Nothing is pinned.
//!
//! All sockets share one port number, which the kernel chooses. Each still has its own listen
//! queue, so a busy service delays no other.
//!
//! Source: `Documentation/bpf/prog_sk_lookup.rst` of Linux, which has it since 5.9.

mod pasta_markers;

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    net::{IpAddr, SocketAddr},
};

use aya::{
    Ebpf, EbpfLoader,
    maps::{Array, MapData, SockMap},
    programs::SkLookup,
};

use net::bind_address::is_on_loopback;
use rustix::thread::{CapabilitySet, capabilities};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use self::pasta_markers::PastaPortMarkerSockets;
use crate::bpf::{KernelError, ip_to_ipv6_bytes, raise_memlock_limit};

/// The compiled BPF steering program, which `build-bpf` builds from `program.c`.
const BPF_OBJECT_BYTES: &[u8] = aya::include_bytes_aligned!("program.o");
/// Number of ports in each element of the BPF map `refused`, which is a bitmap.
const PORTS_PER_BITMAP_WORD: u16 = 64;

/// Returns whether this process may steer the connections for `bind`.
///
/// The address must be dedicated to services. On an address that other processes of this host use,
/// a service port 22 would take the connections of sshd.
pub fn can_steer(bind: IpAddr) -> bool {
    let is_for_services = !bind.is_loopback() && is_on_loopback(bind);
    let effective = capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
    let may_load = effective.intersects(CapabilitySet::BPF | CapabilitySet::SYS_ADMIN);
    is_for_services && may_load && effective.contains(CapabilitySet::NET_ADMIN)
}

/// The attached BPF steering program, with its maps.
#[derive(derive_more::Debug)]
#[debug("SteeringBpfProgram({address:?})")]
pub(crate) struct SteeringBpfProgram {
    /// The loaded BPF object. Dropping it detaches the program.
    _program: Ebpf,
    listeners: SockMap<MapData>,
    refused: Array<MapData, u64>,
    refused_ports: BTreeSet<u16>,
    /// The address and port that all steered listeners share.
    address: SocketAddr,
    /// A bound socket that keeps `address` reserved while there is no listener.
    _reservation: Socket,
    markers: PastaPortMarkerSockets,
}

impl SteeringBpfProgram {
    /// Attaches the BPF program to this network namespace. It steers no port yet.
    pub(crate) fn attach(bind: IpAddr) -> Result<Self, KernelError> {
        raise_memlock_limit();
        let ip = ip_to_ipv6_bytes(bind);
        let mut loader = EbpfLoader::new();
        let mut program = loader
            .override_global("bind_ip", &ip, true)
            .load(BPF_OBJECT_BYTES)?;
        let missing = || io::Error::other("the BPF object is incomplete");
        let listeners = program.take_map("listeners").ok_or_else(missing)?;
        let refused = program.take_map("refused").ok_or_else(missing)?;
        let steer: &mut SkLookup = program
            .program_mut("steer")
            .ok_or_else(missing)?
            .try_into()?;
        steer.load()?;
        steer.attach(File::open("/proc/thread-self/ns/net")?)?;
        let reservation = reuse_port_socket(SocketAddr::new(bind, 0))?;
        Ok(Self {
            _program: program,
            listeners: listeners.try_into()?,
            refused: refused.try_into()?,
            refused_ports: BTreeSet::new(),
            address: reservation.local_addr()?.as_socket().ok_or_else(missing)?,
            _reservation: reservation,
            markers: PastaPortMarkerSockets::default(),
        })
    }

    /// Opens a socket that gets the connections for `port`.
    pub(crate) fn listen(&mut self, port: u16, backlog: i32) -> io::Result<TcpListener> {
        let socket = reuse_port_socket(self.address)?;
        // Set `SO_REUSEADDR`, which accepted connections inherit. Otherwise those connections would
        // keep another server from binding the service's port number.
        socket.set_reuse_address(true)?;
        socket.listen(backlog)?;
        socket.set_nonblocking(true)?;
        let inserted = self.listeners.set(port.into(), &socket, 0);
        inserted.map_err(io::Error::other)?;
        self.markers.add_port(port);
        TcpListener::from_std(socket.into())
    }

    /// Stops steering new connections for `port` to its socket.
    pub(crate) fn stop_steering_port(&mut self, port: u16) {
        // Fails only if the port has no socket.
        let _ = self.listeners.clear_index(&port.into());
        self.markers.remove_port(port);
    }

    /// Binds the marker sockets that containers with pasta networking need to reach the steered
    /// ports: see [`pasta_markers`].
    pub(crate) fn bind_pasta_markers(&mut self) {
        self.markers.bind_missing_markers(self.address.ip());
    }

    /// Number of file descriptors that the ports take besides their listeners.
    pub(crate) fn extra_descriptor_count(&self) -> usize {
        self.markers.bound_socket_count()
    }

    /// Sets the ports for which the BPF program refuses connections while the proxy has no socket
    /// for them. Otherwise those connections would reach any process that listens on the same port
    /// number.
    pub(crate) fn set_refused_ports(&mut self, ports: BTreeSet<u16>) -> io::Result<()> {
        let changed = self.refused_ports.symmetric_difference(&ports);
        let words: BTreeSet<u16> = changed.map(|port| port / PORTS_PER_BITMAP_WORD).collect();
        for word in words {
            let first = word * PORTS_PER_BITMAP_WORD;
            let in_word = ports.range(first..=first + (PORTS_PER_BITMAP_WORD - 1));
            let bits: u64 = in_word.map(|port| 1_u64 << (port - first)).sum();
            self.refused
                .set(word.into(), &bits, 0)
                .map_err(io::Error::other)?;
        }
        self.refused_ports = ports;
        Ok(())
    }
}

/// Returns a TCP socket that is bound with `SO_REUSEPORT`, so that other sockets of this user can
/// share the address.
fn reuse_port_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}
