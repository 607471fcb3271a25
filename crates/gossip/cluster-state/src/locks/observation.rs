//! What the holder of locks knows about its host and its cluster at one time. Pure.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use discovery::docker::jobs::{Job, Jobs};
use memberlist::Member;
use problem::Problem;
use routes::View;

use super::{
    grant_table::LockQuestion,
    grantor_choice::{self, Grantors, Members, home},
    problems::may_overlap,
};
use crate::member_meta::{Feature, MemberMeta};

/// The facts that come with each input of [`super::holding::Holding`].
#[derive(Debug)]
pub struct Observation {
    /// The catalog, which has the hosts with data.
    pub view: Arc<View>,
    /// The members that are alive or suspect.
    pub members: Arc<Vec<Member>>,
    /// The gossip address of this host.
    pub address: SocketAddr,
    /// The containers of jobs.
    pub jobs: Jobs,
    /// The time.
    pub now: Instant,
}

impl Observation {
    pub(super) fn hostname(&self) -> &str {
        &self.view.catalog.hostname
    }

    pub(super) fn job(&self, name: &str) -> Job {
        self.jobs.by_name.get(name).cloned().unwrap_or_default()
    }

    /// The reason why this host cannot take locks, if there is one.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        if !self.view.is_routing {
            Some("the agent of this host does not know its cluster yet")
        } else if !self.jobs.is_current {
            Some("the agent of this host cannot watch the job in Docker")
        } else {
            None
        }
    }

    pub(super) fn lock_support(&self) -> Members {
        let mut members = Members::new();
        for member in self.members.iter() {
            let has_locks = MemberMeta::parse(&member.meta).supports(Feature::Locks);
            members.insert(member.name.clone(), has_locks);
        }
        // Its metadata may lack the room to say so.
        members.insert(self.hostname().to_owned(), true);
        members
    }

    pub(super) fn grantors(&self, dependencies: &[String]) -> Grantors {
        let homes = dependencies.iter();
        let homes =
            homes.filter_map(|service| Some((service.as_str(), home(&self.view, service)?)));
        grantor_choice::choose(homes, &self.lock_support())
    }

    pub(super) fn may_overlap(&self, job: &str) -> Option<Problem> {
        let is_without_lock = self.jobs.without_lock.contains(job);
        may_overlap(
            job,
            is_without_lock,
            &self.view.catalog,
            &self.lock_support(),
        )
    }

    pub(super) fn lock_question(&self, job: &str) -> LockQuestion {
        LockQuestion::Lock {
            job: job.to_owned(),
            host: self.hostname().to_owned(),
            address: self.address,
        }
    }
}
