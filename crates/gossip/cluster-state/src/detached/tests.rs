//! Tests the attachment state machine against scripted peers. The simulator runs it with real
//! gossip.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{CatalogState, MemberImplementation, RecordAuthor, Snapshot, json};
use memberlist::{
    ClusterAffiliation, ClusterId, LostMember, NodeState, wire::message::ProtocolVersions,
};

use super::*;
use crate::{
    attachment_state::GossipAttachmentState::{self, *},
    departures::departures_file,
    member_meta::MemberMeta,
    reachability::{ReachabilityReportSender, ReachabilityTestReport},
    writer::now,
};

fn address(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 7946).into()
}

fn member(number: u8, cluster: &str) -> memberlist::Member {
    let mut meta = MemberMeta::new("lab");
    let cluster = ClusterId::parse(cluster);
    meta.affiliation = Some(ClusterAffiliation { cluster, seeds: 0 });
    memberlist::Member {
        name: format!("n{number}"),
        addr: address(number),
        meta: meta.encode().unwrap(),
        incarnation: 1,
        state: NodeState::Alive,
        versions: ProtocolVersions::SUPPORTED,
        silent_since: None,
    }
}

fn catalog(number: u8, has_instances: bool) -> Arc<Snapshot> {
    let mut state = CatalogState::new(&format!("n{number}"), "lab");
    if has_instances {
        let record = format!(
            r#"{{"ID":"1","Hostname":"n{number}","Updated":"{}"}}"#,
            now().wall
        );
        let record = json::decode_record(record.as_bytes()).unwrap();
        state
            .merge_record(record, RecordAuthor::Own, now())
            .unwrap();
    }
    Arc::new(state.snapshot().clone())
}

fn tester(number: u8, cluster: &str, has_instances: bool) -> ReachabilityReportSender {
    ReachabilityReportSender::describe_this_host(
        &catalog(number, has_instances),
        &[member(number, cluster)],
    )
}

/// The host n0 among its peers n1, n2 and so on. A peer without a report does not respond.
struct Bench {
    attachment_machine: AttachmentMachine,
    seen: AttachmentContext,
    reports: BTreeMap<SocketAddr, ReachabilityTestReport>,
    joined: Vec<SocketAddr>,
    requests: usize,
}

impl Bench {
    /// Creates a host without instances, whose peers all fail to connect to it.
    fn unreachable_for(peers: u8) -> Self {
        let seen = AttachmentContext {
            address: address(0),
            catalog: catalog(0, false),
            members: Arc::new((0..=peers).map(|number| member(number, "a")).collect()),
            lost: Vec::new(),
            counts: GossipProbeCounts::default(),
            is_current: true,
        };
        let mut bench = Self {
            attachment_machine: AttachmentMachine::new(seen.clone(), Instant::now()),
            seen,
            reports: BTreeMap::new(),
            joined: Vec::new(),
            requests: 0,
        };
        (1..=peers).for_each(|peer| bench.fails(peer));
        bench
    }

    fn detached() -> Self {
        let mut bench = Self::unreachable_for(1);
        assert_eq!(bench.pass(4), [SeemsUnreachable, Detached]);
        bench
    }

    fn fails(&mut self, peer: u8) {
        let (error, tester) = ("refused".to_owned(), tester(peer, "a", true));
        let report = ReachabilityTestReport::new(address(0), Some(error), Some(tester));
        self.reports.insert(address(peer), report);
    }

    fn connects(&mut self, peer: u8) {
        self.connects_as(peer, tester(peer, "a", true));
    }

    fn connects_as(&mut self, peer: u8, tester: ReachabilityReportSender) {
        let report = ReachabilityTestReport::new(address(0), None, Some(tester));
        self.reports.insert(address(peer), report);
    }

    fn has_left(&mut self, peer: u8) {
        self.seen.lost.push(LostMember {
            name: format!("n{peer}"),
            addr: address(peer),
            failed: Some(Duration::from_secs(3600)),
            has_left: true,
        });
    }

    /// Returns the changes of the attachment in this time.
    fn pass(&mut self, seconds: u64) -> Vec<GossipAttachmentState> {
        let end = self.attachment_machine.poll_timeout() + Duration::from_secs(seconds);
        let mut changes = Vec::new();
        while self.attachment_machine.poll_timeout() < end {
            let now = self.attachment_machine.poll_timeout();
            self.attachment_machine
                .handle_timeout(self.seen.clone(), now);
            while let Some(action) = self.attachment_machine.poll() {
                match action {
                    Action::Ask(peer, purpose) => {
                        self.requests += 1;
                        let report = self.reports.get(&peer.address).cloned();
                        self.attachment_machine
                            .handle_reach_report(peer, purpose, report, now);
                    }
                    Action::Change(attachment) => changes.push(attachment),
                    Action::Join(address) => self.joined.push(address),
                    Action::Follow(_) | Action::Publish(_) => {}
                }
            }
        }
        changes
    }
}

#[test]
fn detached_host_attaches_after_a_passed_test() {
    let mut bench = Bench::detached();
    bench.reports.clear();
    assert_eq!(bench.pass(1000), []);
    bench.connects(1);
    assert_eq!(bench.pass(11), [Member]);
}

