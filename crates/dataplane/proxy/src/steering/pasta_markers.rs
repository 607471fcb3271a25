//! Marker sockets, which are bound to steered ports but do not listen, for containers that use
//! pasta networking.
//!
//! Before it connects to an address of its host, an older pasta (such as Debian 12's) tries to bind
//! that address and port. If the bind succeeds, pasta concludes that no server is there, and gives
//! up. A marker makes that bind fail. Servers can still listen on the port if they set
//! `SO_REUSEADDR`, as nearly all do. A marker does block servers that do not set it, so markers are
//! used only on hosts where pasta is installed.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use socket2::{Domain, Socket, Type};

const PASTA_BINARY_PATHS: [&str; 2] = ["/usr/bin/pasta", "/usr/local/bin/pasta"];

/// Steered ports, each with its marker if it has one.
#[derive(Debug, Default)]
pub(super) struct PastaPortMarkerSockets {
    by_port: BTreeMap<u16, Option<Socket>>,
    /// Number of markers in `by_port`.
    bound: usize,
    /// Whether some ports have no marker socket because there are too few file descriptors.
    lacks_descriptors: bool,
}

impl PastaPortMarkerSockets {
    pub(super) fn add_port(&mut self, port: u16) {
        self.by_port.entry(port).or_default();
    }

    pub(super) fn remove_port(&mut self, port: u16) {
        self.bound -= usize::from(self.by_port.remove(&port).flatten().is_some());
    }

    /// Number of open sockets.
    pub(super) fn bound_socket_count(&self) -> usize {
        self.bound
    }

    /// Binds a marker socket to each steered port that has none. A marker makes pasta's test bind
    /// fail, which pasta takes as a sign that a server is there. Binding a marker fails while a
    /// real server has the port. That is fine, since the server has the same effect on pasta.
    pub(super) fn bind_missing_markers(&mut self, bind: IpAddr) {
        if !PASTA_BINARY_PATHS
            .iter()
            .any(|path| Path::new(path).exists())
        {
            return;
        }
        // Compute how many descriptors the markers may use: reserve a quarter of the limit for
        // clients, and one for each port's listener.
        let descriptor_budget = (sys::process::descriptors::open_files_limit() / 4 * 3)
            .saturating_sub(self.by_port.len());
        let is_short = self.by_port.len() > descriptor_budget;
        if is_short && !self.lacks_descriptors {
            tracing::warn!(
                remedy = "raise the limit of open files",
                "containers with pasta may not reach all service ports"
            );
        }
        self.lacks_descriptors = is_short;
        if self.bound == self.by_port.len() && !is_short {
            return;
        }
        self.bound = 0;
        for (index, (port, marker)) in self.by_port.iter_mut().enumerate() {
            if index >= descriptor_budget {
                *marker = None;
            } else if marker.is_none() {
                *marker = bind_marker(SocketAddr::new(bind, *port)).ok();
            }
            self.bound += usize::from(marker.is_some());
        }
    }
}

fn bind_marker(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}
