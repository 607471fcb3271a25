//! Memory use caused by hostile input, as reported by the system.
//!
//! A separate test binary with a single test, because the measurement covers the whole process.
#![cfg(all(feature = "driver", target_os = "linux"))]

#[allow(dead_code, unused_imports, reason = "shared with other programs")]
mod support;

use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use crate::support::*;

/// Returns how much the memory peak `field` grows during `work`.
fn growth(field: &str, work: impl FnOnce()) -> usize {
    let before = peak(field);
    work();
    peak(field) - before
}

fn read_both(bytes: &[u8]) {
    decode_packet(bytes, &cluster_name_filter(""));
    let mut decoder = StreamDecoder::new(cluster_name_filter(""));
    for piece in bytes.chunks(1000) {
        if decoder.feed(piece).is_err() {
            return;
        }
    }
}

/// Returns every way to declare a 32-bit length in every structure, without the declared data.
fn huge_declarations(type_id: u8) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    for length in [1 << 31, u32::MAX] {
        for marker in [0xdb, 0xc6, 0xc9, 0xdd, 0xdf] {
            let value = [&[marker][..], &length.to_be_bytes(), b"abc"].concat();
            let keys = ["Node", "Buf", "Meta", "Payload", "Unknown", "Nodes"];
            messages.extend(keys.map(|key| message_with_fields(type_id, &[(key, &value)])));
            messages.push([&[type_id], &value[..5]].concat());
        }
    }
    messages
}

fn fuzz(rounds: usize) {
    let mut rng = Pcg64Mcg::seed_from_u64(14);
    let mut bytes = vec![0; 2000];
    for _ in 0..rounds {
        let length = rng.random_range(1..bytes.len());
        let input = &mut bytes[..length];
        rng.fill_bytes(input);
        input[0] %= 14;
        if length > 6 && rng.random() {
            // A map of a few fields passes more checks than noise.
            input[1] = 0x81 + input[1] % 7;
            input[2] = 0xa0 + input[2] % 5;
        }
        read_both(input);
    }
}

#[test]
fn memory_stays_within_the_caps() {
    // No memory is reserved for a declared length. Two gigabytes would show up as address
    // space.
    let declarations: Vec<_> = (0..=13).flat_map(huge_declarations).collect();
    assert_eq!(declarations.len(), 14 * 2 * 5 * 7);
    let grown = growth("VmPeak", || declarations.iter().for_each(|b| read_both(b)));
    assert!(grown < 256 * MIB, "{grown} bytes reserved");

    // Random input uses almost no memory.
    let grown = growth("VmHWM", || fuzz(30_000));
    assert!(grown < 8 * MIB, "{grown} bytes for noise");

    // A datagram inflates to at most 128 KiB, regardless of its content.
    let bomb = bomb(64 * MIB);
    assert!(bomb.len() < 400_000, "{} bytes", bomb.len());
    let grown = growth("VmHWM", || {
        for _ in 0..20 {
            let packet = decode_packet(&bomb, &cluster_name_filter(""));
            assert_eq!((packet.messages.len(), packet.errors.len()), (0, 1));
        }
    });
    assert!(grown < 4 * MIB, "{grown} bytes for a datagram");

    // A stream inflates to at most 40 MiB. Growing a buffer to that size may briefly take
    // twice as much.
    let grown = growth("VmHWM", || {
        for _ in 0..2 {
            let mut decoder = StreamDecoder::new(cluster_name_filter(""));
            assert!(decoder.feed(&bomb).is_err());
        }
    });
    assert!(grown < 100 * MIB, "{grown} bytes for a stream");
}
