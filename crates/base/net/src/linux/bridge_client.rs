//! Tests connectivity as a container sees it, with a temporary client on a Docker bridge.
//!
//! The client is a thread in its own network namespace, attached to the bridge by a veth pair as a
//! container would be. The kernel removes the namespace and the pair when the thread exits, even if
//! the process is killed.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use rustix::thread::{UnshareFlags, gettid};

use super::rtnetlink::{
    IFA_ADDRESS, IFA_LOCAL, IFF_UP, IFLA_INFO_KIND, IFLA_LINKINFO, IFLA_MASTER, RTA_GATEWAY,
    RTM_NEWADDR, RTM_NEWLINK, RTN_UNICAST, encode_link_header, interfaces, send_change_request,
};
use crate::{
    half_open,
    linux::netlink::{
        self, AF_INET, NETLINK_ROUTE, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NetlinkError,
        attributes::AttributeWriter, send_request_on_socket,
    },
};

/// Netlink message type that adds a route.
const RTM_NEWROUTE: u16 = 24;
/// Link attributes for creating a veth pair with one end in another network namespace.
const IFLA_NET_NS_PID: u16 = 19;
const IFLA_INFO_DATA: u16 = 2;
const VETH_INFO_PEER: u16 = 1;
const VETH_LINK_KIND: &str = "veth";
/// Values for a new route: the ID of the main routing table, and the code that marks a route as
/// static.
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_STATIC: u8 = 4;

/// Network settings of the temporary test client that is attached to a Docker bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgeProbeSettings {
    /// Index of the bridge.
    pub bridge: u32,
    /// An unused address in the bridge's subnet, for the test client. `prefix_bits` is the subnet's
    /// prefix length.
    pub address: Ipv4Addr,
    pub prefix_bits: u8,
    /// The bridge's own address, which is the client's default gateway.
    pub gateway: Ipv4Addr,
}

impl BridgeProbeSettings {
    /// Returns those of `targets` that accept a connection from the temporary test client on the
    /// bridge. Blocks for `limit`, which is how long the targets have to accept.
    ///
    /// # Errors
    /// Usually missing privileges: this process needs the capabilities `NET_ADMIN` and `SYS_ADMIN`.
    pub fn probe_reachable_targets(
        self,
        targets: Vec<SocketAddr>,
        limit: Duration,
    ) -> Result<Vec<SocketAddr>, NetlinkError> {
        let client = std::thread::spawn(move || {
            self.enter_new_namespace()?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(runtime.block_on(half_open::listening_addresses_among(&targets, limit)))
        });
        client
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the client has panicked").into()))
    }

    /// Moves this thread into a new network namespace with an interface on the bridge.
    fn enter_new_namespace(self) -> Result<(), NetlinkError> {
        let host = netlink::connect(NETLINK_ROUTE)?;
        #[expect(
            deprecated,
            reason = "only the flag FILES, which is not used here, is unsafe"
        )]
        rustix::thread::unshare(UnshareFlags::NEWNET).map_err(io::Error::from)?;
        let create = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        send_request_on_socket(
            &host,
            (RTM_NEWLINK, create),
            &self.veth_pair_request(),
            |_| {},
        )?;
        let all = interfaces()?;
        let own = all
            .iter()
            .find(|interface| interface.kind == VETH_LINK_KIND);
        let own = own
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?
            .index;
        send_change_request(RTM_NEWLINK, 0, &encode_link_header(own, IFF_UP))?;

        let mut address = vec![AF_INET, self.prefix_bits, 0, 0];
        address.extend(own.to_ne_bytes());
        let mut attributes = AttributeWriter::new(&mut address);
        attributes.put_bytes(IFA_ADDRESS, &self.address.octets());
        attributes.put_bytes(IFA_LOCAL, &self.address.octets());
        send_change_request(RTM_NEWADDR, create, &address)?;

        // `struct rtmsg` for the default route: family, lengths of the prefixes, type of service,
        // table, origin, scope, type, flags.
        let mut route = vec![
            AF_INET,
            0,
            0,
            0,
            RT_TABLE_MAIN,
            RTPROT_STATIC,
            0,
            RTN_UNICAST,
        ];
        route.extend([0; 4]);
        let gateway = self.gateway.octets();
        AttributeWriter::new(&mut route).put_bytes(RTA_GATEWAY, &gateway);
        send_change_request(RTM_NEWROUTE, create, &route)
    }

    /// Builds the netlink request for a veth pair with one end on the bridge and the other in this
    /// thread's network namespace. The end in the namespace starts down, because it cannot be
    /// brought up until the pair exists.
    fn veth_pair_request(self) -> Vec<u8> {
        let mut peer = encode_link_header(0, 0);
        let thread = gettid().as_raw_pid().to_ne_bytes();
        AttributeWriter::new(&mut peer).put_bytes(IFLA_NET_NS_PID, &thread);
        let mut pair = encode_link_header(0, IFF_UP);
        let mut attributes = AttributeWriter::new(&mut pair);
        attributes.put_bytes(IFLA_MASTER, &self.bridge.to_ne_bytes());
        attributes.put_nested(IFLA_LINKINFO, |info| {
            info.put_string(IFLA_INFO_KIND, VETH_LINK_KIND);
            info.put_nested(IFLA_INFO_DATA, |data| data.put_bytes(VETH_INFO_PEER, &peer));
        });
        pair
    }
}
