//! Resolves the argument with which `wait`, `drain`, `undrain` and `explain` select instances. A
//! container's name or full ID is replaced by its instance ID. Container names work only on the
//! container's own host.
//!
//! If a service and a container have the same name, the service is selected. If that container
//! belongs to another service, a message tells the user its ID.

use api::schema::{AgentHostContainer, NameLookupResponse};
use api_types::selection::{FULL_ID_CHARS, SHORT_ID_CHARS, short_id};

use super::agent::AgentClient;
use crate::terminal::output::print_to_stderr;

/// Hint for an argument that matches nothing.
pub(crate) const CONTAINER_NAME_SCOPE_HINT: &str =
    "container names work only on the container's own host, so use the ID on other hosts";

/// A command-line argument, with the service and container that it names.
#[derive(Debug)]
pub(crate) struct ResolvedSubject<'a> {
    argument: &'a str,
    lookup: NameLookupResponse,
}

impl<'a> ResolvedSubject<'a> {
    /// Resolves an argument, and tells the user if it is ambiguous, or if containers cannot be
    /// looked up.
    pub(crate) async fn resolve_and_warn(agent: &AgentClient, argument: &'a str) -> Self {
        let subject = Self::resolve_silently(agent, argument).await;
        if let Some(notice) = subject.ambiguity_notice() {
            print_to_stderr(&notice);
        }
        subject
    }

    /// Like [`Self::resolve_and_warn`], but prints no message.
    pub(crate) async fn resolve_silently(agent: &AgentClient, argument: &'a str) -> Self {
        let mut lookup = NameLookupResponse::default();
        if !is_container_id(argument) && argument.parse::<u16>().is_err() {
            // Ignore errors, since they will recur in the command's main request, which reports them.
            lookup = agent.look_up_name(argument).await.unwrap_or_default();
        }
        Self { argument, lookup }
    }

    /// Returns the container that the argument selects. Returns `None` if the argument selects a
    /// service, even if a container has the same name.
    pub(crate) fn selected_container(&self) -> Option<&AgentHostContainer> {
        // The argument selects a service if the catalog has instances of that name, or if the
        // container's own service has that name. The second test is needed because a container that
        // has just started may not be announced as an instance yet.
        let is_service = |container: &AgentHostContainer| {
            self.lookup.instances > 0 || container.service == self.argument
        };
        self.container_with_name()
            .filter(|container| !is_service(container))
    }

    /// Returns the container with this name, even if the argument selects a service.
    pub(crate) fn container_with_name(&self) -> Option<&AgentHostContainer> {
        self.lookup.container.as_ref()
    }

    /// Returns the container that had the argument as its name and has since been removed. Returns
    /// `None` if there is no such container, or if the argument selects a service.
    pub(crate) fn removed_container(&self) -> Option<&AgentHostContainer> {
        let removed = self.lookup.removed.as_ref();
        removed.filter(|container| self.lookup.instances == 0 && container.service != self.argument)
    }

    /// Returns whether the argument is a name, not a container ID, and no service or container has
    /// that name yet.
    pub(crate) fn is_unknown_name(&self) -> bool {
        !is_container_id(self.argument)
            && self.lookup.instances == 0
            && self.container_with_name().is_none()
    }

    /// Returns the text by which the API selects the instances: a service name, an instance ID, or
    /// an ID prefix.
    pub(crate) fn instance_selector_for_api(&self) -> &str {
        match self.selected_container() {
            Some(container) => &container.id,
            None if is_container_id(self.argument) => short_id(self.argument),
            None => self.argument,
        }
    }

    /// Returns the container ID that the argument selects, if any. The container need not be
    /// announced as an instance.
    pub(crate) fn container_id(&self) -> Option<&str> {
        Some(self.instance_selector_for_api()).filter(|selector| is_container_id(selector))
    }

    /// Like [`Self::instance_selector_for_api`], but if the container is not announced as an
    /// instance, returns its name instead of its ID.
    pub(crate) fn selector_or_container_name(&self) -> &str {
        match self.selected_container() {
            Some(AgentHostContainer { status: None, .. }) => self.argument,
            _ => self.instance_selector_for_api(),
        }
    }

    fn ambiguity_notice(&self) -> Option<String> {
        let (argument, is_service) = (self.argument, self.lookup.instances > 0);
        if let Some(error) = self.lookup.trouble.as_ref().filter(|_| !is_service) {
            return Some(format!(
                "cannot tell whether {argument:?} is the name of a container: {error}"
            ));
        }
        let AgentHostContainer { id, service, .. } = self.container_with_name()?;
        (is_service && service != argument).then(|| {
            format!(
                "{argument:?} is both a service and a container, so the service is used; for the \
                 container of that name, which belongs to {service}, use its ID {id}"
            )
        })
    }
}

/// Returns whether `argument` is a container ID in the short or full form that Docker prints.
fn is_container_id(argument: &str) -> bool {
    [SHORT_ID_CHARS, FULL_ID_CHARS].contains(&argument.len())
        && argument.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_takes_precedence_over_a_container_of_its_name() {
        // Instances of the service `web`, and the service of the container `web`.
        for (instances, service, selector, is_ambiguous) in [
            (0, Some("shop"), "5f0c3a9e1b22", false),
            (2, Some("shop"), "web", true),
            (2, Some("web"), "web", false),
            (0, Some("web"), "web", false),
            (0, None, "web", false),
        ] {
            let container = service.map(|service| AgentHostContainer {
                id: "5f0c3a9e1b22".to_owned(),
                service: service.to_owned(),
                status: None,
            });
            let named = NameLookupResponse {
                instances,
                container,
                ..NameLookupResponse::default()
            };
            let subject = ResolvedSubject {
                argument: "web",
                lookup: named,
            };
            let outcome = (
                subject.instance_selector_for_api(),
                subject.ambiguity_notice().is_some(),
            );
            assert_eq!(outcome, (selector, is_ambiguous), "{subject:?}");
        }
    }
}
