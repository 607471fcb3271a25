//! Connections that last: the services at their other end, how clients open and use them, and what they cost the agent.

use std::{
    future::{pending, poll_fn},
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Lab, PROXY_IP, Process, echo, eventually, haproxy_target, usage,
    websocket_echo,
};
use h2::{RecvStream, client::SendRequest};
use hyper::{Request, Response};
use rustix::net::RecvFlags;

/// Service ports, and ports of the instances.
pub(crate) const WEB: u16 = 9001;
pub(crate) const WEBSOCKET: u16 = 9002;
pub(crate) const TCP: u16 = 9003;
pub(crate) const STREAMS: u16 = 9004;
pub(crate) const UDP: u16 = 9005;
/// Distance between a service port and the port of its instance.
const INSTANCE: u16 = 1000;
const STARTED: Duration = Duration::from_secs(20);
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// Body of the web server, without the line feed.
const BODY: &str = "hello";
/// A gRPC message without content.
const MESSAGE: &[u8] = &[0; 5];

pub(crate) type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The value of a variable, or the default.
pub(crate) fn variable(name: &str, default: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(default, |number| {
        number
            .parse()
            .unwrap_or_else(|_| panic!("{name} is a number"))
    })
}

pub(crate) fn at(service_port: u16) -> SocketAddr {
    (PROXY_IP, service_port).into()
}

/// An agent with its services on the first host.
pub(crate) struct Services {
    pub(crate) agent: Agent,
    /// Process ID of the proxy.
    proxy: u32,
    _web: Process,
}

impl Services {
    /// Starts them. A message is sent on each stream in this interval, or only the first one.
    pub(crate) fn start(lab: &Lab, message_interval: Option<Duration>) -> Self {
        let host = lab.host(0);
        let instance = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port + INSTANCE));
        let web = instance(WEB).to_string();
        let backend = env!("CARGO_BIN_EXE_lab-backend");
        let web = lab.program(0, "web", &[backend, &web, BODY]);
        websocket_echo(host, instance(WEBSOCKET));
        echo(host, instance(TCP));
        let datagrams = host.datagrams(instance(UDP));
        thread::spawn(move || echo_datagrams(&datagrams));
        let streams = host.listen(instance(STREAMS));
        thread::spawn(move || runtime().block_on(serve_streams(streams, message_interval)));
        let target = |name, mode, port| haproxy_target(name, mode, port + INSTANCE, port);
        let mut udp = target("udp", "tcp", UDP);
        udp["Service"]["Ports"][0]["Type"] = "udp".into();
        let agent = AgentBuilder::new(lab, 0).services(&[
            target("web", "http", WEB),
            target("websocket", "ws", WEBSOCKET),
            target("tcp", "tcp", TCP),
            target("streams", "http", STREAMS),
            udp,
        ]);
        let agent = agent.start();
        eventually("the services respond", STARTED, || {
            let response = host.get(at(WEB), "/").map_err(|error| error.to_string())?;
            (response.status == 200).then_some(()).ok_or(response.body)
        });
        let workers = host.processes("proxy-worker");
        let [proxy] = workers[..] else {
            panic!("one process of the proxy, not {workers:?}");
        };
        Self {
            agent,
            proxy: u32::try_from(proxy).unwrap(),
            _web: web,
        }
    }

    /// CPU time and resident memory, in KiB, of the agent and of its proxy.
    pub(crate) fn usage(&self) -> [(Duration, u64); 2] {
        [self.agent.pid(), self.proxy].map(|pid| (usage::processor(pid), usage::resident_kib(pid)))
    }
}

/// Requests the small page on a kept connection.
pub(crate) fn request(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n")?;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\nhello\n") {
        let mut piece = [0; 1024];
        let count = stream.read(&mut piece)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        response.extend_from_slice(&piece[..count]);
    }
    match response.starts_with(b"HTTP/1.1 200 ") {
        true => Ok(()),
        false => Err(io::Error::other(String::from_utf8_lossy(&response))),
    }
}

/// Sends a query to an echo service, and reads the answer.
pub(crate) fn query(stream: &mut TcpStream) -> io::Result<()> {
    let mut response = [0; 100];
    stream.write_all(&response)?;
    stream.read_exact(&mut response)
}

/// Whether the other end has not closed the connection.
pub(crate) fn is_open(stream: &TcpStream) -> bool {
    let peeked = rustix::net::recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    match peeked {
        Ok((_, count)) => count > 0,
        Err(error) => error == rustix::io::Errno::AGAIN,
    }
}

fn echo_datagrams(socket: &UdpSocket) {
    let mut buffer = [0; 1024];
    while let Ok((count, from)) = socket.recv_from(&mut buffer) {
        // A client may be gone.
        let _ = socket.send_to(&buffer[..count], from);
    }
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

/// A server whose answers have a message at once, then one in each interval, and no end, as subscriptions in gRPC.
async fn serve_streams(listener: std::net::TcpListener, message_interval: Option<Duration>) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(stream).await?;
            while let Some(request) = connection.accept().await {
                let (_, mut respond) = request?;
                tokio::spawn(async move {
                    let head = Response::builder().header("content-type", "application/grpc");
                    let mut body = respond.send_response(head.body(()).unwrap(), false)?;
                    loop {
                        body.send_data(MESSAGE.into(), false)?;
                        let pause = async {
                            match message_interval {
                                Some(interval) => tokio::time::sleep(interval).await,
                                None => pending().await,
                            }
                        };
                        tokio::select! {
                            () = pause => {}
                            reset = poll_fn(|context| body.poll_reset(context)) => return reset.map(drop),
                        }
                    }
                });
            }
            Ok::<_, h2::Error>(())
        });
    }
}

/// An open stream on a connection of its own. Dropping a part ends it.
pub(crate) struct Subscription {
    _sender: SendRequest<hyper::body::Bytes>,
    _request: h2::SendStream<hyper::body::Bytes>,
    messages: RecvStream,
}

impl Subscription {
    /// Opens the stream and waits for its first message.
    pub(crate) async fn open() -> Outcome<Self> {
        let stream = tokio::net::TcpStream::connect(at(STREAMS)).await?;
        let (sender, connection) = h2::client::handshake(stream).await?;
        // Its errors are those of the stream.
        tokio::spawn(async move { drop(connection.await) });
        let mut sender = sender.ready().await?;
        let request = Request::post("http://lab/lab.Events/Subscribe");
        let request = request
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let (response, mut body) = sender.send_request(request.body(())?, false)?;
        body.send_data(MESSAGE.into(), false)?;
        let response = response.await?;
        if response.status() != 200 {
            return Err(response.status().to_string().into());
        }
        let messages = response.into_body();
        let mut subscription = Self {
            _sender: sender,
            _request: body,
            messages,
        };
        subscription.message().await?;
        Ok(subscription)
    }

    /// Waits for the next message.
    pub(crate) async fn message(&mut self) -> Outcome<()> {
        let message = self.messages.data().await.ok_or("the stream has ended")??;
        self.messages
            .flow_control()
            .release_capacity(message.len())?;
        Ok(())
    }
}
