//! Tells a client that has failed access control why it is refused, if its protocol allows that.

use std::{sync::Arc, time::Duration};

use catalog::ProxyMode;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::builtin::{proxy_state::ProxyState, tcp::connection::close_with_reset};

/// Maximum number of refused clients that get a response at a time. Further ones get a reset, so
/// that strangers cannot use up the descriptors of the host's own clients.
pub(in crate::builtin) const EXPLAINED_REFUSALS_MAX: usize = 8;
/// Time for a refused client to send its request and to read the response.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// It names no service, and ends with the connection.
const RESPONSE: &str = "HTTP/1.1 403 Forbidden\r\n\
    content-type: text/plain\r\n\
    proxy-status: sidecar; error=http_request_denied\r\n\
    connection: close\r\n\r\n\
    sidecar: this port serves only its host and that host's containers. To admit this machine, \
    add it to SIDECAR_PRIVATE_CLIENTS on the host\n";

/// Closes the connection of a refused client: in the HTTP modes with status 403, and otherwise with
/// a reset.
pub(super) fn refuse(mut client: TcpStream, mode: ProxyMode, shared: &ProxyState) {
    let permit = Arc::clone(&shared.explained_refusals).try_acquire_owned();
    let (ProxyMode::Http | ProxyMode::Ws, Ok(permit)) = (mode, permit) else {
        return close_with_reset(client);
    };
    shared.connections.spawn(async move {
        let responding = async {
            let mut ignored = [0; 1024];
            // Clients discard a response that arrives before their request.
            let mut count = client.read(&mut ignored).await?;
            client.write_all(RESPONSE.as_bytes()).await?;
            client.shutdown().await?;
            // Closing with unread data would reset the connection, and could lose the response.
            while count > 0 {
                count = client.read(&mut ignored).await?;
            }
            std::io::Result::Ok(())
        };
        if timeout(REFUSAL_TIMEOUT, responding).await.is_err() {
            close_with_reset(client);
        }
        drop(permit);
    });
}
