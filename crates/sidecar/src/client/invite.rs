//! `sidecar invite`: prints a line that admits hosts for a short time, and has no gossip key.
//!
//! This command makes the secret. The agent gets only its fingerprint.

use std::time::Duration;

use api::schema::Invitation;
use clap::Args;
use host::{text::counted, values::print_duration};
use keys::{
    commands::InvitationOrder,
    roster::USES_MAX,
    token::{Invited, JoinToken, Secret, VARIABLE},
};
use net::host_key::fingerprint_of;

use super::{
    Exit, Failure,
    address::Connection,
    drain::duration_up_to,
    key_agent::KeyAgent,
    output::{Output, tell},
};

/// Maximum time for which a line is valid.
const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of hosts that the line admits.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(USES_MAX)))]
    uses: u32,
    /// Time for which the line is valid, up to 720h.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = |text: &str| duration_up_to(TTL_MAX, text))]
    ttl: Duration,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let running = KeyAgent::with_join_line(&options.connection, "invite").await?;
    let secret =
        Secret::new().map_err(|error| Failure::no(format!("no random numbers: {error}")))?;
    let order = InvitationOrder {
        id: fingerprint_of(&secret.0),
        uses: options.uses,
        ttl: options.ttl,
    };
    // Plain values can always be encoded.
    let order = serde_json::to_vec(&order).unwrap_or_default();
    let invitation: Invitation = running
        .command("/api/v2/invitations", "", &order)
        .await?
        .read()?;
    let inviter = invitation.by_fingerprint.parse().map_err(Failure::no)?;
    let token = JoinToken {
        key: Invited { secret, inviter }.as_key(),
        is_invitation: true,
        // The host gets the protection of gossip with the keys.
        is_open: false,
        is_private: running.config.gossip_security.is_private,
        cluster_name: running.config.cluster_name.clone(),
        seeds: running.seeds(),
    };
    output.write(&format!("{VARIABLE}={}\n", *token.encode()))?;
    tell(&format!(
        "this line admits {} within {}, through the agent of {}; it needs version 0.4.0 or later there, and can stay in \
         the settings afterwards",
        counted(options.uses, "host"),
        print_duration(options.ttl),
        invitation.by
    ));
    Ok(Exit::Ok)
}
