//! A container that reserves an IP address. It exits when its stdin closes, so a killed command
//! leaves none behind.

use sys::subprocess::program_output::{piped_command, summarize_failure_stderr};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    process::Child,
    time::timeout,
};

use crate::{compose_cli::process::COMMAND_TIMEOUT, daemon::image, stand_in::PLACEHOLDER_COMMAND};

/// Maximum length of the line that a placeholder container prints when it starts. The line holds
/// the container's hostname, which is its short ID.
const HOSTNAME_LINE_BYTES_MAX: u64 = 128;

#[derive(Debug)]
pub struct AddressPlaceholder {
    pub(crate) id: String,
    /// The `docker run` process, which forwards stdin to the container.
    client: Child,
}

impl AddressPlaceholder {
    /// Starts a placeholder container, which occupies an IP address in `network`, and waits until
    /// it runs.
    pub(crate) async fn start(network: &str) -> Result<Self, String> {
        let mut command = piped_command(&[
            "docker",
            "run",
            "--rm",
            "--interactive",
            "--pull=never",
            "--cap-drop=ALL",
            "--label=SidecarDiscover=false",
            "--label=traefik.enable=false",
            "--network",
            network,
            image::STAND_IN_IMAGE,
            image::BINARY_PATH_IN_IMAGE,
            PLACEHOLDER_COMMAND,
        ]);
        // Shield the placeholder from Ctrl-C, because the rollback still needs it.
        command.process_group(0);
        let started = async {
            let mut client = command.spawn()?;
            let mut line = String::new();
            if let Some(output) = &mut client.stdout {
                let mut output = BufReader::new(output.take(HOSTNAME_LINE_BYTES_MAX));
                output.read_line(&mut line).await?;
            }
            let id = line.trim().to_owned();
            if id.is_empty() {
                let reason = summarize_failure_stderr("docker", &client.wait_with_output().await?);
                return Err(std::io::Error::other(reason.unwrap_or_default()));
            }
            Ok(Self { id, client })
        };
        match timeout(COMMAND_TIMEOUT, started).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err(format!(
                "the container did not start within {COMMAND_TIMEOUT:?}"
            )),
        }
    }

    /// Stops the placeholder, and waits until Docker has removed it.
    pub(crate) async fn stop(mut self) {
        // `wait` closes stdin, so the container exits even if the wait fails.
        let _ = timeout(COMMAND_TIMEOUT, self.client.wait()).await;
    }
}
