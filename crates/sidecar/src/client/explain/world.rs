//! Documents of an agent that an explanation needs, fetched once.

use discovery::docker::ContainerDiagnosis;

use super::super::{
    Failure,
    api::Agent,
    documents::{
        Check, Failures, Host, Hosts, Instance, Instances, Local, Overview, Proxy, Routes,
    },
};
use problem::{Finding, shell_word};

/// The documents are fetched one after the other, so they may differ by a moment.
#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) overview: Overview,
    pub(super) instances: Vec<Instance>,
    pub(super) hosts: Vec<Host>,
    pub(super) routes: Routes,
    pub(super) local: Local,
    pub(super) proxy: Proxy,
    /// Evidence of failed checks, of the instances that are explained.
    pub(super) failures: Failures,
    /// Containers of this host; fetched only if the argument matches no existing instance.
    pub(super) containers: Vec<ContainerDiagnosis>,
    /// API port of this agent, which other agents most likely use, too.
    pub(super) api_port: u16,
    /// Whether the API uses TLS.
    pub(super) is_tls: bool,
}

impl World {
    pub(super) async fn fetch(agent: &Agent) -> Result<Self, Failure> {
        let instances: Instances = agent.read("/api/v2/instances").await?;
        let hosts: Hosts = agent.read("/api/v2/hosts").await?;
        Ok(Self {
            overview: agent.read("/api/v2/overview").await?,
            instances: instances.instances,
            hosts: hosts.hosts,
            routes: agent.read("/api/v2/routes").await?,
            local: agent.read("/api/v2/local").await?,
            proxy: agent.read("/api/v2/proxy").await?,
            failures: Failures::new(),
            containers: Vec::new(),
            api_port: agent.place.address.port,
            is_tls: agent.place.scheme == "https",
        })
    }

    /// Returns whether the agent itself announces the instance. A static file may name hosts that have no agent.
    pub(super) fn is_own(&self, instance: &Instance) -> bool {
        instance.hostname == self.overview.hostname || self.check(instance).is_some()
    }

    /// Returns whether the agent announces pods, and no containers.
    pub(super) fn has_pods(&self) -> bool {
        let has = |source: &str| self.local.sources.contains_key(source);
        has("kubernetes_api") && !has("docker")
    }

    /// Returns the agent's health check of the instance, if the agent checks it.
    pub(super) fn check(&self, instance: &Instance) -> Option<&Check> {
        self.local
            .checks
            .get(&instance.id)
            .filter(|check| !check.kind.is_empty() && !instance.is_gone())
    }

    /// Reports the hosts among these to which the agent's host cannot connect.
    pub(super) fn broken_paths(&self, is_concerned: impl Fn(&str) -> bool) -> Vec<Finding> {
        let paths = self
            .local
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.unreachable_peers);
        let paths = paths.filter(|path| is_concerned(&path.peer));
        paths
            .map(|path| path.finding(&self.overview.hostname))
            .collect()
    }

    pub(super) fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// Returns the command that explains an instance on its own host.
    pub(super) fn explain_there(&self, instance: &Instance) -> String {
        let id = shell_word(&instance.id);
        match self.host(&instance.hostname).and_then(Host::ip) {
            Some(ip) => {
                let address = std::net::SocketAddr::new(ip, self.api_port);
                let scheme = if self.is_tls { "https://" } else { "" };
                format!("sidecar explain {id} --addr {scheme}{address}")
            }
            None => format!("on {}: sidecar explain {id}", instance.hostname),
        }
    }

    /// Returns the remarks of this host that mention any of the given names.
    pub(super) fn remarks(&self, words: &[&str]) -> Vec<(&str, &str)> {
        let mentions = |text: &str| words.iter().any(|word| mentions(text, word));
        let mut found = Vec::new();
        for remarked in &self.local.remarks {
            let by_subject = mentions(&remarked.subject);
            for remark in &remarked.remarks {
                if by_subject || mentions(remark) {
                    found.push((remarked.subject.as_str(), remark.as_str()));
                }
            }
        }
        found
    }
}

/// Returns whether a text contains the name, not as a part of a longer one.
pub(super) fn mentions(text: &str, word: &str) -> bool {
    let is_part = |char: char| char.is_alphanumeric() || matches!(char, '-' | '_' | '.');
    !word.is_empty()
        && text.match_indices(word).any(|(at, _)| {
            let before = text[..at].chars().next_back();
            let after = text[at + word.len()..].chars().next();
            !before.is_some_and(is_part) && !after.is_some_and(is_part)
        })
}
