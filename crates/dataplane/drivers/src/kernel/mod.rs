//! Kernel data plane: the kernel steers connections to `tcp`-mode services, and datagrams, to their
//! endpoints, so that no process copies their data.
//!
//! When a process on this host connects to a service, the BPF programs in `program.c` replace the
//! address with that of an instance. From then on the connection is direct, without any cost per
//! packet.
//!
//! Submodules:
//! - `driver` is the data plane; `attachment` loads the programs, and pins them so that they
//!   outlive the agent.
//! - `balancer` writes routes to the BPF maps in `tables`, using the pure modules `eligibility` and
//!   `round_robin`.
//! - `calls` reads the connection counts by client and service.
//! - `removed_endpoints`, `host_probe` and `closing` find dead endpoints and close their
//!   connections.
//! - `masquerade` applies source NAT to connections from networks behind this host.
//!
//! The built-in proxy has every route as well. It serves clients that the programs do not see or do
//! not redirect, and all clients where the programs cannot be attached. The next agent reads the
//! maps and changes only the differences.
//!
//! Sources: `linux/bpf.h`, `linux/inet_diag.h`; Cilium's `bpf_sock.c`.

#[cfg(target_os = "linux")]
mod attachment;
#[cfg(target_os = "linux")]
mod balancer;
#[cfg(target_os = "linux")]
mod calls;
#[cfg(target_os = "linux")]
mod closing;
#[cfg(target_os = "linux")]
mod driver;
#[cfg(target_os = "linux")]
mod eligibility;
#[cfg(target_os = "linux")]
pub mod host_probe;
#[cfg(target_os = "linux")]
mod masquerade;
#[cfg(target_os = "linux")]
pub mod removed_endpoints;
#[cfg(target_os = "linux")]
pub(crate) mod round_robin;
#[cfg(target_os = "linux")]
pub(crate) mod tables;

use std::{net::IpAddr, path::PathBuf};

#[cfg(target_os = "linux")]
pub use self::{
    attachment::{
        can_detach_programs, check_can_attach, detach_or_log, leftover_programs_warning,
        try_detach_bpf_programs,
    },
    driver::KernelPlane,
};
pub use proxy::plane::status::kernel::{
    KernelEndpoint, KernelPort, KernelRedirectMechanism, KernelStatus, KernelSyncState,
};

/// Settings of the kernel data plane, fixed at startup.
#[derive(Debug, Clone)]
pub struct KernelPlaneSettings {
    /// The bind address: the IP address at which clients on this host reach services.
    pub bind: IpAddr,
    /// The agent's gossip port. It also serves as an ID that tells apart several agents in one
    /// network namespace.
    pub gossip_port: u16,
    /// The agent's own ports, whose connections are never redirected.
    pub reserved_ports: Vec<u16>,
    /// The cgroup whose connections are redirected; by default all processes of this machine.
    pub control_group: Option<PathBuf>,
}
