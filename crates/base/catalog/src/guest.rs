//! Access rights of a guest: a machine that uses services through tunnels without being a member.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::InstanceRecord;

/// The services that a guest can see and reach, as names of services and projects. An empty list
/// means all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestScope(pub Vec<String>);

impl GuestScope {
    /// Whether the scope includes this instance.
    pub fn allows_instance(&self, instance: &InstanceRecord) -> bool {
        self.allows_service(&instance.name, instance.compose_project_name().is_some())
    }

    /// Whether the guest may use this service, either by its own name or through its Compose
    /// project. `is_in_project` is needed because a slash in the name does not imply a project: a
    /// container without the label `ServiceName` is named after its image, such as `grafana/loki`.
    pub fn allows_service(&self, service: &str, is_in_project: bool) -> bool {
        let project = service.rsplit_once('/').filter(|_| is_in_project);
        self.includes_name(service)
            || project.is_some_and(|(project, _)| self.includes_name(project))
    }

    /// Whether the scope is unrestricted, or lists exactly this service or project name.
    pub fn includes_name(&self, name: &str) -> bool {
        self.0.is_empty() || self.0.iter().any(|own| own == name)
    }
}

/// Formats the scope as `all services`, or as a list such as `mail, shop`.
impl fmt::Display for GuestScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.is_empty() {
            true => f.write_str("all services"),
            false => f.write_str(&self.0.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_stands_for_a_service_or_a_whole_project() {
        let scope = GuestScope(vec!["shop".to_owned(), "blog/db".to_owned()]);
        for service in ["shop", "shop/db", "blog/db"] {
            assert!(scope.allows_service(service, true), "{service}");
        }
        for service in ["shop-staging/db", "shopping", "blog", "blog/db2", "db", ""] {
            assert!(!scope.allows_service(service, true), "{service}");
            assert!(GuestScope::default().allows_service(service, false));
        }
        assert!(!scope.allows_service("shop/loki", false), "an image");
        assert!(scope.allows_service("blog/db", false));
    }
}
