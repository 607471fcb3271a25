//! Minimal relays of TCP connections over TLS, to compare two carriers with all else equal.
//!
//! `pool` gives each client connection a TLS connection of its own, and reuses that afterwards. Its frames have a length of
//! two bytes, and an empty frame ends a direction. `h2` carries all client connections as CONNECT streams of one TLS
//! connection. Neither waits for the receiver before it sends the client's data.

use std::{
    error::Error,
    future::poll_fn,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use h2::{RecvStream, SendStream};
use hyper::{Request, Response, body::Bytes};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// First argument with which the bench starts itself as a relay.
pub(crate) const COMMAND: &str = "relay";
/// Size of a read, and the largest frame of both carriers.
const FRAME_BYTES: u16 = 60 * 1024;
/// Flow-control windows of HTTP/2. A whole body fits into that of a stream.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 64 << 20;

type Tls = TlsStream<TcpStream>;
type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Runs a relay with the certificates of the working directory: `pool|h2 send|receive FROM TO`.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(arguments: &[String]) {
    let [carrier, role, from, to] = arguments else {
        panic!("not the arguments of a relay: {arguments:?}");
    };
    let (from, to): (SocketAddr, SocketAddr) = (from.parse().unwrap(), to.parse().unwrap());
    let listener = TcpListener::bind(from).await.unwrap();
    let (connector, acceptor) = configure().unwrap();
    let pool = Arc::new(Mutex::new(Vec::new()));
    let mut streams = None;
    loop {
        let (accepted, _) = listener.accept().await.unwrap();
        accepted.set_nodelay(true).unwrap();
        match (carrier.as_str(), role.as_str()) {
            ("pool", "send") => {
                tokio::spawn(send_pooled(accepted, pool.clone(), connector.clone(), to));
            }
            ("pool", _) => {
                tokio::spawn(receive_pooled(accepted, acceptor.clone(), to));
            }
            (_, "send") => {
                if streams.is_none() {
                    streams = open_streams(&connector, to).await.ok();
                }
                if let Some(streams) = &streams {
                    tokio::spawn(send_stream(accepted, streams.clone()));
                }
            }
            _ => {
                tokio::spawn(receive_streams(accepted, acceptor.clone(), to));
            }
        }
    }
}

fn configure() -> Outcome<(TlsConnector, TlsAcceptor)> {
    let provider = CryptoProvider {
        cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..ring::default_provider()
    };
    provider.install_default().unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file("ca.crt")?)?;
    let chain = vec![CertificateDer::from_pem_file("server.crt")?];
    let key = PrivateKeyDer::from_pem_file("server.key")?;
    let client = ClientConfig::builder()
        .with_root_certificates(roots.clone())
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    let server = ServerConfig::builder()
        .with_client_cert_verifier(WebPkiClientVerifier::builder(roots.into()).build()?)
        .with_single_cert(chain, key)?;
    Ok((Arc::new(client).into(), Arc::new(server).into()))
}

