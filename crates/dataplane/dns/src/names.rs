//! Converts service names to DNS labels, for places that restrict names: DNS, and files such as
//! `/etc/services`.
//!
//! A service can have any name, even an image reference such as `nginx:1.2`. A label consists of
//! letters, digits and hyphens. If two services map to the same label, the older service gets it.
//! The same rule decides between two services that ask for one service port.

use std::collections::{BTreeMap, btree_map::Entry};

use catalog::Timestamp;

/// Maximum length of a service's DNS label, in bytes. DNS allows 63, but the names of SRV records
/// need one of those for a leading underscore.
pub const LABEL_BYTES_MAX: usize = 62;

/// Converts a service name to a DNS label: in lower case, with a hyphen for each character that is
/// not a letter, digit or hyphen, and without hyphens at the ends. `None` if the result is empty or
/// too long.
pub fn to_dns_label(name: &str) -> Option<String> {
    let hyphenated = name.chars().map(|c| match c.to_ascii_lowercase() {
        c if c.is_ascii_alphanumeric() => c,
        _ => '-',
    });
    let label: String = hyphenated.collect();
    let label = label.trim_matches('-');
    (!label.is_empty() && label.len() <= LABEL_BYTES_MAX).then(|| label.to_owned())
}

/// The result of assigning DNS labels: the service that got each label, and why other services got
/// none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceLabels<'a> {
    /// Maps each DNS label to the name of the service that was given the label.
    pub by_label: BTreeMap<String, &'a str>,
    /// One message for each service that got no DNS label, explaining why.
    pub nameless: Vec<String>,
}

/// Assigns a DNS label to each service. If several services map to the same label, the oldest
/// service gets it. `oldest_instance_time` returns the creation time of a service's oldest
/// instance, and is called only for such conflicts.
pub fn assign_dns_labels<'a>(
    services: impl IntoIterator<Item = &'a str>,
    oldest_instance_time: impl Fn(&str) -> Timestamp,
) -> ServiceLabels<'a> {
    let mut by_label: BTreeMap<String, &str> = BTreeMap::new();
    let mut nameless = Vec::new();
    for service in services {
        let Some(label) = to_dns_label(service) else {
            nameless.push(format!(
                "{service} has no DNS name, because that requires 1 to \
                 {LABEL_BYTES_MAX} letters, digits and hyphens"
            ));
            continue;
        };
        match by_label.entry(label) {
            Entry::Vacant(place) => {
                place.insert(service);
            }
            Entry::Occupied(mut place) => {
                let rank = |name| (oldest_instance_time(name), name);
                let (first, second) = match *place.get() {
                    other if rank(other) <= rank(service) => (other, service),
                    other => (service, other),
                };
                place.insert(first);
                nameless.push(format!(
                    "{second} has no DNS name: {} is the name of the older service {first}",
                    place.key()
                ));
            }
        }
    }
    ServiceLabels { by_label, nameless }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn service_names_are_converted_to_labels() {
        let long = "x".repeat(62);
        for (name, expected) in [
            ("awesome-svc", Some("awesome-svc")),
            ("Awesome_Svc", Some("awesome-svc")),
            ("orders.db", Some("orders-db")),
            ("nginx:1.2", Some("nginx-1-2")),
            (
                "registry:5000/team/app:1.2",
                Some("registry-5000-team-app-1-2"),
            ),
            ("_web-", Some("web")),
            ("xn--bcher-kva", Some("xn--bcher-kva")),
            ("bücher", Some("b-cher")),
            (&long, Some(&long)),
            (&format!("{long}x"), None),
            ("::", None),
            ("", None),
        ] {
            assert_eq!(to_dns_label(name).as_deref(), expected, "{name}");
        }
    }

    #[test]
    fn contested_label_belongs_to_the_oldest_service() {
        let created = |name: &str| {
            let seconds = match name {
                "web-1" => 20,
                _ => 10,
            };
            Timestamp::from_unix_nanos(seconds)
        };
        for order in [["web_1", "web.1", "web-1"], ["web-1", "web_1", "web.1"]] {
            let named = assign_dns_labels(order, created);
            // If two services are equally old, the first by name gets the label.
            assert_eq!(named.by_label, [("web-1".to_owned(), "web.1")].into());
            assert_eq!(named.nameless.len(), 2, "{named:?}");
        }
        let named = assign_dns_labels(["db", "/"], created);
        assert_eq!(named.by_label.len(), 1);
        assert!(
            named.nameless[0].starts_with("/ has no DNS name"),
            "{named:?}"
        );
    }

    proptest! {
        #[test]
        fn labels_are_valid_and_idempotent(name in ".{0,80}") {
            if let Some(converted) = to_dns_label(&name) {
                let is_good = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
                prop_assert!(converted.chars().all(is_good));
                prop_assert!(!converted.starts_with('-') && !converted.ends_with('-'));
                prop_assert!((1..=LABEL_BYTES_MAX).contains(&converted.len()));
                prop_assert_eq!(to_dns_label(&converted), Some(converted.clone()));
            }
        }
    }
}
