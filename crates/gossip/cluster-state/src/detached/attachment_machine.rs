//! State machine that decides whether this host stays in gossip or detaches from it: schedules
//! reachability tests, chooses the peers that run them, and evaluates their reports. Pure.
//!
//! | from | event | to |
//! |---|---|---|
//! | any | all reports of a round are successes | member |
//! | any | some reports are successes | partly reachable |
//! | member, partly reachable | no report is a success | seems unreachable |
//! | seems unreachable | another round fails; rounds must fail for [`OUTAGE_BEFORE_DETACH_MIN`] if a peer has ever reached this address | detached |
//! | partly reachable, seems unreachable | no member can be asked | member |
//! | seems unreachable, detached | a lost member reports a success, see [`super::path_search`] | partly reachable |
//! | detached | it gets its first instance, and pings used to arrive | seems unreachable |
//! | detached | the catalog is stale, and a host connects or [`STALE_CATALOG_REJOIN_DELAY`] passes | member |
//! | detached | no member can test it, and a backoff of [`GOSSIP_REJOIN_BACKOFF`] has passed | member |
//!
//! A host detaches only on positive evidence: peers that it can reach report that they cannot
//! connect back. A partition or an overloaded host yields no report at all. One successful test
//! outweighs all failures, unless that path [carries no
//! service](AttachmentMachine::path_carries_no_service).
//!
//! The fault may affect only one port, and detaching would then withdraw services that work.
//! Therefore a host with instances detaches only if no gossip ping reaches it either. In that case
//! the members would declare it dead anyway.

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::HostRecords;
use sys::backoff::Backoff;

use super::{
    observation::{AttachmentContext, GossipProbeCounts, ReachabilityTestPeer},
    path_search::PathSearchSchedule,
};
use crate::{
    attachment_state::GossipAttachmentState::{
        self, Detached, Member, PartlyReachable, SeemsUnreachable,
    },
    reachability::{
        AnnouncedEndpoint, ReachReportsByPeer, ReachabilityTestReport, announced_endpoints,
        has_instances,
    },
};

/// How often the gossip and catalog state is read while in the `Member` state. Other states use
/// [`UNREACHABLE_POLL_INTERVAL`].
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(2);
const UNREACHABLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time between rounds of reachability tests while all tests succeed. After a failure,
/// [`TEST_RETRY_INTERVAL`] applies. The tests must be repeated on a timer because no event
/// signals that a network path works again.
const REACH_TEST_INTERVAL: Duration = Duration::from_secs(90);
const TEST_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of peers asked for a reachability test after a change or a failure. A routine round asks
/// only one, and the rounds before detaching ask [`PEERS_BEFORE_DETACH`].
const PEERS_PER_ROUND: usize = 3;
const PEERS_BEFORE_DETACH: usize = 8;
/// How long all reachability tests must fail before a previously reachable host detaches (leaves
/// gossip). A host that no peer has reached yet detaches after two failed tests.
const OUTAGE_BEFORE_DETACH_MIN: Duration = Duration::from_secs(30);
/// A host that has left gossip must poll members for changes, and its catalog goes stale if none
/// responds. After this long with a stale catalog, the host rejoins gossip.
const STALE_CATALOG_REJOIN_DELAY: Duration = Duration::from_secs(60);
/// Backoff between attempts to rejoin gossip while no member can test whether this host is
/// reachable. The members log each failed attempt.
const GOSSIP_REJOIN_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(300), Duration::from_secs(24 * 3600));
/// Maximum number of peers remembered as having reached this host.
const REACHED_BY_PEERS_MAX: usize = 256;

/// An action that [`AttachmentMachine`] asks its driver to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask a peer for a reachability test, and pass the result to
    /// [`AttachmentMachine::handle_reach_report`], even after a timeout.
    Ask(ReachabilityTestPeer, ReachTestPurpose),
    /// Fetch catalog changes from these members by preference, because their gossip does not reach
    /// this host.
    Follow(Vec<SocketAddr>),
    /// Report this host's new attachment state (whether it takes part in gossip) to the gossip
    /// layer, and to the task that polls a member for catalog changes.
    Change(GossipAttachmentState),
    /// Exchange member tables with a host that can reach this one.
    Join(SocketAddr),
    /// Publish these reachability reports, replacing the previous ones.
    Publish(ReachReportsByPeer),
}

