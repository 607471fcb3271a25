//! Report of a running agent about itself.

use super::cluster;
use crate::client::{
    Exit,
    api::Agent,
    documents::{Local, Overview, Proxy, Routes, Source},
    settings::Settings,
};
use net::port_owner;
use problem::Finding;

const LOG: &str = "see its log: journalctl -u sidecar, or docker logs sidecar";

/// Documents of a running agent; all are empty if it rejects the requests.
#[derive(Debug, Default)]
pub(super) struct Running {
    pub(super) overview: Overview,
    pub(super) local: Local,
    pub(super) routes: Routes,
    /// `None` for an older agent.
    pub(super) settings: Option<Settings>,
}

impl Running {
    /// Returns whether the agent runs in another network namespace, so that its ports and addresses are not those of
    /// this process.
    pub(super) fn is_of_another_network(&self) -> bool {
        let settings = self.settings.as_ref();
        settings.is_some_and(Settings::is_of_another_network)
    }

    /// Returns a discovery source that the agent follows without errors.
    pub(super) fn healthy_source(&self, name: &str) -> Option<&Source> {
        let source = self.local.sources.get(name)?;
        (source.state == "following" && source.trouble.is_none()).then_some(source)
    }
}

/// Returns the findings, and the agent's documents if one is running.
pub(super) async fn look(agent: &Agent) -> (Vec<Finding>, Option<Running>) {
    let overview: Overview = match agent.read("/api/v2/overview").await {
        Ok(overview) => overview,
        Err(failure) => {
            let text = failure.to_string();
            let (what, cause) = text.split_once(": ").unwrap_or((&text, ""));
            let finding = Finding::failed("agent", what.to_owned());
            let finding = match cause.split_once("; ") {
                Some((cause, fix)) => finding.because(cause.to_owned()).fix(fix.to_owned()),
                None => finding.because(cause.to_owned()),
            };
            // An agent that rejects the request still owns its ports.
            let answered = failure.exit != Exit::Unreachable;
            return (vec![finding], answered.then(Running::default));
        }
    };
    let mut findings = vec![readiness(agent, &overview)];
    // Later steps report these in more detail; DNS only if this process can test it.
    let is_here = agent.place.is_this_host();
    let is_detailed = |trouble: &str| {
        trouble.starts_with("port ")
            || trouble.starts_with("cluster: ")
            || (is_here && trouble.starts_with("dns: "))
    };
    let troubles = overview.trouble.iter().filter(|it| !is_detailed(it));
    findings.extend(troubles.map(|it| {
        Finding::failed("agent", "the agent reports a problem")
            .because(it.clone())
            .fix(LOG)
    }));
    if is_here && overview.encrypted == Some(false) {
        findings.push(plain_text());
    }
    findings.extend(service_ports(agent, &overview).await);
    let local: Local = agent.read("/api/v2/local").await.unwrap_or_else(|failure| {
        let finding = Finding::failed("agent", "cannot read the agent's state of this host");
        findings.push(finding.because(failure.to_string()));
        Local::default()
    });
    findings.extend(local.problems.iter().cloned().map(Finding::from));
    if overview.proxy.plane == "envoy" {
        findings.push(envoy(&local));
    }
    findings.extend(clock(agent).await);
    if let Some(cluster) = &local.cluster {
        findings.extend(cluster::look(cluster));
        let paths = cluster.unreachable_peers.iter();
        findings.extend(paths.map(|path| path.finding(&overview.hostname)));
    }
    let running = Running {
        overview,
        local,
        routes: agent.read("/api/v2/routes").await.unwrap_or_default(),
        settings: Settings::of(agent).await,
    };
    (findings, Some(running))
}

fn plain_text() -> Finding {
    Finding::warning("keys", "gossip is in plain text")
        .because("every host that reaches the gossip port can join and take over services")
        .fix("sidecar join-token")
}

