//! Response bodies of `/api/v2` for services and their instances. Pure functions of a snapshot and
//! its routes.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use catalog::{Homes, InstanceRecord, Snapshot};

use routes::Routes;
use serde::{Serialize, Serializer};

use crate::schema::{
    Instance, InstanceCounts, Instances, ServiceCondition, ServiceConditionInputs, ServiceSummary,
    ServiceTraffic, Services, encode, instances_by_service,
};

/// Number of instances and services in a snapshot.
#[derive(Debug, Default)]
pub(super) struct CatalogTotals {
    pub(super) instances: InstanceCounts,
    /// Number of services that have an instance that is not removed.
    pub(super) services: usize,
}

impl CatalogTotals {
    pub(super) fn from_snapshot(snapshot: &Snapshot) -> Self {
        let existing = snapshot
            .instances_with_departed()
            .filter(|record| !was_removed_by_host(snapshot, record));
        let names: BTreeSet<&str> = existing.map(|service| service.name.as_str()).collect();
        Self {
            instances: InstanceCounts::from_instances(snapshot, snapshot.instances_with_departed()),
            services: names.len(),
        }
    }
}

fn was_removed_by_host(snapshot: &Snapshot, record: &InstanceRecord) -> bool {
    record.is_tombstone() && !snapshot.is_tombstoned_by_host_death(record)
}

/// Marks the services of a traffic summary that are down. This includes services that still get
/// traffic after the catalog has forgotten them.
pub(super) fn mark_down_services(
    snapshot: &Snapshot,
    routes: &Routes,
    homes: &Homes,
    services: &mut [ServiceTraffic],
) {
    let mut by_name =
        HashMap::<_, Vec<_>>::from_iter(services.iter().map(|one| (one.name.clone(), Vec::new())));
    for record in snapshot.instances_with_departed() {
        if let Some(instances) = by_name.get_mut(&record.name) {
            instances.push(record);
        }
    }
    let context = ServiceConditionInputs::new(snapshot, routes, homes);
    for service in services {
        let instances = &by_name[&service.name];
        service.down = ServiceCondition::from_instances(instances, &context, service.failing)
            == ServiceCondition::Down;
    }
}

/// `/api/v2/services`: one summary per service.
pub(super) fn encode_summaries(snapshot: &Snapshot, routes: &Routes, homes: &Homes) -> String {
    let context = ServiceConditionInputs::new(snapshot, routes, homes);
    let services = instances_by_service(snapshot)
        .into_iter()
        .map(|(name, instances)| ServiceSummary::from_instances(name, &instances, &context));
    encode(&Services {
        version: snapshot.changes,
        services: services.collect(),
    })
}

/// A catalog record that is converted to an `Instance` during serialisation, so that a large
/// response needs no copy of the catalog.
struct LazilySerializedInstance<'a>(&'a Snapshot, &'a InstanceRecord);

impl Serialize for LazilySerializedInstance<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Instance::from_record(self.0, self.1).serialize(serializer)
    }
}

