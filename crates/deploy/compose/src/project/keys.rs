//! Finds the keys of a project that a deploy does not honour, or does not know. Does no I/O.
//!
//! Compose rejects keys that it does not know itself, so an unknown key is from a newer Compose.

use std::collections::{BTreeMap, BTreeSet};

use problem::Problem;
use serde_json::Value;
use sys::text::format_list;

use super::Project;

const KNOWN_KEYS: &str = include_str!("keys.txt");
const SERVICE_PATH: &str = ".services.*";
/// A step takes the keys of a service, besides its own.
const PRE_START_PATH: &str = ".services.*.pre_start";

/// A key that has no effect in a deploy.
struct IgnoredKey {
    path: &'static str,
    /// The value, in JSON, that asks for what a deploy does anyway.
    harmless: &'static str,
    instead: &'static str,
}

const IGNORED_KEYS: [IgnoredKey; 9] = [
    IgnoredKey {
        path: ".jobs",
        harmless: "{}",
        instead: "it neither deploys nor schedules them; use a service in a profile, and cron",
    },
    IgnoredKey {
        path: ".services.*.deploy.mode",
        harmless: r#""replicated""#,
        instead: "a service runs on the hosts that list it",
    },
    IgnoredKey {
        path: ".services.*.deploy.placement",
        harmless: "{}",
        instead: "a service runs on the hosts that list it",
    },
    IgnoredKey {
        path: ".services.*.deploy.rollback_config",
        harmless: "{}",
        instead: "a rollback restores all old containers of a host at once",
    },
    IgnoredKey {
        path: ".services.*.deploy.update_config.delay",
        harmless: r#""0s""#,
        instead: "the next containers are replaced as soon as the last ones have passed `monitor`",
    },
    IgnoredKey {
        path: ".services.*.deploy.update_config.max_failure_ratio",
        harmless: "0",
        instead: "the first failed container ends the deploy",
    },
    IgnoredKey {
        path: ".services.*.networks.*.use_service_name_alias",
        harmless: "true",
        instead: "the other services of that network can still call the service by its name",
    },
    IgnoredKey {
        path: ".services.*.pre_start.per_replica",
        harmless: "false",
        instead: "a step runs once on each host",
    },
    IgnoredKey {
        path: ".services.*.provider",
        harmless: "{}",
        instead: "it deploys only containers",
    },
];

/// The known keys below each path.
type Schema = BTreeMap<&'static str, BTreeSet<&'static str>>;

impl Project {
    /// Returns one warning for each key that a deploy does not honour or does not know, however
    /// many services have it.
    pub(crate) fn ignored_key_warnings(&self) -> Vec<Problem> {
        let mut schema = Schema::new();
        for line in KNOWN_KEYS.lines().filter(|line| !line.starts_with('#')) {
            let mut words = line.split(' ');
            let path = words.next().unwrap_or_default().trim_end_matches('.');
            schema.entry(path).or_default().extend(words);
        }
        let mut found = BTreeMap::new();
        let document = sys::json::decode(&self.document).unwrap_or_default();
        collect_keys(&schema, &document, "", "", &mut found);
        let warning = |(path, places): (String, Vec<String>)| {
            let places = format_list(places.iter().map(|place| &place[1..]));
            match IGNORED_KEYS.iter().find(|key| key.path == path) {
                Some(key) => Problem::warning("compose", format!("sidecar ignores {places}"))
                    .with_cause(key.instead),
                None => Problem::warning("compose", format!("sidecar does not know {places}"))
                    .with_cause("Compose gets it on each host, but a deploy takes no account of it")
                    .with_remedy("check that it has the effect you expect, or upgrade sidecar"),
            }
        };
        found.into_iter().map(warning).collect()
    }
}

/// Adds the places of ignored and unknown keys in `value` to `found`, by their paths. A place has
/// the user's names where a path has `*`.
fn collect_keys(
    schema: &Schema,
    value: &Value,
    path: &str,
    place: &str,
    found: &mut BTreeMap<String, Vec<String>>,
) {
    for item in value.as_array().into_iter().flatten() {
        collect_keys(schema, item, path, place, found);
    }
    let any_name = format!("{path}.*");
    for (key, value) in value.as_object().into_iter().flatten() {
        let place = format!("{place}.{key}");
        let Some(known) = schema.get(path) else {
            if schema.contains_key(&*any_name) {
                collect_keys(schema, value, &any_name, &place, found);
            }
            continue;
        };
        let is_known = known.contains(&**key)
            || key.starts_with("x-")
            || (path == PRE_START_PATH && schema[SERVICE_PATH].contains(&**key));
        let path = format!("{path}.{key}");
        let is_ignored = |key: &IgnoredKey| {
            key.path == path
                && sys::json::decode::<Value>(key.harmless).ok().as_ref() != Some(value)
        };
        if is_known && !IGNORED_KEYS.iter().any(is_ignored) {
            collect_keys(schema, value, &path, &place, found);
        } else if !found.get(&path).is_some_and(|all| all.contains(&place)) {
            found.entry(path).or_default().push(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn warnings(document: &Value) -> Vec<String> {
        let project = Project::parse(&document.to_string()).unwrap();
        let warnings = project.ignored_key_warnings().into_iter();
        warnings.map(|warning| warning.what).collect()
    }

    #[test]
    fn each_ignored_or_unknown_key_has_one_warning() {
        let service = json!({
            "networks": { "back": { "use_service_name_alias": false } },
            "pre_start": [{ "teleport": 1 }, { "teleport": 2 }],
        });
        let document = json!({
            "jobs": { "report": {} },
            "services": { "api": service, "web": service },
            "volumes": { "orders": { "quota": "1g" } },
        });
        assert_eq!(
            warnings(&document),
            [
                "sidecar ignores jobs",
                "sidecar ignores services.api.networks.back.use_service_name_alias, \
                 services.web.networks.back.use_service_name_alias",
                "sidecar does not know services.api.pre_start.teleport, \
                 services.web.pre_start.teleport",
                "sidecar does not know volumes.orders.quota",
            ]
        );
    }

    #[test]
    fn extensions_free_names_and_harmless_values_have_none() {
        let document = json!({
            "x-shared": { "anything": 1 },
            "services": { "web": {
                "x-note": { "jobs": 1 },
                "labels": { "jobs": "1" },
                "environment": { "provider": "x" },
                "networks": { "back": { "use_service_name_alias": true }, "front": null },
                "deploy": { "mode": "replicated", "placement": {}, "resources": {} },
                "pre_start": [{ "command": ["migrate"], "cap_add": ["CHOWN"] }],
            } },
        });
        assert_eq!(warnings(&document), [""; 0]);
    }

    #[test]
    fn ignored_keys_are_in_the_schema() {
        for IgnoredKey { path, .. } in IGNORED_KEYS {
            let (parent, key) = path.rsplit_once('.').unwrap();
            let lists_key = |line: &str| {
                let mut words = line.split(' ');
                words.next().unwrap().trim_end_matches('.') == parent
                    && words.any(|word| word == key)
            };
            assert!(KNOWN_KEYS.lines().any(lists_key), "{path}");
        }
    }
}
