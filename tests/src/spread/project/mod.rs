//! A random Compose project, its split over two hosts, and its changes. Pure.

mod image;
mod ledger;
mod releases;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

pub(super) use self::{
    image::DATA,
    releases::{Fault, Releases},
};
use self::{image::Recipe, ledger::Ledger};
use crate::faults::Random;

pub(super) const IMAGE: &str = "lab/spread:1";
pub(super) const PROGRAM: &str = "/lab-spread";
pub(super) const TOOL: &str = "tool";
/// The profile that is switched on.
const ACTIVE: &str = "on";
/// All servers use the same few ports, so that a wrong address gives a wrong answer.
const PORTS: [&str; 2] = ["80", "81"];
/// A port that no service calls, like one for metrics.
const SIDE_PORT: &str = "9100";
/// A server publishes this port plus its number.
const PUBLISHED_BASE: usize = 8000;
/// The command of a wrong health check.
const MISSING_PROGRAM: &str = "/missing";
const NETWORKS: [&str; 2] = ["front", "back"];
/// An alias that several services may have.
pub(super) const POOL: &str = "pool";

#[derive(Debug, Clone)]
pub(super) struct Project {
    random: Random,
    name: String,
    services: BTreeMap<String, Value>,
    /// The images other than [`IMAGE`]: imported ones by their tag, and built ones by their Dockerfile.
    images: BTreeMap<String, Recipe>,
    /// The servers that `up` starts, each with whether the two hosts run it.
    places: BTreeMap<String, [bool; 2]>,
    /// All host names that the project has ever had.
    host_names: BTreeSet<String>,
    servers_made: usize,
    releases_made: usize,
    networks_used: usize,
    has_fixed_addresses: bool,
    /// Whether its Compose has all kinds of hooks.
    has_hooks: bool,
    ledgers: BTreeMap<String, Ledger>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Add,
    Remove,
    Edit,
    Move,
}

/// Properties of a server that exclude each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Single,
    NamedVolume,
    /// Its data is in a `VOLUME` of its image.
    InheritedVolume,
    BothHosts,
    Replicas,
    Twin,
    /// It keeps writing to a mount that looks like configuration.
    Ledger,
}

impl Shape {
    const CHOICES: [Self; 12] = [
        Self::Single,
        Self::Single,
        Self::Single,
        Self::NamedVolume,
        Self::NamedVolume,
        Self::InheritedVolume,
        Self::BothHosts,
        Self::Replicas,
        Self::Twin,
        Self::Ledger,
        Self::Ledger,
        Self::Ledger,
    ];
}

impl Project {
    pub(super) fn new(seed: u64, has_hooks: bool) -> Self {
        let mut random = Random(seed);
        let mut project = Self {
            name: format!("seed{seed}"),
            services: BTreeMap::new(),
            images: BTreeMap::new(),
            places: BTreeMap::new(),
            host_names: BTreeSet::new(),
            servers_made: 0,
            releases_made: 0,
            networks_used: 1 + random.below(2),
            has_fixed_addresses: random.below(4) == 0,
            has_hooks,
            ledgers: BTreeMap::new(),
            random,
        };
        for _ in 0..3 {
            project.add_server();
        }
        if project.one_in(2) {
            project.add_tool();
        }
        project
    }

    /// A change of the file and a move, in any order.
    pub(super) fn changes(&mut self) -> [Change; 2] {
        let mut changes = [
            self.pick(&[Change::Add, Change::Add, Change::Remove, Change::Edit]),
            Change::Move,
        ];
        if self.one_in(3) {
            changes.reverse();
        }
        changes
    }

    pub(super) fn apply(&mut self, change: Change) {
        let name = self.any_server();
        match change {
            Change::Add => self.add_server(),
            Change::Remove => self.remove(&name),
            Change::Edit => {
                self.services.entry(name).or_default()["labels"]["release"] = json!("2");
            }
            Change::Move => {
                for (name, places) in self.places.clone() {
                    if !self.has_data(&name) && !self.one_in(3) {
                        self.places.insert(name, [!places[0], places[0]]);
                    }
                }
            }
        }
    }

