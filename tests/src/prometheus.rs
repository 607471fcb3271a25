//! A real Prometheus with the packaged alerting rules, in which time runs faster.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{API_PORT, Host, Lab, Process, WAIT_TIMEOUT, eventually, project_root};

/// All durations of the rules, and the usual interval of 15 s, are divided by this factor.
const SPEED: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(15);
const PORT: u16 = 9090;

/// Name and labels of an alert.
pub type Alert = (String, BTreeMap<String, String>);

/// A running Prometheus.
#[derive(Debug)]
pub struct Prometheus {
    host: Arc<Host>,
    address: SocketAddr,
    _process: Option<Process>,
}

impl Prometheus {
    /// Starts it on a host, and waits until it has scraped the agents of the hosts `targets`. Their label `instance` is
    /// the name of the host.
    ///
    /// # Panics
    /// When it is not installed, or does not reach all these agents.
    pub fn start(lab: &Lab, host: usize, targets: &[usize]) -> Self {
        let rules = fs::read_to_string(project_root().join("packaging/alerts.yml"));
        let rules = lab.write("alerts.yml", &faster(&rules.expect("the rules exist")));
        let groups = targets.iter().map(|number| {
            let host = lab.host(*number);
            let address = SocketAddr::new(host.address, API_PORT).to_string();
            json!({ "targets": [address], "labels": { "instance": host.name } })
        });
        let interval = format!("{}ms", Self::scaled(INTERVAL).as_millis());
        // JSON is valid YAML.
        let config = json!({
            "global": { "scrape_interval": interval, "scrape_timeout": interval, "evaluation_interval": interval },
            "rule_files": [rules],
            "scrape_configs": [{ "job_name": "any-name", "static_configs": Vec::from_iter(groups) }],
        });
        let prometheus = Self::with_config(lab, host, &config.to_string());
        eventually("Prometheus has scraped all agents", WAIT_TIMEOUT, || {
            let agents = prometheus.query("sidecar:agent")?;
            let is_complete = agents.len() == targets.len();
            is_complete
                .then_some(())
                .ok_or_else(|| format!("{agents:?}"))
        });
        prometheus
    }

    /// Starts it on a host with this configuration.
    pub fn with_config(lab: &Lab, host: usize, config: &str) -> Self {
        lab.write("prometheus.yml", config);
        let listen = format!("--web.listen-address=127.0.0.1:{PORT}");
        let command = [
            "prometheus",
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=prometheus",
            &listen,
        ];
        Self {
            _process: Some(lab.spawn(host, "prometheus", &command)),
            ..Self::at(lab.host(host), Ipv4Addr::LOCALHOST.into())
        }
    }

    /// One that runs already, such as in a container, and that `host` reaches at this address.
    pub fn at(host: &Arc<Host>, ip: IpAddr) -> Self {
        Self {
            host: Arc::clone(host),
            address: SocketAddr::new(ip, PORT),
            _process: None,
        }
    }

    /// Returns the time that a duration of the rules takes here.
    pub fn scaled(duration: Duration) -> Duration {
        duration / SPEED
    }

    /// The alerts that fire now, sorted.
    ///
    /// # Panics
    /// When Prometheus does not answer.
    pub fn firing(&self) -> Vec<Alert> {
        let series = self.query(r#"ALERTS{alertstate="firing"}"#);
        let series = series.expect("Prometheus answers").into_iter();
        let alerts =
            series.map(|mut labels| (labels.remove("alertname").unwrap_or_default(), labels));
        let mut alerts = Vec::from_iter(alerts);
        alerts.sort();
        alerts
    }

    /// The labels of each series that an expression returns now.
    ///
    /// # Errors
    /// When Prometheus does not answer, or rejects the expression.
    pub fn query(&self, expression: &str) -> Result<Vec<BTreeMap<String, String>>, String> {
        let encoded = Vec::from_iter(expression.bytes().map(|byte| format!("%{byte:02x}")));
        let path = format!("/api/v1/query?query={}", encoded.concat());
        let response = self
            .host
            .get_with_timeout(self.address, &path, WAIT_TIMEOUT);
        let body = response.map_err(|error| error.to_string())?.body;
        let document: Value = serde_json::from_str(&body).map_err(|_| body.clone())?;
        let series = document["data"]["result"].as_array().ok_or(body)?;
        let labels = series
            .iter()
            .map(|series| serde_json::from_value(series["metric"].clone()));
        labels
            .collect::<Result<_, _>>()
            .map_err(|error| error.to_string())
    }
}

/// Scales each `for` and each range of the rules.
fn faster(rules: &str) -> String {
    let lines = rules.lines().map(|line| match line.split_once("for: ") {
        Some((indent, duration)) if indent.trim().is_empty() => {
            format!("{indent}for: {}", shorter(duration))
        }
        _ => {
            let parts = line.split('[').map(|part| match part.split_once(']') {
                Some((duration, rest)) => format!("{}]{rest}", shorter(duration)),
                None => part.to_owned(),
            });
            Vec::from_iter(parts).join("[")
        }
    });
    Vec::from_iter(lines).join("\n")
}

/// Scales a duration such as `5m`.
fn shorter(duration: &str) -> String {
    let seconds = [('s', 1), ('m', 60), ('h', 3600)]
        .into_iter()
        .find_map(|(unit, seconds)| {
            let number: u64 = duration.strip_suffix(unit)?.parse().ok()?;
            Some(number * seconds)
        });
    let seconds = seconds
        .unwrap_or_else(|| panic!("{duration:?} in the rules: expected a duration such as 5m"));
    format!(
        "{}ms",
        Prometheus::scaled(Duration::from_secs(seconds)).as_millis()
    )
}
