//! The prober and the follower of a simulated agent. They run the shipped [`AttachmentMachine`] and
//! [`SourceSelector`]; their connections model only the latency of real ones, and carry no bytes.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster_state::{
    attachment_state::GossipAttachmentState,
    detached::{
        Action, AttachmentContext, AttachmentMachine, GossipProbeCounts, ReachTestPurpose,
        ReachabilityTestPeer, change_feed,
        source_selection::{SourceCandidate, SourceCandidates, SourceSelector},
    },
    reachability::{REACH_REPORT_TIMEOUT, ReachabilityReportSender, ReachabilityTestReport},
    sync::message::{ChangeFeedPosition, MessageHeader},
};
use memberlist::{node::StreamRequest, sim::HostId};
use rand_pcg::Pcg64Mcg;

use super::machines::Machines;
use crate::simulated_cluster::host_name;

/// Time until a connection fails.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time for which a reply keeps the catalog current.
const CURRENT_FOR: Duration = Duration::from_secs(9);

pub(super) struct Tasks {
    id: HostId,
    pub(super) attachment_machine: AttachmentMachine,
    /// Results of requests, with the times of their arrival.
    reports: Vec<(
        Instant,
        ReachabilityTestPeer,
        ReachTestPurpose,
        Option<ReachabilityTestReport>,
    )>,
    unreaching: Vec<SocketAddr>,
    choice: SourceSelector,
    source: Option<SourceCandidate>,
    position: ChangeFeedPosition,
    fetch_at: Instant,
    current_until: Instant,
}

impl Tasks {
    pub(super) fn start(machines: &Machines, id: HostId) -> Self {
        let now = now(machines);
        Self {
            id,
            attachment_machine: AttachmentMachine::new(observe(machines, id, true), now),
            reports: Vec::new(),
            unreaching: Vec::new(),
            choice: SourceSelector::default(),
            source: None,
            position: ChangeFeedPosition::default(),
            fetch_at: now,
            current_until: now,
        }
    }

    /// Runs everything that is due.
    pub(super) fn run(&mut self, machines: &mut Machines, rng: &mut Pcg64Mcg) {
        let now = now(machines);
        for (_, peer, purpose, report) in self.reports.extract_if(.., |(at, ..)| *at <= now) {
            self.attachment_machine
                .handle_reach_report(peer, purpose, report, now);
        }
        self.execute_actions(machines);
        let attachment = self.attachment_machine.attachment();
        if attachment != GossipAttachmentState::Member && self.fetch_at <= now {
            self.follow(machines, rng);
        }
        if self.attachment_machine.poll_timeout() <= now {
            let is_current = attachment.receives_gossip() || now < self.current_until;
            let seen = observe(machines, self.id, is_current);
            self.attachment_machine.handle_timeout(seen, now);
        }
        self.execute_actions(machines);
    }

    fn execute_actions(&mut self, machines: &mut Machines) {
        while let Some(action) = self.attachment_machine.poll() {
            match action {
                Action::Ask(peer, purpose) => {
                    let (delay, report) = self.ask(machines, &peer);
                    self.reports
                        .push((now(machines) + delay, peer, purpose, report));
                }
                Action::Follow(members) => self.unreaching = members,
                Action::Change(attachment) => {
                    machines
                        .network
                        .with_node(self.id, |node, now| match attachment {
                            GossipAttachmentState::Detached => node.enter_detached_mode(now),
                            _ => node.exit_detached_mode(now),
                        });
                    self.choice = SourceSelector::default();
                    self.source = None;
                }
                Action::Join(address) => {
                    let join = vec![StreamRequest::join(address)];
                    machines.network.with_application(self.id, |_, _, _| join);
                }
                Action::Publish(_) => {}
            }
        }
    }

    fn connect(&self, machines: &Machines, address: SocketAddr) -> Option<HostId> {
        let peer = machines.network.host_at(address);
        peer.filter(|peer| machines.network.can_connect(self.id, *peer))
    }

