//! The agent's side of `sidecar join`, and of `sidecar invite` on a host without a gossip key.
//!
//! These commands change only the stored *join line*, the token with a cluster's key and seeds.
//! `join` stores it only after that cluster has admitted this host. The agent then restarts within
//! its process, as if the line were set in `SIDECAR_JOIN`. Its data plane keeps running meanwhile.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};

use ::api::{http::JoinRequest, schema::JoinResponse};
use cluster_state::{
    join::{
        is_own_address,
        known_members::KnownMembers,
        resolve_seeds,
        seeds::{JoinLineSource, Seed, Seeds},
    },
    member_meta,
};
use config::{
    AgentFlags, Config, ConfigPurpose, advertise::advertise_address, seeds_from_join_token,
};
use keys::{
    commands::ReplaceJoinLineRequest,
    join::trial_join::{JoinLineTester, TrialJoinSuccess},
    key_file::GossipKeySource,
    store::{
        KeyStore,
        join_line_file::{self, JOIN_LINE_FILE_NAME},
        startup::StoredKeysClusterMatch,
        state_files::{self, GOSSIP_KEYS_FILE_NAME, NewClusterKeyError},
    },
    token::JoinToken,
};
use memberlist::{Handle, Subnet};
use net::bind_address;
use problem::Problem;
use sys::{
    files::state_file::StateDirectory, process::signals::StopMode, task::run_blocking_work,
    text::format_list_up_to,
};
use tokio::sync::mpsc;
use tracing::info;

use super::{Agent, host_keys::host_identity_settings};

/// The `part` (component name) of the problems that this module reports.
const PROBLEM_CATEGORY: &str = "join";
/// Maximum number of hosts that a message names.
const HOSTS_IN_MESSAGE_MAX: usize = 4;

/// Receives join requests and handles one at a time.
pub(super) struct JoinRequestHandler {
    requests_rx: mpsc::Receiver<JoinRequest>,
    gossip: Handle,
    keys: Option<Arc<KeyStore>>,
    directory: StateDirectory,
}

/// A join line (the token with a cluster's key and seeds) that is stored, but takes effect only
/// when the agent restarts.
pub(super) struct JoinTokenAwaitingRestart {
    /// The agent's configuration with the new join line.
    pub(super) config: Config,
    /// How to stop the running agent: [`StopMode::Restart`] if the host stays in its current
    /// cluster, and [`StopMode::Leave`] if it leaves that cluster.
    pub(super) stop: StopMode,
}

/// The result of validating a join request.
enum JoinRequestDecision {
    /// Nothing has to change: this host is already in the requested cluster.
    Keep,
    /// The agent should store this join line and restart with it. The `TrialJoinSuccess` shows that
    /// the new cluster has admitted this host. It is `None` if this host stays in its current
    /// cluster, or starts a new one.
    Take(
        JoinToken,
        Box<JoinTokenAwaitingRestart>,
        Option<TrialJoinSuccess>,
    ),
}

impl JoinRequestHandler {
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

    /// Handles join requests until one has stored a new join line.
    pub(super) async fn wait_for_new_join_line(
        &mut self,
        agent: &Agent,
        flags: &AgentFlags,
    ) -> JoinTokenAwaitingRestart {
        while let Some(JoinRequest {
            change,
            mut reply_tx,
        }) = self.requests_rx.recv().await
        {
            let decision = tokio::select! {
                decision = self.evaluate_join_request(agent, flags, change) => decision,
                () = reply_tx.closed() => Err(Problem::failed(PROBLEM_CATEGORY, "the command was interrupted")),
            };
            let outcome = async { self.apply_join_decision(decision?).await }.await;
            let (reply, new_line) = match outcome {
                Ok((joined, new_line)) => (Ok(joined), new_line),
                Err(problem) => (Err(problem), None),
            };
            // Ignore a failure to reply: the client may have disconnected.
            let _ = reply_tx.send(reply);
            if let Some(new_line) = new_line {
                info!(
                    "this host has a new join line in {JOIN_LINE_FILE_NAME}; restarting the agent to use \
                 it"
                );
                self.requests_rx.close();
                return new_line;
            }
            self.set_switching_cluster(false);
        }
        std::future::pending().await
    }

