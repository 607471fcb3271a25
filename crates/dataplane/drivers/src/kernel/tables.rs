//! The maps of the BPF programs. Their layout must match `program.c`.
//!
//! A service refers to its round-robin slots (the map `turns`) by a generation number. An update
//! first writes the slots of a new generation, and then the number, so that every connection sees
//! either the old state or the new one. The old slots are removed a second later, when no BPF
//! program reads them any more.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use aya::{
    Pod,
    maps::{HashMap, Map, MapData, MapError},
};
use catalog::Protocol;

use proxy::bpf::ip_to_ipv6_bytes;
use routes::PortKey;

/// Names of the maps in `program.c`.
const SERVICES_MAP: &str = "services";
const ROUND_ROBIN_SLOTS_MAP: &str = "turns";
pub(super) const ENDPOINTS_MAP: &str = "endpoints";
pub(super) const SOCKETS_MAP_NAME: &str = "sockets";
pub(super) const CALL_COUNTS_MAP_NAME: &str = "calls";
pub(super) const OVERFLOW_CALLS_MAP_NAME: &str = "overflow_calls";
const SOCKET_CALL_KEY_MAP_NAME: &str = "open_calls";

/// Capacities of the BPF maps, in entries. The kernel allocates 16 bytes per entry up front, and
/// the rest of an entry when it is used.
pub const SERVICES_MAP_CAPACITY: u32 = 16_384;
const ROUND_ROBIN_SLOTS_MAP_CAPACITY: u32 = 131_072;
pub const ENDPOINTS_MAP_CAPACITY: u32 = 65_536;
const CALLS_MAP_CAPACITY: u32 = 8192;
/// Each map's name and capacity. Socket storage maps have no capacity, as they grow with the
/// sockets.
pub(super) const MAP_CAPACITIES: [(&str, Option<u32>); 7] = [
    (SERVICES_MAP, Some(SERVICES_MAP_CAPACITY)),
    (ROUND_ROBIN_SLOTS_MAP, Some(ROUND_ROBIN_SLOTS_MAP_CAPACITY)),
    (ENDPOINTS_MAP, Some(ENDPOINTS_MAP_CAPACITY)),
    (SOCKETS_MAP_NAME, None),
    (CALL_COUNTS_MAP_NAME, Some(CALLS_MAP_CAPACITY)),
    (OVERFLOW_CALLS_MAP_NAME, Some(SERVICES_MAP_CAPACITY)),
    (SOCKET_CALL_KEY_MAP_NAME, None),
];

/// How long a service's old round-robin slots stay in the BPF map after an update has replaced
/// them.
const OLD_SLOTS_TTL: Duration = Duration::from_secs(1);
/// Map update flags: insert or overwrite, and insert only.
const BPF_ANY: u64 = 0;
const BPF_NOEXIST: u64 = 1;

/// `struct service_key` in `program.c`.
type EncodedServiceMapKey = [u8; 4];
/// `struct service` in `program.c`.
type EncodedServiceMapValue = [u8; 24];
/// Offset of `is_host_only` in `struct service`.
const IS_HOST_ONLY_OFFSET: usize = 16;
/// `struct turn` in `program.c`: the key of one round-robin slot.
type RoundRobinSlotKey = [u8; 16];
/// `struct endpoint` in `program.c`.
pub(super) type EndpointKey = [u8; 24];

/// A BPF hash map. It is a trait so that tests can substitute an in-memory map.
pub(super) trait BpfMap<K, V>: std::fmt::Debug + Send + Sync {
    fn keys(&self) -> Result<Vec<K>, MapError>;
    fn get(&self, key: &K) -> Result<V, MapError>;
    /// Inserts or updates an entry. Fails if the map is full.
    fn insert(&mut self, key: K, value: V, flags: u64) -> Result<(), MapError>;
    fn remove(&mut self, key: &K) -> Result<(), MapError>;
}

