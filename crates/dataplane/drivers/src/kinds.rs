//! The data planes that `SIDECAR_PROXY` can select, and how each is started. To add a data plane,
//! add a module to this crate and a variant to [`DataPlaneKind`].

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use routes::Routes;
use tokio_util::task::TaskTracker;

use crate::{
    envoy,
    haproxy::{HaproxyConfig, HaproxyPlane},
};
use proxy::plane::{DataPlane, DataPlaneRunner};

/// The combination of data planes that a host runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataPlaneKind {
    /// The built-in proxy serves all ports.
    Builtin,
    /// BPF programs in the kernel redirect clients straight to instances. The built-in proxy serves
    /// the clients and ports that the programs cannot.
    Kernel,
    /// HAProxy serves the ports that it can; the built-in proxy serves the rest.
    Haproxy,
    /// Envoy serves the ports that it can; the built-in proxy serves the rest.
    Envoy,
    /// No data plane.
    None,
}

/// Ports that the built-in proxy serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BuiltinProxyPortScope {
    /// All ports.
    All,
    /// The built-in proxy serves only the ports that other data planes cannot: UDP ports, ports
    /// that containers on this host publish, and ports with an instance that only the built-in
    /// proxy can reach (through a tunnel, or because its port is not published).
    Fallback,
    /// The built-in proxy serves no service port. It still serves stand-ins (placeholder containers
    /// that carry a service's name), and tunnels to this host's instances.
    None,
}

impl BuiltinProxyPortScope {
    /// Returns the subset of `routes` that the built-in proxy serves.
    pub fn filter_to_served_routes(self, routes: &Routes) -> Routes {
        match self {
            Self::All => routes.clone(),
            Self::Fallback => routes.builtin_subset(),
            Self::None => Routes {
                tunnels: routes.tunnels.clone(),
                named: routes.named.clone(),
                scrapes: routes.scrapes.clone(),
                retained_instances: routes.retained_instances.clone(),
                former_addresses: routes.former_addresses.clone(),
                homes: routes.homes.clone(),
                port_confirmations: routes.port_confirmations.clone(),
                number: routes.number,
                ..Routes::default()
            },
        }
    }
}

/// Everything needed to start a data plane.
#[derive(Debug)]
pub struct DataPlaneSetup<'a> {
    /// The channel that sends route updates to the data planes, and the registry of their status
    /// reports.
    pub planes: &'a DataPlaneRunner,
    /// Tasks that the agent awaits on shutdown.
    pub tasks: &'a TaskTracker,
    /// The bind address: the IP address at which clients on this host reach services.
    pub bind: IpAddr,
    /// The agent's gossip port. It also serves as an ID that tells apart several agents in one
    /// network namespace.
    pub gossip_port: u16,
    /// Ports of the agent itself.
    pub reserved_ports: Vec<u16>,
    /// The cgroup whose connections are redirected; by default all processes of this machine.
    pub control_group: Option<PathBuf>,
    /// Settings of HAProxy.
    pub haproxy: HaproxyConfig,
    /// Client for Envoy's admin interface, from which its counters are read.
    pub envoy_admin: envoy::EnvoyAdminClient,
}

impl DataPlaneKind {
    /// All kinds, in the order in which messages list them.
    pub const ALL: [Self; 5] = [
        Self::Builtin,
        Self::Kernel,
        Self::Haproxy,
        Self::Envoy,
        Self::None,
    ];

    /// Returns the kind with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the name of this kind of data plane, as used in `SIDECAR_PROXY` and in the API's
    /// `plane` field.
    pub fn name(self) -> &'static str {
        match self {
            Self::Builtin => "builtin",
            Self::Kernel => "kernel",
            Self::Haproxy => "haproxy",
            Self::Envoy => "envoy",
            Self::None => "none",
        }
    }

    /// Returns the name of this kind of data plane for log messages.
    pub fn display_name(self) -> &'static str {
        match self {
            Self::Builtin => "the built-in proxy",
            Self::Kernel => "the kernel and the built-in proxy",
            Self::Haproxy => "HAProxy",
            Self::Envoy => "Envoy",
            Self::None => "no data plane",
        }
    }

    /// Returns which ports the built-in proxy serves when the host runs this kind of data plane.
    pub fn builtin_proxy_port_scope(self) -> BuiltinProxyPortScope {
        match self {
            Self::Builtin | Self::Kernel => BuiltinProxyPortScope::All,
            Self::Haproxy | Self::Envoy => BuiltinProxyPortScope::Fallback,
            Self::None => BuiltinProxyPortScope::None,
        }
    }

    /// Starts the data planes other than the built-in proxy.
    pub fn start(self, setup: DataPlaneSetup<'_>) {
        match self {
            Self::Kernel => start_kernel(setup),
            Self::Haproxy => start_haproxy(setup),
            Self::Envoy => register_envoy_counters(setup),
            Self::Builtin | Self::None => {}
        }
    }
}

impl DataPlaneSetup<'_> {
    fn spawn_plane(&self, plane: impl DataPlane) {
        sys::task::spawn_tracked(self.tasks, self.planes.start_control_loop(plane));
    }
}

#[cfg(target_os = "linux")]
fn start_kernel(setup: DataPlaneSetup<'_>) {
    setup.spawn_plane(crate::kernel::KernelPlane::new(
        crate::kernel::KernelPlaneSettings {
            bind: setup.bind,
            gossip_port: setup.gossip_port,
            reserved_ports: setup.reserved_ports.clone(),
            control_group: setup.control_group.clone(),
        },
    ));
}

#[cfg(not(target_os = "linux"))]
fn start_kernel(_: DataPlaneSetup<'_>) {
    tracing::warn!("only Linux has BPF; the built-in proxy serves all services");
}

fn start_haproxy(setup: DataPlaneSetup<'_>) {
    let (config, reserved) = (setup.haproxy.clone(), setup.reserved_ports.clone());
    setup.spawn_plane(HaproxyPlane::new(
        config,
        setup.bind,
        reserved,
        setup.planes,
    ));
}

/// Registers only Envoy's counters. The xDS server is started elsewhere, as it runs with every kind
/// of data plane.
fn register_envoy_counters(setup: DataPlaneSetup<'_>) {
    let counters = Arc::new(setup.envoy_admin);
    setup
        .planes
        .reports
        .set_counters("envoy-admin", Some(counters));
}
