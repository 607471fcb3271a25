//! Event counters of a run: network faults, host faults, and the reactions of the nodes. A run
//! without faults proves nothing; these numbers show that faults occurred.

use crate::node::Counters;

macro_rules! tally {
    (
        network { $($(#[$doc:meta])* $name:ident,)* }
        nodes { $($(#[$node_doc:meta])* $node_name:ident,)* }
    ) => {
        /// Event counters. All start from zero.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct SimEventCounts {
            $($(#[$doc])* pub $name: u64,)*
            $($(#[$node_doc])* pub $node_name: u64,)*
        }

        impl SimEventCounts {
            /// Name and value of each counter.
            pub fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![
                    $((stringify!($name), self.$name),)*
                    $((stringify!($node_name), self.$node_name),)*
                ]
            }

            /// Adds the counters of another run or host.
            pub fn absorb(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
                $(self.$node_name += other.$node_name;)*
            }
        }

        impl From<&Counters> for SimEventCounts {
            fn from(counters: &Counters) -> Self {
                Self {
                    $($node_name: counters.$node_name,)*
                    ..Self::default()
                }
            }
        }
    };
}

tally! {
    network {
        /// Datagrams that arrived.
        delivered,
        /// Datagrams lost independently of each other.
        lost,
        /// Datagrams lost in a burst.
        lost_in_burst,
        /// Datagrams too long for their link.
        lost_to_mtu,
        /// Datagrams dropped at a full inbox.
        lost_to_inbox,
        /// Datagrams delivered twice.
        duplicated,
        /// Datagrams delayed so that others overtake them.
        reordered,
        /// Datagrams damaged in transit.
        damaged,
        /// Datagrams and streams blocked by a cut link, a partition or a host that is down.
        blocked,
        /// Datagrams to an address without a host.
        astray,
        /// State exchanges completed.
        exchanges,
        /// State exchange messages sent without a member table.
        brief_sides,
        /// Full state exchanges started because the digests of two member tables differed.
        tables_exchanged,
        /// Connections that the simulated network refused, broke or delayed as a random fault.
        streams_harmed,
        /// Datagrams with parts that a node could not decode. This stays zero if all nodes run this
        /// implementation and the network does not damage datagrams.
        unreadable,
        /// Datagrams forged by the scenario.
        forged,
        /// Partitions started.
        partitions,
        /// Faults added to single links: cuts, firewalls and MTU limits.
        cuts,
        /// Hosts crashed.
        crashes,
        /// Hosts that lost power.
        power_cuts,
        /// Hosts restarted.
        restarts,
        /// Hosts that were moved to another address.
        moves,
        /// Hosts frozen.
        freezes,
        /// Hosts that started to handle datagrams slowly.
        slowdowns,
        /// Hosts that left gracefully.
        leaves,
        /// Records written by the application.
        writes,
        /// Compound datagrams with the maximum number of parts that Go Sidecar can read.
        fullest_compounds,
        /// Gossip datagrams sent to members considered suspect.
        gossip_to_suspects,
        /// Gossip datagrams sent to members considered dead.
        gossip_to_dead,
        /// Pings that members sent on behalf of another member (indirect probes).
        pings_relayed,
        /// Acks that came back through a relay.
        acks_relayed,
        /// Nacks sent by relays.
        nacks,
        /// Suspicions ended by a refutation.
        suspicions_refuted,
        /// Live hosts declared dead.
        false_deaths,
    }
    nodes {
        /// Rounds of failure detection that ended with an ack by datagram.
        probes_succeeded,
        /// Pings repeated within a round.
        pings_repeated,
        /// Probe rounds in which only the TCP ping succeeded.
        probes_answered_by_tcp_only,
        /// Members found to be reachable only by TCP.
        udp_closed,
        /// Probe rounds without any response.
        probes_failed,
        /// Members that became suspect.
        suspicions,
        /// Suspicions that expired.
        deaths_declared,
        /// Suspicions that ended early because the host did not respond to TCP connection attempts.
        silent_deaths,
        /// Suspect or dead messages that the accused nodes refuted.
        refutations,
        /// Suspect messages resent to a restarted member.
        accusations_repeated,
        /// Members contacted directly to verify a peer's report that they are suspect or dead.
        accused_asked,
        /// Members that were asked directly to refute a suspect or dead report, and did so in time.
        accused_answered,
        /// Suspect or dead messages that a node had already refuted, and answered by resending its
        /// alive message.
        old_accusations_answered,
        /// Suspect messages resent to suspects.
        suspects_reminded,
        /// Alive messages that announced a known node name from a different address.
        conflicts,
        /// Suspect or dead messages rejected because they could never be refuted.
        irrefutable_refused,
        /// Acks and nacks that no request was waiting for.
        acks_unknown,
        /// Pauses of a node's process that were long enough for the node to extend its suspicion
        /// timeouts.
        late_wakeups,
        /// Attempts to reach a failed member, or a seed that is not a member, again.
        rejoin_attempts,
        /// Application broadcasts that were too long for a datagram, and were sent over TCP
        /// instead.
        broadcasts_by_stream,
        /// Datagrams with broadcasts that were sent immediately, without waiting for the next
        /// gossip round.
        eager_datagrams,
        /// Messages sent on request after only their IDs had been gossiped.
        messages_fetched,
        /// Repeated requests for missing application messages, sent because the earlier request got
        /// no response.
        messages_wanted_again,
        /// State exchanges started because a missing application message did not arrive despite
        /// repeated requests.
        messages_given_up,
    }
}