/// Why a reachability test was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReachTestPurpose {
    /// The test belongs to the round with this number. The reports of one round are evaluated
    /// together.
    Round(usize),
    /// The test belongs to a search for a network path to lost members. A failed test is ignored.
    Search,
}

/// The gossip address and instance endpoints that peers test in a round. If they change, the next
/// round starts early.
#[derive(Debug, PartialEq, Eq)]
struct ReachabilityTestAddresses {
    address: SocketAddr,
    endpoints: Arc<BTreeSet<AnnouncedEndpoint>>,
    has_instances: bool,
}

/// A round of reachability tests that is still waiting for the peers' reports.
#[derive(Debug)]
struct ReachTestRound {
    peers: Vec<ReachabilityTestPeer>,
    /// Whether the round asks only a single peer, to confirm the last result.
    is_routine: bool,
    outstanding: usize,
    reports: ReachReportsByPeer,
}

/// State machine that derives this host's [`GossipAttachmentState`] from reachability tests.
#[derive(Debug)]
pub struct AttachmentMachine {
    attachment: GossipAttachmentState,
    since: Instant,
    context: AttachmentContext,
    context_updated_at: Instant,
    stale_since: Option<Instant>,

    /// This host's records as of the last poll, and their endpoints.
    announced: (Option<Arc<HostRecords>>, Arc<BTreeSet<AnnouncedEndpoint>>),
    round: Option<ReachTestRound>,
    round_number: usize,
    /// The addresses that the last round of reachability tests covered.
    tested: Option<ReachabilityTestAddresses>,
    counts_at_last_round: GossipProbeCounts,
    reports: ReachReportsByPeer,
    round_ended: Instant,
    round_delay: Duration,

    /// Peers that have connected to this host's current address since it last left gossip.
    reached_by: BTreeSet<String>,
    counts_at_last_ping: GossipProbeCounts,
    /// Whether no ping reached this host while it last took part in gossip.
    is_one_way: bool,
    rejoin_backoff: Backoff,
    rejoin_delay: Duration,
    search: PathSearchSchedule,
    actions: VecDeque<Action>,
}

impl AttachmentMachine {
    /// Creates the state machine in the `Member` state.
    pub fn new(context: AttachmentContext, now: Instant) -> Self {
        Self {
            attachment: Member,
            since: now,
            context,
            context_updated_at: now,
            stale_since: None,
            announced: Default::default(),
            round: None,
            round_number: 0,
            tested: None,
            counts_at_last_round: GossipProbeCounts::default(),
            reports: ReachReportsByPeer::new(),
            round_ended: now,
            round_delay: Duration::ZERO,
            reached_by: BTreeSet::new(),
            counts_at_last_ping: GossipProbeCounts::default(),
            is_one_way: false,
            rejoin_backoff: GOSSIP_REJOIN_BACKOFF,
            rejoin_delay: Duration::ZERO,
            search: PathSearchSchedule::default(),
            actions: VecDeque::new(),
        }
    }

    /// The current attachment state.
    pub fn attachment(&self) -> GossipAttachmentState {
        self.attachment
    }

    /// Returns the next action. Poll until `None` after every input.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Time of the next call to [`AttachmentMachine::handle_timeout`].
    pub fn poll_timeout(&self) -> Instant {
        match self.attachment {
            Member => self.context_updated_at + MEMBER_POLL_INTERVAL,
            _ => self.context_updated_at + UNREACHABLE_POLL_INTERVAL,
        }
    }

    /// Takes in the current gossip and catalog state, and starts the reachability tests that are
    /// due.
    pub fn handle_timeout(&mut self, context: AttachmentContext, now: Instant) {
        let was_contacted = context.counts.exchanges != self.context.counts.exchanges;
        self.update_context(context, now);
        if self.attachment == Detached && self.must_rejoin_untested(was_contacted, now) {
            self.force_attachment(Member, now);
        } else if self.round.is_none() {
            self.start_test_round_if_due(now);
        }
        for peer in
            self.search
                .take_peers_due_for_test(&self.context, self.attachment == Member, now)
        {
            self.actions
                .push_back(Action::Ask(peer, ReachTestPurpose::Search));
        }
    }

