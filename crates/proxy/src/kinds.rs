//! The values of `SIDECAR_PROXY`. A new data plane is a folder of this crate and one row of [`KINDS`].

use std::{net::IpAddr, path::PathBuf};

use tokio_util::task::TaskTracker;

use crate::{
    builtin::Share,
    envoy,
    haproxy::{HaproxyConfig, HaproxyPlane},
    plane::{Plane, Planes, Report},
};

/// All kinds, in the order of messages.
pub const KINDS: &[Kind] = &[
    kind("builtin", "the built-in proxy", Share::All, |_| {}),
    kind("kernel", KERNEL_TITLE, Share::All, start_kernel),
    kind("haproxy", "HAProxy", Share::Relayed, start_haproxy),
    kind("envoy", "Envoy", Share::Relayed, start_envoy),
    kind("none", "no data plane", Share::None, |_| {}),
];
const KERNEL_TITLE: &str = "the kernel and the built-in proxy";

/// A choice of data planes for a host.
#[derive(Debug)]
pub struct Kind {
    /// Value of `SIDECAR_PROXY`, and of `plane` in the API.
    pub name: &'static str,
    /// Name in log lines.
    pub title: &'static str,
    /// Ports of the built-in proxy, which the agent starts.
    pub builtin: Share,
    /// Starts the other data planes.
    pub start: fn(Setup<'_>),
}

/// Inputs of a data plane that starts.
#[derive(Debug)]
pub struct Setup<'a> {
    /// Views and reports.
    pub planes: &'a Planes,
    /// Tasks that the agent awaits at its end.
    pub tasks: &'a TaskTracker,
    /// Address of the services.
    pub bind: IpAddr,
    /// Gossip port of the agent. It distinguishes agents in one network namespace.
    pub gossip_port: u16,
    /// Ports of the agent itself.
    pub reserved_ports: Vec<u16>,
    /// Control group of the clients; by default all programs of this machine.
    pub control_group: Option<PathBuf>,
    /// Settings of HAProxy.
    pub haproxy: HaproxyConfig,
    /// Source of Envoy's counters.
    pub envoy_admin: envoy::Admin,
}

impl Kind {
    /// Returns the kind with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.name == name)
    }
}

impl Setup<'_> {
    fn drive(&self, plane: impl Plane) {
        self.tasks.spawn(self.planes.drive(plane));
    }
}

const fn kind(
    name: &'static str,
    title: &'static str,
    builtin: Share,
    start: fn(Setup<'_>),
) -> Kind {
    Kind {
        name,
        title,
        builtin,
        start,
    }
}

#[cfg(target_os = "linux")]
fn start_kernel(setup: Setup<'_>) {
    setup.drive(crate::kernel::KernelPlane::new(crate::kernel::Settings {
        bind: setup.bind,
        gossip_port: setup.gossip_port,
        reserved_ports: setup.reserved_ports.clone(),
        control_group: setup.control_group.clone(),
    }));
}

#[cfg(not(target_os = "linux"))]
fn start_kernel(_: Setup<'_>) {
    tracing::warn!("only Linux has BPF; the built-in proxy serves all services");
}

fn start_haproxy(setup: Setup<'_>) {
    let (config, reserved) = (setup.haproxy.clone(), setup.reserved_ports.clone());
    setup.drive(HaproxyPlane::new(
        config,
        setup.bind,
        reserved,
        setup.planes,
    ));
}

/// The xDS server runs beside every kind, so only Envoy's counters are added here.
fn start_envoy(setup: Setup<'_>) {
    let report = Report::of(setup.envoy_admin);
    setup.planes.reports.publish("envoy-admin", report);
}
