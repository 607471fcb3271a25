//! Replacement of an agent of a release.

use super::*;
use crate::upgrade::{before, replace};

/// Hosts whose first agent is of the earlier build, and uses two services of the second.
struct UpgradeFixture {
    near: Agent,
    far: Agent,
    _servers: [Responder; 2],
}

impl UpgradeFixture {
    fn start(lab: &Lab, near: AgentBuilder<'_>) -> Self {
        // Without an instance of its own, a restarted agent waits some seconds for its peers.
        let near = near.services(&[target("own", "http", 8301, PAGE)]);
        let fixture = Self {
            _servers: [(8300, "web"), (8302, "other")]
                .map(|(port, name)| respond(lab.host(1), port, name)),
            near: near.program(&before()).start(),
            far: announcer(lab, &[web(8300), target("other", "tcp", 8302, OTHER)]),
        };
        wait_ready(&fixture.near);
        wait_served(lab.host(0), WEB, "web");
        wait_served(lab.host(0), OTHER, "other");
        fixture
    }
}

#[test]
fn host_and_container_connections_survive_an_upgrade() {
    let lab = Lab::new(&["near", "far"]);
    let (host, behind) = (lab.host(0), container_network(&lab));
    let mut fixture = UpgradeFixture::start(&lab, kernel(&lab, 0, &[]));
    wait_count(&fixture.near, "services", 2);
    let had_bpf = programs(host).exists();
    let to_web = [host, &behind].map(|client| Connection::to(client, WEB, "web"));
    let to_other = [host, &behind].map(|client| Connection::to(client, OTHER, "other"));
    under_load(host, &[WEB], || {
        under_load(&behind, &[OTHER], || {
            for _ in 0..2 {
                replace(&mut fixture.near, &sidecar());
                throughout("the connections are open", TWO_CHECKS, || {
                    all_open(to_web.iter().chain(&to_other))?;
                    redirects(&fixture.near, 2)
                });
            }
        });
    });
    for connection in &to_web {
        assert_eq!(connection.stream.peer_addr().unwrap(), proxied(WEB));
    }
    announce(&lab, &mut fixture.far, &[web(8300)]);
    to_other.iter().for_each(match had_bpf {
        true => Connection::wait_aborted,
        false => Connection::wait_reset,
    });
    stop(&mut fixture.near, Signal::TERM);
    assert!(!programs(host).exists());
    assert_eq!(execute(host, "nft list tables").unwrap(), "");
}
