//! Settings of `sidecar haproxy-api`, compatible with the TOML file, variables and flags of the
//! original haproxy-api. Flags take precedence over variables, variables over the file, and the
//! file over defaults. HAProxy's own settings reuse the agent's definitions.

use std::{
    collections::BTreeMap,
    io::ErrorKind::NotFound,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail, ensure};
use clap::Args;
use config::{
    ConfigError, FlagValues, SettingsReader,
    parse::{boolean, from_str, log_level, optional_text, optional_value, required_value},
    row::{SettingRow, setting_row},
    variables as agent,
};
use drivers::haproxy::HaproxyConfig;
use net::http_client::HeaderValue;
use serde::Deserialize;
use sys::{files::user_file, text::invisible};

/// Default configuration file; it may be missing.
pub const DEFAULT_CONFIG_FILE: &str = "haproxy-api.toml";
/// Maximum size of the configuration file, in bytes.
const CONFIG_FILE_BYTES_MAX: u64 = 1 << 20;
/// Variable with the path of the configuration file.
const CONFIG_FILE_VARIABLE: &str = "HAPROXY_API_CONFIG_FILE";
/// Variable that sets the log level in the container image of the original haproxy-api.
const LOG_LEVEL_VARIABLE: &str = "HAPROXYAPI_LOGGING_LEVEL";
/// Default port of an agent's API.
const DEFAULT_AGENT_API_PORT: u16 = 7777;

const BIND_IP: SettingRow<IpAddr> =
    setting_row("HAPROXY_API_HAPROXY_API_BIND_IP", "0.0.0.0", |text| {
        required_value(text, "an IP address", from_str)
    });
const BIND_PORT: SettingRow<u16> =
    setting_row("HAPROXY_API_HAPROXY_API_BIND_PORT", "7778", |text| {
        required_value(text, "a port", from_str)
    });
const LOGGING_LEVEL: SettingRow<tracing::Level> =
    setting_row("HAPROXY_API_HAPROXY_API_LOGGING_LEVEL", "info", log_level)
        .with_fallback_env_names(&[LOG_LEVEL_VARIABLE]);
const FOLLOWED_AGENT_ADDRESS: SettingRow<Option<String>> =
    setting_row("HAPROXY_API_FOLLOW", "", |text| {
        optional_value(text, "HOST:PORT of an agent's API", parse_agent_address)
    });
const STATE_URL: SettingRow<Option<String>> =
    setting_row("HAPROXY_API_SIDECAR_STATE_URL", "", optional_text);
const AUTHORIZATION: SettingRow<Option<HeaderValue>> =
    setting_row("SIDECAR_API_TOKEN", "", |text| {
        optional_value(text, "printable ASCII without spaces", bearer_header)
    });
const RESTRICTS_READS: SettingRow<bool> = setting_row("SIDECAR_API_TOKEN_READS", "true", boolean);

type EnvironmentVariables = BTreeMap<String, String>;

/// Settings of `sidecar haproxy-api`.
#[derive(derive_more::Debug)]
// Omits the state URL, which may contain a password.
#[debug("Settings({http_bind:?})")]
pub struct Settings {
    /// Listen address of the haproxy-api HTTP server.
    pub http_bind: SocketAddr,
    /// Log level.
    pub log_level: tracing::Level,
    /// Address at which HAProxy serves services.
    pub bind_ip: IpAddr,
    /// Settings of the HAProxy driver.
    pub haproxy: HaproxyConfig,
    /// URL of the full state, fetched at the start and after a possibly missed change; `None`
    /// disables fetches.
    pub state_url: Option<String>,
    /// `HOST:PORT` of the agent to watch for changes. If `None`, this process waits for an agent to
    /// post its state.
    pub follow: Option<String>,
    /// The header `Authorization` for requests to the agent, if there is a token.
    pub authorization: Option<HeaderValue>,
    /// Whether other machines are kept from reading the state of a closed agent.
    pub restricts_reads: bool,
    /// Services that HAProxy serves; empty for all.
    pub subscribe: Vec<String>,
    /// Warnings to log at the start.
    pub warnings: Vec<String>,
}

