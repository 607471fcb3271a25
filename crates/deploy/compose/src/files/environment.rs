//! The variables that `sidecar up` forwards from the user's shell. A host stores them in its record
//! of uploads, which other users cannot read.

use std::{
    collections::BTreeMap,
    env::{self, VarError},
    io,
};

use serde::{Deserialize, Serialize};

/// The variables listed in sidecar.yaml. Values may be secrets; `None` means unset.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("{:?}", self.0.keys())]
pub struct ForwardedVariables(pub BTreeMap<String, Option<String>>);

impl ForwardedVariables {
    pub fn from_shell(names: &[String]) -> io::Result<Self> {
        let read = |name: &String| match env::var(name) {
            Err(VarError::NotUnicode(_)) => Err(io::Error::other(format!(
                "the value of {name} is not UTF-8"
            ))),
            value => Ok((name.clone(), value.ok())),
        };
        names.iter().map(read).collect::<io::Result<_>>().map(Self)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The variables that have a value.
    pub fn values(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0
            .iter()
            .filter_map(|(name, value)| Some((name, value.as_ref()?)))
    }

    /// The names of the variables without a value.
    pub fn unset_names(&self) -> impl Iterator<Item = &String> {
        self.0.keys().filter(|name| self.get(name).is_none())
    }

    pub fn get(&self, name: &str) -> Option<&String> {
        self.0.get(name)?.as_ref()
    }

    /// A hash of each value, by which hosts can be compared without sending secrets back.
    pub fn value_hashes(&self) -> BTreeMap<String, u64> {
        let digests = self
            .values()
            .map(|(name, value)| (name.clone(), sys::fnv1a(value.bytes())));
        digests.collect()
    }

    /// Gives each variable that has no value the value that it has in `stored`, if any.
    pub(super) fn fill_unset_from(&mut self, stored: &Self) {
        for (name, value) in self.0.iter_mut().filter(|(_, value)| value.is_none()) {
            *value = stored.0.get(name).cloned().flatten();
        }
    }
}
