//! Parser for HAProxy's state: the responses of `show info`, `show backend`, `show map` and `show
//! servers state`, and the responses to commands (HAProxy's Management Guide, 9.3).

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    time::Duration,
};

use super::plan::{
    AdminSocketCommand, ObservedHaproxyState, ObservedServer, PORT_MAP_PATH, PreallocatedBackend,
    ServerState,
};
use crate::haproxy::socket::{AdminSession, SocketError};

/// The bit in HAProxy's `srv_admin_state` column that means that a command has put the server into
/// maintenance.
const FORCED_MAINTENANCE_FLAG: u8 = 0x01;

/// Identity of a HAProxy process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::haproxy) struct WorkerIdentity {
    /// Process ID of the worker.
    pub(in crate::haproxy) pid: u32,
    /// The worker's uptime, in whole seconds.
    pub(in crate::haproxy) uptime: Duration,
    /// HAProxy's major and minor version; zero if unknown.
    pub(in crate::haproxy) version: (u32, u32),
    /// The `description` in the worker's configuration.
    pub(super) description: String,
    /// Whether the HAProxy worker has no client connections.
    pub(super) is_idle: bool,
}

/// Result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CommandOutcome {
    /// The command has taken effect.
    Done,
    /// The server still has connections and will be deleted later.
    Busy,
    /// HAProxy rejected the command with this message.
    Rejected(String),
}

/// Queries the identity of the HAProxy process.
pub(in crate::haproxy) async fn read_worker_identity(
    session: &mut AdminSession,
) -> Result<WorkerIdentity, SocketError> {
    let response = session.send("show info").await?;
    let field = |name: &str| {
        response.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            (key == name).then(|| value.trim())
        })
    };
    let pid = field("Pid").and_then(|pid| pid.parse().ok());
    let pid = pid.ok_or_else(|| {
        unexpected_response("show info", response.lines().next().unwrap_or_default())
    })?;
    let description = field("description").or_else(|| field("Description"));
    let uptime = field("Uptime_sec").and_then(|seconds| seconds.parse().ok());
    let numbers = field("Version").unwrap_or_default().split(['.', '-']);
    let mut numbers = numbers.map(|number| number.parse().unwrap_or(0));
    Ok(WorkerIdentity {
        version: (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)),
        pid,
        uptime: uptime.map_or(Duration::MAX, Duration::from_secs),
        is_idle: field("CurrConns") == Some("0"),
        description: description.unwrap_or_default().to_owned(),
    })
}

/// Reads HAProxy's whole state.
pub(super) async fn read(session: &mut AdminSession) -> Result<ObservedHaproxyState, SocketError> {
    let mut observed = ObservedHaproxyState::default();
    let backends = session.send("show backend").await?;
    for name in backends.lines() {
        if let Ok(pool) = name.trim().parse::<PreallocatedBackend>() {
            observed.pools.entry(pool).or_default();
        }
    }
    read_port_map(session, &mut observed).await?;
    let servers = session.send("show servers state").await?;
    parse_servers(&servers, &mut observed)?;
    Ok(observed)
}

/// Rereads HAProxy's port map and the servers of these backend pools. The rest of `observed` stays
/// unchanged.
pub(super) async fn reread_port_map_and_pools(
    session: &mut AdminSession,
    observed: &mut ObservedHaproxyState,
    pools: &BTreeSet<PreallocatedBackend>,
) -> Result<(), SocketError> {
    read_port_map(session, observed).await?;
    for pool in pools {
        if let Some(servers) = observed.pools.get_mut(pool) {
            servers.clear();
        }
        let response = session.send(&format!("show servers state {pool}")).await?;
        parse_servers(&response, observed)?;
    }
    Ok(())
}

/// Maps each pool name, including the gRPC pools, to the service port that is routed to it.
pub(in crate::haproxy) async fn read_service_ports_by_pool(
    session: &mut AdminSession,
) -> Result<HashMap<String, u16>, SocketError> {
    let mut observed = ObservedHaproxyState::default();
    read_port_map(session, &mut observed).await?;
    let ports = observed.ports.into_iter();
    let pools = ports.flat_map(|(port, names)| {
        let pools = names.into_iter().filter_map(|name| name.parse().ok());
        let pools = pools.flat_map(PreallocatedBackend::self_and_grpc_pool);
        pools.map(move |pool| (pool.to_string(), port))
    });
    Ok(pools.collect())
}

