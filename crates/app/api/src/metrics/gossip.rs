//! Metrics of gossip and of membership.

use memberlist::Stats;

use super::{Metrics, MetricsText, escape_label};

impl Metrics {
    pub(super) fn write_gossip_metrics(&self, text: &mut MetricsText) {
        let stats = self.gossip.stats();
        write_datagram_metrics(&stats, text);
        write_connection_metrics(&stats, text);
        write_membership_metrics(&stats, text);
        let mut malformed = text
            .begin_family("Malformed messages from the network, by kind.")
            .counter("sidecar_gossip_malformed_total");
        for (kind, count) in &stats.malformed {
            malformed.add_sample(format_args!("kind=\"{}\"", escape_label(kind)), count);
        }
        text.begin_family("Local health score: 0 is healthy, 7 is the worst.")
            .gauge("sidecar_gossip_health_score")
            .write_unlabelled(stats.health_score);
        text.begin_family("Queued membership announcements.")
            .gauge("sidecar_gossip_membership_queue")
            .write_unlabelled(stats.membership_queue);
        text.begin_family("Queued service records.")
            .gauge("sidecar_gossip_record_queue")
            .write_unlabelled(stats.user_queue);
        text.begin_family("Installed gossip keys; 0 means plain text.")
            .gauge("sidecar_gossip_keys")
            .write_unlabelled(self.gossip.keys_in_use().len());
    }
}

fn write_datagram_metrics(stats: &Stats, text: &mut MetricsText) {
    text.begin_family("Datagrams received.")
        .counter("sidecar_gossip_packets_received_total")
        .write_unlabelled(stats.packets_in);
    text.begin_family("Bytes received in datagrams.")
        .counter("sidecar_gossip_bytes_received_total")
        .write_unlabelled(stats.bytes_in);
    text.begin_family("Datagrams sent.")
        .counter("sidecar_gossip_packets_sent_total")
        .write_unlabelled(stats.packets_out);
    text.begin_family("Bytes sent in datagrams.")
        .counter("sidecar_gossip_bytes_sent_total")
        .write_unlabelled(stats.bytes_out);
    text.begin_family("Datagrams that the system could not send.")
        .counter("sidecar_gossip_packets_unsent_total")
        .write_unlabelled(stats.packets_unsent);
    text.begin_family("Datagrams from addresses that SIDECAR_GOSSIP_ALLOW does not permit.")
        .counter("sidecar_gossip_packets_not_allowed_total")
        .write_unlabelled(stats.packets_not_allowed);
    text.begin_family("Messages dropped because the queue was full.")
        .counter("sidecar_gossip_messages_dropped_total")
        .write_unlabelled(stats.messages_dropped);
    text.begin_family("Dropped broadcasts.")
        .counter("sidecar_gossip_broadcasts_dropped_total")
        .write_unlabelled(stats.broadcasts_dropped);
    text.begin_family("Total duration of gossip rounds, including the sending.")
        .counter("sidecar_gossip_round_seconds_total")
        .write_unlabelled(stats.gossip_micros as f64 / 1e6);
    text.begin_family("Gossip rounds, including those without messages.")
        .counter("sidecar_gossip_rounds_total")
        .write_unlabelled(stats.node.gossip_rounds);
}

fn write_connection_metrics(stats: &Stats, text: &mut MetricsText) {
    text.begin_family("Connections accepted.")
        .counter("sidecar_gossip_streams_accepted_total")
        .write_unlabelled(stats.streams_in);
    text.begin_family("Connections refused because of the connection limit.")
        .counter("sidecar_gossip_streams_refused_total")
        .write_unlabelled(stats.streams_refused);
    text.begin_family("Connections from addresses that SIDECAR_GOSSIP_ALLOW does not permit.")
        .counter("sidecar_gossip_streams_not_allowed_total")
        .write_unlabelled(stats.streams_not_allowed);
    text.begin_family("Invalid entries in member tables of peers.")
        .counter("sidecar_gossip_entries_skipped_total")
        .write_unlabelled(stats.entries_skipped);
    text.begin_family("Connections opened.")
        .counter("sidecar_gossip_streams_opened_total")
        .write_unlabelled(stats.streams_out);
    text.begin_family("Connections that failed.")
        .counter("sidecar_gossip_streams_failed_total")
        .write_unlabelled(stats.streams_failed);
    text.begin_family("Bytes sent on connections.")
        .counter("sidecar_gossip_stream_bytes_sent_total")
        .write_unlabelled(stats.stream_bytes_out);
    text.begin_family("State exchanges that this host started.")
        .counter("sidecar_gossip_exchanges_begun_total")
        .write_unlabelled(stats.exchanges_out);
    text.begin_family("State exchanges that peers started.")
        .counter("sidecar_gossip_exchanges_answered_total")
        .write_unlabelled(stats.exchanges_in);
    text.begin_family("States of peers dropped because the queue was full.")
        .counter("sidecar_gossip_states_dropped_total")
        .write_unlabelled(stats.states_dropped);
    text.begin_family("Total duration of the state exchanges that this host started.")
        .counter("sidecar_gossip_exchange_seconds_total")
        .write_unlabelled(stats.exchange_micros as f64 / 1e6);
}

fn write_membership_metrics(stats: &Stats, text: &mut MetricsText) {
    let node = &stats.node;
    text.begin_family("Received pings meant for another host name.")
        .counter("sidecar_gossip_pings_for_others_total")
        .write_unlabelled(node.pings_for_others + stats.stream_pings_for_others);
    text.begin_family("Successful probes.")
        .counter("sidecar_gossip_probes_succeeded_total")
        .write_unlabelled(node.probes_succeeded);
    text.begin_family("Failed probes.")
        .counter("sidecar_gossip_probes_failed_total")
        .write_unlabelled(node.probes_failed);
    text.begin_family(
        "Probes with an extended timeout, because this host seemed to be the problem.",
    )
    .counter("sidecar_gossip_probes_stretched_total")
    .write_unlabelled(node.probes_stretched);
    text.begin_family("Announcements that changed the member table.")
        .counter("sidecar_gossip_announcements_applied_total")
        .write_unlabelled(node.announcements_applied);
    text.begin_family("Times that a member was suspected of being dead.")
        .counter("sidecar_gossip_suspicions_total")
        .write_unlabelled(node.suspicions);
    text.begin_family("Members that this host declared dead.")
        .counter("sidecar_gossip_deaths_declared_total")
        .write_unlabelled(node.deaths_declared);
    text.begin_family("Members that died or left, reported by any host.")
        .counter("sidecar_gossip_deaths_applied_total")
        .write_unlabelled(node.deaths_applied);
    text.begin_family("Times this host refuted being suspect or dead.")
        .counter("sidecar_gossip_refutations_total")
        .write_unlabelled(node.refutations);
    text.begin_family("Name conflicts: a second address claims the name of a member.")
        .counter("sidecar_gossip_conflicts_total")
        .write_unlabelled(node.conflicts);
    text.begin_family("Detected pauses of this process.")
        .counter("sidecar_gossip_late_wakeups_total")
        .write_unlabelled(node.late_wakeups);
    text.begin_family("Total duration of probes, until their ack or timeout.")
        .counter("sidecar_gossip_probe_seconds_total")
        .write_unlabelled(node.probe_micros as f64 / 1e6);
}
