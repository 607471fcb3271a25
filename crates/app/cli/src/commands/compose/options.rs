//! The flags that `sidecar compose` and `sidecar deploy` share.

use std::path::PathBuf;

use clap::Args;
use compose::{
    invocation::{Invocation, ServiceSelection},
    options::DeployOptions,
};

use crate::api_client::address::ConnectionFlags;

/// A project, and this host's part of it.
#[derive(Debug, Args)]
pub(in crate::commands) struct ProjectPlacementOptions {
    /// Services to run on this host; default: the same as last time.
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Run no services, only stand-ins that forward to other hosts, such as for a reverse proxy.
    #[arg(long, conflicts_with = "services")]
    none: bool,
    /// Proxy these services as HTTP, for retries and request metrics; remembered for later runs.
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',')]
    http: Vec<String>,
    /// Continue even if data may be split or left behind, such as to restore a backup.
    #[arg(long)]
    force: bool,
    /// Replace outdated stand-in containers after an upgrade; this closes their open connections.
    #[arg(long)]
    renew_stand_ins: bool,
    /// Compose file, as for docker compose.
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Project name, as for docker compose.
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Environment file, as for docker compose.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Profile to enable, as for docker compose.
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    #[command(flatten)]
    pub(in crate::commands) connection: ConnectionFlags,
}

impl ProjectPlacementOptions {
    /// Combines these flags with a command's other `options` into an `Invocation`.
    pub(in crate::commands) fn to_deploy_invocation(&self, options: DeployOptions) -> Invocation {
        Invocation {
            services: match self.services.is_empty() && !self.none {
                true => ServiceSelection::Previous,
                false => ServiceSelection::Named(self.services.clone()),
            },
            http: self.http.clone(),
            files: self.file.clone(),
            project_name: self.project_name.clone(),
            env_files: self.env_file.clone(),
            options: DeployOptions {
                force: self.force,
                renew_stand_ins: self.renew_stand_ins,
                profiles: self.profile.clone(),
                ..options
            },
            ..Invocation::default()
        }
    }
}
