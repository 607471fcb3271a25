//! Machines with state directories, whose agents start from their seeds.

use std::{cell::RefCell, collections::BTreeSet, net::SocketAddr, rc::Rc, time::Instant};

use catalog::{Moment, Status, Timestamp};
use cluster_state::{
    join::{known_members::KnownMembers, seeds::Seed},
    member_meta::{self, MemberMeta},
    replica::CatalogReplica,
};
use memberlist::sim::{HostId, Network, NetworkFaults};

use super::SECOND;
use crate::{
    host::{HostSettings, SimulatedHost, WallClock},
    simulated_cluster::{host_name, initial_instance},
    watch::ChangePropagationTracker,
};

pub(super) struct Machines {
    pub(super) network: Network<SimulatedHost>,
    pub(super) clock: WallClock,
    /// The state directory of each host.
    pub(super) stored: Vec<Option<KnownMembers>>,
}

impl Machines {
    /// Creates machines without agents, on a network that loses this share of the datagrams.
    pub(super) fn new(seed: u64, count: usize, loss: f64, has_identities: bool) -> Self {
        let clock = WallClock {
            start: Instant::now(),
            epoch: Timestamp::EPOCH.plus(1_800_000_000 * SECOND),
            ahead_ns: 0,
        };
        let mut network = Network::with_applications(seed, clock.start);
        network.set_event_recording(false);
        network.set_faults(NetworkFaults {
            loss,
            ..NetworkFaults::default()
        });
        for id in 0..count {
            let mut config = Network::default_host_config(host_name(id), id);
            config.affiliation_codec = has_identities.then_some(member_meta::AFFILIATION_CODEC);
            config.lazy_push = Some(member_meta::is_agent);
            config.compression = false;
            network.add_host(config).unwrap();
            network.crash(id);
        }
        Self {
            network,
            clock,
            stored: vec![None; count],
        }
    }

    pub(super) fn stop(&mut self, id: HostId) {
        self.network.with_node(id, |node, now| {
            self.stored[id]
                .as_mut()
                .unwrap()
                .update_member_lists(&node.members(), node.lost_members(now));
        });
        self.network.crash(id);
    }

    /// Starts or restarts an agent, in the steps of the real one.
    pub(super) fn start(&mut self, id: HostId, seeds: &[HostId], instances: usize) {
        self.stop(id);
        let seeds: Rc<[SocketAddr]> = seeds
            .iter()
            .map(|seed| self.network.host_addr(*seed))
            .collect();
        let setting = seeds.iter().map(|seed| Seed {
            host: seed.ip().to_string(),
            port: seed.port(),
        });
        let mut members = KnownMembers::new(
            "default",
            &Vec::from_iter(setting),
            &host_name(id),
            self.network.host_addr(id).ip(),
        );
        if let Some(previous) = &self.stored[id] {
            members.adopt_previous_members(previous);
        }
        let mut meta = MemberMeta::new("default");
        meta.affiliation = Some(members.cluster_id_and_seed_hash());
        let config = self.network.config_mut(id);
        config.meta = meta.encode().unwrap();
        config.outsiders.clone_from(&members.outsiders);
        let clock = self.clock;
        let watch = Rc::new(RefCell::new(ChangePropagationTracker::new(1)));
        let settings = HostSettings {
            id,
            clock,
            seeds: seeds.clone(),
            watch,
        };
        let replica = CatalogReplica::new(
            &host_name(id),
            "default",
            [],
            Moment {
                wall: clock.epoch,
                monotonic: clock.start,
            },
        );
        let host = SimulatedHost::new_established_member(
            settings,
            replica,
            (0..instances)
                .map(|number| initial_instance(id, number, clock.epoch))
                .collect(),
            clock.start,
        );
        self.network.set_application(id, host);
        self.network.restart(id).unwrap();
        self.network.with_node(id, |node, now| {
            node.set_seeds(now, &seeds);
            node.add_lost_members(now, members.lost_members());
        });
        self.stored[id] = Some(members);
    }

    /// Names of the members, and of the hosts with live services, as a running host sees them.
    pub(super) fn view(&self, id: HostId) -> Option<[BTreeSet<String>; 2]> {
        let members = self
            .network
            .node(id)?
            .members()
            .into_iter()
            .map(|member| member.name);
        let services = self.network.application(id)?.catalog_snapshot().instances();
        let services = services.filter(|record| record.status != Status::Tombstone);
        Some([
            members.collect(),
            services.map(|record| record.hostname.clone()).collect(),
        ])
    }
}
