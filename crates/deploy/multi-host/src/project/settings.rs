//! Parses and validates `sidecar.yaml`.

use compose::files::ManifestLabel;
use problem::Problem;
use sys::text::suggest::similar_names;

use super::{
    variables::{is_variable_name, split_variable_name},
    yaml::{self, Value, list_items, mapping_entries, resolve_in_project, scalar_to_string},
};

const TOP_LEVEL_KEYS: [&str; 9] = [
    "hosts",
    "services",
    "name",
    "files",
    "env_files",
    "environment",
    "profiles",
    "include",
    "exclude",
];
/// The per-service keys in `sidecar.yaml`, each with the container label that it sets, and the
/// label's values for `false` and `true`.
const SERVICE_KEY_LABELS: [(&str, &str, [&str; 2]); 4] = [
    ("http", "ProxyMode", ["tcp", "http"]),
    ("ingress", "SidecarIngress", ["false", "true"]),
    ("direct", "SidecarDirect", ["false", "true"]),
    ("data", "SidecarData", ["false", "true"]),
];
/// Variables that must not be forwarded to the hosts, because they would change which files, daemon
/// or project Compose uses there.
const RESERVED_VARIABLES: [&str; 11] = [
    "COMPOSE_ENV_FILES",
    "COMPOSE_FILE",
    "COMPOSE_PROJECT_NAME",
    "DOCKER_CERT_PATH",
    "DOCKER_CONFIG",
    "DOCKER_CONTEXT",
    "DOCKER_HOST",
    "DOCKER_TLS_VERIFY",
    "HOME",
    "PATH",
    "PWD",
];
/// Maximum number of hosts in `sidecar.yaml`. Each host needs a process, three pipes and two
/// threads on the user's machine.
const HOSTS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct SidecarYamlSettings {
    /// The SSH destination of each host, with the services listed for it.
    pub hosts: Vec<(String, Vec<String>)>,
    pub labels: Vec<ManifestLabel>,
    pub name: Option<String>,
    pub files: Vec<String>,
    pub env_files: Vec<String>,
    /// The variables that are forwarded from the shell.
    pub environment: Vec<String>,
    pub profiles: Vec<String>,
    /// Paths that are sent although Git does not track them.
    pub include: Vec<String>,
    pub exclude: Vec<String>,
    /// The errors in the file. The other fields hold whatever could still be read.
    pub errors: Vec<Problem>,
    /// The file's name, for messages.
    pub file_name: String,
    text: String,
}

/// Returns the advice for a variable that may not be listed under `environment` in `sidecar.yaml`,
/// or `None` if it may be listed.
pub(super) fn reserved_variable_advice(variable: &str) -> Option<&'static str> {
    match variable {
        "COMPOSE_PROJECT_NAME" => Some("set `name:` in sidecar.yaml"),
        "COMPOSE_FILE" => Some("set `files:` in sidecar.yaml"),
        "COMPOSE_ENV_FILES" => Some("set `env_files:` in sidecar.yaml"),
        _ => RESERVED_VARIABLES
            .contains(&variable)
            .then_some("use another name if the project needs the value"),
    }
}

impl SidecarYamlSettings {
    pub fn parse(file_name: &str, text: &str) -> Self {
        let mut settings = Self {
            file_name: file_name.to_owned(),
            text: text.to_owned(),
            ..Self::default()
        };
        match yaml::parse(text) {
            Ok(document) => settings.read_document(&document),
            Err(error) => settings
                .errors
                .push(settings.error_in_line(error.line, &error.text)),
        }
        settings
    }

    fn read_document(&mut self, document: &Value) {
        for (key, value) in mapping_entries(document) {
            match &*key {
                "hosts" => mapping_entries(value)
                    .for_each(|(host, services)| self.read_host(host, services)),
                "services" => self.read_services(value),
                "name" => self.read_name(value),
                "files" => self.files = self.read_paths(&key, value),
                "env_files" => self.env_files = self.read_paths(&key, value),
                "include" => self.include = self.read_paths(&key, value),
                "exclude" => self.exclude = self.read_paths(&key, value),
                "environment" => self.read_environment(value),
                "profiles" => self.profiles = self.read_string_list(&[&key], value),
                // As in a Compose file, `x-` keys are ignored, so that they can hold YAML anchors.
                _ if key.starts_with("x-") => {}
                _ => self
                    .errors
                    .push(self.unknown_name_error("key", &[&key], &TOP_LEVEL_KEYS)),
            }
        }
        if self.hosts.is_empty() || self.hosts.len() > HOSTS_MAX {
            self.hosts.clear();
            self.add_error(
                &["hosts"],
                &format!(
                    "expected `hosts:` followed by 1 to {HOSTS_MAX} indented lines such as \
                     `web-01: [web, db]`, with a space after the colon and no leading dash"
                ),
            );
        }
    }

