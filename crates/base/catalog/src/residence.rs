//! Identity of the containers that this host reaches at private addresses.
//!
//! An engine gives the address of a container that has ended to the next one at once, and the agent may learn of that late
//! or never. So a route carries more than the address: things that end no later than the container's hold of the address,
//! and whose numbers the kernel does not reuse soon. `net::residence` tests them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// A container of this host with private ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateContainer {
    /// Address in its record.
    pub ip: IpAddr,
    /// Signs that it still has this address.
    pub residence: Residence,
    /// Its namespace, if connections must start there.
    pub namespace: Option<Namespace>,
}

/// Signs that an address still belongs to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Residence {
    /// The engine has not confirmed the address. It may be that of any container.
    Unknown,
    /// The address is the container's while all of these exist.
    Known {
        /// The host's end of its link, if that is on a bridge. Engines delete it before they free the address.
        port: Option<BridgePort>,
        /// Its first process, if this host sees it. The port may be that of a shared network, and an engine that has crashed
        /// may leave it behind.
        process: Option<u32>,
    },
}

/// An interface of this host that is part of a bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BridgePort {
    /// Its index. The kernel counts these upwards in each network namespace.
    pub index: u32,
    /// Tells it from the interface with this index in a later namespace.
    name_hash: u64,
    /// Index of its bridge.
    pub bridge: u32,
}

/// Network namespace of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    /// A process in it.
    pub process: u32,
    /// Its inode, which tells it from the namespace of a later process with the same ID.
    pub inode: u64,
    /// Address of the container inside it.
    pub ip: IpAddr,
}

impl BridgePort {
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
