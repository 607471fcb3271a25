//! A server that keeps rewriting a file, in a mount that looks like configuration. Pure.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::Project;

#[derive(Debug, Clone)]
pub(in crate::spread) struct Ledger {
    /// Differs between all servers of all seeds.
    name: String,
    /// Whether the mount is a directory below `/etc`. Otherwise it is a file of the project.
    is_below_etc: bool,
    pub(in crate::spread) has_hooks: bool,
}

impl Ledger {
    /// Its path, on a host with this project directory and this `/etc/opt`.
    pub(in crate::spread) fn path(&self, project: &Path, etc: &Path) -> PathBuf {
        match self.is_below_etc {
            true => etc.join(&self.name).join("records"),
            false => project.join(format!("{}.txt", self.name)),
        }
    }

    /// The path of the server's journal, relative to the project.
    pub(in crate::spread) fn journal(&self) -> String {
        format!("./{}.log", self.name)
    }
}

impl Project {
    pub(in crate::spread) fn ledger(&self, server: &str) -> Option<&Ledger> {
        self.ledgers.get(server)
    }

    pub(super) fn add_ledger(&mut self, server: &str, service: &mut Value) {
        let ledger = Ledger {
            name: format!("{}-{server}", self.name),
            is_below_etc: self.one_in(2),
            has_hooks: self.has_hooks,
        };
        let mount = match ledger.is_below_etc {
            true => format!("/etc/opt/{}:/ledger", ledger.name),
            false => format!("./{}.txt:/ledger/records", ledger.name),
        };
        service["volumes"] = json!([mount, format!("{}:/journal", ledger.journal())]);
        service["environment"]["LEDGER"] = json!("/ledger/records");
        service["environment"]["JOURNAL"] = json!("/journal");
        self.ledgers.insert(server.to_owned(), ledger);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_of_the_full_suite_have_both_kinds_of_ledger() {
        let mut kinds = Vec::new();
        for seed in [1, 2] {
            let ledgers = Project::new(seed, seed == 2).ledgers.into_values();
            kinds.extend(ledgers.map(|ledger| (seed, ledger.is_below_etc)));
        }
        assert_eq!(kinds, [(1, false), (2, true)]);
    }
}
