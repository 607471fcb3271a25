//! A project, as `docker compose config --format json` prints it. Strings keep Compose's `$$`
//! escape for a dollar sign.

pub(crate) mod changed_mounts;
pub mod container;
pub mod contents;
pub mod hooks;
mod host_paths;
mod keys;
pub(crate) mod mount;
mod saved_container;
pub mod sections;
mod sent_files;
pub(crate) mod servers;
mod service;
pub(crate) mod storage;
pub(crate) mod targets;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
};

use catalog::Protocol;
use discovery::docker::project::STAND_IN_PORTS_MAX;
use routes::PortKey;
use serde::Deserialize;
use serde_json::Value;

pub(crate) use self::service::is_hostname_char;
pub use self::{
    container::LocalContainer,
    mount::{MountRole, ServiceMount},
    saved_container::SavedContainerMetadata,
    service::ComposeService,
    storage::{
        DataMountRecord, ForeignMount, MountFilesKind, MountScanResults, MountSource,
        ScannedMountSummary,
    },
};
use self::{
    sections::{Condition, Network, Volume, Volumes},
    service::ports_after_prefix,
};

/// The label with a checksum of a service's secrets, configs and mounted files, as uploaded by
/// `sidecar up`.
pub(crate) const FILES_CHECKSUM_LABEL: &str = "SidecarFiles";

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
        for service in project.services.values_mut() {
            for mount in &mut service.volumes {
                mount.resolve_source_and_role(&project.volumes);
            }
            service.mark_own_system_mounts();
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
    pub fn cluster_wide_name(&self, name: &str) -> String {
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
    pub fn is_unchecked_worker(&self, name: &str) -> bool {
        self.looks_like_worker(name) && !self.services[name].has_health_check()
    }

    /// Whether a service looks like a background worker: it shares its image with another service
    /// but overrides the command, and nothing calls it.
    fn looks_like_worker(&self, name: &str) -> bool {
        self.shares_image(name)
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
        (self.shares_image(name) || !service.entrypoint.is_null())
            && !self.has_ports_or_dependents(name)
            && !others.any(|other| self.mentions_hostname_of(other, name))
    }

    /// Whether another service has the same image or build. Jobs do not count.
    fn shares_image(&self, name: &str) -> bool {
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
        let joined = self.services[user].joined_services();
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
    pub(crate) fn have_same_image(&self, one: &str, other: &str) -> bool {
        let image = |name: &str| catalog::image_repository(&self.image_name(name)).to_owned();
        let dockerfile = |name: &str| {
            let build = self.services[name].build.as_ref()?;
            Some((&build.context, &build.dockerfile))
        };
        image(one) == image(other)
            || (dockerfile(one).is_some() && dockerfile(one) == dockerfile(other))
    }

    /// Names the mounts and namespaces that two services share, and that cannot span hosts.
    pub fn shared_host_resources(&self, name: &str, other_name: &str) -> Vec<String> {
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
                .any(|theirs| self.mounts_share_local_files(mount, theirs))
            {
                things.push(mount.display_name());
            }
        }
        things
    }

    pub fn mount_contents(&self, mount: &ServiceMount) -> ScannedMountSummary {
        self.scan.contents_of(mount.real_source.as_ref())
    }

    /// Whether a service has changed this mount, although it looks like configuration.
    pub fn has_changed_mount(&self, name: &str, mount: &ServiceMount) -> bool {
        let mut changed = self.scan.changed_mounts.iter();
        changed.any(|changed| changed.is(name, mount))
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
            .is_some_and(Volume::has_custom_storage)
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
    pub(crate) fn static_external_networks(&self) -> Vec<String> {
        self.networks
            .iter()
            .filter(|(name, network)| {
                network.external && !self.static_addresses_in(name).is_empty()
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether two mounts share files on one host, but would see different files on separate hosts.
    pub fn mounts_share_local_files(&self, one: &ServiceMount, other: &ServiceMount) -> bool {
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
