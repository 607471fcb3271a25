//! Fixtures and conditions that the tests of the data planes share.

use std::{
    fmt::{Debug, Display},
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Answer, Bootstrap, Envoy, Haproxy, Host, Lab, PROXY_IP, Process, Request,
    Responder, Route, sidecar,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::agent_fixtures::write_services;
use crate::check::{Check, ensure, equals, serves, wait};

pub(crate) use blackbox::haproxy_target as target;

/// A data plane. `Runtime` and `Classic` are the modes of HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plane {
    Builtin,
    Kernel,
    Runtime,
    Classic,
    Envoy,
}

impl Plane {
    pub(crate) const ALL: [Self; 5] = [
        Self::Builtin,
        Self::Kernel,
        Self::Runtime,
        Self::Classic,
        Self::Envoy,
    ];
    /// Host names for a lab with one host for each of [`Plane::ALL`].
    pub(crate) const HOSTS: [&str; 5] = ["builtin", "kernel", "runtime", "classic", "envoy"];

    /// Prepares the data plane on a host.
    pub(crate) fn on(self, lab: &Lab, host: usize) -> Proxy<'_> {
        let is_haproxy = matches!(self, Self::Runtime | Self::Classic);
        Proxy {
            lab,
            host,
            plane: self,
            haproxy: is_haproxy.then(|| Haproxy::new(lab, &format!("{self:?}-{host}"))),
            _envoy: (self == Self::Envoy).then(|| Envoy::start(lab, host, &Bootstrap::ours())),
        }
    }
}

/// The data plane of one host. Its HAProxy or Envoy is killed on drop.
pub(crate) struct Proxy<'lab> {
    lab: &'lab Lab,
    host: usize,
    plane: Plane,
    haproxy: Option<Haproxy>,
    _envoy: Option<Envoy>,
}

impl<'lab> Proxy<'lab> {
    /// An agent that uses this data plane. HAProxy in runtime mode has the ports from 10000 to 10099.
    pub(crate) fn agent(&self, services: &[Value]) -> AgentBuilder<'lab> {
        let agent = AgentBuilder::new(self.lab, self.host).services(services);
        match self.plane {
            Plane::Builtin => agent.env("SIDECAR_PROXY", "builtin"),
            Plane::Kernel => agent.kernel(),
            Plane::Runtime => self.haproxy().with_ports(agent, "10000-10099"),
            Plane::Classic => self.haproxy().driven_by(agent),
            Plane::Envoy => agent.env("SIDECAR_PROXY", "envoy"),
        }
    }

    pub(crate) fn haproxy(&self) -> &Haproxy {
        self.haproxy.as_ref().expect("the data plane is HAProxy")
    }
}

pub(crate) fn contains(actual: impl Display, part: &str) -> Check {
    let actual = actual.to_string();
    ensure(
        actual.contains(part),
        format_args!("no {part:?} in {actual}"),
    )
}

/// Turns an error into the message of a [`Check`].
pub(crate) fn describe(error: impl Display) -> String {
    error.to_string()
}

/// A port at all IPv4 addresses.
pub(crate) fn any(port: u16) -> SocketAddr {
    (Ipv4Addr::UNSPECIFIED, port).into()
}

/// A ServicePort at the well-known address.
pub(crate) fn proxied(port: u16) -> SocketAddr {
    (PROXY_IP, port).into()
}

/// Sets a field of the service in an entry of a static file.
pub(crate) fn with(mut target: Value, field: &str, value: impl Into<Value>) -> Value {
    target["Service"][field] = value.into();
    target
}

/// Gives an entry of a static file an HTTP health check.
pub(crate) fn checked(mut target: Value, url: &str) -> Value {
    target["Check"] = serde_json::json!({ "Type": "HttpGet", "Args": url });
    target
}

pub(crate) fn udp_target(name: &str, port: u16, service_port: u16) -> Value {
    let mut target = target(name, "http", port, service_port);
    target["Service"]["Ports"][0]["Type"] = "udp".into();
    target
}

/// Starts a web server that responds to `/` with `body`.
pub(crate) fn respond(host: &Arc<Host>, port: u16, body: &str) -> Responder {
    let responder = Responder::start(host, any(port));
    responder.set("/", Answer::ok(body));
    responder
}

/// Starts a UDP server that sends a reply to each datagram.
pub(crate) fn respond_udp(host: &Host, port: u16, reply: fn(&[u8], u16) -> Vec<u8>) {
    let socket = host.datagrams(any(port));
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            // The client notices a lost reply.
            let _ = socket.send_to(&reply(&buffer[..length], port), client);
        }
    });
}

/// A UDP socket with a read timeout. Port 0 selects a free port.
pub(crate) fn udp_socket(host: &Host, port: u16, timeout: Duration) -> UdpSocket {
    let socket = host.datagrams(any(port));
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket
}

/// Receives a datagram as text, with its sender.
pub(crate) fn receive(socket: &UdpSocket) -> Check<(String, SocketAddr)> {
    let mut buffer = vec![0; 1 << 16];
    let (length, sender) = socket.recv_from(&mut buffer).map_err(describe)?;
    Ok((String::from_utf8_lossy(&buffer[..length]).into(), sender))
}

