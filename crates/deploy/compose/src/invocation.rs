//! The arguments of a command for one host, merged with those of the previous run. Does no I/O.

use std::{cell::RefCell, collections::BTreeSet, path::PathBuf, rc::Rc};

use problem::Error;
use sys::text::suggest::similar_names;

use crate::{
    compose_cli::OutputCache,
    console::Console,
    options::{DeployOptions, DeployStage},
    plan::Placement,
    project::Project,
};

#[derive(Debug, Default)]
pub struct Invocation {
    pub services: ServiceSelection,
    /// The services named with `--http`, which get the proxy mode `http`.
    pub http: Vec<String>,
    pub files: Vec<PathBuf>,
    pub project_name: Option<String>,
    pub env_files: Vec<PathBuf>,
    pub options: DeployOptions,
    /// Cached Compose output, shared with the earlier stages.
    pub compose_cache: Rc<RefCell<OutputCache>>,
}

/// The services that are to run on this host.
#[derive(Debug, Default)]
pub enum ServiceSelection {
    /// The same services as in the previous run.
    #[default]
    Previous,
    Named(Vec<String>),
    /// The services that `sidecar up` placed here in this stage.
    Stage(Box<DeployStage>),
}

impl Invocation {
    /// An invocation with no arguments except `--project-name`.
    pub fn for_project(project: &str) -> Self {
        Self {
            project_name: Some(project.to_owned()),
            ..Self::default()
        }
    }

    /// Whether the command names no services, and so reuses the services that the previous deploy
    /// placed on this host.
    pub fn reuses_selection(&self) -> bool {
        matches!(self.services, ServiceSelection::Previous)
    }

    /// Returns the part of a deploy that `sidecar up` asked this host to run, or `None` for a
    /// command typed on this host.
    pub fn stage(&self) -> Option<&DeployStage> {
        match &self.services {
            ServiceSelection::Stage(stage) => Some(stage),
            ServiceSelection::Previous | ServiceSelection::Named(_) => None,
        }
    }

    /// Returns the services that the user wants on this host.
    pub(super) fn selected_services(
        &self,
        project: &Project,
        previous: Option<&Placement>,
        console: Console,
    ) -> Result<BTreeSet<String>, Error> {
        if let Some(stage) = self.stage() {
            // Skip unknown names. The laptop reports them, with their line numbers in
            // `sidecar.yaml`.
            return Ok(stage
                .services
                .iter()
                .filter(|name| project.services.contains_key(*name))
                .cloned()
                .collect());
        }
        if let ServiceSelection::Named(names) = &self.services {
            return names
                .iter()
                .map(|argument| resolve_service_name(project, argument))
                .collect();
        }
        let previous = previous.ok_or_else(|| {
            Error::usage(format!(
                "pass the services to run on this host as arguments; {}",
                describe_services(project)
            ))
        })?;
        let (kept, gone): (BTreeSet<_>, BTreeSet<_>) = previous
            .services
            .iter()
            .cloned()
            .partition(|name| project.services.contains_key(name));
        for name in gone {
            (console.line)(&format!(
                "the service {name} is no longer in the Compose file"
            ));
        }
        Ok(kept)
    }

    /// Returns the Compose profiles to use. A run without services or profiles reuses the previous
    /// ones.
    pub(super) fn effective_profiles(&self, previous: Option<&Placement>) -> BTreeSet<String> {
        let is_repeated = self.reuses_selection() && self.options.profiles.is_empty();
        match previous.filter(|_| is_repeated) {
            Some(previous) => previous.profiles.clone().unwrap_or_default(),
            None => self.options.profiles.iter().cloned().collect(),
        }
    }

    /// Returns the services that get the proxy mode `http`: those of the previous deploy, plus
    /// those named with `--http`. An empty `--http` value drops those of the previous deploy.
    pub(super) fn http_mode_services(
        &self,
        project: &Project,
        previous: Option<&Placement>,
    ) -> Result<BTreeSet<String>, Error> {
        let unlabelled = |argument: &String| {
            let name = resolve_service_name(project, argument)?;
            match project.services[&name].label("ProxyMode") {
                None | Some("http") => Ok(name),
                Some(mode) => Err(Error::usage(format!(
                    "--http {name} conflicts with the service's label ProxyMode={mode}; change or \
                     remove the label"
                ))),
            }
        };
        let kept = previous.filter(|_| !self.resets_http_mode());
        let mut services = kept
            .map(|previous| previous.http.clone())
            .unwrap_or_default();
        for argument in self.http.iter().filter(|argument| !argument.is_empty()) {
            services.insert(unlabelled(argument)?);
        }
        Ok(services)
    }

    pub(super) fn resets_http_mode(&self) -> bool {
        self.http.iter().any(String::is_empty)
    }
}

/// Resolves an argument to a service name. The `project/` prefix is optional.
fn resolve_service_name(project: &Project, argument: &str) -> Result<String, Error> {
    let name = argument
        .strip_prefix(&format!("{}/", project.name))
        .unwrap_or(argument);
    if project.services.contains_key(name) {
        return Ok(name.to_owned());
    }
    let names = Vec::from_iter(project.service_names());
    Err(Error::usage(match similar_names(name, &names).first() {
        Some(meant) => format!("unknown service {argument:?}; did you mean {meant}?"),
        None => format!(
            "unknown service {argument:?}; {}",
            describe_services(project)
        ),
    }))
}

fn describe_services(project: &Project) -> String {
    let names = Vec::from_iter(project.service_names());
    format!("project {} has {}", project.name, names.join(", "))
}
