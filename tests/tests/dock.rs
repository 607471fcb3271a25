//! A host with a Docker engine and an agent that announces its containers.

use blackbox::{Agent, AgentBuilder, Engine, Lab, Route, Status, eventually};
use serde_json::Value;

use crate::{
    check::{SETTLED, serves},
    source_fixtures::{local, with_variables},
};

/// Page of all containers.
pub(crate) const PAGE: &str = "container";
/// Options of `docker run` for an instance of the service `web`, at service port 9500, that needs no check.
pub(crate) const WEB: &str =
    "-P -l ServiceName=web -l ServicePort_80=9500 -l HealthCheck=AlwaysSuccessful";
/// Options that check the page of a container with service port 9500.
pub(crate) const HTTP_CHECK: &str =
    "-l HealthCheck=HttpGet -l 'HealthCheckArgs=http://{{ host }}:{{ tcp 9500 }}/'";
/// A script that serves the page until [`Dock::exit`]. The engine has no event that announces this end.
pub(crate) const SERVE_UNTIL_EXIT: &str =
    "busybox mkfifo /exit; busybox httpd -p 80 -h /www; read code <> /exit; exit $code";

/// The host `dock`, and optionally other hosts that only use its services.
pub(crate) struct Dock {
    /// The agent of `dock` comes first.
    pub(crate) agents: Vec<Agent>,
    pub(crate) engine: Engine,
    pub(crate) lab: Lab,
}

impl Dock {
    pub(crate) fn alone() -> Self {
        Self::start(&[], &[], &[])
    }

    pub(crate) fn with_consumer() -> Self {
        Self::start(&["consumer"], &[], &[])
    }

    /// Starts the engine with these options, its agent with these variables, and agents on other hosts.
    pub(crate) fn start(others: &[&str], options: &[&str], variables: &[(&str, &str)]) -> Self {
        let lab = Lab::new(&[&["dock"], others].concat());
        let engine = Engine::start_with(&lab, lab.host(0), PAGE, options);
        let mut agents = vec![with_variables(engine.agent(&lab, 0), variables).start()];
        agents.extend((1..=others.len()).map(|host| AgentBuilder::new(&lab, host).start()));
        Self {
            agents,
            engine,
            lab,
        }
    }

    /// The agent beside the engine.
    pub(crate) fn agent(&self) -> &Agent {
        &self.agents[0]
    }

    /// Checks that a container responds at this service port of each host.
    pub(crate) fn served(&self, port: u16) -> Result<(), String> {
        let mut hosts = self.lab.hosts().iter();
        hosts.try_for_each(|host| serves(host, port, PAGE))
    }

    pub(crate) fn await_served(&self, port: u16) {
        eventually(&format!("port {port} is served"), SETTLED, || {
            self.served(port)
        });
    }

    /// Checks that this service port has no instance on any host.
    pub(crate) fn closed(&self, port: u16) -> Result<(), String> {
        let mut hosts = self.lab.hosts().iter();
        hosts.try_for_each(|host| host.expect_route(port, &Route::Closed))
    }

    /// Checks that each agent lists instances of a service with exactly these statuses on `dock`.
    pub(crate) fn lists(&self, service: &str, statuses: &[Status]) -> Result<(), String> {
        let expected: Vec<_> = statuses.iter().map(|status| ("dock", *status)).collect();
        let mut agents = self.agents.iter();
        agents.try_for_each(|agent| agent.expect_instances(service, &expected))
    }

    pub(crate) fn await_listed(&self, service: &str, statuses: &[Status]) {
        eventually(&format!("{service} is {statuses:?}"), SETTLED, || {
            self.lists(service, statuses)
        });
    }

    /// The agent's remarks about a container.
    pub(crate) fn remarks(&self, container: &str) -> String {
        let (local, subject) = (local(self.agent()), format!("\"{container} ("));
        let remarks = local["remarks"].as_array().expect("a list").iter();
        let about = remarks.filter(|remark| remark["subject"].to_string().starts_with(&subject));
        about.map(Value::to_string).collect()
    }

    /// Ends the script [`SERVE_UNTIL_EXIT`] of a container with this exit code.
    pub(crate) fn exit(&self, container: &str, code: u8) {
        // Detached: the command would end with the container, sometimes before it is done.
        self.engine.cli(&format!(
            "exec -d {container} /bin/sh -c 'echo {code} > /exit'"
        ));
    }

    /// Removes the page of a container, so that its checks fail, or puts it back.
    pub(crate) fn set_healthy(&self, container: &str, is_healthy: bool) {
        let files = if is_healthy {
            "/away /www/index.html"
        } else {
            "/www/index.html /away"
        };
        self.engine
            .cli(&format!("exec {container} /bin/busybox mv {files}"));
    }
}