    /// Deletes the stored list of members if the new join line makes this host leave its current
    /// cluster. Call this only after the agent has stopped writing to the state directory.
    pub(super) async fn forget_members_if_leaving(self, new_line: &JoinTokenAwaitingRestart) {
        if new_line.stop == StopMode::Leave {
            run_blocking_work(move || KnownMembers::delete_file(&self.directory)).await;
        }
    }

    async fn evaluate_join_request(
        &self,
        agent: &Agent,
        flags: &AgentFlags,
        change: ReplaceJoinLineRequest,
    ) -> Result<JoinRequestDecision, Problem> {
        match change.line.as_deref().map(JoinToken::parse) {
            None => self.plan_new_cluster(agent, flags, change.address).await,
            Some(Ok(token)) => self.plan_join(agent, flags, token, change.may_leave).await,
            Some(Err(error)) => Err(Problem::failed(
                PROBLEM_CATEGORY,
                "the join line is not valid",
            )
            .with_cause(error)),
        }
    }

    async fn apply_join_decision(
        &self,
        decision: JoinRequestDecision,
    ) -> Result<(JoinResponse, Option<JoinTokenAwaitingRestart>), Problem> {
        let has_peers = self.has_live_peers();
        let JoinRequestDecision::Take(token, new_line, admission) = decision else {
            return Ok((
                JoinResponse {
                    has_peers,
                    ..JoinResponse::default()
                },
                None,
            ));
        };
        let directory = self.directory.clone();
        let write =
            move || join_line_file::write(directory.path().ok_or(io::ErrorKind::NotFound)?, &token);
        run_blocking_work(write)
            .await
            .map_err(|error| join_line_store_problem(self.directory.path(), &error))?;
        let joined = JoinResponse {
            restarts: true,
            has_peers: admission.is_some() || (has_peers && new_line.stop == StopMode::Restart),
            cannot_connect: admission.and_then(|admission| admission.cannot_connect),
        };
        Ok((joined, Some(*new_line)))
    }

    /// Plans the join line that makes this host the first member of a new private cluster.
    /// `address`, if given, is the address at which other hosts should reach this one.
    async fn plan_new_cluster(
        &self,
        agent: &Agent,
        flags: &AgentFlags,
        address: Option<IpAddr>,
    ) -> Result<JoinRequestDecision, Problem> {
        let (config, port) = (&agent.config, self.gossip.local_addr().port());
        // The new join line normally lists no seeds, because this host remembers the hosts that
        // join it.
        //
        // The exception is when `address` is one of this host's addresses but not the advertised
        // one. It then becomes the only seed, which makes this host advertise it: an agent that
        // finds one of its own addresses among its seeds advertises that address.
        let address = address
            .filter(|ip| *ip != agent.advertised_ip() && bind_address::host_has_address(*ip));
        let seeds = Vec::from_iter(address.map(|ip| SocketAddr::new(ip, port).to_string()));
        let token = match &config.gossip_security.keys {
            GossipKeySource::None => self.new_cluster_token(agent).await?,
            GossipKeySource::Token(token)
                if address.is_some() && self.is_alone_in_new_cluster(agent, token).await =>
            {
                token.clone()
            }
            _ => return Ok(JoinRequestDecision::Keep),
        };
        let token = JoinToken { seeds, ..token };
        let (config, stop) = (
            config_with_join_line(agent, flags, &token)?,
            StopMode::Leave,
        );
        Ok(JoinRequestDecision::Take(
            token,
            Box::new(JoinTokenAwaitingRestart { config, stop }),
            None,
        ))
    }

    /// Returns whether this host started a new cluster with `sidecar invite`, and no other host has
    /// joined since. `token` is the join line that this host currently uses.
    async fn is_alone_in_new_cluster(&self, agent: &Agent, token: &JoinToken) -> bool {
        agent.config.join_line_source() == Some(JoinLineSource::Stored)
            && !token.is_invitation
            && self.live_and_lost_peer_names(agent).await.is_empty()
    }