    /// Handles the result of an [`Action::Ask`]; `None` if the peer did not respond.
    pub fn handle_reach_report(
        &mut self,
        peer: ReachabilityTestPeer,
        purpose: ReachTestPurpose,
        report: Option<ReachabilityTestReport>,
        now: Instant,
    ) {
        let report = report.filter(|report| self.context.is_expected_report(&peer, report));
        match (purpose, &mut self.round) {
            (ReachTestPurpose::Round(number), Some(round)) if number == self.round_number => {
                round.outstanding -= 1;
                round
                    .reports
                    .extend(report.map(|report| (peer.name, report)));
                self.end_round_if_complete(now);
            }
            (ReachTestPurpose::Round(_), _) => {}
            (ReachTestPurpose::Search, _) => {
                if let Some(report) =
                    report.filter(ReachabilityTestReport::has_reached_gossip_address)
                {
                    self.handle_path_found(&peer, &report, now);
                }
            }
        }
    }

    fn update_context(&mut self, context: AttachmentContext, now: Instant) {
        if context.address != self.context.address {
            self.reached_by.clear();
            self.reports.clear();
            self.round = None;
        }
        if context.counts.pings != self.counts_at_last_ping.pings || self.attachment == Detached {
            self.counts_at_last_ping = context.counts;
        }
        self.stale_since = (!context.is_current).then(|| self.stale_since.unwrap_or(now));
        self.context = context;
        self.context_updated_at = now;
    }

    /// Whether a host that has left gossip must rejoin although no reachability test has succeeded.
    /// That happens if its catalog has gone stale, or if no member can test it, in most cases only
    /// after a delay.
    fn must_rejoin_untested(&self, was_contacted: bool, now: Instant) -> bool {
        match self.stale_since {
            Some(since) => {
                was_contacted || now >= since.max(self.since) + STALE_CATALOG_REJOIN_DELAY
            }
            None => {
                now >= self.since + self.rejoin_delay
                    && !self.context.can_be_tested_while_detached()
            }
        }
    }

    /// Joins a host that reached this one during a path search.
    fn handle_path_found(
        &mut self,
        peer: &ReachabilityTestPeer,
        report: &ReachabilityTestReport,
        now: Instant,
    ) {
        if self.path_carries_no_service(&peer.name, report) {
            return;
        }
        self.remember_peer_reached_us(&peer.name);
        if !self.attachment.receives_gossip() {
            self.force_attachment(PartlyReachable, now);
        }
        self.actions.push_back(Action::Join(peer.address));
    }

    /// Sets the attachment state directly, without a round of reachability tests, and discards the
    /// results of earlier rounds.
    fn force_attachment(&mut self, attachment: GossipAttachmentState, now: Instant) {
        self.round = None;
        self.tested = None;
        self.reports.clear();
        self.set_attachment(attachment, now);
        self.actions
            .push_back(Action::Publish(ReachReportsByPeer::new()));
    }

    fn start_test_round_if_due(&mut self, now: Instant) {
        let catalog = &self.context.catalog;
        let records = catalog.hosts.get(&catalog.hostname);
        if records.map(Arc::as_ptr) != self.announced.0.as_ref().map(Arc::as_ptr) {
            let endpoints = announced_endpoints(catalog, &catalog.hostname);
            self.announced = (records.cloned(), Arc::new(endpoints));
        }
        let targets = Some(ReachabilityTestAddresses {
            address: self.context.address,
            endpoints: self.announced.1.clone(),
            has_instances: self.context.this_host_has_instances(),
        });
        let is_same = self.tested == targets;
        let was_suspected =
            self.context.counts.refutations != self.counts_at_last_round.refutations;
        let delay = match (is_same, was_suspected) {
            // The addresses to test have changed. Test them soon, but not immediately, since
            // instances may change constantly.
            (false, _) => self.round_delay.min(MEMBER_POLL_INTERVAL / 2),
            (true, true) => self.round_delay.min(TEST_RETRY_INTERVAL),
            (true, false) => self.round_delay,
        };
        if now >= self.round_ended + delay {
            self.tested = targets;
            self.counts_at_last_round = self.context.counts;
            self.start_test_round(is_same && !was_suspected && self.attachment == Member, now);
        }
    }

    fn start_test_round(&mut self, is_routine: bool, now: Instant) {
        let peers = self.choose_peers(is_routine);
        self.round_number += usize::from(!peers.is_empty());
        let purpose = ReachTestPurpose::Round(self.round_number);
        let requests = peers.iter().map(|peer| Action::Ask(peer.clone(), purpose));
        self.actions.extend(requests);
        self.round = Some(ReachTestRound {
            outstanding: peers.len(),
            peers,
            is_routine,
            reports: ReachReportsByPeer::new(),
        });
        self.end_round_if_complete(now);
    }