/// Encodes a list of instances. `name` is set if they are the instances of one service.
pub(super) fn encode_instances<'a>(
    snapshot: &Snapshot,
    name: Option<&str>,
    instances: impl Iterator<Item = &'a Arc<InstanceRecord>>,
) -> String {
    encode(&Instances {
        version: snapshot.changes,
        name: name.map(str::to_owned),
        instances: instances
            .map(|service| LazilySerializedInstance(snapshot, service))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use catalog::{
        CatalogState, DepartedHost, DepartureKind, HomeDecisionMetadata, HomeReason, Port,
        PortReachability, RecordAuthor, RecordExpiryPolicy, Status, json,
    };

    use super::*;

    const CONDITIONS: &str = include_str!("../../tests/vectors/conditions.txt");

    fn cases() -> impl Iterator<Item = [&'static str; 4]> {
        let lines = CONDITIONS.lines().filter(|line| !line.starts_with('#'));
        lines.map(|line| Vec::from_iter(line.split_whitespace()).try_into().unwrap())
    }

    /// A cluster with all cases, in which the host `b` is dead.
    fn cluster() -> Snapshot {
        let now = cluster_state::writer::now();
        let mut state = CatalogState::new("a", "lab");
        state.mark_member_up("a", RecordExpiryPolicy::Membership, now);
        let mut lost = Vec::new();
        for (number, [name, kind, instances, _]) in cases().enumerate() {
            for status in instances.split(',') {
                let host = if status == "Down" { "b" } else { "a" };
                let image = if kind == "unlabelled" { name } else { "x:1" };
                let text = format!(
                    r#"{{"ID":"{number}{status}","Name":"{name}","Image":"{image}","Hostname":"{host}","Updated":"{}",
                    "Ports":[{{"Type":"tcp","Port":80,"IP":"10.0.0.1"}}]}}"#,
                    now.wall
                );
                let mut record = json::decode_record(text.as_bytes()).unwrap();
                let port: &mut Port = &mut record.ports.as_mut().unwrap()[0];
                if kind == "labelled" {
                    port.service_port = 8000;
                } else if name.starts_with("shop/") {
                    port.reachability = PortReachability::Tunnel;
                    record.tags.set_compose_services("db,web,worker");
                }
                if ["restored", "stranded"].contains(&kind) {
                    record.tags.mark_as_storing_data();
                }
                if kind == "worker" {
                    record.tags.set_non_listening_ports(&[80]);
                }
                record.status = match status {
                    "Gone" => Status::Tombstone,
                    "Unhealthy" => Status::Unhealthy,
                    "Unknown" => Status::Unknown,
                    "Draining" => Status::Draining,
                    _ => Status::Alive,
                };
                match host {
                    "a" => drop(state.merge_record(record, RecordAuthor::Own, now).unwrap()),
                    _ => lost.push(record.into()),
                }
            }
        }
        lost.sort_by_key(|record: &Arc<InstanceRecord>| record.id.clone());
        let dead = DepartedHost {
            name: "b".to_owned(),
            address: ([10, 0, 0, 2], 7946).into(),
            kind: None,
            departure: DepartureKind::Dead,
            since: now.wall,
            last_heard: None,
            instances: lost,
        };
        state.merge_departed_host(dead, now);
        state.snapshot().clone()
    }

    fn homes() -> Homes {
        let occasion = HomeDecisionMetadata {
            by: "a",
            reason: HomeReason::Restore,
            now: cluster_state::writer::now().wall,
            members: 1,
        };
        let mut homes = Homes::default();
        for (service, host) in [("shop/restored", "a"), ("shop/stranded", "b")] {
            homes
                .record_decision(service, Some(host), occasion)
                .unwrap();
        }
        homes
    }

    fn services() -> Vec<ServiceSummary> {
        let document = encode_summaries(&cluster(), &Routes::default(), &homes());
        let Services { services, .. } = serde_json::from_str(&document).unwrap();
        services
    }

    #[test]
    fn summary_names_second_copies_and_an_empty_home() {
        let mut services = services();
        services.retain(|service| !service.second_copies.is_empty());
        let seen = services.iter().map(|service| {
            let (name, copies, home) = (&service.name, &service.second_copies, &service.empty_home);
            format!("{name} {copies:?} {home:?}")
        });
        assert_eq!(
            Vec::from_iter(seen),
            [
                r#"shop/restored {"b"} None"#,
                r#"shop/stranded {"a"} Some("b")"#
            ]
        );
    }

    #[test]
    fn conditions_are_those_of_the_table() {
        let services = services();
        for [name, _, _, condition] in cases() {
            let service = services.iter().find(|service| service.name == name);
            let seen = encode(&service.expect(name).condition);
            assert_eq!(seen.trim_matches('"'), condition, "{name}");
        }
    }

    #[test]
    fn each_fault_of_the_table_has_its_causes() {
        let mut lines = String::new();
        for service in services() {
            let is_faulty = matches!(
                service.condition,
                ServiceCondition::Down | ServiceCondition::Degraded
            );
            assert!(!is_faulty || !service.causes.is_empty(), "{service:?}");
            for cause in service.causes.iter().filter(|_| is_faulty) {
                lines += &format!("{} {}: {}\n", service.name, cause.code, cause.text);
            }
        }
        expect_test::expect![[r#"
            drained drained: 1 drained
            halved dead-host: host b is dead
            limping unhealthy: 1 unhealthy
            lost dead-host: host b is dead
            nginx unhealthy: 1 unhealthy
            queue dead-host: host b is dead
            shop/db stopped: it was stopped or removed, and still has callers
            shop/stranded dead-host: host b is dead
            shop/stranded second-copy: a second copy on a gets no callers
            sick unhealthy: 1 unhealthy
            unchecked unchecked: 1 not checked yet
        "#]]
        .assert_eq(&lines);
    }

    #[test]
    fn verdict_follows_the_routes() {
        let now = cluster_state::writer::now();
        let mut state = CatalogState::new("a", "lab");
        state.mark_member_up("a", RecordExpiryPolicy::Membership, now);
        let services = [
            ("hello", "http", &[9500][..]),
            ("loser", "http", &[9500]),
            ("partly", "http", &[9500, 9501]),
            ("odd", "udp", &[9502]),
            ("late", "http", &[9503]),
        ];
        for (second, (name, mode, ports)) in services.into_iter().enumerate() {
            let port = |port| {
                format!(r#"{{"Type":"tcp","Port":80,"ServicePort":{port},"IP":"10.0.0.1"}}"#)
            };
            let text = format!(
                r#"{{"ID":"{name}","Name":"{name}","Hostname":"a","Created":"2026-01-01T00:00:0{second}Z",
                "Updated":"{}","ProxyMode":"{mode}","Status":0,"Ports":[{}]}}"#,
                now.wall,
                Vec::from_iter(ports.iter().map(port)).join(",")
            );
            let mut record = json::decode_record(text.as_bytes()).unwrap();
            if name == "late" {
                record.status = Status::Unhealthy;
                record.tags.mark_as_late();
            }
            state.merge_record(record, RecordAuthor::Own, now).unwrap();
        }
        let routes = Routes::from_snapshot(state.snapshot());
        let document = encode_summaries(state.snapshot(), &routes, &Homes::default());
        let Services { services, .. } = serde_json::from_str(&document).unwrap();
        let lines = services.iter().map(|service| {
            let causes = Vec::from_iter(service.causes.iter().map(|cause| &*cause.text));
            format!("{} {:?} {causes:?}\n", service.name, service.condition)
        });
        expect_test::expect![[r#"
            hello Up []
            late Degraded ["1 unhealthy"]
            loser Down ["not routed, because port 9500 belongs to hello"]
            odd Down ["not routed, because its ProxyMode \"udp\" is not one of http, tcp, ws"]
            partly Degraded ["not routed, because port 9500 belongs to hello"]
        "#]]
        .assert_eq(&String::from_iter(lines));
    }

    #[test]
    fn stopped_service_is_down_while_its_calls_fail() {
        for (name, failing, down) in [
            ("stopped", true, true),
            ("forgotten", true, true),
            ("stopped", false, false),
            ("sick", false, true),
            ("plain", true, false),
        ] {
            let mut services = [ServiceTraffic {
                name: name.to_owned(),
                failing,
                ..ServiceTraffic::default()
            }];
            mark_down_services(&cluster(), &Routes::default(), &homes(), &mut services);
            assert_eq!(services[0].down, down, "{name}");
        }
    }
}