async fn read_port_map(
    session: &mut AdminSession,
    observed: &mut ObservedHaproxyState,
) -> Result<(), SocketError> {
    let response = session.send(&format!("show map {PORT_MAP_PATH}")).await?;
    parse_port_map(&response, observed)
}

fn parse_port_map(response: &str, observed: &mut ObservedHaproxyState) -> Result<(), SocketError> {
    observed.ports.clear();
    observed.invalid_entries.clear();
    for line in response.lines().filter(|line| !line.trim().is_empty()) {
        let (reference, entry) = line.split_once(' ').unwrap_or((line, ""));
        let is_reference = reference.strip_prefix("0x").is_some_and(|digits| {
            !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
        });
        if !is_reference {
            return Err(unexpected_response("show map", line));
        }
        let (key, value) = entry.split_once(' ').unwrap_or((entry, ""));
        match key.parse::<u16>() {
            Ok(port) if port.to_string() == key => {
                let values = observed.ports.entry(port).or_default();
                values.insert(value.to_owned());
            }
            _ => observed.invalid_entries.push(reference.to_owned()),
        }
    }
    Ok(())
}

fn parse_servers(response: &str, observed: &mut ObservedHaproxyState) -> Result<(), SocketError> {
    let command = "show servers state";
    let mut lines = response.lines();
    let version = lines.next().unwrap_or_default();
    if version != "1" {
        return Err(unexpected_response(command, version));
    }
    let header = lines.next().unwrap_or_default();
    let names: Vec<_> = header.trim_start_matches('#').split_whitespace().collect();
    let column = |name: &str| {
        let index = names.iter().position(|column| *column == name);
        index.ok_or_else(|| unexpected_response(command, header))
    };
    let columns = [
        column("be_name")?,
        column("srv_name")?,
        column("srv_addr")?,
        column("srv_port")?,
        column("srv_admin_state")?,
        column("srv_uweight")?,
    ];
    for line in lines.filter(|line| !line.trim().is_empty()) {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [
            Some(backend),
            Some(name),
            Some(ip),
            Some(port),
            Some(admin),
            Some(weight),
        ] = columns.map(|column| fields.get(column).copied())
        else {
            return Err(unexpected_response(command, line));
        };
        let Some(servers) = backend
            .parse()
            .ok()
            .and_then(|pool| observed.pools.get_mut(&pool))
        else {
            continue;
        };
        let (Ok(admin), Ok(weight)) = (admin.parse::<u8>(), weight.parse()) else {
            return Err(unexpected_response(command, line));
        };
        let ip = ip.parse().ok();
        let address = ip
            .zip(port.parse().ok())
            .map(|(ip, port)| SocketAddr::new(ip, port));
        let state = match admin {
            0 => ServerState::Ready,
            _ if admin & FORCED_MAINTENANCE_FLAG != 0 => ServerState::Maintenance,
            _ => ServerState::Other,
        };
        servers.insert(
            name.to_owned(),
            ObservedServer {
                address,
                weight,
                state,
            },
        );
    }
    Ok(())
}

/// Interprets HAProxy's response to a command. An empty response means success, except for commands
/// with a success message.
pub(super) fn parse_command_outcome(
    command: &AdminSocketCommand,
    response: &str,
) -> CommandOutcome {
    let is_done = match command {
        AdminSocketCommand::AddServer(..) => response == "New server registered.",
        // Another program may have deleted the server already.
        AdminSocketCommand::DeleteServer(..) => {
            ["Server deleted.", "No such server."].contains(&response)
        }
        AdminSocketCommand::DeletePort(_) | AdminSocketCommand::DeleteInvalidEntry(_) => {
            ["", "Key not found."].contains(&response)
        }
        AdminSocketCommand::Enable(..)
        | AdminSocketCommand::SetWeight(..)
        | AdminSocketCommand::AddPort(..)
        | AdminSocketCommand::SetPort(..)
        | AdminSocketCommand::Disable(..) => response.is_empty(),
    };
    match command {
        _ if is_done => CommandOutcome::Done,
        AdminSocketCommand::DeleteServer(..) if response.contains("still has connections") => {
            CommandOutcome::Busy
        }
        _ => CommandOutcome::Rejected(response_excerpt(response)),
    }
}

fn unexpected_response(command: &str, response: &str) -> SocketError {
    SocketError::UnexpectedResponse(command.to_owned(), response_excerpt(response))
}

