//! `sidecar invite`: prints an invitation, which is a temporary join line that contains no gossip
//! key. It admits either new hosts or a guest (a `sidecar connect` client).
//!
//! If the agent is the only host and has no key, it first creates a private cluster. This command
//! generates the invitation's secret. The agent receives only what it needs to verify that secret.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use api::schema::Host;
use catalog::GuestScope;
use clap::Args;
use config::{AgentFlags, advertise::alternative_addresses, parse::host_port};
use keys::{
    commands::{GuestInvitationRequest, InvitationRequest, ReplaceJoinLineRequest},
    guest_line::GuestJoinLine,
    roster::{GUEST_NAME_PREFIX, INVITATION_USES_MAX},
    token::{InvitationCredentials, InvitationSecret, JoinToken, TOKEN_ENV_VAR},
};
use net::host_key::fingerprint_of;
use problem::{CommandExitCode, Error, shell_quote};
use sys::{
    json,
    text::{pluralize, units::format_duration},
};
use zeroize::Zeroizing;

use super::{join::send_join_request_to_agent, local_agent::LocalAgentHandle};
use crate::{
    api_client::address::ConnectionFlags,
    commands::drain::parse_duration_up_to,
    terminal::output::{Output, print_to_stderr},
};

/// Default validity of a join line: for a host, and for a guest.
const DEFAULT_HOST_INVITE_TTL: Duration = Duration::from_secs(600);
const DEFAULT_GUEST_INVITE_TTL: Duration = Duration::from_secs(8 * 3600);
/// Maximum length of a guest's name, and maximum number of `--only` services in its invitation.
/// Both are limited because every member stores them.
const GUEST_NAME_BYTES_MAX: usize = 48;
const GUEST_ALLOWED_SERVICES_MAX: usize = 64;
/// Maximum validity of a join line.
const INVITE_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of hosts that can join with the invitation.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(INVITATION_USES_MAX)))]
    uses: u32,
    /// How long the invitation is valid, up to 720h; default: 10m, or 8h for a guest.
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| parse_duration_up_to(INVITE_TTL_MAX, text))]
    ttl: Option<Duration>,
    /// Invite a guest, which uses services through `sidecar connect` without joining the cluster.
    #[arg(long, conflicts_with = "uses")]
    guest: bool,
    /// Limit the guest to this service or project; may be repeated.
    #[arg(long, value_name = "SERVICE|PROJECT", requires = "guest", value_delimiter = ',', value_parser = parse_allowed_service_name)]
    only: Vec<String>,
    /// Name the guest guest-NAME; default: a random name.
    #[arg(long, requires = "guest", value_parser = parse_guest_name)]
    name: Option<String>,
    /// Address at which the host or guest reaches this member, if it is not the advertised one; may
    /// be repeated.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_member_address)]
    via: Vec<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

fn parse_allowed_service_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim().trim_end_matches('/');
    // Reject an empty name: an invitation that names no service would allow all services.
    match name.len() {
        1..=255 => Ok(name.to_owned()),
        _ => Err("expected the name of a service or project"),
    }
}

fn parse_guest_name(text: &str) -> Result<String, String> {
    let name = text.strip_prefix(GUEST_NAME_PREFIX).unwrap_or(text);
    let is_plain = name
        .chars()
        .all(|char| char.is_alphanumeric() || "-_.@".contains(char));
    match is_plain && (1..=GUEST_NAME_BYTES_MAX).contains(&name.len()) {
        true => Ok(format!("{GUEST_NAME_PREFIX}{name}")),
        false => Err(format!(
            "expected 1 to {GUEST_NAME_BYTES_MAX} letters, digits and -_.@"
        )),
    }
}

fn parse_member_address(text: &str) -> Result<String, &'static str> {
    let address = host_port(text).map(|_| text.to_owned());
    address.ok_or("expected HOST, HOST:PORT, IP or [IPv6]:PORT")
}

fn rng_error(error: io::Error) -> Error {
    Error::msg(format!("cannot generate random numbers: {error}"))
}

pub(crate) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    if options.only.len() > GUEST_ALLOWED_SERVICES_MAX {
        return Err(Error::usage(format!(
            "--only has {} names, expected at most {GUEST_ALLOWED_SERVICES_MAX}",
            options.only.len()
        )));
    }
    let command = if options.guest {
        "invite --guest"
    } else {
        "invite"
    };
    let running = LocalAgentHandle::wait_until_agent_responds(&options.connection, command).await?;
    let running = ensure_gossip_key(running, options, flags)
        .await?
        .require_join_token()?;
    crate::commands::public_api::warn_if_api_is_public(&running.agent).await;
    match options.guest {
        true => invite_guest(options, &running, output).await,
        false => invite_host(options, &running, output).await,
    }
}

