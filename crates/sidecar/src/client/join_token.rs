//! `sidecar join-token`: prints the line with which hosts join a private cluster, and changes its keys.
//!
//! The secret is read from the state directory, and never from the API. The agent changes the keys of the cluster; this
//! command only asks for it.

use std::{collections::BTreeSet, path::Path, time::Duration};

use clap::Args;
use keys::{
    change::new_key,
    document::{KeyDocument, Protection, StoredKeys},
    key_file::{self, GossipKeys},
    store::{self, Proof},
    token::{JoinToken, SEED_PORT, VARIABLE},
};
use serde::Deserialize;

use super::{
    Exit, Failure,
    address::Connection,
    api::Agent,
    documents::{Host, Hosts},
    output::{Output, tell},
    settings::Settings,
};
use crate::{
    agent::{advertise_address, other_addresses},
    config::{AgentFlags, Config, HIDDEN, Seed, environment},
};
use net::percent_encoded;

/// Maximum number of hosts in a token: one that answers is enough.
const SEEDS_MAX: usize = 3;
/// Time for a change of the keys to reach all hosts.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Give all hosts a new key and encrypt with it; the old one stays valid until --finish.
    #[arg(long, group = "change")]
    rotate: bool,
    /// Retire old keys, and reject gossip in plain text.
    #[arg(long, group = "change")]
    finish: bool,
    /// Return to gossip in plain text.
    #[arg(long, group = "change")]
    open: bool,
    /// Host that may lose contact because of the change; may be repeated.
    #[arg(long, value_name = "HOST", requires = "change")]
    without: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let agent = Agent::of(&options.connection)?;
    if !agent.place.is_this_host() {
        let text = "join-token reads the key from the state directory of this host: run it on the host itself";
        return Err(Failure::usage(text));
    }
    let running = match Running::of(&agent).await {
        Ok(running) => Some(running),
        Err(failure) if failure.exit == Exit::Unreachable => None,
        Err(failure) => return Err(failure),
    };
    if let Some(change) = options.change() {
        if running.is_none() {
            return Err(Failure::new(
                Exit::Unreachable,
                "no agent runs on this host: start it first, as it changes the keys of all hosts",
            ));
        }
        let config = running.as_ref().map(Running::config).transpose()?;
        let directory = config.and_then(|it| it.state_dir);
        if !options
            .request(&agent, change, directory.as_deref())
            .await?
        {
            return Ok(Exit::No);
        }
        if options.open {
            tell(
                "gossip is in plain text; now remove SIDECAR_JOIN on one host after the other, set SIDECAR_SEEDS, and \
                 restart the agent",
            );
            return Ok(Exit::Ok);
        }
    }
    let config = match &running {
        Some(running) => running.config()?,
        None => flags.resolve().map_err(|errors| {
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            Failure::no(errors.join("; "))
        })?,
    };
    let token = token(&config, running.as_ref()).await?;
    output.write(&format!("{VARIABLE}={}\n", *token.encode()))?;
    if token.is_open {
        tell(
            "gossip of this cluster is in plain text: set this line on one host after the other and restart its agent, \
             then run `sidecar join-token --finish`",
        );
    }
    Ok(Exit::Ok)
}

/// The running agent of this host.
struct Running {
    settings: Settings,
    hosts: Hosts,
}

/// Result of a change of the keys.
#[derive(Debug, Deserialize)]
struct ChangeReport {
    done: bool,
    hosts: Vec<HostProblem>,
}

#[derive(Debug, Deserialize)]
struct HostProblem {
    name: String,
    problem: String,
}

