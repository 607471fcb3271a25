//! A project, as `docker compose config --format json` prints it. Strings keep Compose's `$$`
//! escape for a dollar sign.

pub mod container;
pub mod contents;
mod host_paths;
pub(crate) mod mount;
mod saved_container;
pub mod sections;
mod sent_files;
pub(crate) mod servers;
pub(crate) mod storage;
pub(crate) mod targets;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
};

use catalog::Protocol;
use discovery::{
    docker::project::{BYPASSES_STAND_IN_LABEL, STAND_IN_PORTS_MAX, STATEFUL_LABEL},
    parse_bool,
};
use docker::RestartPolicy;
use routes::PortKey;
use serde::Deserialize;
use serde_json::{Map, Value};

pub use self::{
    container::LocalContainer,
    mount::{MountRole, ServiceMount},
    saved_container::SavedContainerMetadata,
    storage::{
        DataMountRecord, MountFilesKind, MountScanResults, MountSource, ScannedMountSummary,
    },
};
use self::{
    mount::DataPersistence,
    sections::{
        Build, Condition, Dependency, DeploySection, Healthcheck, Network, NetworkAttachment, Port,
        PreStopHook, Volume, Volumes, WithRawJson,
    },
};

/// The label with a checksum of a service's secrets, configs and mounted files, as uploaded by
/// `sidecar up`.
pub(crate) const MOUNTED_FILES_CHECKSUM_LABEL: &str = "SidecarFiles";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Project {
    pub name: String,
    pub services: BTreeMap<String, ComposeService>,
    pub networks: BTreeMap<String, Network>,
    pub volumes: Volumes,
    pub(crate) secrets: Value,
    pub(crate) configs: Value,
    /// Values that must not be printed: those of the forwarded variables, and of the variables that
    /// supply Compose secrets.
    #[serde(skip)]
    pub confidential_values: Vec<String>,
    /// The variables that Compose has replaced with an empty string, since they are not set.
    #[serde(skip)]
    pub unset_variables: BTreeSet<String>,
    /// Whether the user set the project name, as opposed to it coming from the directory.
    #[serde(skip)]
    pub has_explicit_name: bool,
    /// The JSON from which the project was parsed.
    #[serde(skip)]
    pub document: String,
    /// The results of scanning the services' volumes and bind mounts on this host for data.
    #[serde(skip)]
    pub(crate) scan: MountScanResults,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ComposeService {
    pub image: Option<String>,
    pub build: Option<WithRawJson<Build>>,
    pub platform: Value,
    pub command: Value,
    pub(crate) entrypoint: Value,
    healthcheck: Healthcheck,
    pub container_name: Option<String>,
    pub hostname: Option<String>,
    pub labels: Map<String, Value>,
    /// Labels added by `sidecar up`, which appear only in the override file.
    #[serde(skip)]
    pub added_labels: Map<String, Value>,
    pub environment: Map<String, Value>,
    secrets: Vec<Value>,
    configs: Vec<Value>,
    pub networks: BTreeMap<String, WithRawJson<NetworkAttachment>>,
    pub depends_on: BTreeMap<String, WithRawJson<Dependency>>,
    pub profiles: Vec<String>,
    /// Whether `up` starts the service although it is in a profile.
    #[serde(skip)]
    pub is_switched_on: bool,
    pub links: Vec<String>,
    pub external_links: Vec<String>,
    pub network_mode: String,
    restart: String,
    pub(crate) scale: Option<i64>,
    pub(crate) deploy: DeploySection,
    pub(crate) stop_grace_period: Option<String>,
    pub(crate) pre_stop: Vec<PreStopHook>,
    pub(crate) pull_policy: String,
    pub(crate) mac_address: Option<String>,
    pid: String,
    ipc: String,
    pub(crate) volumes_from: Vec<String>,
    pub volumes: Vec<ServiceMount>,
    pub(crate) expose: Vec<String>,
    pub(crate) ports: Vec<WithRawJson<Port>>,
}

impl Project {
    /// Parses the output of `docker compose config`, and classifies each mount by inspecting its
    /// source on this host.
    pub fn parse(document: &str) -> Result<Self, String> {
        // Omit the parser's message, which may quote a secret.
        let mut project: Self = sys::json::decode(document).map_err(|error| {
            format!(
                "unexpected output of `docker compose config` in line {}",
                error.line()
            )
        })?;
        for mount in project
            .services
            .values_mut()
            .flat_map(|service| &mut service.volumes)
        {
            mount.resolve_source_and_role(&project.volumes);
        }
        project.document = document.to_owned();
        Ok(project)
    }

    /// Marks the bind mounts that hold source code. `directory` is the project directory.
    pub(crate) fn mark_source_code_mounts(&mut self, directory: &Path) {
        let directory = Path::new(".").join(directory).canonicalize().ok();
        for service in self.services.values_mut() {
            let context = service.build_context().map(str::to_owned);
            for mount in service.volumes.iter_mut().filter(|mount| mount.is_bind()) {
                let path = Path::new(&mount.source).canonicalize().ok();
                mount.is_source = context.as_ref() == Some(&mount.source)
                    || (path.is_some() && path == directory);
            }
        }
    }

    /// Returns the cluster-wide name of a service, even one that was removed from the project.
    pub fn cluster_wide_service_name(&self, name: &str) -> String {
        format!(
            "{}/{name}",
            self.services
                .get(name)
                .and_then(ComposeService::project_name_override)
                .unwrap_or(&self.name)
        )
    }

    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// Whether a service is a job: another service waits for it to complete.
    pub fn is_job(&self, name: &str) -> bool {
        let mut dependencies = self
            .services
            .values()
            .filter_map(|other| other.depends_on.get(name));
        dependencies.any(|dependency| dependency.condition == Condition::Completed)
    }

    /// The services that `caller` can reach by name, regardless of which hosts run them.
    pub fn callees<'a>(&'a self, caller: &'a str) -> impl Iterator<Item = &'a str> {
        let networks = &self.services[caller].networks;
        let callees = self.services.iter().filter(move |(name, service)| {
            let is_near = service
                .networks
                .keys()
                .any(|network| networks.contains_key(network));
            *name != caller && is_near && !service.is_hidden_from_discovery() && !self.is_job(name)
        });
        callees.map(|(name, _)| name.as_str())
    }

    /// All names that Docker's DNS has for a service.
    pub fn host_names<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        self.dns_names_in_networks(name, |_| true)
    }

    /// Whether the caller's variables or command mention one of the callee's hostnames.
    pub fn mentions_hostname_of(&self, caller: &str, callee: &str) -> bool {
        let mut hosts = self.host_names(callee).into_iter();
        hosts.any(|host| self.services[caller].mentions_host(host))
    }

    /// Returns a service's DNS names, including its aliases in the networks that `is_selected`
    /// accepts.
    pub(crate) fn dns_names_in_networks<'a>(
        &'a self,
        name: &'a str,
        is_selected: impl Fn(&str) -> bool,
    ) -> BTreeSet<&'a str> {
        let service = &self.services[name];
        let networks = service
            .networks
            .iter()
            .filter(|(network, _)| is_selected(network));
        let mut names =
            BTreeSet::from_iter(networks.flat_map(|(_, attachment)| attachment.aliases()));
        names.insert(name);
        names.extend(service.container_name.as_deref());
        names.extend(service.hostname.as_deref());
        names
    }

    /// Returns the other services that have the same `container_name` as the service `name`.
    /// Compose projects do this for services in profiles that are never enabled together.
    pub(crate) fn container_name_conflicts<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        let own = &self.services[name].container_name;
        let others = self.services.iter().filter(move |(other, service)| {
            *other != name && own.is_some() && service.container_name == *own
        });
        others.map(|(other, _)| other.as_str())
    }

    /// A service's ports according to the Compose file, whether declared or implied.
    pub fn declared_and_implied_ports(&self, name: &str) -> BTreeSet<PortKey> {
        let mut ports = self.services[name].declared_ports();
        ports.extend(self.undeclared_referenced_ports(name));
        ports.into_iter().take(STAND_IN_PORTS_MAX).collect()
    }

    /// Ports that a service does not declare, but that appear in reverse proxy settings or in an
    /// address that another service uses.
    pub fn undeclared_referenced_ports(&self, name: &str) -> BTreeSet<PortKey> {
        let service = &self.services[name];
        let mut numbers = Vec::new();
        for (key, value) in service.labels.iter().chain(&service.environment) {
            let (key, value) = (key.to_ascii_lowercase(), value.as_str().unwrap_or_default());
            if key == "virtual_port"
                || (key.ends_with(".loadbalancer.server.port") && !key.contains(".udp."))
            {
                numbers.extend(value.parse::<u16>());
            }
            numbers.extend(ports_after_prefix("upstreams ", value));
        }
        for host in self.host_names(name) {
            let others = self.services.iter().filter(|(other, _)| *other != name);
            numbers.extend(others.flat_map(|(_, other)| other.ports_used_with_hostname(host)));
        }
        let declared = service.declared_ports();
        numbers.retain(|number| *number != 0 && declared.iter().all(|(_, other)| other != number));
        numbers
            .into_iter()
            .map(|number| (Protocol::Tcp, number))
            .collect()
    }

    /// Whether a service looks like a background worker and has no health check of its own. The
    /// agent's default check, which probes the ports that the image exposes, would fail for such a
    /// service.
    pub fn is_worker_without_healthcheck(&self, name: &str) -> bool {
        self.looks_like_worker_of_shared_image(name) && !self.services[name].has_health_check()
    }

    /// Whether a service looks like a background worker: it shares its image with another service
    /// but overrides the command, and nothing calls it.
    fn looks_like_worker_of_shared_image(&self, name: &str) -> bool {
        self.shares_image_with_other_service(name)
            && !self.services[name].command.is_null()
            && !self.has_ports_or_dependents(name)
    }

    /// Whether a service may be a worker that merely inherited `EXPOSE` from a server's image: it
    /// shares an image or overrides the entry point, declares no port, and no other service refers
    /// to it.
    pub(crate) fn may_be_background_worker(&self, name: &str) -> bool {
        let Some(service) = self.services.get(name) else {
            return false;
        };
        let mut others = self.services.keys().filter(|other| *other != name);
        (self.shares_image_with_other_service(name) || !service.entrypoint.is_null())
            && !self.has_ports_or_dependents(name)
            && !others.any(|other| self.mentions_hostname_of(other, name))
    }

    /// Whether another service has the same image or build. Jobs do not count.
    fn shares_image_with_other_service(&self, name: &str) -> bool {
        let service = &self.services[name];
        let mut others = self
            .services
            .iter()
            .filter(|(other, _)| *other != name && !self.is_job(other));
        others.any(|(_, other)| {
            let builds = service.build.as_ref().zip(other.build.as_ref());
            (service.image.is_some() && service.image == other.image)
                || builds.is_some_and(|(own, theirs)| own.whole == theirs.whole)
        })
    }

    /// Whether a service has a port in the Compose file, or another service depends on it.
    pub fn has_ports_or_dependents(&self, name: &str) -> bool {
        let mut others = self.services.values();
        others.any(|other| other.depends_on.contains_key(name))
            || !self.declared_and_implied_ports(name).is_empty()
    }

    /// Whether a service joins the namespaces or volumes of another.
    pub fn joins_namespaces_of(&self, user: &str, owner: &str) -> bool {
        self.namespace_sharing_keys(user, owner).next().is_some()
    }

    /// Returns the Compose keys, such as `network_mode`, through which the service `user` joins the
    /// namespaces or volumes of the service `owner`.
    fn namespace_sharing_keys<'a>(
        &'a self,
        user: &str,
        owner: &'a str,
    ) -> impl Iterator<Item = &'static str> + use<'a> {
        let container_name = self
            .services
            .get(owner)
            .and_then(|owner| owner.container_name.as_deref());
        let joined = self.services[user].namespace_and_volume_providers();
        joined.filter_map(move |(key, joined)| {
            (joined == owner || Some(joined) == container_name).then_some(key)
        })
    }

    /// A service's image name, including the default that Compose derives.
    pub(crate) fn image_name(&self, name: &str) -> String {
        self.services[name]
            .image
            .clone()
            .unwrap_or_else(|| format!("{}-{name}", self.name))
    }

    /// Whether the `build` of a service makes this image.
    pub(crate) fn builds_image(&self, builder: &str, image: &str) -> bool {
        self.services[builder].build.is_some()
            && self.image_name(builder).trim_end_matches(":latest")
                == image.trim_end_matches(":latest")
    }

    /// Whether two services have the same image or Dockerfile. Tags and build arguments may differ,
    /// as those of a canary do.
    pub(crate) fn have_same_image_or_dockerfile(&self, one: &str, other: &str) -> bool {
        let image = |name: &str| image_repository(&self.image_name(name)).to_owned();
        let dockerfile = |name: &str| {
            let build = self.services[name].build.as_ref()?;
            Some((&build.context, &build.dockerfile))
        };
        image(one) == image(other)
            || (dockerfile(one).is_some() && dockerfile(one) == dockerfile(other))
    }

    /// Names the mounts and namespaces that two services share, and that cannot span hosts.
    pub fn shared_mounts_and_namespaces(&self, name: &str, other_name: &str) -> Vec<String> {
        let (service, other) = (&self.services[name], &self.services[other_name]);
        let mut things = Vec::new();
        for (user, owner) in [(name, other_name), (other_name, name)] {
            things.extend(
                self.namespace_sharing_keys(user, owner)
                    .map(|key| format!("`{key}`")),
            );
        }
        let may_differ = service.stores_data_label_value() == Some(false)
            && other.stores_data_label_value() == Some(false);
        for mount in service.volumes.iter().filter(|_| !may_differ) {
            if other
                .volumes
                .iter()
                .any(|theirs| self.mounts_share_host_local_files(mount, theirs))
            {
                things.push(mount.display_name());
            }
        }
        things
    }

    pub fn mount_contents(&self, mount: &ServiceMount) -> ScannedMountSummary {
        self.scan.contents_of(mount.real_source.as_ref())
    }

    /// The secrets and configs of a service, as the project declares them.
    pub fn secrets_and_configs<'a>(
        &'a self,
        service: &'a ComposeService,
    ) -> impl Iterator<Item = &'a Value> {
        let kinds = [
            (&service.secrets, &self.secrets),
            (&service.configs, &self.configs),
        ];
        kinds.into_iter().flat_map(|(grants, declared)| {
            grants
                .iter()
                .filter_map(|grant| declared.get(grant["source"].as_str()?))
        })
    }

    pub fn has_volume_driver(&self, mount: &ServiceMount) -> bool {
        self.volumes
            .get(&mount.source)
            .is_some_and(Volume::has_custom_driver_or_options)
    }

    /// The labels that Compose gives a volume of the project, as `NAME=VALUE`; none for any other
    /// mount source.
    pub fn labels_of_volume(&self, source: &MountSource) -> Vec<String> {
        let mut own = self.volumes.iter().filter(|(_, volume)| !volume.external);
        let found = own.find(|(_, volume)| {
            volume.name.clone().map(MountSource::Volume).as_ref() == Some(source)
        });
        let labels = found.map(|(key, _)| {
            vec![
                format!("com.docker.compose.project={}", self.name),
                format!("com.docker.compose.volume={key}"),
            ]
        });
        labels.unwrap_or_default()
    }

    /// Whether a service may exit successfully on its own, such as one that seeds a bucket.
    pub fn may_run_to_completion(&self, name: &str) -> bool {
        self.services.get(name).is_some_and(|service| {
            !service.always_restarts() && self.declared_and_implied_ports(name).is_empty()
        })
    }

    /// Whether any service mounts this volume or host path.
    pub(crate) fn is_mounted(&self, source: &MountSource) -> bool {
        let mut mounts = self.services.values().flat_map(|service| &service.volumes);
        mounts.any(|mount| mount.real_source.as_ref() == Some(source))
    }

    /// Whether a network is private to this project and this host: a bridge that is not `external`.
    pub fn is_private_network(&self, name: &str) -> bool {
        let network = self.networks.get(name);
        network.is_none_or(|network| !network.external && network.is_bridge())
    }

    pub(crate) fn has_external_network(&self, service: &ComposeService) -> bool {
        let mut networks = service.networks.keys();
        networks.any(|network| !self.is_private_network(network))
    }

    /// The fixed addresses of all services in a network, wherever they run.
    pub(crate) fn static_addresses_in(&self, network: &str) -> BTreeSet<IpAddr> {
        let services = self.services.values();
        let attachments = services.filter_map(|service| service.networks.get(network));
        attachments
            .flat_map(|attachment| attachment.fixed_addresses())
            .collect()
    }

    /// Returns the external networks in which a service has a static IP address. Their subnets are
    /// not in the Compose file, so the caller has to ask Docker for them.
    pub(crate) fn external_networks_with_static_addresses(&self) -> Vec<String> {
        self.networks
            .iter()
            .filter(|(name, network)| {
                network.external && !self.static_addresses_in(name).is_empty()
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether two mounts share files on one host, but would see different files on separate hosts.
    pub fn mounts_share_host_local_files(&self, one: &ServiceMount, other: &ServiceMount) -> bool {
        if one.kind != other.kind
            || one.source.is_empty()
            || !(one.may_store_service_files() || other.may_store_service_files())
        {
            return false;
        }
        let is_remote = self
            .volumes
            .get(&one.source)
            .is_some_and(Volume::is_on_network_storage);
        // A mount of source code may contain another service's data directory. That does not count
        // as sharing, because the service that mounts the code does not use that data.
        let contains =
            |outer: &ServiceMount, inner: &ServiceMount| !outer.is_source && outer.contains(inner);
        !is_remote && (one.source == other.source || contains(one, other) || contains(other, one))
    }
}

impl ComposeService {
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.get(name)?.as_str()
    }

    /// The value of the label `SidecarProject`, which overrides the project name.
    pub fn project_name_override(&self) -> Option<&str> {
        self.label("SidecarProject").filter(|name| !name.is_empty())
    }

    pub fn is_hidden_from_discovery(&self) -> bool {
        self.label("SidecarDiscover").and_then(parse_bool) == Some(false)
    }

    pub fn build_context(&self) -> Option<&str> {
        self.build.as_ref()?.context.as_deref()
    }

    /// Whether plain Compose would start the service: it has no profile, or an active one.
    pub fn is_enabled_by_profiles(&self) -> bool {
        self.profiles.is_empty() || self.is_switched_on
    }

    pub(crate) fn has_sidecar_direct_label(&self) -> bool {
        self.label(BYPASSES_STAND_IN_LABEL).and_then(parse_bool) == Some(true)
    }

    pub(crate) fn has_health_check(&self) -> bool {
        self.healthcheck.test.is_some() || self.label("HealthCheck").is_some()
    }

    /// Whether Docker restarts the service even after a successful exit. Such a service cannot be a
    /// one-off command.
    pub(crate) fn always_restarts(&self) -> bool {
        ["always", "unless-stopped"].contains(&&*self.restart)
    }

    pub(crate) fn restart_policy(&self) -> RestartPolicy {
        match &self.deploy.restart_policy {
            Some(policy) => policy.into(),
            None => RestartPolicy::parse(&self.restart),
        }
    }

    /// The number of containers that Compose runs for the service.
    pub fn replicas(&self) -> usize {
        let mut numbers = self.scale.into_iter().chain(self.deploy.replicas);
        numbers
            .find_map(|number| number.try_into().ok())
            .unwrap_or(1)
    }

    /// Whether the service is scaled to zero, for example because it only builds a base image.
    pub(crate) fn has_no_replicas(&self) -> bool {
        self.replicas() == 0
    }

    /// The value of the label `SidecarData`, by which the user says whether the service stores
    /// data.
    pub fn stores_data_label_value(&self) -> Option<bool> {
        self.label(STATEFUL_LABEL).and_then(parse_bool)
    }

    /// Classifies the service's data. The caller supplies `has_anonymous_volume`, since only a
    /// container reveals the volumes that its image declares.
    pub(crate) fn data_persistence(&self, has_anonymous_volume: bool) -> DataPersistence {
        match self.stores_data_label_value() {
            Some(true) => DataPersistence::Stateful,
            _ if self.first_data_mount().is_none() && !has_anonymous_volume => {
                DataPersistence::Stateless
            }
            Some(false) => DataPersistence::Disposable,
            None => DataPersistence::Stateful,
        }
    }

    /// Whether the Compose file alone shows that the service is stateful.
    pub fn is_stateful(&self) -> bool {
        self.data_persistence(false) == DataPersistence::Stateful
    }

    /// The first mount in which the service may store data.
    pub fn first_data_mount(&self) -> Option<&ServiceMount> {
        self.data_mounts().next()
    }

    pub fn data_mounts(&self) -> impl Iterator<Item = &ServiceMount> {
        self.volumes
            .iter()
            .filter(|mount| mount.may_store_service_files())
    }

    /// Whether the service has a data mount at this container path.
    pub(crate) fn has_data_mount_at(&self, path: &str) -> bool {
        self.data_mounts().any(|mount| mount.has_target(path))
    }

    /// Returns the service's data mount that has this source, whatever its path in the container.
    pub(crate) fn data_mount_with_source(&self, source: &MountSource) -> Option<&ServiceMount> {
        self.data_mounts()
            .find(|mount| mount.real_source.as_ref() == Some(source))
    }

    /// Returns this service's first data mount that lies inside a directory which `other` mounts as
    /// source code.
    pub fn data_mount_inside_code_mount_of(&self, other: &Self) -> Option<&ServiceMount> {
        self.volumes.iter().find(|inner| {
            let mut outer = other.volumes.iter();
            !inner.is_source && outer.any(|outer| outer.is_source && outer.contains(inner))
        })
    }

    /// The `VIRTUAL_*` variables, which configure nginx-proxy.
    pub fn nginx_proxy_variables(&self) -> Map<String, Value> {
        let mut variables = self.environment.clone();
        variables.retain(|name, _| name.starts_with("VIRTUAL_"));
        variables
    }

    /// Whether the service has labels or variables for Traefik, Caddy or nginx-proxy.
    pub fn has_proxy_settings(&self) -> bool {
        let mut labels = self.labels.keys();
        labels.any(|label| label.starts_with("traefik.") || label.starts_with("caddy"))
            || !self.nginx_proxy_variables().is_empty()
    }

    /// The required services in `depends_on`.
    pub fn required_dependencies(&self) -> impl Iterator<Item = &str> {
        let required = self
            .depends_on
            .iter()
            .filter(|(_, dependency)| dependency.is_required());
        required.map(|(name, _)| name.as_str())
    }

    /// Returns the services whose namespaces or volumes this service joins, each with the Compose
    /// key that does so.
    pub fn namespace_and_volume_providers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let modes = [
            ("network_mode", &self.network_mode),
            ("pid", &self.pid),
            ("ipc", &self.ipc),
        ];
        let modes = modes
            .into_iter()
            .filter_map(|(key, mode)| Some((key, mode.split_once(':')?.1)));
        let volumes = self
            .volumes_from
            .iter()
            .filter_map(|from| from.trim_start_matches("container:").split(':').next());
        modes.chain(volumes.map(|name| ("volumes_from", name)))
    }

    /// Whether the service's variables or command contain this hostname.
    pub fn mentions_host(&self, host: &str) -> bool {
        let mut words = self
            .env_values_and_command_words()
            .flat_map(|text| text.split(|char| !is_hostname_char(char)));
        words.any(|word| word == host)
    }

    /// Whether the service uses `host` as an address: in a URL, or in a variable such as
    /// `SMTP_HOST`. A bare word such as `test` does not count.
    pub(crate) fn uses_hostname_as_address(&self, host: &str) -> bool {
        let is_for_hosts = |name: &str| {
            let name = name.to_ascii_uppercase();
            let mut endings = ["HOST", "HOSTNAME", "SERVER", "ADDR", "ADDRESS"].iter();
            endings.any(|ending| name.ends_with(ending))
        };
        let mut variables = self.environment.iter();
        variables.any(|(name, value)| *value == host && is_for_hosts(name))
            || self
                .env_values_and_command_words()
                .any(|text| host_of_url(text) == Some(host))
    }

    /// Returns the values of the service's variables, and the words of its command.
    fn env_values_and_command_words(&self) -> impl Iterator<Item = &str> {
        let words = self.command.as_array().into_iter().flatten();
        self.environment
            .values()
            .chain(words)
            .filter_map(Value::as_str)
    }

    /// The ports that the service's variables and command use together with this hostname.
    fn ports_used_with_hostname(&self, host: &str) -> Vec<u16> {
        let mut ports = Vec::new();
        for text in self.env_values_and_command_words() {
            ports.extend(ports_after_prefix(&format!("{host}:"), text));
            if format!("{text}/").contains(&format!("http://{host}/")) {
                ports.push(80);
            }
        }
        // Also find ports in pairs of variables such as `DB_HOST` and `DB_PORT`.
        for (name, _) in self.environment.iter().filter(|(_, value)| *value == host) {
            let port = self
                .environment
                .get(&name.replace("HOSTNAME", "HOST").replace("HOST", "PORT"));
            ports.extend(port.and_then(|port| port.as_str()?.parse::<u16>().ok()));
        }
        ports
    }

    /// The container ports listed under `ports`.
    pub(crate) fn published_ports(&self) -> impl Iterator<Item = PortKey> {
        self.ports.iter().filter_map(|port| port.port_key())
    }

    pub(crate) fn declared_ports(&self) -> BTreeSet<PortKey> {
        let exposed = self
            .expose
            .iter()
            .filter_map(|range| parse_port_range(range));
        exposed.flatten().chain(self.published_ports()).collect()
    }
}