impl<K, V> BpfMap<K, V> for HashMap<MapData, K, V>
where
    K: Pod + std::fmt::Debug + Send + Sync,
    V: Pod + std::fmt::Debug + Send + Sync,
{
    fn keys(&self) -> Result<Vec<K>, MapError> {
        self.keys().collect()
    }

    fn get(&self, key: &K) -> Result<V, MapError> {
        self.get(key, 0)
    }

    fn insert(&mut self, key: K, value: V, flags: u64) -> Result<(), MapError> {
        self.insert(&key, &value, flags)
    }

    fn remove(&mut self, key: &K) -> Result<(), MapError> {
        self.remove(key)
    }
}

pub(super) fn open<K: Pod, V: Pod>(path: PathBuf) -> Result<HashMap<MapData, K, V>, MapError> {
    Map::from_map_data(MapData::from_pin(path)?)?.try_into()
}

/// The maps of the attached BPF programs, with an in-memory copy of the services written to them.
#[derive(Debug)]
pub(super) struct BpfMaps {
    services: Box<dyn BpfMap<EncodedServiceMapKey, EncodedServiceMapValue>>,
    slots: Box<dyn BpfMap<RoundRobinSlotKey, EndpointKey>>,
    endpoints: Box<dyn BpfMap<EndpointKey, u64>>,
    written: BTreeMap<PortKey, WrittenServiceMapEntry>,
    /// The highest generation number given to a service's round-robin slots so far.
    generation: u64,
    /// Replaced sets of round-robin slots that await removal. Each entry holds the time of
    /// replacement, the generation number that identifies the set, and its number of slots.
    retired: VecDeque<(Instant, u64, usize)>,
}

#[derive(Debug)]
struct WrittenServiceMapEntry {
    generation: u64,
    order: Vec<SocketAddr>,
    is_host_only: bool,
}

impl BpfMaps {
    /// Opens the maps that are pinned in `directory`, with the content that an earlier agent has
    /// left.
    pub(super) fn open(directory: &Path) -> Result<Self, MapError> {
        let mut tables = Self {
            services: Box::new(open(directory.join(SERVICES_MAP))?),
            slots: Box::new(open(directory.join(ROUND_ROBIN_SLOTS_MAP))?),
            endpoints: Box::new(open(directory.join(ENDPOINTS_MAP))?),
            written: BTreeMap::new(),
            generation: 0,
            retired: VecDeque::new(),
        };
        tables.load_existing_entries()?;
        Ok(tables)
    }

    fn load_existing_entries(&mut self) -> Result<(), MapError> {
        let mut current = BTreeSet::new();
        for key in self.services.keys()? {
            let (generation, count, is_host_only) = decode_service(&self.services.get(&key)?);
            let slot_endpoints = (0..count).map_while(|number| {
                let endpoint = self
                    .slots
                    .get(&round_robin_slot_key(generation, number))
                    .ok()?;
                Some(decode_endpoint(&endpoint).1)
            });
            let order = slot_endpoints.collect();
            let service = WrittenServiceMapEntry {
                generation,
                order,
                is_host_only,
            };
            self.written.insert(decode_service_key(key), service);
            self.generation = self.generation.max(generation);
            current.insert(generation);
        }
        let keys = self.slots.keys()?;
        let is_orphan = |key: &&RoundRobinSlotKey| !current.contains(&slot_generation(key));
        for key in keys.iter().filter(is_orphan) {
            self.slots.remove(key)?;
        }
        Ok(())
    }

    /// Returns the endpoints that currently receive new connections, each with its service's
    /// protocol and port.
    pub(super) fn active_endpoints(&self) -> impl Iterator<Item = (PortKey, SocketAddr)> {
        self.written.iter().flat_map(|(port, service)| {
            let distinct: BTreeSet<&SocketAddr> = service.order.iter().collect();
            distinct.into_iter().map(|address| (*port, *address))
        })
    }

    /// Returns the number of services in the BPF maps.
    pub(super) fn service_count(&self) -> usize {
        self.written.len()
    }

