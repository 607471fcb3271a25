//! Fuzz target for one datagram under several filters.

use memberlist::sim::go_sidecar::validate_and_unwrap;
use memberlist::wire::limits::{COMPOUND_PARTS_MAX, RESULTS_PER_PACKET_MAX};
use memberlist::wire::{
    ClusterNameFilter, Message, PacketBuilder, WireError, decode_packet, encode_message,
};

use super::{filters, unwritable};

/// Reads `input` as a datagram.
pub fn run(input: &[u8]) {
    for filter in filters() {
        let packet = decode_packet(input, &filter);

        assert!(packet.messages.len() + packet.errors.len() <= RESULTS_PER_PACKET_MAX);
        for error in &packet.errors {
            check_error(error);
        }
        let written: Vec<&Message> = packet
            .messages
            .iter()
            .filter(|message| !unwritable(message))
            .collect();
        for message in &written {
            reads_back(&[message], &filter);
        }
        for some in written.chunks(COMPOUND_PARTS_MAX) {
            reads_back(some, &filter);
        }
    }
}

/// A log line must stay one line of bounded length.
fn check_error(error: &WireError) {
    let line = error.to_string();
    assert!(line.len() < 2048, "{line}");
    assert!(!line.chars().any(char::is_control), "{line:?}");
}

/// Encodes messages as one datagram in every way, and decodes the result.
fn reads_back(messages: &[&Message], filter: &ClusterNameFilter) {
    let mut builder = PacketBuilder::new();
    for message in messages {
        assert!(builder.push(&encode_message(message, &filter.name)));
    }
    for (compress, crc) in [(false, false), (true, false), (true, true)] {
        let datagram = builder.clone().build_datagram(compress, crc);
        if let Err(problem) = validate_and_unwrap(&datagram, &filter.name) {
            panic!("the fork would reject {messages:?}: {problem}");
        }
        let again = decode_packet(&datagram, filter);
        assert_eq!(again.errors, []);
        assert!(again.messages.iter().eq(messages.iter().copied()));
    }
}
