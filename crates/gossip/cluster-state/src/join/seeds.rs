//! Configured seeds, and the problems of joining them. Pure.

use memberlist::{PeerRequestError, PeerRequestErrorKind};
use problem::{Problem, shell_quote};

use crate::connect_failure::remedy_after_timeout;

/// The default gossip port.
const DEFAULT_GOSSIP_PORT: u16 = 7946;
const DEFAULT_API_PORT: u16 = 7777;

/// Reason why this host has not joined a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedError {
    /// The cause, which selects the remedy.
    pub kind: SeedErrorKind,
    /// Human-readable description.
    pub reason: String,
}

impl From<PeerRequestError> for SeedError {
    fn from(PeerRequestError { kind, reason }: PeerRequestError) -> Self {
        let kind = SeedErrorKind::Gossip(kind);
        Self { kind, reason }
    }
}

/// Cause of a [`SeedError`]. [`Seeds::join_failure_problem`] has a remedy for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeedErrorKind {
    /// The gossip exchange with the seed failed.
    Gossip(PeerRequestErrorKind),
    /// The seed's name does not resolve.
    Unresolved,
    /// This host needs an invitation: the one it has is unusable, or it was expelled.
    Uninvited,
    /// The seed was expelled.
    SeedExpelled,
    /// This host could not store the gossip keys that it requests.
    KeysNotStored,
    /// The cluster name or gossip label of this host differs from that of the seed.
    SettingsMismatch,
    /// The seed does not belong to the cluster whose keys this host has stored.
    SeedInOtherCluster,
    /// This host has the name of a member.
    NameTaken,
}

impl SeedErrorKind {
    /// The seed accepts no connection.
    pub const UNREACHABLE: Self = Self::Gossip(PeerRequestErrorKind::Unreachable);
    /// The seed does not respond in time.
    pub const TIMED_OUT: Self = Self::Gossip(PeerRequestErrorKind::Timeout);

    /// Whether the seed responded but rejected this host.
    pub(crate) fn is_rejection(self) -> bool {
        use PeerRequestErrorKind::*;
        match self {
            Self::Uninvited | Self::SettingsMismatch => true,
            Self::Gossip(
                ClusterName | Encryption | Label | OtherCluster | Plaintext | NoResponse | Refused
                | Closed | Reset,
            ) => true,
            Self::Gossip(
                Unreachable | Timeout | Stalled | Busy | Malformed | Unsupported | Local,
            ) => false,
            Self::Unresolved
            | Self::SeedExpelled
            | Self::KeysNotStored
            | Self::SeedInOtherCluster
            | Self::NameTaken => false,
        }
    }
}

/// Where a host's join line (the token from `sidecar invite` or `sidecar join-token`) comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinLineSource {
    /// The join line comes from `SIDECAR_JOIN`.
    Setting,
    /// The join line is stored in the state directory.
    Stored,
}

impl JoinLineSource {
    /// Returns instructions for applying a newly printed join line, for use in a remedy.
    pub fn replacement_instructions(self) -> &'static str {
        match self {
            Self::Setting => "restart this host's agent with the printed line in SIDECAR_JOIN",
            Self::Stored => "paste its output into `sidecar join` on this host",
        }
    }
}

/// A host to join.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{}", catalog::join_host_port(host, port))]
pub struct Seed {
    /// Host name or IP address.
    pub host: String,
    /// Gossip port.
    pub port: u16,
}

/// The configured seeds, plus the settings of this host that error messages mention in their
/// suggested fixes.
#[derive(Debug, Clone)]
pub struct Seeds {
    /// The configured seeds.
    pub list: Vec<Seed>,
    /// Where this host's join line (the token from `sidecar invite` or `sidecar join-token`) came
    /// from; `None` if it uses none.
    pub line: Option<JoinLineSource>,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Gossip port of this host.
    pub gossip_port: u16,
    /// API port of this host, which is often mistaken for the gossip port.
    pub api_port: u16,
}

impl Seeds {
    /// Whether a seed was configured with the HTTP API port instead of the gossip port. Connections
    /// to that port succeed, but gossip fails.
    pub fn seed_uses_api_port(&self, seed: &Seed) -> bool {
        [self.api_port, DEFAULT_API_PORT].contains(&seed.port) && seed.port != self.gossip_port
    }

