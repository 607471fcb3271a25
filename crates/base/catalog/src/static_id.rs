//! The IDs of the records that come from a static file.

use crate::InstanceRecord;

impl InstanceRecord {
    /// Whether the record comes from a static file.
    ///
    /// Returns false for a static record whose DNS name was replaced by an address.
    pub fn is_static(&self) -> bool {
        self.id == self.static_id()
    }

    /// Computes the ID of a static record, which stays the same across restarts and when other
    /// entries change.
    ///
    /// The ID has 12 hex digits: a 64-bit FNV-1a hash, folded to 48 bits, over host, name, image,
    /// ports and eight zero bytes. Each text is terminated by a byte that no text contains. Other
    /// hosts see the ID, so changing the algorithm renames every static service of a cluster.
    pub fn static_id(&self) -> String {
        let mut bytes = Vec::new();
        let mut add = |part: &[u8]| bytes.extend_from_slice(part);
        for text in [&self.hostname, &self.name, &self.image] {
            add(text.as_bytes());
            add(&[0xff]);
        }
        for port in self.port_list() {
            add(port.kind.as_bytes());
            add(&[0xff]);
            add(&port.port.to_be_bytes());
            add(&port.service_port.to_be_bytes());
            add(port.ip.as_bytes());
            add(&[0xff]);
        }
        add(&[0; 8]);
        let hash = sys::fnv1a(bytes);
        format!("{:012x}", (hash >> 48) ^ (hash & 0xffff_ffff_ffff))
    }
}
