//! Access to HAProxy's statistics page, which lists all services.
//!
//! On a closed host, the page has the same readers as the API. HAProxy knows the host's own
//! addresses. Those of containers and members change, so they are kept in an ACL over the admin
//! socket, without a reload. A HAProxy that has just started refuses them until the next update.

use std::collections::BTreeSet;

use routes::RoutingView;

use super::{
    HaproxyConfig,
    socket::{AdminSession, SocketError},
};

/// The ACL of readers, as the admin socket names it.
const ACL: &str = "#3212";
/// The pattern with which the configuration creates that ACL.
const FIRST_READER: &str = "127.0.0.1";

const OPEN_RULES: &str = "    http-after-response set-header Access-Control-Allow-Origin \"*\"\n";
/// Browsers always send `Accept-Language`. They must use an address, since the name of another site
/// can be made to resolve to this host.
const RESTRICTED_RULES: &str = r#"    acl reader src -u 3212 127.0.0.1
    acl reader src_is_local
    acl forwarded req.fhdr_cnt(forwarded) gt 0
    acl forwarded req.fhdr_cnt(x-forwarded-for) gt 0
    acl forwarded req.fhdr_cnt(x-real-ip) gt 0
    acl forwarded req.fhdr_cnt(via) gt 0
    acl forwarded req.ver 1.0
    acl browser req.fhdr_cnt(accept-language) gt 0
    acl address req.fhdr(host) -m reg '^(localhost|[0-9.]+)(:[0-9]+)?$'
    http-request return status 403 content-type text/plain string "sidecar: only this host, its containers and the members of its cluster can read, and not through a reverse proxy; to admit everybody, set SIDECAR_API_TOKEN_READS=false\n" if !reader || forwarded
    http-request return status 421 content-type text/plain string "sidecar: in a browser, use an IP address of this host, or set SIDECAR_API_TOKEN_READS=false\n" if browser !address
"#;

/// Returns the lines of the page's section that decide on its readers.
pub(super) fn access_rules(is_restricted: bool) -> &'static str {
    match is_restricted {
        true => RESTRICTED_RULES,
        false => OPEN_RULES,
    }
}

/// Tells HAProxy the addresses of containers and members. After a failure, the next check repeats it.
pub(super) async fn update_readers(config: &HaproxyConfig, view: &RoutingView) {
    if config.restricts_statistics
        && config.template_file.is_none()
        && let Err(error) = replace_patterns(config, &readers(view)).await
    {
        tracing::debug!(%error, "cannot update the readers of HAProxy's statistics");
    }
}

fn readers(view: &RoutingView) -> BTreeSet<String> {
    let catalog = &view.catalog;
    let members = catalog.tunnel_hosts.iter();
    let members = members.filter(|(name, _)| catalog.members.contains_key(*name));
    let mut readers = BTreeSet::from([FIRST_READER.to_owned()]);
    readers.extend(members.map(|(_, host)| host.address.ip().to_string()));
    let containers = net::interfaces::container_subnets(view.host.address);
    readers.extend(containers.iter().map(ToString::to_string));
    readers
}

async fn replace_patterns(
    config: &HaproxyConfig,
    wanted: &BTreeSet<String>,
) -> Result<(), SocketError> {
    let mut session = AdminSession::open(&config.admin_socket()).await?;
    let listing = session.send(&format!("show acl {ACL}")).await?;
    for command in commands(&listing, wanted) {
        session.send(&command).await?;
    }
    Ok(())
}

/// Returns the commands that turn the listed ACL into the `wanted` one. Each line of the listing
/// has a reference such as `0x55d1` and a pattern. It has none if HAProxy runs without the ACL.
fn commands(listing: &str, wanted: &BTreeSet<String>) -> Vec<String> {
    let pattern = |line: &str| Some(line.strip_prefix("0x")?.split_once(' ')?.1.to_owned());
    let present = BTreeSet::from_iter(listing.lines().filter_map(pattern));
    if present.is_empty() {
        return Vec::new();
    }
    let removals = present.difference(wanted).map(|pattern| ("del", pattern));
    let additions = wanted.difference(&present).map(|pattern| ("add", pattern));
    let changes = removals.chain(additions);
    Vec::from_iter(changes.map(|(verb, pattern)| format!("{verb} acl {ACL} {pattern}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_are_sent() {
        let wanted = BTreeSet::from(["127.0.0.1", "172.17.0.0/16"].map(str::to_owned));
        assert_eq!(
            commands("0x55d1 127.0.0.1\n0x55e2 10.0.0.2", &wanted),
            ["del acl #3212 10.0.0.2", "add acl #3212 172.17.0.0/16"]
        );
        for listing in [
            "0x1 127.0.0.1\n0x2 172.17.0.0/16",
            "Unknown ACL identifier.",
        ] {
            assert_eq!(commands(listing, &wanted), [""; 0], "{listing}");
        }
    }
}
