//! Common parts of the loaders of BPF programs: that of `steering`, and that of the kernel data plane in `control`.

mod error;

use std::net::IpAddr;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::error::{KernelError, locked_memory_kib};

/// Raises the limit of locked memory, as which maps count before Linux 5.11. More than the hard limit needs a privilege.
pub fn raise_locked_memory() {
    for maximum in [getrlimit(Resource::Memlock).maximum, None] {
        let current = maximum;
        let _ = setrlimit(Resource::Memlock, Rlimit { current, maximum });
    }
}

/// An address as the programs read it: IPv4 is mapped to IPv6, and everything is in network byte order.
pub fn ip_bytes(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}