/// Command line options.
#[derive(Debug, Clone, Default, Args)]
pub struct HaproxyApiFlags {
    /// Configuration file in TOML; default: haproxy-api.toml, if it exists.
    #[arg(short = 'f', long, value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// Agent to read the services from.
    #[arg(short = 'F', long, value_name = "HOST[:PORT]")]
    follow: Option<String>,
    /// Limit HAProxy to this service; may be repeated.
    #[arg(long, value_name = "NAME")]
    subscribe: Vec<String>,
}

/// Content of the TOML configuration file. Unknown keys are errors, since they would have no
/// effect.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ConfigFile {
    haproxy_api: HaproxyApiSection,
    haproxy: HaproxySection,
    sidecar: SidecarSection,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HaproxyApiSection {
    bind_ip: Option<String>,
    bind_port: Option<u16>,
    logging_level: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HaproxySection {
    bind_ip: Option<String>,
    template: Option<String>,
    config_file: Option<String>,
    pid_file: Option<String>,
    reload_cmd: Option<String>,
    verify_cmd: Option<String>,
    user: Option<String>,
    group: Option<String>,
    use_hostnames: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SidecarSection {
    state_url: Option<String>,
    subscribe: Vec<String>,
}

impl Settings {
    /// Reads the file, and applies variables and flags over it.
    ///
    /// # Errors
    /// If a named file is missing, or the file or a value is invalid.
    pub fn read(
        flags: HaproxyApiFlags,
        environment: &EnvironmentVariables,
    ) -> anyhow::Result<Self> {
        let own = environment.iter();
        let own =
            own.filter(|(name, _)| name.starts_with("HAPROXY_API_") || *name == LOG_LEVEL_VARIABLE);
        let errors =
            own.filter_map(|(name, value)| ConfigError::for_invalid_character(name, value));
        let errors: Vec<ConfigError> = errors.collect();
        ensure!(errors.is_empty(), combine_errors(&errors));
        let named = environment
            .get(CONFIG_FILE_VARIABLE)
            .filter(|path| !path.is_empty());
        let named = flags.config_file.clone().or_else(|| Some(named?.into()));
        let file = named
            .as_deref()
            .unwrap_or_else(|| Path::new(DEFAULT_CONFIG_FILE));
        let document = match user_file::read(file, CONFIG_FILE_BYTES_MAX) {
            Ok(text) => parse(&text).map_err(|problem| anyhow!("{}, {problem}", file.display()))?,
            Err(error) if named.is_none() && error.kind() == NotFound => ConfigFile::default(),
            Err(error) => bail!("{}: {error}", file.display()),
        };
        merge_setting_sources(document, flags, environment)
    }
}

fn combine_errors(errors: &[ConfigError]) -> anyhow::Error {
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    anyhow!(errors.join("; "))
}

/// Parses the TOML file. An error has only the line number and the reason, whereas the parser's own
/// error would quote the whole line.
fn parse(text: &str) -> Result<ConfigFile, String> {
    invisible::reject_outside_comments(text)
        .map_err(|(line, problem)| format!("line {line}: {problem}"))?;
    toml::from_str(text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.unwrap_or_default().split('\n').count();
        format!(
            "line {line}: {}",
            user_file::redact_serde_error(error.message())
        )
    })
}

fn merge_setting_sources(
    file: ConfigFile,
    flags: HaproxyApiFlags,
    environment: &EnvironmentVariables,
) -> anyhow::Result<Settings> {
    let (server, haproxy, sidecar) = (file.haproxy_api, file.haproxy, file.sidecar);
    let port = server.bind_port.map(|port| port.to_string());
    let use_hostnames = haproxy.use_hostnames.map(|is_set| is_set.to_string());
    // The raw value of each setting, keyed by its variable name. Empty values count as unset.
    let mut texts = environment.clone();
    texts.retain(|name, _| name.starts_with("SIDECAR_HAPROXY_"));
    for (variable, in_file) in [
        (BIND_IP.variable, server.bind_ip),
        (BIND_PORT.variable, port),
        (LOGGING_LEVEL.variable, server.logging_level),
        (FOLLOWED_AGENT_ADDRESS.variable, None),
        (STATE_URL.variable, sidecar.state_url),
        (AUTHORIZATION.variable, None),
        (RESTRICTS_READS.variable, None),
        (agent::BIND_IP.variable, haproxy.bind_ip),
        (agent::HAPROXY_TEMPLATE_FILE.variable, haproxy.template),
        (agent::HAPROXY_CONFIG_FILE.variable, haproxy.config_file),
        (agent::HAPROXY_PID_FILE.variable, haproxy.pid_file),
        (agent::HAPROXY_RELOAD_COMMAND.variable, haproxy.reload_cmd),
        (agent::HAPROXY_VERIFY_COMMAND.variable, haproxy.verify_cmd),
        (agent::HAPROXY_USER.variable, haproxy.user),
        (agent::HAPROXY_GROUP.variable, haproxy.group),
        (agent::HAPROXY_USE_HOSTNAMES.variable, use_hostnames),
    ] {
        let names = variable
            .names()
            .map(|name| variable.haproxy_api_name.unwrap_or(name));
        let given = names.filter_map(|name| environment.get(name).cloned());
        let text = given.chain(in_file).find(|text| !text.is_empty());
        texts.extend(text.map(|text| (variable.name.to_owned(), text)));
    }
    texts.extend(
        flags
            .follow
            .map(|agent| (FOLLOWED_AGENT_ADDRESS.name().to_owned(), agent)),
    );
    // A user who names an HAProxy configuration file expects it to be written. Default to the mode
    // `classic`, which controls HAProxy through that file and reloads.
    if texts.contains_key(agent::HAPROXY_CONFIG_FILE.name()) {
        let mode = texts.entry(agent::HAPROXY_MODE.name().to_owned());
        mode.or_insert_with(|| "classic".to_owned());
    }
    let no_flags = FlagValues::new();
    let mut reader = SettingsReader::new(&no_flags, &texts);
    let subscribe = Some(flags.subscribe).filter(|services| !services.is_empty());
    let settings = Settings {
        http_bind: SocketAddr::new(
            reader.read_setting(&BIND_IP),
            reader.read_setting(&BIND_PORT),
        ),
        log_level: reader.read_setting(&LOGGING_LEVEL),
        follow: reader.read_setting(&FOLLOWED_AGENT_ADDRESS),
        state_url: reader.read_setting(&STATE_URL),
        authorization: reader.read_setting(&AUTHORIZATION),
        restricts_reads: reader.read_setting(&RESTRICTS_READS),
        bind_ip: reader.read_setting(&agent::BIND_IP),
        haproxy: reader.read_haproxy_config(),
        subscribe: subscribe.unwrap_or(sidecar.subscribe),
        warnings: reader.warnings,
    };
    ensure!(reader.errors.is_empty(), combine_errors(&reader.errors));
    Ok(settings)
}

fn bearer_header(token: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    let is_printable = token.bytes().all(|byte| byte.is_ascii_graphic());
    is_printable.then_some(header)
}

/// Returns the authority (`HOST:PORT`) of an agent's address, with the default port if it has none.
fn parse_agent_address(text: &str) -> Option<String> {
    let port = text.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    let authority = match port {
        Some(Ok(_)) => text.to_owned(),
        _ => format!("{text}:{DEFAULT_AGENT_API_PORT}"),
    };
    net::http_client::validate_url(&format!("http://{authority}/")).ok()?;
    Some(authority)
}

#[cfg(test)]
mod tests {
    use config::testing::environment_map;
    use drivers::haproxy::HaproxyMode;

    use super::*;

    fn settings(file: &str, variables: &[(&str, &str)]) -> Result<Settings, String> {
        let flags = HaproxyApiFlags::default();
        merge_setting_sources(parse(file)?, flags, &environment_map(variables))
            .map_err(|error| error.to_string())
    }

    /// The configuration file shipped in the container image of the original haproxy-api.
    const SHIPPED: &str = r#"
        [haproxy_api]
        bind_ip = "0.0.0.0"
        bind_port = 7778
        logging_level = "info"

        [haproxy]
        bind_ip = "192.168.168.168"
        template = "templates/haproxy.cfg"
        config_file = "/etc/haproxy.cfg"
        pid_file = "/var/run/haproxy.pid"

        [sidecar]
        state_url = "http://localhost:7777/state.json"
    "#;

    #[test]
    fn go_sidecars_configuration_file_is_supported() {
        let settings = settings(SHIPPED, &[]).unwrap();
        assert_eq!(settings.http_bind.to_string(), "0.0.0.0:7778");
        assert_eq!(settings.bind_ip.to_string(), "192.168.168.168");
        let haproxy = settings.haproxy;
        assert_eq!(haproxy.mode, HaproxyMode::Classic);
        assert_eq!(haproxy.template_file, Some("templates/haproxy.cfg".into()));
        assert_eq!(&haproxy.config_file, "/etc/haproxy.cfg");
        let url = settings.state_url.unwrap();
        assert_eq!(url, "http://localhost:7777/state.json");
    }

    #[test]
    fn runtime_mode_is_the_default() {
        let settings = settings("", &[]).unwrap();
        assert_eq!(settings.haproxy.mode, HaproxyMode::Runtime);
        assert_eq!(settings.state_url, None);
    }

    #[test]
    fn variables_take_precedence_over_the_file() {
        let variables = [
            ("HAPROXY_API_HAPROXY_API_BIND_PORT", "9000"),
            ("HAPROXYAPI_LOGGING_LEVEL", "debug"),
            ("HAPROXY_API_HAPROXY_USEHOSTNAMES", "true"),
            ("HAPROXY_API_HAPROXY_CONFIGFILE", "/tmp/other.cfg"),
            ("HAPROXY_API_SIDECAR_STATE_URL", "http://a:1/state.json"),
            ("SIDECAR_SEEDS", "of no concern"),
        ];
        let settings = settings(SHIPPED, &variables).unwrap();
        assert_eq!(settings.http_bind.port(), 9000);
        assert_eq!(settings.log_level, tracing::Level::DEBUG);
        assert!(settings.haproxy.use_hostnames);
        assert_eq!(&settings.haproxy.config_file, "/tmp/other.cfg");
        assert_eq!(settings.state_url.as_deref(), Some("http://a:1/state.json"));
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let error = settings("[haproxy]\ntemplat = \"x\"", &[]).unwrap_err();
        assert!(error.contains("templat"), "{error}");
        let port = ("HAPROXY_API_HAPROXY_API_BIND_PORT", "x");
        let error = settings("[haproxy]\nbind_ip = \"y\"", &[port]).unwrap_err();
        assert!(error.contains("BIND_PORT=\"x\""), "{error}");
        assert!(error.contains("SIDECAR_BIND_IP=\"y\""), "{error}");
    }

    #[test]
    fn token_becomes_a_header_and_no_error_shows_it() {
        let with = |token| settings("", &[("SIDECAR_API_TOKEN", token)]);
        let header = with("s3cret").unwrap().authorization;
        assert_eq!(header.unwrap(), "Bearer s3cret");
        assert_eq!(with("").unwrap().authorization, None);
        let error = with("two s3crets").unwrap_err();
        assert!(error.starts_with("SIDECAR_API_TOKEN"), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }

    #[test]
    fn odd_characters_are_refused() {
        for (name, value) in [
            ("HAPROXY_API_SIDECAR_STATE_URL", "http://a\u{fffd}"),
            ("HAPROXYAPI_LOGGING_LEVEL", "debug\u{fffd}"),
            (CONFIG_FILE_VARIABLE, "a\u{200b}.toml"),
        ] {
            let environment = environment_map(&[(name, value)]);
            let error = Settings::read(HaproxyApiFlags::default(), &environment).unwrap_err();
            assert!(error.to_string().starts_with(name), "{error}");
        }
        let error = settings("[sidecar]\nsubscribe = [\"web\u{200b}\"]", &[]).unwrap_err();
        assert!(error.starts_with("line 2: character 18"), "{error}");
    }

    #[test]
    fn named_file_must_exist() {
        let flags = HaproxyApiFlags {
            config_file: Some(PathBuf::from("/nowhere/x.toml")),
            ..HaproxyApiFlags::default()
        };
        let error = Settings::read(flags, &BTreeMap::new()).unwrap_err();
        assert!(error.to_string().starts_with("/nowhere/x.toml: "));
        Settings::read(HaproxyApiFlags::default(), &BTreeMap::new()).unwrap();
    }

    #[test]
    fn default_port_is_added_to_the_followed_agent() {
        assert_eq!(
            parse_agent_address("host:8000").as_deref(),
            Some("host:8000")
        );
        assert_eq!(parse_agent_address("host").as_deref(), Some("host:7777"));
        assert_eq!(
            parse_agent_address("[fd00::1]:1").as_deref(),
            Some("[fd00::1]:1")
        );
        assert_eq!(parse_agent_address("a b"), None);
    }
}