/// Makes sure that the cluster has a gossip key, which an invitation needs. An agent without a key
/// is asked to generate one, and so to start a new encrypted cluster.
///
/// If the agent is the only host of its cluster and the invitation is for a host, the agent is also
/// asked to advertise the first `--via` address.
async fn ensure_gossip_key(
    running: LocalAgentHandle,
    options: &Options,
    flags: &AgentFlags,
) -> Result<LocalAgentHandle, Error> {
    let via = options.via.first().filter(|_| !options.guest);
    let address = via.and_then(|address| address.parse().ok());
    let (had_key, is_alone) = (running.has_gossip_key(), running.hosts.len() == 1);
    if running.exclusion.is_some() || (had_key && !(is_alone && address.is_some())) {
        return Ok(running);
    }
    let request = ReplaceJoinLineRequest {
        line: None,
        address,
        may_leave: false,
    };
    let (running, joined) =
        match send_join_request_to_agent(running, &options.connection, flags, &request).await {
            // An agent that cannot store a join line cannot switch to the `--via` address.
            // It already has a key, so continue with its current address.
            Err(_) if had_key => {
                return LocalAgentHandle::wait_until_agent_responds(&options.connection, "invite")
                    .await;
            }
            outcome => outcome?,
        };
    if joined.restarts && !had_key {
        print_to_stderr(
            "created a cluster key; this host is the first member of a private cluster",
        );
        if address.is_none() {
            suggest_via_flag(&running);
        }
    }
    Ok(running)
}

/// On a host with several networks, tells the user that `--via` can select another address. The
/// agent cannot know which network the invited host is in.
fn suggest_via_flag(running: &LocalAgentHandle) {
    let Some(address) = running.hosts.first().and_then(Host::ip) else {
        return;
    };
    if let Some(other) = alternative_addresses(&running.config, address).first() {
        print_to_stderr(&format!(
            "hosts join at {address}; if they cannot reach that address, \
             run `sidecar invite --via {other}`"
        ));
    }
}

async fn invite_guest(
    options: &Options,
    running: &LocalAgentHandle,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let seeds = [options.via.clone(), running.join_line_seeds()].concat();
    let line = GuestJoinLine::new(running.config.cluster_name.clone(), seeds).map_err(rng_error)?;
    let (fingerprint, only) = (line.fingerprint(), GuestScope(options.only.clone()));
    let random_name = || format!("{GUEST_NAME_PREFIX}{}", &fingerprint.to_short_hex()[..6]);
    let ttl = options.ttl.unwrap_or(DEFAULT_GUEST_INVITE_TTL);
    let request = GuestInvitationRequest {
        fingerprint,
        name: options.name.clone().unwrap_or_else(random_name),
        key: line.member_auth_key(),
        only: only.clone(),
        ttl,
    };
    let known = running.agent.fetch_instances().await?;
    let request = Zeroizing::new(json::encode(&request));
    let guest = running
        .agent
        .invite_guest(running.write_proof_file(&request)?)
        .await?;
    output.write_unwrapped(&format!("{TOKEN_ENV_VAR}={}\n", *line.encode()))?;
    print_to_stderr(&format!(
        "with this line, `sidecar connect` reaches {only} for {}; `sidecar \
         expel {}` revokes the access",
        format_duration(ttl),
        shell_quote(&guest.name)
    ));
    for name in only.0 {
        let one = GuestScope(vec![name]);
        if !known
            .instances
            .iter()
            .any(|instance| one.allows_service(&instance.name, instance.project.is_some()))
        {
            print_to_stderr(&format!(
                "no service or project is called {one} now; `sidecar services` lists them"
            ));
        }
    }
    Ok(CommandExitCode::Ok)
}

async fn invite_host(
    options: &Options,
    running: &LocalAgentHandle,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let (secret, ttl) = (
        InvitationSecret::new().map_err(rng_error)?,
        options.ttl.unwrap_or(DEFAULT_HOST_INVITE_TTL),
    );
    let request = InvitationRequest {
        id: fingerprint_of(&secret.0),
        uses: options.uses,
        ttl,
    };
    let request = json::encode(&request);
    let invitation = running
        .agent
        .invite_hosts(running.write_proof_file(&request)?)
        .await?;
    let inviter = invitation.by_fingerprint.parse().map_err(Error::msg)?;
    let token = JoinToken {
        key: InvitationCredentials { secret, inviter }.pack_into_token_key(),
        is_invitation: true,
        // Whether the cluster still gossips in plain text does not matter in an invitation. The new
        // host learns that when it receives the keys.
        is_open: false,
        is_private: running.config.gossip_security.is_private,
        cluster_name: running.config.cluster_name.clone(),
        seeds: [options.via.clone(), running.join_line_seeds()].concat(),
    };
    output.write_unwrapped(&format!("{TOKEN_ENV_VAR}={}\n", *token.encode()))?;
    print_to_stderr(&format!(
        "this line admits {} within {}, through the agent of {}: paste it into `sidecar \
         join` on the new host, or set it in that agent's environment",
        pluralize(options.uses, "host"),
        format_duration(ttl),
        invitation.by
    ));
    if io::stdout().is_terminal() {
        // Bypass `print_to_stderr`, which would wrap the command at the terminal's width.
        let _ = Output::stderr()
            .write_unwrapped(&format!("\n  sudo sidecar join {}\n\n", *token.encode()));
    }
    Ok(CommandExitCode::Ok)
}
