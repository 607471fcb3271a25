//! The events that a seed selects. Pure: a seed always gives the same events, while the state that they meet also
//! depends on timing.
//!
//! A new event is a variant of [`Change`], [`Glitch`] or [`Fault`], and its arm in [`events`](super::events).

use std::time::Duration;

use super::layout::{
    BALANCED_IN_TCP, HOSTS, IN_HTTP, PRIMARY_HOST, Plane, REPLICAS, SERVICES, STEADY_HOST,
};
use crate::FailureMode;

/// Longest pause between the beginnings of two events. Most events last longer, so they overlap.
const PAUSE_MS_MAX: usize = 2_000;
/// Longest time for which a planned change holds its state.
const CHANGE_MS_MAX: usize = 4_000;
/// The same for a fault. Both sides of the suspicion timeout occur.
const FAULT_MS_MAX: usize = 9_000;
/// Range of a short outage: gossip declares the host dead, and a busy machine has a second to end it within the promise.
const OUTAGE_MIN: Duration = Duration::from_secs(5);
const OUTAGE_SPREAD_MS: usize = 2_000;
/// Planned changes among the events of a round of faults.
const CHANGES_AMONG_FAULTS: usize = 3;
/// The failure modes of services in mode `http`. That of mode `tcp` is [`FailureMode::Closes`].
const HTTP_FAILURE_MODES: [FailureMode; 4] = [
    FailureMode::Fails,
    FailureMode::FailsHalf,
    FailureMode::Hangs,
    FailureMode::Slow,
];

