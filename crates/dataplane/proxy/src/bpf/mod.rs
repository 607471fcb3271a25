//! Code shared by the two BPF loaders: the one in the module `steering`, and the one for the kernel
//! data plane in the crate `drivers`.

mod error;

use std::net::IpAddr;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::error::{KernelError, relevant_memlock_kib};

/// Raises `RLIMIT_MEMLOCK`, which BPF maps count against before Linux 5.11. It is raised to the
/// hard limit, and then to unlimited if this process has the privilege.
pub fn raise_memlock_limit() {
    for maximum in [getrlimit(Resource::Memlock).maximum, None] {
        let current = maximum;
        let _ = setrlimit(Resource::Memlock, Rlimit { current, maximum });
    }
}

/// Encodes an address for the BPF programs: IPv4 is mapped to IPv6, in network byte order.
pub fn ip_to_ipv6_bytes(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}