pub(crate) fn wait_served(host: &Host, port: u16, body: &str) {
    wait("the service is routed", || serves(host, port, body));
}

pub(crate) fn wait_closed(host: &Host, port: u16) {
    wait("the port is closed", || {
        host.expect_route(port, &Route::Closed)
    });
}

/// Checks that exactly these instances respond at a ServicePort.
pub(crate) fn balances(host: &Host, port: u16, instances: &[&str]) -> Check {
    let counts = host.answers(port, 4 * instances.len())?;
    let is_complete = instances.iter().all(|name| counts.contains_key(*name));
    let is_exact = is_complete && counts.len() == instances.len();
    ensure(is_exact, (&host.name, counts))
}

/// Sends a few bytes to an echo service and checks the reply.
pub(crate) fn ping(mut stream: &TcpStream) -> Check {
    let mut reply = [0; 4];
    stream.write_all(b"ping").map_err(describe)?;
    stream.read_exact(&mut reply).map_err(describe)?;
    equals(&reply, b"ping")
}

/// Opens a working connection to an echo service.
pub(crate) fn connect_echo(host: &Host, port: u16) -> Check<TcpStream> {
    let stream = host.connect(proxied(port)).map_err(describe)?;
    ping(&stream).map(|()| stream)
}

/// Opens a WebSocket to an echo service and checks that it works.
pub(crate) fn connect_websocket(host: &Host, at: SocketAddr) -> TcpStream {
    let mut stream = wait("the port is open", || host.connect(at).map_err(describe));
    blackbox::upgrade(&mut stream);
    ping(&stream).unwrap();
    stream
}

/// Replaces the services of a running agent at once.
pub(crate) fn announce(lab: &Lab, agent: &mut Agent, services: &[Value]) {
    write_services(lab, &agent.host, services);
    agent.signal(Signal::HUP);
}

/// Drains an instance of a service on the agent's own host, through the API.
pub(crate) fn drain(agent: &Agent, service: &str) {
    let mut instances = agent.instances(service).unwrap().into_iter();
    let own = instances.find(|instance| instance.host == agent.host.name);
    let path = format!("/api/services/{}/drain", own.unwrap().id);
    let request = Request::post(&path);
    let response = agent.host.request(agent.api_address(), &request);
    assert_eq!(response.unwrap().status, 202);
}

pub(crate) fn wait_ready(agent: &Agent) {
    wait("the agent is ready", || agent.expect_ready());
}

pub(crate) fn start_again(agent: &mut Agent) {
    agent.restart();
    wait_ready(agent);
}

/// Limits the open files of an agent and its proxy.
pub(crate) fn with_file_limit(agent: AgentBuilder<'_>, files: usize) -> AgentBuilder<'_> {
    let script = format!("ulimit -n {files} && exec {:?}", sidecar());
    agent.program("/bin/sh".as_ref()).args(&["-c", &script])
}

/// Capabilities without which an agent cannot steer, and so binds or redirects its ports.
pub(crate) const NO_BPF: &str = "-bpf,-sys_admin";

/// Runs an agent as root without these capabilities, such as `-net_admin,-chown`.
pub(crate) fn without_capabilities<'lab>(
    lab: &Lab,
    agent: AgentBuilder<'lab>,
    capabilities: &str,
) -> AgentBuilder<'lab> {
    // A script that another agent runs must not be written again.
    let name = format!("unprivileged{capabilities}");
    let mut path = lab.dir().join(&name);
    if !path.exists() {
        let script = format!(
            "#!/bin/sh\nexec setpriv --inh-caps={capabilities} --bounding-set={capabilities} '{}' \"$@\"\n",
            sidecar().display()
        );
        path = lab.script(&name, &script);
    }
    agent.program(&path)
}

/// PIDs of the built-in proxies of a host.
pub(crate) fn workers(host: &Host) -> Vec<i32> {
    host.processes("proxy-worker")
}

pub(crate) fn send_signal(process: i32, signal: Signal) {
    kill_process(Pid::from_raw(process).unwrap(), signal).unwrap();
}

/// A stopped process. It continues on drop.
pub(crate) struct Frozen(Pid);

impl Frozen {
    pub(crate) fn new(process: i32) -> Self {
        send_signal(process, Signal::STOP);
        Self(Pid::from_raw(process).unwrap())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

/// Standard output of a command whose arguments are separated by blanks.
pub(crate) fn execute(host: &Host, command: &str) -> Check<String> {
    host.try_output(&Vec::from_iter(command.split_whitespace()))
}

/// Starts a program whose arguments are separated by blanks.
pub(crate) fn spawn(lab: &Lab, host: usize, title: &str, command: &str) -> Process {
    lab.program(host, title, &Vec::from_iter(command.split_whitespace()))
}

/// Runs `act` while another thread calls `probe` with this pause.
pub(crate) fn while_probing(pause: Duration, mut probe: impl FnMut() + Send, act: impl FnOnce()) {
    thread::scope(|scope| {
        // The sender is also dropped after a panic.
        let (_running_tx, running_rx) = mpsc::channel::<()>();
        scope.spawn(move || {
            probe();
            while running_rx.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                probe();
            }
        });
        act();
    });
}
