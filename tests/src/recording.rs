//! A search for texts in all packets between the hosts of a lab.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use rustix::{
    io::Errno,
    net::{AddressFamily, SocketFlags, SocketType, eth, socket_with, sockopt},
};

use crate::{Host, POLL};

/// Room for packets that wait for the search. The machine may be busy.
const BUFFER_BYTES: usize = 512 << 20;
/// More than the largest packet with segmentation offload.
const PACKET_BYTES_MAX: usize = 128 * 1024;

/// A running recording: see [`Lab::capture_packets`](crate::Lab::capture_packets).
#[derive(Debug)]
pub struct PacketCapture {
    bridge: Host,
    is_over: Arc<AtomicBool>,
    search: Option<JoinHandle<(usize, BTreeSet<&'static str>)>>,
}

impl PacketCapture {
    pub(crate) fn start(bridge: Host, texts: &'static [&'static str]) -> Self {
        let (family, flags) = (AddressFamily::PACKET, SocketFlags::CLOEXEC);
        let socket = bridge.within(|| socket_with(family, SocketType::RAW, flags, Some(eth::ALL)));
        let socket = socket.expect("root can open a packet socket");
        sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)
            .and_then(|()| sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(POLL)))
            .expect("root can set the options");
        let is_over = Arc::new(AtomicBool::new(false));
        let must_end = Arc::clone(&is_over);
        let search = thread::spawn(move || {
            let (mut packets, mut matched) = (0, BTreeSet::new());
            let mut buffer = vec![0; PACKET_BYTES_MAX];
            loop {
                match rustix::io::read(&socket, &mut buffer) {
                    Ok(length) => {
                        let packet = String::from_utf8_lossy(&buffer[..length]);
                        matched.extend(texts.iter().filter(|marker| packet.contains(**marker)));
                        packets += 1;
                    }
                    Err(Errno::AGAIN) if must_end.load(Ordering::Relaxed) => break,
                    Err(Errno::AGAIN | Errno::INTR) => {}
                    Err(error) => panic!("cannot record: {error}"),
                }
            }
            (packets, matched)
        });
        Self {
            bridge,
            is_over,
            search: Some(search),
        }
    }

    /// Ends the recording at the next pause of the traffic, and returns the texts that were in a packet.
    ///
    /// # Panics
    /// When the recording is empty or incomplete.
    pub fn finish(mut self) -> Vec<&'static str> {
        let socket = self.bridge.output(&["ss", "--packet", "--memory", "--all"]);
        assert!(socket.contains(",d0)"), "packets were dropped: {socket}");
        self.is_over.store(true, Ordering::Relaxed);
        let search = self.search.take().and_then(|search| search.join().ok());
        let (packets, matched) = search.expect("the search does not panic");
        assert!(packets > 0, "no packet was recorded");
        matched.into_iter().collect()
    }
}

impl Drop for PacketCapture {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}
