//! Tags: properties of an instance that every agent version relays.
//!
//! Older agents and Go Sidecar drop unknown JSON keys from the records that they relay, and digests
//! would not show the loss. Gossip therefore carries the tags as an extra, last entry of `Ports`,
//! with a type such as `traits project=db,web data`. Every version relays an unknown type, and none
//! routes to it. Tags that this version does not know are preserved.
//!
//! The exception is a record with `PrivatePorts`, the ports that only its own host can reach. Go
//! Sidecar crashes if the port list of one instance is a prefix of that of another, and the extra
//! entry could cause that for such a record. These records therefore carry their tags in the JSON
//! key `Traits`, as all API responses do. Losing that key does no harm, because no other host
//! routes to these ports.

use std::net::IpAddr;

use crate::{Port, PortReachability, ServicePortOwnership, StickyMode};

/// Tags are gossiped as an extra entry in the `Ports` list. That entry's type starts with this
/// prefix.
const TAGS_PORT_TYPE_PREFIX: &str = "traits ";
const COMPOSE_PROJECT_TAG: &str = "project";
const STORES_LOCAL_DATA_TAG: &str = "data";
const SEPARATE_COPY_TAG_VALUE: &str = "copy";
const STICKY_TAG: &str = "sticky";
const BACKUP_TAG: &str = "backup";
const CLOSE_ON_FAILURE_TAG: &str = "close";
const FORMER_DNS_ADDRESSES_TAG: &str = "former";
const ANY_LOCALITY_TAG: &str = "anywhere";
const UNDECLARED_PORT_COUNT_TAG: &str = "observed";
const NON_LISTENING_PORTS_TAG: &str = "refuses";
const DRAINED_BY_DEPLOY_TAG: &str = "held";
const WATCHED_BY_DEPLOY_TAG: &str = "watched";
const LATE_TAG: &str = "late";
/// Name of the tag that lets an instance get connections while its service has no healthy instance;
/// see [`Tags::is_last_resort`]. Agents of version 0.5.0 route by the same tag, but
/// they remove it as soon as the instance's health check has passed once. This version keeps it.
const LAST_RESORT_TAG: &str = "unproven";

/// Space-separated tags of an instance, such as `data` or `project=db,web`. Most instances have
/// none.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tags(pub(crate) Box<str>);

impl Tags {
    /// Whether the instance is part of a Compose project. Its service is then named
    /// `PROJECT/SERVICE`, and containers on other hosts reach it through a stand-in on their own
    /// host.
    pub fn is_in_compose_project(&self) -> bool {
        self.tag_value(COMPOSE_PROJECT_TAG).is_some()
    }

    /// Returns the names of all services in the project's Compose file. A host uses them to tell
    /// apart projects with the same name.
    pub fn compose_services(&self) -> impl Iterator<Item = &str> {
        let names = self
            .tag_value(COMPOSE_PROJECT_TAG)
            .unwrap_or_default()
            .split(',');
        names.filter(|name| !name.is_empty())
    }

    /// Marks the instance as part of a Compose project. `services` is a comma-separated list of the
    /// project's services.
    pub fn set_compose_services(&mut self, services: &str) {
        self.add_tag(COMPOSE_PROJECT_TAG, services);
    }

    /// Removes the names of [`Self::compose_services`].
    pub fn clear_compose_services(&mut self) {
        self.retain_compose_services(|_| false);
    }

    /// Keeps only the [`Self::compose_services`] for which `is_kept` returns `true`.
    pub fn retain_compose_services(&mut self, is_kept: impl Fn(&str) -> bool) {
        let names = Vec::from_iter(self.compose_services().filter(|name| is_kept(name))).join(",");
        let kept = format!("{COMPOSE_PROJECT_TAG}={names}");
        let words = self.0.split(' ').map(|word| match word.split_once('=') {
            Some((COMPOSE_PROJECT_TAG, _)) if names.is_empty() => COMPOSE_PROJECT_TAG,
            Some((COMPOSE_PROJECT_TAG, _)) => &kept,
            _ => word,
        });
        self.0 = Vec::from_iter(words).join(" ").into();
    }

