//! Reads what the laptop must know about the Compose files before a host can parse them: the
//! project name, and the files that they refer to.
//!
//! Everything else, including reporting errors in these files, is left to Compose on the hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, io,
    path::Path,
};

use compose::{
    files::names::{
        DEFAULT_COMPOSE_FILES, DEFAULT_OVERRIDE_FILES, OVERRIDE_HEADER, env_file_value,
    },
    rules::teardown::{VolumeDeclarations, VolumeName},
};
use discovery::parse_bool;
use sys::files::user_file;

use super::{
    builds::BuildSpec,
    settings::{SidecarYamlSettings, normalize_project_name},
    variables::{self, ComposeVariableScope, is_variable_name},
    yaml::{
        self, Value, YAML_FILE_BYTES_MAX, list_items, mapping_entries, resolve_in_project,
        resolve_relative,
    },
};

pub const PROJECT_NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// Variables that every login shell sets, which nobody expects to be forwarded to another machine.
const LOGIN_SHELL_VARIABLES: [&str; 8] = [
    "HOME", "HOSTNAME", "LANG", "PATH", "PWD", "SHELL", "TERM", "USER",
];

/// What the Compose files refer to. Paths are relative to the project directory.
#[derive(Debug, Default)]
pub struct ComposeReferences {
    pub name: String,
    pub name_source: ProjectNameSource,
    /// The directory of the first Compose file.
    pub base: String,
    /// The services that have no profile and are not jobs.
    pub services: Vec<String>,
    /// Variables that the files use, and whose current value exists only in this shell.
    pub shell_variables: BTreeSet<String>,
    /// The variables that the Compose files use, and those that env files use in the form
    /// `${NAME}`.
    pub(crate) used_variables: BTreeSet<String>,
    /// Variables used by services with `profiles`, each with those services. Such uses are not in
    /// `used_variables`.
    pub(crate) profile_variables: BTreeMap<String, BTreeSet<String>>,
    /// The forwarded variables in `image:` keys, each with the services whose image it selects.
    pub(crate) image_variables: BTreeMap<String, BTreeSet<String>>,
    /// The variables in the paths of env files, secrets and configs.
    pub(crate) path_variables: BTreeSet<String>,
    /// The forwarded variables for which an env file has a value too.
    pub(crate) defined_variables: BTreeSet<String>,
    pub(super) compose_files: BTreeSet<String>,
    pub(super) env_files: BTreeSet<String>,
    pub(super) label_files: BTreeSet<String>,
    /// The sources of bind mounts, secrets and env files that are relative to the project or to
    /// `~`.
    pub(crate) binds: Vec<LocalBindSource>,
    pub(super) builds: Vec<BuildSpec>,
    /// The declared volumes. Unlike Compose's output, this includes those that no service mounts.
    pub(crate) volumes: VolumeDeclarations,
    /// The files of secrets and configs.
    pub(super) secrets: BTreeSet<String>,
}

/// A path of the user's machine that plain Compose would give to a container.
#[derive(Debug)]
pub(crate) struct LocalBindSource {
    /// The source path, relative to the project directory. It may begin with `..` or `~`.
    pub(crate) source: String,
    /// The path in the container; empty for a secret or an env file.
    pub(crate) target: String,
    pub(super) is_read_only: bool,
}

/// Where the name of a project comes from, in order of precedence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ProjectNameSource {
    Settings,
    EnvFile,
    ComposeFile,
    #[default]
    Directory,
}

struct ComposeFileReader<'a> {
    root: &'a Path,
    scope: ComposeVariableScope,
    jobs: Vec<String>,
    /// The services that have no `image`, each paired with the service that it `extends`.
    extensions: Vec<(String, String)>,
    /// The top-level `volumes` of each file.
    volumes: Vec<Value>,
    found: ComposeReferences,
}

