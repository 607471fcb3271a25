//! Credential plug-ins: programs that print a token or a certificate, as a kubeconfig names them under
//! `exec`.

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
use sys::programs::{command::Group, reaper::ProcessReaper};

/// Timeout of a program: some query a distant server.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of its output that is read, in bytes.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Time before its expiry at which a credential is replaced.
const RENEW_BEFORE_EXPIRY: Duration = Duration::from_secs(60);

#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plugin {
    api_version: Option<String>,
    command: String,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    provide_cluster_info: Option<bool>,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
struct Variable {
    name: String,
    value: String,
}

/// An `ExecCredential`, reduced to its status.
#[derive(Deserialize)]
struct Output {
    status: Credential,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Credential {
    pub(super) token: Option<String>,
    /// In PEM.
    pub(super) client_certificate_data: Option<String>,
    pub(super) client_key_data: Option<String>,
    expiration_timestamp: Option<String>,
}

impl Credential {
    fn is_valid(&self) -> bool {
        let text = self.expiration_timestamp.as_ref();
        let Some(end) = text.and_then(|time| time.parse::<jiff::Timestamp>().ok()) else {
            return true;
        };
        SystemTime::now() + RENEW_BEFORE_EXPIRY < SystemTime::from(end)
    }
}

/// Runs plug-ins, and keeps the last credential until it expires or the server rejects it.
#[derive(Default)]
pub(super) struct PluginRunner {
    /// Orphaned processes of the programs.
    pub(super) orphans: ProcessReaper,
    /// The credential, with the plug-in and its input.
    cached: Option<(Plugin, String, Credential)>,
}

impl PluginRunner {
    /// Discards the credential.
    pub(super) fn forget(&mut self) {
        self.cached = None;
    }

    /// The credential of a plug-in. The path of the program is relative to `directory`. `cluster` is passed to programs
    /// that request it.
    ///
    /// # Errors
    /// Returns the problem, with the program's standard error. Standard output is not repeated, as it contains tokens.
    pub(super) async fn credential(
        &mut self,
        plugin: &Plugin,
        directory: &Path,
        cluster: &Value,
    ) -> Result<Credential, String> {
        let info = plugin.info(cluster);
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

impl Plugin {
    /// Input of the program.
    fn info(&self, cluster: &Value) -> String {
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
    ) -> Result<Credential, String> {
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
        let started = Group::start(&mut command, orphans);
        let mut group = started.map_err(|error| format!("cannot be run: {error}"))?;
        let (output, errors) = (group.child.stdout.take(), group.child.stderr.take());
        let ended = async { tokio::join!(text(output), text(errors), group.child.wait()) };
        let (output, errors, status) = timeout(PLUGIN_TIMEOUT, ended)
            .await
            .map_err(|_| format!("did not finish within {PLUGIN_TIMEOUT:?} and was killed"))?;
        let status = status.map_err(|error| error.to_string())?;
        if !status.success() {
            let errors = String::from_utf8_lossy(&errors);
            return Err(format!("failed with {status}: {}", errors.trim()));
        }
        let output: Output =
            parse(&output).map_err(|error| format!("printed no valid ExecCredential: {error}"))?;
        Ok(output.status)
    }
}

/// Beginning of the output; the rest is read and dropped.
async fn text(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut text = Vec::new();
    if let Some(mut pipe) = pipe {
        // After a read error the text is incomplete, which the parser detects.
        let _ = (&mut pipe)
            .take(OUTPUT_BYTES_MAX)
            .read_to_end(&mut text)
            .await;
        let _ = copy(&mut pipe, &mut sink()).await;
    }
    text
}
