//! Response rate limiting, to prevent DNS amplification with spoofed source addresses. Each address
//! may receive a limited number of long answers by UDP per second. Beyond the limit it must retry
//! by TCP, which proves its address.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
};

/// Number of UDP response bytes that one source address may receive per second, enough for 50 long
/// responses. Only the part of a response that exceeds twice the size of its query counts.
pub const BYTES_PER_SECOND_MAX: usize = 64 * 1024;
/// Number of rate counters. Each source address is hashed to one of them. A collision at worst
/// makes a client retry over TCP needlessly.
const RATE_COUNTER_SLOTS: usize = 1024;
/// Length of the headers of IPv4 and UDP.
const IP_UDP_HEADER_BYTES: usize = 28;

#[derive(Debug, Clone, Copy, Default)]
struct BytesSentInSecond {
    second: u64,
    sent: usize,
}

#[derive(Debug)]
pub(super) struct ResponseRateLimiter {
    slots: Vec<BytesSentInSecond>,
    hash: RandomState,
}

impl Default for ResponseRateLimiter {
    fn default() -> Self {
        Self {
            slots: vec![BytesSentInSecond::default(); RATE_COUNTER_SLOTS],
            hash: RandomState::new(),
        }
    }
}

impl ResponseRateLimiter {
    /// Charges a response to the byte budget of the client at `source`, and returns whether the
    /// response may be sent. `now_secs` returns the current time in seconds, on any clock.
    pub(super) fn try_charge(
        &mut self,
        source: IpAddr,
        query_bytes: usize,
        response_bytes: usize,
        now_secs: impl FnOnce() -> u64,
    ) -> bool {
        let free = 2 * (query_bytes + IP_UDP_HEADER_BYTES);
        let sent = response_bytes + IP_UDP_HEADER_BYTES;
        // Do not limit small responses, because they barely amplify traffic. Do not limit loopback
        // sources either, because another host cannot spoof them.
        if sent <= free || source.is_loopback() {
            return true;
        }
        // Limit IPv6 clients per /64 network, as a client usually controls a whole one.
        let network = match source.to_canonical() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 64) as u64,
        };
        let place = self.hash.hash_one(network) % RATE_COUNTER_SLOTS as u64;
        let slot = &mut self.slots[place as usize];
        let now_secs = now_secs();
        if slot.second != now_secs {
            *slot = BytesSentInSecond {
                second: now_secs,
                sent: 0,
            };
        }
        slot.sent = slot.sent.saturating_add(sent - free);
        slot.sent <= BYTES_PER_SECOND_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_answers_are_limited_per_second() {
        let mut rate_limiter = ResponseRateLimiter::default();
        let mut long = |source: &str, second| {
            let source = source.parse().unwrap();
            let mut allows = || rate_limiter.try_charge(source, 50, 1232, || second);
            (0..1000).take_while(|_| allows()).count()
        };
        let permitted = BYTES_PER_SECOND_MAX / (1232 + 28 - 2 * (50 + 28));
        assert_eq!(long("10.0.0.1", 1), permitted);
        assert_eq!(long("10.0.0.1", 1), 0);
        assert_eq!(long("10.0.0.1", 2), permitted);
        // Addresses of one network count as one.
        assert_eq!(long("2001:db8::1", 3), permitted);
        assert_eq!(long("2001:db8::2", 3), 0);
        assert_eq!(long("127.0.0.1", 3), 1000);
        let source = "10.0.0.1".parse().unwrap();
        assert!(rate_limiter.try_charge(source, 50, 128, || 2));
    }
}
