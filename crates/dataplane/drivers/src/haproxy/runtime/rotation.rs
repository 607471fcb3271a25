//! Makes the round robin of a pool begin at a server that differs between hosts. No I/O.
//!
//! HAProxy has no setting for that. It begins with the servers in the order in which it got them,
//! which is the same on all hosts. A server whose weight changes goes to the end of that order.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{AdminSocketCommand, ObservedServer, PreallocatedBackend, ServerState};

/// Returns the ready servers in the order of `host`. The first one has the lowest hash, so it
/// rarely changes when a server is added to many.
pub(super) fn rotated<'a>(
    servers: &'a BTreeMap<String, ObservedServer>,
    host: &str,
) -> Vec<(&'a String, &'a ObservedServer)> {
    let ready = servers.iter();
    let mut ready = Vec::from_iter(ready.filter(|(_, server)| server.state == ServerState::Ready));
    let hash = |at: &usize| {
        xxhash_rust::xxh3::xxh3_64(format!("{host} {:?}", ready[*at].1.address).as_bytes())
    };
    let first = (0..ready.len()).min_by_key(hash);
    ready.rotate_left(first.unwrap_or(0));
    ready
}

/// Returns the commands that move the first server to the front, if it is among those just `added`.
pub(super) fn commands(
    pool: PreallocatedBackend,
    servers: &BTreeMap<String, ObservedServer>,
    added: &BTreeSet<String>,
    host: &str,
) -> Vec<AdminSocketCommand> {
    let mut order = rotated(servers, host).into_iter();
    if !order.next().is_some_and(|(first, _)| added.contains(first)) {
        return Vec::new();
    }
    let moves = order.flat_map(|(name, server)| {
        let weight = u8::try_from(server.weight).unwrap_or(u8::MAX);
        let other = if weight > 1 { weight - 1 } else { 2 };
        [other, weight].map(|weight| AdminSocketCommand::SetWeight(pool, name.clone(), weight))
    });
    moves.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds servers one at a time to a model of HAProxy's order. Returns the first server, and the
    /// number of commands.
    fn grow(host: &str, count: u16) -> (String, usize) {
        let (mut servers, mut order, mut total) = (BTreeMap::new(), Vec::new(), 0);
        for port in 0..count {
            let server = ObservedServer {
                address: Some(([10, 0, 0, 1], port).into()),
                weight: 1 + port % 2,
                state: ServerState::Ready,
            };
            servers.insert(port.to_string(), server);
            order.push(port.to_string());
            let added = [port.to_string()].into();
            for command in commands("t0".parse().unwrap(), &servers, &added, host) {
                let AdminSocketCommand::SetWeight(_, name, weight) = command else {
                    panic!("{command}");
                };
                let old =
                    std::mem::replace(&mut servers.get_mut(&name).unwrap().weight, weight.into());
                assert!(weight > 0 && old != u16::from(weight));
                order.retain(|other| *other != name);
                order.push(name);
                total += 1;
            }
        }
        assert!(
            servers
                .values()
                .all(|server| server.weight == 1 + server.address.unwrap().port() % 2)
        );
        (order.swap_remove(0), total)
    }

    #[test]
    fn hosts_begin_evenly_at_all_servers_for_few_commands() {
        let hosts = || (0..90).map(|host| format!("web-{host}"));
        for server in ["0", "1", "2"] {
            let count = hosts().filter(|host| grow(host, 3).0 == server).count();
            assert!((18..=42).contains(&count), "{count} begin at {server}");
        }
        let commands: usize = hosts().map(|host| grow(&host, 40).1).sum();
        assert!(commands < 90 * 40 * 3, "{commands}");
    }
}
