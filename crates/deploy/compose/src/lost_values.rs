//! Finds the variables whose values the first `sidecar up` would drop. Until then they may have
//! come from the shell of whoever ran Compose, and only the containers still have them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use problem::Problem;
use serde_json::{Value, json};
use sys::{files::user_file, text::format_list};

use crate::{
    compose_cli::variables::ENV_FILE_BYTES_MAX, deploy::snapshots::is_restored_image,
    files::names::env_file_value, plan::Plan, preparation::ProjectSource,
    project::sections::unescape_dollars,
};

/// A setting of a container that the Compose file makes of variables.
struct Setting {
    variables: Vec<String>,
    new: Value,
    old: Value,
    of_image: Value,
}

/// Returns an error for each service in which an unset variable would replace another value, by
/// the service's name. `files` are the user's Compose files, and `directory` has their `.env`.
pub async fn find_lost_values(
    source: &ProjectSource,
    plan: &Plan<'_>,
    services: &[&String],
    files: &[PathBuf],
    directory: &Path,
) -> BTreeMap<String, Problem> {
    let containers = services.iter();
    let containers = containers.filter_map(|name| plan.newest_real_container(name));
    // Once `up` has created a container, all its values are known, and the user may drop them.
    let earlier = containers.filter(|one| one.is_unmanaged() || !plan.previous.sets_name);
    let earlier = Vec::from_iter(earlier);
    if earlier.is_empty() {
        return BTreeMap::new();
    }
    let templates = source.compose.read_templates(files).await;
    let resolved: Value = sys::json::decode(&plan.project.document).unwrap_or_default();
    let mut suspects = BTreeMap::new();
    for container in earlier {
        let name = &container.service;
        if let Ok((old, image)) = source.docker.inspect_raw_with_image(&container.id).await {
            let (template, new) = (&templates["services"][name], &resolved["services"][name]);
            let env_files = read_env_files(template);
            let settings = settings_of(template, &env_files, new, &old, &image).into_iter();
            let changed = settings.filter(Setting::replaces_a_value);
            let variables = changed.flat_map(|setting| setting.variables);
            suspects.insert(name, BTreeSet::from_iter(variables));
        }
    }
    let names = Vec::from_iter(suspects.values().flatten().map(String::as_str));
    let known = source.compose.query_variables(directory, &names).await;
    let error = |(service, mut variables): (&String, BTreeSet<String>)| {
        variables.retain(|name| known.lookup(name).is_none());
        let blanks = format_list(variables.iter().map(|name| format!("`{name}=`")));
        let what = format!(
            "{service} would lose the value of {}",
            format_list(&variables)
        );
        let problem = Problem::failed("variables", what)
            .with_cause(
                "it is not set on the host, but the current container has a value in its place",
            )
            .with_remedy(format!(
                "export it in your shell, and list it under `environment` in sidecar.yaml; to \
                 deploy without it, put {blanks} into .env"
            ));
        (!variables.is_empty()).then(|| (service.clone(), problem))
    };
    suspects.into_iter().filter_map(error).collect()
}

fn read_env_files(template: &Value) -> String {
    let entries = template["env_file"].as_array().into_iter().flatten();
    let paths = entries.filter_map(|entry| entry["path"].as_str());
    let texts = paths.filter_map(|path| user_file::read(path.as_ref(), ENV_FILE_BYTES_MAX).ok());
    texts.map(|text| format!("{}\n", *text)).collect()
}

impl Setting {
    fn replaces_a_value(&self) -> bool {
        let is_blank = [Value::Null, json!(""), json!([])].contains(&self.old);
        !is_blank && self.old != self.new && self.old != self.of_image
    }
}

/// Pairs a service's settings with those of its container. `template` is the service as the user
/// wrote it, and `new` has the variables replaced. `old` and `image` are inspections.
fn settings_of(
    template: &Value,
    env_files: &str,
    new: &Value,
    old: &Value,
    image: &Value,
) -> Vec<Setting> {
    let (config, of_image) = (&old["Config"], &image["Config"]);
    let mut settings = Vec::new();
    let mut add = |template: &Value, new: &Value, old: &Value, of_image: &Value| {
        settings.push(Setting {
            variables: variables_in(&template.to_string()),
            new: sys::json::decode(&unescape_dollars(&new.to_string())).unwrap_or_default(),
            old: old.clone(),
            of_image: of_image.clone(),
        });
    };
    for (key, field) in [("environment", "Env"), ("labels", "Labels")] {
        let written = as_map(&template[key]);
        let (old, of_image) = (as_map(&config[field]), as_map(&of_image[field]));
        for (name, value) in old.as_object().into_iter().flatten() {
            let text = match written.get(name) {
                // A bare name takes the variable of that name.
                Some(Value::Null) if key == "environment" => json!(format!("${name}")),
                Some(text) => text.clone(),
                // Without braces, a "variable" of an env file may be the rest of a password.
                None => json!(env_file_value(env_files, name).filter(|text| text.contains("${"))),
            };
            add(&text, &new[key][name], value, &of_image[name]);
        }
    }
    for (key, field) in [("command", "Cmd"), ("entrypoint", "Entrypoint")] {
        let length = |words: &Value| words.as_array().map(Vec::len);
        match length(&template[key]).filter(|count| Some(*count) == length(&config[field])) {
            // Compare word by word, so that an edit of another word does not count.
            Some(count) if config[field] != of_image[field] => (0..count).for_each(|word| {
                let old = &config[field][word];
                add(&template[key][word], &new[key][word], old, &Value::Null);
            }),
            _ => add(&template[key], &new[key], &config[field], &of_image[field]),
        }
    }
    add(
        &template["user"],
        &new["user"],
        &config["User"],
        &of_image["User"],
    );
    if !is_restored_image(config["Image"].as_str().unwrap_or_default()) {
        add(
            &template["image"],
            &new["image"],
            &config["Image"],
            &Value::Null,
        );
    }
    let new_ports = new["ports"].as_array().into_iter().flatten();
    let bindings = old["HostConfig"]["PortBindings"].as_object();
    let old_ports = bindings.into_iter().flatten();
    let old_ports = old_ports.flat_map(|(_, bindings)| bindings.as_array().into_iter().flatten());
    add(
        &template["ports"],
        &host_addresses(new_ports.map(|port| [&port["host_ip"], &port["published"]])),
        &host_addresses(old_ports.map(|port| [&port["HostIp"], &port["HostPort"]])),
        &Value::Null,
    );
    settings
}

