//! Detects data moves made by an agent that does not support homes, as during a downgrade to 0.4.0.
//! Pure.
//!
//! Such an agent does not update the homes table (which host holds each service's data), so callers
//! would be routed back to the old data. The service records reveal the move: the recorded home
//! stopped the service, and exactly one other host created it afterwards.

use std::time::Duration;

use catalog::{Home, InstanceRecord};

/// The Docker daemon reports a container's creation time in whole seconds.
pub(super) const CREATED_TIME_RESOLUTION: Duration = Duration::from_secs(1);

/// Returns the instance to which a service seems to have moved from its recorded `home`. `records`
/// are all records of the service.
///
/// There is such an instance only if the service now runs on exactly one other host, and was
/// created there after it was last used on the home.
pub(super) fn find_replacement<'a>(
    home: &Home,
    records: &[&'a InstanceRecord],
) -> Option<&'a InstanceRecord> {
    let host = home.host()?;
    let mut running = records
        .iter()
        .copied()
        .filter(|record| !record.is_tombstone());
    let first = running
        .next()
        .filter(|first| first.hostname != host && first.tags.is_routed_only_at_home())?;
    let is_alone = running.all(|other| other.hostname == first.hostname);
    let ends = records
        .iter()
        .filter(|record| record.hostname == host)
        .map(|record| record.updated);
    let last_use = ends.fold(home.decision().since, Ord::max);
    (is_alone && first.created.plus(CREATED_TIME_RESOLUTION) > last_use).then_some(first)
}

#[cfg(test)]
mod tests {
    use catalog::{HomeDecisionMetadata, HomeReason, Homes, Status, Tags, Timestamp};

    use super::*;

    fn at(minute: u64) -> Timestamp {
        Timestamp::EPOCH.plus(Duration::from_secs(60 * minute))
    }

    fn record(host: &str, status: Status, minute: u64) -> InstanceRecord {
        let mut traits = Tags::default();
        traits.mark_as_storing_data();
        InstanceRecord {
            id: host.into(),
            name: "shop/db".into(),
            image: String::new(),
            created: at(minute),
            hostname: host.into(),
            ports: None,
            updated: at(minute),
            proxy_mode: String::new(),
            status,
            weight: None,
            locality: None,
            tags: traits,
        }
    }

    #[test]
    fn only_a_sole_instance_from_after_the_last_use_of_the_home_succeeds_it() {
        let mut homes = Homes::default();
        let occasion = HomeDecisionMetadata {
            by: "old",
            reason: HomeReason::FirstStart,
            now: at(5),
            members: 2,
        };
        homes
            .record_decision("shop/db", Some("old"), occasion)
            .unwrap();
        let new = record("new", Status::Alive, 7);
        for (records, is_moved) in [
            (&[&new][..], true),
            (&[&new, &record("old", Status::Tombstone, 6)], true),
            (&[&new, &record("old", Status::Tombstone, 8)], false),
            (&[&new, &record("old", Status::Unhealthy, 6)], false),
            (&[&new, &record("third", Status::Alive, 7)], false),
            (&[&record("former", Status::Alive, 1)], false),
        ] {
            assert_eq!(
                find_replacement(homes.get("shop/db").unwrap(), records).is_some(),
                is_moved,
                "{records:?}"
            );
        }
    }
}
