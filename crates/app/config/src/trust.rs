//! The one decision behind the agent's defaults for access: is the network trusted?
//!
//! It holds for a whole run of the agent. A host that gets a key resolves its configuration again
//! and restarts its components.

use api::http::Readers;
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
        match !has_key(config) && (!config.seeds.is_empty() || remembers_plain_text_members) {
            true => Self::Open,
            false => Self::Closed,
        }
    }

    /// Returns `true` for [`Self::Closed`].
    pub fn is_closed(self) -> bool {
        self == Self::Closed
    }

    /// Whether the host refuses all gossip: it is closed, and has no key to tell members by.
    pub fn refuses_peers(self, config: &Config) -> bool {
        self.is_closed() && !has_key(config)
    }

    /// Returns the clients that may list the services without a token.
    pub fn readers(self, config: &Config) -> Readers {
        match (config.api.token_reads, self) {
            (Some(true), _) => Readers::Host,
            (None, Self::Closed) => Readers::Cluster,
            (Some(false), _) | (None, Self::Open) => Readers::Everybody,
        }
    }
}

fn has_key(config: &Config) -> bool {
    config.gossip_security.keys != GossipKeySource::None
}

#[cfg(test)]
mod tests {
    use super::{NetworkTrust::*, *};
    use crate::FlagValues;

    fn config(variables: &[(&str, &str)]) -> Config {
        let environment = variables.iter().map(|&(a, b)| (a.to_owned(), b.to_owned()));
        Config::resolve(&FlagValues::new(), &environment.collect(), "h1").unwrap()
    }

    #[test]
    fn explicit_setting_decides_the_readers_of_any_host() {
        for (value, of_open, of_closed) in [
            ("", Readers::Everybody, Readers::Cluster),
            ("false", Readers::Everybody, Readers::Everybody),
            ("true", Readers::Host, Readers::Host),
        ] {
            let token = ("SIDECAR_API_TOKEN", "0123456789abcdef");
            let config = config(&[token, ("SIDECAR_API_TOKEN_READS", value)]);
            let readers = [Open, Closed].map(|trust| trust.readers(&config));
            assert_eq!(readers, [of_open, of_closed], "{value}");
        }
    }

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
            let config = config(&variables);
            assert_eq!(
                NetworkTrust::of(&config, remembers),
                expected,
                "{variables:?}"
            );
        }
    }
}
