//! Credential plug-ins: commands that print a token or a client certificate. A kubeconfig
//! configures them under `exec`.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, SystemTime},
};

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, copy, sink},
    process::Command,
    time::timeout,
};

use super::yaml::parse;
use sys::subprocess::{command::ProcessGroup, reaper::ProcessReaper};

/// Timeout of a plug-in. Generous, because some query a remote server.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes read from a plug-in's output.
const PLUGIN_OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Time before its expiry at which a credential is replaced.
const RENEWAL_MARGIN: Duration = Duration::from_secs(60);

#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CredentialPlugin {
    api_version: Option<String>,
    command: String,
    args: Option<Vec<String>>,
    env: Option<Vec<PluginEnvVariable>>,
    provide_cluster_info: Option<bool>,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
struct PluginEnvVariable {
    name: String,
    value: String,
}

/// An `ExecCredential`, reduced to its status.
#[derive(Deserialize)]
struct CredentialPluginOutput {
    status: ExecPluginCredential,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ExecPluginCredential {
    pub(super) token: Option<String>,
    /// The client certificate, in PEM format.
    pub(super) client_certificate_data: Option<String>,
    pub(super) client_key_data: Option<String>,
    expiration_timestamp: Option<String>,
}

impl ExecPluginCredential {
    fn is_valid(&self) -> bool {
        let text = self.expiration_timestamp.as_ref();
        let Some(end) = text.and_then(|time| time.parse::<jiff::Timestamp>().ok()) else {
            return true;
        };
        SystemTime::try_from(end).is_ok_and(|end| SystemTime::now() + RENEWAL_MARGIN < end)
    }
}

/// Runs plug-ins, and keeps the last credential until it expires or the server rejects it.
#[derive(Default)]
pub(super) struct CredentialPluginRunner {
    /// Reaps the plug-ins' orphaned child processes.
    pub(super) orphans: ProcessReaper,
    /// The last plug-in that ran, its input, and the credential that it returned.
    cached: Option<(CredentialPlugin, String, ExecPluginCredential)>,
}

impl CredentialPluginRunner {
    /// Discards the cached credential, so that the plug-in runs again.
    pub(super) fn discard_credential(&mut self) {
        self.cached = None;
    }

    /// Returns a plug-in's credential, running it unless a valid one is cached. The command's path
    /// is relative to `directory`. `cluster` is passed to plug-ins that request it.
    ///
    /// # Errors
    /// The error includes the plug-in's stderr, but never its stdout, which contains tokens.
    pub(super) async fn credential(
        &mut self,
        plugin: &CredentialPlugin,
        directory: &Path,
        cluster: &Value,
    ) -> Result<ExecPluginCredential, String> {
        let info = plugin.exec_info_json(cluster);
        if let Some((cached, input, credential)) = &self.cached
            && (cached, input) == (plugin, &info)
            && credential.is_valid()
        {
            return Ok(credential.clone());
        }
        let ran = plugin.execute(directory, &info, &self.orphans).await;
        let credential = ran.map_err(|error| format!("exec: the program {error}"))?;
        self.cached = Some((plugin.clone(), info, credential.clone()));
        Ok(credential)
    }
}

impl CredentialPlugin {
    /// Builds the plug-in's input, the value of `KUBERNETES_EXEC_INFO`.
    fn exec_info_json(&self, cluster: &Value) -> String {
        let wants_cluster = self.provide_cluster_info == Some(true);
        let info = json!({
            "apiVersion": self.api_version,
            "kind": "ExecCredential",
            "spec": { "interactive": false, "cluster": wants_cluster.then_some(cluster) },
        });
        info.to_string()
    }

    async fn execute(
        &self,
        directory: &Path,
        info: &str,
        orphans: &ProcessReaper,
    ) -> Result<ExecPluginCredential, String> {
        // A name without a slash is searched for in PATH.
        let program = match self.command.contains('/') {
            true => directory.join(&self.command),
            false => PathBuf::from(&self.command),
        };
        let mut command = Command::new(program);
        command
            .args(self.args.iter().flatten())
            .envs(
                self.env
                    .iter()
                    .flatten()
                    .map(|entry| (&entry.name, &entry.value)),
            )
            .env("KUBERNETES_EXEC_INFO", info)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let started = ProcessGroup::start(&mut command, orphans);
        let mut group = started.map_err(|error| format!("cannot be run: {error}"))?;
        let (output, errors) = (group.child.stdout.take(), group.child.stderr.take());
        let ended = async {
            tokio::join!(
                read_limited(output),
                read_limited(errors),
                group.child.wait()
            )
        };
        let (output, errors, status) = timeout(PLUGIN_TIMEOUT, ended)
            .await
            .map_err(|_| format!("did not finish within {PLUGIN_TIMEOUT:?} and was killed"))?;
        let status = status.map_err(|error| error.to_string())?;
        if !status.success() {
            let errors = String::from_utf8_lossy(&errors);
            return Err(format!("failed with {status}: {}", errors.trim()));
        }
        let output: CredentialPluginOutput =
            parse(&output).map_err(|error| format!("printed no valid ExecCredential: {error}"))?;
        Ok(output.status)
    }
}

/// Reads up to [`PLUGIN_OUTPUT_BYTES_MAX`] from a pipe, and discards the rest.
async fn read_limited(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut text = Vec::new();
    if let Some(mut pipe) = pipe {
        // After a read error the text is incomplete, which the parser detects.
        let _ = (&mut pipe)
            .take(PLUGIN_OUTPUT_BYTES_MAX)
            .read_to_end(&mut text)
            .await;
        let _ = copy(&mut pipe, &mut sink()).await;
    }
    text
}
