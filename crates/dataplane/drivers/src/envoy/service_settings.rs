//! Per-service Envoy settings that a host's operator chooses: limits, timeouts and outlier
//! detection. They come from the file `SIDECAR_ENVOY_SETTINGS_FILE`, and are not part of the
//! service records in the catalog.

use std::{collections::BTreeMap, io::ErrorKind, path::PathBuf, time::Duration};

use problem::{Problem, ProblemReporter};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, Unexpected},
};
use tracing::info;

use sys::text::values::parse_duration;
use sys::{
    files::{file_fingerprint::FileFingerprint, user_file},
    text::invisible,
};

/// Maximum size of the per-service settings file, in bytes.
const SETTINGS_FILE_BYTES_MAX: u64 = 1 << 20;
/// Wildcard key: its settings apply to all services that are not listed.
const ALL_SERVICES_KEY: &str = "*";

/// Settings of all services.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(transparent)]
pub struct SettingsByService(BTreeMap<String, ServiceSettings>);

/// Settings of one service. `None` means the default of Envoy or Go Sidecar.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceSettings {
    /// Timeout of each attempt to connect to an endpoint. Default: 500 ms.
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub connect_timeout: Option<Duration>,
    /// Request timeout, from the end of the request to the end of the response. Default: 0, no
    /// timeout.
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub request_timeout: Option<Duration>,
    /// Idle timeout of a request or connection. By default there is none, except in `tcp` mode,
    /// where Envoy's default of 1 h applies.
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub idle_timeout: Option<Duration>,
    /// Maximum number of connections to all endpoints together. Default: Envoy's 1,024.
    pub max_connections: Option<u32>,
    /// Maximum number of requests that wait for a connection. Default: Envoy's 1,024.
    pub max_pending_requests: Option<u32>,
    /// Maximum number of concurrent requests. Default: Envoy's 1,024.
    pub max_requests: Option<u32>,
    /// Maximum number of concurrent retries. Default: 1,024.
    pub max_retries: Option<u32>,
    /// Maximum number of requests per connection to an endpoint. Default: no limit.
    pub max_requests_per_connection: Option<u32>,
    /// Outlier detection. Default: disabled.
    pub outlier_detection: Option<OutlierSettings>,
}

/// Outlier detection: temporary ejection of failing endpoints. `None` means Envoy's default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutlierSettings {
    /// Consecutive 5xx responses before an ejection. Default: 5.
    pub consecutive_5xx: Option<u32>,
    /// Number of consecutive 502, 503 or 504 responses after which an endpoint is ejected. By
    /// default these responses only count towards `consecutive_5xx`.
    pub consecutive_gateway_failure: Option<u32>,
    /// Interval between Envoy's outlier analyses. Default: 10 s.
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub interval: Option<Duration>,
    /// Duration of the first ejection. Default: 30 s.
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub base_ejection_time: Option<Duration>,
    /// Maximum share of a service's endpoints that are ejected at a time, in percent. Default: 10.
    pub max_ejection_percent: Option<u32>,
}

fn deserialize_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let parsed = parse_duration(&text).filter(|time| time.as_secs() <= 86_400 * 365);
    let expected = &"a duration such as 500ms, 20s or 1m30s";
    parsed
        .map(Some)
        .ok_or_else(|| D::Error::invalid_value(Unexpected::Str(&text), expected))
}

