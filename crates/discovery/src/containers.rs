//! Containers of this host by address and control group, to name the callers of services.

use std::{net::IpAddr, time::SystemTime};

/// Running and recently stopped containers, with or without a service of their own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Containers {}

impl Containers {
    /// Returns the service name of the container that had this address at this time.
    pub fn name_at(&self, _ip: IpAddr, _time: SystemTime) -> Option<&str> {
        None
    }

    /// Returns the service name of the container with this control group (version 2).
    pub fn name_in(&self, _control_group: u64) -> Option<&str> {
        None
    }

    /// Returns whether a container shares the network of the host.
    pub fn has_host_network(&self) -> bool {
        false
    }
}
