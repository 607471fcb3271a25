//! Moves the built-in proxy under callgrind.
//!
//! An agent starts its proxy as `/proc/self/exe`, which valgrind cannot follow, and it replaces a proxy of another binary. So the
//! bench kills the agent and takes its role, with the messages that all versions share (`crates/dataplane/drivers/src/worker/`).

use std::{
    fs,
    io::IoSlice,
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, OwnedFd},
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixStream},
    },
    path::Path,
    thread,
};

use blackbox::{GOSSIP_PORT, Host, Lab, WAIT_TIMEOUT, eventually};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::callgrind::Callgrind;

/// The message with which an agent passes a tunnel connection to its proxy.
const TUNNEL_MESSAGE: u8 = 2;

/// Starts a successor that takes over the ports and routes of the host's proxy, and waits until that proxy has exited.
pub(super) fn take_over(lab: &Lab, number: usize, program: &Path) -> Callgrind {
    let host = lab.host(number);
    let previous = crate::ways::worker(host);
    let command_line = fs::read_to_string(format!("/proc/{previous}/cmdline")).unwrap();
    let args = Vec::from_iter(
        command_line
            .split_terminator('\0')
            .skip(1)
            .chain(["--succeed"]),
    );
    let control = OwnedFd::from(connect(host, "sidecar-proxy"));
    let successor = Callgrind::start(lab, number, program, &args, control.into());
    eventually("the previous proxy exits", 5 * WAIT_TIMEOUT, || {
        let workers = host.processes("proxy-worker");
        let has_exited = !workers.contains(&previous.cast_signed());
        has_exited
            .then_some(())
            .ok_or_else(|| format!("{workers:?} are running"))
    });
    successor
}

/// Passes the connections of the gossip port to the host's proxy, in the background.
pub(super) fn accept_tunnels(host: &Host) {
    let listener = host.listen((host.ip, GOSSIP_PORT).into());
    let proxy = connect(host, "sidecar-tunnels");
    thread::spawn(move || {
        while let Ok((tunnel, _)) = listener.accept() {
            let descriptors = [tunnel.as_fd()];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
            let message = [IoSlice::new(&[TUNNEL_MESSAGE])];
            sendmsg(&proxy, &message, &mut ancillary, SendFlags::empty()).unwrap();
        }
    });
}

fn connect(host: &Host, socket: &str) -> UnixStream {
    let address = SocketAddr::from_abstract_name(format!("{socket}-{GOSSIP_PORT}")).unwrap();
    eventually(&format!("{socket} accepts"), WAIT_TIMEOUT, || {
        host.within(|| UnixStream::connect_addr(&address))
            .map_err(|error| error.to_string())
    })
}
