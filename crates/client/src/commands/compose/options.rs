//! The flags that `sidecar compose` and `sidecar deploy` share, and their meaning beside the last call.

use std::{collections::BTreeSet, path::PathBuf};

use clap::Args;
use compose::{plan::choice::Choice, project::Project, stage::Order};
use host::text::suggest::similar;
use problem::Error;

use crate::{api_client::address::Connection, terminal::output::tell};

/// A project, and this host's part of it.
#[derive(Debug, Default, Args)]
pub(in crate::commands) struct ProjectOptions {
    /// Services to run on this host; default: those of the last call.
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Run only stand-ins, as for a reverse proxy of another project.
    #[arg(long, conflicts_with = "services")]
    none: bool,
    /// Services that speak HTTP, for errors, latency and retries; later calls remember them.
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',')]
    http: Vec<String>,
    /// Go on although data may be split or left behind, as for a restore.
    #[arg(long)]
    pub(super) force: bool,
    /// Replace outdated stand-ins, as after an upgrade; this ends their open connections.
    #[arg(long)]
    pub(in crate::commands) renew_stand_ins: bool,
    /// Compose file, as for docker compose.
    #[arg(short, long, value_name = "FILE")]
    pub(super) file: Vec<PathBuf>,
    /// Name of the project, as for docker compose.
    #[arg(short, long, value_name = "NAME")]
    pub(super) project_name: Option<String>,
    /// File with variables, as for docker compose.
    #[arg(long, value_name = "FILE")]
    pub(super) env_file: Vec<PathBuf>,
    /// Profile that you switch on, as for docker compose.
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    #[command(flatten)]
    pub(super) connection: Connection,
    /// Takes the place of the services if `sidecar up` runs the command.
    #[arg(skip)]
    pub(in crate::commands) order: Option<Order>,
}

impl ProjectOptions {
    /// The options of a call that has only `--project-name`.
    pub(in crate::commands) fn named(project: &str) -> Self {
        Self {
            project_name: Some(project.to_owned()),
            ..Self::default()
        }
    }

    /// Whether the call repeats the last choice.
    pub(in crate::commands) fn is_repetition(&self) -> bool {
        self.services.is_empty() && !self.none && self.order.is_none()
    }

    /// Returns the services that the user wants on this host.
    pub(super) fn chosen(
        &self,
        project: &Project,
        previous: Option<&Choice>,
    ) -> Result<BTreeSet<String>, Error> {
        if let Some(order) = &self.order {
            // The planner reports unknown names, with their lines.
            return Ok(order
                .services
                .iter()
                .filter(|name| project.services.contains_key(*name))
                .cloned()
                .collect());
        }
        if !self.is_repetition() {
            return self
                .services
                .iter()
                .map(|word| known(project, word))
                .collect();
        }
        let previous = previous.ok_or_else(|| {
            Error::usage(format!(
                "name the services to run on this host; {}",
                expected(project)
            ))
        })?;
        let (kept, gone): (BTreeSet<_>, BTreeSet<_>) = previous
            .services
            .iter()
            .cloned()
            .partition(|name| project.services.contains_key(name));
        for name in gone {
            tell(&format!("the project no longer has the service {name}"));
        }
        Ok(kept)
    }

    /// Returns the profiles that the user passes to Compose. A call without services repeats those of the last one.
    pub(super) fn profiles(&self, previous: Option<&Choice>) -> BTreeSet<String> {
        let is_repeated = self.is_repetition() && self.profile.is_empty();
        match previous.filter(|_| is_repeated) {
            Some(previous) => previous.profiles.clone().unwrap_or_default(),
            None => self.profile.iter().cloned().collect(),
        }
    }

    /// Returns the services with the mode `http`. The flag adds to those of the last call, and an empty value clears these.
    pub(super) fn http(
        &self,
        project: &Project,
        previous: Option<&Choice>,
    ) -> Result<BTreeSet<String>, Error> {
        let unlabelled = |word: &String| {
            let name = known(project, word)?;
            match project.services[&name].label("ProxyMode") {
                None | Some("http") => Ok(name),
                Some(mode) => Err(Error::usage(format!(
                    "--http {name}: its label ProxyMode={mode} decides; change or remove that"
                ))),
            }
        };
        let kept = previous.filter(|_| !self.clears_http());
        let mut services = kept
            .map(|previous| previous.http.clone())
            .unwrap_or_default();
        for word in self.http.iter().filter(|word| !word.is_empty()) {
            services.insert(unlabelled(word)?);
        }
        Ok(services)
    }

    pub(super) fn clears_http(&self) -> bool {
        self.http.iter().any(String::is_empty)
    }
}

/// Returns the service that a word names, with or without its project.
fn known(project: &Project, word: &str) -> Result<String, Error> {
    let name = word
        .strip_prefix(&format!("{}/", project.name))
        .unwrap_or(word);
    if project.services.contains_key(name) {
        return Ok(name.to_owned());
    }
    let names = Vec::from_iter(project.services.keys().map(String::as_str));
    Err(Error::usage(match similar(name, &names).first() {
        Some(meant) => format!("unknown service {word:?}; did you mean {meant}?"),
        None => format!("unknown service {word:?}; {}", expected(project)),
    }))
}

fn expected(project: &Project) -> String {
    let names = Vec::from_iter(project.services.keys().map(String::as_str));
    format!("project {} has {}", project.name, names.join(", "))
}