impl SettingsByService {
    /// Parses the text of a file: an object with the settings of services by name. `*` stands for
    /// all services that are not listed.
    ///
    /// # Errors
    /// The first problem, with line and column.
    pub fn parse(text: &str) -> Result<Self, String> {
        invisible::reject_outside_comments(text)
            .map_err(|(line, invisible)| format!("line {line}: {invisible}"))?;
        let service_settings: Self = sys::json::decode(text)
            .map_err(|error| user_file::redact_serde_error(&error.to_string()))?;
        for (service, settings) in &service_settings.0 {
            let detection = settings.outlier_detection.clone().unwrap_or_default();
            if detection
                .max_ejection_percent
                .is_some_and(|percent| percent > 100)
            {
                return Err(format!(
                    "service {service:?}: max_ejection_percent is more than 100"
                ));
            }
            // Reject zero for these durations, as Envoy would reject the whole cluster.
            for (key, time) in [
                ("connect_timeout", settings.connect_timeout),
                ("interval", detection.interval),
                ("base_ejection_time", detection.base_ejection_time),
            ] {
                if time == Some(Duration::ZERO) {
                    return Err(format!("service {service:?}: {key} is 0"));
                }
            }
        }
        Ok(service_settings)
    }

    /// Returns the settings of a service.
    pub fn for_service(&self, service: &str) -> ServiceSettings {
        let settings = self.0.get(service).or_else(|| self.0.get(ALL_SERVICES_KEY));
        settings.cloned().unwrap_or_default()
    }
}

/// The file with per-service Envoy settings, reread when it changes.
#[derive(Debug)]
pub(super) struct ServiceSettingsFile {
    path: PathBuf,
    /// The file's metadata at the last read: `None` before the first read, `Some(None)` if the file
    /// was missing.
    fingerprint: Option<Option<FileFingerprint>>,
    reporter: ProblemReporter,
}

impl ServiceSettingsFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            fingerprint: None,
            reporter: ProblemReporter::default(),
        }
    }

    /// Rereads the file if it has changed. Returns `None` if it is unchanged or invalid, and empty
    /// settings if it is missing.
    pub(super) async fn read_if_changed(&mut self) -> Option<SettingsByService> {
        let metadata = tokio::fs::metadata(&self.path).await;
        let fingerprint = metadata.ok().as_ref().map(FileFingerprint::from);
        if self.fingerprint.replace(fingerprint) == Some(fingerprint) {
            return None;
        }
        let settings = match user_file::read_async(&self.path, SETTINGS_FILE_BYTES_MAX).await {
            Ok(content) => SettingsByService::parse(&content),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(SettingsByService::default()),
            Err(error) => Err(error.to_string()),
        };
        let file = self.path.display();
        if settings.is_ok() && fingerprint.is_some() {
            info!(%file, "service settings for Envoy loaded");
        }
        self.reporter
            .replace_problems(settings.as_ref().err().map(|error| {
                Problem::warning(
                    "envoy",
                    format!("invalid service settings for Envoy in {file}"),
                )
                .with_subject(&file)
                .with_cause(error)
                .with_remedy("correct the file; the previous settings stay in use until then")
            }));
        settings.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_parsed_by_service_and_validated() {
        let service_settings = SettingsByService::parse(
            r#"{"web": {"request_timeout": "30s", "max_requests_per_connection": 100},
                "*": {"max_connections": 7, "outlier_detection": {"consecutive_5xx": 3}}}"#,
        )
        .unwrap();
        let web = service_settings.for_service("web");
        assert_eq!(web.request_timeout, Some(Duration::from_secs(30)));
        assert_eq!(web.max_connections, None);
        assert_eq!(service_settings.for_service("db").max_connections, Some(7));
        for (text, reason) in [
            ("[", "line 1"),
            (
                "{\n\"web\u{200b}\": {}}",
                "line 2: character 5 is invisible (U+200B)",
            ),
            (r#"{"web": {"retries": 1}}"#, "retries"),
            (
                r#"{"web": {"idle_timeout": "soon"}}"#,
                "invalid value: string, expected a duration such as 500ms, 20s or 1m30s at line 1 column 32",
            ),
            (r#"{"web": {"connect_timeout": "0"}}"#, "connect_timeout"),
            (
                r#"{"web": {"outlier_detection": {"interval": "0"}}}"#,
                "interval is 0",
            ),
            (
                r#"{"web": {"outlier_detection": {"max_ejection_percent": 101}}}"#,
                "more than 100",
            ),
        ] {
            let error = SettingsByService::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
