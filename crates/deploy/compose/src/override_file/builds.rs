//! Lets a local service be built when it needs the `build` section of a service on another host,
//! which that service's stand-in lacks. Does no I/O.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::{
    override_file::override_entry::OverrideEntry,
    plan::Plan,
    project::sections::{Build, WithRawJson},
};

/// The `build` key that lists additional contexts.
const ADDITIONAL_CONTEXTS_KEY: &str = "additional_contexts";

/// Returns the settings to add to the `build` section of a service that runs on this host, or null
/// if there are none.
pub(crate) fn build_overrides(plan: &Plan<'_>, name: &str) -> Value {
    match (remote_build(plan, name), &plan.project.services[name].build) {
        (Some(build), _) => redirect_remote_contexts(plan, build, build.whole.clone()),
        (None, Some(build)) => redirect_remote_contexts(plan, build, Value::Null),
        (None, None) => Value::Null,
    }
}

/// Returns build-only services. Each builds the image of a remote service for a `service:NAME`
/// context.
pub(crate) fn builder_entries(plan: &Plan<'_>) -> BTreeMap<String, OverrideEntry> {
    let (services, mut builders) = (&plan.project.services, BTreeMap::new());
    let here = plan.local.union(&plan.tools);
    let mut open: Vec<_> = here
        .filter_map(|name| remote_build(plan, name).or_else(|| services[*name].build.as_ref()))
        .collect();
    while let Some(build) = open.pop() {
        for (_, name) in remote_build_contexts(plan, build) {
            let base = &services[name];
            let build = base.build.as_ref();
            let settings = OverrideEntry {
                build: build
                    .map(|build| redirect_remote_contexts(plan, build, build.whole.clone())),
                image: base.image.clone(),
                platform: base.platform.clone(),
                profiles: base.profiles.clone(),
                ..OverrideEntry::default().scaled_to_zero()
            };
            if builders
                .insert(builder_service_name(plan, name), settings)
                .is_none()
            {
                open.extend(build);
            }
        }
    }
    builders
}

/// Returns the build of a service's image, if only a service on another host defines it.
fn remote_build<'a>(plan: &Plan<'a>, name: &str) -> Option<&'a WithRawJson<Build>> {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let image = service
        .image
        .as_deref()
        .filter(|_| service.build.is_none())?;
    let services = project.services.iter();
    let builders = services.filter(|(name, _)| project.builds_image(name, image));
    if builders
        .clone()
        .any(|(name, _)| plan.local.contains(name.as_str()))
    {
        return None;
    }
    let (_, builder) = builders.min_by_key(|(name, _)| !plan.is_in_running_project(name))?;
    builder.build.as_ref()
}

/// Redirects each additional context of `build` that refers to a remote service to one of the
/// [`builder_entries`], and adds the result to `settings`.
fn redirect_remote_contexts(plan: &Plan<'_>, build: &Build, mut settings: Value) -> Value {
    for (context, name) in remote_build_contexts(plan, build) {
        settings[ADDITIONAL_CONTEXTS_KEY][context] =
            json!(format!("service:{}", builder_service_name(plan, name)));
    }
    settings
}

/// Returns the additional build contexts of the form `service:NAME` whose service does not run on
/// this host, as (context, service).
fn remote_build_contexts<'a>(plan: &Plan<'_>, build: &'a Build) -> Vec<(&'a str, &'a str)> {
    let contexts = build.additional_contexts.iter();
    contexts
        .filter_map(|(context, source)| {
            Some((context.as_str(), source.as_str()?.strip_prefix("service:")?))
        })
        .filter(|(_, name)| plan.project.services.contains_key(*name) && !plan.runs_here(name))
        .collect()
}

fn builder_service_name(plan: &Plan<'_>, name: &str) -> String {
    plan.helper_service_name(name, "build")
}
