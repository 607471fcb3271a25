//! The one decision behind the agent's defaults for access: is the network trusted?
//!
//! It holds for a whole run of the agent. A host that gets a key resolves its configuration again
//! and restarts its components.

use keys::key_file::GossipKeySource;

use super::Config;

/// Whether a host trusts the machines that can reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkTrust {
    /// The host is part of a cluster without a key. Any machine can join that cluster, so there is
    /// no point in keeping it from the API or the services. Go Sidecar works like this.
    Open,
    /// A fresh installation, or a host with a key. It serves itself, its containers and the members
    /// of its cluster.
    Closed,
}

impl NetworkTrust {
    /// Decides for a host with this configuration. The first host of a cluster needs no seeds, so
    /// it also counts if the host remembers other members from plain-text gossip.
    pub fn of(config: &Config, remembers_plain_text_members: bool) -> Self {
        let has_key = config.gossip_security.keys != GossipKeySource::None;
        match !has_key && (!config.seeds.is_empty() || remembers_plain_text_members) {
            true => Self::Open,
            false => Self::Closed,
        }
    }

    /// Returns `true` for [`Self::Closed`].
    pub fn is_closed(self) -> bool {
        self == Self::Closed
    }
}

#[cfg(test)]
mod tests {
    use super::{NetworkTrust::*, *};
    use crate::FlagValues;

    #[test]
    fn only_seeds_or_remembered_members_without_a_key_open_a_host() {
        let key = ("SIDECAR_GOSSIP_KEY", "AAAAAAAAAAAAAAAAAAAAAA==");
        let seeds = ("SIDECAR_SEEDS", "127.0.0.1");
        for (variables, remembers, expected) in [
            (vec![], false, Closed),
            (vec![], true, Open),
            (vec![seeds], false, Open),
            (vec![key], true, Closed),
            (vec![key, seeds], true, Closed),
        ] {
            let environment = variables.iter().map(|&(a, b)| (a.to_owned(), b.to_owned()));
            let config = Config::resolve(&FlagValues::new(), &environment.collect(), "h1").unwrap();
            assert_eq!(
                NetworkTrust::of(&config, remembers),
                expected,
                "{variables:?}"
            );
        }
    }
}
