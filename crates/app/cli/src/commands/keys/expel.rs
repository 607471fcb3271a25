//! `sidecar expel`: removes a host or a guest from the cluster for good.

use api::schema::{ExpelResponse, KeyChangeProblem};
use clap::Args;
use problem::{CommandExitCode, Error, shell_quote};
use sys::text::{format_list_up_to, pluralize};

use super::local_agent::LocalAgentHandle;
use crate::{
    api_client::address::ConnectionFlags,
    terminal::{output::Output, text::format_short_fingerprints},
};

/// Maximum number of hosts named in one line of output.
const HOSTS_IN_MESSAGE_MAX: usize = 20;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Name of the host or guest, or its fingerprint from `sidecar members`.
    #[arg(value_name = "HOST")]
    host: String,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let command = format!("expel {}", shell_quote(&options.host));
    let running = LocalAgentHandle::find_with_join_token(&options.connection, &command).await?;
    let proof = running.write_proof_file(&[])?;
    let document = running.agent.expel(&options.host, proof).await;
    let document = document.map_err(|failure| match failure.exit {
        CommandExitCode::Unreachable => Error::msg(format!(
            "the host may be only partly expelled, so run the command again \
             on any cluster member: {failure}"
        ))
        .with_exit_code(CommandExitCode::Unreachable),
        _ => failure,
    })?;
    let expelled = document.deserialize()?;
    if options.json {
        output.write_json(&document.text)?;
    } else {
        output.write_lines(&expulsion_lines(&expelled))?;
    }
    let is_confirmed = expelled.done && expelled.unconfirmed.is_empty();
    Ok(if is_confirmed {
        CommandExitCode::Ok
    } else {
        CommandExitCode::Unconfirmed
    })
}

fn expulsion_lines(expelled: &ExpelResponse) -> Vec<String> {
    let host = match format_short_fingerprints(&expelled.fingerprints) {
        keys if keys.is_empty() => expelled.name.clone(),
        keys => format!("{} ({keys})", expelled.name),
    };
    let mut lines = vec![match expelled.done {
        _ if expelled.guest => format!("{host} is expelled, and its connections close within 10 s"),
        true => format!("{host} is expelled, and the gossip key has changed without it"),
        false => format!(
            "{host} is expelled, but still has the gossip key: fix the \
             errors listed, and run the command again"
        ),
    }];
    lines.push(format!(
        "confirmed by {}",
        format_list_up_to(&expelled.confirmed, HOSTS_IN_MESSAGE_MAX)
    ));
    if !expelled.away.is_empty() {
        let away = format_list_up_to(&expelled.away, HOSTS_IN_MESSAGE_MAX);
        lines.push(match expelled.guest {
            true => format!("offline, and notified when they return: {away}"),
            false => format!("offline, and given the new key when they return: {away}; expel those that must not return"),
        });
    }
    for KeyChangeProblem { name, problem } in &expelled.unconfirmed {
        lines.push(format!("not confirmed: {name} {problem}"));
    }
    if expelled.guest {
        return lines;
    }
    if !expelled.ended_guests.is_empty() {
        let guests = format_list_up_to(&expelled.ended_guests, HOSTS_IN_MESSAGE_MAX);
        lines.push(format!(
            "also revoked, because the expelled host invited them: {guests}"
        ));
    }
    lines.push(
        "earlier join lines from `sidecar join-token` no longer work: replace them \
         in images and scripts; current members are not affected"
            .to_owned(),
    );
    if expelled.cancelled_invitations > 0 {
        let cancelled = pluralize(expelled.cancelled_invitations, "open invitation");
        lines.push(format!(
            "cancelled: {cancelled}; `sidecar invite` creates a new one"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn report_names_all_hosts_and_the_lines_to_replace() {
        let expelled = r#"{"name":"n3","fingerprints":["000102030405060708090a0b0c0d0e0f"],"done":true,
            "confirmed":["n1","n2"],"away":["n4"],"unconfirmed":[{"name":"n5","problem":"does not answer: timed out"}],
            "cancelled_invitations":2}"#;
        expect![[r#"
            n3 (000102030405) is expelled, and the gossip key has changed without it
            confirmed by n1, n2
            offline, and given the new key when they return: n4; expel those that must not return
            not confirmed: n5 does not answer: timed out
            earlier join lines from `sidecar join-token` no longer work: replace them in images and scripts; current members are not affected
            cancelled: 2 open invitations; `sidecar invite` creates a new one"#]]
        .assert_eq(&expulsion_lines(&serde_json::from_str(expelled).unwrap()).join("\n"));
    }
}
