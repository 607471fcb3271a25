//! Containers that use the network of another container: `docker run --net container:NAME`, in
//! Compose `network_mode: service:NAME`. Pure.
//!
//! Docker lists ports and networks only for the container that owns the network; Podman lists them
//! for each container. If the owner exits or restarts, the containers that share its network have
//! no network until they are restarted too.

use docker::Container;

/// Maximum number of `--network container:…` links to follow in order to find the container that
/// owns a network.
const NETWORK_SHARING_DEPTH_MAX: usize = 8;

/// The network that a container uses.
#[derive(Debug)]
pub(super) enum ContainerNetwork<'a> {
    /// The container's own network, or the host's.
    Own,
    /// The network of another container. The list is a non-empty chain in which each container uses
    /// the network of the next; the last one owns it.
    Shared(Vec<&'a Container>),
    /// The network of a container that is not listed as running. Holds that container's full ID.
    Absent(&'a str),
}

/// Finds the owner of the network that `container` uses among the `listed` ones.
pub(super) fn resolve_network<'a>(
    container: &'a Container,
    listed: &'a [Container],
) -> ContainerNetwork<'a> {
    let mut owners = Vec::new();
    let mut user = container;
    while let Some(id) = user.network_namespace_owner() {
        let owner = listed.iter().find(|other| other.id == id);
        let Some(owner) = owner.filter(|owner| !owner.is_restarting()) else {
            return ContainerNetwork::Absent(id);
        };
        if owners.len() == NETWORK_SHARING_DEPTH_MAX {
            return ContainerNetwork::Own;
        }
        owners.push(owner);
        user = owner;
    }
    if owners.is_empty() {
        ContainerNetwork::Own
    } else {
        ContainerNetwork::Shared(owners)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::fixtures::parse_containers;

    fn owners_of(listed: &[Container]) -> String {
        match resolve_network(&listed[0], listed) {
            ContainerNetwork::Own => "own".to_owned(),
            ContainerNetwork::Shared(owners) => {
                let owners: Vec<_> = owners.iter().map(|owner| owner.id.as_str()).collect();
                owners.join(" ")
            }
            ContainerNetwork::Absent(id) => format!("absent {id}"),
        }
    }

    #[test]
    fn owner_is_resolved_through_a_chain() {
        let user = |id: &str, mode: &str| json!({"Id": id, "HostConfig": {"NetworkMode": mode}});
        let chain = [("a", "container:b"), ("b", "container:c"), ("c", "web")];
        let chain = chain.map(|(id, mode)| user(id, mode));
        for (containers, expected) in [
            (json!([user("a", "bridge"), user("b", "bridge")]), "own"),
            (json!([user("a", "host")]), "own"),
            // Podman.
            (json!([{"Id": "a", "HostConfig": null}]), "own"),
            (json!([user("a", "container:b"), user("b", "web")]), "b"),
            (json!(chain), "b c"),
            (json!([user("a", "container:b")]), "absent b"),
            (
                json!([user("a", "container:b"), {"Id": "b", "State": "restarting"}]),
                "absent b",
            ),
            // No daemon allows this.
            (json!([user("a", "container:a")]), "own"),
        ] {
            assert_eq!(
                owners_of(&parse_containers(&containers)),
                expected,
                "{containers}"
            );
        }
    }

    #[test]
    fn user_gets_the_networks_and_labelled_ports_of_the_owner() {
        let port =
            |private, public| json!({"PrivatePort": private, "PublicPort": public, "Type": "tcp"});
        let listed = parse_containers(&json!([
            {"Id": "a", "Labels": {"ServicePort_8080": "10080"}, "Ports": [], "NetworkSettings": {"Networks": {}}},
            {"Id": "b", "Labels": {"ServicePort_9090": "10090"}, "Ports": [port(9090, 1), port(8080, 2)],
             "NetworkSettings": {"Networks": {"web": {"IPAddress": "172.18.0.2"}}}},
        ]));
        let joined = listed[0].with_network_of(&listed[1]);
        let ports: Vec<_> = joined.ports().iter().map(|port| port.host_port()).collect();
        assert_eq!(ports, [Some(2)]);
        let networks: Vec<_> = joined.addresses_by_network().collect();
        assert_eq!(networks, [("web", Some("172.18.0.2"))]);
        assert_eq!(joined.id, "a");
    }
}