    /// Sets a service's endpoints in round-robin order; an empty `order` removes the service.
    /// Returns whether anything changed.
    ///
    /// # Errors
    /// If the kernel rejects the update, for example because a map is full. The service is then
    /// absent from the maps.
    pub(super) fn set_service(
        &mut self,
        port: PortKey,
        order: &[SocketAddr],
        is_host_only: bool,
    ) -> Result<bool, MapError> {
        let written = self.written.get(&port);
        let is_same = |written: &WrittenServiceMapEntry| {
            written.order == order && written.is_host_only == is_host_only
        };
        if written.map_or(order.is_empty(), is_same) {
            return Ok(false);
        }
        if order.is_empty() {
            return self.remove(port).map(|()| true);
        }
        self.generation += 1;
        let generation = self.generation;
        if let Err(error) = self.write_service_generation(port, generation, order, is_host_only) {
            // The update failed. Remove the service from the maps altogether, as the endpoints that
            // it still has there are out of date.
            self.remove(port)?;
            // No BPF program has seen the new slots, so they can be removed at once.
            self.remove_round_robin_slots(generation, order.len())?;
            self.remove_endpoints(port, order)?;
            return Err(error);
        }
        let order = order.to_vec();
        let service = WrittenServiceMapEntry {
            generation,
            order,
            is_host_only,
        };
        if let Some(before) = self.written.insert(port, service) {
            self.clean_up_replaced(port, before)?;
        }
        Ok(true)
    }

    /// Writes a service's round-robin slots under a new generation number, and switches the service
    /// to them. After an error, the previous slots are still in use.
    fn write_service_generation(
        &mut self,
        port: PortKey,
        generation: u64,
        order: &[SocketAddr],
        is_host_only: bool,
    ) -> Result<(), MapError> {
        let written = self.written.get(&port);
        let written = written.map_or(&[][..], |service| &service.order);
        for address in order.iter().filter(|address| !written.contains(address)) {
            // `BPF_NOEXIST` keeps the connection count of an endpoint that is already in the map.
            let endpoint = endpoint_key(port, *address);
            match self.endpoints.insert(endpoint, 0, BPF_NOEXIST) {
                Err(error) if is_already_exists_error(&error) => {}
                outcome => outcome?,
            }
        }
        for (number, address) in order.iter().enumerate() {
            let endpoint = endpoint_key(port, *address);
            self.slots
                .insert(round_robin_slot_key(generation, number), endpoint, BPF_ANY)?;
        }
        let service = encode_service(generation, order.len(), is_host_only);
        self.services.insert(service_key(port), service, BPF_ANY)
    }

    /// Removes a service, if it is there.
    fn remove(&mut self, port: PortKey) -> Result<(), MapError> {
        if self.written.contains_key(&port) {
            ignore_missing_entry(self.services.remove(&service_key(port)))?;
        }
        match self.written.remove(&port) {
            Some(before) => self.clean_up_replaced(port, before),
            None => Ok(()),
        }
    }

    /// Cleans up after a service's entry has been replaced: removes the endpoints that the service
    /// no longer has. The old round-robin slots are only queued for removal, as BPF programs may
    /// still read them.
    fn clean_up_replaced(
        &mut self,
        port: PortKey,
        before: WrittenServiceMapEntry,
    ) -> Result<(), MapError> {
        self.retired
            .push_back((Instant::now(), before.generation, before.order.len()));
        let current = self.written.get(&port);
        let current = current.map_or(&[][..], |service| &service.order);
        let mut left = BTreeSet::from_iter(before.order);
        left.retain(|address| !current.contains(address));
        self.remove_endpoints(port, &left)
    }

    fn remove_endpoints<'a>(
        &mut self,
        port: PortKey,
        addresses: impl IntoIterator<Item = &'a SocketAddr>,
    ) -> Result<(), MapError> {
        for address in addresses {
            ignore_missing_entry(self.endpoints.remove(&endpoint_key(port, *address)))?;
        }
        Ok(())
    }

    fn remove_round_robin_slots(&mut self, generation: u64, count: usize) -> Result<(), MapError> {
        for number in 0..count {
            ignore_missing_entry(self.slots.remove(&round_robin_slot_key(generation, number)))?;
        }
        Ok(())
    }

    /// Removes the round-robin slots that an update replaced at least [`OLD_SLOTS_TTL`]
    /// ago.
    pub(super) fn remove_expired_slots(&mut self, now: Instant) -> Result<(), MapError> {
        while let Some(&(since, generation, count)) = self.retired.front()
            && now.saturating_duration_since(since) >= OLD_SLOTS_TTL
        {
            self.retired.pop_front();
            self.remove_round_robin_slots(generation, count)?;
        }
        Ok(())
    }

    /// Number of connections to an endpoint.
    pub(super) fn connection_count(&self, port: PortKey, address: SocketAddr) -> u64 {
        let count = self.endpoints.get(&endpoint_key(port, address));
        count.unwrap_or_default()
    }
}

