//! The containers that a service runs, and those that it may run after a command. Pure.

use std::{collections::BTreeMap, fmt};

use super::{
    findings::{Finding, Invariant},
    project::{Code, Place, Placement, Service},
};

/// All that distinguishes two versions of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    /// The tag of `web`, or the version of the worker.
    release: Option<String>,
    /// The URL with the secret, which only `web` has.
    database_url: Option<String>,
    pub(super) is_broken: bool,
}

impl Version {
    pub(super) fn deployed_by(service: Service, code: &Code, secret: &str) -> Self {
        let is_web = service == Service::Web;
        Self {
            release: match service {
                Service::Web => Some(code.tag.to_string()),
                Service::Worker => Some(code.worker.to_string()),
                Service::Db | Service::App | Service::Proxy => None,
            },
            database_url: is_web.then(|| format!("postgres://shop:{secret}@db/shop")),
            is_broken: code.breaks(service),
        }
    }

    pub(super) fn from_variables(variables: &BTreeMap<&str, &str>) -> Self {
        let value = |name| variables.get(name).map(ToString::to_string);
        Self {
            release: value("RELEASE").or_else(|| value("VERSION")),
            database_url: value("DATABASE_URL"),
            is_broken: value("BROKEN").is_some_and(|value| !value.is_empty()),
        }
    }
}

/// A container that runs, or that Docker keeps restarting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance {
    pub(super) place: Place,
    pub(super) version: Version,
}

/// All instances of one service, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Instances(Vec<Instance>);

impl Instances {
    /// Returns the instances after a successful deploy.
    pub(super) fn deployed_by(
        service: Service,
        code: &Code,
        secret: &str,
        placement: Placement,
    ) -> Self {
        let version = Version::deployed_by(service, code, secret);
        let places = Place::ALL.into_iter();
        let places = places.filter(|place| placement.runs(service, *place));
        Self::from_iter(places.map(|place| Instance {
            place,
            version: version.clone(),
        }))
    }

    pub(super) fn places(&self) -> Vec<Place> {
        Vec::from_iter(self.0.iter().map(|instance| instance.place))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn on(&self, place: Place) -> Self {
        self.filter(|instance| instance.place == place)
    }

    pub(super) fn working(&self) -> Self {
        self.filter(|instance| !instance.version.is_broken)
    }

    pub(super) fn has_broken(&self) -> bool {
        self.0.iter().any(|instance| instance.version.is_broken)
    }

    pub(super) fn with(&self, others: &Self) -> Self {
        Self::from_iter(self.0.iter().chain(&others.0).cloned())
    }

    fn filter(&self, is_kept: impl FnMut(&&Instance) -> bool) -> Self {
        Self::from_iter(self.0.iter().filter(is_kept).cloned())
    }

    /// Names the first difference from the `expected` instances.
    fn difference_from(&self, expected: &Self) -> &'static str {
        let differs = |compare: fn(&Version, &Version) -> bool| {
            let mut pairs = self.0.iter().zip(&expected.0);
            pairs.any(|(found, expected)| compare(&found.version, &expected.version))
        };
        if expected.is_empty() {
            "runs although it should be down"
        } else if self.is_empty() {
            "is down"
        } else if self.has_broken() && !expected.has_broken() {
            "runs a version that crashes"
        } else if self.places() != expected.places() {
            "does not have one container on each of its hosts"
        } else if differs(|found, expected| found.database_url != expected.database_url) {
            "has the wrong secret"
        } else {
            "has the wrong version"
        }
    }
}

impl FromIterator<Instance> for Instances {
    fn from_iter<I: IntoIterator<Item = Instance>>(instances: I) -> Self {
        let mut instances = Vec::from_iter(instances);
        instances.sort();
        Self(instances)
    }
}

impl fmt::Display for Instances {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Instance { place, version }: &Instance| {
            let mut words = Vec::from_iter(version.is_broken.then_some("broken"));
            words.extend(version.release.as_deref());
            words.extend(version.database_url.as_deref());
            words.extend(["on", place.name()]);
            words.join(" ")
        };
        let instances = Vec::from_iter(self.0.iter().map(describe));
        write!(f, "[{}]", instances.join(", "))
    }
}

/// The states that the manual allows for a service. There are several if a deploy has stopped part of the way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Expected(pub(super) Vec<Instances>);

impl Expected {
    pub(super) fn exactly(instances: Instances) -> Self {
        Self(vec![instances])
    }

    pub(super) fn down() -> Self {
        Self::exactly(Instances::default())
    }

    pub(super) fn allows(&self, found: &Instances) -> bool {
        self.0.contains(found)
    }

    pub(super) fn compare(&self, service: Service, found: &Instances) -> Option<Finding> {
        let first = self.0.first().filter(|_| !self.allows(found))?;
        let states = Vec::from_iter(self.0.iter().map(Instances::to_string));
        Some(Finding::new(
            Invariant::Deployed,
            format!("{} {}", service.name(), found.difference_from(first)),
            format!("found {found}, expected {}", states.join(" or ")),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_difference_is_named() {
        let web = |code: &Code, secret, placement| {
            Instances::deployed_by(Service::Web, code, secret, placement)
        };
        let (mut newer, mut broken, mut both) = (Code::FIRST, Code::FIRST, Placement::FIRST);
        newer.tag.number += 1;
        broken.set_broken(Some(Service::Web));
        both.has_second_web = true;
        let expected = Expected::exactly(web(&Code::FIRST, "a", Placement::FIRST));
        let summary = |found| {
            let finding = expected.compare(Service::Web, &found);
            finding.map(|finding| finding.summary).unwrap_or_default()
        };
        for (found, difference) in [
            (web(&Code::FIRST, "a", Placement::FIRST), ""),
            (Instances::default(), "web is down"),
            (
                web(&newer, "a", Placement::FIRST),
                "web has the wrong version",
            ),
            (
                web(&Code::FIRST, "b", Placement::FIRST),
                "web has the wrong secret",
            ),
            (
                web(&broken, "a", Placement::FIRST),
                "web runs a version that crashes",
            ),
            (
                web(&Code::FIRST, "a", both),
                "web does not have one container on each of its hosts",
            ),
        ] {
            assert_eq!(summary(found), difference);
        }
    }
}