impl Options {
    fn change(&self) -> Option<&'static str> {
        match (self.rotate, self.finish, self.open) {
            (true, ..) => Some("rotate"),
            (_, true, _) => Some("finish"),
            (.., true) => Some("open"),
            _ => None,
        }
    }

    /// Asks the agent for a change. Returns whether it is complete, and lists the hosts that do not follow it.
    async fn request(
        &self,
        agent: &Agent,
        change: &str,
        directory: Option<&Path>,
    ) -> Result<bool, Failure> {
        let directory = directory.ok_or_else(no_directory)?;
        let proof = match Proof::create(directory) {
            // The agent was started without a join token, and says so itself.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            proof => Some(proof.map_err(|error| trouble(directory, &error))?),
        };
        let text = proof.as_ref().map_or("", |proof| &proof.text);
        let mut path = format!("/api/v2/gossip-keys/{change}?proof={text}");
        if !self.without.is_empty() {
            let without: Vec<String> = self.without.iter().map(|it| percent_encoded(it)).collect();
            path.push_str(&format!("&without={}", without.join(",")));
        }
        let answer = agent.command(&path, CHANGE_TIMEOUT).await?;
        let report: ChangeReport = answer.map_err(Failure::no)?.read()?;
        for HostProblem { name, problem } in &report.hosts {
            tell(&format!("{name} {problem}"));
        }
        if !report.done {
            tell(
                "the change is not complete, and no host has lost contact: solve this and repeat the command, or accept \
                 the loss of a host with --without HOST",
            );
        } else if self.rotate {
            tell(
                "gossip is encrypted with a new key; the old one is valid until you run `sidecar join-token --finish`",
            );
        }
        Ok(report.done)
    }
}

impl Running {
    async fn of(agent: &Agent) -> Result<Self, Failure> {
        Ok(Self {
            settings: agent.read("/api/v2/settings").await?,
            hosts: agent.read("/api/v2/hosts").await?,
        })
    }

    fn config(&self) -> Result<Config, Failure> {
        self.settings.config(&environment()).map_err(|_| {
            Failure::no("the running agent has settings that this version does not know")
        })
    }

    /// Whether the agent was started with a join token.
    fn has_token(&self) -> bool {
        self.settings.value(VARIABLE) == Some(HIDDEN)
    }

    /// Whether the agent's operator has given it a key.
    fn has_hidden_key(&self) -> bool {
        self.settings.value("SIDECAR_GOSSIP_KEY") == Some(HIDDEN)
    }

    fn live_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.hosts.iter().filter(|host| host.state == "alive")
    }

    /// Addresses of live agents, this one first.
    fn seeds(&self) -> Vec<String> {
        let mut agents: Vec<&Host> = self
            .live_hosts()
            .filter(|it| it.kind == "sidecar")
            .collect();
        agents.sort_by_key(|host| !host.own);
        let addresses = agents.into_iter().filter_map(|it| it.address.as_deref());
        addresses.map(without_port).take(SEEDS_MAX).collect()
    }
}

/// Leaves out the default port of a seed.
fn without_port(seed: &str) -> String {
    match seed.strip_suffix(&format!(":{SEED_PORT}")) {
        Some(host) => host.trim_matches(['[', ']']).to_owned(),
        None => seed.to_owned(),
    }
}

/// Returns the token of this host's cluster, with a new key if there is none yet.
async fn token(config: &Config, running: Option<&Running>) -> Result<JoinToken, Failure> {
    let document = match (&config.gossip_security.keys, running) {
        (GossipKeys::File(path), _) => {
            let keyring = key_file::load_file(path).await;
            let keyring = keyring.map_err(|error| Failure::no(error.to_string()))?;
            with_key(keyring.primary().clone(), false)
        }
        (GossipKeys::Given(keyring), _) => with_key(keyring.primary().clone(), false),
        (_, Some(running)) if running.has_hidden_key() => {
            return Err(Failure::no(
                "this host's key is in SIDECAR_GOSSIP_KEY: run the command with the same variable, or use a key file",
            ));
        }
        (GossipKeys::Token(token), None) => {
            let directory = config.state_dir.as_deref();
            let stored = directory.map(read_keys).transpose()?.flatten();
            token_of(&KeyDocument::resumed(stored.as_ref(), token))
        }
        _ => stored(config, running)?,
    };
    let seeds = match running {
        Some(running) => running.seeds(),
        None => {
            let address = advertise_address(config).map_err(|error| {
                Failure::no(format!("{error:#}; set SIDECAR_ADVERTISE_IP to the address at which other hosts reach this one"))
            })?;
            if let Some(other) = other_addresses(config, address).first() {
                tell(&format!(
                    "hosts join at {address}; if they do not reach it, run `SIDECAR_ADVERTISE_IP={other} sidecar join-token`"
                ));
            }
            let own = Seed {
                host: address.to_string(),
                port: config.gossip_bind.port(),
            };
            let others = config.seeds.iter().filter(|seed| **seed != own);
            let seeds = [&own].into_iter().chain(others).take(SEEDS_MAX);
            seeds.map(|seed| without_port(&seed.to_string())).collect()
        }
    };
    Ok(JoinToken {
        cluster_name: config.cluster_name.clone(),
        seeds,
        ..document
    })
}