/// Treats the removal of a missing entry as success, since another process may have removed it.
fn ignore_missing_entry(outcome: Result<(), MapError>) -> Result<(), MapError> {
    match outcome {
        Err(MapError::KeyNotFound) => Ok(()),
        Err(error) if syscall_error_kind(&error) == Some(io::ErrorKind::NotFound) => Ok(()),
        outcome => outcome,
    }
}

fn is_already_exists_error(error: &MapError) -> bool {
    syscall_error_kind(error) == Some(io::ErrorKind::AlreadyExists)
}

fn syscall_error_kind(error: &MapError) -> Option<io::ErrorKind> {
    match error {
        MapError::SyscallError(error) => Some(error.io_error.kind()),
        _ => None,
    }
}

fn service_key((protocol, port): PortKey) -> EncodedServiceMapKey {
    let protocol: u16 = match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    };
    let [port, protocol] = [port, protocol].map(u16::to_ne_bytes);
    [port[0], port[1], protocol[0], protocol[1]]
}

pub(super) fn decode_service_key(key: EncodedServiceMapKey) -> PortKey {
    let protocol = match u16::from_ne_bytes([key[2], key[3]]) {
        17 => Protocol::Udp,
        _ => Protocol::Tcp,
    };
    (protocol, u16::from_ne_bytes([key[0], key[1]]))
}

fn encode_service(
    generation: u64,
    slot_count: usize,
    is_host_only: bool,
) -> EncodedServiceMapValue {
    let slot_count = u32::try_from(slot_count).unwrap_or(u32::MAX);
    // Start the round robin at a different slot after each update. Otherwise a service that changes
    // often would send most connections to its first endpoint.
    let next = generation as u32 % slot_count.max(1);
    let mut value = [0; 24];
    value[..8].copy_from_slice(&generation.to_ne_bytes());
    value[8..12].copy_from_slice(&slot_count.to_ne_bytes());
    value[12..16].copy_from_slice(&next.to_ne_bytes());
    value[IS_HOST_ONLY_OFFSET] = is_host_only.into();
    value
}

/// Inverse of [`encode_service`].
fn decode_service(value: &EncodedServiceMapValue) -> (u64, usize, bool) {
    let (mut generation, mut slot_count) = ([0; 8], [0; 4]);
    generation.copy_from_slice(&value[..8]);
    slot_count.copy_from_slice(&value[8..12]);
    let slot_count = usize::try_from(u32::from_ne_bytes(slot_count)).unwrap_or_default();
    (
        u64::from_ne_bytes(generation),
        slot_count,
        value[IS_HOST_ONLY_OFFSET] != 0,
    )
}

fn round_robin_slot_key(generation: u64, number: usize) -> RoundRobinSlotKey {
    let number = u32::try_from(number).unwrap_or(u32::MAX);
    let mut key = [0; 16];
    key[..8].copy_from_slice(&generation.to_ne_bytes());
    key[8..12].copy_from_slice(&number.to_ne_bytes());
    key
}

fn slot_generation(key: &RoundRobinSlotKey) -> u64 {
    key.first_chunk().copied().map_or(0, u64::from_ne_bytes)
}

fn endpoint_key(port: PortKey, address: SocketAddr) -> EndpointKey {
    let mut key = [0; 24];
    key[..4].copy_from_slice(&service_key(port));
    key[4..20].copy_from_slice(&ip_to_ipv6_bytes(address.ip()));
    key[20..22].copy_from_slice(&address.port().to_be_bytes());
    key
}