    /// Returns the peers for the next round. Equally suitable members are used round-robin.
    fn choose_peers(&self, is_routine: bool) -> Vec<ReachabilityTestPeer> {
        let mut peers = Vec::from_iter(self.context.reach_test_peers());
        let first = self.round_number.checked_rem(peers.len());
        peers.rotate_left(first.unwrap_or_default());
        let is_needed = |peer: &ReachabilityTestPeer| {
            self.context.this_host_has_instances()
                || has_instances(&self.context.catalog, &peer.name)
        };
        let count = match self.attachment {
            Member if is_routine => 1,
            Member => PEERS_PER_ROUND,
            // Re-ask one peer whose last test failed and one whose last test succeeded. The results
            // then stay mixed, and the host stays partly reachable while the fault lasts.
            PartlyReachable => {
                for result in [true, false] {
                    let at = peers
                        .iter()
                        .position(|peer| self.peer_could_connect(peer) == Some(result));
                    if let Some(at) = at {
                        peers[..=at].rotate_right(1);
                    }
                }
                PEERS_PER_ROUND
            }
            // Prefer peers that are likely to connect, and whose success would keep this host in
            // gossip.
            SeemsUnreachable => {
                peers.sort_by_key(|peer| (!is_needed(peer), !self.reached_by.contains(&peer.name)));
                PEERS_BEFORE_DETACH
            }
            Detached if self.context.this_host_has_instances() => PEERS_PER_ROUND,
            // A host without instances, such as a laptop, may stay out of gossip permanently. Ask
            // only one peer, to keep its test rounds cheap.
            Detached => {
                peers.sort_by_key(|peer| !is_needed(peer));
                1
            }
        };
        peers.truncate(count);
        peers
    }

    fn end_round_if_complete(&mut self, now: Instant) {
        let Some(round) = self.round.take_if(|round| round.outstanding == 0) else {
            return;
        };
        let has_asked = !round.peers.is_empty();
        if round.is_routine && has_asked && !self.reports_match_last_result(&round.reports) {
            return self.start_test_round(false, now);
        }
        self.replace_reach_reports(round.reports);
        let (before, next) = (
            self.attachment,
            self.attachment_from_reports(has_asked, now),
        );
        // Choose the members to poll for catalog changes. A host that is still in gossip misses
        // only the changes of the peers that cannot reach it, so it polls those. A host that has
        // left gossip may poll any member.
        let has_failed = |peer: &&ReachabilityTestPeer| {
            next != Detached && self.peer_could_connect(peer) == Some(false)
        };
        let unreaching = round.peers.iter().filter(has_failed);
        let unreaching = unreaching.map(|peer| peer.address).collect();
        self.actions.push_back(Action::Follow(unreaching));
        self.set_attachment(next, now);
        // If no peer reported, keep the published reports. The exception is a partly reachable
        // host: its reports are cleared, so that a broken path is forgotten once the peer is gone.
        if !self.reports.is_empty() || before == PartlyReachable {
            self.actions
                .push_back(Action::Publish(self.reports.clone()));
        }
        let is_flawless = !self.reports.is_empty() && !self.has_unreachable_instances();
        self.round_ended = now;
        self.round_delay = match (before, self.attachment) {
            (_, Member) if is_flawless => REACH_TEST_INTERVAL,
            (_, Member) if !has_asked => Duration::ZERO,
            // Back off: the same instances are still unreachable, and testing each one costs
            // packets.
            (_, Member) if round.is_routine => {
                (3 * self.round_delay).clamp(TEST_RETRY_INTERVAL, REACH_TEST_INTERVAL)
            }
            (Member, SeemsUnreachable) if self.reached_by.is_empty() => MEMBER_POLL_INTERVAL,
            _ => TEST_RETRY_INTERVAL,
        };
    }

    /// Whether `reports` confirm the result of the last round. They do if a peer reaches the gossip
    /// address and agrees with the stored reports on whether any instance is unreachable.
    fn reports_match_last_result(&self, reports: &ReachReportsByPeer) -> bool {
        let has_none = !self.has_unreachable_instances();
        let mut reports = reports.values();
        reports.any(|report| {
            report.has_reached_gossip_address() && report.instances.is_empty() == has_none
        })
    }

