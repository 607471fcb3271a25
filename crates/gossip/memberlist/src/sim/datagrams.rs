//! Datagrams of the virtual network: firewalls, loss, duplication, delay and damage.

use rand::RngExt;

use super::HostId;
use super::application::Application;
use super::faults::{Firewall, NetworkFaults};
use super::host::InFlightMessage;
use super::network::Network;
use crate::node::Transmit;

/// The bit that the simulated NAT flips to translate a port number.
const NAT_FLIPPED_PORT_BIT: u16 = 1 << 15;

impl<A: Application> Network<A> {
    pub(super) fn send_datagram(&mut self, id: HostId, transmit: Transmit) {
        let Transmit { to, bytes } = transmit;
        let length = self.compression.of_datagram(&bytes);
        self.hosts[id].traffic.record_datagram(length);
        self.mix_into_trace_hash(&[4, id as u64, u64::from(crc32fast::hash(&bytes))]);
        let behind_nat = || self.host_at((to.ip(), to.port() ^ NAT_FLIPPED_PORT_BIT).into());
        let Some(peer) = self.host_at(to).or_else(behind_nat) else {
            match self.taps.get_mut(&to) {
                Some(tapped) => tapped.push((self.now, bytes)),
                None => self.counts.astray += 1,
            }
            return;
        };
        let is_translated = to != self.hosts[peer].addr;
        if !self
            .links
            .firewall_admits(id, peer, is_translated, self.now)
        {
            self.counts.blocked += 1;
            return;
        }
        if !self.datagram_passes_link(id, peer, bytes.len()) {
            return;
        }
        let faults = self.faults;
        let mut from = self.hosts[id].addr;
        if self.links.open_return_path(id, peer, self.now) == Some(Firewall::Nat) {
            from.set_port(from.port() ^ NAT_FLIPPED_PORT_BIT);
        }
        let duplicated = self.rng.random_bool(faults.duplication);
        self.counts.duplicated += u64::from(duplicated);
        for _ in 0..1 + u32::from(duplicated) {
            let mut delay = faults.sample_delay(&mut self.rng);
            if self.rng.random_bool(faults.reordering) {
                self.counts.reordered += 1;
                delay += faults.reordering_delay;
            }
            let mut bytes = bytes.clone();
            if self.rng.random_bool(faults.corruption) {
                self.counts.damaged += 1;
                bytes = NetworkFaults::corrupt_datagram(&bytes, &mut self.rng);
            }
            self.schedule_delivery(delay, peer, InFlightMessage::Datagram { from, bytes });
        }
    }

    /// Decides whether a datagram gets through the link from `from` to `to`, and counts the cause
    /// if it is dropped.
    fn datagram_passes_link(&mut self, from: HostId, to: HostId, length: usize) -> bool {
        let link = self.links.faults_between(from, to);
        let cut =
            !self.links.is_reachable(from, to, self.now) || link.datagrams_cut_until > self.now;
        if cut {
            self.counts.blocked += 1;
        } else if link.mtu.is_some_and(|mtu| length > mtu) {
            self.counts.lost_to_mtu += 1;
        } else if link.burst_until > self.now || self.rng.random_bool(self.faults.burst) {
            if link.burst_until <= self.now {
                self.links.faults_between_mut(from, to).burst_until =
                    self.now + self.faults.burst_time;
            }
            self.counts.lost_in_burst += 1;
        } else if self.rng.random_bool(self.faults.loss) {
            self.counts.lost += 1;
        } else {
            return true;
        }
        false
    }
}
