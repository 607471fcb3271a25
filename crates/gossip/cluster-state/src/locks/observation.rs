//! A snapshot of the host and cluster state that the lock holder needs. Pure.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Instant};

use discovery::docker::jobs::{ComposeJobState, LocalComposeJobs};
use memberlist::Member;
use problem::Problem;
use routes::RoutingView;

use super::{
    grant_table::GrantorRequest,
    grantor_selection::{self, LockGrantorRolesByHost, host_with_service_data},
    problems::unlocked_job_warning,
};
use crate::member_meta;

/// The host and cluster state passed with each input to [`super::holding::LockHolderStateMachine`].
#[derive(Debug)]
pub struct LockContext {
    /// The published view, which says which hosts have each service's data.
    pub view: Arc<RoutingView>,
    /// The members that are alive or suspect.
    pub members: Arc<Vec<Member>>,
    /// The gossip address of this host.
    pub address: SocketAddr,
    /// The job containers on this host.
    pub jobs: LocalComposeJobs,
    /// The current time.
    pub now: Instant,
}

impl LockContext {
    pub(super) fn hostname(&self) -> &str {
        &self.view.catalog.hostname
    }

    pub(super) fn job(&self, name: &str) -> ComposeJobState {
        self.jobs.by_name.get(name).cloned().unwrap_or_default()
    }

    /// The reason why this host cannot take locks, if there is one.
    pub(super) fn why_locks_unavailable(&self) -> Option<&'static str> {
        if !self.view.is_routing {
            Some("the agent of this host does not know its cluster yet")
        } else if !self.jobs.is_current {
            Some("the agent of this host cannot watch the job in Docker")
        } else {
            None
        }
    }

    /// The names of the members that grant locks, including this host.
    pub(super) fn agents(&self) -> BTreeSet<&str> {
        let agents = self
            .members
            .iter()
            .filter(|member| member_meta::is_agent(&member.meta));
        agents
            .map(|member| member.name.as_str())
            .chain([self.hostname()])
            .collect()
    }

    pub(super) fn grantors(&self, dependencies: &[String]) -> LockGrantorRolesByHost {
        let homes = dependencies.iter();
        let homes = homes.filter_map(|service| {
            Some((
                service.as_str(),
                host_with_service_data(&self.view, service)?,
            ))
        });
        grantor_selection::choose_grantors(homes, &self.agents())
    }

    pub(super) fn unlocked_job_warning(&self, job: &str) -> Option<Problem> {
        self.jobs.without_lock.get(job)?;
        unlocked_job_warning(job, &self.view.catalog)
    }

    pub(super) fn lock_request(&self, job: &str) -> GrantorRequest {
        GrantorRequest::Lock {
            job: job.to_owned(),
            host: self.hostname().to_owned(),
            address: self.address,
        }
    }
}