    /// Creates the join line (a key, and no seeds) for a host that has no gossip key yet. Fails if
    /// the host has peers or seeds, since a new key would cut it off from them.
    async fn new_cluster_token(&self, agent: &Agent) -> Result<JoinToken, Problem> {
        let config = &agent.config;
        let (seeds, unresolved) =
            resolve_seeds(&config.seeds_with_error_context(), &agent.resolver).await;
        let seeds = seeds
            .into_iter()
            .filter(|(address, _)| !self.is_this_host(agent, *address));
        let seeds = seeds.map(|(_, seed)| seed).chain(unresolved.into_keys());
        let mut others = self.live_and_lost_peer_names(agent).await;
        if others.is_empty() {
            others.extend(seeds.map(|seed| seed.to_string()));
        }
        if !others.is_empty() {
            let others = format_list_up_to(others, HOSTS_IN_MESSAGE_MAX);
            return Err(
                Problem::failed(PROBLEM_CATEGORY, "this agent has no join line")
                    .with_cause(format!(
                        "it is in a cluster with {others} in plain text, and a \
                     new key would disconnect it from them"
                    ))
                    .with_remedy(
                        "encrypt the existing cluster first: run `sidecar join-token`, and follow \
                 its instructions",
                    ),
            );
        }
        let (directory, name) = (self.directory.clone(), config.node_name.clone());
        let key =
            run_blocking_work(move || state_files::load_or_create_cluster_key(&directory, &name))
                .await;
        Ok(JoinToken {
            key: key.map_err(|error| key_creation_problem(self.directory.path(), error))?,
            is_invitation: false,
            is_open: false,
            is_private: false,
            cluster_name: config.cluster_name.clone(),
            seeds: Vec::new(),
        })
    }

    async fn plan_join(
        &self,
        agent: &Agent,
        flags: &AgentFlags,
        token: JoinToken,
        may_leave: bool,
    ) -> Result<JoinRequestDecision, Problem> {
        let config = config_with_join_line(agent, flags, &token)?;
        let candidate = self.prepare_trial_keys(agent, &token, &config).await?;
        let hosts =
            JoinTokenSeeds::resolve_from_join_token(agent, &token, &config, &self.gossip).await;
        let has_its_keys =
            candidate.cluster == StoredKeysClusterMatch::Same && !candidate.is_expelled();
        let uses_its_keys = has_its_keys
            && self
                .keys
                .as_ref()
                .is_some_and(|keys| keys.require_membership().is_ok());
        let is_own_line = has_its_keys && hosts.has_this_host;
        // This host has the join line's key, but that does not prove that it is already in the
        // line's cluster: the key may have been copied with a machine image. So also require that
        // the line lists this host or one of its peers.
        let is_in_its_cluster = uses_its_keys && (hosts.has_peer || hosts.has_this_host);
        let present = &agent.config.gossip_security;
        let is_line_in_use = present.keys == GossipKeySource::Token(token.clone());
        let is_repeated = is_line_in_use && uses_its_keys && self.has_live_peers();
        if is_repeated
            || (is_in_its_cluster && present.is_private == config.gossip_security.is_private)
        {
            return Ok(JoinRequestDecision::Keep);
        }
        if config.join_line_source() != Some(JoinLineSource::Stored) {
            return Err(existing_key_problem(&agent.config));
        }
        let converts_plain_text =
            token.is_open && self.keys.is_none() && (hosts.has_peer || is_own_line);
        if is_in_its_cluster || converts_plain_text {
            let stop = StopMode::Restart;
            return Ok(JoinRequestDecision::Take(
                token,
                Box::new(JoinTokenAwaitingRestart { config, stop }),
                None,
            ));
        }
        let returns_to_its_cluster = uses_its_keys && !self.has_live_peers();
        if !may_leave && !returns_to_its_cluster {
            self.require_no_peers(agent).await?;
        }
        self.set_switching_cluster(true);
        let admission = match is_own_line {
            true => None,
            false => Some(
                hosts
                    .request_admission(&candidate, &config.gossip_security.allow_from)
                    .await?,
            ),
        };
        let stop = StopMode::Leave;
        Ok(JoinRequestDecision::Take(
            token,
            Box::new(JoinTokenAwaitingRestart { config, stop }),
            admission,
        ))
    }

