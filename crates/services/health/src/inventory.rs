//! Inventory of the instances on this host: merges the events of all sources into changes. Pure.
//!
//! Each source is authoritative only for its own instances: a complete listing removes only
//! instances that the same source had reported. A listing takes effect all at once when it is
//! complete, so a source that starts over (or breaks off in the middle) never makes an instance
//! disappear.

use std::collections::{BTreeMap, HashMap};

use catalog::InstanceRecord;
use discovery::{Instance, SourceEvent, SourceName};

/// A change of the inventory.
#[expect(
    clippy::large_enum_variant,
    reason = "made one at a time and taken apart at once"
)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InventoryChange {
    /// An instance is new, or its record or its check changed.
    Present {
        /// The new or changed instance.
        instance: Instance,
        /// Id of the instance that it replaces, which is removed after this change.
        predecessor: Option<String>,
    },
    /// An instance is gone.
    Gone {
        /// The instance's ID.
        id: String,
    },
    /// A source completed its first listing.
    Listed(SourceName),
}

impl InventoryChange {
    fn present(instance: Instance) -> Self {
        Self::Present {
            instance,
            predecessor: None,
        }
    }
}

/// The instances of all sources.
#[derive(Debug, Default)]
pub(super) struct InstanceInventory {
    /// The instances by ID, and then by discovery source. Different sources normally never produce
    /// the same ID. If two do, the first source's instance is used. When that instance goes away,
    /// the second source's instance takes its place.
    by_id: BTreeMap<String, BTreeMap<SourceName, Instance>>,
    listings: HashMap<SourceName, SourceListingProgress>,
}

/// Progress of a source's listing.
#[derive(Debug, Default)]
struct SourceListingProgress {
    /// The instances of the listing in progress.
    pending: Option<BTreeMap<String, Instance>>,
    /// Whether the source has ever completed a listing.
    completed: bool,
}

impl InstanceInventory {
    /// Returns one instance per ID. If several sources report an ID, the first source wins.
    pub(super) fn instances(&self) -> impl Iterator<Item = &Instance> {
        let by_id = self.by_id.values();
        by_id.filter_map(|by_source| by_source.values().next())
    }

    /// Applies an event of a source. Returns the changes in the order in which they are to be sent:
    /// present instances, removed instances, completion of the listing.
    pub(super) fn apply(&mut self, source: SourceName, event: SourceEvent) -> Vec<InventoryChange> {
        let listing = self.listings.entry(source).or_default();
        match event {
            SourceEvent::Init => {
                listing.pending = Some(BTreeMap::new());
                Vec::new()
            }
            SourceEvent::InitApply(instance) => match &mut listing.pending {
                Some(pending) => {
                    pending.insert(instance.record.id.clone(), instance);
                    Vec::new()
                }
                // Outside of a listing, treat `InitApply` as an ordinary update.
                None => self.insert(source, instance).into_iter().collect(),
            },
            SourceEvent::InitDone => self.apply_listing(source),
            SourceEvent::Apply(instance) => {
                // Also update a listing in progress, so that completing it does not overwrite this
                // newer version of the instance.
                if let Some(pending) = &mut listing.pending {
                    pending.insert(instance.record.id.clone(), instance.clone());
                }
                self.insert(source, instance).into_iter().collect()
            }
            SourceEvent::Delete { id } => {
                if let Some(pending) = &mut listing.pending {
                    pending.remove(&id);
                }
                self.remove(source, &id).into_iter().collect()
            }
        }
    }

    /// Replaces the instances of a source with its complete listing. An `InitDone` without `Init`
    /// changes nothing; in particular, it removes no instances.
    fn apply_listing(&mut self, source: SourceName) -> Vec<InventoryChange> {
        let listing = self.listings.entry(source).or_default();
        let Some(complete) = listing.pending.take() else {
            return Vec::new();
        };
        let first = !std::mem::replace(&mut listing.completed, true);
        let gone: Vec<String> = self
            .by_id
            .iter()
            .filter(|(id, by)| by.contains_key(&source) && !complete.contains_key(*id))
            .map(|(id, _)| id.clone())
            .collect();
        let mut predecessors = match source {
            SourceName::Static => self.find_static_predecessors(&complete, &gone),
            // A container or pod with a new ID is a different process, so it has no predecessor.
            _ => BTreeMap::new(),
        };
        let mut changes = Vec::new();
        for (id, instance) in complete {
            let mut change = self.insert(source, instance);
            if let Some(InventoryChange::Present { predecessor, .. }) = &mut change {
                *predecessor = predecessors.remove(&id);
            }
            changes.extend(change);
        }
        changes.extend(gone.iter().filter_map(|id| self.remove(source, id)));
        changes.extend(first.then_some(InventoryChange::Listed(source)));
        changes
    }

