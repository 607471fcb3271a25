//! The agent's side of `sidecar join`, and of `sidecar invite` on a host without a key.
//!
//! A command changes one thing, the stored join line, and only after the line's cluster has admitted this host. The agent then
//! starts anew in its process, as it would with that line in its settings. Its data plane goes on meanwhile.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use ::api::{http::JoinRequest, schema::Joined};
use cluster::{
    join::{is_own, resolve},
    known_members::KnownMembers,
    seeds::{LineSource, Seed, Seeds},
};
use host::{state_file::StateDirectory, task::blocking, text::some_of};
use keys::{
    candidate::{Admission, Candidate},
    files,
    key_file::GossipKeys,
    line_file::{self, LINE_FILE},
    start::StoredCluster,
    store::KeyStore,
    token::JoinToken,
};
use memberlist::Handle;
use problem::Problem;
use tokio::sync::mpsc;
use tracing::info;

use super::{Agent, host_keys::host_settings};
use crate::{
    config::{AgentFlags, Config, Purpose, seeds_of},
    signals::Stop,
};

/// Part of the agent in problems.
const PART: &str = "join";
/// Maximum number of hosts that a message names.
const NAMED_MAX: usize = 4;

/// Receiver of the commands. It takes one at a time, and completes it even if its client has gone.
pub(super) struct JoinCommands {
    requests_rx: mpsc::Receiver<JoinRequest>,
    gossip: Handle,
    keys: Option<Arc<KeyStore>>,
    directory: StateDirectory,
}

/// A join line that is stored, and not in use yet.
pub(super) struct NewLine {
    /// The configuration with it.
    pub(super) config: Config,
    /// [`Stop::Leave`] if it is of another cluster than the present members.
    pub(super) stop: Stop,
}

/// The answer to a command, and its effect.
type Outcome = Result<(Joined, Option<NewLine>), Problem>;

impl JoinCommands {
    pub(super) fn new(
        gossip: &Handle,
        keys: Option<Arc<KeyStore>>,
        directory: &StateDirectory,
    ) -> (Self, mpsc::Sender<JoinRequest>) {
        let (requests_tx, requests_rx) = mpsc::channel(1);
        let commands = Self {
            requests_rx,
            gossip: gossip.clone(),
            keys,
            directory: directory.clone(),
        };
        (commands, requests_tx)
    }

    /// Carries out commands until one has stored a line.
    pub(super) async fn next_line(&mut self, agent: &Agent, flags: &AgentFlags) -> NewLine {
        while let Some(JoinRequest { order, reply_tx }) = self.requests_rx.recv().await {
            let outcome = match order.line.as_deref().map(JoinToken::parse) {
                None => self.begin_cluster(agent, flags).await,
                Some(Ok(token)) => self.join(agent, flags, token, order.may_leave).await,
                Some(Err(error)) => {
                    Err(Problem::failed(PART, "the line is not valid").because(error))
                }
            };
            let (reply, new_line) = match outcome {
                Ok((joined, new_line)) => (Ok(joined), new_line),
                Err(problem) => (Err(problem), None),
            };
            // The client may have been interrupted.
            let _ = reply_tx.send(reply);
            if let Some(new_line) = new_line {
                info!("this host has a new join line in {LINE_FILE}; starting anew with it");
                self.requests_rx.close();
                return new_line;
            }
        }
        std::future::pending().await
    }

    /// Prepares the state directory for the new line, once the agent has stopped writing to it.
    pub(super) async fn finish(self, new_line: &NewLine) {
        if new_line.stop == Stop::Leave {
            blocking(move || KnownMembers::forget(&self.directory)).await;
        }
    }