    async fn prepare_trial_keys(
        &self,
        agent: &Agent,
        token: &JoinToken,
        next: &Config,
    ) -> Result<JoinLineTester, Problem> {
        let (directory, gossip) = (self.directory.clone(), self.gossip.clone());
        // Choose the advertised address again: on a host with several networks, it depends on the
        // seeds, which the new join line changes.
        let ip = advertise_address(next).unwrap_or_else(|_| agent.advertised_ip());
        let (token, next) = (token.clone(), next.clone());
        let prepare = move || {
            JoinLineTester::new(
                &directory,
                &token,
                host_identity_settings(&next, ip),
                gossip,
            )
        };
        let candidate = run_blocking_work(prepare).await;
        candidate.map_err(|error| {
            Problem::failed(PROBLEM_CATEGORY, "cannot generate a key pair").with_cause(error)
        })
    }

    fn has_live_peers(&self) -> bool {
        self.gossip.members().len() > 1
    }

    fn set_switching_cluster(&self, is_moving: bool) {
        if let Some(keys) = &self.keys {
            keys.set_joining_other_cluster(is_moving);
        }
    }

    fn is_this_host(&self, agent: &Agent, address: SocketAddr) -> bool {
        is_own_address(address, agent.advertised_ip(), self.gossip.local_addr())
    }

    /// Returns the names of all other hosts in the current cluster, including those that are down
    /// and may return.
    async fn live_and_lost_peer_names(&self, agent: &Agent) -> Vec<String> {
        let live = self.gossip.members().into_iter().map(|member| member.name);
        let lost = self
            .gossip
            .lost_members()
            .await
            .into_iter()
            .map(|lost| lost.name);
        let mut names = Vec::from_iter(live.chain(lost));
        names.retain(|name| *name != agent.config.node_name);
        if let Some(keys) = &self.keys {
            let (trust, is_member) = (keys.trust_state(), keys.require_membership().is_ok());
            names.retain(|name| is_member && !trust.roster.is_expelled_name(name));
        }
        names
    }

    async fn require_no_peers(&self, agent: &Agent) -> Result<(), Problem> {
        let peers = self.live_and_lost_peer_names(agent).await;
        if peers.is_empty() {
            return Ok(());
        }
        let what = format!(
            "this host is in a cluster with {}",
            format_list_up_to(peers, HOSTS_IN_MESSAGE_MAX)
        );
        let problem = Problem::failed(PROBLEM_CATEGORY, what)
            .with_cause("the join line lists no live member of that cluster");
        Err(problem.with_remedy(
            "to leave that cluster, use --force; to add the other host to it \
             instead, run `sidecar invite` on this host",
        ))
    }
}

/// The hosts that a join line lists.
struct JoinTokenSeeds {
    seeds: Seeds,
    /// The resolved addresses of the join line's seeds, without this host's own.
    addresses: BTreeMap<SocketAddr, Seed>,
    unresolved: Option<Problem>,
    has_this_host: bool,
    /// Whether one of the hosts is another live member of the current cluster.
    has_peer: bool,
}

impl JoinTokenSeeds {
    async fn resolve_from_join_token(
        agent: &Agent,
        token: &JoinToken,
        config: &Config,
        gossip: &Handle,
    ) -> Self {
        let seeds = Seeds {
            list: seeds_from_join_token(token),
            ..config.seeds_with_error_context()
        };
        let (all, unresolved) = resolve_seeds(&seeds, &agent.resolver).await;
        let mut addresses = all.clone();
        addresses.retain(|address, _| {
            !is_own_address(*address, agent.advertised_ip(), gossip.local_addr())
        });
        let (mut has_this_host, mut has_peer) = (addresses.len() < all.len(), false);
        let inviter = token
            .invitation_credentials()
            .map(|invited| invited.inviter);
        for member in gossip.members() {
            let is_inviter = inviter.is_some() && member_meta::host_key(&member.meta) == inviter;
            match member.name == config.node_name {
                true => has_this_host |= is_inviter,
                false => has_peer |= is_inviter || addresses.contains_key(&member.addr),
            }
        }
        Self {
            seeds,
            addresses,
            unresolved: unresolved.into_values().next(),
            has_this_host,
            has_peer,
        }
    }

