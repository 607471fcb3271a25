//! Sockets inside the network namespace of another process. Only Linux has such namespaces.
//!
//! A socket belongs to the namespace in which it was created. So the calling thread enters it for
//! that one system call, which needs `CAP_SYS_ADMIN`, and `CAP_SYS_PTRACE` for the process of
//! another user.

use std::{io, net::SocketAddr};

use catalog::NetworkNamespace;
use tokio::net::TcpSocket;

/// Creates a TCP socket for connecting to `address`, inside the given network namespace if there is
/// one. Also returns the address to connect to, since the IP address may differ inside the
/// namespace.
///
/// # Errors
/// As [`run_in_namespace`].
pub fn tcp_socket(
    address: SocketAddr,
    namespace: Option<NetworkNamespace>,
) -> io::Result<(TcpSocket, SocketAddr)> {
    socket_in_namespace(address, namespace, |address| match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    })
}

/// Like [`tcp_socket`], for any type of socket. `create` gets the address to connect to.
///
/// # Errors
/// As [`run_in_namespace`].
pub fn socket_in_namespace<S>(
    address: SocketAddr,
    namespace: Option<NetworkNamespace>,
    create: impl FnOnce(SocketAddr) -> io::Result<S>,
) -> io::Result<(S, SocketAddr)> {
    let Some(NetworkNamespace { process, inode, ip }) = namespace else {
        return Ok((create(address)?, address));
    };
    let address = SocketAddr::new(ip, address.port());
    Ok((
        run_in_namespace(process, inode, || create(address))?,
        address,
    ))
}

/// Calls `create` inside the network namespace of `process`, if that namespace still has this
/// `inode`. `create` runs on the calling thread, so in an async task it must not block.
///
/// # Errors
/// If `process` has exited, this process lacks the privileges, or `create` fails.
#[cfg(target_os = "linux")]
pub fn run_in_namespace<T>(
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
    // Enter this thread's own namespace first, to check that the thread will be able to return. The
    // owner of a user namespace may enter the network namespaces in it, yet lack the privilege to
    // come back.
    enter(&own)?;
    enter(&other)?;
    let created = create();
    if enter(&own).is_err() {
        // The thread could not return to its own namespace. Abort, because all its later sockets
        // would otherwise be created in the container's namespace.
        std::process::abort();
    }
    created
}

/// Fails, as this system has no network namespaces.
///
/// # Errors
/// Always.
#[cfg(not(target_os = "linux"))]
pub fn run_in_namespace<T>(_: u32, _: u64, _: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    Err(io::ErrorKind::Unsupported.into())
}