    /// Makes this host the first one of a private cluster.
    async fn begin_cluster(&self, agent: &Agent, flags: &AgentFlags) -> Outcome {
        let config = &agent.config;
        if config.gossip_security.keys != GossipKeys::None {
            return Ok((Joined::default(), None));
        }
        let (seeds, unresolved) = resolve(&config.join_settings(), &agent.resolver).await;
        let seeds = seeds
            .into_iter()
            .filter(|(address, _)| !self.is_own(agent, *address));
        let seeds = seeds.map(|(_, seed)| seed).chain(unresolved.into_keys());
        let mut others = self.known_peers(agent).await;
        if others.is_empty() {
            others.extend(seeds.map(|seed| seed.to_string()));
        }
        if !others.is_empty() {
            let others = some_of(others, NAMED_MAX);
            return Err(Problem::failed(PART, "this agent has no join line")
                .because(format!(
                    "it is in a cluster with {others} in plain text, which a key would cut off"
                ))
                .fix("convert that cluster with the line of `sidecar join-token`"));
        }
        let (directory, name) = (self.directory.clone(), config.node_name.clone());
        let key = blocking(move || files::first_key(&directory, &name)).await;
        let token = JoinToken {
            key: key.map_err(not_stored)?,
            is_invitation: false,
            is_open: false,
            is_private: false,
            cluster_name: config.cluster_name.clone(),
            // The others join this host, and it remembers them.
            seeds: Vec::new(),
        };
        let config = config_with(flags, &token)?;
        self.store(token, config, Stop::Restart, None).await
    }

    async fn join(
        &self,
        agent: &Agent,
        flags: &AgentFlags,
        token: JoinToken,
        may_leave: bool,
    ) -> Outcome {
        let next = config_with(flags, &token)?;
        let candidate = self.candidate(agent, &token, &next).await?;
        let seeds = LineSeeds::resolve(agent, &token, &next, &self.gossip).await;
        let has_live_peers = self.gossip.members().len() > 1;
        let is_member = self
            .keys
            .as_ref()
            .is_some_and(|keys| keys.require_membership().is_ok());
        let is_known = candidate.cluster == StoredCluster::Same;
        // The first host of a cluster takes a line that it has printed itself.
        let is_own_line = is_known && seeds.has_own;
        let is_same_privacy =
            next.gossip_security.is_private == agent.config.gossip_security.is_private;
        if is_member && is_known && is_same_privacy && (has_live_peers || is_own_line) {
            let has_peers = has_live_peers;
            return Ok((
                Joined {
                    has_peers,
                    ..Joined::default()
                },
                None,
            ));
        }
        if next.line_source() != Some(LineSource::Stored) {
            return Err(key_in_settings(&agent.config));
        }
        // A cluster in plain text is converted with a line of one of its hosts.
        let converts = token.is_open && self.keys.is_none() && (seeds.has_member || is_own_line);
        let stays = converts || (is_member && is_known);
        if !stays && !may_leave {
            self.require_no_peers(agent).await?;
        }
        let admission = match (converts, is_own_line) {
            (true, _) => has_live_peers.then(Admission::default),
            (false, true) if !candidate.is_expelled() => None,
            _ => Some(seeds.apply(&candidate).await?),
        };
        let stop = if stays { Stop::Restart } else { Stop::Leave };
        self.store(token, next, stop, admission).await
    }

    async fn candidate(
        &self,
        agent: &Agent,
        token: &JoinToken,
        next: &Config,
    ) -> Result<Candidate, Problem> {
        let (directory, gossip) = (self.directory.clone(), self.gossip.clone());
        let (token, next, ip) = (token.clone(), next.clone(), agent.advertised());
        let prepare = move || Candidate::new(&directory, &token, host_settings(&next, ip), gossip);
        let candidate = blocking(prepare).await;
        candidate.map_err(|error| Problem::failed(PART, "cannot make a key pair").because(error))
    }

    /// Stores a line. Without an `admission`, this is the first host of its cluster.
    async fn store(
        &self,
        token: JoinToken,
        config: Config,
        stop: Stop,
        admission: Option<Admission>,
    ) -> Outcome {
        let path = self.directory.path().unwrap_or("".as_ref()).to_owned();
        blocking(move || line_file::write(&path, &token))
            .await
            .map_err(not_stored)?;
        let joined = Joined {
            restarts: true,
            has_peers: admission.is_some(),
            cannot_connect: admission.and_then(|admission| admission.cannot_connect),
        };
        Ok((joined, Some(NewLine { config, stop })))
    }

    fn is_own(&self, agent: &Agent, address: SocketAddr) -> bool {
        is_own(address, agent.advertised(), self.gossip.local_addr())
    }