    fn has_unreachable_instances(&self) -> bool {
        let mut reports = self.reports.values();
        reports.any(|report| !report.instances.is_empty())
    }

    /// Replaces the stored reachability reports with the relevant reports of the round that has
    /// just ended.
    fn replace_reach_reports(&mut self, reports: ReachReportsByPeer) {
        let is_one_way = self
            .context
            .counts
            .indicate_one_way_path(&self.counts_at_last_ping);
        self.reports = reports.clone();
        if self.attachment != Detached {
            // Leave gossip because of missing pings only if some member can run a reachability test
            // for this host, since only such a test detects when the fault ends. Go Sidecars cannot
            // run these tests. They also send no pings for a while after an address change, so
            // missing pings need not mean a fault.
            let is_testable =
                !self.reports.is_empty() && self.context.can_be_tested_while_detached();
            self.is_one_way = is_one_way && is_testable;
        }
        let has_peers = self.context.members.len() > 1;
        if self.reports.is_empty() && is_one_way && has_peers {
            let reason = "members answer this host, and none of their pings arrives";
            let report =
                ReachabilityTestReport::new(self.context.address, Some(reason.to_owned()), None);
            self.reports.insert("all members".to_owned(), report);
        }
        for (peer, report) in reports
            .iter()
            .filter(|(_, report)| report.has_reached_gossip_address())
        {
            if self.path_carries_no_service(peer, report) {
                self.reports.remove(peer);
            } else {
                self.remember_peer_reached_us(peer);
            }
        }
    }

    /// Returns whether a peer could connect in the last round, if it has reported.
    fn peer_could_connect(&self, peer: &ReachabilityTestPeer) -> Option<bool> {
        self.reports
            .get(&peer.name)
            .map(ReachabilityTestReport::has_reached_gossip_address)
    }

    fn remember_peer_reached_us(&mut self, peer: &str) {
        if self.reached_by.len() >= REACHED_BY_PEERS_MAX {
            self.reached_by.pop_last();
        }
        self.reached_by.insert(peer.to_owned());
    }

    /// Whether a peer's successful test should be ignored because the path carries no service
    /// traffic.
    ///
    /// The test is ignored if neither the peer nor this host has instances, and some third host
    /// that does have instances has never reached this host. Without this rule, laptops behind one
    /// NAT would reach each other, and so would stay in a cluster that declares them dead over and
    /// over.
    fn path_carries_no_service(&self, peer: &str, report: &ReachabilityTestReport) -> bool {
        let is_beyond_nat = |(name, report): (&String, &ReachabilityTestReport)| {
            !report.has_reached_gossip_address()
                && !self.reached_by.contains(name)
                && self.context.sender_has_instances(name, report)
        };
        !self.context.this_host_has_instances()
            && !self.context.sender_has_instances(peer, report)
            && self.context.is_current
            && self.reports.iter().any(is_beyond_nat)
    }

    /// Returns the attachment state that follows from the stored reachability reports. `has_asked`
    /// tells whether the last round asked any peer.
    fn attachment_from_reports(&self, has_asked: bool, now: Instant) -> GossipAttachmentState {
        let has_success = self
            .reports
            .values()
            .any(ReachabilityTestReport::has_reached_gossip_address);
        let has_failure = !self
            .reports
            .values()
            .all(ReachabilityTestReport::has_reached_gossip_address);
        let may_be_detached = !self.context.this_host_has_instances() || self.is_one_way;
        let is_outage_long_enough =
            self.reached_by.is_empty() || now >= self.since + OUTAGE_BEFORE_DETACH_MIN;
        match self.attachment {
            _ if has_success && has_failure => PartlyReachable,
            _ if has_success => Member,
            Detached if may_be_detached => Detached,
            Detached => SeemsUnreachable,
            SeemsUnreachable if has_failure && may_be_detached && is_outage_long_enough => Detached,
            _ if has_failure => SeemsUnreachable,
            // Peers were asked but none reported, so keep the state.
            unchanged if has_asked => unchanged,
            _ => Member,
        }
    }

    fn set_attachment(&mut self, next: GossipAttachmentState, now: Instant) {
        if next == self.attachment {
            return;
        }
        self.attachment = next;
        self.since = now;
        if next == Detached {
            self.rejoin_delay = self.rejoin_backoff.next_delay();
            self.reached_by.clear();
        }
        self.actions.push_back(Action::Change(next));
    }
}
