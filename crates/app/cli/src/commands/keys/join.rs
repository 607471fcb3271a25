//! `sidecar join`: gives a join line to the running agent, and waits until the host is a member.

use std::{
    io::{self, BufRead, IsTerminal as _, Read as _},
    time::Duration,
};

use api::schema::{HostState, Hosts, JoinResponse, Overview};
use clap::Args;
use config::AgentFlags;
use keys::{
    commands::ReplaceJoinLineRequest,
    store::command_proof,
    token::{self, JoinToken, TokenError},
};
use problem::{CommandExitCode, Error, Problem};
use sys::{json, task::run_blocking_work};
use zeroize::Zeroizing;

use super::{
    join_token::systemd_config_with_unused_key,
    local_agent::{LocalAgentHandle, POLL_INTERVAL, state_directory},
    unreachable_members,
};
use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient, retry::RetryPolicy},
    terminal::{
        output::{Output, print_to_stderr},
        table::Table,
    },
};

/// Retry policy for waiting until the agent has restarted, joined and begun to route. The timeout
/// is long because the old agent alone may take 7 s to close its connections.
const JOIN_RETRY_POLICY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(20),
    interval: POLL_INTERVAL,
};
/// Maximum number of bytes to read when the join line is piped to standard input.
const STDIN_BYTES_MAX: u64 = 64 << 10;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Join line from `sidecar invite` or `join-token`; default: standard input, which other users
    /// cannot see.
    line: Vec<String>,
    /// Leave the current cluster, even if it has other hosts.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let text = if options.line.is_empty() || options.line == ["-"] {
        read_join_line_from_stdin()?
    } else {
        Zeroizing::new(options.line.join(" "))
    };
    let change = ReplaceJoinLineRequest {
        line: Some(extract_join_token(&text)?.encode().to_string()),
        address: None,
        may_leave: options.force,
    };
    let running =
        LocalAgentHandle::wait_until_agent_responds(&options.connection, "join LINE").await?;
    let (running, joined) =
        send_join_request_to_agent(running, &options.connection, flags, &change).await?;
    let overview = await_membership(&running.agent, joined.has_peers).await?;
    let hosts = running.agent.fetch_hosts().await?;
    let unreachable = unreachable_members::unreachable_members_warning(&hosts.hosts).await;
    output.write_table(&hosts_table(hosts))?;
    print_to_stderr(match (joined.restarts, joined.has_peers) {
        (true, true) => "this host has joined the cluster",
        (true, false) => "this host now uses its own join line; other hosts can join it now",
        (false, _) => "this host is a member of that cluster already",
    });
    if !overview.status.ready {
        let pending = overview.status.awaited.join(", ");
        print_to_stderr(&format!(
            "its agent still waits for: {pending}; see `sidecar doctor`"
        ));
    }
    if let Some(warning) = unreachable {
        print_to_stderr(&warning);
    }
    if let Some(error) = joined.cannot_connect {
        let port = running.config.gossip_bind.port();
        print_to_stderr(&format!(
            "warning: a member cannot connect back to this host ({error}), so no other host can use its \
             services; open TCP and UDP port {port} on this host, or set SIDECAR_ADVERTISE_IP"
        ));
    }
    Ok(CommandExitCode::Ok)
}

fn read_join_line_from_stdin() -> Result<Zeroizing<String>, Error> {
    let mut text = Zeroizing::new(String::new());
    let read = if io::stdin().is_terminal() {
        print_to_stderr("paste the line from `sidecar invite`:");
        read_pasted_token(&mut io::stdin().lock(), &mut text)
    } else {
        io::stdin()
            .take(STDIN_BYTES_MAX)
            .read_to_string(&mut text)
            .map(drop)
    };
    read.map_err(|error| {
        Error::msg(format!(
            "cannot read the join line from standard input: {error}; run `sudo sidecar join`, and \
     paste the line that `sidecar invite` printed"
        ))
    })?;
    Ok(text)
}

/// Reads lines into `text` until it holds a complete join token. A token may be pasted with line
/// breaks, and any lines left unread would go to the shell.
fn read_pasted_token(input: &mut dyn BufRead, text: &mut String) -> io::Result<()> {
    loop {
        let start = text.len();
        input.read_line(text)?;
        if text[start..].trim().is_empty()
            || token::extract_token(text) != Err(TokenError::Checksum)
        {
            return Ok(());
        }
        if start == 0 {
            print_to_stderr("reading the rest of the line; press Enter if there is none");
        }
    }
}

/// Extracts the join line from `text`, which may be the whole output of `sidecar invite`.
fn extract_join_token(text: &str) -> Result<JoinToken, Error> {
    let token = token::extract_token(text).and_then(|line| JoinToken::parse(&line));
    token.map_err(|error| {
        let problem =
            Problem::failed("join", "this is not a valid join line for a host").with_cause(error);
        Error::new(
            CommandExitCode::No,
            problem.with_remedy("copy the whole line that `sidecar invite` prints on a member"),
        )
    })
}

