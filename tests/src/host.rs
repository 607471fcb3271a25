//! A host: one network namespace, accessed by the test.

use std::{
    cell::RefCell,
    fs::{self, File},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::Output,
    sync::OnceLock,
    thread,
    time::Duration,
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::{
    control_group,
    events::EventStream,
    http::{Request, Response, Stream},
    tools,
};

/// Enters a control group, if there is one, and then executes the program.
pub(crate) const ENTER_GROUP: &str = r#"[ -z "$1" ] || echo $$ > "$1" || exit 1; shift; exec "$@""#;

/// Timeout of one read or write. A poll whose request is lost has time for further attempts within
/// [`crate::WAIT_TIMEOUT`].
const IO_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of one connection attempt, and of a poll for which silence is a result.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A host of the lab. Its methods open sockets in its own network.
#[derive(Debug)]
pub struct Host {
    /// Host name for the programs on it.
    pub name: String,
    /// Address in the cluster network.
    pub address: IpAddr,
    /// The same address if it is IPv4, else 0.0.0.0.
    pub ip: Ipv4Addr,
    pub(crate) namespace: String,
    entrance: File,
    /// See [`Host::control_group`].
    pub(crate) group: OnceLock<PathBuf>,
}

impl Host {
    /// The first of the addresses becomes [`Host::address`].
    pub(crate) fn new(name: &str, addresses: &[IpAddr], namespace: String) -> Self {
        let address = *addresses.first().expect("a host has an address");
        let path = format!("/run/netns/{namespace}");
        let entrance = File::open(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        Self {
            name: name.to_owned(),
            address,
            ip: match address {
                IpAddr::V4(ip) => ip,
                IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
            },
            namespace,
            entrance,
            group: OnceLock::new(),
        }
    }

    /// Control group of this host. From the first call on, its new programs and the sockets of this test are in it.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn control_group(&self) -> &Path {
        self.group
            .get_or_init(|| control_group::create(&self.namespace))
    }

    /// Runs a function in this host's network. A namespace belongs to a thread, so the function runs in a new one,
    /// unless this thread is already there. Sockets that it opens stay in the namespace.
    pub fn within<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        thread_local!(static NAMESPACE: RefCell<String> = RefCell::default());
        if NAMESPACE.with_borrow(|entered| *entered == self.namespace) {
            return act();
        }
        thread::scope(|scope| {
            scope
                .spawn(|| {
                    move_into_link_name_space(
                        self.entrance.as_fd(),
                        Some(LinkNameSpaceType::Network),
                    )
                    .unwrap_or_else(|error| panic!("cannot enter {}: {error}", self.namespace));
                    if let Some(group) = self.group.get() {
                        control_group::enter(group);
                    }
                    NAMESPACE.set(self.namespace.clone());
                    act()
                })
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Opens a TCP connection.
    ///
    /// # Errors
    /// As the system reports them; a refused connection is [`io::ErrorKind::ConnectionRefused`].
    pub fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let stream = self.within(|| TcpStream::connect_timeout(&to, CONNECT_TIMEOUT))?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Opens a listening TCP socket.
    ///
    /// # Panics
    /// When the address is in use.
    pub fn listen(&self, at: SocketAddr) -> TcpListener {
        self.within(|| TcpListener::bind(at))
            .unwrap_or_else(|error| panic!("{} cannot listen at {at}: {error}", self.name))
    }

    /// Opens a UDP socket; port 0 selects a free port.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn bind_udp(&self, at: SocketAddr) -> UdpSocket {
        self.within(|| UdpSocket::bind(at))
            .unwrap_or_else(|error| panic!("{} cannot bind {at}: {error}", self.name))
    }

    /// Sends one request on a new connection and returns the response.
    ///
    /// # Errors
    /// When there is no connection or no complete response.
    pub fn request(&self, to: SocketAddr, request: &Request<'_>) -> io::Result<Response> {
        Response::read(self.connect(to)?, request)
    }

    /// Sends `GET path`.
    ///
    /// # Errors
    /// As [`Host::request`].
    pub fn get(&self, to: SocketAddr, path: &str) -> io::Result<Response> {
        self.request(to, &Request::get(path))
    }

    /// Sends `GET path` with this timeout for each read.
    ///
    /// # Errors
    /// As [`Host::request`].
    pub fn get_with_timeout(
        &self,
        to: SocketAddr,
        path: &str,
        timeout: Duration,
    ) -> io::Result<Response> {
        let stream = self.connect(to)?;
        stream.set_read_timeout(Some(timeout))?;
        Response::read(stream, &Request::get(path))
    }

    /// Opens an endless response and reads it document by document.
    ///
    /// # Errors
    /// When there is no connection or no response head.
    pub fn stream(&self, to: SocketAddr, path: &str) -> io::Result<Stream> {
        Stream::open(self.connect(to)?, path)
    }

    /// Opens an endless response and reads it event by event.
    ///
    /// # Errors
    /// As [`Host::stream`].
    pub fn events(
        &self,
        to: SocketAddr,
        path: &str,
        headers: &[(&str, &str)],
    ) -> io::Result<EventStream> {
        EventStream::open(self.connect(to)?, path, headers)
    }

    /// Sends a request and never reads the response. Drop the connection to end it.
    ///
    /// # Errors
    /// When there is no connection.
    pub fn send_without_reading(&self, to: SocketAddr, path: &str) -> io::Result<TcpStream> {
        let mut stream = self.connect(to)?;
        Request::get(path).write(&mut stream)?;
        Ok(stream)
    }

    /// Standard output of a command on this host.
    ///
    /// # Errors
    /// With its standard error, when it fails.
    ///
    /// # Panics
    /// When it is not installed.
    pub fn try_output(&self, command: &[&str]) -> Result<String, String> {
        let output = self.run(command);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr))
        }
    }

    /// Standard output of a command that must not fail.
    ///
    /// # Panics
    /// When it fails or is not installed.
    pub fn output(&self, command: &[&str]) -> String {
        self.try_output(command)
            .unwrap_or_else(|stderr| panic!("`{}` failed: {stderr}", command.join(" ")))
    }

    /// PIDs of the processes of this host, except for those in containers.
    pub(crate) fn pids(&self) -> Vec<i32> {
        tools::pids(&self.namespace)
    }

    /// PIDs of the processes of this host with this text in their command line.
    pub fn processes(&self, word: &str) -> Vec<i32> {
        self.pids()
            .into_iter()
            .filter(|number: &i32| {
                let cmdline = fs::read(format!("/proc/{number}/cmdline")).unwrap_or_default();
                cmdline
                    .split(|byte| *byte == 0)
                    .any(|arg| arg == word.as_bytes())
            })
            .collect()
    }

    /// Deletes the interfaces that `ip link show` lists for this filter.
    pub(crate) fn delete_links(&self, filter: &str) {
        let show = ["ip", "-brief", "link", "show"].into_iter();
        let links = self.try_output(&Vec::from_iter(show.chain(filter.split(' '))));
        for line in links.unwrap_or_default().lines() {
            let name = line.split(['@', ' ']).next().unwrap_or_default();
            // The interface of a container may have gone with it.
            self.run(&["ip", "link", "delete", name]);
        }
    }

    /// File that a program writes its ID into to enter the control group; empty without a group.
    pub(crate) fn group_file(&self) -> String {
        let file = self.group.get().map(|group| group.join("cgroup.procs"));
        file.map_or_else(String::new, |file| file.display().to_string())
    }

    /// Runs a command on this host and waits for its end.
    pub fn run(&self, command: &[&str]) -> Output {
        let entrance = format!("--net=/run/netns/{}", self.namespace);
        tools::require(command[0]);
        let group = self.group_file();
        let enter = ["sh", "-c", ENTER_GROUP, "sh", &group, "nsenter", &entrance];
        tools::output(&[&enter, command].concat())
    }
}
