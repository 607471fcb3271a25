//! The output of `sidecar compose`. No I/O.

use std::collections::BTreeSet;

use api::schema::InstanceStatus;
use compose::{compose_cli::ComposeFileSelection, plan::Plan, preparation::ProjectSource};
use sys::text::format_list;

use crate::terminal::table::Table;

/// Shows where each service runs.
pub(in crate::commands) fn placement_table(plan: &Plan<'_>) -> Table {
    let mut table = Table::new(["SERVICE", "HERE", "OTHER HOSTS"]);
    for name in plan.project.services.keys() {
        let role = match (
            plan.local.contains(name.as_str()),
            plan.placement.stand_ins.get(name),
        ) {
            (true, _) if !plan.is_in_running_project(name) => "on demand",
            (true, _) if plan.project.is_job(name) => "job",
            (true, _) => "runs",
            (false, Some(stand_in)) if stand_in.is_active => "stand-in",
            (false, _) if plan.tools.contains(name.as_str()) => "on demand",
            (false, _) => "",
        };
        let hosts = plan
            .remote_instances(name)
            .map(|instance| match &instance.status {
                _ if instance.down => format!("{} (dead)", instance.hostname),
                InstanceStatus::Alive => instance.hostname.clone(),
                status => format!("{} ({})", instance.hostname, status.as_str().to_lowercase()),
            });
        let hosts = format_list(BTreeSet::from_iter(hosts));
        table.add_row([&*plan.project.cluster_wide_name(name), role, &hosts]);
    }
    table
}

/// Returns the lines that tell the user how to apply the override file. `is_read` says whether
/// Compose picks up that file by itself.
pub(super) fn usage_instructions(
    plan: &Plan<'_>,
    source: &ProjectSource,
    is_read: bool,
) -> Vec<String> {
    let (target, files) = (&source.target, &source.files);
    let path = target.path.display();
    let mut lines = Vec::new();
    let mut flagged = Vec::new();
    if is_read && !files.has_default_override() {
        if files.selection == ComposeFileSelection::Flags {
            flagged = files.user_files_followed_by(&target.path);
        }
        lines.push(format!("Wrote {path}. Apply it:"));
    } else {
        flagged = files.user_files_followed_by(&target.path);
        let listed = Vec::from_iter(flagged.iter().map(|path| path.display().to_string()));
        lines.extend([
            format!(
                "Wrote {path}, which Compose does NOT read by itself. Without it, all services \
                 start on this host. Put this into .env:"
            ),
            format!("  COMPOSE_FILE={}", listed.join(":")),
            "or name the files in each command:".to_owned(),
        ]);
    }
    let command = source.compose.display_prefix(&flagged);
    let mut earlier = plan
        .previous
        .services
        .iter()
        .chain(plan.previous.stand_ins.keys());
    let has_orphans = earlier.any(|name| !plan.project.services.contains_key(name));
    lines.push(format!(
        "  {command} up -d{}",
        if has_orphans { " --remove-orphans" } else { "" }
    ));
    lines
}

pub(super) fn removal_instructions(source: &ProjectSource) -> Vec<String> {
    let (target, files) = (&source.target, &source.files);
    let mut lines = vec![format!("Removed {}.", target.path.display())];
    if files.is_in_compose_file_variable(target) {
        lines.push("Remove it from COMPOSE_FILE too.".to_owned());
    }
    let command = source
        .compose
        .display_prefix(files.files_needing_file_flag());
    lines.extend([
        "To take the project off this host, and keep its volumes:".to_owned(),
        format!("  {command} down --remove-orphans"),
        "Or, to run ALL services on this host, without the data of other hosts:".to_owned(),
        format!("  {command} up -d --remove-orphans"),
    ]);
    lines
}
