//! Facts about the host of this process on which its routes depend.

use std::{collections::BTreeSet, net::IpAddr};

use crate::Protocol;

/// The host of this process.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalHost {
    /// Address in the cluster, if known.
    pub address: Option<IpAddr>,
    /// Address of the services, which every host has for itself.
    pub bind: Option<IpAddr>,
    /// Addresses of bridges inside this host. Other hosts may have the same.
    pub inner: BTreeSet<IpAddr>,
    /// Ports that containers of this host publish, those of stopped ones included, which need them to start.
    pub published: BTreeSet<(Protocol, u16)>,
    /// ServicePorts of a container that is about to start and may publish their numbers, until that is known.
    pub expected: BTreeSet<u16>,
    /// Whether packets to a port of the bind address can be redirected to another port.
    pub can_redirect: bool,
    /// Names of the members to which this host cannot connect.
    pub unreachable: BTreeSet<String>,
}

impl LocalHost {
    /// Returns whether every host may have this address for itself.
    pub fn is_inner(&self, ip: IpAddr) -> bool {
        self.address != Some(ip) && (self.bind == Some(ip) || self.inner.contains(&ip))
    }
}