fn token_of(document: &KeyDocument) -> JoinToken {
    let is_open = document.protection != Protection::Private;
    with_key(document.primary().clone(), is_open)
}

fn with_key(key: memberlist::Key, is_open: bool) -> JoinToken {
    JoinToken {
        key,
        is_open,
        cluster_name: String::new(),
        seeds: Vec::new(),
    }
}

fn read_keys(directory: &Path) -> Result<Option<StoredKeys>, Failure> {
    store::read(directory).map_err(|error| trouble(directory, &error))
}

/// Returns the key in the state directory. Creates one for a cluster that has none.
fn stored(config: &Config, running: Option<&Running>) -> Result<JoinToken, Failure> {
    let directory = config.state_dir.as_deref().ok_or_else(no_directory)?;
    let document = read_keys(directory)?.map(|stored| stored.document);
    let has_token = running.is_some_and(Running::has_token);
    // Without a token, a running agent gossips in plain text with the hosts that it knows.
    let others = running.filter(|_| !has_token);
    let is_open = others.is_some_and(|it| it.live_hosts().count() > 1);
    if let Some(running) = others.filter(|_| is_open) {
        list_lost_hosts(running);
    }
    // Private keys beside hosts in plain text are left from an earlier time: an agent that started with them would lose
    // contact, and other hosts may have newer ones.
    let is_usable = |it: &KeyDocument| has_token || !is_open || it.protection == Protection::Open;
    if let Some(document) = document.filter(is_usable) {
        return Ok(token_of(&document));
    }
    if has_token {
        return Err(Failure::no(format!(
            "the agent cannot store its key in {}: use the SIDECAR_JOIN with which it was started",
            directory.display()
        )));
    }
    let key = new_key().map_err(|error| Failure::no(error.to_string()))?;
    let token = with_key(key, is_open);
    let begun = store::begin(directory, KeyDocument::of(&token));
    begun.map_err(|error| trouble(directory, &error))?;
    Ok(token)
}

fn no_directory() -> Failure {
    Failure::no("SIDECAR_STATE_DIR is empty: the key of the cluster has no place on this host")
}

fn trouble(directory: &Path, error: &std::io::Error) -> Failure {
    let remedy = match error.kind() {
        std::io::ErrorKind::PermissionDenied => "; run the command as root",
        _ => "",
    };
    let file = directory.join(store::FILE);
    Failure::no(format!("cannot use {}: {error}{remedy}", file.display()))
}

