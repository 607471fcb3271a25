//! Selects the part of the catalog that an explanation can mention, so that its cost follows its
//! subject and not the size of the cluster.

use std::{collections::BTreeSet, sync::Arc};

use api_types::selection::matches_id_prefix;
use catalog::{InstanceRecord, Snapshot};
use routes::{PortMap, Routes};

use super::parse_port;

/// All instances of the services that a subject concerns, and their service ports.
#[derive(Debug)]
pub(crate) struct Scope<'a> {
    pub(crate) records: Vec<&'a Arc<InstanceRecord>>,
    ports: BTreeSet<u16>,
}

impl<'a> Scope<'a> {
    pub(crate) fn of(subject: &str, catalog: &'a Snapshot, routes: &Routes) -> Self {
        let mut records = Vec::from_iter(catalog.instances_with_departed());
        let port = parse_port(subject);
        let is_concerned = |record: &InstanceRecord| {
            let project = record
                .name
                .strip_suffix(subject)
                .and_then(|rest| rest.strip_suffix('/'));
            record.name == subject
                || (project.is_some() && project == record.compose_project_name())
                || matches_id_prefix(subject, &record.id)
                || port.is_some_and(|port| {
                    record
                        .port_list()
                        .iter()
                        .any(|own| own.service_port == port)
                })
        };
        let concerned = records.iter().filter(|record| is_concerned(record));
        let services = BTreeSet::from_iter(concerned.map(|&record| &record.name));
        // Otherwise the explanation looks for what the user may have meant, anywhere.
        let is_found = match port {
            Some(port) => routes
                .by_port
                .get(&port)
                .is_some_and(|route| !route.has_no_endpoints()),
            None => services.len() == 1,
        };
        if is_found {
            records.retain(|record| services.contains(&record.name));
        }
        let claims = records.iter().flat_map(|record| record.port_list());
        let ports = claims.map(|claim| claim.service_port).chain(port).collect();
        Self { records, ports }
    }

    /// Returns the entries of `map` at the service ports in the scope.
    pub(crate) fn ports_of<T>(&self, map: &PortMap<T>) -> impl Iterator<Item = (u16, Arc<T>)> {
        (self.ports.iter()).filter_map(|port| Some((*port, map.get(port)?.clone())))
    }
}

#[cfg(test)]
mod tests {
    use catalog::{CatalogState, json};

    use super::*;

    #[test]
    fn scope_is_the_whole_catalog_unless_the_subject_is_found() {
        let mut state = CatalogState::new("a", "lab");
        for (id, name, port) in [
            ("aaaa1", "web", 81),
            ("aaaa2", "web", 81),
            ("bbbb1", "library/db", 82),
            ("cccc1", "nodb", 83),
        ] {
            let text = format!(
                r#"{{"ID":"{id}","Name":"{name}","Hostname":"a","Updated":"2026-01-01T00:00:00Z",
                "Ports":[{{"Type":"tcp","Port":8000,"ServicePort":{port},"IP":"10.0.0.1"}}]}}"#
            );
            let record = json::decode_record(text.as_bytes()).unwrap();
            state.add_copied_record(Arc::new(record), std::time::Instant::now());
        }
        let routes = Routes::from_snapshot(state.snapshot());
        for (subject, instances, ports) in [
            ("web", 2, &[81][..]),
            ("aaaa2", 2, &[81]),
            ("81", 2, &[81]),
            ("library/db", 1, &[82]),
            ("db", 4, &[81, 82, 83]),
            ("8000", 4, &[81, 82, 83]),
        ] {
            let scope = Scope::of(subject, state.snapshot(), &routes);
            let routed = Vec::from_iter(scope.ports_of(&routes.by_port).map(|(port, _)| port));
            assert_eq!(
                (scope.records.len(), &routed[..]),
                (instances, ports),
                "{subject}"
            );
        }
    }
}
