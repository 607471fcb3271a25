//! The faults and observations that only tests need. `sidecar simulate` is built without them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;

use super::{CONDITION_CHECK_INTERVAL, INBOX_DATAGRAMS_MAX, Network, NodeStepInput};
use crate::{
    node::Node,
    sim::{
        HostId,
        application::Application,
        checker::InvariantChecker,
        clock::Clock,
        faults::{FaultTable, Firewall, LinkFaults},
        host::InFlightMessage,
        stats::SimEventCounts,
    },
    wire::message::NodeState,
};

impl<A: Application> Network<A> {
    /// Moves a crashed host to another address.
    pub fn move_host(&mut self, id: HostId, to: IpAddr) {
        let host = &mut self.hosts[id];
        self.by_addr.remove(&host.addr);
        host.config.advertise = to;
        host.addr = SocketAddr::new(to, host.config.advertised_port());
        self.by_addr.insert(host.addr, id);
        self.counts.moves += 1;
    }

    /// Stops a host as if it had lost power or its network link. From then on it does not respond
    /// at all, unlike a host whose agent has crashed, which still refuses connections.
    pub fn cut_power(&mut self, id: HostId) {
        self.crash(id);
        self.hosts[id].powered_off = true;
        self.counts.power_cuts += 1;
    }

    /// Freezes a host for a while. Messages that arrive meanwhile wait in its inbox.
    pub fn freeze_host(&mut self, id: HostId, time: Duration) {
        let until = self.now + time;
        let host = &mut self.hosts[id];
        host.busy_until = host.busy_until.max(until);
        host.frozen_until = host.frozen_until.max(until);
        self.counts.freezes += 1;
        self.schedule_next_wakeup(id);
    }

    /// Stops a host from reading messages for `time` while its timers keep firing, as on an
    /// overloaded machine. Messages wait in its inbox.
    pub fn pause_reads(&mut self, id: HostId, time: Duration) {
        let host = &mut self.hosts[id];
        host.reads_paused_until = host.reads_paused_until.max(self.now + time);
        self.schedule_next_wakeup(id);
    }

    /// Lets a host that is frozen or busy continue at once.
    pub fn unfreeze_host(&mut self, id: HostId) {
        let host = &mut self.hosts[id];
        host.busy_until = host.busy_until.min(self.now);
        host.frozen_until = host.frozen_until.min(self.now);
        self.run_checked_node_step(id, NodeStepInput::Api, |_, _| ());
    }

    /// Restores a host's default processing time and inbox capacity.
    pub fn reset_processing_limits(&mut self, id: HostId) {
        self.set_processing_limits(id, Duration::ZERO, INBOX_DATAGRAMS_MAX);
    }

    /// Sets the clock of a host, which must be down. The clock is `offset` ahead of virtual time,
    /// and runs fast by `rate_ppm` parts per million.
    pub fn set_clock(&mut self, id: HostId, offset: Duration, rate_ppm: i32) {
        debug_assert!(self.hosts[id].node.is_none(), "a clock never jumps");
        self.hosts[id].clock = Clock::new(self.start, offset, rate_ppm);
    }

    /// Removes all link faults and the partition.
    pub fn clear_link_faults(&mut self) {
        self.links = FaultTable::default();
    }

    /// Blocks datagrams and streams from one host to the other for this time.
    pub fn cut_link(&mut self, from: HostId, to: HostId, time: Duration) {
        let until = self.now + time;
        self.link_faults_mut(from, to).cut_until = until;
    }

    /// Blocks datagrams from one host to the other for this time; streams pass.
    pub fn cut_datagrams(&mut self, from: HostId, to: HostId, time: Duration) {
        let until = self.now + time;
        self.link_faults_mut(from, to).datagrams_cut_until = until;
    }

    /// Adds a firewall for traffic from one host to the other.
    pub fn add_firewall(&mut self, from: HostId, to: HostId, firewall: Firewall) {
        self.link_faults_mut(from, to).firewall = Some(firewall);
    }

    /// Drops datagrams longer than `mtu` from one host to the other.
    pub fn set_link_mtu(&mut self, from: HostId, to: HostId, mtu: usize) {
        self.link_faults_mut(from, to).mtu = Some(mtu);
    }