    /// Names and texts of the files in its directory.
    pub(super) fn files(&self) -> Vec<(String, String)> {
        let mut file = json!({ "name": self.name, "services": self.services, "networks": { "front": {}, "back": { "internal": true } } });
        if self.has_fixed_addresses {
            file["networks"]["front"]["ipam"]["config"] = json!([{ "subnet": "172.29.0.0/24" }]);
        }
        let mut files = vec![(".env".to_owned(), format!("COMPOSE_PROFILES={ACTIVE}\n"))];
        for name in self.services.keys() {
            file["volumes"][name] = json!({});
        }
        for (name, recipe) in self.images.iter().filter(|(_, recipe)| recipe.is_built) {
            let lines = recipe.instructions().join("\n");
            files.push((name.clone(), format!("FROM {IMAGE}\n{lines}\n")));
        }
        files.push(("compose.yaml".to_owned(), file.to_string()));
        files
    }

    /// Tag and instructions of a server's image, unless Compose builds it.
    pub(super) fn imported_image(&self, server: &str) -> Option<(&str, Vec<String>)> {
        let recipe = self.recipe(server);
        (!recipe.is_built).then(|| (self.image_of(server), recipe.instructions()))
    }

    /// The servers of one of the two hosts, or of both.
    pub(super) fn servers(&self, host: Option<usize>) -> impl Iterator<Item = &str> {
        let all = self.places.iter();
        let chosen = all.filter(move |(_, places)| host.is_none_or(|host| places[host]));
        chosen.map(|(name, _)| name.as_str())
    }

    /// The arguments of `sidecar compose` on one of the two hosts.
    pub(super) fn choice(&self, host: usize) -> String {
        match self.servers(Some(host)).collect::<Vec<_>>() {
            names if names.is_empty() => "--none".to_owned(),
            names => names.join(" "),
        }
    }

    /// Each name with each port, as arguments of the program.
    pub(super) fn targets(&self) -> String {
        let names = self.host_names.iter();
        names
            .flat_map(|name| PORTS.map(|port| format!(" {name}:{port}")))
            .collect()
    }

    pub(super) fn has_data(&self, name: &str) -> bool {
        let recipe = self.images.get(self.image_of(name));
        self.has_named_volume(name) || recipe.is_some_and(Recipe::has_data)
    }

    fn has_named_volume(&self, name: &str) -> bool {
        self.services[name]["volumes"].is_array() && !self.ledgers.contains_key(name)
    }

    pub(super) fn published_port(&self, name: &str) -> Option<u16> {
        let (port, _) = self.services.get(name)?["ports"][0]
            .as_str()?
            .split_once(':')?;
        port.parse().ok()
    }

    pub(super) fn has_tool(&self) -> bool {
        self.services.contains_key(TOOL)
    }

    pub(super) fn describe(&self) -> String {
        let lines = self
            .services
            .iter()
            .map(|(name, service)| format!("  {name}: {service}\n"));
        let images = self.images.iter();
        let images =
            images.map(|(name, recipe)| format!("  {name}: {:?}\n", recipe.instructions()));
        format!(
            "{}  split: {} | {}",
            lines.chain(images).collect::<String>(),
            self.choice(0),
            self.choice(1)
        )
    }

    /// The key of a service's image in `images`.
    fn image_of(&self, name: &str) -> &str {
        let service = &self.services[name];
        let image = service
            .get("image")
            .unwrap_or_else(|| &service["build"]["dockerfile"]);
        image.as_str().expect("a service has an image or a build")
    }

    fn recipe(&self, server: &str) -> &Recipe {
        &self.images[self.image_of(server)]
    }

