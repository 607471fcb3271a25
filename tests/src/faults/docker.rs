//! Containers of the fault test, through the daemon's API. Each operation is repeated until it has
//! its effect, since another event may stop the daemon at any time.

use std::{net::Ipv4Addr, path::Path};

use serde_json::{Value, json};

use super::{
    STEP_TIMEOUT,
    layout::{
        DATAGRAM_PORT, Ports, Protocol, SERVICES, STICKY, STORE, STORE_PORT, STREAM_PORT,
        WITH_BACKUPS, instance_name, is_backup,
    },
};
use crate::{DockerDaemon, Lab, daemon, eventually};

pub(super) const IMAGE: &str = "lab/faults:1";
/// Path of `lab-faults` in the image.
pub(super) const PROGRAM: &str = "lab-faults";
/// Range of [`Ports::Fixed`], apart from those of the services, the clients and the daemon.
const FIRST_FIXED_PORT: usize = 12_000;
const FIXED_PORTS: usize = 8_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Running,
    Paused,
    Stopped,
    Removed,
}

/// A container, which need not exist.
#[derive(Debug)]
pub(super) struct Container<'lab> {
    lab: &'lab Lab,
    pub(super) host: usize,
    pub(super) name: String,
    description: Value,
}

impl<'lab> Container<'lab> {
    /// An instance of a service.
    pub(super) fn server(lab: &'lab Lab, host: usize, index: usize, number: usize) -> Self {
        let name = instance_name(index, host, number);
        let mut server = Self::new(lab, host, &name, &["serve", &name]);
        let (service, description) = (SERVICES[index], &mut server.description);
        description["HostConfig"]["PublishAllPorts"] = (service.ports == Ports::Assigned).into();
        description["Labels"] = json!({
            "ServiceName": service.name,
            "HealthCheck": "Tcp",
            // The machine may be busy.
            "HealthCheckTimeout": "10s",
        });
        for protocol in service.protocols {
            let (port, transport) = match protocol {
                Protocol::Http | Protocol::Tcp => (STREAM_PORT, "tcp"),
                Protocol::Udp => (DATAGRAM_PORT, "udp"),
            };
            let exposed = format!("{port}/{transport}");
            description["ExposedPorts"][&exposed] = json!({});
            if service.ports == Ports::Fixed {
                let published = (FIRST_FIXED_PORT
                    + (number * SERVICES.len() + index) % FIXED_PORTS)
                    .to_string();
                description["HostConfig"]["PortBindings"][&exposed] =
                    json!([{ "HostPort": published }]);
            }
            description["Labels"][format!("ServicePort_{port}")] = service.port.to_string().into();
        }
        let is_tcp = service.protocols.contains(&Protocol::Tcp);
        description["Labels"]["ProxyMode"] = if is_tcp { "tcp" } else { "http" }.into();
        if service.stem() != service.name {
            description["Labels"]["SidecarCompose"] = service.name.into();
        }
        if index == STICKY {
            description["Labels"]["Sticky"] = "cookie".into();
        }
        if index == WITH_BACKUPS {
            description["Labels"]["OnUnhealthy"] = "close".into();
            description["Labels"]["SidecarBackup"] = is_backup(&name).to_string().into();
        }
        server
    }

    /// The copy of the store that a decision has started. It shares `log` with the machine.
    pub(super) fn store(lab: &'lab Lab, host: usize, generation: u64, log: &Path) -> Self {
        let (name, log) = (format!("store-{generation}"), log.display().to_string());
        let mut store = Self::new(lab, host, &name, &["store", &generation.to_string(), &log]);
        let description = &mut store.description;
        description["Labels"] = json!({
            "SidecarCompose": STORE,
            "HealthCheck": "Tcp",
            "HealthCheckTimeout": "10s",
            "ProxyMode": "tcp",
            format!("ServicePort_{STREAM_PORT}"): STORE_PORT.to_string(),
        });
        description["ExposedPorts"] = json!({ format!("{STREAM_PORT}/tcp"): {} });
        description["HostConfig"]["Binds"] = json!([format!("{log}:{log}"), "rows:/rows"]);
        description["StopSignal"] = "SIGKILL".into();
        store
    }