    /// Whether the instance stores data that an instance on another host would not have.
    pub fn stores_local_data(&self) -> bool {
        self.tag_value(STORES_LOCAL_DATA_TAG).is_some()
    }

    /// Marks the instance as storing data; see [`Self::stores_local_data`].
    pub fn mark_as_storing_data(&mut self) {
        self.add_tag(STORES_LOCAL_DATA_TAG, "");
    }

    /// Whether the instance stores its own copy of the data, and the user has chosen to let it
    /// serve alongside instances on other hosts anyway.
    pub fn allows_data_copies(&self) -> bool {
        self.tag_value(STORES_LOCAL_DATA_TAG) == Some(SEPARATE_COPY_TAG_VALUE)
    }

    /// Marks the instance as having its own copy of the data, and as allowed to serve alongside
    /// instances on other hosts; see [`Self::allows_data_copies`].
    pub fn allow_data_copies(&mut self) {
        self.add_tag(STORES_LOCAL_DATA_TAG, SEPARATE_COPY_TAG_VALUE);
    }

    /// Whether the instance gets traffic only if it runs on its service's [home](crate::Homes), the
    /// host that holds the service's data.
    pub fn is_routed_only_at_home(&self) -> bool {
        self.stores_local_data() && !self.allows_data_copies()
    }

    /// The service's sticky session mode, if any.
    pub fn sticky_mode(&self) -> Option<StickyMode> {
        StickyMode::parse(self.tag_value(STICKY_TAG)?)
    }

    /// Sets the service's sticky session mode.
    pub fn set_sticky_mode(&mut self, sticky: &StickyMode) {
        self.add_tag(STICKY_TAG, &sticky.to_string());
    }

    /// Whether the instance gets traffic only while no other instance is healthy.
    pub fn is_backup(&self) -> bool {
        self.tag_value(BACKUP_TAG).is_some()
    }

    /// Marks the instance as a backup; see [`Self::is_backup`].
    pub fn mark_as_backup_instance(&mut self) {
        self.add_tag(BACKUP_TAG, "");
    }

    /// Whether proxies close open connections to an instance of this service when that instance
    /// fails.
    pub fn closes_on_failure(&self) -> bool {
        self.tag_value(CLOSE_ON_FAILURE_TAG).is_some()
    }

    /// Makes proxies close open connections to failed instances; see
    /// [`Self::closes_on_failure`].
    pub fn set_closes_on_failure(&mut self) {
        self.add_tag(CLOSE_ON_FAILURE_TAG, "");
    }

