//! Names and rule comments by which agents and proxies of any version recognise their nftables
//! tables.

/// Returns the name of an agent's nftables table. The gossip port distinguishes agents in one
/// network namespace.
pub fn table_name(gossip_port: u16) -> String {
    format!("sidecar_{gossip_port}")
}

/// Returns the comment that this proxy attaches to its nftables rules. The comment contains the
/// process ID, which distinguishes this proxy's table from the otherwise identical table of the
/// next proxy.
pub fn rule_comment_with_pid() -> String {
    format!("sidecar: service ports of proxy {}", std::process::id())
}
