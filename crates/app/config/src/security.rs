//! Security settings of gossip and of the API, and the rules between them.

use std::path::PathBuf;

use api::{
    api_tokens::TokenSource,
    http::{HostNames, TlsFiles},
};
use keys::{key_file::GossipKeySource, token::JoinToken};
use memberlist::Subnet;

use super::{HIDDEN_SECRET_PLACEHOLDER, SettingsReader, row::SettingRow, variables::*};

/// Access control and TLS of the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiConfig {
    /// Bearer tokens that the API accepts (`SIDECAR_API_TOKEN` or `SIDECAR_API_TOKEN_FILE`).
    pub tokens: TokenSource,
    /// Whether other hosts need a token even for read requests (`SIDECAR_API_TOKEN_READS`). If
    /// unset, [`NetworkTrust::readers`](crate::NetworkTrust::readers) decides.
    pub token_reads: Option<bool>,
    /// Directory with files that replace those of the web UI (`SIDECAR_UI_DIR`).
    pub ui_directory: Option<PathBuf>,
    /// Whether the CPU profiling endpoint is enabled (`SIDECAR_PROFILER`).
    pub profiler: bool,
    /// Host names that the API accepts in requests: `SIDECAR_API_HOSTS` and this host's own names.
    pub names: HostNames,
    /// The API's TLS certificate and key files (`SIDECAR_API_TLS_CERT`, `SIDECAR_API_TLS_KEY`).
    pub tls: Option<TlsFiles>,
}

/// Security settings of gossip: the keys, the switches for rolling out encryption step by step, the
/// message label, and the allowed networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipSecurity {
    /// Source of the gossip keys (`SIDECAR_JOIN`, `SIDECAR_GOSSIP_KEY` or
    /// `SIDECAR_GOSSIP_KEY_FILE`).
    pub keys: GossipKeySource,
    /// Whether unencrypted incoming gossip is rejected (`SIDECAR_GOSSIP_VERIFY_INCOMING`).
    pub verify_incoming: bool,
    /// Whether outgoing gossip is encrypted (`SIDECAR_GOSSIP_VERIFY_OUTGOING`).
    pub verify_outgoing: bool,
    /// Whether all traffic between hosts goes through tunnels, the encrypted connections between
    /// proxies (`SIDECAR_PRIVATE`). If the variable is unset, the value comes from the join token.
    pub is_private: bool,
    /// Label that every gossip message must carry (`SIDECAR_GOSSIP_LABEL`).
    pub label: String,
    /// Networks from which gossip is accepted (`SIDECAR_GOSSIP_ALLOW`); empty for all networks.
    pub allow_from: Vec<Subnet>,
}

