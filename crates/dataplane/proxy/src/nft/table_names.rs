//! Names and rule comments by which agents and proxies of any version recognise their nftables
//! tables.

/// Returns the name of an agent's nftables table. The gossip port distinguishes agents in one
/// network namespace.
pub fn table_name(gossip_port: u16) -> String {
    format!("sidecar_{gossip_port}")
}

/// Returns the comment for a proxy's nftables rules. Its process ID distinguishes this proxy's
/// table from that of the next proxy, which may otherwise be identical.
pub fn owner_comment() -> String {
    format!("sidecar: service ports of proxy {}", std::process::id())
}