/// An image reference without its tag and digest.
fn image_repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    // A colon before a slash belongs to the registry's port.
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.map_or(name, |(repository, _)| repository)
}

/// Parses `80`, `53/udp` or `8000-8010`.
fn parse_port_range(text: &str) -> Option<Vec<PortKey>> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let protocol = Protocol::parse(protocol)?;
    let numbers = first.parse().ok()?..=last.parse().ok()?;
    Some(
        numbers
            .filter(|number| *number != 0)
            .map(|number| (protocol, number))
            .collect(),
    )
}

/// Returns the numbers that directly follow `prefix` in `text`, such as 5432 in `db:5432`. The
/// number in `db:1234@…` is a password, and is skipped.
fn ports_after_prefix<'a>(prefix: &'a str, text: &'a str) -> impl Iterator<Item = u16> {
    text.match_indices(prefix).filter_map(move |(at, _)| {
        let is_inside_word = text[..at].ends_with(is_hostname_char);
        let mut rest =
            text[at + prefix.len()..].split(['/', ' ', ',', ';', '?', ')', '}', '"', '\'']);
        rest.next()?.parse().ok().filter(|_| !is_inside_word)
    })
}

fn host_of_url(text: &str) -> Option<&str> {
    let authority = text.split_once("://")?.1.split('/').next()?;
    let address = authority.rsplit('@').next()?;
    address.split(|char| !is_hostname_char(char)).next()
}

pub(crate) fn is_hostname_char(char: char) -> bool {
    char.is_alphanumeric() || "-_.".contains(char)
}