    fn ask(
        &self,
        machines: &Machines,
        peer: &ReachabilityTestPeer,
    ) -> (Duration, Option<ReachabilityTestReport>) {
        let Some(peer) = self.connect(machines, peer.address) else {
            return (REACH_REPORT_TIMEOUT, None);
        };
        let (delay, error) = match machines.network.can_connect(peer, self.id) {
            true => (Duration::ZERO, None),
            false => (CONNECT_TIMEOUT, Some("no answer".to_owned())),
        };
        let theirs = observe(machines, peer, true);
        let tester = ReachabilityReportSender::describe_this_host(&theirs.catalog, &theirs.members);
        let address = machines.network.host_addr(self.id);
        (
            delay,
            Some(ReachabilityTestReport::new(address, error, Some(tester))),
        )
    }

    fn candidates(&self, machines: &Machines) -> SourceCandidates {
        let members = machines.network.node(self.id).unwrap().members();
        SourceCandidates::new(&host_name(self.id), &members, &self.unreaching)
    }

    fn follow(&mut self, machines: &mut Machines, rng: &mut Pcg64Mcg) {
        if self.source.is_none() {
            let seeds = machines.network.node(self.id).unwrap().seeds();
            self.source = self.choice.choose(self.candidates(machines), &seeds, rng);
            self.position = ChangeFeedPosition::default();
        }
        let source = self.source.take();
        let Some(source) = source.filter(|source| self.fetch(machines, source.0).is_some()) else {
            self.fetch_at = now(machines) + CONNECT_TIMEOUT;
            return;
        };
        self.current_until = now(machines) + CURRENT_FOR;
        if self
            .choice
            .should_keep_source(source, self.candidates(machines), rng)
        {
            self.source = Some(source);
        }
    }

    /// Applies the changes of a member. Returns `None` if it does not respond.
    fn fetch(&mut self, machines: &mut Machines, address: SocketAddr) -> Option<()> {
        let source = self.connect(machines, address)?;
        let network = &mut machines.network;
        network.node(source).filter(|node| !node.is_detached())?;
        let members = network.with_node(source, |node, _| node.table_digest())?;
        let host = network
            .application(source)
            .filter(|host| host.has_joined())?;
        let catalog = host.catalog_snapshot();
        let position = ChangeFeedPosition {
            root: catalog.digest.root_hash(),
            version: catalog.version,
            members,
            keys: 0,
        };
        if position == self.position {
            return Some(());
        }
        let header =
            MessageHeader::from_snapshot(catalog, machines.clock.epoch.plus(network.elapsed()));
        let news = change_feed::build_feed_update(None, catalog, position).encode(&header);
        let table = network.node(source)?.push_pull_for_detached();
        network.with_node(self.id, |node, now| {
            node.check_reply_cluster(now, address, &table).ok()?;
            Some(node.apply_fetched_table(now, table.nodes))
        })??;
        let attachment = self.attachment_machine.attachment();
        network.with_application(self.id, |host, now, node| {
            host.merge_fetched_state(&news, attachment, now, node)
        });
        self.position = position;
        Some(())
    }
}

fn now(machines: &Machines) -> Instant {
    machines.clock.start + machines.network.elapsed()
}

fn observe(machines: &Machines, id: HostId, is_current: bool) -> AttachmentContext {
    let network = &machines.network;
    let node = network.node(id).unwrap();
    let counters = node.counters();
    AttachmentContext {
        address: network.host_addr(id),
        catalog: Arc::new(network.application(id).unwrap().catalog_snapshot().clone()),
        members: Arc::new(node.members()),
        lost: node.lost_members(now(machines)),
        // The driver also counts incoming connections, which only keep or make a host a member.
        counts: GossipProbeCounts {
            acks: counters.probes_succeeded + counters.probes_answered_by_tcp_only,
            pings: counters.pings_answered,
            refutations: counters.refutations,
            exchanges: 0,
        },
        is_current,
    }
}
