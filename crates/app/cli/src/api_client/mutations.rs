//! The API operations that change an agent or its cluster. Operations on gossip keys need a
//! [`KeyCommandProof`]: a single-use file in the agent's state directory, which authorises the
//! request and holds its details.

use std::time::Duration;

use api::schema::{
    DrainResponse, ExpelResponse, ForgetHostResponse, GossipKeyChangeResponse, Guest,
    HomeChangeResponse, HostDrainResponse, Invitation, JoinResponse, encode,
};
use catalog::HomeReason;
use keys::store::command_proof::KeyCommandProof;
use net::percent_encoded;
use problem::Error;
use sys::text::values::format_duration;

use super::{
    agent::{AgentClient, RawJsonResponse, with_query},
    queries::HOME_LOOKUP_EXTRA_TIMEOUT,
};

/// Extra response time for a host drain: the agent saves the drain to disk, and counts the open
/// connections.
const HOST_DRAIN_EXTRA_TIMEOUT: Duration = Duration::from_secs(10);
/// Extra timeout for forgetting a dead host. The agent has to inform all other agents.
const FORGET_HOST_EXTRA_TIMEOUT: Duration = Duration::from_secs(30);
/// Extra response time for a key change, which has to reach all hosts.
const KEY_CHANGE_EXTRA_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether instances are taken out of traffic or returned to it. Displays as the command's name.
#[derive(Debug, Clone, Copy, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub(crate) enum DrainAction {
    Drain,
    Undrain,
}

/// The timeouts of a drain or undrain. By default the drain does not expire, and the agent responds
/// at once.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DrainTimeouts {
    /// Time after which the drain ends.
    pub(crate) timeout: Option<Duration>,
    /// Longest wait for the confirmations of all hosts.
    pub(crate) wait: Option<Duration>,
    /// Longest wait for the open connections to close. It begins after the hosts have confirmed the
    /// drain.
    pub(crate) idle: Option<Duration>,
}

impl AgentClient {
    /// Drains or undrains an instance of the agent's host.
    pub(crate) async fn set_instance_drain(
        &self,
        id: &str,
        action: DrainAction,
        times: DrainTimeouts,
    ) -> Result<RawJsonResponse<DrainResponse>, Error> {
        let path = format!("/api/v2/instances/{}/{action}", percent_encoded(id));
        let [timeout, wait, idle] =
            [times.timeout, times.wait, times.idle].map(|time| time.map(format_duration));
        let query = [
            ("timeout", timeout.as_deref()),
            ("wait", wait.as_deref()),
            ("idle", idle.as_deref()),
        ];
        let extra_timeout = times.wait.unwrap_or_default() + times.idle.unwrap_or_default();
        self.post_without_body(&with_query(&path, &query), extra_timeout)
            .await
    }

    /// Drains or undrains the agent's whole host.
    pub(crate) async fn set_host_drain(
        &self,
        action: DrainAction,
        timeout: Option<Duration>,
        wait: Duration,
        is_forced: bool,
    ) -> Result<RawJsonResponse<HostDrainResponse>, Error> {
        let extra_timeout = wait + HOST_DRAIN_EXTRA_TIMEOUT;
        let (timeout, wait) = (timeout.map(format_duration), format_duration(wait));
        let query = [
            ("timeout", timeout.as_deref()),
            ("wait", Some(&*wait)),
            ("force", is_forced.then_some("true")),
        ];
        let path = with_query(&format!("/api/v2/host/{action}"), &query);
        self.post_without_body(&path, extra_timeout).await
    }

    pub(crate) async fn forget_host(
        &self,
        host: &str,
    ) -> Result<RawJsonResponse<ForgetHostResponse>, Error> {
        let path = format!("/api/v2/hosts/{}/forget", percent_encoded(host));
        self.post_without_body(&path, FORGET_HOST_EXTRA_TIMEOUT)
            .await
    }

    /// Makes `host` the home of a stateful service, that is, the host whose copy of the data is
    /// used.
    pub(crate) async fn set_home(
        &self,
        service: &str,
        host: &str,
        reason: HomeReason,
        is_forced: bool,
    ) -> Result<RawJsonResponse<HomeChangeResponse>, Error> {
        let path = format!("/api/v2/homes/{}", percent_encoded(service));
        let reason = encode(&reason);
        let query = [
            ("host", Some(host)),
            ("reason", Some(reason.trim_matches('"'))),
            ("force", is_forced.then_some("true")),
        ];
        self.post_without_body(&with_query(&path, &query), HOME_LOOKUP_EXTRA_TIMEOUT)
            .await
    }

    pub(crate) async fn forget_home(
        &self,
        service: &str,
    ) -> Result<RawJsonResponse<HomeChangeResponse>, Error> {
        let path = format!("/api/v2/homes/{}/forget", percent_encoded(service));
        self.post_without_body(&path, HOME_LOOKUP_EXTRA_TIMEOUT)
            .await
    }

    pub(crate) async fn join_cluster(
        &self,
        proof: Option<KeyCommandProof>,
    ) -> Result<JoinResponse, Error> {
        let path = path_with_proof_parameter("/api/v2/host/join", proof.as_ref());
        self.post_without_body(&path, KEY_CHANGE_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    pub(crate) async fn invite_hosts(
        &self,
        proof: Option<KeyCommandProof>,
    ) -> Result<Invitation, Error> {
        let path = path_with_proof_parameter("/api/v2/invitations", proof.as_ref());
        self.post_without_body(&path, KEY_CHANGE_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    pub(crate) async fn invite_guest(
        &self,
        proof: Option<KeyCommandProof>,
    ) -> Result<Guest, Error> {
        let path = path_with_proof_parameter("/api/v2/guests", proof.as_ref());
        self.post_without_body(&path, KEY_CHANGE_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    pub(crate) async fn expel(
        &self,
        host: &str,
        proof: Option<KeyCommandProof>,
    ) -> Result<RawJsonResponse<ExpelResponse>, Error> {
        let path = format!("/api/v2/hosts/{}/expel", percent_encoded(host));
        let path = path_with_proof_parameter(&path, proof.as_ref());
        self.post_without_body(&path, KEY_CHANGE_EXTRA_TIMEOUT)
            .await
    }

    /// Changes the gossip keys. `change` is the name of a `join-token` flag; `without` lists hosts
    /// not to wait for.
    pub(crate) async fn change_gossip_keys(
        &self,
        change: &str,
        without: &[String],
        proof: Option<KeyCommandProof>,
    ) -> Result<GossipKeyChangeResponse, Error> {
        let mut path =
            path_with_proof_parameter(&format!("/api/v2/gossip-keys/{change}"), proof.as_ref());
        for host in without {
            path += &format!("&without={}", percent_encoded(host));
        }
        self.post_without_body(&path, KEY_CHANGE_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }
}

/// Appends to `path` the query parameter that identifies `proof`, the single-use file that
/// authorises the request. The caller must keep `proof` until the agent has responded, because
/// dropping it removes the file.
fn path_with_proof_parameter(path: &str, proof: Option<&KeyCommandProof>) -> String {
    format!("{path}?proof={}", proof.map_or("", |proof| &proof.text))
}
