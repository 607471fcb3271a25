//! A Serf agent on a host: a member of the cluster with another implementation of the same protocol, and its view of
//! the other members.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use crate::{AgentBuilder, Lab, Process, agent::GOSSIP_PORT, host::Host};

/// Log messages of Serf about a member, each with the status that the member has from then on.
const EVENTS: [(&str, &str); 3] = [
    ("EventMemberJoin: ", "alive"),
    ("EventMemberFailed: ", "failed"),
    ("EventMemberLeave: ", "left"),
];

/// A running Serf agent. Its node name is the host name.
#[derive(Debug)]
pub struct Serf {
    host: Arc<Host>,
    /// The program. Its log includes earlier starts on this host.
    pub process: Process,
}

impl Serf {
    /// Starts Serf on a host. It joins the other hosts among `seeds` as soon as one of them responds.
    ///
    /// In a small cluster, Serf sends a join message only four times. A member that is no seed and receives none of them
    /// learns of the join by push/pull, every 30 s.
    ///
    /// # Panics
    /// When Serf is not installed.
    pub fn start(lab: &Lab, number: usize, seeds: Range<usize>) -> Self {
        let host = Arc::clone(lab.host(number));
        let Host { name, ip, .. } = &*host;
        // A seed may start a moment later. The default interval is 30 s.
        let mut line =
            format!("serf agent -node={name} -bind={ip}:{GOSSIP_PORT} -retry-interval=1s");
        let seeds = seeds.filter(|seed| *seed != number);
        line.extend(seeds.map(|seed| format!(" -retry-join={}", lab.host(seed).ip)));
        let command = Vec::from_iter(line.split(' '));
        let process = lab.spawn(number, &format!("serf-{name}"), &command);
        Self { host, process }
    }

    /// An agent that accepts members without a cluster name, in the range of versions that Serf supports.
    pub fn compatible_agent(lab: &Lab, number: usize) -> AgentBuilder<'_> {
        AgentBuilder::new(lab, number)
            .env("SIDECAR_CLUSTER_NAME", "")
            .env("SIDECAR_GOSSIP_DELEGATE_VERSIONS", "2,5,5")
    }

    /// Runs `serf` with these arguments on its host.
    ///
    /// # Panics
    /// When the command fails.
    pub fn command(&self, arguments: &[&str]) {
        self.host.output(&[&["serf"], arguments].concat());
    }

    /// Checks that each of these members has one of `states`: `alive`, `left` or `failed`. It reads the log, because
    /// `serf members` would start a process for each poll.
    ///
    /// # Errors
    /// With the first member that has another status.
    pub fn expect(&self, members: &[&str], states: &[&str]) -> Result<(), String> {
        let log = self.process.log();
        let since_start = log.rsplit("Starting Serf agent...").next().unwrap_or(&log);
        let statuses = BTreeMap::from_iter(since_start.lines().filter_map(|line| {
            let (event, status) = EVENTS.iter().find(|(event, _)| line.contains(event))?;
            Some((line.split_once(event)?.1.split(' ').next()?, status))
        }));
        let is_expected = |member: &str| {
            statuses
                .get(member)
                .is_some_and(|status| states.contains(status))
        };
        match members.iter().find(|member| !is_expected(member)) {
            Some(member) => Err(format!("{member} on {}: {statuses:?}", self.host.name)),
            None => Ok(()),
        }
    }
}