/// Sends a join request to the agent, which may restart as a result. Returns a fresh handle for the
/// agent, and its response.
pub(super) async fn send_join_request_to_agent(
    running: LocalAgentHandle,
    connection: &ConnectionFlags,
    flags: &AgentFlags,
    change: &ReplaceJoinLineRequest,
) -> Result<(LocalAgentHandle, JoinResponse), Error> {
    if !running.has_gossip_key()
        && (running.settings.0.misnamed_key
            || systemd_config_with_unused_key(flags, true).await?.is_some())
    {
        return Err(Error::msg(
            "the agent's settings have an unused gossip key, which would take precedence \
             over this join line; `sudo sidecar doctor` shows how to fix it",
        ));
    }
    // Keep other commands that change keys from running at the same time, because the agent's
    // restart would break their requests. A failure to lock is ignored: writing the file that
    // authorises this request then fails too, and that error gives the reason.
    let directory = state_directory(&running.config)?.to_owned();
    let _lock = run_blocking_work(move || command_proof::lock_key_commands(&directory)).await;
    let before = running.agent.fetch_overview().await?;
    let change = Zeroizing::new(json::encode(change));
    let joined = running
        .agent
        .join_cluster(running.write_proof_file(&change)?)
        .await?;
    if joined.restarts {
        poll_overview_until(&running.agent, |overview| {
            overview.started != before.started
        })
        .await
        .map_err(|_| {
            Error::msg(
                "the join line was saved, but the agent did not restart \
                 with it; check the agent's log",
            )
        })?;
    }
    Ok((
        LocalAgentHandle::wait_until_agent_responds(connection, &running.command).await?,
        joined,
    ))
}

/// Waits until the agent is ready and has joined its cluster. With `has_peers`, it has joined once
/// it sees another live member. If the wait times out, an agent that has joined but is not ready
/// yet still counts as a success.
async fn await_membership(agent: &AgentClient, has_peers: bool) -> Result<Overview, Error> {
    let is_member = |overview: &Overview| !has_peers || overview.hosts.alive > 1;
    match poll_overview_until(agent, |overview| {
        is_member(overview) && overview.status.ready
    })
    .await
    {
        Ok(overview) => return Ok(overview),
        Err(Some(overview)) if is_member(&overview) => return Ok(*overview),
        Err(_) => {}
    }
    let local = agent.fetch_local_status().await?;
    let seeds = local.cluster.unwrap_or_default().seeds;
    let reason = seeds.into_iter().find_map(|seed| seed.reason);
    let problem = Problem::failed(
        "join",
        "the cluster has admitted this host, but gossip with it fails",
    )
    .with_cause(reason.unwrap_or_default())
    .with_remedy(
        "the agent keeps retrying; to find the cause, such as a firewall, a small MTU, or a \
         SIDECAR_ADVERTISE_IP that the other host cannot reach, run this on both hosts",
    )
    .with_command("sidecar doctor");
    Err(problem.into())
}

/// Polls until the overview satisfies `is_reached`. On timeout, the error holds the last overview
/// received.
async fn poll_overview_until(
    agent: &AgentClient,
    is_reached: impl Fn(&Overview) -> bool,
) -> Result<Overview, Option<Box<Overview>>> {
    let mut last = None;
    let attempt = async || {
        // The API is unavailable while the agent restarts.
        let overview = agent.fetch_overview().await.map_err(drop)?;
        if is_reached(&overview) {
            return Ok(overview);
        }
        last = Some(Box::new(overview));
        Err(())
    };
    let reached = JOIN_RETRY_POLICY.run_with_retries(attempt, |()| true).await;
    reached.map_err(|()| last)
}

fn hosts_table(hosts: Hosts) -> Table {
    let mut table = Table::new(vec!["HOST", "STATE", "ADDRESS"]);
    for host in hosts
        .hosts
        .into_iter()
        .filter(|host| host.state != HostState::Left)
    {
        table.add_row(vec![
            host.name,
            host.state.to_string(),
            host.address.unwrap_or_default(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_found_as_people_paste_it() {
        let token = JoinToken {
            key: memberlist::Key::new(&[1; 32]).unwrap(),
            is_invitation: true,
            is_open: false,
            is_private: false,
            cluster_name: "lab".to_owned(),
            seeds: vec!["10.0.0.1".to_owned()],
        };
        let line = &*token.encode();
        let (head, tail) = line.split_at(40);
        for text in [
            format!("run `sudo sidecar join {line}`."),
            format!("```\n{head}\r\n  {tail}\n```"),
            format!("> {head}\n> {tail}\n> Regards"),
            format!("{head}=\n{tail}"),
            line.replacen('-', "-\n", 1),
            line.clone(),
            format!("SIDECAR_JOIN={line}\r\n"),
            format!("export SIDECAR_JOIN=\"{line}\""),
            format!("  sudo sidecar join {line}\nthis line admits 1 host\n"),
        ] {
            assert_eq!(extract_join_token(&text), Ok(token.clone()));
        }
        for pasted in [format!("{head}\n{tail}\n"), format!("{head}\n\n")] {
            let mut text = String::new();
            read_pasted_token(&mut format!("{pasted}ls\n").as_bytes(), &mut text).unwrap();
            assert_eq!(text, pasted);
        }
        let failure = extract_join_token(&line[..line.len() - 2])
            .unwrap_err()
            .to_string();
        assert!(
            failure.contains("truncated") && !failure.contains(&line[..20]),
            "{failure}"
        );
    }
}
