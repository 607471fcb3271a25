//! A simulated cluster: hosts with services on a virtual network, and operations on them.

use std::{
    cell::RefCell,
    net::SocketAddr,
    ops::Range,
    rc::Rc,
    time::{Duration, Instant},
};

use catalog::{
    CatalogState, InstanceRecord, Moment, Port, RecordAuthor, RecordExpiryPolicy, Status, Timestamp,
};
use memberlist::{
    ClusterAffiliation,
    sim::{HostId, Network, NetworkFaults, SentTraffic},
};
use sys::version::Version;

use super::{
    host::{HostSettings, SimulatedHost, WallClock},
    watch::ChangePropagationTracker,
};
use cluster_state::{
    member_meta::{self, MemberMeta},
    replica::CatalogReplica,
};

/// Name of every simulated cluster.
const CLUSTER_NAME: &str = "simulated";

/// The correct wall clock time at the start: 2026-01-01T00:00:00Z, in seconds since 1970.
const START_UNIX_SECONDS: u64 = 1_767_225_600;

/// How far in the future the simulation's start `Instant` lies. Some host state is dated before the
/// start, and this offset keeps those earlier instants representable.
const SIMULATION_START_OFFSET: Duration = Duration::from_secs(2 * 3600);

/// Maximum number of seed hosts. The hosts with the lowest IDs are the seeds.
pub(super) const SEED_HOSTS_MAX: usize = 3;

/// A simulated cluster: hosts with services on a virtual network.
#[derive(Debug)]
pub(super) struct SimulatedCluster {
    /// The hosts and their links; advances virtual time and injects faults.
    pub(super) network: Network<SimulatedHost>,
    /// Progress of the watched changes.
    pub(super) watch: Rc<RefCell<ChangePropagationTracker>>,
    /// Bytes sent by each host up to the last call of `take_sent_bytes_per_host`.
    sent_bytes: Vec<u64>,
}

/// Initial state of a [`SimulatedCluster`].
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterSettings {
    pub(super) hosts: usize,
    /// Number of hosts that start in a separate partition, as if cut off for an hour already; 0 for
    /// no partition. They are the hosts with the highest IDs.
    pub(super) partitioned: usize,
    /// Services on each host.
    pub(super) services: usize,
    pub(super) seed: u64,
    pub(super) faults: NetworkFaults,
}

