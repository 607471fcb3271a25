//! The instances of all services, in one thread. A path is `/KIND/NUMBER`.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use hyper::{HeaderMap, Response, body::Bytes};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
};

use super::rows::Service;

/// The last byte of a body with a length. No head has it.
pub(super) const BODY_END: &[u8] = b"!";
pub(super) const CHUNKS_END: &[u8] = b"\r\n0\r\n\r\n";
const EVENT_INTERVAL: Duration = Duration::from_millis(4);

pub(super) fn body(bytes: usize) -> Vec<u8> {
    [&vec![b'x'; bytes - 1], BODY_END].concat()
}

pub(super) fn fields(count: usize) -> String {
    let field =
        |number| format!("X-Field-{number}: a value of about the usual length, {number}\r\n");
    (0..count).map(field).collect()
}

/// Opens all ports, and spawns their tasks.
pub(super) async fn start() -> io::Result<()> {
    let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let listen = |port| {
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        socket.bind(any(port))?;
        socket.listen(4096)
    };
    for port in (Service::Http.instance_ports()).chain(Service::ManyInstances.instance_ports()) {
        tokio::spawn(accept(listen(port)?, serve_http1));
    }
    for port in Service::H2.instance_ports() {
        tokio::spawn(accept(listen(port)?, serve_http2));
    }
    for port in Service::Udp.instance_ports() {
        let socket = UdpSocket::bind(any(port)).await?;
        tokio::spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while let Ok((count, client)) = socket.recv_from(&mut buffer).await {
                drop(socket.send_to(&buffer[..count], client).await);
            }
        });
    }
    Ok(())
}

async fn accept<F: Future<Output: Send> + Send + 'static>(
    listener: TcpListener,
    serve: fn(TcpStream) -> F,
) {
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(serve(client));
    }
}

fn parse_path(path: &str) -> (&str, usize) {
    let (kind, number) = path
        .trim_start_matches('/')
        .split_once('/')
        .unwrap_or_default();
    (kind, number.parse().unwrap_or(1))
}

/// Also serves an upgraded connection, whose messages are further requests.
async fn serve_http1(client: TcpStream) -> io::Result<()> {
    let mut client = BufReader::with_capacity(1 << 16, client);
    let chunk = format!("64\r\n{}\r\n", "x".repeat(0x64));
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if client.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }
        head.make_ascii_lowercase();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        tokio::io::copy_buf(
            &mut (&mut client).take(length.unwrap_or(0)),
            &mut tokio::io::sink(),
        )
        .await?;
        let is_last = head.contains("connection: close");
        let plain = |fields: &str, bytes| {
            let close = if is_last { "Connection: close\r\n" } else { "" };
            let head = format!("HTTP/1.1 200 OK\r\n{fields}{close}Content-Length: {bytes}\r\n\r\n");
            [head.into_bytes(), body(bytes)].concat()
        };
        let response = match parse_path(head.split(' ').nth(1).unwrap_or_default()) {
            ("fields", count) => plain(&fields(count), 6),
            ("chunks", count) => format!("{chunked}{}0\r\n\r\n", chunk.repeat(count)).into(),
            ("events", count) => {
                client.write_all(chunked.as_bytes()).await?;
                for _ in 0..count {
                    tokio::time::sleep(EVENT_INTERVAL).await;
                    client.write_all(chunk.as_bytes()).await?;
                }
                "0\r\n\r\n".into()
            }
            // The key is the example of RFC 6455.
            ("socket", _) => {
                "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                              Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
                    .into()
            }
            (_, bytes) => plain("", bytes),
        };
        client.write_all(&response).await?;
        if is_last {
            return Ok(());
        }
    }
}

async fn serve_http2(client: TcpStream) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new()
        .max_concurrent_streams(256)
        .handshake::<_, Bytes>(client)
        .await?;
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        tokio::spawn(async move {
            let (head, mut request_body) = request.into_parts();
            while let Some(data) = request_body.data().await {
                request_body.flow_control().release_capacity(data?.len())?;
            }
            let (kind, bytes) = parse_path(head.uri.path());
            let is_grpc = kind == "grpc";
            let response =
                Response::builder().header("content-type", format!("application/{kind}"));
            let mut stream = respond.send_response(response.body(()).unwrap(), false)?;
            stream.send_data(body(bytes).into(), !is_grpc)?;
            if is_grpc {
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", 0.into());
                stream.send_trailers(trailers)?;
            }
            Ok::<_, h2::Error>(())
        });
    }
    Ok(())
}
