//! A small table with fixed rules and one set or map. It has the elements that its owner wants, also after changes by
//! other programs.

use crate::linux::netlink::{CREATE, attributes::AttributeWriter};

use super::{
    batch::{Batch, kind},
    socket::{Nft, NftError},
    table::{Elements, Rules, Ruleset, elements, rules},
};

/// The table.
#[derive(Debug)]
pub struct KeptTable {
    ruleset: Ruleset,
    /// Name of the set or map.
    set: &'static str,
    /// Writes the chains, the set and the rules of a new table.
    fill: fn(&Ruleset, &mut Batch),
    nft: Option<Nft>,
    /// Generation of nf_tables that the changes of this table have reached; `None` if its state is unknown.
    generation: Option<u32>,
    rules: Rules,
    /// `None` if there has to be no table.
    elements: Option<Elements>,
}

impl KeptTable {
    pub fn new(ruleset: Ruleset, set: &'static str, fill: fn(&Ruleset, &mut Batch)) -> Self {
        Self {
            ruleset,
            set,
            fill,
            nft: None,
            generation: None,
            rules: Rules::new(),
            elements: None,
        }
    }

    /// Brings the table to these elements; `None` removes it.
    pub fn update(&mut self, wanted: Option<Elements>) -> Result<(), NftError> {
        let before = std::mem::replace(&mut self.elements, wanted);
        if self.generation.is_some() && before == self.elements {
            return Ok(());
        }
        // A change fails if another program has removed the table.
        if let (Some(_), Some(before), Some(wanted)) =
            (self.generation, before, self.elements.clone())
            && self.change(&before, &wanted).is_ok()
        {
            return Ok(());
        }
        self.build()
    }

    /// Makes the table anew if another program has changed it. Returns whether that was necessary.
    pub fn restore(&mut self) -> Result<bool, NftError> {
        if self.is_unchanged()? {
            return Ok(false);
        }
        self.build()?;
        Ok(true)
    }

    /// Like [`Self::update`], unless another process has replaced the table.
    pub fn replace_own(&mut self, wanted: Option<Elements>) -> Result<(), NftError> {
        if self.is_unchanged()? {
            return self.update(wanted);
        }
        // Later calls must not take the table for this process's own.
        self.generation = None;
        Ok(())
    }

    /// Whether the table has its rules and elements. After a change of nf_tables, which is usually one of another
    /// table, the kernel is asked.
    fn is_unchanged(&mut self) -> Result<bool, NftError> {
        let Some(expected) = self.generation else {
            return Ok(false);
        };
        if self.elements.is_none() {
            return Ok(true);
        }
        let (table, set) = (self.ruleset.table.clone(), self.set);
        let nft = self.nft()?;
        let generation = nft.generation()?;
        if expected == generation {
            return Ok(true);
        }
        if rules(nft, &table)? != self.rules {
            return Ok(false);
        }
        let current = elements(self.nft()?, &table, set)?;
        self.generation = Some(generation);
        Ok(Some(current) == self.elements)
    }

    fn nft(&mut self) -> Result<&mut Nft, NftError> {
        match &mut self.nft {
            Some(nft) => Ok(nft),
            none => Ok(none.insert(Nft::open()?)),
        }
    }

    fn build(&mut self) -> Result<(), NftError> {
        self.generation = None;
        let (ruleset, wanted) = (self.ruleset.clone(), self.elements.clone());
        let generation = self.nft()?.generation()?;
        let mut batch = self.nft()?.batch();
        let table = &ruleset.table;
        let name = |attributes: &mut AttributeWriter<'_>| attributes.text(1, table);
        // Ensures that there is a table to delete.
        batch.add(kind::NEW_TABLE, CREATE, name);
        batch.add(kind::DELETE_TABLE, 0, name);
        if wanted.is_some() {
            batch.add(kind::NEW_TABLE, CREATE, name);
            (self.fill)(&ruleset, &mut batch);
        }
        let added = wanted
            .iter()
            .flatten()
            .map(|element| (kind::NEW_ELEMENTS, element));
        let commits = self.commit(batch, added)?;
        self.rules = if wanted.is_none() {
            Rules::new()
        } else {
            rules(self.nft()?, table)?
        };
        // Changes by other programs lead to another generation. After one in these moments, the rules that were just read
        // may be theirs, so the state stays unknown.
        let expected = generation.wrapping_add(commits);
        self.generation = (self.nft()?.generation()? == expected).then_some(expected);
        Ok(())
    }

    /// Adds and deletes the elements that differ.
    fn change(&mut self, before: &Elements, wanted: &Elements) -> Result<(), NftError> {
        let left = before
            .iter()
            .filter(|(key, value)| wanted.get(*key) != Some(value));
        let left = left.map(|element| (kind::DELETE_ELEMENTS, element));
        let new = wanted
            .iter()
            .filter(|(key, value)| before.get(*key) != Some(value));
        let new = new.map(|element| (kind::NEW_ELEMENTS, element));
        let batch = self.nft()?.batch();
        let commits = self.commit(batch, left.chain(new))?;
        self.generation = self
            .generation
            .map(|generation| generation.wrapping_add(commits));
        Ok(())
    }

    /// Commits a batch together with changes of elements, as far as they fit into it. Returns the number of commits.
    fn commit<'a>(
        &mut self,
        mut batch: Batch,
        changes: impl Iterator<Item = (u8, (&'a Vec<u8>, &'a Vec<u8>))>,
    ) -> Result<u32, NftError> {
        let (ruleset, set) = (self.ruleset.clone(), self.set);
        let nft = self.nft()?;
        let mut commits = 1;
        for (kind, (key, value)) in changes {
            if batch.len() > nft.batch_bytes_max() {
                nft.commit(batch)?;
                batch = nft.batch();
                commits += 1;
            }
            ruleset.element(&mut batch, kind, set, key, value);
        }
        nft.commit(batch)?;
        Ok(commits)
    }
}
