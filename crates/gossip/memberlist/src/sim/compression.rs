//! Estimates the compressed size of messages from a sample of messages of similar size.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::wire::encode_stream;
use crate::wire::message::StreamMessage;

/// In each class, one message of this many is really compressed, starting with the first.
const SAMPLE_INTERVAL: u64 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Transport {
    Datagram,
    Stream,
}

/// The messages of one transport whose lengths have the same binary logarithm.
#[derive(Debug, Default)]
struct SizeClass {
    messages: u64,
    sampled_bytes: u64,
    compressed_bytes: u64,
}

/// Until it is enabled, the estimate of each message is its plain length.
#[derive(Debug, Default)]
pub(super) struct CompressionEstimate(Option<BTreeMap<(Transport, u32), SizeClass>>);

impl CompressionEstimate {
    pub(super) fn enable(&mut self) {
        self.0.get_or_insert_default();
    }

    pub(super) fn of_datagram(&mut self, datagram: &Bytes) -> usize {
        self.estimate(Transport::Datagram, datagram.len(), || {
            // Only a datagram that shrinks is sent compressed.
            compressed_length(&StreamMessage::User(datagram.clone())).min(datagram.len())
        })
    }

    /// `length` is the plain length of the `message`, which is built only for a sample.
    pub(super) fn of_stream(
        &mut self,
        length: usize,
        message: impl FnOnce() -> StreamMessage,
    ) -> usize {
        self.estimate(Transport::Stream, length, || compressed_length(&message()))
    }

    fn estimate(
        &mut self,
        transport: Transport,
        length: usize,
        compress: impl FnOnce() -> usize,
    ) -> usize {
        let (Some(classes), Some(magnitude)) = (&mut self.0, length.checked_ilog2()) else {
            return length;
        };
        let class = classes.entry((transport, magnitude)).or_default();
        if class.messages.is_multiple_of(SAMPLE_INTERVAL) {
            class.sampled_bytes += length as u64;
            class.compressed_bytes += compress() as u64;
        }
        class.messages += 1;
        (length as f64 * class.compressed_bytes as f64 / class.sampled_bytes as f64).round()
            as usize
    }
}

fn compressed_length(message: &StreamMessage) -> usize {
    encode_stream(message, "", true).len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_is_close_to_the_compressed_size() {
        let mut estimate = CompressionEstimate::default();
        estimate.enable();
        let (mut estimated, mut real, mut plain) = (0, 0, 0);
        for number in 0..500 {
            let records = (0..=number % 41).map(|at| format!(r#"{{"Name":"web-{number}-{at}"}},"#));
            let payload = Bytes::from(String::from_iter(records));
            let message = StreamMessage::User(payload.clone());
            plain += payload.len();
            real += compressed_length(&message);
            estimated += estimate.of_stream(payload.len(), || message);
        }
        assert!(real < plain * 2 / 3, "{real} of {plain}");
        assert!(
            estimated.abs_diff(real) < real / 10,
            "{estimated} for {real}"
        );
    }
}
