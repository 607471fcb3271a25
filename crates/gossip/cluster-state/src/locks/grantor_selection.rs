//! Selects the hosts that grant the lock of a job. Pure.
//!
//! A lock must be granted by the hosts that hold the data of the job's dependencies. A job that
//! cannot reach those hosts cannot work either, so only one side of a partition runs it.
//!
//! That alone is not enough: a project may have no data, and its data may appear or move. Therefore
//! the first few members in name order also grant every lock. Two hosts that disagree about where
//! the data is then still ask a common grantor.

use std::collections::{BTreeMap, BTreeSet};

use routes::RoutingView;

/// Number of members that are asked for every lock; these are the first members in name order. With
/// three, at least one of them still knows about a lock after two members have joined or failed.
const COMMON_GRANTORS: usize = 3;

/// The hosts to ask for one lock, sorted by name. All hosts ask in this order, which prevents
/// deadlocks between two hosts that want the same lock.
pub(super) type LockGrantorRolesByHost = BTreeMap<String, ReasonToAskGrantor>;

/// Why a host is asked for a lock, and whether it must respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReasonToAskGrantor {
    /// The host has the data of this service, and must respond.
    Home(String),
    /// The host must respond. The members that are asked for every lock have this role if no host
    /// is asked as a [`Self::Home`].
    Required,
    /// The lock can be acquired without a response from this grantor. If the grantor does respond
    /// and names another holder, the attempt fails.
    Optional,
}

/// Selects the grantors of a lock: the hosts that this host must ask for it. `homes` pairs each
/// service that the job depends on with the host that has its data.
pub(super) fn choose_grantors<'a>(
    homes: impl IntoIterator<Item = (&'a str, &'a str)>,
    agents: &BTreeSet<&str>,
) -> LockGrantorRolesByHost {
    let mut grantors = LockGrantorRolesByHost::new();
    for (service, host) in homes {
        grantors.insert(
            host.to_owned(),
            ReasonToAskGrantor::Home(service.to_owned()),
        );
    }
    let reason = match grantors.is_empty() {
        true => ReasonToAskGrantor::Required,
        false => ReasonToAskGrantor::Optional,
    };
    for &host in agents.iter().take(COMMON_GRANTORS) {
        grantors
            .entry(host.to_owned())
            .or_insert_with(|| reason.clone());
    }
    grantors
}

/// Returns the host that has a service's data, even if that host is dead. Returns `None` for a
/// service that currently runs without data, even if it had data earlier.
pub(super) fn host_with_service_data<'a>(view: &'a RoutingView, service: &str) -> Option<&'a str> {
    let Some(named) = view.routes.named.get(service) else {
        return view.host.homes.host_of(service);
    };
    let host = named.home.as_ref().or_else(|| named.data_hosts.first());
    host.map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(homes: &[(&str, &str)], members: &str) -> LockGrantorRolesByHost {
        choose_grantors(homes.iter().copied(), &members.split(' ').collect())
    }

    fn required(grantors: &LockGrantorRolesByHost) -> Vec<&str> {
        let hosts = grantors.iter();
        let required = hosts.filter(|(_, reason)| **reason != ReasonToAskGrantor::Optional);
        required.map(|(host, _)| host.as_str()).collect()
    }

    #[test]
    fn every_host_with_data_has_to_answer_even_if_it_is_no_member() {
        let grantors = choose(&[("db", "e"), ("files", "dead")], "a b c d e");
        assert!(grantors.keys().eq(["a", "b", "c", "dead", "e"]));
        assert_eq!(required(&grantors), ["dead", "e"]);
    }

    #[test]
    fn without_data_the_first_members_have_to_answer() {
        assert_eq!(required(&choose(&[], "a b c d")), ["a", "b", "c"]);
        assert_eq!(required(&choose(&[], "a")), ["a"]);
    }

    #[test]
    fn hosts_that_differ_about_data_and_members_ask_a_common_host() {
        let first = choose(&[("db", "x")], "a b c d e x y");
        for second in [
            choose(&[], "a b c d e x y"),
            choose(&[("db", "y")], "c d e x y"),
            choose(&[], "0 1 a b c d e x y"),
        ] {
            let mut hosts = first.keys();
            assert!(hosts.any(|host| second.contains_key(host)));
        }
    }
}