    fn read_host(&mut self, host: String, services: &Value) {
        let services = self.read_string_list(&["hosts", &host], services);
        if host.is_empty()
            || host.starts_with('-')
            || host.contains(|char: char| char.is_whitespace() || char.is_control())
        {
            return self.add_error(
                &["hosts", &host],
                &format!(
                    "{host:?} is not an SSH destination such as deploy@203.0.113.7 or \
                     ssh://deploy@203.0.113.7:2222"
                ),
            );
        }
        self.hosts.push((host, services));
    }

    fn read_services(&mut self, services: &Value) {
        for (service, keys) in self.read_mapping(&["services"], services, "web: {http: true}") {
            for (key, value) in self.read_mapping(&["services", &service], keys, "http: true") {
                let key_path = ["services", &service, &key];
                match (
                    SERVICE_KEY_LABELS.iter().find(|(known, ..)| *known == key),
                    value.as_bool(),
                ) {
                    (None, _) => {
                        self.errors.push(self.unknown_name_error(
                            "key",
                            &key_path,
                            &SERVICE_KEY_LABELS.map(|(key, ..)| key),
                        ));
                    }
                    (_, None) => self.add_error(
                        &key_path,
                        &format!(
                            "services.{service}.{key}: expected true or false, got {:?}",
                            scalar_to_string(value).unwrap_or_default()
                        ),
                    ),
                    (Some((_, label, values)), Some(is_set)) => {
                        self.labels.push(ManifestLabel {
                            service: service.clone(),
                            name: (*label).to_owned(),
                            value: values[usize::from(is_set)].to_owned(),
                        });
                    }
                }
            }
        }
    }

    fn read_name(&mut self, value: &Value) {
        let name = scalar_to_string(value).unwrap_or_default();
        if name.is_empty() || name != normalize_project_name(&name) {
            return self.add_error(
                &["name"],
                &format!(
                    "invalid project name {name:?}: use lowercase letters and digits, with - or _ \
                     between them"
                ),
            );
        }
        self.name = Some(name);
    }

    fn read_environment(&mut self, value: &Value) {
        for item in self.read_string_list(&["environment"], value) {
            // Keep only the name for messages, since whatever follows it may be a secret.
            let (name, _) = split_variable_name(&item);
            let error = if !is_variable_name(&item) {
                format!(
                    "invalid entry for {name:?} under `environment`: list only variable names, \
                     and set the values in your shell"
                )
            } else if let Some(alternative) = reserved_variable_advice(name) {
                format!(
                    "{name} cannot be forwarded, because it would change how Docker runs on the \
                     hosts; remove it from `environment`, and {alternative}"
                )
            } else {
                self.environment.push(item);
                continue;
            };
            self.add_error(&["environment", name], &error);
        }
    }

