//! Manages a small nf_tables table that has fixed rules and one set or map. The table is kept in
//! the desired state, and is restored if another program changes it.

use crate::linux::netlink::{NLM_F_CREATE, attributes::AttributeWriter};

use super::{
    batch::{Batch, kind},
    socket::{NftConnection, NftError},
    table::{RuleListing, SetElements, TableSpec, read_rules, read_set_elements},
};

/// An nf_tables table that is kept in a desired state.
#[derive(Debug)]
pub struct ReconciledNftTable {
    ruleset: TableSpec,
    /// Name of the set or map.
    set_name: &'static str,
    /// Writes the chains, the set and the rules of a new table.
    write_definition: fn(&TableSpec, &mut Batch),
    nft: Option<NftConnection>,
    /// The nf_tables generation at which the table was last known to be correct; `None` if its
    /// state is unknown.
    generation: Option<u32>,
    rules: RuleListing,
    /// The desired elements; `None` if the table should not exist.
    elements: Option<SetElements>,
}

impl ReconciledNftTable {
    pub fn new(ruleset: TableSpec, set: &'static str, fill: fn(&TableSpec, &mut Batch)) -> Self {
        Self {
            ruleset,
            set_name: set,
            write_definition: fill,
            nft: None,
            generation: None,
            rules: RuleListing::new(),
            elements: None,
        }
    }

    /// Updates the table to have exactly these elements; `None` deletes the table.
    pub fn set_elements(&mut self, wanted: Option<SetElements>) -> Result<(), NftError> {
        let before = std::mem::replace(&mut self.elements, wanted);
        if self.generation.is_some() && before == self.elements {
            return Ok(());
        }
        // Try an incremental update first. It fails if another program has deleted the table.
        if let (Some(_), Some(before), Some(wanted)) =
            (self.generation, before, self.elements.clone())
            && self.commit_set_element_diff(&before, &wanted).is_ok()
        {
            return Ok(());
        }
        self.rebuild_table()
    }

    /// Rebuilds the table if another program has changed it. Returns whether it was rebuilt.
    pub fn rebuild_if_changed(&mut self) -> Result<bool, NftError> {
        if self.matches_last_known_state()? {
            return Ok(false);
        }
        self.rebuild_table()?;
        Ok(true)
    }

    /// Like [`Self::set_elements`], but does nothing if another process has changed or replaced the
    /// table.
    pub fn set_elements_if_owned(&mut self, wanted: Option<SetElements>) -> Result<(), NftError> {
        if self.matches_last_known_state()? {
            return self.set_elements(wanted);
        }
        // Another process has changed the table. Mark its state as unknown, so that later calls do
        // not assume that it still holds what this process wrote.
        self.generation = None;
        Ok(())
    }

    /// Whether the kernel's table still has the rules and elements that this process wrote.
    ///
    /// They are read back only if the ruleset's generation number has changed. A new number alone
    /// proves nothing, because it usually comes from a change to another table.
    fn matches_last_known_state(&mut self) -> Result<bool, NftError> {
        let Some(expected) = self.generation else {
            return Ok(false);
        };
        if self.elements.is_none() {
            return Ok(true);
        }
        let (table, set) = (self.ruleset.table.clone(), self.set_name);
        let nft = self.nft_connection()?;
        let generation = nft.ruleset_generation()?;
        if expected == generation {
            return Ok(true);
        }
        if read_rules(nft, &table)? != self.rules {
            return Ok(false);
        }
        let current = read_set_elements(self.nft_connection()?, &table, set)?;
        self.generation = Some(generation);
        Ok(Some(current) == self.elements)
    }

    fn nft_connection(&mut self) -> Result<&mut NftConnection, NftError> {
        match &mut self.nft {
            Some(nft) => Ok(nft),
            none => Ok(none.insert(NftConnection::open()?)),
        }
    }

    fn rebuild_table(&mut self) -> Result<(), NftError> {
        self.generation = None;
        let (ruleset, wanted) = (self.ruleset.clone(), self.elements.clone());
        let generation = self.nft_connection()?.ruleset_generation()?;
        let mut batch = self.nft_connection()?.new_batch();
        let table = &ruleset.table;
        let name = |attributes: &mut AttributeWriter<'_>| attributes.put_string(1, table);
        // Create the table before deleting it, so that the deletion cannot fail for a missing
        // table.
        batch.add_message(kind::NFT_MSG_NEWTABLE, NLM_F_CREATE, name);
        batch.add_message(kind::NFT_MSG_DELTABLE, 0, name);
        if wanted.is_some() {
            batch.add_message(kind::NFT_MSG_NEWTABLE, NLM_F_CREATE, name);
            (self.write_definition)(&ruleset, &mut batch);
        }
        let added = wanted
            .iter()
            .flatten()
            .map(|element| (kind::NFT_MSG_NEWSETELEM, element));
        let commits = self.commit_in_batches(batch, added)?;
        self.rules = if wanted.is_none() {
            RuleListing::new()
        } else {
            read_rules(self.nft_connection()?, table)?
        };
        // Each commit increments the ruleset's generation number by one, so the new number is
        // predictable. If it differs, another program made a concurrent change. The rules that were
        // just read could then be that program's, so leave the table's state unknown.
        let expected = generation.wrapping_add(commits);
        self.generation =
            (self.nft_connection()?.ruleset_generation()? == expected).then_some(expected);
        Ok(())
    }

    /// Adds and deletes the elements that differ.
    fn commit_set_element_diff(
        &mut self,
        before: &SetElements,
        wanted: &SetElements,
    ) -> Result<(), NftError> {
        let left = before
            .iter()
            .filter(|(key, value)| wanted.get(*key) != Some(value));
        let left = left.map(|element| (kind::NFT_MSG_DELSETELEM, element));
        let new = wanted
            .iter()
            .filter(|(key, value)| before.get(*key) != Some(value));
        let new = new.map(|element| (kind::NFT_MSG_NEWSETELEM, element));
        let batch = self.nft_connection()?.new_batch();
        let commits = self.commit_in_batches(batch, left.chain(new))?;
        self.generation = self
            .generation
            .map(|generation| generation.wrapping_add(commits));
        Ok(())
    }

    /// Appends the element `changes` to `batch` and commits it. Changes that do not fit are
    /// committed in further batches. Returns the number of batches committed.
    fn commit_in_batches<'a>(
        &mut self,
        mut batch: Batch,
        changes: impl Iterator<Item = (u8, (&'a Vec<u8>, &'a Vec<u8>))>,
    ) -> Result<u32, NftError> {
        let (ruleset, set) = (self.ruleset.clone(), self.set_name);
        let nft = self.nft_connection()?;
        let mut commits = 1;
        for (kind, (key, value)) in changes {
            if batch.len() > nft.batch_bytes_max() {
                nft.commit(batch)?;
                batch = nft.new_batch();
                commits += 1;
            }
            ruleset.write_element_change(&mut batch, kind, set, key, value);
        }
        nft.commit(batch)?;
        Ok(commits)
    }
}
