//! Metrics of gossip and of membership.

use memberlist::Stats;

use super::{Metrics, MetricsText, escape_label};

impl Metrics {
    pub(super) fn gossip(&self, text: &mut MetricsText) {
        let stats = self.gossip.stats();
        datagrams(&stats, text);
        streams(&stats, text);
        membership(&stats, text);
        let mut malformed = text
            .help("Malformed messages from the network, by kind.")
            .counter("sidecar_gossip_malformed_total");
        for (kind, count) in &stats.malformed {
            malformed.add(format_args!("kind=\"{}\"", escape_label(kind)), count);
        }
        text.help("Local health score: 0 is healthy, 7 is the worst.")
            .gauge("sidecar_gossip_health_score")
            .value(stats.health_score);
        text.help("Queued membership announcements.")
            .gauge("sidecar_gossip_membership_queue")
            .value(stats.membership_queue);
        text.help("Queued service records.")
            .gauge("sidecar_gossip_record_queue")
            .value(stats.user_queue);
        text.help("Installed gossip keys; 0 means plain text.")
            .gauge("sidecar_gossip_keys")
            .value(self.gossip.keys().len());
    }
}

fn datagrams(stats: &Stats, text: &mut MetricsText) {
    text.help("Datagrams received.")
        .counter("sidecar_gossip_packets_received_total")
        .value(stats.packets_in);
    text.help("Bytes received in datagrams.")
        .counter("sidecar_gossip_bytes_received_total")
        .value(stats.bytes_in);
    text.help("Datagrams sent.")
        .counter("sidecar_gossip_packets_sent_total")
        .value(stats.packets_out);
    text.help("Bytes sent in datagrams.")
        .counter("sidecar_gossip_bytes_sent_total")
        .value(stats.bytes_out);
    text.help("Datagrams that the system could not send.")
        .counter("sidecar_gossip_packets_unsent_total")
        .value(stats.packets_unsent);
    text.help("Datagrams from addresses that SIDECAR_GOSSIP_ALLOW does not permit.")
        .counter("sidecar_gossip_packets_not_allowed_total")
        .value(stats.packets_not_allowed);
    text.help("Messages dropped because the queue was full.")
        .counter("sidecar_gossip_messages_dropped_total")
        .value(stats.messages_dropped);
    text.help("Dropped broadcasts.")
        .counter("sidecar_gossip_broadcasts_dropped_total")
        .value(stats.broadcasts_dropped);
    text.help("Total duration of gossip rounds, including the sending.")
        .counter("sidecar_gossip_round_seconds_total")
        .value(stats.gossip_micros as f64 / 1e6);
    text.help("Gossip rounds, including those without messages.")
        .counter("sidecar_gossip_rounds_total")
        .value(stats.node.gossip_rounds);
}

fn streams(stats: &Stats, text: &mut MetricsText) {
    text.help("Connections accepted.")
        .counter("sidecar_gossip_streams_accepted_total")
        .value(stats.streams_in);
    text.help("Connections refused because of the connection limit.")
        .counter("sidecar_gossip_streams_refused_total")
        .value(stats.streams_refused);
    text.help("Connections from addresses that SIDECAR_GOSSIP_ALLOW does not permit.")
        .counter("sidecar_gossip_streams_not_allowed_total")
        .value(stats.streams_not_allowed);
    text.help("Invalid entries in member tables of peers.")
        .counter("sidecar_gossip_entries_skipped_total")
        .value(stats.entries_skipped);
    text.help("Connections opened.")
        .counter("sidecar_gossip_streams_opened_total")
        .value(stats.streams_out);
    text.help("Connections that failed.")
        .counter("sidecar_gossip_streams_failed_total")
        .value(stats.streams_failed);
    text.help("Bytes sent on connections.")
        .counter("sidecar_gossip_stream_bytes_sent_total")
        .value(stats.stream_bytes_out);
    text.help("State exchanges that this host started.")
        .counter("sidecar_gossip_exchanges_begun_total")
        .value(stats.exchanges_out);
    text.help("State exchanges that peers started.")
        .counter("sidecar_gossip_exchanges_answered_total")
        .value(stats.exchanges_in);
    text.help("States of peers dropped because the queue was full.")
        .counter("sidecar_gossip_states_dropped_total")
        .value(stats.states_dropped);
    text.help("Total duration of the state exchanges that this host started.")
        .counter("sidecar_gossip_exchange_seconds_total")
        .value(stats.exchange_micros as f64 / 1e6);
}

fn membership(stats: &Stats, text: &mut MetricsText) {
    let node = &stats.node;
    text.help("Received pings meant for another host name.")
        .counter("sidecar_gossip_pings_for_others_total")
        .value(node.pings_for_others + stats.stream_pings_for_others);
    text.help("Successful probes.")
        .counter("sidecar_gossip_probes_succeeded_total")
        .value(node.probes_succeeded);
    text.help("Failed probes.")
        .counter("sidecar_gossip_probes_failed_total")
        .value(node.probes_failed);
    text.help("Probes with an extended timeout, because this host seemed to be the problem.")
        .counter("sidecar_gossip_probes_stretched_total")
        .value(node.probes_stretched);
    text.help("Announcements that changed the member table.")
        .counter("sidecar_gossip_announcements_applied_total")
        .value(node.announcements_applied);
    text.help("Times that a member was suspected of being dead.")
        .counter("sidecar_gossip_suspicions_total")
        .value(node.suspicions);
    text.help("Members that this host declared dead.")
        .counter("sidecar_gossip_deaths_declared_total")
        .value(node.deaths_declared);
    text.help("Members that died or left, reported by any host.")
        .counter("sidecar_gossip_deaths_applied_total")
        .value(node.deaths_applied);
    text.help("Times this host refuted being suspect or dead.")
        .counter("sidecar_gossip_refutations_total")
        .value(node.refutations);
    text.help("Name conflicts: a second address claims the name of a member.")
        .counter("sidecar_gossip_conflicts_total")
        .value(node.conflicts);
    text.help("Detected pauses of this process.")
        .counter("sidecar_gossip_late_wakeups_total")
        .value(node.late_wakeups);
    text.help("Total duration of probes, until their ack or timeout.")
        .counter("sidecar_gossip_probe_seconds_total")
        .value(node.probe_micros as f64 / 1e6);
}
