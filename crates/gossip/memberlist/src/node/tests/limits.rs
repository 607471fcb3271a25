//! Limits of settings: the longest messages of a node always fit into a datagram.

use super::super::{CLUSTER_NAME_BYTES_MAX, ConfigError, META_BYTES_MAX, NAME_BYTES_MAX};
use super::*;
use crate::wire::{Key, Keyring, encode_message};

fn longest() -> Alive {
    Alive {
        incarnation: u32::MAX - 1,
        node: "n".repeat(NAME_BYTES_MAX),
        addr: RawIp::V16([0xfd; 16]),
        port: u16::MAX,
        meta: Bytes::from(vec![b'm'; META_BYTES_MAX]),
        versions: ProtocolVersions::SUPPORTED,
    }
}

/// Returns settings with the options that take space in a datagram, given by their lengths.
fn settings(cluster: usize, label: usize, key: usize) -> Config {
    Config {
        cluster_name: "c".repeat(cluster),
        label: "l".repeat(label),
        keyring: Key::new(&vec![1; key]).ok().map(Keyring::new),
        compression: false,
        ..Config::lan("us", numbered_node_address(1).ip())
    }
}

#[test]
fn longest_announcement_fits_the_smallest_datagram() {
    let announcement = Message::Alive(longest());
    let max = CLUSTER_NAME_BYTES_MAX;
    for (cluster, label, key) in [
        (7, 0, 0),
        (0, 0, 0),
        (max, 0, 0),
        (max, 255, 0),
        (7, 0, 32),
        (max, 255, 32),
    ] {
        let mut config = settings(cluster, label, key);
        config.udp_buffer_size = 1;
        let Err(ConfigError::UdpBufferSize { bytes: 1, min }) = config.validate() else {
            panic!("{config:?}");
        };
        let encoded = encode_message(&announcement, &config.cluster_name);
        let overhead = config.envelope().packet_overhead_bytes();
        let needed = 2 + 2 + encoded.len() + overhead;
        // The header of a short name is two bytes shorter.
        let spare = if cluster < 32 { 2 } else { 0 };
        assert_eq!(min, needed + spare);
        config.udp_buffer_size = min - 1;
        assert!(config.validate().is_err());
        config.udp_buffer_size = min;
        config.validate().expect("enough");

        let mut bench = TestNode::with(|settings| *settings = config);
        bench.receive_from(numbered_node_address(99), &encoded);
        bench.advance(SECOND);
        let sent = bench.datagrams();
        assert!(
            sent.iter()
                .all(|sent| sent.bytes.len() + overhead <= min + 7)
        );
        assert!(
            sent.iter()
                .any(|sent| bench.decode(sent).contains(&announcement)),
            "{min}"
        );
    }
}

#[test]
fn settings_beyond_their_limits_are_named_with_value_and_limit() {
    let error = settings(256, 0, 0).validate().unwrap_err().to_string();
    assert_eq!(error, "cluster name of 256 bytes: expected at most 255");
    for (mut config, bytes, min) in [
        (settings(7, 0, 0), 868, 869),
        (settings(7, 0, 0), 65_001, 869),
        (settings(255, 255, 16), 1400, 1403),
    ] {
        config.udp_buffer_size = bytes;
        let error = config.validate().unwrap_err().to_string();
        let expected = format!("udp buffer size {bytes}: expected {min} to 65000 bytes");
        assert!(error.starts_with(&expected), "{error}");
    }
}