impl SimulatedCluster {
    /// Creates a cluster of hosts that have known each other and each other's services for long.
    /// `ahead_ns` returns the error of each host's wall clock.
    ///
    /// # Errors
    /// If the gossip rejects a setting.
    pub(super) fn with_settings(
        settings: &ClusterSettings,
        ahead_ns: impl Fn(HostId) -> i128,
    ) -> anyhow::Result<Self> {
        let &ClusterSettings {
            hosts,
            partitioned,
            services,
            seed,
            faults,
        } = settings;
        let first = hosts - partitioned;
        // Start in the future, because some host state is dated before the start of the simulation.
        let start = Instant::now() + SIMULATION_START_OFFSET;
        let mut network = Network::with_applications(seed, start);
        network.set_event_recording(false);
        network.set_skip_table_encoding(true);
        network.estimate_compression();
        let meta = MemberMeta::new(CLUSTER_NAME).encode()?;
        for id in 0..hosts {
            let mut config = Network::default_host_config(host_name(id), id);
            config.cluster_name = CLUSTER_NAME.to_owned();
            config.meta = meta.clone();
            config.lazy_push = Some(member_meta::is_agent);
            config.compression = false;
            network.add_host(config)?;
        }
        let parts = [0..first, first..hosts].into_iter();
        let parts: Vec<Range<HostId>> = parts.filter(|part| !part.is_empty()).collect();
        if partitioned > 0 {
            let sides = (0..hosts).map(|id| u32::from(id >= first));
            network.partition_by_sides(sides.collect(), Vec::new());
        }
        for part in &parts {
            network.prefill_member_tables_of(&part.clone().collect::<Vec<_>>());
        }
        network.set_faults(faults);

        let epoch = start_time();
        let now = Moment {
            wall: epoch,
            monotonic: start,
        };
        let mut state = CatalogState::new("", CLUSTER_NAME);
        for id in 0..hosts {
            state.mark_member_up(&host_name(id), RecordExpiryPolicy::Membership, now);
            for service in 0..services {
                let record = initial_instance(id, service, epoch);
                state.merge_record(record, RecordAuthor::Own, now)?;
            }
        }
        let states = parts.iter().map(|part| {
            let mut state = state.clone();
            for id in (0..hosts).filter(|id| !part.contains(id)) {
                state.mark_member_down(&host_name(id), now);
            }
            state
        });
        let states: Vec<CatalogState> = states.collect();
        let seeds: Rc<[SocketAddr]> = (0..SEED_HOSTS_MAX.min(hosts))
            .map(|id| network.host_addr(id))
            .collect();
        let watch = Rc::new(RefCell::new(ChangePropagationTracker::new(u32::try_from(
            hosts - 1,
        )?)));
        for id in 0..hosts {
            let clock = WallClock {
                start,
                epoch,
                ahead_ns: ahead_ns(id),
            };
            let setting = HostSettings {
                id,
                clock,
                seeds: seeds.clone(),
                watch: watch.clone(),
            };
            let state = &states[usize::from(id >= first)];
            let replica =
                CatalogReplica::from_existing_state(state.clone_with_hostname(&host_name(id)), now);
            let own = (0..services)
                .map(|service| initial_instance(id, service, epoch))
                .collect();
            network.set_application(
                id,
                SimulatedHost::new_established_member(setting, replica, own, start),
            );
            network.with_node(id, |node, now| node.add_seeds(now, &seeds));
        }
        Ok(Self {
            sent_bytes: vec![0; hosts],
            network,
            watch,
        })
    }

    /// Number of hosts, running or not.
    pub(super) fn host_count(&self) -> usize {
        self.network.host_count()
    }

    /// Virtual time since the start.
    pub(super) fn elapsed(&self) -> Duration {
        self.network.elapsed()
    }

    /// The running hosts.
    pub(super) fn running_hosts(&self) -> impl Iterator<Item = (HostId, &SimulatedHost)> {
        self.network
            .running_nodes()
            .filter_map(|(id, _)| Some((id, self.network.application(id)?)))
    }

    /// Lets `change` edit the services of a host. If `measure_spread` is set, starts measuring how
    /// long the new record of `instance` takes to reach all other running hosts.
    pub(super) fn change_services(
        &mut self,
        id: HostId,
        instance: &str,
        measure_spread: bool,
        change: impl FnOnce(&mut Vec<InstanceRecord>),
    ) {
        self.network.with_application(id, |host, now, node| {
            host.change_services(now, node, change)
        });
        let record = self.network.application(id).and_then(|host| {
            let snapshot = host.catalog_snapshot();
            snapshot
                .instance_by_host_and_id(&snapshot.hostname, instance)
                .cloned()
        });
        if let Some(record) = record.filter(|_| measure_spread) {
            let mut pending_hosts = vec![false; self.host_count()];
            for (other, _) in self.running_hosts() {
                pending_hosts[other] = other != id;
            }
            let at = self.elapsed();
            self.watch
                .borrow_mut()
                .start_tracking_change(&record, pending_hosts, at);
        }
    }

    /// Moves an instance to the next health status in the cycle alive, unhealthy, unknown. With
    /// only two statuses, a host that missed one change would see no difference after the next one;
    /// with three, it does.
    pub(super) fn cycle_health_status(&mut self, id: HostId, record: usize, measure_spread: bool) {
        let instance = instance_id(id, record);
        self.change_services(id, &instance, measure_spread, |own| {
            for record in own.iter_mut().filter(|own| own.id == instance) {
                record.status = match record.status {
                    Status::Alive => Status::Unhealthy,
                    Status::Unhealthy => Status::Unknown,
                    _ => Status::Alive,
                };
            }
        });
    }