    /// A copy with only the labels of Compose, which is older than all decisions.
    pub(super) fn unshared_store(lab: &'lab Lab, host: usize, log: &Path) -> Self {
        let mut store = Self::store(lab, host, 0, log);
        let (project, service) = STORE.split_once('/').expect("it is in a project");
        store.description["Labels"] = json!({
            "com.docker.compose.project": project,
            "com.docker.compose.service": service,
            "com.docker.compose.container-number": "1",
        });
        // The volume in which `sidecar compose` has stored that this host leaves the service out.
        let choice = json!({ "version": 1, "project": project, "number": 1, "choice": { "has_data": { service: true } } });
        store.description["HostConfig"]["Mounts"] = json!([{
            "Type": "volume",
            "Source": format!("sidecar-choice-{project}.1"),
            "Target": "/choice",
            "VolumeOptions": { "Labels": { "SidecarComposeChoice": choice.to_string() } },
        }]);
        store
    }

    /// The client of a host's containers. It shares `file` with the machine.
    pub(super) fn client(lab: &'lab Lab, host: usize, arguments: &[&str], file: &Path) -> Self {
        let mut client = Self::new(lab, host, "client", arguments);
        client.description["Labels"] = json!({ "SidecarDiscover": "false" });
        client.description["HostConfig"]["Binds"] = json!([format!("{0}:{0}", file.display())]);
        client.description["StopSignal"] = "SIGKILL".into();
        client
    }

    fn new(lab: &'lab Lab, host: usize, name: &str, arguments: &[&str]) -> Self {
        let description = json!({
            "Image": IMAGE,
            "Entrypoint": [format!("/{PROGRAM}")],
            "Cmd": arguments,
            // The agent routes to a container again that outlasts this time after a stop signal.
            "StopTimeout": STEP_TIMEOUT.as_secs(),
            "HostConfig": {
                "RestartPolicy": { "Name": "unless-stopped" },
                "CgroupParent": format!("/{}/{}", lab.tag(), lab.host(host).name),
            },
        });
        Self {
            lab,
            host,
            name: name.to_owned(),
            description,
        }
    }

    /// Brings it into a state, from any other.
    pub(super) fn bring(&self, wanted: State) {
        let name = &self.name;
        eventually(&format!("{name} is {wanted:?}"), STEP_TIMEOUT, || {
            let state = self.state()?;
            match (state, wanted) {
                _ if state == wanted => return Ok(()),
                (State::Removed, _) => {
                    let line = format!("POST /containers/create?name={name}");
                    self.request(&line, &self.description.to_string())
                }
                (_, State::Removed) => {
                    self.request(&format!("DELETE /containers/{name}?force=1"), "")
                }
                (State::Paused, _) => self.post("unpause"),
                (State::Stopped, _) => self.post("start"),
                (_, State::Paused) => self.post("pause"),
                _ => self.post("stop"),
            }?;
            Err(format!("it was {state:?}"))
        });
    }

    /// Sends a signal, if it runs.
    pub(super) fn signal(&self, name: &str) -> Result<(), String> {
        match self.state()? {
            State::Running => self.post(&format!("kill?signal={name}")).map(drop),
            State::Paused | State::Stopped | State::Removed => Ok(()),
        }
    }

    /// Its ID as an instance.
    pub(super) fn id(&self) -> Result<String, String> {
        let document = self.inspect()?;
        let id = document["Id"].as_str().and_then(|id| id.get(..12));
        id.map(str::to_owned)
            .ok_or_else(|| format!("{} does not exist", self.name))
    }

    /// Its address, if it runs and the daemon responds.
    pub(super) fn address(&self) -> Option<Ipv4Addr> {
        let document = self.inspect().ok()?;
        let network = &document["NetworkSettings"]["Networks"]["bridge"];
        network["IPAddress"].as_str()?.parse().ok()
    }

    fn state(&self) -> Result<State, String> {
        Ok(match self.inspect()?["State"]["Status"].as_str() {
            None => State::Removed,
            Some("running") => State::Running,
            Some("paused") => State::Paused,
            Some(_) => State::Stopped,
        })
    }

    /// Returns `null` if it does not exist.
    fn inspect(&self) -> Result<Value, String> {
        match self.request(&format!("GET /containers/{}/json", self.name), "") {
            Ok(body) => serde_json::from_str(&body).map_err(|error| error.to_string()),
            Err(error) if error.contains("No such container") => Ok(Value::Null),
            Err(error) => Err(error),
        }
    }

    fn post(&self, action: &str) -> Result<String, String> {
        self.request(&format!("POST /containers/{}/{action}", self.name), "")
    }

    /// Does not need the [`DockerDaemon`], which another event may have locked.
    fn request(&self, line: &str, body: &str) -> Result<String, String> {
        let socket = DockerDaemon::socket_on(self.lab, self.lab.host(self.host));
        daemon::request(&socket, line, body)
    }
}
