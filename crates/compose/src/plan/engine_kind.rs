//! The plans that Podman and rootless engines cannot run. Pure.

use problem::{Error, Problem};

use super::links::links;
use crate::{
    plan::Plan,
    rules::{Code, FailedCheck},
};

/// Fails if the engine would reject a container for its links. `up` would find that out halfway.
pub(crate) fn check_links(plan: &Plan<'_>) -> Result<(), Error> {
    let mut local = plan.local.iter().filter(|_| plan.cluster.engine.is_podman);
    let Some(name) = local.find(|name| !links(plan, name).is_empty()) else {
        return Ok(());
    };
    let problem = Problem::failed(
        "compose",
        format!("Podman cannot run {name}, so nothing was changed"),
    )
    .because("it rejects `external_links`, which lead the calls of a service to stand-ins")
    .fix("use Docker on this host, or plain Compose with ServicePort labels");
    Err(problem.into())
}

/// Only a container shows whether the agent can enter the networks of a rootless engine. So the user may overrule this.
pub(crate) fn rootless_engine(plan: &Plan<'_>) -> Option<FailedCheck> {
    let (project, cluster) = (plan.project, plan.cluster);
    let is_reached = cluster.instances.iter().any(|instance| {
        instance.hostname == cluster.hostname
            && !instance.is_gone()
            && instance.named_ports().next().is_some()
    });
    if !cluster.engine.is_rootless || cluster.is_guest || is_reached {
        return None;
    }
    // A service that only calls others works. But the file may not show a port, so that takes a container without any.
    let may_be_called = |name: &str| {
        !project.ports(name).is_empty()
            || plan
                .container(name)
                .is_none_or(|own| !own.has_labels || !own.exposed.is_empty())
    };
    let name = plan.local.iter().find(|name| {
        !project.is_job(name) && !project.services[**name].is_hidden() && may_be_called(name)
    })?;
    let problem = Problem::failed("compose", format!("the engine is rootless, so calls would not reach {name}"))
        .because("its networks are in a namespace of their own")
        .fix("use an engine of root; or insist if the agent runs as the engine's user with CAP_SYS_ADMIN and CAP_SYS_PTRACE, or if nothing calls this host's services");
    Some(FailedCheck::new(
        Code::RootlessEngine,
        [&project.name],
        problem,
    ))
}
