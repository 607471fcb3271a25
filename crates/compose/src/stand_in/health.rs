//! Health check of a stand-in.
//!
//! An engine starts a process for each check, which costs far more than all else that a stand-in does. So a check ends only
//! when it has news for the engine, and sleeps until then. The first news is that the service is routed: the container is
//! `starting` before, and `depends_on` waits.

use std::{
    io::{self, Read as _},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixStream},
    },
};

use tokio::{io::AsyncWriteExt as _, net::UnixListener, sync::watch};

/// Abstract name of the socket for checks, in the network of the container.
const SOCKET_NAME: &str = "sidecar-stand-in";

/// Waits for the result of one check.
pub(super) fn check() -> io::Result<()> {
    let mut is_routed = [0];
    UnixStream::connect_addr(&SocketAddr::from_abstract_name(SOCKET_NAME)?)?
        .read_exact(&mut is_routed)?;
    match is_routed {
        [0] => Err(io::Error::other("the service has no healthy instance")),
        _ => Ok(()),
    }
}

/// Answers checks, without end.
pub(super) async fn answer(mut is_routed_rx: watch::Receiver<bool>) -> io::Result<()> {
    let listener = UnixListener::bind(format!("\0{SOCKET_NAME}"))?;
    let mut counts_as_healthy = false;
    let (mut check, _) = listener.accept().await?;
    loop {
        let has_news = tokio::select! {
            _ = is_routed_rx.wait_for(|is_routed| *is_routed != counts_as_healthy) => true,
            next = listener.accept() => {
                check = next?.0;
                false
            }
        };
        if has_news {
            let is_routed = !counts_as_healthy;
            let answered = check.write_all(&[u8::from(is_routed)]).await;
            counts_as_healthy = is_routed && answered.is_ok();
            (check, _) = listener.accept().await?;
        } else {
            // An engine that begins a second check has given up the first, or has restarted and forgotten the state.
            counts_as_healthy = false;
        }
    }
}
