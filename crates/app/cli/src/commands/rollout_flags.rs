//! The flags that `sidecar deploy` and `sidecar up` share.

use std::{num::NonZeroUsize, time::Duration};

use clap::Args;
use compose::options::DeployOptions;
use sys::text::values::parse_duration;

use super::drain::parse_duration_up_to;

/// Longest duration that the flags `--timeout` and `--watch` accept.
const DURATION_FLAG_MAX: Duration = Duration::from_secs(24 * 3600);

/// Options of a deploy.
#[derive(Debug, Args)]
pub(super) struct DeployRolloutFlags {
    /// Print the steps, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Recreate these services, or rerun these jobs, even if they are unchanged.
    #[arg(long, value_name = "SERVICE,…", value_delimiter = ',')]
    pub(super) recreate: Vec<String>,
    /// Pull images even if the host already has them.
    #[arg(long)]
    pub(super) pull: bool,
    /// Do not build images; pull them instead.
    #[arg(long)]
    pub(super) no_build: bool,
    /// Skip one-off jobs, to roll back to a version whose migration rejects the newer schema.
    #[arg(long)]
    pub(super) no_jobs: bool,
    /// Number of independent services to replace at a time; default: as many as fit in free memory.
    #[arg(long, value_name = "NUMBER")]
    pub(super) parallel: Option<NonZeroUsize>,
    /// Remove services that are no longer in the Compose file, or that no host would run.
    #[arg(long)]
    pub(super) remove_orphans: bool,
    /// Time for a new container to become healthy; default: 60s, or as long as its health check
    /// needs. Without it, a moved service that keeps crashing is rolled back after 15s.
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| parse_duration_up_to(DURATION_FLAG_MAX, text))]
    pub(super) timeout: Option<Duration>,
    /// Time that a new container must stay healthy; default: 5s, or its update_config.monitor.
    #[arg(long, value_name = "DURATION", value_parser = parse_watch_duration)]
    pub(super) watch: Option<Duration>,
}

fn parse_watch_duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Some(Duration::ZERO) => Ok(Duration::ZERO),
        _ => parse_duration_up_to(DURATION_FLAG_MAX, text),
    }
}

impl DeployRolloutFlags {
    pub(super) fn to_deploy_options(&self) -> DeployOptions {
        DeployOptions {
            dry_run: self.dry_run,
            recreate: self.recreate.clone(),
            pull: self.pull,
            no_build: self.no_build,
            no_jobs: self.no_jobs,
            parallel: self.parallel,
            remove_orphans: self.remove_orphans,
            timeout: self.timeout,
            watch: self.watch,
            ..DeployOptions::default()
        }
    }
}
