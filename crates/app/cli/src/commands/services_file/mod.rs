//! `sidecar services-file`: names for the well-known ports of services, as lines of
//! `/etc/services`.
//!
//! Submodules:
//!
//! - `entries`: chooses the names and their ports
//! - `block`: separates sidecar's lines from the rest of the file
//! - `replace`: replaces the content of a file
//!
//! Go programs built without cgo make limited use of these names: they read `/etc/services` only
//! once, and find only names of up to 25 characters.

mod block;
mod entries;
mod replace;

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    time::Duration,
};

use block::{SurroundingContent, format_managed_block};
use clap::Args;
use entries::{PortNameEntries, build_port_name_entries};
use problem::{CommandExitCode, Error};
use replace::{ReplaceOutcome, replace_file_content};
use tokio::time::timeout;

use super::run_until_ctrl_c;
use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient, events::Subscription},
    terminal::output::{MessageDeduplicator, Output, print_to_stderr},
};

/// Maximum size of the services file. A file that lists all registered ports is a quarter of this
/// size.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum number of attempts to update the file if other programs keep writing to it.
const WRITE_ATTEMPTS_MAX: usize = 5;
/// Minimum interval between requests to the agent. Changes within it are written together.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Maximum interval between checks of the file. It is checked even if no service has changed,
/// because a system package may have replaced it.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Write the lines to this file, such as /etc/services, instead of printing them. Its other
    /// lines do not change.
    file: Option<PathBuf>,
    /// Update the file after each change until interrupted.
    #[arg(long, requires = "file")]
    watch: bool,
    /// Overwrite the file in place. Otherwise a new file replaces it, which containers that mount
    /// the file do not see.
    #[arg(long, requires = "file")]
    in_place: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let Some(path) = &options.file else {
        let entries = fetch_port_name_entries(&agent).await?;
        entries.left_out.iter().for_each(|why| print_to_stderr(why));
        output.write_unwrapped(&format_managed_block(&entries.ports))?;
        return Ok(CommandExitCode::Ok);
    };
    let mut file = ServicesFile {
        path,
        in_place: options.in_place,
        notices: MessageDeduplicator::default(),
    };
    if !options.watch {
        file.write_entries(&fetch_port_name_entries(&agent).await?)?;
        return Ok(CommandExitCode::Ok);
    }
    run_until_ctrl_c(keep_file_updated(&agent, &mut file)).await
}

async fn fetch_port_name_entries(agent: &AgentClient) -> Result<PortNameEntries, Error> {
    let overview = agent.fetch_overview().await?;
    let routes = agent.fetch_routes().await?;
    if routes.routes.is_empty() && routes.udp_routes.is_empty() && !overview.status.ready {
        // The agent is not ready. Fail instead of returning an empty list, which would look as if
        // there were no services.
        let pending = overview.status.awaited.join(", ");
        return Err(Error::msg(format!(
            "the agent at {} does not know the cluster yet; it is waiting for: {pending}",
            agent.endpoint
        )));
    }
    let instances = agent.fetch_instances().await?;
    Ok(build_port_name_entries(&instances, &routes))
}

/// Keeps the file up to date until it cannot be written, or the agent permanently rejects the
/// request.
async fn keep_file_updated(
    agent: &AgentClient,
    file: &mut ServicesFile<'_>,
) -> Result<CommandExitCode, Error> {
    let mut changes = None;
    let mut error_messages = MessageDeduplicator::default();
    loop {
        match fetch_port_name_entries(agent).await {
            Ok(entries) => {
                file.write_entries(&entries)?;
                error_messages.update_and_print_new([]);
            }
            Err(failure)
                if matches!(
                    failure.exit,
                    CommandExitCode::Usage | CommandExitCode::Refused
                ) =>
            {
                return Err(failure);
            }
            // Leave the file as it is until the agent responds again.
            Err(failure) => {
                error_messages
                    .update_and_print_new([format!("{failure}; the file is not changed")]);
            }
        }
        tokio::time::sleep(POLL_INTERVAL_MIN).await;
        // Wait for a change, but also check the file again after the timeout if no change is
        // reported.
        let _ = timeout(
            POLL_INTERVAL_MAX,
            wait_for_service_change(agent, &mut changes),
        )
        .await;
    }
}

/// Waits until the services may have changed.
async fn wait_for_service_change(agent: &AgentClient, changes: &mut Option<Subscription>) {
    let Some(subscription) = changes else {
        // Return right after subscribing, so that the caller refreshes the file: changes may have
        // happened before the subscription.
        *changes = agent.subscribe_to_changes(None).await.ok();
        return;
    };
    while let Ok(events) = subscription.next_events().await {
        if events.iter().any(|event| event.name != "hello") {
            return;
        }
    }
    *changes = None;
}

