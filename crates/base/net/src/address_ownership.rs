//! Checks that a container still owns its IP address; see [`AddressOwnership`]. The
//! check needs no privilege, Docker daemon or agent, takes two system calls, and waits for no
//! kernel lock.
//!
//! Code that sends traffic directly to a container's own IP address must run the check after each
//! TCP connect, and before each datagram.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    os::{fd::AsFd, unix::net::UnixDatagram},
};

use catalog::{AddressOwnership, BridgeMemberInterface};
use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};

/// Checks that a container still owns its IP address. Always succeeds if `ownership` is `None`,
/// which stands for an address that is not a container's.
///
/// If the check succeeds, any connection that was established before the check leads to the
/// intended container. `socket` can be any socket in the host's network namespace.
///
/// # Errors
/// `ConnectionRefused` if the container has lost the address, or Docker has not confirmed it.
pub fn verify_ownership(ownership: Option<AddressOwnership>, socket: impl AsFd) -> io::Result<()> {
    let reason = match ownership {
        None => return Ok(()),
        Some(AddressOwnership::Unknown) => "Docker has not confirmed the address of its container",
        Some(AddressOwnership::Known { port, process }) => {
            let has_port = port.is_none_or(|port| {
                bridge_port_by_index(port.index, port.bridge, socket) == Some(port)
            });
            if has_port && process.is_none_or(is_running) {
                return Ok(());
            }
            "its container no longer has this address"
        }
    };
    Err(io::Error::new(ErrorKind::ConnectionRefused, reason))
}

/// Binds `socket`, which is about to connect to a container at `address`, to that container's
/// bridge interface. Otherwise a route added later, for example by a VPN, could send the socket's
/// packets to another machine. Linux before 5.7 requires `CAP_NET_RAW` for this.
pub fn bind_to_bridge(ownership: Option<AddressOwnership>, socket: impl AsFd, address: SocketAddr) {
    #[cfg(target_os = "linux")]
    if let Some(AddressOwnership::Known {
        port: Some(port), ..
    }) = ownership
    {
        let (socket, bridge) = (socket2::SockRef::from(&socket), port.bridge.try_into().ok());
        let bound = match address {
            SocketAddr::V4(_) => socket.bind_device_by_index_v4(bridge),
            SocketAddr::V6(_) => socket.bind_device_by_index_v6(bridge),
        };
        if let Err(error) = bound {
            tracing::debug!(%error, "cannot bind a socket to the bridge of its container");
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (ownership, socket, address);
}

/// Returns whether the container was known to own its address, and no longer does.
pub fn has_lost_address(ownership: AddressOwnership) -> bool {
    // The check needs a socket. If none can be opened, as when file descriptors run out, assume
    // that the container still has its address.
    let Ok(socket) = UnixDatagram::unbound() else {
        return false;
    };
    ownership != AddressOwnership::Unknown && verify_ownership(Some(ownership), socket).is_err()
}

/// Looks up the interface with this index, and returns it as a [`BridgeMemberInterface`] of
/// `bridge`; `None` if no such interface exists. Does not check that the interface is really
/// attached to the bridge.
#[cfg(target_os = "linux")]
pub(crate) fn bridge_port_by_index(
    index: u32,
    bridge: u32,
    socket: impl AsFd,
) -> Option<BridgeMemberInterface> {
    let name = rustix::net::netdevice::index_to_name_inlined(socket, index).ok()?;
    Some(BridgeMemberInterface::new(index, name.as_str(), bridge))
}

#[cfg(not(target_os = "linux"))]
fn bridge_port_by_index(_: u32, _: u32, _: impl AsFd) -> Option<BridgeMemberInterface> {
    None
}

fn is_running(process: u32) -> bool {
    let process = i32::try_from(process).ok().and_then(Pid::from_raw);
    // Only ESRCH means that the process is gone; another user's process yields EPERM.
    process.is_some_and(|process| test_kill_process(process) != Err(Errno::SRCH))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::interfaces::LOOPBACK_INDEX;

    fn is_confirmed(ownership: Option<AddressOwnership>) -> bool {
        let socket = UnixDatagram::unbound().expect("a socket");
        verify_ownership(ownership, socket).is_ok()
    }

    #[test]
    fn residence_needs_its_port_and_its_process() {
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let (running, ended) = (Some(std::process::id()), Some(child.id()));
        let present = Some(BridgeMemberInterface::new(LOOPBACK_INDEX, "lo", 0));
        for (port, process, is_there) in [
            (present, running, true),
            (present, None, true),
            (None, running, true),
            (present, ended, false),
            (
                Some(BridgeMemberInterface::new(LOOPBACK_INDEX, "veth1", 0)),
                running,
                false,
            ),
            (
                Some(BridgeMemberInterface::new(1 << 30, "lo", 0)),
                running,
                false,
            ),
        ] {
            let ownership = AddressOwnership::Known { port, process };
            assert_eq!(is_confirmed(Some(ownership)), is_there, "{ownership:?}");
            assert_eq!(has_lost_address(ownership), !is_there, "{ownership:?}");
        }
    }

    #[test]
    fn unknown_residence_is_refused_but_has_not_ended() {
        assert!(is_confirmed(None));
        assert!(!is_confirmed(Some(AddressOwnership::Unknown)));
        assert!(!has_lost_address(AddressOwnership::Unknown));
    }
}