/// Returns the beginning of a response, for error messages. The whole response can be long: after
/// an unknown command, HAProxy lists all its commands.
fn response_excerpt(response: &str) -> String {
    let line = response.lines().next().unwrap_or_default();
    line.chars().take(120).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVERS: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port
3 h1 1 node-a-1 127.0.0.1 2 0 10 10 0 1 0 2 0 0 0 0 - 8080 - 0 0 - - 0
3 h1 2 b ::1 0 1 256 256 0 1 0 0 0 0 0 0 - 81 - 0 0 - - 0
3 h1 3 c - 0 8 1 1 0 1 0 0 0 0 0 0 - 81 - 0 0 - - 0
9 others 1 x 127.0.0.1 2 0 1 1 0 1 0 2 0 0 0 0 - 8080 - 0 0 - - 0";

    fn observed() -> ObservedHaproxyState {
        ObservedHaproxyState {
            pools: PreallocatedBackend::all(2, 0)
                .map(|pool| (pool, Default::default()))
                .collect(),
            ..ObservedHaproxyState::default()
        }
    }

    #[test]
    fn servers_are_read_by_the_names_of_the_columns() {
        let (mut observed, mut shifted) = (observed(), observed());
        parse_servers(SERVERS, &mut observed).unwrap();
        // One more column before all others.
        let wider = SERVERS.replace("# be_id", "# new be_id");
        let wider = wider.replace("\n3 ", "\n0 3 ").replace("\n9 ", "\n0 9 ");
        parse_servers(&wider, &mut shifted).unwrap();
        assert_eq!(shifted, observed);
        let pool = "h1".parse().unwrap();
        let server = |address: Option<&str>, weight, state| ObservedServer {
            address: address.map(|address| address.parse().unwrap()),
            weight,
            state,
        };
        let servers = &observed.pools[&pool];
        assert_eq!(Vec::from_iter(servers.keys()), ["b", "c", "node-a-1"]);
        let expected = [
            server(Some("[::1]:81"), 256, ServerState::Maintenance),
            server(None, 1, ServerState::Other),
            server(Some("127.0.0.1:8080"), 10, ServerState::Ready),
        ];
        assert_eq!(Vec::from_iter(servers.values().cloned()), expected);
    }

    #[test]
    fn unexpected_response_is_an_error() {
        for text in [
            "",
            "Unknown command, but maybe one of the following",
            "2\n# be_id be_name",
            "1\n# be_id be_name srv_id",
            &SERVERS[..SERVERS.len() - 60],
            &SERVERS.replace(" 2 0 10 ", " 2 x 10 "),
        ] {
            let error = parse_servers(text, &mut observed()).unwrap_err();
            assert!(error.to_string().starts_with("HAProxy answered"), "{text}");
        }
        let mut observed = observed();
        assert!(parse_port_map("Unknown map identifier.", &mut observed).is_err());
    }

    #[test]
    fn foreign_entries_of_the_map_are_strays() {
        let mut observed = observed();
        let response =
            "0x556ebb345750 20001 h1\n0x7f31 20001 t9\n0x1 020 h1\n0x2 web h1\n0x3 70000 x";
        parse_port_map(response, &mut observed).unwrap();
        assert_eq!(observed.ports.len(), 1);
        assert_eq!(Vec::from_iter(&observed.ports[&20001]), ["h1", "t9"]);
        assert_eq!(observed.invalid_entries, ["0x1", "0x2", "0x3"]);
    }

    #[test]
    fn responses_to_commands_are_classified() {
        use CommandOutcome::{Busy, Done, Rejected};
        let pool: PreallocatedBackend = "t0".parse().unwrap();
        let add = AdminSocketCommand::AddServer(pool, "a".into(), ([10, 0, 0, 1], 80).into(), 100);
        let delete = AdminSocketCommand::DeleteServer(pool, "a".into());
        let busy = "Server still has connections attached to it, cannot remove it.";
        assert_eq!(parse_command_outcome(&add, "New server registered."), Done);
        assert_eq!(parse_command_outcome(&delete, "Server deleted."), Done);
        assert_eq!(parse_command_outcome(&delete, busy), Busy);
        assert_eq!(
            parse_command_outcome(&AdminSocketCommand::DeletePort(1), "Key not found."),
            Done
        );
        for (command, response) in [
            (&add, "No such backend."),
            (&add, ""),
            (&delete, "Only servers in maintenance mode can be deleted."),
            (
                &AdminSocketCommand::AddPort(1, pool),
                "Unknown command:\n  add acl",
            ),
        ] {
            let first_line = response.lines().next().unwrap_or_default();
            assert_eq!(
                parse_command_outcome(command, response),
                Rejected(first_line.into())
            );
        }
    }
}