    /// Maps the ID of each new static instance to the `gone` instance that it replaces. Editing an
    /// entry of the static file changes its ID, although the service keeps running. A match by port
    /// is preferred to a match by name, since several entries may have the same name.
    fn find_static_predecessors(
        &self,
        complete: &BTreeMap<String, Instance>,
        gone: &[String],
    ) -> BTreeMap<String, String> {
        let static_entry = |id: &String| self.by_id.get(id)?.get(&SourceName::Static);
        let mut old: Vec<&InstanceRecord> = gone
            .iter()
            .filter_map(static_entry)
            .map(|instance| &instance.record)
            .collect();
        let mut predecessors = BTreeMap::new();
        for is_same in [is_same_service, has_common_port, has_same_name] {
            for (id, new) in complete {
                if self.by_id.contains_key(id) || predecessors.contains_key(id) {
                    continue;
                }
                if let Some(at) = old.iter().position(|old| is_same(&new.record, old)) {
                    predecessors.insert(id.clone(), old.remove(at).id.clone());
                }
            }
        }
        predecessors
    }

    fn insert(&mut self, source: SourceName, instance: Instance) -> Option<InventoryChange> {
        let by = self.by_id.entry(instance.record.id.clone()).or_default();
        let before = by.values().next().cloned();
        by.insert(source, instance);
        let after = by.values().next();
        after
            .filter(|after| before.as_ref() != Some(after))
            .cloned()
            .map(InventoryChange::present)
    }

    fn remove(&mut self, source: SourceName, id: &str) -> Option<InventoryChange> {
        let by = self.by_id.get_mut(id)?;
        let before = by.values().next().cloned();
        by.remove(&source);
        match by.values().next() {
            Some(after) if before.as_ref() == Some(after) => None,
            Some(after) => Some(InventoryChange::present(after.clone())),
            None => {
                self.by_id.remove(id);
                Some(InventoryChange::Gone { id: id.to_owned() })
            }
        }
    }
}

fn is_same_service(new: &InstanceRecord, old: &InstanceRecord) -> bool {
    has_common_port(new, old) && has_same_name(new, old)
}

fn has_common_port(new: &InstanceRecord, old: &InstanceRecord) -> bool {
    let mut ports = new.port_list().iter();
    ports.any(|port| old.port_list().contains(port))
}

fn has_same_name(new: &InstanceRecord, old: &InstanceRecord) -> bool {
    (&new.name, &new.hostname) == (&old.name, &old.hostname)
}

#[cfg(test)]
mod tests {
    use SourceEvent::{Init, InitDone};
    use SourceName::{Docker, Static};

    use super::*;

    /// `a` is instance `a`, `a2` is instance `a` with another image.
    fn instance(image: &str) -> Instance {
        let mut instance = crate::tests::instance(&image[..1], None, None);
        instance.record.image = image.to_owned();
        instance
    }

    fn listed(image: &str) -> SourceEvent {
        SourceEvent::InitApply(instance(image))
    }

    fn apply(image: &str) -> SourceEvent {
        SourceEvent::Apply(instance(image))
    }

    fn delete(id: &str) -> SourceEvent {
        SourceEvent::Delete { id: id.to_owned() }
    }

    /// Applies events and prints the changes: `+a` is present, `-a` is removed, `!` is listed.
    fn play(events: impl IntoIterator<Item = (SourceName, SourceEvent)>) -> String {
        let describe = |change| match change {
            InventoryChange::Present {
                instance,
                predecessor,
            } => {
                let replaced = predecessor.map_or_else(String::new, |id| format!("/{id}"));
                format!("+{}{replaced}", instance.record.image)
            }
            InventoryChange::Gone { id } => format!("-{id}"),
            InventoryChange::Listed(source) => format!("!{source:?}"),
        };
        let mut inventory = InstanceInventory::default();
        let changes = events
            .into_iter()
            .flat_map(|(source, event)| inventory.apply(source, event));
        Vec::from_iter(changes.map(describe)).join(" ")
    }

    /// The events of a complete listing.
    fn listing(images: &[&str]) -> Vec<SourceEvent> {
        let instances = images.iter().map(|image| listed(image));
        [vec![Init], instances.collect(), vec![InitDone]].concat()
    }

    /// Plays these events as those of Docker.
    fn docker(events: &[SourceEvent]) -> String {
        play(events.iter().map(|event| (Docker, event.clone())))
    }