    /// Asks the join line's hosts to admit this host. `allowed` are the networks from which this
    /// host accepts gossip.
    async fn request_admission(
        &self,
        candidate: &JoinLineTester,
        allowed: &[Subnet],
    ) -> Result<TrialJoinSuccess, Problem> {
        let is_allowed = |address: &SocketAddr| {
            allowed.is_empty() || allowed.iter().any(|subnet| subnet.contains(address.ip()))
        };
        if let Some(first) = self.addresses.keys().next()
            && !self.addresses.keys().any(is_allowed)
        {
            let what = format!(
                "SIDECAR_GOSSIP_ALLOW on this host does not allow {}",
                first.ip()
            );
            return Err(Problem::failed(PROBLEM_CATEGORY, what).with_remedy(
                "add that cluster's network to SIDECAR_GOSSIP_ALLOW, and restart the agent",
            ));
        }
        let mut in_order = Vec::new();
        for seed in &self.seeds.list {
            let of_seed = self.addresses.iter().filter(|(_, other)| *other == seed);
            in_order.extend(of_seed.map(|(address, _)| *address));
        }
        match candidate.ask_seeds_to_admit(&in_order).await {
            Ok(admission) => Ok(admission),
            Err(Some((address, error))) => Err(self.seeds.join_failure_problem(&self.addresses[&address], error.kind, error.reason)),
            Err(None) => Err(self.unresolved.clone().unwrap_or_else(|| {
                Problem::failed(PROBLEM_CATEGORY, "the join line lists no other host")
                    .with_cause("it was created on a machine with this host's address, but this host does not have its key")
                    .with_remedy("run this on a member, and use the join line that it prints")
                    .with_command("sudo sidecar invite")
            })),
        }
    }
}

/// Returns the configuration with which the agent would start after storing `token` as its join
/// line.
fn config_with_join_line(
    agent: &Agent,
    flags: &AgentFlags,
    token: &JoinToken,
) -> Result<Config, Problem> {
    let directories = &agent.config.user_directories;
    let config = flags.resolve_with_join_line(ConfigPurpose::Agent, directories, &|_| {
        Ok(Some(token.clone()))
    });
    config.map_err(|errors| {
        let errors = Vec::from_iter(errors.iter().map(ToString::to_string));
        Problem::failed(
            PROBLEM_CATEGORY,
            "the agent's settings conflict with the join line",
        )
        .with_cause(errors.join("; "))
    })
}

fn existing_key_problem(config: &Config) -> Problem {
    let variable = match config.gossip_security.keys {
        GossipKeySource::File(_) => "SIDECAR_GOSSIP_KEY_FILE",
        GossipKeySource::Given(_) => "SIDECAR_GOSSIP_KEY",
        GossipKeySource::Token(_) | GossipKeySource::None => "SIDECAR_JOIN",
    };
    Problem::failed(
        PROBLEM_CATEGORY,
        format!("the agent's settings have {variable}, which takes precedence over `sidecar join`"),
    )
    .with_remedy(
        "remove that variable, restart the agent and run the command again; or replace it \
         with SIDECAR_JOIN set to the new join line, and restart the agent",
    )
}

fn key_creation_problem(directory: Option<&Path>, error: NewClusterKeyError) -> Problem {
    match error {
        NewClusterKeyError::Failed(error) => join_line_store_problem(directory, &error),
        in_use @ NewClusterKeyError::InUse(_) => Problem::failed(
            PROBLEM_CATEGORY,
            "this agent runs without its join line",
        )
        .with_cause(in_use)
        .with_remedy(format!(
            "to rejoin that cluster, run `sidecar join` with the old join line or a new one; to \
             create a new cluster, delete {GOSSIP_KEYS_FILE_NAME} in SIDECAR_STATE_DIR"
        )),
    }
}

fn join_line_store_problem(directory: Option<&Path>, error: &io::Error) -> Problem {
    let Some(directory) = directory else {
        return Problem::failed(PROBLEM_CATEGORY, "cannot store the join line")
            .with_remedy("set SIDECAR_STATE_DIR to a writable directory, and restart the agent");
    };
    let remedy = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free space on that disk",
        _ => "make that directory writable",
    };
    let path = directory.display();
    let what = format!("cannot store the join line in SIDECAR_STATE_DIR {path}");
    Problem::failed(PROBLEM_CATEGORY, what)
        .with_cause(error)
        .with_remedy(format!("{remedy}, and run the command again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_reported_with_its_path() {
        let error = io::Error::from(io::ErrorKind::StorageFull);
        let problem = join_line_store_problem(Some(Path::new("/srv/state")), &error);
        assert!(problem.what.ends_with("/srv/state"), "{problem}");
        assert!(problem.remedy.starts_with("free space"), "{problem}");
    }
}