async fn connect(to: SocketAddr) -> Outcome<TcpStream> {
    let stream = TcpStream::connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn connect_tls(connector: &TlsConnector, to: SocketAddr) -> Outcome<Tls> {
    let stream = connect(to).await?;
    Ok(connector.connect(to.ip().into(), stream).await?.into())
}

async fn send_pooled(
    client: TcpStream,
    pool: Arc<Mutex<Vec<Tls>>>,
    connector: TlsConnector,
    to: SocketAddr,
) -> Outcome {
    let idle = pool.lock().unwrap().pop();
    let mut tls = match idle {
        Some(tls) => tls,
        None => connect_tls(&connector, to).await?,
    };
    // This byte opens a stream.
    tls.write_u8(0).await?;
    copy_frames(client, &mut tls).await?;
    pool.lock().unwrap().push(tls);
    Ok(())
}

async fn receive_pooled(peer: TcpStream, acceptor: TlsAcceptor, to: SocketAddr) -> Outcome {
    let mut tls = acceptor.accept(peer).await?.into();
    loop {
        Tls::read_u8(&mut tls).await?;
        copy_frames(connect(to).await?, &mut tls).await?;
    }
}

async fn copy_frames(mut plain: TcpStream, tls: &mut Tls) -> Outcome {
    let (mut from_plain, mut to_plain) = plain.split();
    let (mut from_tls, mut to_tls) = tokio::io::split(tls);
    let outwards = async {
        let mut frame = Vec::with_capacity(FRAME_BYTES.into());
        loop {
            frame.resize(2, 0);
            let length = u16::try_from(from_plain.read_buf(&mut frame).await?)?;
            frame[..2].copy_from_slice(&length.to_be_bytes());
            to_tls.write_all(&frame).await?;
            to_tls.flush().await?;
            if length == 0 {
                return Outcome::Ok(());
            }
        }
    };
    let inwards = async {
        let mut frame = Vec::new();
        loop {
            let length = usize::from(from_tls.read_u16().await?);
            if length == 0 {
                return Ok(to_plain.shutdown().await?);
            }
            frame.resize(frame.len().max(length), 0);
            from_tls.read_exact(&mut frame[..length]).await?;
            to_plain.write_all(&frame[..length]).await?;
        }
    };
    tokio::try_join!(outwards, inwards).map(drop)
}

type Streams = h2::client::SendRequest<Bytes>;

async fn open_streams(connector: &TlsConnector, to: SocketAddr) -> Outcome<Streams> {
    let (streams, connection) = h2::client::Builder::new()
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES.into())
        .handshake(connect_tls(connector, to).await?)
        .await?;
    tokio::spawn(connection);
    Ok(streams)
}

async fn send_stream(client: TcpStream, streams: Streams) -> Outcome {
    let request = Request::connect("backend:80").body(())?;
    let (response, sending) = streams.ready().await?.send_request(request, false)?;
    copy_stream(client, sending, async { Ok(response.await?.into_body()) }).await
}

async fn receive_streams(peer: TcpStream, acceptor: TlsAcceptor, to: SocketAddr) -> Outcome {
    let mut connection = h2::server::Builder::new()
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES.into())
        .handshake(acceptor.accept(peer).await?)
        .await?;
    while let Some(accepted) = connection.accept().await {
        let (request, mut respond) = accepted?;
        tokio::spawn(async move {
            let backend = connect(to).await?;
            let sending = respond.send_response(Response::new(()), false)?;
            copy_stream(backend, sending, async { Ok(request.into_body()) }).await
        });
    }
    Ok(())
}

async fn copy_stream(
    mut plain: TcpStream,
    mut sending: SendStream<Bytes>,
    receiving: impl Future<Output = Outcome<RecvStream>>,
) -> Outcome {
    let (mut from_plain, mut to_plain) = plain.split();
    let outwards = async {
        let mut frame = Vec::with_capacity(FRAME_BYTES.into());
        while from_plain.read_buf(&mut frame).await? > 0 {
            sending.reserve_capacity(frame.len());
            while sending.capacity() < frame.len() {
                poll_fn(|context| sending.poll_capacity(context))
                    .await
                    .ok_or("reset")??;
            }
            // A large frame takes the buffer with it, and a small one is copied.
            let data = if frame.len() > frame.capacity() / 2 {
                std::mem::replace(&mut frame, Vec::with_capacity(FRAME_BYTES.into())).into()
            } else {
                Bytes::copy_from_slice(&frame)
            };
            frame.clear();
            sending.send_data(data, false)?;
        }
        Outcome::Ok(sending.send_data(Bytes::new(), true)?)
    };
    let inwards = async {
        let mut receiving = receiving.await?;
        while let Some(data) = receiving.data().await {
            let data = data?;
            to_plain.write_all(&data).await?;
            receiving.flow_control().release_capacity(data.len())?;
        }
        Ok(to_plain.shutdown().await?)
    };
    tokio::try_join!(outwards, inwards).map(drop)
}
