//! `sidecar logs`. The hosts print the lines themselves.

use super::hosts::Hosts;
use crate::{
    messages::{LogSelection, Request},
    plan::Host,
};

/// `sidecar logs --follow` exits after this many consecutive polls in which no host expects more
/// output. One such poll is not enough, because it may fall into the pause of a `docker restart`.
const IDLE_LOG_POLLS_MAX: usize = 4;

pub fn print_logs(hosts: &mut Hosts, project: &str, selection: &LogSelection) {
    hosts.call_all(
        &|host| compose_logs_request(host, project, selection),
        &mut |_, ()| {},
    );
}

/// Follows the logs until no host runs one of the services or deploys the project. A service may
/// move, so all hosts stay connected until then.
pub fn follow_logs_on_all_hosts(hosts: &mut Hosts, selection: &LogSelection) {
    let mut idle = 0;
    while idle < IDLE_LOG_POLLS_MAX {
        idle += 1;
        hosts.call_all(
            &|_| Request::FollowLogs(selection.clone()),
            &mut |_, is_active| {
                if is_active {
                    idle = 0;
                }
            },
        );
    }
}

fn compose_logs_request(host: &Host, project: &str, selection: &LogSelection) -> Request {
    let mut flags = vec![format!("--timestamps={}", selection.timestamps)];
    flags.extend(selection.tail_and_since_flags());
    let services = host
        .containers(project)
        .map(|container| container.service.clone());
    Request::Logs(
        flags,
        services.filter(|name| selection.includes(name)).collect(),
    )
}