    fn read_mapping<'a>(
        &mut self,
        key_path: &[&str],
        value: &'a Value,
        example: &str,
    ) -> Vec<(String, &'a Value)> {
        if !value.is_mapping() && !value.is_null() {
            self.add_error(
                key_path,
                &format!(
                    "expected keys below {}, such as `{example}`",
                    key_path.join(".")
                ),
            );
        }
        mapping_entries(value).collect()
    }

    fn read_string_list(&mut self, key_path: &[&str], value: &Value) -> Vec<String> {
        let names: Vec<_> = list_items(value)
            .iter()
            .filter_map(scalar_to_string)
            .collect();
        if names.len() < list_items(value).len() {
            self.add_error(
                key_path,
                &format!("expected a list such as [a, b] for {}", key_path.join(".")),
            );
        }
        names
    }

    fn read_paths(&mut self, key: &str, value: &Value) -> Vec<String> {
        let mut paths = Vec::new();
        for path in self.read_string_list(&[key], value) {
            match resolve_in_project("", &path)
                .filter(|path| !path.is_empty() && !path.contains('*'))
            {
                Some(path) => paths.push(path),
                // An absolute path refers to a file on the hosts.
                None if key == "env_files" && path.starts_with('/') => paths.push(path),
                None => self.add_error(
                    &[key, &path],
                    &format!(
                        "{key}: expected a path inside the project directory, without wildcards, \
                         got {path:?}"
                    ),
                ),
            }
        }
        paths
    }

    /// Returns an error for each service in `sidecar.yaml` that is not among the `known` services.
    pub fn unknown_service_errors(&self, known: &[&str]) -> Vec<Problem> {
        let mut errors = Vec::new();
        for (host, services) in &self.hosts {
            let unknown = services
                .iter()
                .filter(|name| !known.contains(&name.as_str()));
            errors.extend(
                unknown
                    .map(|name| self.unknown_name_error("service", &["hosts", host, name], known)),
            );
        }
        let labelled = self.labels.iter().map(|label| &label.service);
        let unknown = labelled.filter(|name| !known.contains(&name.as_str()));
        errors.extend(
            unknown.map(|name| self.unknown_name_error("service", &["services", name], known)),
        );
        errors
    }

    pub fn is_listed_under_any_host(&self, service: &str) -> bool {
        self.services_under_hosts().any(|name| name == service)
    }

    /// Returns the service names that `sidecar.yaml` lists under any host.
    pub fn services_under_hosts(&self) -> impl Iterator<Item = &str> {
        let services = self.hosts.iter().flat_map(|(_, services)| services);
        services.map(String::as_str)
    }

    fn unknown_name_error(&self, kind: &str, key_path: &[&str], known: &[&str]) -> Problem {
        self.error_at(
            key_path,
            &unknown_name_message(kind, key_path.last().unwrap_or(&""), known),
        )
    }

    fn add_error(&mut self, key_path: &[&str], text: &str) {
        self.errors.push(self.error_at(key_path, text));
    }

    fn error_at(&self, key_path: &[&str], text: &str) -> Problem {
        self.error_in_line(self.line_of(key_path), text)
    }

    fn error_in_line(&self, line: Option<usize>, text: &str) -> Problem {
        let line = line
            .map(|line| format!(", line {line}"))
            .unwrap_or_default();
        Problem::failed("file", format!("{}{line}: {text}", self.file_name))
    }

    /// Returns the number of the line at which a nested key appears in the file. The YAML parser
    /// keeps no positions, so this searches the text for each key of `key_path` in turn.
    fn line_of(&self, key_path: &[&str]) -> Option<usize> {
        let is_in_word = |char: char| char.is_alphanumeric() || "-_.@/".contains(char);
        let mut found = None;
        for key in key_path {
            let mut lines = self.text.lines().enumerate().skip(found.unwrap_or(0));
            let (number, _) = lines.find(|(_, line)| {
                let code = line.split('#').next().unwrap_or_default();
                code.match_indices(key).any(|(at, _)| {
                    !code[..at].ends_with(is_in_word)
                        && !code[at + key.len()..].starts_with(is_in_word)
                })
            })?;
            found = Some(number);
        }
        Some(found? + 1)
    }
}

/// Formats an error for an unknown key or service, with a suggestion if one is similar.
pub fn unknown_name_message(kind: &str, name: &str, known: &[&str]) -> String {
    if kind == "service" && name.contains([',', ' ']) {
        return format!(
            "unknown service {name:?}; in sidecar.yaml, write several services as a list such as \
             [web, db]"
        );
    }
    match similar_names(name, known).first() {
        Some(meant) => format!("unknown {kind} {name:?}; did you mean {meant}?"),
        None => format!(
            "unknown {kind} {name:?}, expected one of: {}",
            known.join(", ")
        ),
    }
}

/// Normalises a string to a project name, as Compose does.
pub(crate) fn normalize_project_name(text: &str) -> String {
    let mut name = text.to_lowercase();
    name.retain(|char| char.is_ascii_alphanumeric() || "-_".contains(char));
    name.trim_start_matches(['-', '_']).to_owned()
}