impl ComposeReferences {
    /// Reads the project's Compose files, and collects what they refer to. Compose also reads a
    /// file such as `compose.override.yaml` by default, so `is_sent` says whether such a file is
    /// uploaded to the hosts.
    pub fn find(
        root: &Path,
        settings: &SidecarYamlSettings,
        is_sent: &dyn Fn(&str) -> bool,
    ) -> io::Result<Self> {
        let mut reader = ComposeFileReader {
            root,
            scope: ComposeVariableScope::default(),
            jobs: Vec::new(),
            extensions: Vec::new(),
            volumes: Vec::new(),
            found: Self::default(),
        };
        reader.read_variables(settings);
        let files = reader.compose_files(settings, is_sent);
        let Some(first) = files.first().filter(|first| root.join(first).is_file()) else {
            let first = files
                .first()
                .map_or(DEFAULT_COMPOSE_FILES[0], String::as_str);
            return Err(io::Error::other(format!(
                "{} has no {first}; list the Compose files under `files` in sidecar.yaml",
                root.display()
            )));
        };
        let base = directory_of(first);
        let in_files = files.iter().fold(None, |name, file| {
            reader.read_compose_file(file, &base).or(name)
        });
        let sources = [
            (ProjectNameSource::Settings, settings.name.clone()),
            (
                ProjectNameSource::EnvFile,
                reader.variable(PROJECT_NAME_VARIABLE),
            ),
            (ProjectNameSource::ComposeFile, in_files),
        ];
        let (name_source, stated) = sources
            .into_iter()
            .find(|(_, name)| name.is_some())
            .unwrap_or_default();
        let name = match &stated {
            Some(name) => reader.scope.interpolate(name).unwrap_or_default(),
            None => root
                .join(&base)
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
        };
        let name = normalize_project_name(&name);
        if name.is_empty() {
            return Err(io::Error::other(
                "cannot determine the project name; set `name` in sidecar.yaml",
            ));
        }
        for name in ["COMPOSE_FILE", "COMPOSE_PROFILES", PROJECT_NAME_VARIABLE] {
            reader.record_variable_use(name, None);
        }
        for path in reader.found.env_files.clone() {
            let text = reader.read_text(&path);
            for line in text
                .lines()
                .map(str::trim)
                .filter(|line| !line.starts_with('#'))
            {
                // A bare name takes its value from the shell.
                let names =
                    variables::variable_names(line).chain(is_variable_name(line).then_some(line));
                names.for_each(|name| reader.record_if_shell_only(name));
                let braced = variables::variable_names(line)
                    .filter(|name| line.contains(&format!("${{{name}}}")));
                reader
                    .found
                    .used_variables
                    .extend(braced.map(str::to_owned));
            }
        }
        if env::var(PROJECT_NAME_VARIABLE).is_ok_and(|own| own == name) {
            reader.found.shell_variables.remove(PROJECT_NAME_VARIABLE);
        }
        let defined = settings
            .environment
            .iter()
            .filter(|name| reader.variable(name).is_some());
        reader.found.defined_variables = defined.cloned().collect();
        reader
            .found
            .services
            .retain(|name| !reader.jobs.contains(name));
        reader.merge_volumes(&name);
        reader.complete_image_variables(settings);
        Ok(Self {
            name,
            name_source,
            base,
            ..reader.found
        })
    }
}