    #[test]
    fn listing_takes_effect_when_complete() {
        assert_eq!(docker(&[Init, listed("a"), listed("b")]), "");
        assert_eq!(docker(&listing(&[])), "!Docker");
        assert_eq!(docker(&listing(&["a", "b"])), "+a +b !Docker");
        // Unchanged, changed, new and vanished; complete for the second time.
        let twice = [listing(&["a", "b", "c"]), listing(&["a", "b2", "d"])];
        assert_eq!(docker(&twice.concat()), "+a +b +c !Docker +b2 +d -c");
        // Interrupted and restarted.
        let interrupted = [listing(&["a"]), vec![Init], listing(&["a"])];
        assert_eq!(docker(&interrupted.concat()), "+a !Docker");
        let restarted = [Init, listed("a"), Init, listed("b"), InitDone];
        assert_eq!(docker(&restarted), "+b !Docker");
        // `InitDone` without `Init` removes nothing.
        assert_eq!(docker(&[InitDone]), "");
        let done_twice = [Init, listed("a"), InitDone, InitDone];
        assert_eq!(docker(&done_twice), "+a !Docker");
        assert_eq!(docker(&[listed("a"), InitDone]), "+a");
        // The last event of an instance within a listing counts.
        assert_eq!(docker(&listing(&["a", "a2"])), "+a2 !Docker");
    }

    #[test]
    fn edited_static_entry_replaces_one_instance() {
        let edit = [listing(&["a", "b"]), listing(&["b", "c", "d"])].concat();
        let play = |source| play(edit.iter().map(|event| (source, event.clone())));
        assert_eq!(play(Static), "+a +b !Static +c/a +d -a");
        assert_eq!(play(Docker), "+a +b !Docker +c +d -a");
    }

    #[test]
    fn predecessor_is_matched_by_port_then_by_name() {
        let entry = |id: &str, name: &str, port: u16| {
            let mut instance = instance(id);
            instance.record.id = id.to_owned();
            instance.record.name = name.to_owned();
            instance.record.ports.as_mut().unwrap()[0].port = port;
            (Static, SourceEvent::InitApply(instance))
        };
        let (init, done) = ((Static, Init), (Static, InitDone));
        let play = |old, new| {
            let events = [
                vec![init.clone()],
                old,
                vec![done.clone(), init.clone()],
                new,
            ];
            play(events.concat().into_iter().chain([done.clone()]))
        };
        // Two entries with the same name both get a new image.
        let old = vec![entry("a", "web", 1), entry("b", "web", 2)];
        let new = vec![entry("c", "web", 2), entry("d", "web", 1)];
        assert_eq!(play(old, new), "+a +b !Static +c/b +d/a -a -b");
        // One entry changes its name, the other its port.
        let old = vec![entry("a", "web", 1), entry("b", "shop", 2)];
        let new = vec![entry("c", "shop", 3), entry("d", "shop", 1)];
        assert_eq!(play(old, new), "+a +b !Static +c/b +d/a -a -b");
    }

    #[test]
    fn single_events_take_effect_at_once() {
        let repeated = [
            apply("a"),
            apply("a"),
            apply("a2"),
            delete("a"),
            delete("a"),
        ];
        assert_eq!(docker(&repeated), "+a +a2 -a");
        assert_eq!(docker(&[delete("a")]), "");
        // Updates during a listing are newer than the listing.
        let updated = [Init, listed("a"), apply("a2"), apply("b"), InitDone];
        assert_eq!(docker(&updated), "+a2 +b !Docker");
        let deleted = [apply("a"), Init, listed("a"), delete("a"), InitDone];
        assert_eq!(docker(&deleted), "+a -a !Docker");
    }

    #[test]
    fn sources_never_touch_each_others_instances() {
        let events = [
            (Docker, apply("a")),
            (Static, Init),
            (Static, listed("b")),
            (Docker, Init),
            (Docker, InitDone),
            (Static, InitDone),
            (Docker, delete("b")),
            (Docker, Init),
            (Docker, InitDone),
        ];
        assert_eq!(play(events), "+a -a !Docker +b !Static");
    }

    #[test]
    fn shared_id_lasts_until_both_sources_remove_it() {
        let events = [
            (Static, apply("a")),
            (Docker, apply("a2")),
            (Static, apply("a3")),
            (Docker, delete("a")),
            (Static, delete("a")),
        ];
        assert_eq!(play(events), "+a +a2 +a3 -a");
        let events = [
            (Docker, apply("a")),
            (Static, apply("a2")),
            (Static, delete("a")),
        ];
        assert_eq!(play(events), "+a");
    }

    #[test]
    fn another_check_is_a_change() {
        let mut inventory = InstanceInventory::default();
        inventory.apply(Docker, apply("a"));
        let mut changed = instance("a");
        changed.check.kind = Some("External".to_owned());
        assert_eq!(
            inventory.apply(Docker, SourceEvent::Apply(changed.clone())),
            [InventoryChange::present(changed)]
        );
    }
}
