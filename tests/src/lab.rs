//! The lab: hosts on one bridge, a directory for logs and files, and the cleanup.

mod packet_filter;

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::{
    mount::{MountFlags, mount},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

pub use self::packet_filter::PacketFilter;
use crate::{
    WAIT_TIMEOUT,
    host::Host,
    leftovers,
    process::Process,
    profile::{Interface, Link, Profile},
    recording::PacketCapture,
    tools,
    wait::eventually,
};

/// Default network of a lab.
const PRIVATE: [u8; 3] = [10, 88, 0];

/// Mounts the BPF file system where no service manager has done that.
const MOUNT_BPF: &str = "mountpoint -q /sys/fs/bpf || mount -t bpf bpf /sys/fs/bpf";

/// Hosts that can reach each other and nothing else.
#[derive(Debug)]
pub struct Lab {
    hosts: Vec<Arc<Host>>,
    /// Bridge-side interfaces of each host.
    ports: Vec<Vec<String>>,
    dir: PathBuf,
    tag: String,
    /// Namespace of these interfaces and of the bridge that connects them.
    bridge: String,
    /// Machine-wide lock, shared by the labs of tests.
    _lock: File,
}

impl Lab {
    /// A lab in 10.88.0.0/24 with hosts of these names, the first at .1.
    ///
    /// # Panics
    /// Without root, without a program it needs, or when the system refuses.
    pub fn new(names: &[&str]) -> Self {
        Self::in_subnet(PRIVATE, names)
    }

    /// The same for a benchmark, with an exclusive lock: no other lab runs at the same time.
    ///
    /// # Panics
    /// As [`Lab::new`].
    pub fn exclusive(names: &[&str]) -> Self {
        let lock = open_lock();
        lock.lock().expect("the lock can be waited for");
        Self::build(lock, Profile::Private(PRIVATE), names)
    }

    /// A lab in another subnet. Labs are isolated from each other.
    ///
    /// # Panics
    /// As [`Lab::new`].
    pub fn in_subnet(subnet: [u8; 3], names: &[&str]) -> Self {
        Self::with_profile(Profile::Private(subnet), names)
    }

    /// A lab with the interfaces and addresses of this profile.
    ///
    /// # Panics
    /// As [`Lab::new`].
    pub fn with_profile(profile: Profile, names: &[&str]) -> Self {
        let lock = open_lock();
        lock.lock_shared().expect("the lock can be waited for");
        Self::build(lock, profile, names)
    }

    fn build(lock: File, profile: Profile, names: &[&str]) -> Self {
        tools::require_root();
        for program in ["ip", "nsenter", "unshare", "setpriv"] {
            tools::require(program);
        }
        raise_file_limit();
        // Agents would do that as well, but several at a time would hide each other's files.
        tools::run(&["flock", "/sys/fs", "sh", "-c", MOUNT_BPF]);
        leftovers::remove();
        let tag = leftovers::new_tag();
        let dir = directory_in_memory(&tag);
        let bridge = format!("{tag}-bridge");
        tools::run(&["ip", "netns", "add", &bridge]);
        ip(&bridge, "link add br0 up type bridge");
        let mut lab = Self {
            hosts: Vec::new(),
            ports: Vec::new(),
            dir,
            tag,
            bridge,
            _lock: lock,
        };
        for name in names {
            lab.wire(profile, name);
        }
        lab
    }

    /// A host by its index, from 0.
    pub fn host(&self, number: usize) -> &Arc<Host> {
        &self.hosts[number]
    }

    /// All hosts.
    pub fn hosts(&self) -> &[Arc<Host>] {
        &self.hosts
    }

    /// The lab's directory. It has the logs, as `<title>.log`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory that a host's Docker daemon and SSH server see as `/etc/opt`. All hosts share the rest of `/etc`.
    ///
    /// # Panics
    /// When the lab's directory is not writable.
    pub fn own_etc(&self, host: &Host) -> PathBuf {
        let directory = self.dir.join(format!("etc-{}", host.name));
        fs::create_dir_all(&directory).expect("the lab's directory is writable");
        directory
    }

    /// Common prefix of the names of this lab's namespaces and directories.
    pub(crate) fn tag(&self) -> &str {
        &self.tag
    }

    /// Writes a file into the lab's directory.
    ///
    /// # Panics
    /// When writing fails.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.join(name);
        // Programs that watch the file read the old or the new text, never a part.
        let fresh = path.with_extension("fresh");
        fs::write(&fresh, text)
            .and_then(|()| fs::rename(&fresh, &path))
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        path
    }

    /// Writes an executable script into the lab's directory.
    ///
    /// A child process copies it into place. If this process had it open for writing, a program that another test
    /// starts at that moment would inherit the descriptor, and the kernel refuses to execute a file that is open for
    /// writing.
    ///
    /// # Panics
    /// When writing fails.
    pub fn script(&self, name: &str, text: &str) -> PathBuf {
        let draft = self
            .write(&format!("{name}.draft"), text)
            .display()
            .to_string();
        let script = self.dir.join(name);
        let target = script.display().to_string();
        tools::run(&["install", "--mode=755", &draft, &target]);
        script
    }

    fn wire(&mut self, profile: Profile, name: &str) {
        let number = u8::try_from(self.hosts.len() + 1).expect("a lab has fewer than 255 hosts");
        let namespace = format!("{}-{number}", self.tag);
        tools::run(&["ip", "netns", "add", &namespace]);
        ip(&namespace, "link set lo up");
        let mut ports = Vec::new();
        let mut addresses = Vec::new();
        for (place, interface) in profile.interfaces(number).iter().enumerate() {
            let port = format!("v{number}-{place}");
            self.plug(&namespace, &port, interface);
            if interface.link != Link::Bridge {
                ports.push(port);
            }
            if interface.link == Link::Cluster {
                addresses.extend(interface.addresses.iter().map(|(address, _)| *address));
            }
        }
        self.ports.push(ports);
        self.hosts
            .push(Arc::new(Host::new(name, &addresses, namespace)));
    }

    /// Creates an interface of a host. `port` is the name of its bridge-side end.
    fn plug(&self, namespace: &str, port: &str, interface: &Interface) {
        let (name, mtu) = (interface.name, interface.mtu);
        match interface.link {
            Link::Bridge => ip(namespace, &format!("link add {name} type bridge")),
            Link::Cluster | Link::Separate => {
                let peer = format!("peer name {name} netns {namespace}");
                let is_bridged = interface.link == Link::Cluster;
                let state = if is_bridged { "up master br0" } else { "up" };
                ip(
                    &self.bridge,
                    &format!("link add {port} {state} type veth {peer}"),
                );
            }
        }
        ip(namespace, &format!("link set {name} mtu {mtu} up"));
        for (address, prefix) in &interface.addresses {
            add_address(namespace, name, *address, *prefix);
        }
        for gateway in &interface.gateways {
            ip(
                namespace,
                &format!("route add default via {gateway} dev {name}"),
            );
        }
    }

    /// Replaces the IPv4 address of a host's `eth0`, as DHCP does. [`Host::ip`] and [`Host::address`] keep the old one.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn change_address(&self, number: usize, to: Ipv4Addr, prefix: u8) {
        let host = self.host(number);
        // The kernel removes the route with the address.
        let gateway = host.output(&["ip", "-4", "route", "show", "default"]);
        ip(&host.namespace, "-4 addr flush dev eth0");
        add_address(&host.namespace, "eth0", to.into(), prefix);
        if let Some((route, _)) = gateway.split_once(" dev ") {
            ip(&host.namespace, &format!("route add {route} dev eth0"));
        }
    }

    /// A network behind a host, like that of a container. The host is its only gateway, and no other host has a route
    /// to it.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn add_network_behind(&self, number: usize) -> Arc<Host> {
        let host = self.host(number);
        let namespace = format!("{}-behind{number}", self.tag);
        let (gateway, ip) = ([172, 31, 0, 1], Ipv4Addr::new(172, 31, 0, 2));
        let gateway = Ipv4Addr::from(gateway).to_string();
        tools::run(&["ip", "netns", "add", &namespace]);
        let inner = ["ip", "-n", &namespace];
        let outer = ["ip", "-n", &host.namespace];
        let run = |at: &[&str], args: &[&str]| tools::run(&[at, args].concat());
        let pair = [
            "link", "add", "behind", "type", "veth", "peer", "name", "eth0",
        ];
        run(&outer, &[&pair[..], &["netns", &namespace]].concat());
        run(
            &outer,
            &["addr", "add", &format!("{gateway}/24"), "dev", "behind"],
        );
        run(&outer, &["link", "set", "behind", "up"]);
        run(&inner, &["link", "set", "lo", "up"]);
        run(&inner, &["addr", "add", &format!("{ip}/24"), "dev", "eth0"]);
        run(&inner, &["link", "set", "eth0", "up"]);
        run(&inner, &["route", "add", "default", "via", &gateway]);
        host.output(&["sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"]);
        let behind = Host::new("behind", &[ip.into()], namespace);
        if let Some(group) = host.group.get() {
            // Its programs run on the host.
            let _ = behind.group.set(group.clone());
        }
        Arc::new(behind)
    }

    /// Starts an installed program on a host. Its log is `<title>.log`.
    ///
    /// # Panics
    /// When it is not installed or cannot be started.
    pub fn spawn(&self, host: usize, title: &str, command: &[&str]) -> Process {
        tools::require(command[0]);
        Process::start(self.host(host), self.dir(), title, &[], command, &[])
    }

    /// Disconnects all interfaces of a host, or connects them again.
    pub fn set_link_up(&self, number: usize, up: bool) {
        let state = if up { "up" } else { "down" };
        for port in &self.ports[number] {
            ip(&self.bridge, &format!("link set {port} {state}"));
        }
    }

    /// Separates these hosts from all others, and ends an earlier partition. Links stay up.
    pub fn partition(&self, apart: &[usize]) {
        // It exists after the first call.
        tools::output(&[
            "ip",
            "-n",
            &self.bridge,
            "link",
            "add",
            "br1",
            "up",
            "type",
            "bridge",
        ]);
        for (number, ports) in self.ports.iter().enumerate() {
            let bridge = if apart.contains(&number) {
                "br1"
            } else {
                "br0"
            };
            ip(
                &self.bridge,
                &format!("link set {} master {bridge}", ports[0]),
            );
        }
    }

    /// Disconnects a host, kills its programs, and removes what they have left in the kernel.
    /// [`Lab::set_link_up`] connects it again.
    pub fn cut_power(&self, number: usize) {
        let host = self.host(number);
        self.set_link_up(number, false);
        eventually("the host's programs end", WAIT_TIMEOUT, || {
            leftovers::end_processes(&host.namespace);
            let pids = host.pids();
            pids.is_empty()
                .then_some(())
                .ok_or_else(|| format!("{pids:?} run"))
        });
        leftovers::remove_programs(&host.namespace);
        host.delete_links("master docker0");
        host.delete_links("type bridge");
        ip(&host.namespace, "addr flush dev lo scope global");
        host.output(&["nft", "flush", "ruleset"]);
        // Closed sockets would tell their peers later. Not every kernel can destroy them.
        host.run(&["ss", "--kill", "--tcp", "--all"]);
    }

    /// Drops this percentage of the packets that a host receives, at random.
    ///
    /// Uses a packet filter rule instead of a queueing discipline, because many kernels lack `netem`.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn start_packet_loss(&self, number: usize, percent: u8) {
        let rules = format!(
            "table inet loss {{ chain input {{ type filter hook input priority 0; \
             iifname \"eth0\" numgen random mod 100 < {percent} counter drop; }}; }}"
        );
        tools::require("nft");
        let namespace = &self.host(number).namespace;
        tools::run(&["ip", "netns", "exec", namespace, "nft", &rules]);
    }

    /// Ends the packet loss of a host and returns the number of dropped packets.
    ///
    /// # Panics
    /// When no loss was set.
    pub fn stop_packet_loss(&self, number: usize) -> u64 {
        tools::require("nft");
        let nft = ["ip", "netns", "exec", &self.host(number).namespace, "nft"];
        let rules = tools::run(&[&nft[..], &["list", "table", "inet", "loss"]].concat());
        tools::run(&[&nft[..], &["delete", "table", "inet", "loss"]].concat());
        let mut words = rules.split_whitespace();
        words
            .find(|word| *word == "packets")
            .and_then(|_| words.next()?.parse().ok())
            .unwrap_or_else(|| panic!("no counter in:\n{rules}"))
    }

    /// Lets a host accept only this port, TCP and UDP, from other hosts. The rules apply before Docker's.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn allow_only_port(&self, number: usize, port: u16) {
        let rules = format!(
            "table inet firewall {{ chain incoming {{ type filter hook prerouting priority -150; \
             iifname != \"eth0\" accept; ct direction reply accept; \
             meta l4proto {{ tcp, udp }} th dport {port} accept; drop; }}; }}"
        );
        self.host(number).output(&["nft", &rules]);
    }

    /// Starts to search all packets between the hosts for these texts.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn capture_packets(&self, texts: &'static [&'static str]) -> PacketCapture {
        let nowhere = Ipv4Addr::UNSPECIFIED.into();
        PacketCapture::start(Host::new("bridge", &[nowhere], self.bridge.clone()), texts)
    }

    /// Logs of all programs, each below its file name.
    pub fn logs(&self) -> String {
        let mut logs = String::new();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                let text = fs::read(&path).unwrap_or_default();
                let text = String::from_utf8_lossy(&text);
                logs += &format!("---- {}\n{text}\n", path.display());
            }
        }
        logs
    }
}

