//! VPNs between the first two hosts of a lab. In each, a host's address ends in its number, from 1.

use std::time::Duration;

use blackbox::{Lab, Process, eventually, require};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Each host's number, and that of its peer.
const PEERS: [(usize, usize); 2] = [(1, 2), (2, 1)];

#[derive(Debug)]
pub(super) struct Vpn {
    pub(super) name: &'static str,
    /// The first three parts of its addresses.
    pub(super) network: &'static str,
    _processes: Vec<Process>,
}

pub(super) fn start(lab: &Lab) -> Vec<Vpn> {
    let mut vpns = vec![nebula(lab), wireguard_go(lab)];
    match kernel_wireguard(lab) {
        Ok(vpn) => vpns.push(vpn),
        Err(reason) => println!(
            "WireGuard in the kernel is not measured: {}\n",
            reason.trim()
        ),
    }
    vpns
}

fn nebula(lab: &Lab) -> Vpn {
    let (network, directory) = ("10.8.0", lab.dir().display());
    require("nebula-cert");
    shell(lab, 1, "nebula-cert ca -name lab").unwrap();
    let processes = PEERS.map(|(own, peer)| {
        shell(lab, own, &format!("nebula-cert sign -name n{own} -ip {network}.{own}/24")).unwrap();
        let (endpoint, all) = (lab.host(peer - 1).ip, "[{port: any, proto: any, host: any}]");
        let settings = format!(
            "pki: {{ca: {directory}/ca.crt, cert: {directory}/n{own}.crt, key: {directory}/n{own}.key}}
static_host_map: {{{network}.{peer}: ['{endpoint}:4242']}}
listen: {{port: 4242}}
firewall: {{outbound: {all}, inbound: {all}}}"
        );
        let file = lab.write(&format!("nebula{own}.yml"), &settings);
        lab.spawn(own - 1, "nebula", &["nebula", "-config", file.to_str().unwrap()])
    });
    Vpn {
        name: "Nebula",
        network,
        _processes: processes.into(),
    }
}

fn wireguard_go(lab: &Lab) -> Vpn {
    // All hosts share the directory of its control sockets, which are named after the interfaces.
    let interface = |own| format!("wg{}-{own}", std::process::id());
    let processes = PEERS.map(|(own, _)| {
        lab.spawn(
            own - 1,
            "wireguard",
            &["wireguard-go", "-f", &interface(own)],
        )
    });
    let network = "10.9.0";
    configure_wireguard(lab, &interface, network, 51_820);
    Vpn {
        name: "wireguard-go",
        network,
        _processes: processes.into(),
    }
}

fn kernel_wireguard(lab: &Lab) -> Result<Vpn, String> {
    for (own, _) in PEERS {
        shell(lab, own, "ip link add wg0 type wireguard")?;
    }
    let network = "10.10.0";
    configure_wireguard(lab, &|_| "wg0".to_owned(), network, 51_821);
    Ok(Vpn {
        name: "WireGuard in the kernel",
        network,
        _processes: Vec::new(),
    })
}

fn configure_wireguard(lab: &Lab, interface: &dyn Fn(usize) -> String, network: &str, port: u16) {
    require("wg");
    shell(lab, 1, "umask 077; wg genkey >key1; wg genkey >key2").unwrap();
    for (own, peer) in PEERS {
        let (interface, endpoint) = (interface(own), lab.host(peer - 1).ip);
        let settings = format!(
            "wg set {interface} private-key key{own} listen-port {port} \
             peer $(wg pubkey <key{peer}) endpoint {endpoint}:{port} allowed-ips {network}.{peer}/32"
        );
        eventually("the interface exists", TIMEOUT, || {
            shell(lab, own, &settings)
        });
        let address = format!(
            "ip address add {network}.{own}/24 dev {interface}; ip link set {interface} up"
        );
        shell(lab, own, &address).unwrap();
    }
}

/// Runs a script on the host with this number, in the lab's directory.
fn shell(lab: &Lab, host: usize, script: &str) -> Result<String, String> {
    let script = format!("cd {}; {script}", lab.dir().display());
    lab.host(host - 1).try_output(&["sh", "-ec", &script])
}