/// Returns the published addresses and ports, in a form that can be compared.
fn host_addresses<'a>(ports: impl Iterator<Item = [&'a Value; 2]>) -> Value {
    let text = |value: &'a Value| value.as_str().filter(|text| *text != "0.0.0.0");
    let pairs = ports.map(|pair| pair.map(|value| text(value).unwrap_or_default()));
    json!(BTreeSet::from_iter(pairs))
}

/// Converts a list of `NAME=VALUE` and `NAME` to the map that Compose accepts in its place.
fn as_map(entries: &Value) -> Value {
    let Some(list) = entries.as_array() else {
        return entries.clone();
    };
    let pairs = list.iter().filter_map(Value::as_str).map(|entry| {
        let pair = entry.split_once('=');
        pair.map_or((entry, Value::Null), |(name, value)| (name, json!(value)))
    });
    Value::from_iter(pairs)
}

/// Returns the names in `$NAME` and `${NAME…}`.
fn variables_in(template: &str) -> Vec<String> {
    let template = template.replace("$$", "");
    let names = template.split('$').skip(1).filter_map(|rest| {
        let rest = rest.strip_prefix('{').unwrap_or(rest);
        let mut words = rest.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
        words
            .next()
            .filter(|name| name.starts_with(|char: char| !char.is_ascii_digit()))
    });
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suspects(template: &Value, env_files: &str, new: &Value, old: &Value) -> Vec<String> {
        let image = json!({ "Config": { "Env": ["LANG=C"], "Cmd": ["serve"] } });
        let settings = settings_of(template, env_files, new, old, &image).into_iter();
        let changed = settings.filter(Setting::replaces_a_value);
        changed.flat_map(|setting| setting.variables).collect()
    }

    #[test]
    fn variable_is_found_in_each_setting_whose_value_it_would_replace() {
        let template = json!({
            "environment": ["BARE", "URL=db://u:${IN_URL}@db", "MODE=${DEFAULTED:-dev}"],
            "labels": { "auth": "$IN_LABEL" },
            "command": "redis --requirepass ${IN_COMMAND} $$HOME",
            "image": "shop:${TAG:-1}",
            "ports": ["${ADDRESS}:80:80"],
        });
        let new = json!({
            "environment": { "BARE": null, "URL": "db://u:@db", "MODE": "dev", "KEY": "" },
            "labels": { "auth": "" },
            "command": ["redis", "--requirepass", "$$HOME"],
            "image": "shop:1",
            "ports": [{ "published": "80" }],
        });
        let old = json!({
            "Config": {
                "Env": ["BARE=a", "URL=db://u:b@db", "MODE=live", "KEY=c"],
                "Labels": { "auth": "d" },
                "Cmd": ["redis", "--requirepass", "e", "$HOME"],
                "Image": "shop:2",
            },
            "HostConfig": { "PortBindings": { "80/tcp": [{ "HostIp": "127.0.0.1", "HostPort": "80" }] } },
        });
        let mut found = suspects(&template, "KEY=${IN_FILE}\n", &new, &old);
        found.sort();
        assert_eq!(
            found.join(" "),
            "ADDRESS BARE DEFAULTED IN_COMMAND IN_FILE IN_LABEL IN_URL TAG"
        );
    }

    #[test]
    fn blank_equal_and_inherited_values_are_not_lost() {
        let template = json!({
            "environment": { "LANG": null, "BLANK": "${BLANK}", "SAME": "a$$b${SAME}", "NEW": "$NEW" },
            "command": ["serve", "--release=2", "${OPTIONS}"],
            "ports": ["${PORT:-80}:80"],
        });
        let new = json!({
            "environment": { "LANG": null, "BLANK": "", "SAME": "a$$b", "NEW": "", "PASSWORD": "new" },
            "command": ["serve", "--release=2", ""],
            "ports": [{ "published": "80" }],
        });
        let old = json!({
            "Config": {
                "Env": ["LANG=C", "BLANK=", "SAME=a$b", "PASSWORD=old"],
                "Cmd": ["serve", "--release=1", ""],
            },
            "HostConfig": { "PortBindings": { "80/tcp": [{ "HostIp": "0.0.0.0", "HostPort": "80" }] } },
        });
        assert_eq!(
            suspects(&template, "PASSWORD=new$rest\n", &new, &old),
            [""; 0]
        );
    }
}
