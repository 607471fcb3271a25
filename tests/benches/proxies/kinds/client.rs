//! Clients for each kind of load. Each makes one call after another.

use std::{
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use h2::client::SendRequest;
use hyper::{Request, body::Bytes};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    rows::Load,
    server::{BODY_END, CHUNKS_END, body, fields},
};

pub(super) type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const WARM_UP: Duration = Duration::from_millis(100);
const ROUND: Duration = Duration::from_millis(300);
/// Limit for a whole round, including the handshakes of a slow peer.
const TIME_LIMIT: Duration = Duration::from_secs(20);
const WINDOW_BYTES: u32 = 16 << 20;

#[derive(Debug, Default)]
struct Progress {
    calls: AtomicUsize,
    is_over: AtomicBool,
}

impl Progress {
    /// Counts calls. Returns whether more should follow.
    fn count(&self, calls: usize) -> bool {
        self.calls.fetch_add(calls, Relaxed);
        !self.is_over.load(Relaxed)
    }

    /// Waits for `time`, and until `calls` more have been made.
    async fn pass(&self, time: Duration, calls: usize) {
        let wanted = self.calls.load(Relaxed) + calls;
        sleep(time).await;
        while self.calls.load(Relaxed) < wanted {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Runs one round. Returns the microseconds by which `spent` grows for each call.
pub(super) async fn measure(
    at: SocketAddr,
    load: Load,
    connections: usize,
    spent: impl Fn() -> Duration,
) -> Result<f64> {
    let progress = Arc::<Progress>::default();
    let mut clients = JoinSet::from_iter((0..connections).map(|_| run(at, load, progress.clone())));
    let measuring = async {
        progress.pass(WARM_UP, 2 * connections).await;
        let before = (spent(), progress.calls.load(Relaxed));
        progress.pass(ROUND, 2 * connections).await;
        let (time, calls) = (spent() - before.0, progress.calls.load(Relaxed) - before.1);
        progress.is_over.store(true, Relaxed);
        Ok(time.as_secs_f64() * 1e6 / calls as f64)
    };
    let finishing = async {
        while let Some(ended) = clients.join_next().await {
            ended??;
        }
        Result::Ok(())
    };
    let (micros, ()) =
        timeout(TIME_LIMIT, async { tokio::try_join!(measuring, finishing) }).await??;
    Ok(micros)
}

/// Opens connections of HTTP/2, and makes one call on each.
pub(super) async fn open_quiet(at: SocketAddr, count: usize) -> Result<Vec<SendRequest<Bytes>>> {
    let mut quiet = Vec::new();
    for _ in 0..count {
        let sender = connect_http2(at).await?;
        timeout(TIME_LIMIT, call_http2(&sender, false, 6)).await??;
        quiet.push(sender);
    }
    Ok(quiet)
}

async fn run(at: SocketAddr, load: Load, progress: Arc<Progress>) -> Result {
    let head = |line: &str, fields: &str| {
        format!("{line} HTTP/1.1\r\nHost: lab\r\n{fields}\r\n").into_bytes()
    };
    let (request, end, calls) = match load {
        Load::H2 { streams, bytes } => return run_http2(at, streams, false, bytes, progress).await,
        Load::Grpc { streams, bytes } => {
            return run_http2(at, streams, true, bytes, progress).await;
        }
        Load::Datagrams(bytes) => return run_udp(at, bytes, &progress).await,
        Load::Get(bytes) => (head(&format!("GET /bytes/{bytes}"), ""), BODY_END, 1),
        Load::Post(bytes) => {
            let head = head("POST /bytes/6", &format!("Content-Length: {bytes}\r\n"));
            ([head, body(bytes)].concat(), BODY_END, 1)
        }
        Load::Fields(count) => (
            head(&format!("GET /fields/{count}"), &fields(count)),
            BODY_END,
            1,
        ),
        Load::Chunks(count) => (head(&format!("GET /chunks/{count}"), ""), CHUNKS_END, 1),
        Load::Events(count) => (head(&format!("GET /events/{count}"), ""), CHUNKS_END, count),
        Load::Once => (head("GET /bytes/6", "Connection: close\r\n"), BODY_END, 1),
        Load::WebSocket => (head("GET /bytes/6", ""), BODY_END, 1),
    };
    let mut buffer = vec![0; 1 << 16];
    let mut stream = connect(at).await?;
    if load == Load::WebSocket {
        let fields = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
                      Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        exchange(
            &mut stream,
            &head("GET /socket/1", fields),
            "101",
            b"\r\n\r\n",
            &mut buffer,
        )
        .await?;
    }
    loop {
        exchange(&mut stream, &request, "200", end, &mut buffer).await?;
        if !progress.count(calls) {
            return Ok(());
        }
        if load == Load::Once {
            stream = connect(at).await?;
        }
    }
}

async fn connect(at: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect(at).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends a request, and reads a response with this `status` up to `end`.
async fn exchange(
    stream: &mut TcpStream,
    request: &[u8],
    status: &str,
    end: &[u8],
    buffer: &mut [u8],
) -> Result {
    stream.write_all(request).await?;
    let mut tail = Vec::new();
    while !tail.ends_with(end) {
        let count = stream.read(buffer).await?;
        let read = &buffer[..count];
        if read.is_empty() || (tail.is_empty() && read.get(9..12) != Some(status.as_bytes())) {
            return Err(format!("the response is {:?}", String::from_utf8_lossy(read)).into());
        }
        tail.drain(..tail.len().saturating_sub(end.len()));
        tail.extend(&read[count.saturating_sub(end.len())..]);
    }
    Ok(())
}

async fn run_udp(at: SocketAddr, bytes: usize, progress: &Progress) -> Result {
    let (socket, mut datagram) = (
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        body(bytes),
    );
    socket.connect(at).await?;
    loop {
        socket.send(&datagram).await?;
        socket.recv(&mut datagram).await?;
        if !progress.count(1) {
            return Ok(());
        }
    }
}

async fn connect_http2(at: SocketAddr) -> Result<SendRequest<Bytes>> {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let (sender, connection) = builder.handshake(connect(at).await?).await?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn run_http2(
    at: SocketAddr,
    streams: usize,
    is_grpc: bool,
    bytes: usize,
    progress: Arc<Progress>,
) -> Result {
    let sender = connect_http2(at).await?;
    let callers = JoinSet::from_iter((0..streams).map(|_| {
        let (sender, progress) = (sender.clone(), progress.clone());
        async move {
            loop {
                call_http2(&sender, is_grpc, bytes).await?;
                if !progress.count(1) {
                    return Ok(());
                }
            }
        }
    }));
    callers.join_all().await.into_iter().collect()
}

async fn call_http2(sender: &SendRequest<Bytes>, is_grpc: bool, bytes: usize) -> Result {
    let request = match is_grpc {
        true => Request::post(format!("http://lab/grpc/{bytes}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers"),
        false => Request::get(format!("http://lab/bytes/{bytes}")),
    };
    let mut sender = sender.clone().ready().await?;
    let (response, mut upload) = sender.send_request(request.body(())?, !is_grpc)?;
    if is_grpc {
        upload.send_data(body(bytes).into(), true)?;
    }
    let (head, mut download) = response.await?.into_parts();
    let mut received = 0;
    while let Some(data) = download.data().await {
        let count = data?.len();
        download.flow_control().release_capacity(count)?;
        received += count;
    }
    download.trailers().await?;
    match head.status == 200 && received == bytes {
        true => Ok(()),
        false => Err(format!("the response is {} with {received} bytes", head.status).into()),
    }
}