    fn add_server(&mut self) {
        self.servers_made += 1;
        let name = self.host_name(format!("s{}", self.servers_made));
        let ports = self.pick(&[&PORTS[..], &PORTS[..1], &PORTS[..1], &PORTS[1..], &[]]);
        let mut service = self.service(&name);
        service["command"] = json!([&[PROGRAM, "serve", &name], ports].concat());
        service["expose"] = ports.iter().copied().filter(|_| self.one_in(2)).collect();
        self.add_names(&name, &mut service);
        match self.random.below(5) {
            0 | 1 => {
                let test = [&["CMD", PROGRAM, "check"], ports].concat();
                service["healthcheck"] = json!({ "test": test, "interval": "2s", "retries": 30 });
            }
            2 => {
                service["healthcheck"] = json!({ "test": ["CMD", MISSING_PROGRAM], "interval": self.pick(&["2s", "1h"]) });
            }
            _ => {}
        }
        if self.one_in(3) {
            service["environment"]["SIDE_PORT"] = json!(SIDE_PORT);
        }
        if self.one_in(2) {
            service["environment"]["PID_FILE"] = json!("/server.pid");
            service["stop_signal"] = json!("SIGTERM");
        }
        let shape = self.pick(&Shape::CHOICES);
        self.add_image(&name, &mut service, shape);
        // Plain Compose cannot give one port to two replicas.
        if let Some(port) = ports.first().filter(|_| shape != Shape::Replicas) {
            self.publish(port, &mut service);
        }
        let mut places = self.pick(&[[true, false], [false, true]]);
        match shape {
            Shape::NamedVolume => service["volumes"] = json!([format!("{name}:{DATA}")]),
            Shape::BothHosts => places = [true, true],
            Shape::Replicas if !self.has_fixed_addresses => {
                service["deploy"]["replicas"] = json!(2);
            }
            Shape::Twin => self.add_excluded_twin(&name, &mut service),
            Shape::Ledger => self.add_ledger(&name, &mut service),
            Shape::Single | Shape::Replicas | Shape::InheritedVolume => {}
        }
        if matches!(shape, Shape::NamedVolume | Shape::InheritedVolume) && self.one_in(3) {
            service["deploy"]["update_config"]["failure_action"] = json!("rollback");
        }
        if self.has_hooks && shape != Shape::Twin && (shape == Shape::Ledger || self.one_in(2)) {
            for hook in ["pre_start", "post_start", "pre_stop"] {
                service[hook] = json!([{ "command": [PROGRAM, "hook", hook, name] }]);
            }
        }
        if self.one_in(7) {
            self.add_job(&name, &mut service);
        }
        self.places.insert(name.clone(), places);
        self.services.insert(name, service);
    }

    /// Gives a server its own image, or that of an earlier one. The exposed ports need not be those at which it listens.
    fn add_image(&mut self, name: &str, service: &mut Value, shape: Shape) {
        let dockerfile = service["build"]["dockerfile"].as_str().map(str::to_owned);
        let mut images = self.images.iter();
        let shared = images.find(|(_, recipe)| !recipe.is_built && !recipe.has_data());
        if let Some(tag) = shared.map(|(tag, _)| tag.clone())
            && dockerfile.is_none()
            && shape != Shape::InheritedVolume
            && self.one_in(3)
        {
            service["image"] = json!(tag);
            return;
        }
        let tag = format!("lab/{}-{name}:1", self.name);
        if dockerfile.is_none() {
            service["image"] = json!(tag);
        }
        let exposed = self
            .pick(&[&[], &PORTS[..1], &PORTS[..], &[PORTS[0], SIDE_PORT]])
            .to_vec();
        let volume = match shape {
            Shape::InheritedVolume => Some(DATA),
            Shape::NamedVolume => self.pick(&[None, Some(DATA)]),
            _ => self.pick(&[None, None, Some("/var/log")]),
        };
        let recipe = self.images.entry(dockerfile.unwrap_or(tag)).or_default();
        recipe.exposed = exposed;
        recipe.volume = volume;
    }

    fn publish(&mut self, port: &str, service: &mut Value) {
        // The other network is internal.
        if service["networks"].get(NETWORKS[0]).is_none() || self.one_in(3) {
            return;
        }
        service["ports"] = json!([format!("{}:{port}", PUBLISHED_BASE + self.servers_made)]);
        if self.one_in(2) {
            service["labels"]["SidecarIngress"] = json!("true");
        }
    }

