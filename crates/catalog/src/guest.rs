//! Rights of a guest: a machine that uses services through tunnels, and is no member.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The services that a guest sees and reaches: names of services and of projects. Without a name, it is all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope(pub Vec<String>);

impl Scope {
    /// Whether it has the service of this name.
    pub fn allows(&self, service: &str) -> bool {
        let covers = |name: &String| {
            let rest = service.strip_prefix(name.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.0.is_empty() || self.0.iter().any(covers)
    }
}

/// `all services`, or `mail, shop`.
impl fmt::Display for Scope {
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
        let scope = Scope(vec!["shop".to_owned(), "blog/db".to_owned()]);
        for service in ["shop", "shop/db", "blog/db"] {
            assert!(scope.allows(service), "{service}");
        }
        for service in ["shop-staging/db", "shopping", "blog", "blog/db2", "db", ""] {
            assert!(!scope.allows(service), "{service}");
            assert!(Scope::default().allows(service));
        }
    }
}
