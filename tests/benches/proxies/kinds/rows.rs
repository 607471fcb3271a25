//! The kinds of traffic, and the services and proxy settings that each needs.

use std::ops::Range;

/// A way to set up all proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setup {
    Plain,
    /// With an access log in a file.
    Logged,
    /// With a second proxy on the server's host, and TLS between the two.
    Tunnel,
    /// With a thread for each core.
    Threads,
}

/// A service. Its number is the port at which the proxies offer it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum Service {
    Http = 10080,
    /// The same instances in mode `tcp`.
    Tcp,
    /// The same instances for clients of HTTP/2.
    Bridged,
    ManyInstances,
    H2,
    Udp,
}

impl Service {
    pub(super) fn instance_ports(self) -> Range<u16> {
        match self {
            Self::Http | Self::Tcp | Self::Bridged | Self::Udp => 8000..8002,
            Self::H2 => 8002..8003,
            Self::ManyInstances => 8100..8200,
        }
    }
}

/// The calls of one client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// Responses of this many bytes.
    Get(usize),
    /// Requests of this many bytes.
    Post(usize),
    /// This many header fields, in both directions.
    Fields(usize),
    /// Responses of this many small chunks, in one write.
    Chunks(usize),
    /// Responses of this many chunks with pauses. Each chunk counts as a call.
    Events(usize),
    /// A connection for each request.
    Once,
    /// Messages on an upgraded connection.
    WebSocket,
    H2 {
        streams: usize,
        bytes: usize,
    },
    /// Calls with a message of this many bytes in each direction.
    Grpc {
        streams: usize,
        bytes: usize,
    },
    Datagrams(usize),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) setup: Setup,
    pub(super) service: Service,
    pub(super) load: Load,
    pub(super) connections: usize,
    /// Further clients of HTTP/2 that have made one call, and stay.
    pub(super) quiet: usize,
}

impl Row {
    /// Multiplies the sizes of messages, and the numbers of connections.
    pub(super) fn scaled(mut self, sizes: f64, counts: f64) -> Self {
        let scale = |number: &mut usize, by: f64| *number = (*number as f64 * by).ceil() as usize;
        scale(&mut self.connections, counts);
        scale(&mut self.quiet, counts);
        match &mut self.load {
            Load::Get(size)
            | Load::Post(size)
            | Load::Fields(size)
            | Load::Chunks(size)
            | Load::Datagrams(size)
            | Load::H2 { bytes: size, .. }
            | Load::Grpc { bytes: size, .. } => scale(size, sizes),
            Load::Events(_) | Load::Once | Load::WebSocket => {}
        }
        self
    }
}

pub(super) fn all() -> Vec<Row> {
    use Load::{Chunks, Datagrams, Events, Fields, Get, Once, Post, WebSocket};
    use Service::{Bridged, H2, Http, ManyInstances, Tcp, Udp};
    use Setup::{Logged, Plain, Threads, Tunnel};
    const MIB: usize = 1 << 20;
    let (small, large) = (Get(6), Get(MIB));
    let h2 = |streams, bytes| Load::H2 { streams, bytes };
    let grpc = |streams| Load::Grpc {
        streams,
        bytes: 100,
    };
    let row = |name, setup, service, load, connections| Row {
        name,
        setup,
        service,
        load,
        connections,
        quiet: 0,
    };
    vec![
        row("http-64", Plain, Http, small, 64),
        row("http-1", Plain, Http, small, 1),
        row("http-new-connection", Plain, Http, Once, 16),
        row("http-20-fields", Plain, Http, Fields(20), 64),
        row("http-post-4k", Plain, Http, Post(4096), 64),
        row("http-post-1m", Plain, Http, Post(MIB), 4),
        row("http-get-1m", Plain, Http, large, 4),
        row("http-sse-event", Plain, Http, Events(25), 64),
        row("http-200-chunks", Plain, Http, Chunks(200), 16),
        row("http-100-instances", Plain, ManyInstances, small, 64),
        row("websocket", Plain, Http, WebSocket, 64),
        row("h2-4x16", Plain, H2, h2(16, 6), 4),
        row("h2-2k-4x16", Plain, H2, h2(16, 2048), 4),
        row("h2-to-http1", Plain, Bridged, h2(16, 6), 4),
        row("h2-1m", Plain, H2, h2(2, MIB), 2),
        row("grpc-4x16", Plain, H2, grpc(16), 4),
        row("grpc-32x1", Plain, H2, grpc(1), 32),
        row("grpc-1", Plain, H2, grpc(1), 1),
        row("tcp-64", Plain, Tcp, small, 64),
        row("tcp-1", Plain, Tcp, small, 1),
        row("tcp-new-connection", Plain, Tcp, Once, 16),
        row("tcp-1m", Plain, Tcp, large, 4),
        row("udp-64", Plain, Udp, Datagrams(64), 64),
        Row {
            quiet: 1000,
            ..row("h2-beside-1000-quiet", Plain, H2, h2(16, 6), 4)
        },
        row("http-access-log-64", Logged, Http, small, 64),
        row("http-access-log-1", Logged, Http, small, 1),
        row("tunnel-http-64", Tunnel, Http, small, 64),
        row("tunnel-http-1", Tunnel, Http, small, 1),
        row("tunnel-grpc-4x16", Tunnel, H2, grpc(16), 4),
        row("tunnel-tcp-64", Tunnel, Tcp, small, 64),
        row("tunnel-tcp-1", Tunnel, Tcp, small, 1),
        row("tunnel-tcp-new", Tunnel, Tcp, Once, 16),
        row("tunnel-1m", Tunnel, Http, large, 4),
        row("threads-http-64", Threads, Http, small, 64),
        row("threads-http-1", Threads, Http, small, 1),
        row("threads-grpc-4x16", Threads, H2, grpc(16), 4),
    ]
}