    fn add_names(&mut self, name: &str, service: &mut Value) {
        for network in NETWORKS {
            let Some(attachment) = service["networks"].get_mut(network) else {
                continue;
            };
            match self.random.below(4) {
                0 => attachment["aliases"] = json!([self.host_name(format!("{name}.{network}"))]),
                1 => attachment["aliases"] = json!([self.host_name(POOL.to_owned())]),
                _ => {}
            }
            if self.has_fixed_addresses && network == NETWORKS[0] {
                attachment["ipv4_address"] = json!(format!("172.29.0.{}", 1 + self.servers_made));
            }
        }
        if self.one_in(5) {
            service["hostname"] = json!(self.host_name(format!("{name}-host")));
        }
    }

    /// Puts a server into the active profile, and another with the same `container_name` into an inactive one.
    fn add_excluded_twin(&mut self, name: &str, service: &mut Value) {
        service["container_name"] = json!(self.host_name(format!("{name}-box")));
        service["profiles"] = json!([ACTIVE]);
        let (twin_name, mut twin) = (self.host_name(format!("{name}-twin")), service.clone());
        twin["profiles"] = json!(["off"]);
        twin["command"][2] = json!(twin_name);
        self.services.insert(twin_name, twin);
    }

    fn add_job(&mut self, waiting_name: &str, waiting: &mut Value) {
        let name = format!("{waiting_name}-job");
        let mut job = self.service(&name);
        if self.has_fixed_addresses {
            // It could take a fixed address, on one host too.
            job["networks"] = json!({ "back": {} });
        }
        waiting["depends_on"][&name] = json!({ "condition": "service_completed_successfully" });
        self.services.insert(name, job);
    }

    fn add_tool(&mut self) {
        let (mut tool, server) = (self.service(TOOL), self.any_server());
        tool["profiles"] = json!(["tools"]);
        let volume = if self.has_named_volume(&server) {
            &server
        } else {
            TOOL
        };
        if !self.one_in(3) {
            tool["volumes"] = json!([format!("{volume}:{DATA}")]);
        }
        self.services.insert(TOOL.to_owned(), tool);
    }

    /// A service that ends at once. It may depend on an earlier server.
    fn service(&mut self, name: &str) -> Value {
        // No name server listens at that address, so unknown names fail at once.
        let mut service = json!({ "command": [PROGRAM, "ask", name], "stop_signal": "SIGKILL", "dns": "127.0.0.1", "env_file": ".env" });
        if self.one_in(if name == TOOL { 2 } else { 5 }) {
            let dockerfile = format!("{name}.build");
            service["build"] = json!({ "context": ".", "dockerfile": dockerfile });
            let recipe = self.images.entry(dockerfile).or_default();
            recipe.is_built = true;
            recipe.variables.insert("BUILD", name.to_owned());
        } else {
            service["image"] = json!(IMAGE);
        }
        for _ in 0..2 {
            service["networks"][self.pick(&NETWORKS[..self.networks_used])] = json!({});
        }
        if self.places.is_empty() {
            return service;
        }
        let other = self.any_server();
        let has_check = self.services[&other]["healthcheck"]["test"][1] == PROGRAM;
        match self.random.below(5) {
            0 | 1 if has_check => {
                service["depends_on"][other] = json!({ "condition": "service_healthy" });
            }
            0 => service["depends_on"][other] = json!({ "condition": "service_started" }),
            2 => {
                service["links"] =
                    json!([format!("{other}:{}", self.host_name("linked".to_owned()))]);
            }
            3 => service["environment"]["OTHER"] = json!(format!("{other}:{}", self.pick(&PORTS))),
            _ => {}
        }
        service
    }

    /// Removes a server with its job and its twin, and the settings of others that need it.
    fn remove(&mut self, name: &str) {
        self.places.remove(name);
        self.services.retain(|other, _| !other.starts_with(name));
        for service in self.services.values_mut().filter_map(Value::as_object_mut) {
            if let Some(Value::Object(dependencies)) = service.get_mut("depends_on") {
                dependencies.remove(name);
            }
            service.retain(|key, value| {
                !["links", "volumes"].contains(&key.as_str()) || !value.to_string().contains(name)
            });
        }
    }

    fn host_name(&mut self, name: String) -> String {
        self.host_names.insert(name.clone());
        name
    }

    fn any_server(&mut self) -> String {
        let names = Vec::from_iter(self.places.keys().cloned());
        self.pick(&names)
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.random.below(items.len())].clone()
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.random.below(count) == 0
    }
}
