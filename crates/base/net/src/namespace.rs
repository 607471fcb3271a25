//! Sockets inside the network namespace of another process. Only Linux has such namespaces.
//!
//! A socket belongs to the namespace in which it was created. So the calling thread enters it for that one system call,
//! which needs `CAP_SYS_ADMIN`, and `CAP_SYS_PTRACE` for the process of another user.

use std::{io, net::SocketAddr};

use catalog::Namespace;
use tokio::net::TcpSocket;

/// Creates a socket for a connection to `address`, behind `entrance` if there is one. Also returns the address to connect to.
///
/// # Errors
/// As [`inside`].
pub fn tcp_socket(
    address: SocketAddr,
    entrance: Option<Namespace>,
) -> io::Result<(TcpSocket, SocketAddr)> {
    socket(address, entrance, |address| match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    })
}

/// The same for any socket that `create` makes for the address to connect to.
///
/// # Errors
/// As [`inside`].
pub fn socket<S>(
    address: SocketAddr,
    entrance: Option<Namespace>,
    create: impl FnOnce(SocketAddr) -> io::Result<S>,
) -> io::Result<(S, SocketAddr)> {
    let Some(Namespace { process, inode, ip }) = entrance else {
        return Ok((create(address)?, address));
    };
    let address = SocketAddr::new(ip, address.port());
    Ok((inside(process, inode, || create(address))?, address))
}

/// Calls `create` inside the network namespace of `process`, if that still has this `inode`. It runs on the calling
/// thread, so in a task it must not block.
///
/// # Errors
/// If the process has ended, if this one lacks the privileges, or if `create` fails.
#[cfg(target_os = "linux")]
pub fn inside<T>(
    process: u32,
    inode: u64,
    create: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    use std::{
        fs::File,
        os::{fd::AsFd as _, unix::fs::MetadataExt as _},
    };

    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    let enter = |namespace: &File| {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
    };
    let own = File::open("/proc/thread-self/ns/net")?;
    let other = File::open(format!("/proc/{process}/ns/net"))?;
    if other.metadata()?.ino() != inode {
        return Err(io::ErrorKind::NotFound.into());
    }
    // The owner of a user namespace may enter its networks, but not return.
    enter(&own)?;
    enter(&other)?;
    let created = create();
    if enter(&own).is_err() {
        // All later sockets of this thread would belong to the container.
        std::process::abort();
    }
    created
}

/// Fails, as this system has no network namespaces.
///
/// # Errors
/// Always.
#[cfg(not(target_os = "linux"))]
pub fn inside<T>(_: u32, _: u64, _: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    Err(io::ErrorKind::Unsupported.into())
}
