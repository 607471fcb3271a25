//! DNS over TCP, for answers that did not fit into a datagram.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::timeout,
};

use super::{
    answer::{QueryTransport, answer_query},
    status::SharedDnsStatus,
    zone::Zone,
};
use sys::process::descriptors;

/// Maximum number of concurrent connections, further capped at a sixteenth of the file descriptor
/// limit. Additional clients wait.
pub const TCP_CONNECTIONS_MAX: usize = 128;
/// Maximum length of a query over TCP, in bytes. Real clients send about a tenth of that.
const QUERY_BYTES_MAX: usize = 4096;
/// Timeout for receiving a whole question, and for sending an answer.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after a failed accept, so that running out of file descriptors does not become a busy
/// loop.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts TCP connections and answers their queries until the task is dropped.
pub(super) async fn serve(
    listener: TcpListener,
    zones_rx: watch::Receiver<Arc<Zone>>,
    status: Arc<SharedDnsStatus>,
) {
    let connections_max = TCP_CONNECTIONS_MAX
        .min(descriptors::open_files_limit() / 16)
        .max(1);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= connections_max {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
            continue;
        };
        let (zones_rx, status) = (zones_rx.clone(), status.clone());
        sys::task::spawn_in_join_set(&mut connections, async move {
            // A client that disconnects or is too slow needs no report.
            let _ = serve_connection(stream, &zones_rx, &status).await;
        });
    }
}

/// Answers the queries of one TCP connection in order. Each message has a length prefix.
async fn serve_connection(
    mut stream: TcpStream,
    zones_rx: &watch::Receiver<Arc<Zone>>,
    status: &SharedDnsStatus,
) -> io::Result<()> {
    let mut question = Vec::new();
    let mut message = Vec::new();
    loop {
        timeout(IO_TIMEOUT, async {
            let length = usize::from(stream.read_u16().await?);
            if length > QUERY_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
            question.resize(length, 0);
            stream.read_exact(&mut question).await
        })
        .await??;
        let zone = zones_rx.borrow().clone();
        let rotation = rand::random::<u32>() as usize;
        let Some(answered) = answer_query(
            &question,
            QueryTransport::Stream,
            &zone,
            rotation,
            &mut message,
        ) else {
            return Ok(());
        };
        status.count_answer(&answered);
        let length = u16::try_from(message.len()).map_err(io::Error::other)?;
        message.splice(..0, length.to_be_bytes());
        timeout(IO_TIMEOUT, stream.write_all(&message)).await??;
    }
}