impl SettingsReader<'_> {
    pub(super) fn read_api_config(&mut self, own_names: [&str; 2]) -> ApiConfig {
        let tokens = match self.read_secret_or_file(&API_TOKEN, &API_TOKEN_FILE) {
            (Some(tokens), _) => TokenSource::Given(tokens),
            (None, file) => file.map_or(TokenSource::None, TokenSource::File),
        };
        let token_reads = self.read_setting(&API_TOKEN_READS);
        if token_reads == Some(true)
            && !self.has_value(&API_TOKEN)
            && !self.has_value(&API_TOKEN_FILE)
        {
            let expected = "false, or a token in SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE";
            self.record_error(API_TOKEN_READS.name(), "true", expected);
        }
        let names = HostNames::new(&own_names, self.read_setting(&API_HOSTS));
        ApiConfig {
            tokens,
            token_reads,
            ui_directory: self.read_setting(&UI_DIR),
            profiler: self.read_setting(&PROFILER),
            names,
            tls: self.read_tls_files(),
        }
    }

    fn read_tls_files(&mut self) -> Option<TlsFiles> {
        let (certificate, key) = (
            self.read_setting(&API_TLS_CERT),
            self.read_setting(&API_TLS_KEY),
        );
        for (given, other) in [(API_TLS_CERT, API_TLS_KEY), (API_TLS_KEY, API_TLS_CERT)] {
            if self.has_value(&given) && !self.has_value(&other) {
                let expected = format!(
                    "a PEM file, because {} is set: set both or neither",
                    given.name()
                );
                self.record_error(other.name(), "", &expected);
            }
        }
        let (certificate, key) = certificate.zip(key)?;
        Some(TlsFiles { certificate, key })
    }

    pub(super) fn read_gossip_security(&mut self, token: Option<JoinToken>) -> GossipSecurity {
        let mut is_private = self.read_setting(&PRIVATE);
        if token.as_ref().is_some_and(|token| token.is_private) {
            is_private |= self
                .set_implied_default(&PRIVATE, "true", JOIN.name())
                .is_some();
        }
        let keys = match self.read_secret_or_file(&GOSSIP_KEY, &GOSSIP_KEY_FILE) {
            (Some(keyring), _) => GossipKeySource::Given(keyring),
            (None, file) => file.map_or(GossipKeySource::None, GossipKeySource::File),
        };
        let has_file = self.has_value(&GOSSIP_KEY_FILE) && !self.has_value(&GOSSIP_KEY);
        if token.is_some() && (has_file || keys != GossipKeySource::None) {
            let expected = "no value while SIDECAR_GOSSIP_KEY or SIDECAR_GOSSIP_KEY_FILE is set: keep one of them";
            self.record_error(JOIN.name(), HIDDEN_SECRET_PLACEHOLDER, expected);
        }
        GossipSecurity {
            keys: token.map_or(keys, GossipKeySource::Token),
            verify_incoming: self.read_setting(&GOSSIP_VERIFY_INCOMING),
            verify_outgoing: self.read_setting(&GOSSIP_VERIFY_OUTGOING),
            is_private,
            label: self.read_setting(&GOSSIP_LABEL),
            allow_from: self.read_setting(&GOSSIP_ALLOW),
        }
    }

    /// Records an error if `SIDECAR_PRIVATE` is on but no gossip key is configured. An invalid key
    /// is reported separately.
    pub(super) fn require_key_for_private_mode(&mut self) {
        let has_key = self.has_value(&GOSSIP_KEY) || self.has_value(&GOSSIP_KEY_FILE);
        if !has_key && !self.has_value(&JOIN) {
            let expected = "a gossip key as well: start the agent with the line that `sidecar join-token --private` prints";
            self.record_error(PRIVATE.name(), "true", expected);
        }
    }

    /// Reads a secret and the path of a file that holds it; at most one of them may be set.
    fn read_secret_or_file<T>(
        &mut self,
        secret: &SettingRow<T>,
        file: &SettingRow<Option<PathBuf>>,
    ) -> (T, Option<PathBuf>) {
        let error_count = self.errors.len();
        let value = self.read_setting(secret);
        if !self.has_value(secret) {
            return (value, self.read_setting(file));
        }
        // Hold back errors about the secret's format, so that a conflict between the two settings
        // is reported first.
        let format_errors = self.errors.split_off(error_count);
        let path = self.read_setting(file);
        if self.has_value(file) {
            let name = secret.name();
            let expected = format!("no value while {name} is set: keep one of the two");
            let path = path.as_ref().and_then(|path| path.to_str());
            self.record_error(
                file.name(),
                path.unwrap_or(HIDDEN_SECRET_PLACEHOLDER),
                &expected,
            );
        }
        self.errors.extend(format_errors);
        (value, None)
    }
}

impl GossipSecurity {
    /// Returns warnings about insecure settings.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |name: &str, effect: &str| {
            let effect = match self.keys {
                GossipKeySource::Token(_) => ", which has no effect with SIDECAR_JOIN",
                GossipKeySource::None => ", which has no effect without gossip keys",
                _ => &format!(": {effect}; use this only while migrating to encryption"),
            };
            warnings.push(format!("{name} is false{effect}"));
        };
        if !self.verify_incoming {
            let effect = "gossip in plain text is accepted from anybody";
            warn(GOSSIP_VERIFY_INCOMING.name(), effect);
        }
        if !self.verify_outgoing {
            let effect = "this host sends its gossip in plain text";
            warn(GOSSIP_VERIFY_OUTGOING.name(), effect);
        }
        if matches!(&self.keys, GossipKeySource::Token(token) if token.is_private && !self.is_private)
        {
            let warning = "SIDECAR_PRIVATE=false overrides the private line in SIDECAR_JOIN: traffic to published ports \
                           may be in plain text";
            warnings.push(warning.to_owned());
        }
        warnings
    }
}