    /// Builds the problem to report for a seed that could not be joined, with a fix that suits
    /// `kind`.
    pub fn join_failure_problem(
        &self,
        seed: &Seed,
        kind: SeedErrorKind,
        reason: impl ToString,
    ) -> Problem {
        use PeerRequestErrorKind::*;
        use SeedErrorKind::*;
        let (host, port, cluster_name) = (&seed.host, seed.port, &self.cluster_name);
        let problem = match kind {
            // These errors are the same for all seeds, so they are reported once.
            Uninvited | KeysNotStored | NameTaken => {
                Problem::failed("seeds", "this host cannot join the cluster")
            }
            _ => Problem::failed("seeds", format!("cannot join seed {seed}")).with_subject(seed),
        };
        let problem = problem.with_cause(describe_reason(&reason.to_string()));
        let (variable, correct) = match self.line {
            Some(_) => (
                "its join line",
                "get a new join line by running `sidecar invite` on a live member",
            ),
            None => ("SIDECAR_SEEDS", "correct SIDECAR_SEEDS"),
        };
        let replace = self
            .line
            .unwrap_or(JoinLineSource::Setting)
            .replacement_instructions();
        let unless_wrong = |fix: &str| {
            format!(
                "{fix} TCP and UDP port {port} in its firewall; if {host} is the wrong address, {correct}"
            )
        };
        match kind {
            _ if self.seed_uses_api_port(seed) && self.line.is_none() => problem
                .with_remedy(format!(
                    "{port} is the port of the API, but seeds need the gossip port, {DEFAULT_GOSSIP_PORT} \
                     unless SIDECAR_BIND_PORT is set on {host}; restart the agent with"
                ))
                .with_command(self.format_with_gossip_ports()),
            Unresolved => problem
                .with_remedy(format!("{correct}; to test a name"))
                .with_command(format!("getent hosts {}", shell_quote(host))),
            Gossip(Unreachable) => problem.with_remedy(unless_wrong("start its agent, and open")),
            Gossip(Timeout) => problem.with_remedy(remedy_after_timeout(&unless_wrong("open"))),
            Gossip(Stalled) => problem.with_remedy(format!(
                "{host} accepts connections, but the exchange timed out; check the load of that \
                 host, and the load and MTU of the network"
            )),
            Gossip(Busy) => problem.with_remedy(format!(
                "wait for the next attempt; if this lasts, check the load of {host}"
            )),
            // An agent closes connections without reading them if it has too many, or if they come
            // from outside its SIDECAR_GOSSIP_ALLOW.
            Gossip(Reset) => problem.with_remedy(
                "the seed may be busy; if this lasts, add this host to SIDECAR_GOSSIP_ALLOW on the seed",
            ),
            Gossip(Label) => problem.with_remedy("set the same SIDECAR_GOSSIP_LABEL on both hosts"),
            Gossip(OtherCluster) => problem.with_remedy(format!(
                "to move this host to the seed's cluster, list only hosts of that cluster in \
                 {variable} and restart the agent; otherwise {correct}"
            )),
            SettingsMismatch => problem.with_remedy("set the same values on both hosts"),
            NameTaken => problem.with_remedy(
                "give this host another name, or set SIDECAR_NODE_NAME and restart its agent; \
                 if it replaces that member, stop the old member's agent",
            ),
            SeedInOtherCluster => problem
                .with_remedy(format!(
                    "if {host} was reinstalled, run the following command on this host, and \
                     paste its output into `sidecar join` on {host}; if this host missed a key \
                     rotation, run it on {host}, and {replace}"
                ))
                .with_command("sudo sidecar invite"),
            KeysNotStored => problem
                .with_remedy("make that directory writable and persistent, or use the join line from `sidecar join-token`"),
            SeedExpelled | Uninvited => problem
                .with_remedy(format!("run this on a member, and {replace}"))
                .with_command("sudo sidecar invite"),
            // The join line may come from `sidecar join-token` on a seed whose agent was never
            // restarted to use the new key.
            Gossip(_) if self.line.is_some() => problem
                .with_remedy(format!(
                    "run this on {host}, which also activates a key that its agent does not \
                     use yet; if this host still cannot join, {replace}"
                ))
                .with_command("sudo sidecar invite"),
            Gossip(Closed) => problem
                .with_remedy(format!(
                    "if {host} is the wrong address, {correct}; for a cluster without a key, set \
                     SIDECAR_SEEDS on {host} too; only if this host has no other members, run this \
                     on {host} instead, and paste its output into `sidecar join` on this host"
                ))
                .with_command("sudo sidecar invite"),
            // A seed does not respond to a host of another cluster.
            Gossip(NoResponse | ClusterName) => problem.with_remedy(format!(
                "set the same SIDECAR_CLUSTER_NAME ({cluster_name:?} on this host) and \
                 SIDECAR_GOSSIP_LABEL on both hosts; add this host to SIDECAR_GOSSIP_ALLOW on the seed"
            )),
            Gossip(Encryption | Plaintext | Refused) => problem.with_remedy(
                "set the same SIDECAR_GOSSIP_KEY on both hosts; if the seed uses a join line, run \
                 `sudo sidecar invite` there instead",
            ),
            Gossip(Malformed | Unsupported | Local) => problem.with_remedy("run `sidecar doctor` on that host"),
        }
    }

