use super::*;

const DB: &str = "shop/db";

fn occasion(reason: HomeReason, members: usize) -> HomeDecisionMetadata<'static> {
    HomeDecisionMetadata {
        by: "a",
        reason,
        now: Timestamp::EPOCH,
        members,
    }
}

/// Returns the table after an operator has named these hosts, one after the other.
fn after(homes: &Homes, hosts: &[&str], members: usize) -> Homes {
    let mut homes = homes.clone();
    for host in hosts {
        let occasion = occasion(HomeReason::Command, members);
        homes.record_decision(DB, Some(host), occasion).unwrap();
    }
    homes
}

fn first_start(host: &str, members: usize) -> Homes {
    let mut homes = Homes::default();
    let occasion = occasion(HomeReason::FirstStart, members);
    homes.record_decision(DB, Some(host), occasion).unwrap();
    homes
}

/// Merges in both directions.
fn merged(one: &Homes, other: &Homes) -> Homes {
    let (mut left, mut right) = (one.clone(), other.clone());
    left.merge(other);
    right.merge(one);
    assert_eq!(left, right);
    left
}

fn home_and_rivals(homes: &Homes) -> (&str, Vec<&str>) {
    (
        homes.host_of(DB).unwrap(),
        homes.get(DB).unwrap().conflicting_hosts(),
    )
}

#[test]
fn returning_host_learns_of_the_later_decision_without_a_conflict() {
    let old = first_start("z", 3);
    let many = ["a", "b"].repeat(DECISIONS_PER_SERVICE_MAX);
    for moves in [&["b"][..], &many] {
        let homes = merged(&old, &after(&old, moves, 2));
        assert_eq!(home_and_rivals(&homes), ("b", vec![]));
    }
}

#[test]
fn decisions_in_a_partition_are_rivals_until_the_next_one() {
    let start = first_start("a", 3);
    let (large, small) = (after(&start, &["b"], 2), after(&start, &["c"], 1));
    let homes = merged(&large, &small);
    assert_eq!(home_and_rivals(&homes), ("b", vec!["c"]));
    let longer = merged(&large, &after(&small, &["d"], 1));
    assert_eq!(home_and_rivals(&longer), ("d", vec!["b"]));
    for named in ["b", "c"] {
        let settled = merged(&after(&homes, &[named], 3), &small);
        assert_eq!(home_and_rivals(&settled), (named, vec![]));
    }
}

#[test]
fn operator_overrules_an_unknown_first_start() {
    let restored = after(&Homes::default(), &["a"], 1);
    let homes = merged(&restored, &first_start("z", 5));
    assert_eq!(home_and_rivals(&homes), ("a", vec!["z"]));
}

#[test]
fn same_choice_on_several_hosts_is_one_decision() {
    let homes = merged(&first_start("a", 1), &first_start("a", 2));
    assert_eq!(homes, first_start("a", 2));
    assert_eq!(after(&homes, &["a"], 3), homes);
}

#[test]
fn host_of_another_cluster_does_not_bring_its_namesake() {
    let cluster = first_start("a", 3);
    let mut stranger = after(&first_start("x", 1), &["y", "x"], 1);
    stranger.merge_on_cluster_join(&cluster);
    assert_eq!(stranger, cluster);
    let mut relative = after(&cluster, &["b"], 1);
    relative.merge_on_cluster_join(&cluster);
    assert_eq!(relative.host_of(DB), Some("b"));
}

#[test]
fn full_table_refuses_a_service_until_a_home_is_forgotten() {
    let occasion = occasion(HomeReason::Command, 1);
    let mut homes = Homes::default();
    for number in 0..SERVICES_WITH_HOME_MAX {
        let service = format!("p{number}/db");
        homes
            .record_decision(&service, Some("a"), occasion)
            .unwrap();
    }
    assert_eq!(
        homes.record_decision(DB, Some("a"), occasion),
        Err(HomeError::Full)
    );
    homes.record_decision("p7/db", None, occasion).unwrap();
    homes.record_decision(DB, Some("a"), occasion).unwrap();
    assert_eq!(homes.iter().count(), SERVICES_WITH_HOME_MAX);
}

#[test]
fn table_of_a_peer_is_ordered_and_cleaned() {
    let decision = |generation: u64, host: &str| {
        serde_json::json!({
            "generation": generation, "host": host, "reason": "of-a-later-version",
            "since": "2026-01-01T00:00:00Z", "members": 1, "colour": "red",
        })
    };
    let table = serde_json::json!({
        DB: [decision(1, "a"), decision(2, "b"), decision(3, "line\nbreak")],
        "shop/empty": [],
    });
    let homes: Homes = serde_json::from_value(table).unwrap();
    assert_eq!(Vec::from_iter(homes.service_host_pairs()), [(DB, "b")]);
}

#[test]
fn origin_survives_an_agent_that_drops_it() {
    let mut homes = Homes::default();
    homes
        .record_decision("shop/db", Some("b"), occasion(HomeReason::Move, 2))
        .unwrap();
    let text = serde_json::to_string(&homes)
        .unwrap()
        .replace(r#","by":"a""#, "");
    assert_eq!(homes.digest(), xxh3_64(text.as_bytes()));
    let mut without: Homes = serde_json::from_str(&text).unwrap();
    assert_ne!(without, homes);
    homes.merge(&without);
    without.merge(&homes);
    assert_eq!(without.get("shop/db").unwrap().decision().by, "a");
}
