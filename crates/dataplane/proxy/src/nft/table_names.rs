//! Names by which agents and proxies of any version recognise their tables.

/// Name of an agent's table. The gossip port distinguishes agents in one network namespace.
pub fn table_name(gossip_port: u16) -> String {
    format!("sidecar_{gossip_port}")
}

/// Comment for the rules of a proxy. The process ID tells its table from that of a successor, whose
/// rules and elements may be the same.
pub fn owner_comment() -> String {
    format!("sidecar: service ports of proxy {}", std::process::id())
}
