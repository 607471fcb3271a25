//! An HAProxy that an agent drives: its files, its processes, and its end.
//!
//! It is a daemon without a parent in the lab, so its processes are found by the paths on their command lines.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rustix::process::{Pid, Signal, kill_process};

use serde_json::{Value, json};

use crate::{Agent, AgentBuilder, Lab, tools};

/// Files of one HAProxy in a directory of the lab. All processes that use them are killed on drop.
#[derive(Debug)]
pub struct Haproxy {
    dir: PathBuf,
}

impl Haproxy {
    /// Creates a separate directory for its files.
    ///
    /// # Panics
    /// When HAProxy is not installed.
    pub fn new(lab: &Lab, name: &str) -> Self {
        tools::require("haproxy");
        let dir = lab.dir().join(name);
        fs::create_dir_all(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        Self { dir }
    }

    /// Directory of its files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its configuration file.
    pub fn config(&self) -> PathBuf {
        self.dir.join("haproxy.cfg")
    }

    /// Its pid file.
    pub fn pid_file(&self) -> PathBuf {
        self.dir.join("haproxy.pid")
    }

    /// Configures an agent to drive this HAProxy by its configuration file.
    pub fn driven_by<'lab>(&self, agent: AgentBuilder<'lab>) -> AgentBuilder<'lab> {
        agent
            .env("SIDECAR_PROXY", "haproxy")
            .env("SIDECAR_HAPROXY_MODE", "classic")
            .env("HAPROXY_CONFIG_FILE", &self.config().display().to_string())
            .env("HAPROXY_PID_FILE", &self.pid_file().display().to_string())
    }

    /// Configures an agent to drive this HAProxy over its socket, with these service ports.
    pub fn with_ports<'lab>(&self, agent: AgentBuilder<'lab>, ports: &str) -> AgentBuilder<'lab> {
        agent
            .env("SIDECAR_PROXY", "haproxy")
            .env("SIDECAR_HAPROXY_PORTS", ports)
            .env("SIDECAR_HAPROXY_POOLS", "16,16")
            .env("SIDECAR_HAPROXY_DIR", &self.dir().display().to_string())
    }

    /// The text of the configuration file; empty when there is none.
    pub fn text(&self) -> String {
        fs::read_to_string(self.config()).unwrap_or_default()
    }

    /// PIDs in the pid file, running or not.
    pub fn pids(&self) -> Vec<i32> {
        let pids = fs::read_to_string(self.pid_file()).unwrap_or_default();
        pids.split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .collect()
    }

    /// PIDs of all processes that use these files.
    pub fn processes(&self) -> Vec<i32> {
        let dir = self.dir.display().to_string();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        numbers
            .filter(|number: &i32| {
                let read = |name: &str| {
                    fs::read_to_string(format!("/proc/{number}/{name}")).unwrap_or_default()
                };
                read("comm").starts_with("haproxy") && read("cmdline").contains(&dir)
            })
            .collect()
    }

    /// Kills them all.
    pub fn kill(&self) {
        for pid in self.processes().into_iter().filter_map(Pid::from_raw) {
            // The process may have ended already.
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        self.kill();
    }
}

/// An entry of a static file that is alive from its start.
pub fn haproxy_target(name: &str, mode: &str, port: u16, service_port: u16) -> Value {
    json!({
        "Service": {
            "Name": name, "ProxyMode": mode,
            "Ports": [{ "Type": "tcp", "Port": port, "ServicePort": service_port }],
        },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

/// Status of the agent's HAProxy, from the agent's API.
///
/// # Errors
/// When it does not respond.
pub fn haproxy_status(agent: &Agent) -> Result<Value, String> {
    let response = agent.api("/api/v2/local");
    let response = response.map_err(|error| error.to_string())?;
    let local: Value = serde_json::from_str(&response.body).map_err(|error| error.to_string())?;
    Ok(local["haproxy"].clone())
}
