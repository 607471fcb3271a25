//! Fault scenario for pings and relay requests from an unknown sender. The replies must be safe for
//! the Go fork.

use std::time::Duration;

use bytes::Bytes;
use memberlist::sim::{HostId, go_sidecar, is_probe_message};
use memberlist::wire::message::{Ack, IndirectPing, Message, Nack, Ping, RawIp};
use memberlist::wire::{PacketBuilder, encode_message};

use super::scenario::{CheckResult, ScenarioRun, forged_source, name};

const NAME: &str = "P15 etiquette";

impl ScenarioRun {
    pub(super) fn relay_requests(&mut self) -> CheckResult {
        let host = self.pick();
        let target = self.pick_other(host);
        self.expect_replies(host, &[ping(7, &name(host))], &[ack(7)])?;
        self.expect_replies(host, &[ping(8, "somebody else")], &[])?;
        self.expect_replies(host, &[self.request(9, target, true)], &[ack(9)])?;
        // Datagrams between the two are lost from here on: the relay has to send a nack.
        let time = Duration::from_secs(2);
        self.network.cut_datagrams(host, target, time);
        self.expect_replies(host, &[self.request(10, target, true)], &[nack(10)])?;
        self.expect_replies(host, &[self.request(11, target, false)], &[])?;
        // A relay must not be usable for amplification: it does not ping unknown targets, but only
        // sends a nack.
        let mut stray = self.request(12, target, true);
        if let Message::IndirectPing(request) = &mut stray {
            request.port = 9;
        }
        let astray = self.network.event_counts().astray;
        self.expect_replies(host, &[stray], &[nack(12)])?;
        if self.network.event_counts().astray > astray {
            return Err((
                NAME,
                format!("{} pings an address without a member", name(host)),
            ));
        }
        let many: Vec<Message> = (20..26).map(|seq_no| ping(seq_no, &name(host))).collect();
        self.expect_replies(host, &many, &[20, 21, 22, 23].map(ack))
    }

    fn request(&self, seq_no: u32, target: HostId, nack: bool) -> Message {
        let addr = self.network.host_addr(target);
        Message::IndirectPing(IndirectPing {
            seq_no,
            target: RawIp::from(addr.ip()),
            port: addr.port(),
            node: name(target),
            nack,
            source: None,
        })
    }

    /// Sends `messages` in one datagram and compares the replies, without gossip.
    fn expect_replies(
        &mut self,
        to: HostId,
        messages: &[Message],
        expected: &[Message],
    ) -> CheckResult {
        let cluster = self.options.config.cluster_name.clone();
        let mut packet = PacketBuilder::new();
        for message in messages {
            packet.push(&encode_message(message, &cluster));
        }
        self.network.capture_datagrams_at(forged_source());
        self.forge_bytes(to, Bytes::from(packet.build_datagram(false, false)));
        // Relays expire after the timeout.
        self.run_for(self.options.config.probe_timeout.mul_f64(1.1))?;
        let mut replies = Vec::new();
        for (_, datagram) in self.network.captured_datagrams(forged_source()) {
            let decoded = go_sidecar::decode_datagram(datagram, &self.options.config)
                .map_err(|problem| (NAME, problem))?;
            replies.extend(decoded.into_iter().filter(is_probe_message));
        }
        if replies == expected {
            return Ok(());
        }
        let request = messages.first();
        let detail = format!("{request:?} is answered by {replies:?}, expected {expected:?}");
        Err((NAME, detail))
    }
}

fn ping(seq_no: u32, node: &str) -> Message {
    Message::Ping(Ping::new(seq_no, node.to_owned()))
}

fn ack(seq_no: u32) -> Message {
    let payload = Bytes::new();
    Message::Ack(Ack { seq_no, payload })
}

fn nack(seq_no: u32) -> Message {
    Message::Nack(Nack { seq_no })
}