/// Declares an enum, and the list of its variants from which the rounds are made.
macro_rules! kinds {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum $name { $($(#[$variant_doc])* $variant,)* }

        impl $name {
            const ALL: &[Self] = &[$(Self::$variant,)*];
        }
    };
}

kinds! {
    /// A planned change, made as the manual describes it. It must fail no request.
    Change {
        /// A new container starts, and the old one is drained and removed.
        Deploy,
        /// A container is drained and undrained.
        Drain,
        /// A container serves after its stop signal until it has left the routes, and starts again later.
        Stop,
        RestartAgent,
        /// A new proxy takes the ports of the running one, as at an upgrade.
        ReplaceProxy,
        SwitchPlane,
        RotateKey,
        /// A guest is invited, calls its service, and is expelled.
        HostGuest,
        MoveStore,
        /// The primary is drained and undrained, so that a backup serves in between.
        FailOver,
        /// `sidecar deploy` replaces a container, is killed, and is repeated.
        Release,
        /// `sidecar up` deploys a new version of the site.
        Up,
        /// `sidecar up` rolls back a broken version, and then runs with the previous one.
        UpBroken,
        /// The agent behind an ingress restarts twice: first it keeps its proxy, then it replaces it.
        RestartBehindIngress,
    }
}

kinds! {
    /// A disturbance that plain TCP survives. It may only delay requests, and lose datagrams.
    Glitch {
        /// A host loses 2% of its packets.
        LoseFewPackets,
        /// A host loses all packets for 1 s.
        InterruptLink,
        /// A server stands still for 2 s, while its kernel answers.
        StallServer,
    }
}

kinds! {
    /// A fault. Requests may fail until the cluster has recovered.
    Fault {
        KillContainer,
        PauseContainer,
        KillAgent,
        /// The agent leaves the cluster, and joins it again.
        StopAgent,
        FreezeAgent,
        /// The containers of a host are replaced while its agent is dead, and get each other's addresses.
        ReuseAddresses,
        /// The built-in proxy is killed, and HAProxy or Envoy with it.
        KillProxies,
        RestartEngine,
        KillEngine,
        /// Two hosts are separated from the others.
        Partition,
        LosePackets,
        /// A reload of the firewall removes the tables of the proxy.
        FlushFirewall,
        CutPower,
        /// A host is expelled, and returns by an invitation: in its settings, or through `sidecar join`.
        ExpelAndInvite,
        /// The store is restored on another host while its home is cut off.
        RestoreStore,
        /// The same while its home has no power. That host returns with its copy.
        ReturnFormerHome,
        /// A second store starts without the labels of the override file.
        CleanDirectory,
        /// A host is silent, as in a live migration.
        PauseHost,
        /// One host cannot reach another, which still reaches it.
        CutOneWay,
        KillStandIn,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Change(Change),
    Glitch(Glitch),
    Fault(Fault),
    /// An instance passes its check and misbehaves, and then recovers.
    Sick(FailureMode),
    /// An orderly shutdown of a host, and its next boot.
    Shutdown,
    /// The name of a managed database moves to its standby, and back.
    DnsFailover,
}

impl Kind {
    fn is_inserted(self) -> bool {
        use Fault::{
            CleanDirectory, CutOneWay, KillStandIn, PauseHost, RestoreStore, ReturnFormerHome,
        };
        matches!(
            self,
            Self::Change(
                Change::MoveStore
                    | Change::FailOver
                    | Change::Release
                    | Change::Up
                    | Change::UpBroken
                    | Change::RestartBehindIngress
            ) | Self::Fault(
                RestoreStore
                    | ReturnFormerHome
                    | CleanDirectory
                    | PauseHost
                    | CutOneWay
                    | KillStandIn
            )
        )
    }

    pub(super) fn name(self) -> String {
        match self {
            Self::Change(change) => format!("{change:?}"),
            Self::Glitch(glitch) => format!("{glitch:?}"),
            Self::Fault(fault) => format!("{fault:?}"),
            Self::Sick(failure_mode) => format!("{failure_mode:?}"),
            Self::Shutdown | Self::DnsFailover => format!("{self:?}"),
        }
    }
}

/// An event. Each kind uses the parameters that it needs, and undoes its effect before it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Event {
    /// Time since the beginning of the previous event.
    pub(super) pause: Duration,
    pub(super) kind: Kind,
    /// Any host but [`STEADY_HOST`].
    pub(super) host: usize,
    /// Any host but `host`.
    pub(super) other_host: usize,
    pub(super) service: usize,
    pub(super) replica: usize,
    pub(super) plane: Plane,
    /// Time until the effect is undone.
    pub(super) hold: Duration,
}

/// Events that overlap. The cluster has to settle after them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) theme: Theme,
    pub(super) events: Vec<Event>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Theme {
    SickInstances,
    Glitches,
    PlannedChanges,
    DnsFailover,
    Shutdown,
    ShortOutage,
    Faults,
}

/// The endless rounds of a seed.
#[derive(Debug)]
pub(super) struct Schedule {
    /// Data plane of each host at the start.
    pub(super) planes: [Plane; HOSTS.len()],
    random: Random,
    /// Inserted events have numbers of their own, so that a new kind leaves the order of a seed's other events.
    inserted_random: Random,
    /// The same for sick instances.
    sick_random: Random,
    /// The same for glitches and DNS failovers.
    glitch_random: Random,
}

impl Schedule {
    pub(super) fn new(seed: u64) -> Self {
        let (mut planes, mut random) = (Plane::ALL, Random(seed));
        random.shuffle(&mut planes);
        Self {
            planes,
            random,
            inserted_random: Random(!seed),
            sick_random: Random(seed ^ (1 << 63)),
            glitch_random: Random(seed ^ (1 << 62)),
        }
    }

    /// A round with every failure mode, one with every glitch, one with every planned change, one
    /// with a DNS failover, one with a shutdown, one for each short outage, and one with every
    /// fault. So the shortest run has all kinds, and its failure modes meet all data planes.
    pub(super) fn next_rounds(&mut self) -> [Round; 8] {
        let changes = Change::ALL.iter().copied().map(Kind::Change);
        let (inserted, mut changes): (Vec<_>, Vec<_>) =
            changes.partition(|kind| kind.is_inserted());
        let planned = self.round(Theme::PlannedChanges, changes.clone(), inserted);
        self.random.shuffle(&mut changes);
        changes.truncate(CHANGES_AMONG_FAULTS);
        let faults = Fault::ALL.iter().copied().map(Kind::Fault);
        let (inserted, others) = faults.chain(changes).partition(|kind| kind.is_inserted());
        let mut faults = self.round(Theme::Faults, others, inserted);
        let sick = self.sick_instances();
        let among_faults = sick.events[self.sick_random.below(sick.events.len())];
        let place = self.sick_random.below(faults.events.len());
        faults.events.insert(place, among_faults);
        [
            sick,
            self.glitches(),
            planned,
            self.dns_failover(),
            self.shutdown(),
            self.outage(Fault::PauseHost),
            self.outage(Fault::CutOneWay),
            faults,
        ]
    }

    /// A round with every failure mode. Those of different services run at the same time, which
    /// keeps the round short.
    fn sick_instances(&mut self) -> Round {
        let random = &mut self.sick_random;
        let mut in_http = HTTP_FAILURE_MODES;
        random.shuffle(&mut in_http);
        let in_tcp = (
            FailureMode::Closes,
            BALANCED_IN_TCP[random.below(BALANCED_IN_TCP.len())],
        );
        let all = in_http
            .into_iter()
            .zip(IN_HTTP.into_iter().cycle())
            .chain([in_tcp]);
        let events = all.map(|(failure_mode, service)| Event {
            pause: Duration::ZERO,
            service,
            ..Self::event(random, Kind::Sick(failure_mode))
        });
        Round {
            theme: Theme::SickInstances,
            events: events.collect(),
        }
    }

    fn glitches(&mut self) -> Round {
        let events = Glitch::ALL
            .iter()
            .map(|glitch| Self::event(&mut self.glitch_random, Kind::Glitch(*glitch)));
        let mut events = Vec::from_iter(events);
        self.glitch_random.shuffle(&mut events);
        Round {
            theme: Theme::Glitches,
            events,
        }
    }

    fn dns_failover(&mut self) -> Round {
        Round {
            theme: Theme::DnsFailover,
            events: vec![Self::event(&mut self.glitch_random, Kind::DnsFailover)],
        }
    }

    /// A round with one shutdown. Other planned changes would need the host, and faults would excuse all failures.
    fn shutdown(&mut self) -> Round {
        let event = Event {
            pause: Duration::ZERO,
            ..Self::event(&mut self.inserted_random, Kind::Shutdown)
        };
        Round {
            theme: Theme::Shutdown,
            events: vec![event],
        }
    }

    /// A round with one outage, at the host where it matters most.
    fn outage(&mut self, fault: Fault) -> Round {
        let random = &mut self.inserted_random;
        let event = Event {
            pause: Duration::ZERO,
            host: PRIMARY_HOST,
            other_host: random.host_except(PRIMARY_HOST),
            hold: OUTAGE_MIN + random.millis(OUTAGE_SPREAD_MS),
            ..Self::event(random, Kind::Fault(fault))
        };
        Round {
            theme: Theme::ShortOutage,
            events: vec![event],
        }
    }

    fn round(&mut self, theme: Theme, mut kinds: Vec<Kind>, inserted: Vec<Kind>) -> Round {
        self.random.shuffle(&mut kinds);
        let events = kinds.into_iter();
        let mut events = Vec::from_iter(events.map(|kind| Self::event(&mut self.random, kind)));
        for kind in inserted {
            let event = Event {
                pause: Duration::ZERO,
                ..Self::event(&mut self.inserted_random, kind)
            };
            events.insert(self.inserted_random.below(events.len()), event);
        }
        Round { theme, events }
    }

    fn event(random: &mut Random, kind: Kind) -> Event {
        let host = random.host_except(STEADY_HOST);
        Event {
            pause: random.millis(PAUSE_MS_MAX),
            kind,
            host,
            other_host: random.host_except(host),
            service: random.below(SERVICES.len()),
            replica: random.below(REPLICAS),
            plane: Plane::ALL[random.below(Plane::ALL.len())],
            hold: random.millis(match kind {
                Kind::Change(_)
                | Kind::Glitch(_)
                | Kind::Sick(_)
                | Kind::Shutdown
                | Kind::DnsFailover => CHANGE_MS_MAX,
                Kind::Fault(_) => FAULT_MS_MAX,
            }),
        }
    }
}

/// SplitMix64. No update of a library changes the meaning of a seed.
#[derive(Debug, Clone)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    pub(super) fn millis(&mut self, bound: usize) -> Duration {
        Duration::from_millis(self.below(bound) as u64)
    }

    fn host_except(&mut self, host: usize) -> usize {
        (host + 1 + self.below(HOSTS.len() - 1)) % HOSTS.len()
    }

    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(seed: u64) -> Vec<Round> {
        let mut schedule = Schedule::new(seed);
        (0..20).flat_map(|_| schedule.next_rounds()).collect()
    }

    #[test]
    fn seed_alone_decides_the_events() {
        assert_eq!(rounds(1), rounds(1));
        assert_ne!(rounds(1), rounds(2));
        assert_ne!(rounds(1)[0], rounds(1)[8]);
    }

    #[test]
    fn shortest_run_has_every_data_plane_change_and_fault() {
        for seed in 0..50 {
            let mut schedule = Schedule::new(seed);
            let planes = schedule.planes;
            assert!(Plane::ALL.iter().all(|plane| planes.contains(plane)));
            let [sick, glitches, planned, failover, shutdown, .., faults] = schedule.next_rounds();
            assert_eq!(planned.events.len(), Change::ALL.len());
            let has = |round: &Round, kind| round.events.iter().any(|event| event.kind == kind);
            assert!(has(&shutdown, Kind::Shutdown), "{seed}");
            for failure_mode in HTTP_FAILURE_MODES.into_iter().chain([FailureMode::Closes]) {
                assert!(
                    has(&sick, Kind::Sick(failure_mode)),
                    "{seed}: {failure_mode:?}"
                );
            }
            assert!(has(&failover, Kind::DnsFailover), "{seed}");
            for &glitch in Glitch::ALL {
                assert!(has(&glitches, Kind::Glitch(glitch)), "{seed}: {glitch:?}");
            }
            for &change in Change::ALL {
                assert!(has(&planned, Kind::Change(change)), "{seed}: {change:?}");
            }
            for &fault in Fault::ALL {
                assert!(has(&faults, Kind::Fault(fault)), "{seed}: {fault:?}");
            }
        }
    }

    #[test]
    fn events_select_every_host_but_the_steady_one() {
        let events = Vec::from_iter(rounds(1).into_iter().flat_map(|round| round.events));
        for host in 0..HOSTS.len() {
            let is_selected = events.iter().any(|event| event.host == host);
            assert_eq!(is_selected, host != STEADY_HOST, "{host}");
            assert!(events.iter().any(|event| event.other_host == host));
        }
        assert!(events.iter().all(|event| event.other_host != event.host));
    }
}
