//! The input of the planner: the options of `sidecar up`, and what each host has reported.

use compose::{
    options::{ChangedMount, DeployOptions, DeployStage},
    rules::{FixAdviceWording, ServiceDataPresence, ServiceDeployAction},
};
use deploy_state::ServiceStatus;
use problem::{Error, Problem};
use sys::version::{PREVIOUS_RELEASE, upgrade_advice};

use crate::messages::{
    Container, DataMount, HostDescription, HostReport, ImageVariableHistory, MountAccess,
    MountFilesReport, ProtocolRevision, RemainingHostDeployWork, Service, StageRequest,
    TeardownPlan,
};

/// The command-line arguments of `sidecar up`.
#[derive(Debug, Clone, Default)]
pub struct UpOptions {
    /// The services to deploy; empty for all.
    pub services: Vec<String>,
    pub skip: Vec<String>,
    pub replace_secrets: bool,
    /// The Git commit of the checkout.
    pub commit: Option<String>,
    /// The `sidecar up` command line to use in suggestions. It has only the arguments that select
    /// the project, its hosts, its services and their images.
    pub command: String,
    pub deploy: DeployOptions,
}

impl UpOptions {
    pub fn stage_request(&self, stage: DeployStage) -> StageRequest {
        let stage = DeployStage {
            covers_all_hosts: self.skip.is_empty(),
            has_move_flag: self.deploy.move_data,
            ..stage
        };
        StageRequest::new(self.deploy.clone(), self.commit.clone(), stage)
    }

    pub(crate) fn fix_advice_wording(&self) -> FixAdviceWording {
        FixAdviceWording::for_up_command(&self.services, self.deploy.move_data)
    }

    pub fn deploys_service(&self, service: &str) -> bool {
        self.services.is_empty() || contains_name(&self.services, service)
    }
}

/// A host from `sidecar.yaml`, with its responses so far.
#[derive(Debug, Clone, Default)]
pub struct Host {
    pub destination: String,
    /// The services listed for the host in `sidecar.yaml`.
    pub listed: Vec<String>,
    /// The services that the host has at the end of this run.
    pub placement: Vec<String>,
    /// Whether the host's login shell prints text, such as a banner, to standard output before the
    /// session starts.
    pub has_banner: bool,
    pub description: HostDescription,
    pub report: HostReport,
    pub image_history: ImageVariableHistory,
    /// The files whose content this run has uploaded to the host.
    pub received: Vec<String>,
    pub work: RemainingHostDeployWork,
    /// The status of each service, from the last time that the host compared its containers with
    /// its desired state.
    pub statuses: Vec<ServiceStatus>,
    pub teardown: TeardownPlan,
}

impl Host {
    /// Labels problems with this host's name.
    pub fn tag_problems_with_host(&self, problems: &[Problem]) -> impl Iterator<Item = Problem> {
        problems.iter().map(|problem| Problem {
            part: self.destination.clone(),
            ..problem.clone()
        })
    }

    pub(crate) fn require_supported_version(&self) -> Result<(), Error> {
        if self.description.revision >= ProtocolRevision::PREVIOUS {
            return Ok(());
        }
        let what = format!("sidecar on the host is older than {PREVIOUS_RELEASE}");
        let problem = Problem::failed(&self.destination, what);
        Err(problem.with_remedy(upgrade_advice("it")).into())
    }

    pub fn containers<'a>(&'a self, project: &'a str) -> impl Iterator<Item = &'a Container> {
        self.description
            .containers
            .iter()
            .filter(move |container| container.project == project)
    }

    /// Whether a container of the project's service is running on the host.
    pub(crate) fn is_running(&self, project: &str, service: &str) -> bool {
        self.containers(project)
            .any(|container| container.service == service && container.is_running)
    }

    pub fn service(&self, name: &str) -> Option<&Service> {
        self.report
            .services
            .iter()
            .find(|service| service.name == name)
    }

    pub(crate) fn will_run(&self, name: &str) -> bool {
        self.service(name).is_some_and(|service| service.is_local)
    }

    /// Returns the mounts, secrets and configs of the services that this run deploys on the host.
    pub(crate) fn deployed_mounts(
        &self,
        options: &UpOptions,
    ) -> impl Iterator<Item = &MountFilesReport> {
        let is_deployed = |name: &str| {
            self.service(name).is_some_and(|service| {
                service.is_local && (service.is_job || options.deploys_service(name))
            })
        };
        self.report
            .inputs
            .iter()
            .filter(move |input| is_deployed(&input.mount.service))
    }

    pub fn action_for(&self, name: &str) -> Option<ServiceDeployAction> {
        self.work
            .actions
            .iter()
            .find(|(service, _)| service == name)
            .map(|(_, action)| *action)
    }

    pub(crate) fn service_data_presence(&self, name: &str) -> ServiceDataPresence {
        self.service(name)
            .map_or(ServiceDataPresence::None, |service| service.data)
    }

    /// The volumes and directories of a service.
    pub(super) fn data_mounts(&self, name: &str) -> &[DataMount] {
        self.service(name)
            .map_or(&[], |service| &service.data_mounts)
    }

    /// The mounts that look like configuration, but that their services have changed on this host.
    pub(super) fn changed_mounts(&self) -> impl Iterator<Item = ChangedMount> {
        let inputs = self.report.inputs.iter();
        let changed =
            inputs.filter(|input| input.access == MountAccess::Config && input.is_written);
        changed.map(|input| ChangedMount {
            service: input.mount.service.clone(),
            target: input.mount.target.clone(),
        })
    }

    /// Returns the services that leave this host in this run but remain in the project. Services
    /// that were removed from the Compose file are not included.
    pub fn services_leaving_host(&self) -> impl Iterator<Item = &String> {
        self.description
            .services
            .iter()
            .filter(|name| !self.placement.contains(name) && self.service(name).is_some())
    }
}

/// Returns the services that any host reports, without duplicates. The hosts' lists can differ,
/// because a host's own override file may add a service.
pub(super) fn all_services(hosts: &[Host]) -> Vec<&Service> {
    let mut all = Vec::<&Service>::new();
    for service in hosts.iter().flat_map(|host| &host.report.services) {
        if all.iter().all(|known| known.name != service.name) {
            all.push(service);
        }
    }
    all
}

pub(super) fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|other| other == name)
}