    fn link_faults_mut(&mut self, from: HostId, to: HostId) -> &mut LinkFaults {
        self.counts.cuts += 1;
        self.links.faults_between_mut(from, to)
    }

    /// Sets whether members omit their tables from state exchanges while the digests match, as
    /// Sidecar agents do. Default no; [`Network::set_skip_table_encoding`] also changes this
    /// setting.
    pub fn set_digest_exchanges(&mut self, omit: bool) {
        self.omits_tables = omit;
    }

    /// Like [`Network::prefill_member_tables_of`], for all hosts.
    pub fn prefill_member_tables(&mut self) {
        let all: Vec<HostId> = (0..self.hosts.len()).collect();
        self.prefill_member_tables_of(&all);
    }

    /// Gives access to the application of a host. Unlike [`Network::set_application`], this does
    /// not schedule its timers.
    pub fn application_mut(&mut self, id: HostId) -> &mut Option<A> {
        &mut self.hosts[id].application
    }

    /// Sets the application state that the host sends in exchanges.
    pub fn set_fixed_user_state(&mut self, id: HostId, state: impl Into<Bytes>) {
        self.hosts[id].state = state.into();
    }

    /// Delivers a forged datagram to a host after the usual delay.
    pub fn inject_datagram(&mut self, from: SocketAddr, to: HostId, bytes: Bytes) {
        self.counts.forged += 1;
        let delay = self.faults.sample_delay(&mut self.rng);
        self.schedule_delivery(delay, to, InFlightMessage::Datagram { from, bytes });
    }

    /// Starts recording the datagrams that are sent to `addr`, an address that no host has.
    pub fn capture_datagrams_at(&mut self, addr: SocketAddr) {
        self.taps.insert(addr, Vec::new());
    }

    /// Returns the datagrams recorded at an address, with their arrival times.
    pub fn captured_datagrams(&self, addr: SocketAddr) -> &[(Duration, Bytes)] {
        self.taps.get(&addr).map_or(&[], Vec::as_slice)
    }

    /// Returns the network's event counters for modification, so that a scenario can count events
    /// that the network cannot see.
    pub fn event_counts_mut(&mut self) -> &mut SimEventCounts {
        &mut self.counts
    }

    /// Installs a checker, which verifies the invariants after every step. Call this before adding
    /// hosts.
    pub fn set_checker(&mut self, checker: InvariantChecker) {
        self.checker = Some(Box::new(checker));
    }

    /// Returns the checker, if one is set.
    pub fn checker(&self) -> Option<&InvariantChecker> {
        self.checker.as_deref()
    }

    /// Like [`Network::checker`], but mutable.
    pub fn checker_mut(&mut self) -> Option<&mut InvariantChecker> {
        self.checker.as_deref_mut()
    }

    /// Returns how often a host has started.
    pub fn start_count(&self, id: HostId) -> u64 {
        self.hosts[id].generation
    }

    /// Returns a hash of all datagrams and wake-ups so far, with their order and times.
    pub fn trace_hash(&self) -> u64 {
        self.trace
    }

    /// Whether every running host lists exactly the running hosts as members, all alive and at the
    /// same incarnations.
    pub fn has_membership_converged(&self) -> bool {
        let running: BTreeMap<&str, &Node> = self
            .running_nodes()
            .map(|(_, node)| (node.config().name.as_str(), node))
            .collect();
        let Some(first) = running.values().next().map(|node| node.members()) else {
            return true;
        };
        let all_alive = first.iter().all(|member| member.state == NodeState::Alive);
        all_alive
            && first.len() == running.len()
            && first
                .iter()
                .all(|member| running.contains_key(member.name.as_str()))
            && running.values().all(|node| node.members() == first)
    }

    /// Runs the simulation until `done`, for at most `time`. Returns the time it took, or `None` on
    /// a timeout.
    pub fn wait_until(
        &mut self,
        time: Duration,
        done: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let begin = self.now;
        self.run_until(begin + time, CONDITION_CHECK_INTERVAL, done)
            .then(|| self.now - begin)
    }
}