/// A file with a block of lines that sidecar maintains.
struct ServicesFile<'a> {
    path: &'a Path,
    in_place: bool,
    notices: MessageDeduplicator,
}

impl ServicesFile<'_> {
    fn write_entries(&mut self, entries: &PortNameEntries) -> Result<(), Error> {
        let path = self.path.display().to_string();
        let failed = |error: io::Error| Error::msg(format!("cannot write {path}: {error}"));
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let old = read_or_create(self.path)
                .map_err(|error| Error::msg(format!("{path}: {error}")))?;
            let others = SurroundingContent::split_around_block(&old)
                .map_err(|bad| Error::msg(format!("{path}: {bad}")))?;
            let (mut ports, mut left_out) = (entries.ports.clone(), entries.left_out.clone());
            for protocol in ["tcp", "udp"] {
                for name in others.defined_port_names(protocol) {
                    if ports.remove(&(name.clone(), protocol)).is_some() {
                        left_out.insert(format!(
                            "{path} already has the name {name} outside the \
                             block that sidecar manages"
                        ));
                    }
                }
            }
            self.notices.update_and_print_new(left_out);
            let new = others.join_around_block(&format_managed_block(&ports));
            if new == old {
                return Ok(());
            }
            if replace_file_content(self.path, &old, &new, self.in_place).map_err(failed)?
                == ReplaceOutcome::Done
            {
                return Ok(());
            }
        }
        Err(Error::msg(format!(
            "cannot update {path}: other programs keep changing it"
        )))
    }
}

/// Reads the file, and creates an empty one if it is missing.
fn read_or_create(path: &Path) -> io::Result<Vec<u8>> {
    if !path.try_exists()? {
        fs::write(path, "")?;
    }
    let file = File::open(path)?;
    let mut content = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "it is longer than {FILE_BYTES_MAX} bytes, so it is not a file of port names"
        )));
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    const OVERVIEW: &str = r#"{"hostname":"h","now":"","ready":false,"awaited":["join"]}"#;
    const ROUTES: &str = r#"{"routes":[
        {"service_port":10080,"service":"web","mode":"http","endpoints":[]}]}"#;
    const INSTANCES: &str = r#"{"instances":[
        {"id":"1","name":"web","hostname":"h","status":"Alive","ports":[{"type":"tcp","service_port":10080}]},
        {"id":"2","name":"ntp","hostname":"h","status":"Alive","ports":[{"type":"tcp","service_port":10123},{"type":"udp","service_port":10124}]}]}"#;

    fn script(routes: &str) -> ResponseScript {
        ResponseScript::default()
            .with_v2_response("overview", OVERVIEW)
            .with_v2_response("routes", routes)
            .with_v2_response("instances", INSTANCES)
    }

    #[tokio::test]
    async fn names_are_printed_and_written_next_to_other_lines() {
        let (agent, _heads_rx) = scripted::start_mock_agent(script(ROUTES)).await;
        let mut output = Output::in_memory();
        let options = Options {
            file: None,
            watch: false,
            in_place: false,
            connection: scripted::connection_flags_for(&agent),
        };
        assert_eq!(run(&options, &mut output).await, Ok(CommandExitCode::Ok));
        let printed = output.buffered_text();
        let lines = "\nntp                     10123/tcp\nntp                     10124/udp\nweb ";
        assert!(printed.contains(lines), "{printed}");

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("services");
        let theirs = "ntp 123/tcp\n";
        fs::write(&path, theirs).unwrap();
        let mut file = ServicesFile {
            path: &path,
            in_place: false,
            notices: MessageDeduplicator::default(),
        };
        file.write_entries(&fetch_port_name_entries(&agent).await.unwrap())
            .unwrap();
        let written = fs::read_to_string(&path).unwrap();
        assert!(written.starts_with(theirs) && written.contains("\nweb "));
        assert!(!written.contains("10123"), "{written}");
        assert!(written.contains(" 10124/udp\n"), "{written}");
        assert_eq!(file.notices.0.len(), 1);
        fs::remove_file(&path).unwrap();
        file.write_entries(&fetch_port_name_entries(&agent).await.unwrap())
            .unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), printed);
    }

    #[tokio::test]
    async fn unready_agent_leaves_the_file_unchanged() {
        let (agent, _heads_rx) = scripted::start_mock_agent(script(r#"{"routes":[]}"#)).await;
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "ntp 123/tcp\n").unwrap();
        let options = Options {
            file: Some(file.path().into()),
            watch: false,
            in_place: false,
            connection: scripted::connection_flags_for(&agent),
        };
        let outcome = run(&options, &mut Output::in_memory()).await;
        let failure = outcome.unwrap_err().to_string();
        assert!(failure.ends_with("it is waiting for: join"), "{failure}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "ntp 123/tcp\n");
    }
}
