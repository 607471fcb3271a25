//! Security settings of gossip: keys, the switches for enabling encryption in steps, the label, and the allowed
//! networks.

use memberlist::{Keyring, Subnet, wire::LABEL_BYTES_MAX};

use gotemplate::values::parse_list;

use super::{
    HIDDEN, Origin,
    reader::{Reader, Secret},
};
use keys::{
    key_file::{GossipKeys, parse_key},
    token::{JoinToken, VARIABLE},
};

/// Variable that a join token may set.
const PRIVATE: &str = "SIDECAR_PRIVATE";

/// See the variables of the same names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipSecurity {
    /// `SIDECAR_JOIN`, `SIDECAR_GOSSIP_KEY` or `SIDECAR_GOSSIP_KEY_FILE`.
    pub keys: GossipKeys,
    /// `SIDECAR_GOSSIP_VERIFY_INCOMING`.
    pub verify_incoming: bool,
    /// `SIDECAR_GOSSIP_VERIFY_OUTGOING`.
    pub verify_outgoing: bool,
    /// `SIDECAR_PRIVATE`, or without it the flag of the join token.
    pub is_private: bool,
    /// `SIDECAR_GOSSIP_LABEL`.
    pub label: String,
    /// `SIDECAR_GOSSIP_ALLOW`; empty for all networks.
    pub allow_from: Vec<Subnet>,
}

impl GossipSecurity {
    pub(super) fn read(reader: &mut Reader<'_>, token: Option<JoinToken>) -> Self {
        let label = format!("at most {LABEL_BYTES_MAX} bytes");
        let is_private = reader.is_private(token.as_ref());
        Self {
            keys: match (token, reader.gossip_keys()) {
                (None, keys) => keys,
                (Some(token), GossipKeys::None) => GossipKeys::Token(token),
                (Some(_), keys) => {
                    let expected =
                        "nothing while SIDECAR_GOSSIP_KEY or SIDECAR_GOSSIP_KEY_FILE is set: keep one of them";
                    reader.wrong(VARIABLE.to_owned(), HIDDEN, expected);
                    keys
                }
            },
            verify_incoming: reader.switch("SIDECAR_GOSSIP_VERIFY_INCOMING"),
            verify_outgoing: reader.switch("SIDECAR_GOSSIP_VERIFY_OUTGOING"),
            is_private,
            label: reader.parsed("SIDECAR_GOSSIP_LABEL", &label, |text| {
                (text.len() <= LABEL_BYTES_MAX).then(|| text.to_owned())
            }),
            allow_from: reader.list(
                "SIDECAR_GOSSIP_ALLOW",
                "networks such as 10.0.0.0/8 or fd00::/8, without bits set behind them, or addresses",
                |text| text.parse().ok(),
            ),
        }
    }

    /// Returns warnings about insecure settings.
    pub(super) fn warnings(&self) -> Vec<String> {
        let open = [
            (
                self.verify_incoming,
                "SIDECAR_GOSSIP_VERIFY_INCOMING",
                "gossip in plain text is accepted from anybody",
            ),
            (
                self.verify_outgoing,
                "SIDECAR_GOSSIP_VERIFY_OUTGOING",
                "this host sends its gossip in plain text",
            ),
        ];
        let without_keys = self.keys == GossipKeys::None;
        let has_token = matches!(self.keys, GossipKeys::Token(_));
        let is_overridden =
            matches!(&self.keys, GossipKeys::Token(token) if token.is_private && !self.is_private);
        let overridden = is_overridden.then(|| {
            format!("{PRIVATE}=false overrides the private line in {VARIABLE}: traffic to published ports may be in plain text")
        });
        open.into_iter()
            .filter(|(verify, ..)| !verify)
            .map(|(_, name, effect)| {
                if has_token {
                    format!("{name} is false, which means nothing with SIDECAR_JOIN")
                } else if without_keys {
                    format!("{name} is false, which means nothing without gossip keys")
                } else {
                    format!("{name} is false: {effect}; meant for changing over to encryption")
                }
            })
            .chain(overridden)
            .collect()
    }
}

impl Reader<'_> {
    /// Reads the join token. No part of it may appear in a published setting or in an error.
    pub(super) fn join_token(&mut self) -> Option<JoinToken> {
        let (text, given_as) = self.take(VARIABLE);
        if text.is_empty() {
            return None;
        }
        self.hide_setting();
        let token = JoinToken::parse(&text);
        let wrong = |problem| {
            let expected = format!("the line that `sidecar join-token` prints; {problem}");
            self.wrong(given_as, HIDDEN, expected);
        };
        token.map_err(wrong).ok()
    }

    /// Reads `SIDECAR_PRIVATE`. The token provides the default.
    fn is_private(&mut self, token: Option<&JoinToken>) -> bool {
        let is_private = self.switch(PRIVATE);
        match self.settings.last_mut() {
            Some(setting)
                if setting.origin == Origin::Default
                    && token.is_some_and(|token| token.is_private) =>
            {
                "true".clone_into(&mut setting.value);
                setting.origin = Origin::Variable(VARIABLE.to_owned());
                true
            }
            _ => is_private,
        }
    }

    /// Rejects `SIDECAR_PRIVATE` without any setting for a gossip key. An invalid key has its own error.
    pub(super) fn require_key(&mut self, security: &GossipSecurity) {
        let names = [VARIABLE, "SIDECAR_GOSSIP_KEY", "SIDECAR_GOSSIP_KEY_FILE"];
        let mut keys = self
            .settings
            .iter()
            .filter(|setting| names.contains(&setting.name));
        if security.is_private && keys.all(|setting| setting.value.is_empty()) {
            let expected = "a gossip key beside it: start the agent with the line that `sidecar join-token --private` prints";
            self.wrong(PRIVATE.to_owned(), "true", expected);
        }
    }

    fn gossip_keys(&mut self) -> GossipKeys {
        let (text, given_as) = match self.secret("SIDECAR_GOSSIP_KEY", "SIDECAR_GOSSIP_KEY_FILE") {
            Secret::None => return GossipKeys::None,
            Secret::File(path) => return GossipKeys::File(path),
            Secret::Text { text, given_as } => (text, given_as),
        };
        let expected =
            "16, 24 or 32 bytes in base64, as `sidecar keygen` makes them, several with commas";
        let mut keys = Vec::new();
        for (index, item) in parse_list(&text).iter().enumerate() {
            match parse_key(item) {
                Ok(key) => keys.push(key),
                Err(problem) => {
                    let number = index + 1;
                    let expected = format!("{expected}; number {number} is {problem}");
                    self.wrong(given_as.clone(), HIDDEN, expected);
                    return GossipKeys::None;
                }
            }
        }
        Keyring::from_keys(keys).map_or_else(
            |problem| {
                self.wrong(given_as, HIDDEN, format!("{expected}; {problem}"));
                GossipKeys::None
            },
            GossipKeys::Given,
        )
    }
}
