//! Go-compatible JSON, the form in which records travel in gossip, push/pull and the HTTP API.
//!
//! Writing follows Go's `encoding/json`: fields in the order of the Go structures, object keys of
//! maps sorted bytewise, `<`, `>`, `&` and U+2028/9 escaped, times as RFC 3339 with trimmed
//! nanoseconds. Reading follows it too: keys match exactly or else case-insensitively, unknown keys
//! are skipped, `null` leaves a field at its zero value, numbers must be whole.

mod decode;
mod encode;

pub use decode::{DecodeError, decode_record, decode_records, decode_state_records};
pub use encode::{
    encode_change_event, encode_push_pull_state, encode_record, encode_service_list,
    encode_services_and_members, encode_services_by_name, encode_state, write_json_string,
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        InstanceRecord, Port, PortReachability, ServicePortOwnership, Status, content_hash,
        record::tests::service,
    };

    fn with_private_port(access: PortReachability) -> InstanceRecord {
        let mut record = service("a", "1", 1, Status::Alive);
        record.ports.get_or_insert_default().push(Port {
            kind: "udp".into(),
            port: 53,
            service_port: 9053,
            ip: "172.17.0.2".into(),
            reachability: access,
            claim_state: ServicePortOwnership::Holding,
        });
        record
    }

    #[test]
    fn tunneled_port_is_gossiped_with_an_unroutable_type() {
        let record = with_private_port(PortReachability::Tunnel);
        let encoded = encode_record(&record);
        let entry = r#"{"Type":"tunnel-udp-9053","Port":53,"ServicePort":0,"IP":"172.17.0.2"}]"#;
        assert!(
            encoded.contains(entry) && !encoded.contains("PrivatePorts"),
            "{encoded}"
        );
        assert_eq!(decode_record(encoded.as_bytes()).unwrap(), record);

        for kind in ["tunnel-udp-09053", "tunnel-udp", "tunnel-udp-70000"] {
            let encoded = encoded.replace("tunnel-udp-9053", kind);
            let decoded = decode_record(encoded.as_bytes()).unwrap();
            assert_eq!(decoded.port_list()[1].protocol(), None);
            assert_eq!(encode_record(&decoded), encoded);
        }
    }

    #[test]
    fn private_ports_are_encoded_under_their_own_key() {
        let local = with_private_port(PortReachability::Local);
        let encoded = encode_record(&local);
        let public = encode_record(&service("a", "1", 1, Status::Alive));
        let private =
            r#","PrivatePorts":[{"Type":"udp","Port":53,"ServicePort":9053,"IP":"172.17.0.2"}]"#;
        assert_eq!(encoded.replace(private, ""), public);
        assert_eq!(decode_record(encoded.as_bytes()).unwrap(), local);
        let document = serde_json::to_string(&with_private_port(PortReachability::Tunnel));
        assert_eq!(document.unwrap(), encoded);
    }

    #[test]
    fn content_hash_equals_that_of_an_agent_without_private_ports() {
        for access in [PortReachability::Tunnel, PortReachability::Local] {
            let record = with_private_port(access);
            let mut understood = record.clone();
            let entries = record
                .port_list()
                .iter()
                .filter_map(Port::to_gossip_port_entry);
            understood.ports = Some(entries.map(|entry| entry.into_owned()).collect());
            assert_eq!(content_hash(&record), content_hash(&understood));
        }
    }

    #[test]
    fn waiting_port_is_gossiped_with_an_unroutable_type() {
        let record = with_private_port(PortReachability::Tunnel)
            .with_claim_state(ServicePortOwnership::Waiting);
        let encoded = encode_record(&record);
        for kind in ["waiting-tcp-8080", "waiting-tunnel-udp-9053"] {
            assert!(
                encoded.contains(&format!(r#""Type":"{kind}""#)),
                "{encoded}"
            );
        }
        assert_eq!(encoded.matches(r#""ServicePort":0,"#).count(), 2);
        assert!(!encoded.contains("Standing"), "{encoded}");
        assert_eq!(decode_record(encoded.as_bytes()).unwrap(), record);
    }

    #[test]
    fn every_claim_state_survives_gossip_and_the_api() {
        for claim_state in [
            ServicePortOwnership::Holding,
            ServicePortOwnership::Acting,
            ServicePortOwnership::Waiting,
        ] {
            for access in [PortReachability::Public, PortReachability::Local] {
                let record = with_private_port(access).with_claim_state(claim_state);
                let document = serde_json::to_string(&record).unwrap();
                assert!(document.contains(r#""Type":"tcp","Port":32768,"ServicePort":8080"#));
                assert_eq!(
                    document.contains("Standing"),
                    claim_state != ServicePortOwnership::Holding
                );
                for encoded in [encode_record(&record), document] {
                    assert_eq!(decode_record(encoded.as_bytes()).unwrap(), record);
                }
            }
        }
    }

    #[test]
    fn content_hash_equals_that_of_an_agent_without_claim_states() {
        let plain = service("a", "1", 1, Status::Alive);
        let acting = plain.clone().with_claim_state(ServicePortOwnership::Acting);
        assert_eq!(content_hash(&acting), content_hash(&plain));
        assert!(acting.supersedes(&plain), "a copy without the key loses");

        let mut understood = plain.clone();
        let entry = &mut understood.ports.get_or_insert_default()[0];
        (entry.kind, entry.service_port) = ("waiting-tcp-8080".into(), 0);
        let waiting = plain.with_claim_state(ServicePortOwnership::Waiting);
        assert_eq!(content_hash(&waiting), content_hash(&understood));
    }

    #[test]
    fn weight_is_encoded_only_if_set() {
        let mut record = service("a", "1", 1, Status::Alive);
        assert!(!encode_record(&record).contains("Weight"));
        record.weight = Some(30);
        let encoded = encode_record(&record);
        assert!(encoded.ends_with(r#""Status":0,"Weight":30}"#), "{encoded}");
        assert_eq!(decode_record(encoded.as_bytes()).unwrap(), record);
        for odd in ["0", "256", "-1", "\"x\"", "null", "1.5"] {
            let encoded = encoded.replace(":30}", &format!(":{odd}}}"));
            let read = decode_record(encoded.as_bytes()).unwrap();
            assert_eq!(read.weight, None, "{odd}");
        }
    }
}
