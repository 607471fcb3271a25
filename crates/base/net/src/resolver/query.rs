//! Sends a DNS query to the configured name servers, trying one after the other.

use std::{
    io,
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use hickory_proto::{
    op::{Message, MessageType, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::settings::ResolvConf;
use crate::interfaces::wildcard_address_for;
use sys::process::descriptors;

/// Timeout per name server in the first round of queries. It is short, so that a dead first server
/// does not use up a health check's time. Slow servers get the full timeout in later rounds.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a UDP response from a name server, in bytes.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// The records that answer a query; none for a name that does not exist.
#[derive(Debug)]
pub(super) struct QueryAnswer {
    pub(super) records: Vec<RData>,
    /// How long the records may be cached.
    pub(super) ttl: Duration,
    /// Whether `records` may lack addresses, because one of the A and AAAA queries failed.
    pub(super) is_partial: bool,
}

/// Error of a query that no name server answered.
#[derive(Debug)]
pub(super) struct QueryError {
    /// A message that lists the failure at each name server.
    pub(super) reason: String,
    /// Whether a server timed out, in which case another query would wait just as long.
    pub(super) is_timeout: bool,
    /// The local error, such as running out of file descriptors, that prevented a query.
    pub(super) local_error: Option<io::Error>,
}

/// Queries the name servers in order for the records of one type, and returns the first answer,
/// even if it says that the name does not exist.
pub(super) async fn query(
    settings: &ResolvConf,
    name: &Name,
    kind: RecordType,
) -> Result<QueryAnswer, QueryError> {
    static NEXT_SERVER_INDEX: AtomicUsize = AtomicUsize::new(0);
    let addresses = settings.servers_for(name);
    let mut servers: Vec<(SocketAddr, String)> = addresses
        .iter()
        .map(|server| (*server, String::new()))
        .collect();
    if settings.rotates {
        let rotation = NEXT_SERVER_INDEX.fetch_add(1, Ordering::Relaxed);
        servers.rotate_left(rotation % addresses.len());
    }
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name.clone(), kind));
    let mut is_timeout = false;
    let mut local_error = None;
    for round in 0..settings.attempts {
        let limit = match round {
            0 if settings.attempts > 1 => settings.timeout.min(FIRST_ATTEMPT_TIMEOUT),
            _ => settings.timeout,
        };
        is_timeout = false;
        // Later rounds retry only the servers that timed out, since they may just have been busy. A
        // server that returned an error is not asked again.
        for (server, failure) in servers
            .iter_mut()
            .filter(|server| round == 0 || server.1.is_empty())
        {
            match timeout(limit, query_server(*server, &message, settings.is_tcp_only)).await {
                Ok(Ok(response)) => match response.metadata.response_code {
                    ResponseCode::NoError | ResponseCode::NXDomain => {
                        return Ok(extract_answer(response, name, kind));
                    }
                    code => *failure = format!("{}: {code}", server.ip()),
                },
                Ok(Err(error)) => {
                    *failure = format!("{}: {error}", server.ip());
                    local_error = Some(error)
                        .filter(descriptors::is_resource_exhaustion)
                        .or(local_error);
                }
                Err(_) => is_timeout = true,
            }
        }
        if !is_timeout {
            break;
        }
    }
    let reasons = servers.into_iter().map(|(server, failure)| {
        if failure.is_empty() {
            format!("{}: no answer", server.ip())
        } else {
            failure
        }
    });
    Err(QueryError {
        reason: format!("name server {}", reasons.collect::<Vec<_>>().join(", ")),
        is_timeout,
        local_error,
    })
}

/// Extracts the records of type `kind` for `name` from a response, following aliases (CNAME
/// records).
fn extract_answer(response: Message, name: &Name, kind: RecordType) -> QueryAnswer {
    let mut owner = name.clone();
    let mut records = Vec::new();
    let mut ttl = u32::MAX;
    // One pass is enough, because servers put a CNAME record before the records of its target.
    for record in response.answers {
        if record.name != owner {
            continue;
        }
        ttl = ttl.min(record.ttl);
        match record.data {
            RData::CNAME(target) => owner = target.0,
            data if data.record_type() == kind => records.push(data),
            _ => {}
        }
    }
    QueryAnswer {
        records,
        ttl: Duration::from_secs(ttl.into()),
        is_partial: false,
    }
}

async fn query_server(
    server: SocketAddr,
    query: &Message,
    is_tcp_only: bool,
) -> io::Result<Message> {
    let bytes = query.to_vec().map_err(io::Error::other)?;
    if !is_tcp_only {
        let response = query_server_over_udp(server, query, &bytes).await?;
        if !response.metadata.truncation {
            return Ok(response);
        }
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &bytes].concat())
        .await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    parse_response(&response, query).ok_or_else(|| io::Error::other("invalid answer"))
}

async fn query_server_over_udp(
    server: SocketAddr,
    query: &Message,
    bytes: &[u8],
) -> io::Result<Message> {
    let socket = UdpSocket::bind(wildcard_address_for(server.ip())).await?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // Ignore datagrams that do not match the query, as they may be forged.
        if let Some(response) = parse_response(&buffer[..length], query) {
            return Ok(response);
        }
    }
}

/// Parses a DNS message; `None` if it is malformed or is not the response to `query`.
fn parse_response(bytes: &[u8], query: &Message) -> Option<Message> {
    let message = Message::from_vec(bytes).ok()?;
    let is_response = message.metadata.message_type == MessageType::Response
        && message.metadata.id == query.metadata.id
        // A server that cannot parse the query does not echo it.
        && (message.queries == query.queries || message.queries.is_empty());
    is_response.then_some(message)
}