/// Lists the hosts that cannot be part of a private cluster.
fn list_lost_hosts(running: &Running) {
    let others = running.live_hosts().filter(|it| it.kind != "sidecar");
    let others: BTreeSet<String> = others
        .map(|it| format!("{} ({})", it.name, it.kind))
        .collect();
    if !others.is_empty() {
        let others: Vec<String> = others.into_iter().collect();
        tell(&format!(
            "these hosts cannot read encrypted gossip and would be lost: {}",
            others.join(", ")
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs};

    use keys::store::KeyStore;
    use serde_json::json;

    use super::*;
    use crate::config::Flags;

    /// A host with a state directory.
    struct OwnHost(tempfile::TempDir);

    impl OwnHost {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn config(&self, more: &[(&str, &str)]) -> Config {
            let directory = self.0.path().to_str().unwrap();
            let own = [
                ("SIDECAR_STATE_DIR", directory),
                ("SIDECAR_ADVERTISE_IP", "10.77.0.1"),
            ];
            let variables = own.iter().chain(more).copied();
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
            Config::resolve(&Flags::new(), &BTreeMap::from_iter(variables), "h1").unwrap()
        }

        async fn token(&self, running: Option<&Running>) -> JoinToken {
            token(&self.config(&[]), running).await.unwrap()
        }

        /// Keys that the agent has stored.
        fn keys(&self) -> Option<String> {
            fs::read_to_string(self.0.path().join(store::FILE)).ok()
        }

        /// Stores keys as an agent does that starts with this token.
        fn start(&self, token: &JoinToken) -> KeyDocument {
            let directory = net::state_file::StateDirectory::open(self.0.path(), true);
            KeyStore::open(directory, token, "h1").document()
        }

        fn store(&self, document: KeyDocument) {
            store::begin(self.0.path(), document).unwrap();
        }
    }

    /// An agent in plain text that knows three hosts.
    fn in_plain_text() -> Running {
        let host = |name: &str| json!({ "name": name, "state": "alive", "kind": "sidecar" });
        let hosts = json!({ "hosts": [host("h1"), host("h2"), host("h3")] });
        Running {
            settings: serde_json::from_value(json!({ "settings": [] })).unwrap(),
            hosts: serde_json::from_value(hosts).unwrap(),
        }
    }

    #[tokio::test]
    async fn printing_the_line_changes_no_keys() {
        let host = OwnHost::new();
        let open = host.token(Some(&in_plain_text())).await;
        assert!(open.is_open);
        host.start(&open);
        let before = host.keys();
        let stopped = host.token(None).await;
        assert!(stopped.is_open && stopped.key == open.key);
        assert_eq!(host.keys(), before);
        let private = KeyDocument::of(&open).protected(Protection::Private);
        host.store(private);
        let before = host.keys();
        assert!(!host.token(None).await.is_open);
        assert_eq!(host.keys(), before);
    }

    #[tokio::test]
    async fn keys_of_an_earlier_private_cluster_are_not_used_in_a_conversion() {
        let host = OwnHost::new();
        let earlier = host.token(None).await;
        assert!(!earlier.is_open);
        let now = host.token(Some(&in_plain_text())).await;
        assert!(now.is_open && now.key != earlier.key);
        // Another host has stored the earlier keys.
        let other = OwnHost::new();
        other.start(&earlier);
        assert_eq!(other.start(&now).protection, Protection::Open);
    }

    #[tokio::test]
    async fn stored_keys_take_precedence_over_an_older_line() {
        let host = OwnHost::new();
        let older = host.token(None).await;
        let document = KeyDocument::of(&older);
        let document = document.with_next(new_key().unwrap()).unwrap();
        let document = document.with_next_in_use();
        host.store(document.clone());
        let config = host.config(&[(VARIABLE, &older.encode())]);
        let printed = token(&config, None).await.unwrap();
        assert_eq!(printed.key, *document.primary());
    }

    #[tokio::test]
    async fn a_token_has_all_seeds_with_their_ports() {
        let host = OwnHost::new();
        let config = host.config(&[("SIDECAR_SEEDS", "10.77.0.10,10.77.0.1,10.77.0.2:7950")]);
        let printed = token(&config, None).await.unwrap();
        assert_eq!(printed.seeds, ["10.77.0.1", "10.77.0.10", "10.77.0.2:7950"]);
        let line = printed.encode();
        let reader = host.config(&[(VARIABLE, &line), ("SIDECAR_BIND_PORT", "7950")]);
        let seeds: Vec<String> = reader.seeds.iter().map(ToString::to_string).collect();
        assert_eq!(
            seeds,
            ["10.77.0.1:7946", "10.77.0.10:7946", "10.77.0.2:7950"]
        );
    }
}