#[test]
fn test_of_an_unreachable_instance_backs_off_while_its_result_stays() {
    let mut bench = Bench::unreachable_for(1);
    let report = r#"{"address":"10.0.0.0:7946","instances":[{"id":"1","service":"web","endpoint":"10.0.0.0:80","reason":"refused"}]}"#;
    bench
        .reports
        .insert(address(1), serde_json::from_str(report).unwrap());
    for (seconds, requests) in [(12, 2), (30, 3), (90, 4), (900, 14)] {
        assert_eq!(bench.pass(seconds), []);
        assert_eq!(bench.requests, requests, "after {seconds} s");
    }
}

#[test]
fn one_working_path_outweighs_all_failures() {
    for working in 1..=8 {
        let mut bench = Bench::unreachable_for(8);
        bench.connects(working);
        let changes = bench.pass(600);
        assert!(
            matches!(
                changes[..],
                [PartlyReachable] | [SeemsUnreachable, PartlyReachable]
            ),
            "{changes:?}"
        );
    }
}

#[test]
fn host_that_was_reached_outlasts_a_short_outage() {
    let mut bench = Bench::unreachable_for(1);
    bench.connects(1);
    assert_eq!(bench.pass(90), []);
    bench.fails(1);
    assert_eq!(bench.pass(29), [SeemsUnreachable]);
    assert_eq!(bench.pass(2), [Detached]);
}

#[test]
fn host_with_instances_detaches_only_without_pings() {
    let mut bench = Bench::detached();
    bench.seen.catalog = catalog(0, true);
    assert_eq!(bench.pass(300), [SeemsUnreachable]);
    bench.seen.counts.acks += 20;
    assert_eq!(bench.pass(300), [], "no member accuses it");
    bench.seen.counts.refutations += 1;
    bench.seen.counts.pings += 1;
    assert_eq!(bench.pass(300), []);
    bench.seen.counts.acks += 20;
    bench.seen.counts.refutations += 1;
    assert_eq!(bench.pass(300), [Detached]);
}

#[test]
fn doubt_outlasts_silent_members_and_ends_with_the_last_one() {
    let mut bench = Bench::unreachable_for(1);
    assert_eq!(bench.pass(1), [SeemsUnreachable]);
    bench.reports.clear();
    assert_eq!(bench.pass(300), []);
    Arc::make_mut(&mut bench.seen.members).truncate(1);
    // These counts would show a one-way path, if a member were left.
    bench.seen.counts.acks += 20;
    bench.seen.counts.refutations += 1;
    assert_eq!(bench.pass(11), [Member]);
}

#[test]
fn path_without_instances_counts_unless_the_server_has_never_connected() {
    let [mut laptop, mut client] = [2, 2].map(Bench::unreachable_for);
    laptop.connects_as(2, tester(2, "a", false));
    assert_eq!(laptop.pass(4), [SeemsUnreachable, Detached]);

    client.connects_as(2, tester(2, "a", false));
    client.connects(1);
    assert_eq!(client.pass(4), []);
    client.fails(1);
    assert_eq!(client.pass(600), [PartlyReachable]);
}

#[test]
fn stale_host_attaches_without_help_and_sooner_if_it_is_called() {
    let [mut alone, mut called] = [Bench::detached(), Bench::detached()];
    for bench in [&mut alone, &mut called] {
        bench.reports.clear();
        bench.seen.is_current = false;
        assert_eq!(bench.pass(30), []);
    }
    called.seen.counts.exchanges += 1;
    assert_eq!(called.pass(1), [Member]);
    assert_eq!(alone.pass(31), [Member]);
}

#[test]
fn search_joins_only_the_lost_host_of_this_cluster() {
    let mut bench = Bench::detached();
    (2..=20).for_each(|peer| bench.has_left(peer));
    for stranger in [
        tester(99, "a", true),
        tester(20, "b", true),
        tester(20, "", true),
    ] {
        bench.connects_as(20, stranger);
        assert_eq!(bench.pass(60), []);
    }
    assert_eq!(bench.joined, []);
    bench.connects(20);
    assert_eq!(bench.pass(60)[0], PartlyReachable);
    assert_eq!(bench.joined[0], address(20));
}

#[test]
fn search_never_asks_a_go_sidecar() {
    for (kind, is_asked) in [
        (MemberImplementation::Ours, true),
        (MemberImplementation::Go, false),
    ] {
        let mut bench = Bench::unreachable_for(0);
        bench.has_left(9);
        let mut departed = departures_file::from_lost_member(&bench.seen.lost[0], now().wall);
        departed.kind = Some(kind);
        let catalog = Arc::make_mut(&mut bench.seen.catalog);
        catalog.departed.insert_mut("n9".into(), Arc::new(departed));
        bench.pass(10);
        assert_eq!(bench.requests > 0, is_asked, "{kind:?}");
    }
}

#[test]
fn sound_member_asks_one_peer_in_each_round_and_none_that_has_left() {
    let mut bench = Bench::unreachable_for(5);
    (1..=5).for_each(|peer| bench.connects(peer));
    (6..=20).for_each(|peer| bench.has_left(peer));
    assert_eq!(bench.pass(901), []);
    assert_eq!(bench.requests, 3 + 10);
}
