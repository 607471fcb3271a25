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
    ADDRESS, ADDRESS_LOCAL, FLAG_UP, LINK_INFO, LINK_INFO_KIND, LINK_MASTER, NEW_ADDRESS, NEW_LINK,
    ROUTE_GATEWAY, UNICAST, change, interfaces, link_header,
};
use crate::{
    half_open,
    linux::netlink::{
        self, ACK, CREATE, EXCLUSIVE, IPV4, NetlinkError, attributes::AttributeWriter,
        exchange_over, protocols::NETLINK_ROUTE,
    },
};

/// `RTM_NEWROUTE`.
const NEW_ROUTE: u16 = 24;
/// `IFLA_NET_NS_PID`, and `IFLA_INFO_DATA` with `VETH_INFO_PEER`.
const LINK_NAMESPACE: u16 = 19;
const LINK_INFO_DATA: u16 = 2;
const VETH_PEER: u16 = 1;
const VETH: &str = "veth";
/// `RT_TABLE_MAIN` and `RTPROT_STATIC`.
const TABLE_MAIN: u8 = 254;
const PROTOCOL_STATIC: u8 = 4;

/// A client on a bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgeClient {
    /// Index of the bridge.
    pub bridge: u32,
    /// Unused address in the bridge's network, and the length of the network's prefix.
    pub address: Ipv4Addr,
    pub prefix_bits: u8,
    /// Address of the bridge.
    pub gateway: Ipv4Addr,
}

impl BridgeClient {
    /// Returns those of `targets` that accept a connection from the client within `limit`. Blocks
    /// for that time.
    ///
    /// # Errors
    /// Usually missing privileges: this process needs the capabilities `NET_ADMIN` and `SYS_ADMIN`.
    pub fn probe(
        self,
        targets: Vec<SocketAddr>,
        limit: Duration,
    ) -> Result<Vec<SocketAddr>, NetlinkError> {
        let client = std::thread::spawn(move || {
            self.join_bridge()?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(runtime.block_on(half_open::probe_all(&targets, limit)))
        });
        client
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the client has panicked").into()))
    }

    /// Moves this thread into a new network namespace with an interface on the bridge.
    fn join_bridge(self) -> Result<(), NetlinkError> {
        let host = netlink::connect(NETLINK_ROUTE)?;
        #[expect(
            deprecated,
            reason = "only the flag FILES, which is not used here, is unsafe"
        )]
        rustix::thread::unshare(UnshareFlags::NEWNET).map_err(io::Error::from)?;
        let create = ACK | CREATE | EXCLUSIVE;
        exchange_over(&host, (NEW_LINK, create), &self.veth_pair(), |_| {})?;
        let all = interfaces()?;
        let own = all.iter().find(|interface| interface.kind == VETH);
        let own = own
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?
            .index;
        change(NEW_LINK, 0, &link_header(own, FLAG_UP))?;

        let mut address = vec![IPV4, self.prefix_bits, 0, 0];
        address.extend(own.to_ne_bytes());
        let mut attributes = AttributeWriter::new(&mut address);
        attributes.bytes(ADDRESS, &self.address.octets());
        attributes.bytes(ADDRESS_LOCAL, &self.address.octets());
        change(NEW_ADDRESS, create, &address)?;

        // `struct rtmsg` for the default route: family, lengths of the prefixes, type of service,
        // table, origin, scope, type, flags.
        let mut route = vec![IPV4, 0, 0, 0, TABLE_MAIN, PROTOCOL_STATIC, 0, UNICAST];
        route.extend([0; 4]);
        let gateway = self.gateway.octets();
        AttributeWriter::new(&mut route).bytes(ROUTE_GATEWAY, &gateway);
        change(NEW_ROUTE, create, &route)
    }

    /// Builds the request for a veth pair with one end on the bridge and the other in this thread's
    /// namespace. The latter end cannot be brought up until the pair exists.
    fn veth_pair(self) -> Vec<u8> {
        let mut peer = link_header(0, 0);
        let thread = gettid().as_raw_pid().to_ne_bytes();
        AttributeWriter::new(&mut peer).bytes(LINK_NAMESPACE, &thread);
        let mut pair = link_header(0, FLAG_UP);
        let mut attributes = AttributeWriter::new(&mut pair);
        attributes.bytes(LINK_MASTER, &self.bridge.to_ne_bytes());
        attributes.nested(LINK_INFO, |info| {
            info.text(LINK_INFO_KIND, VETH);
            info.nested(LINK_INFO_DATA, |data| data.bytes(VETH_PEER, &peer));
        });
        pair
    }
}