/// Decodes a key of the endpoints map into the service's protocol and port, and the endpoint's
/// address.
pub(super) fn decode_endpoint(key: &EndpointKey) -> (PortKey, SocketAddr) {
    let (mut service, mut ip) = ([0; 4], [0; 16]);
    service.copy_from_slice(&key[..4]);
    ip.copy_from_slice(&key[4..20]);
    let port = u16::from_be_bytes([key[20], key[21]]);
    let address = SocketAddr::new(IpAddr::from(ip).to_canonical(), port);
    (decode_service_key(service), address)
}

#[cfg(test)]
pub(super) mod tests {
    use aya::sys::SyscallError;

    use super::*;

    /// A table of a limited size.
    #[derive(Debug)]
    pub(in super::super) struct BoundedMap<K, V>(
        pub(in super::super) BTreeMap<K, V>,
        pub(in super::super) usize,
    );

    impl<K, V> BpfMap<K, V> for BoundedMap<K, V>
    where
        K: Ord + Copy + std::fmt::Debug + Send + Sync,
        V: Copy + std::fmt::Debug + Send + Sync,
    {
        fn keys(&self) -> Result<Vec<K>, MapError> {
            Ok(self.0.keys().copied().collect())
        }

        fn get(&self, key: &K) -> Result<V, MapError> {
            self.0.get(key).copied().ok_or(MapError::KeyNotFound)
        }

        fn insert(&mut self, key: K, value: V, _: u64) -> Result<(), MapError> {
            if self.0.len() == self.1 && !self.0.contains_key(&key) {
                return Err(MapError::SyscallError(SyscallError {
                    call: "bpf_map_update_elem",
                    io_error: io::ErrorKind::ArgumentListTooLong.into(),
                }));
            }
            self.0.insert(key, value);
            Ok(())
        }

        fn remove(&mut self, key: &K) -> Result<(), MapError> {
            let removed = self.0.remove(key);
            removed.map(drop).ok_or(MapError::KeyNotFound)
        }
    }

    #[test]
    fn service_that_does_not_fit_leaves_no_entries() {
        let mut tables = BpfMaps {
            services: Box::new(BoundedMap(BTreeMap::new(), 8)),
            slots: Box::new(BoundedMap(BTreeMap::new(), 4)),
            endpoints: Box::new(BoundedMap(BTreeMap::new(), 8)),
            written: BTreeMap::new(),
            generation: 0,
            retired: VecDeque::new(),
        };
        let [web, other] = [80, 81].map(|port| (Protocol::Tcp, port));
        let at = |number| SocketAddr::from(([10, 0, 0, number], 8080));
        assert!(tables.set_service(web, &[at(1)], false).unwrap());
        assert!(tables.set_service(other, &[at(1), at(2)], false).unwrap());
        for _ in 0..2 {
            tables.set_service(web, &[at(2), at(3)], false).unwrap_err();
            assert_eq!(tables.services.keys().unwrap(), [service_key(other)]);
            let endpoints = tables.endpoints.keys().unwrap();
            assert_eq!(endpoints, [1, 2].map(|host| endpoint_key(other, at(host))));
            assert_eq!(tables.slots.keys().unwrap().len(), 3);
        }
        assert!(!tables.set_service(web, &[], false).unwrap());
        // The previous generation's slot occupies the map until it expires.
        tables
            .remove_expired_slots(Instant::now() + OLD_SLOTS_TTL)
            .unwrap();
        assert!(tables.set_service(web, &[at(2), at(3)], false).unwrap());
        assert_eq!(tables.services.keys().unwrap().len(), 2);
    }

    #[test]
    fn keys_have_the_layout_of_the_programs() {
        let port = (Protocol::Udp, 0x0102);
        let address: SocketAddr = "10.0.0.9:258".parse().unwrap();
        let key = endpoint_key(port, address);
        assert_eq!(key[..4], [2, 1, 17, 0]);
        let mapped = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 10, 0, 0, 9];
        assert_eq!(key[4..20], mapped);
        assert_eq!(key[20..], [1, 2, 0, 0]);
        assert_eq!(decode_endpoint(&key), (port, address));
        let value = encode_service(7, 3, true);
        assert_eq!(value[16..], [1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(value[..8], [7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(value[8..16], [3, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(decode_service(&value), (7, 3, true));
        assert_eq!(slot_generation(&round_robin_slot_key(7, 3)), 7);
    }
}