impl ComposeFileReader<'_> {
    fn read_variables(&mut self, settings: &SidecarYamlSettings) {
        let in_shell = |name: &String| Some((name.clone(), env::var(name).ok()?));
        self.scope.forwarded = settings.environment.iter().filter_map(in_shell).collect();
        let mut paths = settings.env_files.clone();
        if paths.is_empty() {
            let base = settings
                .files
                .first()
                .map(|first| directory_of(first))
                .unwrap_or_default();
            paths.extend(resolve_in_project(&base, ".env"));
        }
        for path in paths.into_iter().filter(|path| !path.starts_with('/')) {
            if !settings.exclude.contains(&path) {
                self.scope.env_files += &format!("{}\n", self.read_text(&path));
            }
            self.found.env_files.insert(path);
        }
    }

    fn variable(&self, name: &str) -> Option<String> {
        env_file_value(&self.scope.env_files, name).filter(|value| !value.is_empty())
    }

    fn compose_files(
        &self,
        settings: &SidecarYamlSettings,
        is_sent: &dyn Fn(&str) -> bool,
    ) -> Vec<String> {
        if !settings.files.is_empty() {
            return settings.files.clone();
        }
        if let Some(listed) = self.variable("COMPOSE_FILE") {
            let listed = self.scope.interpolate(&listed).unwrap_or(listed);
            let separator = self.variable("COMPOSE_PATH_SEPARATOR");
            return listed
                .split(separator.as_deref().unwrap_or(":"))
                .filter_map(|path| resolve_in_project("", path))
                .collect();
        }
        let exists = |name: &&str| self.root.join(name).is_file();
        let main = DEFAULT_COMPOSE_FILES.into_iter().find(exists);
        let second = DEFAULT_OVERRIDE_FILES
            .into_iter()
            .filter(exists)
            .find(|name| is_sent(name));
        main.into_iter()
            .chain(main.and(second))
            .map(str::to_owned)
            .collect()
    }

    /// Reads a project file. Returns an empty string for a file that only the hosts have.
    fn read_text(&self, path: &str) -> String {
        user_file::read(&self.root.join(path), YAML_FILE_BYTES_MAX)
            .map(|text| text.to_string())
            .unwrap_or_default()
    }

    /// Reads a Compose file whose paths are relative to `base`, and returns its `name`.
    fn read_compose_file(&mut self, path: &str, base: &str) -> Option<String> {
        let text = self.read_text(path);
        if text.starts_with(OVERRIDE_HEADER) || !self.found.compose_files.insert(path.to_owned()) {
            return None;
        }
        let Ok(document) = yaml::parse(&text) else {
            self.found.volumes.is_incomplete |= text.contains("external");
            return None;
        };
        for (name, service) in mapping_entries(&document["services"]) {
            self.read_mounts(service, base);
            self.record_image_variables(&name, service);
            self.found
                .builds
                .extend(self.read_build_spec(&name, &service["build"], base));
            if service["profiles"].is_null() && !self.found.services.contains(&name) {
                self.found.services.push(name);
            }
        }
        for (_, secret) in
            mapping_entries(&document["secrets"]).chain(mapping_entries(&document["configs"]))
        {
            let files = self.record_referenced_files(&secret["file"], base);
            self.found.secrets.extend(files);
        }
        for included in self.project_paths(&document["include"], base) {
            let base = directory_of(&included);
            self.found
                .env_files
                .extend(resolve_in_project(&base, ".env"));
            self.read_compose_file(&included, &base);
        }
        self.volumes.push(document["volumes"].clone());
        self.collect_from_document(&document, base);
        document["name"].as_str().map(str::to_owned)
    }

    /// Merges the top-level `volumes` of all Compose files. `project` is needed because a volume's
    /// name may use `${COMPOSE_PROJECT_NAME}`.
    fn merge_volumes(&mut self, project: &str) {
        self.scope
            .forwarded
            .insert(PROJECT_NAME_VARIABLE.to_owned(), project.to_owned());
        for (key, volume) in self.volumes.iter().flat_map(mapping_entries) {
            let declared = self.found.volumes.volumes.entry(key).or_default();
            let external = &volume["external"];
            if !external.is_null() {
                let text = external
                    .as_str()
                    .and_then(|text| self.scope.interpolate(text));
                declared.is_external =
                    *external != false && text.as_deref().and_then(parse_bool) != Some(false);
            }
            // Older Compose files give the name as `external.name`.
            if let Some(name) = yaml::scalar_to_string(&volume["name"])
                .or_else(|| yaml::scalar_to_string(&external["name"]))
            {
                declared.name = self
                    .scope
                    .interpolate(&name)
                    .map_or(VolumeName::Unknown, VolumeName::Fixed);
            }
        }
    }

    fn record_image_variables(&mut self, name: &str, service: &Value) {
        if let Some(image) = service["image"].as_str() {
            for variable in self.scope.referenced_variables(image) {
                self.found
                    .image_variables
                    .entry(variable)
                    .or_default()
                    .insert(name.to_owned());
            }
        } else if let Some(base) = extended_service(service) {
            self.extensions.push((name.to_owned(), base));
        }
    }

    /// Completes `image_variables` once all files are read. It drops the variables that are not
    /// forwarded to the hosts, and adds the services that inherit their image through `extends`.
    fn complete_image_variables(&mut self, settings: &SidecarYamlSettings) {
        let variables = &mut self.found.image_variables;
        variables.retain(|name, _| settings.environment.contains(name));
        for services in variables.values_mut() {
            while let Some((derived, _)) = self
                .extensions
                .iter()
                .find(|(derived, base)| services.contains(base) && !services.contains(derived))
            {
                services.insert(derived.clone());
            }
        }
    }

    fn read_mounts(&mut self, service: &Value, base: &str) {
        for mount in list_items(&service["volumes"]) {
            let text = |value: &Value| self.scope.interpolate(value.as_str()?);
            let short = text(mount).unwrap_or_default();
            let mut parts = short.split(':').map(str::to_owned);
            let source = text(&mount["source"])
                .or_else(|| parts.next())
                .unwrap_or_default();
            let target = text(&mount["target"])
                .or_else(|| parts.next())
                .unwrap_or_default();
            let is_read_only = mount["read_only"] == true
                || parts.any(|mode| mode.split(',').any(|flag| flag == "ro"));
            if source.starts_with(['.', '~']) {
                self.found.binds.push(LocalBindSource {
                    source: resolve_relative(base, &source),
                    target,
                    is_read_only,
                });
            }
        }
    }

    /// Returns the project paths of the env files, secrets or configs that `value` names. Relative
    /// paths that lead outside the project are recorded in `binds`.
    fn record_referenced_files(&mut self, value: &Value, base: &str) -> Vec<String> {
        let names = raw_strings(value).flat_map(variables::variable_names);
        self.found.path_variables.extend(names.map(str::to_owned));
        for text in self
            .interpolated_strings(value)
            .into_iter()
            .filter(|text| !text.starts_with('/') && resolve_in_project(base, text).is_none())
        {
            self.found.binds.push(LocalBindSource {
                source: resolve_relative(base, &text),
                target: String::new(),
                is_read_only: true,
            });
        }
        self.project_paths(value, base)
    }

    fn read_build_spec(&self, service: &str, build: &Value, base: &str) -> Option<BuildSpec> {
        let text =
            |value: &Value, default| self.scope.interpolate(value.as_str().unwrap_or(default));
        let context = build.get("context").unwrap_or(build);
        let context =
            resolve_in_project(base, &text(context, ".")?).filter(|_| !build.is_null())?;
        let path = resolve_in_project(&context, &text(&build["dockerfile"], "Dockerfile")?)?;
        let inline = build["dockerfile_inline"].as_str().map(str::to_owned);
        Some(BuildSpec::new(
            service,
            context,
            &path,
            &inline.unwrap_or_else(|| self.read_text(&path)),
        ))
    }

    fn collect_from_document(&mut self, document: &Value, base: &str) {
        let mut rest = document.clone();
        let services = rest
            .as_mapping_mut()
            .and_then(|keys| keys.remove("services"))
            .unwrap_or_default();
        let extended = Vec::from_iter(
            mapping_entries(&services).filter_map(|(_, service)| extended_service(service)),
        );
        for (name, service) in mapping_entries(&services) {
            let is_optional = !service["profiles"].is_null() && !extended.contains(&name);
            self.collect_references(service, base, is_optional.then_some(&name));
        }
        self.collect_references(&rest, base, None);
    }

    /// Records the variables and files that `value` refers to. The search is recursive, since YAML
    /// anchors can be anywhere. The YAML parser limits the nesting, which bounds the recursion.
    /// `optional` is the name of the enclosing service if that service has `profiles`.
    fn collect_references(&mut self, value: &Value, base: &str, optional: Option<&str>) {
        variables::variable_names(value.as_str().unwrap_or_default())
            .for_each(|name| self.record_variable_use(name, optional));
        value
            .as_sequence()
            .into_iter()
            .flatten()
            .for_each(|item| self.collect_references(item, base, optional));
        for (key, value) in mapping_entries(value) {
            if key == "env_file" {
                let files = self.record_referenced_files(value, base);
                self.found.env_files.extend(files);
            } else if key == "label_file" {
                let files = self.project_paths(value, base);
                self.found.label_files.extend(files);
            } else if key == "environment" || key == "args" {
                let listed = list_items(value).iter().filter_map(yaml::scalar_to_string);
                let unset = mapping_entries(value)
                    .filter_map(|(name, value)| value.is_null().then_some(name));
                for name in listed.chain(unset).filter(|name| is_variable_name(name)) {
                    self.record_variable_use(&name, optional);
                }
            } else if key == "extends" {
                let own = self.found.services.len();
                for extended in self.project_paths(&value["file"], base) {
                    self.read_compose_file(&extended, &directory_of(&extended));
                }
                self.found.services.truncate(own);
            } else if value["condition"].as_str() == Some("service_completed_successfully") {
                self.jobs.push(key);
            }
            self.collect_references(value, base, optional);
        }
    }

    fn record_variable_use(&mut self, name: &str, optional: Option<&str>) {
        match optional {
            Some(service) => self
                .found
                .profile_variables
                .entry(name.to_owned())
                .or_default()
                .insert(service.to_owned()),
            None => self.found.used_variables.insert(name.to_owned()),
        };
        self.record_if_shell_only(name);
    }

    fn record_if_shell_only(&mut self, name: &str) {
        let own = env::var(name).ok();
        if own.is_some()
            && own != self.scope.get(name)
            && own != env_file_value(&self.scope.env_files, name)
            && !LOGIN_SHELL_VARIABLES.contains(&name)
        {
            self.found.shell_variables.insert(name.to_owned());
        }
    }

    /// The paths inside the project that a value names.
    fn project_paths(&self, value: &Value, base: &str) -> Vec<String> {
        self.interpolated_strings(value)
            .iter()
            .filter_map(|text| resolve_in_project(base, text))
            .collect()
    }

    fn interpolated_strings(&self, value: &Value) -> Vec<String> {
        raw_strings(value)
            .filter_map(|text| self.scope.interpolate(text))
            .collect()
    }
}

fn extended_service(service: &Value) -> Option<String> {
    let extends = &service["extends"];
    yaml::scalar_to_string(extends.get("service").unwrap_or(extends))
}

fn directory_of(path: &str) -> String {
    path.rsplit_once('/').unwrap_or_default().0.to_owned()
}

/// Returns the strings in a value that is a string, a list, or a list of `path:` entries.
fn raw_strings(value: &Value) -> impl Iterator<Item = &str> {
    let texts = list_items(value)
        .iter()
        .flat_map(|item| list_items(item.get("path").unwrap_or(item)));
    texts.filter_map(Value::as_str)
}
