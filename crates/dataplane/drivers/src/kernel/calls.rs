//! Calls that the BPF programs have counted, by cgroup and service port.
//!
//! The counters only grow. To keep deleted cgroups from filling the map, an entry is removed if it
//! has no open connections and has not changed since the last read. A call that arrives in the
//! microsecond between that check and the removal is lost. The BPF programs cannot see failed
//! calls, or the end of a UDP flow.

use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, Mutex},
};

use aya::maps::MapError;
use catalog::Protocol;
use futures_util::future::BoxFuture;
use routes::{PortKey, Routes};

use super::tables::{
    BpfMap, CALL_COUNTS_MAP_NAME, ENDPOINTS_MAP, EndpointKey, OVERFLOW_CALLS_MAP_NAME,
    decode_endpoint, decode_service_key, open,
};
use proxy::{
    calls::{
        CallCounterReadContext, CallCountsFromClient, CallCountsSample, CallSource, CounterDeltas,
        InstanceCallCounts, InstanceIdentifier, UndetectableErrorKinds,
    },
    plane::PlaneCounters,
};
use sys::lock;

/// `struct call_key` in `program.c`: the client's cgroup ID, and a padded `struct service_key`.
type CallMapKey = [u64; 2];
/// `struct call_counts` in `program.c`: the numbers of all calls and of closed ones.
type CallMapValue = [u64; 2];

/// Reads the call counts that the attached BPF programs keep in their maps.
#[derive(Debug)]
pub(super) struct CallCounters(Arc<Mutex<CallMapReader>>);

#[derive(Debug)]
struct CallMapReader {
    maps: [Box<dyn BpfMap<CallMapKey, CallMapValue>>; 2],
    /// BPF map with the number of calls to each endpoint.
    endpoints: Box<dyn BpfMap<EndpointKey, u64>>,
    endpoint_totals: CounterDeltas<EndpointKey>,
    /// Each map entry's total at the last reading.
    totals: HashMap<CallMapKey, u64>,
    /// The routes at the last reading. If a port has lost its route since, they still tell which
    /// service its last calls went to.
    routes: Routes,
}

impl CallCounters {
    /// Opens the counter maps that are pinned in `directory`. The counts already in them may be
    /// arbitrarily old, so they are never reported. The next reading reports only the increase
    /// since now.
    pub(super) fn open(directory: &Path) -> Result<Self, MapError> {
        let mut reader = CallMapReader {
            maps: [
                Box::new(open(directory.join(CALL_COUNTS_MAP_NAME))?),
                Box::new(open(directory.join(OVERFLOW_CALLS_MAP_NAME))?),
            ],
            endpoints: Box::new(open(directory.join(ENDPOINTS_MAP))?),
            endpoint_totals: CounterDeltas::default(),
            totals: HashMap::new(),
            routes: Routes::default(),
        };
        reader.read(Routes::default())?;
        Ok(Self(Arc::new(Mutex::new(reader))))
    }
}

impl PlaneCounters for CallCounters {
    /// Reads the maps on a blocking thread, as each entry takes two system calls.
    fn take_call_counts<'a>(
        &'a self,
        reading: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
        let (reader, routes) = (self.0.clone(), reading.routes.clone());
        Box::pin(async {
            let read = sys::task::spawn_blocking(move || lock(&reader).read(routes)).await;
            let read = read.map_err(|error| error.to_string())?;
            read.map_err(|error| format!("cannot read the kernel's counters: {error}"))
        })
    }
}

impl CallMapReader {
    fn read(&mut self, routes: Routes) -> Result<CallCountsSample, MapError> {
        let instances = self.read_instance_counts(&routes)?;
        let keys = [self.maps[0].keys()?, self.maps[1].keys()?];
        let earlier_totals = std::mem::take(&mut self.totals);
        let earlier_routes = std::mem::replace(&mut self.routes, routes);
        let mut calls = Vec::new();
        for (map, keys) in self.maps.iter_mut().zip(keys) {
            for key in keys {
                let Ok([total, closed]) = map.get(&key) else {
                    continue;
                };
                let (source, (protocol, port)) = decode_key(key);
                let increase = total.saturating_sub(earlier_totals.get(&key).copied().unwrap_or(0));
                let open = match protocol {
                    Protocol::Tcp => total.saturating_sub(closed),
                    Protocol::Udp => 0,
                };
                // Keep entries that are new in this reading: a BPF program may be about to
                // increment one that it has just added.
                let is_idle = increase == 0 && open == 0 && earlier_totals.contains_key(&key);
                if is_idle && map.remove(&key).is_ok() {
                    continue;
                }
                self.totals.insert(key, total);
                let mut both = [&self.routes, &earlier_routes].into_iter();
                let route = both.find_map(|routes| routes.for_protocol(protocol).get(&port));
                calls.extend(route.filter(|_| increase > 0 || open > 0).map(|route| {
                    CallCountsFromClient {
                        service: route.service.clone(),
                        source,
                        total: increase,
                        open,
                        unseen: UndetectableErrorKinds::ANY_ERROR_IN_KERNEL_PLANE,
                        ..CallCountsFromClient::default()
                    }
                }));
            }
        }
        Ok(CallCountsSample { calls, instances })
    }

