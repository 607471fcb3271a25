//! Evidence of which local container owns a private IP address.
//!
//! When a container exits, Docker immediately gives its address to the next container. The agent
//! may learn of that late or never, so an address alone could route traffic to the wrong container.
//!
//! Each route therefore also names kernel objects: the container's veth interface and its PID. They
//! disappear no later than the container loses the address, and the kernel does not reuse their IDs
//! soon. `net::address_ownership` checks that they still exist.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// A container of this host with private ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerWithPrivatePorts {
    /// The address in the container's record.
    pub ip: IpAddr,
    /// Evidence that the container still has this address.
    #[serde(rename = "residence")]
    pub address_ownership: AddressOwnership,
    /// The container's network namespace, if connections must be opened from inside it.
    pub namespace: Option<NetworkNamespace>,
}

/// Evidence that an address still belongs to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AddressOwnership {
    /// The Docker daemon has not confirmed the address, so it may belong to any container.
    Unknown,
    /// The container owns the address for as long as `port` and `process` still exist.
    Known {
        /// The host's end of the container's veth pair, if it is on a bridge. Docker deletes it
        /// before freeing the address.
        port: Option<BridgeMemberInterface>,
        /// PID of the container's first process, if this host can see it. The veth interface in
        /// `port` is not enough evidence on its own: it may belong to a shared network, or be left
        /// behind by a crashed Docker daemon.
        process: Option<u32>,
    },
}

/// An interface of this host that is part of a bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BridgeMemberInterface {
    /// The interface index. The kernel assigns these in increasing order within each network
    /// namespace.
    pub index: u32,
    /// Hash of the interface's name. It tells this interface apart from one that has the same index
    /// in a recreated network namespace.
    name_hash: u64,
    /// Interface index of the bridge.
    pub bridge: u32,
}

/// Network namespace of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkNamespace {
    /// PID of a process in the namespace.
    pub process: u32,
    /// The namespace's inode, which distinguishes it from that of a later process with the same
    /// PID.
    pub inode: u64,
    /// The container's address inside the namespace.
    pub ip: IpAddr,
}

impl BridgeMemberInterface {
    /// The interface with this index and name.
    pub fn new(index: u32, name: &str, bridge: u32) -> Self {
        let name_hash = xxh3_64(name.as_bytes());
        Self {
            index,
            name_hash,
            bridge,
        }
    }
}