    /// Starts the agent of a host that has no stored state, so that it learns the identity of its
    /// cluster and announces itself again. Its metadata is as long as that of a real agent.
    ///
    /// # Errors
    /// If the gossip rejects a setting.
    pub(super) fn start_without_state(&mut self, id: HostId) -> anyhow::Result<()> {
        let meta = MemberMeta {
            started: Some(start_time().plus(self.elapsed())),
            version: Some(Version {
                number: env!("CARGO_PKG_VERSION"),
                commit: "simulated",
            }),
            affiliation: Some(ClusterAffiliation {
                cluster: None,
                seeds: 0,
            }),
            ..MemberMeta::new(CLUSTER_NAME)
        };
        let config = self.network.config_mut(id);
        config.meta = meta.encode()?;
        config.affiliation_codec = Some(member_meta::AFFILIATION_CODEC);
        Ok(self.network.restart(id)?)
    }

    /// Makes a host leave the cluster.
    pub(super) fn leave(&mut self, id: HostId) {
        self.network
            .with_application(id, |host, now, node| host.announce_leave(now, node));
        self.network.with_node(id, |node, now| node.leave(now));
    }

    /// Returns the number of members that each running host lists.
    pub(super) fn member_count_per_host(&self) -> impl Iterator<Item = usize> {
        self.running_hosts()
            .map(|(_, host)| host.catalog_snapshot().members.size())
    }

    /// Returns `true` if all running hosts have joined, and list exactly each other and the same
    /// live records.
    pub(super) fn has_converged(&self) -> bool {
        let up = self.network.running_nodes().count();
        let mut roots = self
            .running_hosts()
            .map(|(_, host)| host.catalog_snapshot().digest.root_hash());
        let first = roots.next();
        self.running_hosts().all(|(_, host)| host.has_joined())
            && self.member_count_per_host().all(|members| members == up)
            && roots.all(|root| Some(root) == first)
    }

    /// Traffic sent by all hosts so far.
    pub(super) fn total_sent_traffic(&self) -> SentTraffic {
        let hosts = 0..self.host_count();
        hosts
            .map(|id| self.network.sent_traffic(id))
            .fold(SentTraffic::default(), SentTraffic::plus)
    }

    /// Returns the bytes that each running host has sent since the last call.
    pub(super) fn take_sent_bytes_per_host(&mut self) -> Vec<u64> {
        let sent_since = |(id, _)| {
            let bytes = self.network.sent_traffic(id).total_bytes();
            bytes - std::mem::replace(&mut self.sent_bytes[id], bytes)
        };
        self.network.running_nodes().map(sent_since).collect()
    }
}

fn start_time() -> Timestamp {
    Timestamp::EPOCH.plus(Duration::from_secs(START_UNIX_SECONDS))
}

/// Returns the name of a simulated host.
pub(super) fn host_name(id: HostId) -> String {
    format!("host-{id:05}")
}

/// Returns the ID of an instance.
pub(super) fn instance_id(host: HostId, service: usize) -> String {
    format!("{host:06x}{service:06x}")
}

/// Returns the record of an instance that a host runs at the start of the simulation. `service` is
/// the number of its service.
pub(super) fn initial_instance(host: HostId, service: usize, created: Timestamp) -> InstanceRecord {
    let [_, _, high, low] = (host as u32 + 1).to_be_bytes();
    InstanceRecord {
        id: instance_id(host, service),
        name: format!("service-{service:03}"),
        image: format!("team/service-{service:03}:1.2.3"),
        created,
        hostname: host_name(host),
        ports: Some(vec![Port {
            kind: "tcp".into(),
            port: 32_768 + (service % 16_384) as u16,
            service_port: 8000 + (service % 16_384) as u16,
            ip: format!("10.0.{high}.{low}"),
            reachability: catalog::PortReachability::Public,
            claim_state: catalog::ServicePortOwnership::Holding,
        }]),
        updated: created,
        proxy_mode: "http".into(),
        weight: None,
        locality: None,
        tags: catalog::Tags::default(),
        status: Status::Alive,
    }
}