    fn read_instance_counts(
        &mut self,
        routes: &Routes,
    ) -> Result<Vec<InstanceCallCounts>, MapError> {
        let keys = self.endpoints.keys()?.into_iter();
        let totals = keys.filter_map(|key| Some((key, self.endpoints.get(&key).ok()?)));
        let increases = self
            .endpoint_totals
            .update_and_diff(totals.collect())
            .into_iter();
        let instances = increases.filter_map(|(key, total)| {
            let (port, address) = decode_endpoint(&key);
            Some(InstanceCallCounts {
                name: InstanceIdentifier::at_address_if_unambiguous(
                    [&self.routes, routes],
                    port,
                    address,
                )?,
                total,
                is_unobserved: true,
                ..InstanceCallCounts::default()
            })
        });
        Ok(instances.collect())
    }
}

fn decode_key([control_group, service]: CallMapKey) -> (CallSource, PortKey) {
    let source = match control_group {
        0 => CallSource::Unknown,
        id => CallSource::ControlGroup(id),
    };
    let [service @ .., _, _, _, _] = service.to_ne_bytes();
    (source, decode_service_key(service))
}

#[cfg(test)]
mod tests {

    use super::{super::tables::tests::BoundedMap, *};

    /// Keys for TCP and UDP port 80.
    const TCP: u64 = u64::from_ne_bytes([80, 0, 6, 0, 0, 0, 0, 0]);
    const UDP: u64 = u64::from_ne_bytes([80, 0, 17, 0, 0, 0, 0, 0]);

    fn reader() -> CallMapReader {
        let map = || Box::new(BoundedMap(Default::default(), 8));
        CallMapReader {
            maps: [map(), map()],
            endpoints: Box::new(BoundedMap(Default::default(), 8)),
            endpoint_totals: CounterDeltas::default(),
            totals: HashMap::new(),
            routes: Routes::default(),
        }
    }

    /// Source, total and open connections of the calls to `db`, at TCP port 80.
    fn read(reader: &mut CallMapReader, has_route: bool) -> Vec<(CallSource, u64, u64)> {
        let db = [(80, "db", catalog::ProxyMode::Tcp)];
        let routes = proxy::test_data::routes(if has_route { &db } else { &[] });
        let calls = reader.read(routes).unwrap().calls.into_iter();
        Vec::from_iter(calls.map(|calls| (calls.source, calls.total, calls.open)))
    }

    #[test]
    fn idle_entries_are_removed_and_restart_from_zero() {
        let mut reader = reader();
        let [job, pool] = [7, 8].map(CallSource::ControlGroup);
        for (key, counts) in [([7, TCP], [3, 3]), ([8, TCP], [5, 1]), ([9, UDP], [2, 0])] {
            reader.maps[0].insert(key, counts, 0).unwrap();
        }
        reader.maps[1].insert([0, TCP], [1, 1], 0).unwrap();
        let first = [(job, 3, 0), (pool, 5, 4), (CallSource::Unknown, 1, 0)];
        assert_eq!(read(&mut reader, true), first);
        assert_eq!(read(&mut reader, true), [(pool, 0, 4)]);
        assert_eq!(reader.maps[0].keys().unwrap(), [[8, TCP]]);
        assert!(reader.maps[1].keys().unwrap().is_empty());
        reader.maps[0].insert([7, TCP], [3, 3], 0).unwrap();
        assert_eq!(read(&mut reader, true), [(job, 3, 0), (pool, 0, 4)]);
    }

    #[test]
    fn last_calls_to_a_removed_route_have_its_service() {
        let mut reader = reader();
        assert_eq!(read(&mut reader, true), []);
        reader.maps[0].insert([7, TCP], [2, 2], 0).unwrap();
        assert_eq!(
            read(&mut reader, false),
            [(CallSource::ControlGroup(7), 2, 0)]
        );
    }
}