    /// Returns the names of the other hosts of this host's cluster, including those that are down and may return.
    async fn known_peers(&self, agent: &Agent) -> Vec<String> {
        let live = self.gossip.members().into_iter().map(|member| member.name);
        let lost = self.gossip.lost().await.into_iter().map(|lost| lost.name);
        let mut names = Vec::from_iter(live.chain(lost));
        names.retain(|name| *name != agent.config.node_name);
        if let Some(keys) = &self.keys {
            let (trust, is_member) = (keys.trust(), keys.require_membership().is_ok());
            names.retain(|name| is_member && !trust.roster.is_expelled_name(name));
        }
        names
    }

    async fn require_no_peers(&self, agent: &Agent) -> Result<(), Problem> {
        let peers = self.known_peers(agent).await;
        if peers.is_empty() {
            return Ok(());
        }
        let what = format!(
            "this host is in a cluster with {}",
            some_of(peers, NAMED_MAX)
        );
        let problem = Problem::failed(PART, what).because("the line is not of that cluster");
        Err(problem.fix("to leave it, repeat the command with --force"))
    }
}

/// The seeds in a line.
struct LineSeeds {
    settings: Seeds,
    /// The addresses of other hosts.
    addresses: BTreeMap<SocketAddr, Seed>,
    unresolved: Option<Problem>,
    /// Whether one is this host.
    has_own: bool,
    /// Whether one is another live member.
    has_member: bool,
}

impl LineSeeds {
    async fn resolve(agent: &Agent, token: &JoinToken, next: &Config, gossip: &Handle) -> Self {
        let settings = Seeds {
            list: seeds_of(token),
            ..next.join_settings()
        };
        let (mut addresses, unresolved) = resolve(&settings, &agent.resolver).await;
        let count = addresses.len();
        addresses.retain(|address, _| !is_own(*address, agent.advertised(), gossip.local_addr()));
        let members = gossip.members();
        Self {
            has_own: addresses.len() < count,
            has_member: members
                .iter()
                .any(|member| addresses.contains_key(&member.addr)),
            unresolved: unresolved.into_values().next(),
            settings,
            addresses,
        }
    }

    /// Asks the seeds to admit this host.
    async fn apply(&self, candidate: &Candidate) -> Result<Admission, Problem> {
        let mut in_order = Vec::new();
        for seed in &self.settings.list {
            let of_seed = self.addresses.iter().filter(|(_, other)| *other == seed);
            in_order.extend(of_seed.map(|(address, _)| *address));
        }
        match candidate.apply(&in_order).await {
            Ok(admission) => Ok(admission),
            Err(Some((address, error))) => Err(self.settings.problem(&self.addresses[&address], error.kind, error.reason)),
            Err(None) => Err(self.unresolved.clone().unwrap_or_else(|| {
                Problem::failed(PART, "the line names no other host")
                    .because("it was made on a machine with the address of this one, which does not have its key")
                    .fix("run this on a member, and use its line")
                    .run("sudo sidecar invite")
            })),
        }
    }
}

/// Returns the configuration with which the agent starts once it has stored this line.
fn config_with(flags: &AgentFlags, token: &JoinToken) -> Result<Config, Problem> {
    let config = flags.resolve_with_line(Purpose::Agent, &|_| Ok(Some(token.clone())));
    config.map_err(|errors| {
        let errors = Vec::from_iter(errors.iter().map(ToString::to_string));
        Problem::failed(PART, "the settings are not usable with the line")
            .because(errors.join("; "))
    })
}

fn key_in_settings(config: &Config) -> Problem {
    let variable = match config.gossip_security.keys {
        GossipKeys::File(_) => "SIDECAR_GOSSIP_KEY_FILE",
        GossipKeys::Given(_) => "SIDECAR_GOSSIP_KEY",
        GossipKeys::Token(_) | GossipKeys::None => "SIDECAR_JOIN",
    };
    Problem::failed(PART, format!("the agent's settings have {variable}, which takes precedence"))
        .fix("replace it by this line as SIDECAR_JOIN, or remove it and repeat the command; restart the agent after either change")
}

fn not_stored(error: std::io::Error) -> Problem {
    Problem::failed(PART, "cannot store the line in SIDECAR_STATE_DIR")
        .because(error)
        .fix("make that directory writable, and repeat the command")
}