fn readiness(agent: &Agent, overview: &Overview) -> Finding {
    let (host, version, place) = (&overview.hostname, &overview.agent_version, &agent.place);
    let what = format!("the agent {version} of {host} answers at {place}");
    if overview.ready {
        return Finding::ok("agent", format!("{what} and is ready"));
    }
    Finding::failed("agent", format!("{what} and is not ready"))
        .because(format!("it waits for: {}", overview.awaited.join(", ")))
        .fix(LOG)
}

/// Finds service ports that the built-in proxy cannot open.
async fn service_ports(agent: &Agent, overview: &Overview) -> Vec<Finding> {
    let proxy: Proxy = match agent.read("/api/v2/proxy").await {
        Ok(proxy) => proxy,
        Err(failure) => {
            let finding = Finding::failed("services", "cannot read the state of the proxy");
            return vec![finding.because(failure.to_string())];
        }
    };
    let bind_ip = overview.proxy.bind_ip.as_deref().unwrap_or_default();
    let mut findings: Vec<Finding> = proxy
        .ports
        .iter()
        .filter_map(|port| {
            let trouble = port.trouble.as_ref()?;
            let number = port.service_port;
            let what = format!("{}: cannot listen at {bind_ip} port {number}", port.service);
            let owner = match port_owner::of(number).filter(|_| agent.place.is_this_host()) {
                Some(owner) => format!("{trouble}, by {owner}"),
                None => trouble.clone(),
            };
            let fix = format!(
                "stop the program that uses the port, or use another service port: ss -ltnp 'sport = \
                 :{number}'"
            );
            Some(Finding::failed("services", what).because(owner).fix(fix))
        })
        .collect();
    if findings.is_empty() && !proxy.ports.is_empty() {
        let count = proxy.ports.len();
        let what = format!("the built-in proxy listens on all service ports ({count})");
        findings.push(Finding::ok("services", what));
    }
    findings
}

/// Reports whether an Envoy is connected and accepts its configuration.
fn envoy(local: &Local) -> Finding {
    let fed = local.envoy.clone().unwrap_or_default();
    if let Some(trouble) = fed.trouble {
        return Finding::failed("envoy", "no Envoy can connect to the agent")
            .because(trouble)
            .fix(
                "stop the program that uses the port, or set ENVOY_GRPC_PORT and restart the agent",
            );
    }
    if fed.streams.is_empty() {
        return Finding::failed("envoy", "no Envoy is connected, so no service is served")
            .because("SIDECAR_PROXY is envoy, and the agent does not start one")
            .fix("sidecar envoy-bootstrap > envoy.json && envoy -c envoy.json");
    }
    let count = fed.streams.len();
    match fed.rejected.first() {
        None => Finding::ok(
            "envoy",
            format!("connected Envoys: {count}; all resources are accepted"),
        ),
        Some(first) => {
            let what = format!("Envoy rejects {} resources", fed.rejected.len());
            Finding::failed("envoy", what)
                .because(format!("the first is the {} {}", first.kind, first.name))
                .fix("curl http://127.0.0.1:7777/api/v2/local shows Envoy's reason; correct the labels of that service")
        }
    }
}

/// Reports the clock offset of this host. The agent compares its clock with those of the cluster and publishes its
/// correction as a metric.
async fn clock(agent: &Agent) -> Option<Finding> {
    const METRIC: &str = "sidecar_clock_correction_seconds";
    let metrics = agent.get("/metrics").await.ok()?;
    let correction = metrics.text.lines().find_map(|line| {
        let value = line.strip_prefix(METRIC)?.trim();
        value.parse::<f64>().ok()
    })?;
    if correction.abs() < 1.0 {
        let what = "this host's clock agrees with the cluster";
        return Some(Finding::ok("clock", what));
    }
    let way = if correction < 0.0 { "ahead" } else { "behind" };
    let off = correction.abs();
    let what = format!("this host's clock is {off:.0} s {way} of the cluster's time");
    Some(
        Finding::failed("clock", what)
            .because("it is not synchronized; the agent corrects its timestamps until then")
            .fix("timedatectl set-ntp true, or chronyc makestep"),
    )
}
