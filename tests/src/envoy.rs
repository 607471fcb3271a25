//! A real Envoy on a host of the lab, configured by the agent of that host.

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Command,
};

use serde_json::{Value, json};

use crate::{Agent, Host, Lab, Process, binary, tools};

/// Port of Envoy's admin interface.
const ADMIN_PORT: u16 = 9901;

/// Bootstrap configuration of an Envoy.
#[derive(Debug, Clone)]
pub struct Bootstrap(Value);

impl Bootstrap {
    /// Output of `sidecar envoy-bootstrap`: incremental xDS.
    pub fn delta() -> Self {
        Self::printed(&[])
    }

    /// Output of `sidecar envoy-bootstrap --sotw`: state-of-the-world xDS.
    pub fn sotw() -> Self {
        Self::printed(&["--sotw"])
    }

    fn printed(flags: &[&str]) -> Self {
        let admin = format!("127.0.0.1:{ADMIN_PORT}");
        let output = Command::new(binary::sidecar())
            .arg("envoy-bootstrap")
            .args(["--admin", &admin])
            .args(flags)
            .env_clear()
            .env("SIDECAR_NODE_NAME", "lab")
            .output()
            .expect("the program under test starts");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{errors}");
        Self(serde_json::from_slice(&output.stdout).expect("the bootstrap is JSON"))
    }

    /// Configuration of users of Go Sidecar: state-of-the-world xDS, HTTP/2 by the deprecated option, no settings for
    /// retry back-off or keep-alive.
    pub fn legacy(node: &str) -> Self {
        let ads = json!({ "ads": {}, "resource_api_version": "V3" });
        let address =
            |port: u16| json!({ "socket_address": { "address": "127.0.0.1", "port_value": port } });
        Self(json!({
            "node": { "id": node, "cluster": "default" },
            "admin": { "address": address(ADMIN_PORT) },
            "dynamic_resources": {
                "ads_config": {
                    "api_type": "GRPC",
                    "transport_api_version": "V3",
                    "grpc_services": [{ "envoy_grpc": { "cluster_name": "xds_cluster" } }],
                },
                "cds_config": ads,
                "lds_config": ads,
            },
            "static_resources": { "clusters": [{
                "name": "xds_cluster",
                "type": "STATIC",
                "connect_timeout": "1s",
                "http2_protocol_options": {},
                "load_assignment": {
                    "cluster_name": "xds_cluster",
                    "endpoints": [{ "lb_endpoints": [{ "endpoint": { "address": address(7776) } }] }],
                },
            }] },
        }))
    }

    /// Connects to the agent at another port.
    #[must_use]
    pub fn at_port(mut self, port: u16) -> Self {
        let endpoint = "/static_resources/clusters/0/load_assignment/endpoints/0/lb_endpoints/0";
        let endpoint = self.0.pointer_mut(endpoint).expect("one endpoint");
        endpoint["endpoint"]["address"]["socket_address"]["port_value"] = port.into();
        self
    }
}

/// A running Envoy; killed when dropped.
#[derive(Debug)]
pub struct Envoy {
    process: Process,
}

impl Envoy {
    /// Starts an Envoy with one worker thread on a host.
    ///
    /// # Panics
    /// When Envoy is not installed.
    pub fn start(lab: &Lab, host: usize, bootstrap: &Bootstrap) -> Self {
        tools::require("envoy");
        let name = format!("envoy-{}.json", lab.host(host).name);
        let file = lab.write(&name, &bootstrap.0.to_string());
        let file = file.display().to_string();
        let mut command = vec!["envoy", "--disable-hot-restart", "--concurrency", "1"];
        command.extend(["-l", "info", "-c", &file]);
        Self {
            process: lab.spawn(host, "envoy", &command),
        }
    }

    /// The complete log.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Process ID.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Response of its admin interface.
    ///
    /// # Errors
    /// When it does not respond.
    pub fn admin(host: &Host, path: &str) -> Result<String, String> {
        let at: SocketAddr = (Ipv4Addr::LOCALHOST, ADMIN_PORT).into();
        let response = host.get(at, path).map_err(|error| error.to_string())?;
        Ok(response.body)
    }

    /// One of its statistics; 0 when there is none of that name.
    ///
    /// # Errors
    /// When it does not respond.
    pub fn statistic(host: &Host, name: &str) -> Result<u64, String> {
        let statistics = Self::admin(host, "/stats")?;
        let line = statistics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        line.map_or(Ok(0), |value| value.parse().map_err(|_| value.to_owned()))
    }
}

/// Status of the connected Envoys, from the agent's API.
///
/// # Errors
/// When it does not respond.
pub fn envoy_status(agent: &Agent) -> Result<Value, String> {
    let response = agent.api("/api/v2/local");
    let response = response.map_err(|error| error.to_string())?;
    let local: Value = serde_json::from_str(&response.body).map_err(|error| error.to_string())?;
    Ok(local["envoy"].clone())
}
