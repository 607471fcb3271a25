//! Watches, which tell all proxies that a deploy judges a service's new instances by their calls.
//!
//! A watch begins with the service's first [hold](super::holds), and lasts until the whole deploy
//! has ended: the checks on later hosts still count the calls to these instances. Like a hold, it
//! is not stored and expires quickly.

use std::time::{Duration, Instant};

use catalog::{InstanceRecord, Moment};

use super::CatalogReplica;

/// How long a watch outlasts its hold. That covers a deploy's first look at the calls, even if the
/// agent cannot tell whether the deploy is still running.
const WATCH_TTL: Duration = Duration::from_secs(5);
/// After that, the watch is extended by this time for as long as the deploy runs.
const WATCH_EXTENSION: Duration = Duration::from_secs(1);
/// Maximum number of watched services. Further ones are deployed without a watch.
const WATCHES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct DeployWatch {
    service: String,
    /// IDs of the instances from before the deploy.
    old: Vec<String>,
    pub(super) until: Instant,
}

impl CatalogReplica {
    /// Renews the watch of a service. If there is none, starts one for all instances but the `old`
    /// ones.
    pub(super) fn start_or_renew_watch(&mut self, service: &str, old: &[String], now: Instant) {
        let until = now + WATCH_TTL;
        if let Some(watch) = self.watches.iter_mut().find(|one| one.service == service) {
            watch.until = until;
        } else if self.watches.len() < WATCHES_MAX {
            let (service, old) = (service.to_owned(), old.to_vec());
            self.watches.push(DeployWatch {
                service,
                old,
                until,
            });
        }
    }

    /// Extends the watches that are due, if their project `is_deploying`.
    pub(crate) fn extend_watches(&mut self, is_deploying: impl Fn(&str) -> bool, now: Instant) {
        for watch in self.watches.iter_mut().filter(|watch| watch.until <= now) {
            let project = watch.service.split_once('/');
            if project.is_some_and(|(project, _)| is_deploying(project)) {
                watch.until = now + WATCH_EXTENSION;
            }
        }
    }

    /// Ends the watches that have not been extended.
    pub(super) fn expire_watches(&mut self, now: Moment) {
        let expired = self
            .watches
            .extract_if(.., |one| one.until <= now.monotonic);
        for watch in Vec::from_iter(expired) {
            self.announce_service(&watch.service, now);
        }
    }

    pub(super) fn is_watched(&self, instance: &InstanceRecord) -> bool {
        let mut watches = self.watches.iter();
        watches.any(|watch| watch.service == instance.name && !watch.old.contains(&instance.id))
    }
}
