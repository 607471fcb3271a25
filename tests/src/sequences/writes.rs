//! The record of acknowledged writes.
//!
//! A write is the text `write-STORE-SERIAL.PAYLOAD.CHECKSUM`. Its file has the first part as its name, and all of it as its content.
//! In the ledger, it is a line.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use super::project::{CLERK, Service};
use crate::faults::Random;

/// Length of a payload, in letters.
const PAYLOAD_LENGTH: usize = 48;

/// A place in which the project keeps data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Store {
    /// The database's named volume.
    Orders,
    /// Its anonymous volume.
    Journal,
    /// Its volume that is or becomes external.
    Archive,
    /// The app's bind mount.
    Uploads,
    /// The subdirectory of that mount which the proxy serves.
    Photos,
    /// The worker's volume.
    Results,
    /// The clerk's mounted file.
    Ledger,
    /// The clerk's directory below `/etc`.
    Accounts,
}

impl Store {
    pub(super) const ALL: [Self; 8] = [
        Self::Orders,
        Self::Journal,
        Self::Archive,
        Self::Uploads,
        Self::Photos,
        Self::Results,
        Self::Ledger,
        Self::Accounts,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Orders => "orders",
            Self::Journal => "journal",
            Self::Archive => "archive",
            Self::Uploads => "uploads",
            Self::Photos => "photos",
            Self::Results => "results",
            Self::Ledger => "ledger",
            Self::Accounts => "accounts",
        }
    }

    /// The service that has the store, or with which the clerk runs.
    pub(super) fn owner(self) -> Service {
        match self {
            Self::Orders | Self::Journal | Self::Archive => Service::Db,
            Self::Uploads | Self::Photos => Service::App,
            Self::Results | Self::Ledger | Self::Accounts => Service::Worker,
        }
    }

    pub(super) fn writer(self) -> &'static str {
        match self {
            Self::Ledger | Self::Accounts => CLERK,
            _ => self.owner().name(),
        }
    }

    fn is_read_by(self, service: &str) -> bool {
        service == self.writer() || (self, service) == (Self::Photos, Service::Proxy.name())
    }
}

/// What must be true of an acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Promise {
    /// It exists on some host. This is all for the writes of a container that may be rolled back.
    Exists,
    /// Its service also sees it after each successful deploy.
    IsServed,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Writes {
    last_serial: u64,
    /// By the name of the write, which is that of its file.
    acknowledged: BTreeMap<String, (Store, Promise)>,
    /// The time of the last write that got no acknowledgement.
    pub(super) last_failure: Option<Instant>,
    /// The releases of `web` whose `pre_start` has run.
    pub(super) migrated: BTreeSet<String>,
}

impl Writes {
    /// Returns a new write.
    pub(super) fn next(&mut self, store: Store) -> String {
        self.last_serial += 1;
        let mut random = Random(self.last_serial);
        let letters = (0..PAYLOAD_LENGTH).map(|_| char::from(b'a' + random.below(26) as u8));
        let text = format!(
            "write-{}-{}.{}",
            store.name(),
            self.last_serial,
            String::from_iter(letters)
        );
        format!("{text}.{}", checksum(&text))
    }

    /// Returns a new write to one of these stores, if there are any.
    pub(super) fn next_among(&mut self, stores: &[Store]) -> Option<String> {
        let index = (!stores.is_empty()).then(|| Random(self.last_serial).below(stores.len()))?;
        Some(self.next(stores[index]))
    }

    pub(super) fn acknowledge(&mut self, write: &str, promise: Promise) {
        let name =
            name_if_whole(write).expect("a container acknowledges the write that it was given");
        let store = Store::ALL
            .into_iter()
            .find(|store| name.contains(store.name()));
        let store = store.expect("the name of a write has its store");
        self.acknowledged.insert(name.to_owned(), (store, promise));
    }

    pub(super) fn count(&self) -> usize {
        self.acknowledged.len()
    }

    pub(super) fn note_failure(&mut self) {
        self.last_failure = Some(Instant::now());
    }

    /// Forgets the writes whose deletion the user has confirmed with `down --volumes`.
    pub(super) fn delete_project_volumes(&mut self) {
        let deleted = [Store::Orders, Store::Journal, Store::Results];
        self.acknowledged
            .retain(|_, (store, _)| !deleted.contains(store));
    }

    /// Returns the writes that are not among the whole files of the hosts.
    pub(super) fn lost(&self, files: &BTreeSet<String>) -> Missing {
        self.missing(files, |_, _| true)
    }

    /// Returns the writes that a service should see, but that are not among its whole files.
    pub(super) fn unseen_by(&self, service: &str, files: &BTreeSet<String>) -> Missing {
        self.missing(files, |store, promise| {
            promise == Promise::IsServed && store.is_read_by(service)
        })
    }

    fn missing(
        &self,
        files: &BTreeSet<String>,
        counts: impl Fn(Store, Promise) -> bool,
    ) -> Missing {
        let mut missing = Missing::new();
        for (name, &(store, promise)) in &self.acknowledged {
            if counts(store, promise) && !files.contains(name) {
                missing.entry(store).or_default().push(name.clone());
            }
        }
        missing
    }

    /// Drops lost writes, so that the following steps do not report them again.
    pub(super) fn forget(&mut self, names: &[String]) {
        self.acknowledged.retain(|name, _| !names.contains(name));
    }

    /// Expects only the existence of these writes from now on, for the same reason.
    pub(super) fn leave_behind(&mut self, names: &[String]) {
        for name in names {
            if let Some((_, promise)) = self.acknowledged.get_mut(name) {
                *promise = Promise::Exists;
            }
        }
    }
}

/// Returns the name of a write if its checksum is right.
pub(super) fn name_if_whole(write: &str) -> Option<&str> {
    let (text, found) = write.rsplit_once('.')?;
    let (name, _payload) = text.split_once('.')?;
    (found == checksum(text)).then_some(name)
}

fn checksum(text: &str) -> String {
    format!("{:08x}", crc32fast::hash(text.as_bytes()))
}

/// Names of writes, by their store.
pub(super) type Missing = BTreeMap<Store, Vec<String>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_altered_write_is_not_whole() {
        let write = Writes::default().next(Store::Orders);
        assert_eq!(name_if_whole(&write), Some("write-orders-1"));
        for length in 0..write.len() {
            assert_eq!(name_if_whole(&write[..length]), None);
        }
        assert_eq!(name_if_whole(&write.replacen('.', ".x", 1)), None);
    }

    #[test]
    fn confirmed_deletion_spares_the_external_volume_and_the_bind_mount() {
        let mut writes = Writes::default();
        for store in Store::ALL {
            let write = writes.next(store);
            writes.acknowledge(&write, Promise::IsServed);
        }
        writes.delete_project_volumes();
        let lost = Vec::from_iter(writes.lost(&BTreeSet::new()).into_keys());
        assert_eq!(
            lost,
            [
                Store::Archive,
                Store::Uploads,
                Store::Photos,
                Store::Ledger,
                Store::Accounts
            ]
        );
        let unseen = writes.unseen_by("proxy", &BTreeSet::new());
        assert_eq!(
            unseen,
            Missing::from([(Store::Photos, vec!["write-photos-5".to_owned()])])
        );
    }
}
