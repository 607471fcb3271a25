//! Applies the join line (the token for joining the cluster) that is stored in the state directory.
//! The stored line has the same effect as `SIDECAR_JOIN`. It is ignored if the settings already
//! have a gossip key.

use std::{collections::BTreeMap, io, path::Path};

use keys::{
    key_file::GossipKeySource, store::join_line_file::JOIN_LINE_FILE_NAME, token::JoinToken,
};

use super::{
    Config, ConfigError, ConfigPurpose, FlagValues, HIDDEN_SECRET_PLACEHOLDER, UserDirectories,
    ValueOrigin, variables::JOIN,
};

/// A function that reads the join line from a state directory, like
/// [`keys::store::join_line_file::read`].
pub type JoinLineReader<'a> = &'a dyn Fn(&Path) -> io::Result<Option<JoinToken>>;

impl Config {
    /// Like [`Self::resolve_for_purpose`], but also applies a non-root user's default directories,
    /// and the join line (the token for joining the cluster) that is stored in the state directory.
    pub fn resolve_with_join_line(
        purpose: ConfigPurpose,
        flags: &FlagValues,
        environment: &BTreeMap<String, String>,
        hostname: &str,
        directories: &UserDirectories,
        read_line: JoinLineReader<'_>,
    ) -> Result<Self, Vec<ConfigError>> {
        let resolve_for = |purpose, environment: &BTreeMap<String, String>| {
            let config = Self::resolve_for_purpose(purpose, flags, environment, hostname);
            config.map(|config| config.with_directories(directories))
        };
        let resolve = |environment| resolve_for(purpose, environment);
        let Ok(Self {
            state_dir: Some(directory),
            gossip_security,
            ..
        }) = resolve_for(ConfigPurpose::Keyless, environment)
        else {
            return resolve(environment);
        };
        let file = directory.join(JOIN_LINE_FILE_NAME).display().to_string();
        let has_key = gossip_security.keys != GossipKeySource::None;
        match read_line(&directory) {
            Ok(Some(token)) if !has_key => {
                let mut environment = environment.clone();
                environment.insert(JOIN.name().to_owned(), token.encode().to_string());
                let mut config = resolve_for(purpose, &environment)?;
                config.set_join_line_origin(&file);
                Ok(config)
            }
            Ok(_) => resolve(environment),
            // Continue without a join line after an OS error: the state directory may belong to
            // another user, or not be a directory at all.
            Err(error) if error.raw_os_error().is_some() => {
                let mut config = resolve(environment)?;
                if !has_key && directory.join(JOIN_LINE_FILE_NAME).exists() {
                    let warning = format!("the join line in {file} is not in use: {error}");
                    config.warnings.push(warning);
                }
                Ok(config)
            }
            Err(_) if has_key => resolve(environment),
            // Fail instead of ignoring the stored join line. It holds the gossip key, so without it
            // the agent would be out of its cluster, or gossip in plain text with its seeds.
            Err(error) => {
                let expected = format!(
                    "a join line, but {error}; delete the file, start the agent and use `sidecar join`"
                );
                Err(vec![ConfigError::new(
                    &file,
                    HIDDEN_SECRET_PLACEHOLDER,
                    &expected,
                )])
            }
        }
    }

    /// Records `file` as the origin of the join line, and of the settings that it implies.
    fn set_join_line_origin(&mut self, file: &str) {
        let of_line = ValueOrigin::Variable(JOIN.name().to_owned());
        for setting in self
            .settings
            .iter_mut()
            .filter(|setting| setting.origin == of_line)
        {
            setting.origin = ValueOrigin::StoredJoinLine(file.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_state::join::seeds::JoinLineSource;

    use super::*;

    fn line(cluster: &str) -> JoinToken {
        JoinToken {
            key: memberlist::Key::new(&[1; 32]).unwrap(),
            is_invitation: false,
            is_open: false,
            is_private: false,
            cluster_name: cluster.to_owned(),
            seeds: vec!["10.0.0.1".to_owned()],
        }
    }

    fn resolve(
        variables: &[(&str, &str)],
        read_line: JoinLineReader<'_>,
    ) -> Result<Config, Vec<ConfigError>> {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Config::resolve_with_join_line(
            ConfigPurpose::Agent,
            &FlagValues::new(),
            &variables.collect(),
            "h1",
            &UserDirectories::default(),
            read_line,
        )
    }

    #[test]
    fn stored_line_applies_unless_the_settings_have_a_key() {
        let stored = |_: &Path| Ok(Some(line("stored")));
        let config = resolve(&[("SIDECAR_PRIVATE", "true")], &stored).unwrap();
        assert_eq!(config.join_line_source(), Some(JoinLineSource::Stored));
        let printed = "  * SIDECAR_CLUSTER_NAME: stored (/var/lib/sidecar/join-line.json)";
        assert!(
            config
                .settings_listing_lines()
                .contains(&printed.to_owned())
        );

        let config = resolve(&[("SIDECAR_JOIN", &line("set").encode())], &stored).unwrap();
        assert_eq!(config.join_line_source(), Some(JoinLineSource::Setting));
        assert_eq!(config.cluster_name, "set");
        let config = resolve(&[("SIDECAR_GOSSIP_KEY_FILE", "/keys")], &stored).unwrap();
        assert_eq!(config.join_line_source(), None);
    }

    #[test]
    fn damaged_line_never_leads_to_plain_text() {
        let damaged = |_: &Path| Err(io::Error::other("it is damaged"));
        let errors = resolve(&[], &damaged).unwrap_err();
        assert_eq!(errors[0].name, "/var/lib/sidecar/join-line.json");
        resolve(&[("SIDECAR_JOIN", &line("set").encode())], &damaged).unwrap();
    }
}
