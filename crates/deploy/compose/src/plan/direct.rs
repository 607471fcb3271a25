//! Handles services with the label `SidecarDirect`, which local callers reach without a stand-in.
//! Does no I/O.
//!
//! On the host of such a service, Docker's DNS resolves its names as in plain Compose, and callers
//! may cache the IP address. So a deploy gives the new container the address of the old one. The
//! callers are recreated when the service loses the label or leaves the host.

use crate::plan::Plan;

impl Plan<'_> {
    /// Whether a service runs on this host with the label `SidecarDirect`.
    pub(crate) fn is_local_and_direct(&self, name: &str) -> bool {
        self.local.contains(name) && self.project.services[name].has_sidecar_direct_label()
    }

    /// Whether the service's existing container has the label `SidecarDirect`.
    pub(crate) fn container_has_direct_label(&self, name: &str) -> bool {
        self.containers_of(name)
            .any(|own| own.is_direct && !own.is_stand_in)
    }
}
