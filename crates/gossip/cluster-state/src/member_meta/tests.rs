use super::*;

const MEMBER: ClusterAffiliation = ClusterAffiliation {
    cluster: None,
    seeds: 7,
};

fn complete(cluster_name: &str) -> MemberMeta<'_> {
    MemberMeta {
        zone: "eu-west-1a",
        region: "eu-west-1",
        tunnels: Some(TunnelMode::Required),
        host_key: Some(Fingerprint([7; 16])),
        started: Some(Timestamp::EPOCH.plus(Duration::from_secs(1_798_296_073))),
        version: Some(Version {
            number: "0.4.0",
            commit: "364ea732",
        }),
        affiliation: Some(MEMBER),
        ..MemberMeta::new(cluster_name)
    }
}

#[test]
fn all_fields_round_trip_and_a_name_cannot_imitate_one() {
    let imitation =
        encode_host_key_field(Fingerprint([1; 16])) + ",\"Cluster\":\"1-1\",\"Tunnels\":1";
    for name in ["lab", "<lab> \"7\"", &imitation] {
        for meta in [complete(name), MemberMeta::new(name)] {
            let encoded = meta.encode().unwrap();
            assert_eq!(MemberMeta::parse(&encoded), meta);
            assert_eq!(host_key(&encoded), meta.host_key);
            assert_eq!(accepts_tunnels(&encoded), meta.tunnels.is_some());
            assert_eq!(read_affiliation(&encoded), meta.affiliation);
        }
    }
}

#[test]
fn fields_get_room_in_the_order_of_their_importance() {
    let keys = [
        "Queries",
        "TestsReach",
        "Tunnels",
        "HostKey",
        "Cluster",
        "Started",
        "Version",
    ];
    // The optional fields take 13, 15, 12, 45, 38, 21 and 27 bytes.
    for (room, expected) in [
        (
            171,
            "Queries TestsReach Tunnels HostKey Cluster Started Version",
        ),
        (170, "Queries TestsReach Tunnels HostKey Cluster Started"),
        (143, "Queries TestsReach Tunnels HostKey Cluster"),
        (122, "Queries TestsReach Tunnels HostKey Started"),
        (84, "Queries TestsReach Tunnels Cluster"),
        (39, "Queries TestsReach"),
        (27, "Queries Tunnels"),
        (11, ""),
    ] {
        let name =
            "n".repeat(META_BYTES_MAX - 1 - complete("").encode_required_fields().len() - room);
        let encoded = complete(&name).encode().unwrap();
        let text = str::from_utf8(&encoded).unwrap();
        let present = keys
            .into_iter()
            .filter(|key| text.contains(&format!("\"{key}\":")));
        assert_eq!(Vec::from_iter(present).join(" "), expected, "{room}");
        // Gossip writes the membership again when it changes.
        assert_eq!(replace_affiliation(&encoded, MEMBER), encoded, "{room}");
    }
}

#[test]
fn version_is_right_or_unknown_with_a_cluster_name_of_any_length() {
    for commit in ["", "364ea732"] {
        let own = Version {
            number: "0.4.0",
            commit,
        };
        for length in 0..=460 {
            let name = "n".repeat(length);
            let mut meta = MemberMeta::new(&name);
            meta.version = Some(own);
            let encoded = meta.encode().unwrap();
            assert!(encoded.len() <= META_BYTES_MAX);
            match MemberMeta::parse(&encoded).version {
                Some(read) => assert_eq!(read, own),
                None => assert!(length > 400, "{length}"),
            }
        }
    }
}

#[test]
fn metadata_identifies_the_program() {
    let ours = MemberMeta::new("lab \"7\"").encode().unwrap();
    assert_eq!(
        ours,
        r#"{"ClusterName":"lab \"7\"","State":"Running","Generation":1,"Queries":10,"TestsReach":1}"#
    );
    for (meta, expected) in [
        (&ours[..], MemberImplementation::Ours),
        (
            br#"{"Generation":1,"Zone":7,"Queries":"x"}"#,
            MemberImplementation::Ours,
        ),
        (
            br#"{"ClusterName":"lab","State":"Running"}"#,
            MemberImplementation::Go,
        ),
        (br#"{"Generation":2}"#, MemberImplementation::Go),
        (br#"{"Generation":"1"}"#, MemberImplementation::Go),
        (b"", MemberImplementation::Go),
        // Tags of Serf.
        (b"\xff\x81\xa4role\xa3web", MemberImplementation::Foreign),
    ] {
        assert_eq!(software_kind(meta), expected, "{meta:?}");
    }
}

#[test]
fn features_need_their_level_and_this_program() {
    for (meta, is_outdated, confirms_ports) in [
        (r#"{"Generation":1}"#, true, false),
        (r#"{"Generation":1,"Queries":8}"#, true, false),
        (r#"{"Generation":1,"Queries":9}"#, false, false),
        (r#"{"Generation":1,"Queries":10}"#, false, true),
        (r#"{"Generation":2,"Queries":10}"#, false, false),
        ("", false, false),
    ] {
        let parsed = MemberMeta::parse(meta.as_bytes());
        assert_eq!(
            (parsed.is_outdated(), parsed.confirms_ports()),
            (is_outdated, confirms_ports),
            "{meta}"
        );
    }
}

#[test]
fn locality_needs_valid_names() {
    assert_eq!(complete("lab").locality().unwrap().zone, "eu-west-1a");
    assert_eq!(MemberMeta::new("lab").locality(), None);
    assert_eq!(MemberMeta::parse(br#"{"Zone":"<b>"}"#).locality(), None);
}

#[test]
fn overlong_cluster_name_is_rejected() {
    let encode = |length| MemberMeta::new(&"x".repeat(length)).encode();
    assert!(is_agent(&encode(450).unwrap()));
    assert!(encode(512).is_err());
}

#[test]
fn membership_is_replaced_at_the_same_length() {
    let mut meta = complete("lab").encode().unwrap();
    let length = meta.len();
    for cluster in ["a1", "ffffffffffffffff", ""].map(ClusterId::parse) {
        let written = ClusterAffiliation { cluster, seeds: 7 };
        meta = replace_affiliation(&meta, written);
        assert_eq!(
            (read_affiliation(&meta), meta.len()),
            (Some(written), length)
        );
    }
}