impl Drop for Lab {
    #[allow(
        clippy::print_stderr,
        reason = "the test's own report, caught by the test harness"
    )]
    fn drop(&mut self) {
        let (logs, has_failed) = (self.logs(), std::thread::panicking());
        // Agent and proxy survive a panic, so a test may pass in spite of one.
        let panic = logs.lines().find(|line| line.contains("panicked"));
        if has_failed || panic.is_some() {
            eprint!("{logs}");
        }
        leftovers::remove_tagged(&self.tag);
        if let Some(line) = panic.filter(|_| !has_failed) {
            panic!("a program of the lab has panicked: {line}");
        }
    }
}

/// Makes the directory of a lab. On a disk, each `fsync` of an agent or daemon would wait for the
/// writes of all other tests.
fn directory_in_memory(tag: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("{tag}-lab"));
    fs::create_dir(&dir)
        .and_then(|()| {
            Ok(mount(
                "lab",
                &dir,
                "tmpfs",
                MountFlags::empty(),
                c"mode=755",
            )?)
        })
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    dir
}

/// Runs `ip` in a namespace, with these arguments separated by blanks.
fn ip(namespace: &str, command: &str) {
    let prefix = ["ip", "-n", namespace].into_iter();
    tools::run(&prefix.chain(command.split(' ')).collect::<Vec<_>>());
}

/// Adds an address to an interface. Disables duplicate address detection for IPv6, which takes a second.
fn add_address(namespace: &str, interface: &str, address: IpAddr, prefix: u8) {
    let option = if address.is_ipv6() { " nodad" } else { "" };
    ip(
        namespace,
        &format!("addr add {address}/{prefix} dev {interface}{option}"),
    );
}

/// Open files that all tests of one program need together. The usual soft limit is 1,024.
const OPEN_FILES: u64 = 16 * 1024;

fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let enough = limit
        .maximum
        .map_or(OPEN_FILES, |hard| hard.min(OPEN_FILES));
    if limit.current.is_some_and(|soft| soft < enough) {
        let raised = Rlimit {
            current: Some(enough),
            ..limit
        };
        setrlimit(Resource::Nofile, raised).expect("a soft limit can be raised to the hard one");
    }
}

/// Lock file of all labs: tests share the lock, a benchmark holds it exclusively.
fn open_lock() -> File {
    let path = std::env::temp_dir().join("sidecar-blackbox.lock");
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