    /// Returns the addresses that the instance's DNS names used to resolve to, but no longer do. If
    /// [`Self::closes_on_failure`] is true, proxies close their connections to these
    /// addresses.
    pub fn former_dns_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self
            .tag_value(FORMER_DNS_ADDRESSES_TAG)
            .unwrap_or_default()
            .split(',');
        addresses.filter_map(|address| address.parse().ok())
    }

    /// Replaces the [`Self::former_dns_addresses`].
    pub fn set_former_dns_addresses(&mut self, addresses: &[IpAddr]) {
        self.remove_tag(FORMER_DNS_ADDRESSES_TAG);
        if !addresses.is_empty() {
            let addresses = Vec::from_iter(addresses.iter().map(IpAddr::to_string));
            self.add_tag(FORMER_DNS_ADDRESSES_TAG, &addresses.join(","));
        }
    }

    /// Whether the instance is published on a loopback address and has the label `Locality=any`,
    /// which tells clients not to prefer nearby instances. Other instances do not need the tag,
    /// because `any` is already their default.
    pub fn has_any_locality_tag(&self) -> bool {
        self.tag_value(ANY_LOCALITY_TAG).is_some()
    }

    /// Records that the instance has the label `Locality=any`, so its clients do not prefer nearby
    /// instances; see [`Self::has_any_locality_tag`].
    pub fn add_any_locality_tag(&mut self) {
        self.add_tag(ANY_LOCALITY_TAG, "");
    }

    /// How many ports at the end of the port list were found listening without being declared by
    /// the container. They have no service port, and are routed by service name.
    pub fn undeclared_port_count(&self) -> usize {
        self.tag_value(UNDECLARED_PORT_COUNT_TAG)
            .and_then(|count| count.parse().ok())
            .unwrap_or(0)
    }

    /// Records how many ports were observed but not declared; see [`Self::undeclared_port_count`].
    pub fn set_undeclared_port_count(&mut self, count: usize) {
        if count > 0 {
            self.add_tag(UNDECLARED_PORT_COUNT_TAG, &count.to_string());
        }
    }

    /// Whether the instance declares this TCP port, but no process listens on it yet, so that
    /// connections are refused. This applies to ports that clients reach by service name.
    pub fn is_non_listening_port(&self, port: u16) -> bool {
        let mut ports = self
            .tag_value(NON_LISTENING_PORTS_TAG)
            .unwrap_or_default()
            .split(',');
        ports.any(|other| other.parse() == Ok(port))
    }

    /// Records the declared TCP ports on which no process listens yet.
    pub fn set_non_listening_ports(&mut self, ports: &[u16]) {
        if !ports.is_empty() {
            self.add_tag(
                NON_LISTENING_PORTS_TAG,
                &Vec::from_iter(ports.iter().map(u16::to_string)).join(","),
            );
        }
    }

    /// Whether the instance gets connections to its service name even when no instance of the
    /// service is healthy. This is set for an instance whose only check is a Docker `healthcheck`,
    /// because Docker Compose on its own would not block traffic when such a check fails.
    pub fn is_last_resort(&self) -> bool {
        self.tag_value(LAST_RESORT_TAG).is_some()
    }

    /// Lets the instance get connections while its service has no healthy one; see
    /// [`Self::is_last_resort`].
    pub fn mark_as_last_resort(&mut self) {
        self.add_tag(LAST_RESORT_TAG, "");
    }

    /// Removes the tag that [`Self::is_last_resort`] reads. The instance then gets
    /// traffic only if its status allows it.
    pub fn clear_last_resort(&mut self) {
        self.remove_tag(LAST_RESORT_TAG);
    }

    /// Whether the instance is draining only because a deploy is keeping traffic away from it. A
    /// restarted agent must not restore this state as if an operator had drained the instance.
    pub fn is_drained_by_deploy(&self) -> bool {
        self.tag_value(DRAINED_BY_DEPLOY_TAG).is_some()
    }

    /// Records that the instance is draining only because a deploy is keeping traffic away from it.
    pub fn mark_drained_by_deploy(&mut self) {
        self.add_tag(DRAINED_BY_DEPLOY_TAG, "");
    }

    /// Whether a running deploy has started the instance, and judges it by its calls. Proxies must
    /// not avoid it for its errors: the deploy would see too few calls, and only the worst ones.
    pub fn is_watched_by_deploy(&self) -> bool {
        self.tag_value(WATCHED_BY_DEPLOY_TAG).is_some()
    }

    /// Records that a deploy judges the instance; see [`Self::is_watched_by_deploy`].
    pub fn mark_watched_by_deploy(&mut self) {
        self.add_tag(WATCHED_BY_DEPLOY_TAG, "");
    }

    pub(crate) fn has_late_tag(&self) -> bool {
        self.tag_value(LATE_TAG).is_some()
    }

    /// Marks an unhealthy instance as [late](crate::InstanceRecord::is_late).
    pub fn mark_as_late(&mut self) {
        self.add_tag(LATE_TAG, "");
    }

    /// Removes the tag of [`Self::mark_as_late`].
    pub fn clear_late(&mut self) {
        self.remove_tag(LATE_TAG);
    }

    /// Whether a failed health check must be announced even while the instance is draining. That is
    /// the case if a failure makes proxies close connections or move sticky sessions.
    pub fn announces_unhealthy_while_draining(&self) -> bool {
        self.closes_on_failure() || self.sticky_mode() == Some(StickyMode::OwnCookie)
    }

    fn tag_value(&self, name: &str) -> Option<&str> {
        // Fast path: the router calls this for every instance.
        if self.0.is_empty() {
            return None;
        }
        let words = self.0.split(' ');
        let mut pairs = words.map(|word| word.split_once('=').unwrap_or((word, "")));
        Some(pairs.find(|(key, _)| *key == name)?.1)
    }

    fn add_tag(&mut self, name: &str, value: &str) {
        let word = match value {
            "" => name.to_owned(),
            value => format!("{name}={}", value.replace(' ', "")),
        };
        self.0 = format!("{} {word}", self.0).trim_start().into();
    }

    fn remove_tag(&mut self, name: &str) {
        let words = self.0.split(' ');
        let kept = words.filter(|word| word.split('=').next() != Some(name));
        self.0 = Vec::from_iter(kept).join(" ").into();
    }

    /// Returns the entry that carries the tags in the gossiped `Ports` list; `None` if there are no
    /// tags.
    pub(crate) fn to_gossip_port_entry(&self) -> Option<Port> {
        (!self.0.is_empty()).then(|| Port {
            kind: format!("{TAGS_PORT_TYPE_PREFIX}{}", self.0),
            port: 0,
            service_port: 0,
            ip: String::new(),
            reachability: PortReachability::Public,
            claim_state: ServicePortOwnership::Holding,
        })
    }

    /// Removes and parses the tags entry of a gossiped `Ports` list: the inverse of
    /// [`Self::to_gossip_port_entry`].
    pub(crate) fn take_from_gossip_ports(ports: &mut Vec<Port>) -> Option<Self> {
        let tags = Self(
            ports
                .last()?
                .kind
                .strip_prefix(TAGS_PORT_TYPE_PREFIX)?
                .into(),
        );
        // Remove the entry only if encoding the tags reproduces it exactly. Otherwise keep it, so
        // that the record is relayed unchanged.
        let entry = tags.to_gossip_port_entry()?;
        ports.pop_if(|last| *last == entry)?;
        Some(tags)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        InstanceRecord, Status, content_hash,
        json::{decode_record, encode_record},
        record::tests::service,
    };

    fn database() -> InstanceRecord {
        let mut record = service("a", "1", 1, Status::Alive);
        record.tags.set_compose_services("db, web");
        record.tags.mark_as_storing_data();
        record
    }

    #[test]
    fn older_agent_relays_them_and_has_the_same_hash() {
        let record = database();
        let mut older = service("a", "1", 1, Status::Alive);
        let entry = record.tags.to_gossip_port_entry().unwrap();
        assert_eq!(entry.kind, "traits project=db,web data");
        older.ports.as_mut().unwrap().push(entry);
        assert_eq!(content_hash(&older), content_hash(&record));
        assert_eq!(encode_record(&older), encode_record(&record));
        let relayed = decode_record(encode_record(&older).as_bytes());
        assert_eq!(relayed.unwrap(), record);
    }

    #[test]
    fn clients_of_the_api_see_no_further_port() {
        let document = serde_json::to_value(database()).unwrap();
        assert_eq!(document["Ports"].as_array().unwrap().len(), 1);
        let read = decode_record(document.to_string().as_bytes());
        assert_eq!(read.unwrap(), database());
    }

    #[test]
    fn host_without_a_key_gives_go_sidecar_no_port() {
        let mut record = database();
        record.ports.as_mut().unwrap()[0].reachability = crate::PortReachability::Local;
        let text = encode_record(&record);
        assert!(text.contains(r#""Ports":[]"#), "{text}");
        assert_eq!(decode_record(text.as_bytes()).unwrap(), record);
    }

    #[test]
    fn former_addresses_are_replaced_without_a_trace() {
        let mut record = database();
        let addresses = ["10.0.0.1", "fd00::2"].map(|address| address.parse().unwrap());
        record.tags.set_former_dns_addresses(&addresses[..1]);
        record.tags.set_former_dns_addresses(&addresses);
        let relayed = decode_record(encode_record(&record).as_bytes()).unwrap();
        assert!(relayed.tags.former_dns_addresses().eq(addresses));
        record.tags.set_former_dns_addresses(&[]);
        assert_eq!(record, database());
    }

    #[test]
    fn words_of_later_versions_are_kept() {
        let text = encode_record(&database()).replace(" data", " colour=red data");
        let record = decode_record(text.as_bytes()).unwrap();
        assert!(record.tags.stores_local_data());
        assert!(record.tags.compose_services().eq(["db", "web"]));
        assert_eq!(encode_record(&record), text);
    }
}