    /// Returns the problem of a host without peers whose only seed is itself. `has_lost_members` is
    /// set if it once had peers.
    pub(crate) fn no_peers_problem(&self, has_lost_members: bool) -> Problem {
        let problem = Problem::failed("seeds", "this host is alone");
        if has_lost_members {
            return problem
                .with_cause("the other cluster members left, died or are unreachable")
                .with_remedy(
                    "start their agents or restore the network, and they rejoin \
                     automatically; if they are gone for good, add another host; to list the \
                     members",
                )
                .with_command("sidecar members");
        }
        let Some(line) = self.line else {
            return problem
                .with_cause("SIDECAR_SEEDS names only this host, and no other host is a member")
                .with_remedy("add another host to SIDECAR_SEEDS, or start the next host with this one as its seed");
        };
        problem
            .with_cause("its join line was made on this host, and no other host is a member")
            .with_remedy(format!(
                "start the next host with the same line; or, if the other hosts already form \
                 a cluster, run this on one of them, and {}",
                line.replacement_instructions()
            ))
            .with_command("sudo sidecar invite")
    }

    fn format_with_gossip_ports(&self) -> String {
        let seeds = self
            .list
            .iter()
            .map(|seed| match self.seed_uses_api_port(seed) {
                true => Seed {
                    port: self.gossip_port,
                    ..seed.clone()
                }
                .to_string(),
                false => seed.to_string(),
            });
        format!(
            "SIDECAR_SEEDS={}",
            shell_quote(&seeds.collect::<Vec<_>>().join(","))
        )
    }
}

/// Rewrites an error of gossip so that it can follow the colon of a problem.
fn describe_reason(reason: &str) -> String {
    if reason.trim_start_matches("not ").starts_with("encrypted") {
        return format!("its response is {reason}");
    }
    let reason = reason.trim_start_matches("cannot connect: ");
    reason.replacen(": ", "; ", 1).replace(": ", ", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seeds(line: Option<JoinLineSource>) -> Seeds {
        let seed = |host: &str, port| Seed {
            host: host.to_owned(),
            port,
        };
        Seeds {
            list: vec![seed("a", 7000), seed("fd00::1", 7777), seed("c", 8080)],
            line,
            cluster_name: "lab".to_owned(),
            gossip_port: 7946,
            api_port: 8080,
        }
    }

    #[test]
    fn remedy_for_an_api_port_corrects_all_seeds() {
        let seeds = seeds(None);
        assert_eq!(
            seeds
                .join_failure_problem(&seeds.list[1], SeedErrorKind::UNREACHABLE, "")
                .command,
            "SIDECAR_SEEDS='a:7000,[fd00::1]:7946,c:7946'"
        );
    }

    #[test]
    fn only_a_seed_without_a_connection_may_be_behind_a_firewall() {
        use PeerRequestErrorKind::{Stalled, Timeout, Unreachable};
        let seeds = seeds(None);
        for (kind, expected) in [
            (Unreachable, [false, true, false]),
            (Timeout, [true, true, false]),
            (Stalled, [false, false, true]),
        ] {
            let problem =
                seeds.join_failure_problem(&seeds.list[0], SeedErrorKind::Gossip(kind), "");
            let mentions = ["if this lasts", "firewall", "check the load"]
                .map(|text| problem.remedy.contains(text));
            assert_eq!(mentions, expected, "{problem}");
        }
    }

    #[test]
    fn busy_seed_needs_no_other_settings() {
        let kind = SeedErrorKind::Gossip(PeerRequestErrorKind::Busy);
        assert!(!kind.is_rejection());
        for seeds in [None, Some(JoinLineSource::Setting)].map(seeds) {
            let problem = seeds.join_failure_problem(&seeds.list[0], kind, "");
            assert_eq!(
                problem.remedy_with_command(),
                "wait for the next attempt; if this lasts, check the load of a"
            );
        }
    }

    #[test]
    fn join_line_remedies_name_no_seeds_or_keys() {
        let seeds = seeds(Some(JoinLineSource::Setting));
        let kinds = [
            SeedErrorKind::Unresolved,
            SeedErrorKind::UNREACHABLE,
            SeedErrorKind::Gossip(PeerRequestErrorKind::OtherCluster),
            SeedErrorKind::Gossip(PeerRequestErrorKind::ClusterName),
            SeedErrorKind::Gossip(PeerRequestErrorKind::Encryption),
        ];
        let problems = kinds.map(|kind| seeds.join_failure_problem(&seeds.list[0], kind, ""));
        for problem in problems.into_iter().chain([seeds.no_peers_problem(false)]) {
            let message = problem.to_string();
            assert!(message.contains("sidecar invite"), "{message}");
            assert!(
                !message.contains("SIDECAR_SEEDS") && !message.contains("GOSSIP_KEY"),
                "{message}"
            );
        }
    }
}
