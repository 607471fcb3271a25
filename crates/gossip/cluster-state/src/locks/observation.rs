//! A snapshot of the host and cluster state that the lock holder needs. Pure.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use discovery::docker::jobs::{ComposeJobState, LocalComposeJobs};
use memberlist::Member;
use problem::Problem;
use routes::RoutingView;

use super::{
    grant_table::GrantorRequest,
    grantor_selection::{
        self, LockGrantorRolesByHost, LockSupportByMember, host_with_service_data,
    },
    problems::unlocked_job_warning,
};
use crate::member_meta::{Feature, MemberMeta};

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

    pub(super) fn lock_support_by_member(&self) -> LockSupportByMember {
        let mut members = LockSupportByMember::new();
        for member in self.members.iter() {
            let has_locks = MemberMeta::parse(&member.meta).supports(Feature::Locks);
            members.insert(member.name.clone(), has_locks);
        }
        // This host always supports locks, even if its metadata has no space left to say so.
        members.insert(self.hostname().to_owned(), true);
        members
    }

    pub(super) fn grantors(&self, dependencies: &[String]) -> LockGrantorRolesByHost {
        let homes = dependencies.iter();
        let homes = homes.filter_map(|service| {
            Some((
                service.as_str(),
                host_with_service_data(&self.view, service)?,
            ))
        });
        grantor_selection::choose_grantors(homes, &self.lock_support_by_member())
    }

    pub(super) fn unlocked_job_warning(&self, job: &str) -> Option<Problem> {
        let is_without_lock = self.jobs.without_lock.contains(job);
        unlocked_job_warning(
            job,
            is_without_lock,
            &self.view.catalog,
            &self.lock_support_by_member(),
        )
    }

    pub(super) fn lock_request(&self, job: &str) -> GrantorRequest {
        GrantorRequest::Lock {
            job: job.to_owned(),
            host: self.hostname().to_owned(),
            address: self.address,
        }
    }
}
