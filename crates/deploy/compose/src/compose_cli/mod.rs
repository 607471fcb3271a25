//! Runs Compose, which finds the Docker daemon and the project just as it does for the user's own
//! commands.

pub mod files;
mod installation;
pub mod output_cache;
pub(crate) mod override_path;
pub(crate) mod process;
pub mod variables;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
    rc::Rc,
};

use discovery::docker::project::STAND_IN_LABEL;
use problem::{Error, Problem};
use serde::Serialize;
use serde_json::Value;
use sys::subprocess::shell_words;

pub use self::{
    files::{ComposeFileSelection, ComposeFiles},
    output_cache::OutputCache,
    override_path::OverrideFile,
    variables::ComposeVariables,
};
use self::{
    output_cache::{CacheKey, CachedOutput, PersistedOutputKind, file_fingerprint},
    process::{CommandLine, run_capturing_stdout, run_with_timeout},
};
use crate::{errors::command_error, files::ForwardedVariables, project::Project};

/// Oldest supported version of Compose. It is the first one that supports the `!override` YAML tag.
const COMPOSE_VERSION_MIN: [u32; 3] = [2, 24, 4];
/// First version of Compose that leaves `depends_on` out of a service's config hash.
const FIRST_VERSION_WITHOUT_DEPENDENCY_HASH: [u32; 3] = [2, 29, 3];

/// Runs the Compose CLI with the flags that the user passed to sidecar.
#[derive(Debug)]
pub struct ComposeCli {
    line: CommandLine,
    env_files: Vec<PathBuf>,
    cache: Rc<RefCell<OutputCache>>,
    /// Fingerprints of the Compose binaries, or `None` if their location is unknown.
    installation: Option<Vec<String>>,
    /// Fingerprints of all files from which Compose reads the project. Only `sidecar up` knows
    /// these files, so other commands do not cache Compose output that depends on them.
    pub(crate) inputs: Option<Vec<String>>,
    /// The profiles to pass as `--profile` in the commands that sidecar suggests to the user.
    pub profiles: BTreeSet<String>,
    /// Whether this Compose version includes `depends_on` in the config hash. A container started
    /// with `--no-deps` then has a hash that a plain `up` does not expect. Such a version also
    /// recreates all dependents of a recreated service.
    pub hashes_dependencies: bool,
}

impl ComposeCli {
    pub async fn find_installed(
        project: Option<&str>,
        env_files: &[PathBuf],
        environment: &ForwardedVariables,
        cache: Rc<RefCell<OutputCache>>,
    ) -> Result<Self, Error> {
        let mut cause = "neither `docker compose` nor `docker-compose` could be run".to_owned();
        let mut compose = Self {
            line: CommandLine::default(),
            env_files: env_files.to_vec(),
            cache,
            installation: installation::binary_fingerprints(),
            inputs: None,
            profiles: BTreeSet::new(),
            hashes_dependencies: false,
        };
        for program in [&["docker", "compose"][..], &["docker-compose"]] {
            let line = CommandLine::new(program).with_args(["version", "--short"]);
            let key = compose.installation_cache_key(PersistedOutputKind::Version, &line.args);
            let Ok(version) = compose.cached_stdout(Some(key), &line, &[]).await else {
                continue;
            };
            let numbers = version
                .split(|char: char| !char.is_ascii_digit())
                .filter_map(|part| part.parse::<u32>().ok());
            // Treat a version string without numbers as a recent version, since some distributions
            // report `dev`.
            let is_before =
                |other: [u32; 3]| numbers.clone().next().is_some() && numbers.clone().lt(other);
            if is_before(COMPOSE_VERSION_MIN) {
                cause = format!("`{}` has version {}", program.join(" "), version.trim());
                continue;
            }
            compose.hashes_dependencies = is_before(FIRST_VERSION_WITHOUT_DEPENDENCY_HASH);
            compose.line = CommandLine::new(program)
                .with_args(project.into_iter().flat_map(|name| ["-p", name]))
                .with_args(flag_for_each_path("--env-file", env_files));
            compose.line.environment.clone_from(environment);
            return Ok(compose);
        }
        let version = COMPOSE_VERSION_MIN
            .map(|number| number.to_string())
            .join(".");
        let what = format!("this command needs Compose {version} or later");
        let problem = Problem::failed("compose", what);
        Err(Error::from(problem.with_cause(cause).with_remedy(
            "install Docker's package docker-compose-plugin",
        )))
    }

    /// Reads the project, with the services of all profiles.
    pub async fn read_project(&self, files: &[PathBuf]) -> Result<Project, Error> {
        let project = self
            .load_project_cached(files, self.project_cache_key("read", files, ""))
            .await;
        let mut project = match project {
            Ok(project) => project,
            Err(cause) => {
                let missing = self.missing_value_error(files).await;
                return Err(missing
                    .unwrap_or_else(|| command_error("Compose cannot read the project", &cause)));
            }
        };
        if let Some(directory) = files.first().and_then(|first| first.parent()) {
            project.mark_source_code_mounts(directory);
        }
        Ok(project)
    }

    /// Returns an error if Compose rejects the project only because forwarded variables have no
    /// value on this host, as with `${NAME:?}`.
    async fn missing_value_error(&self, files: &[PathBuf]) -> Option<Error> {
        let unset = Vec::from_iter(self.line.environment.unset_names());
        let is_valid_without = async |omitted: Option<&String>| {
            let mut line = self
                .command_with_files(files)
                .with_args(["config", "--quiet"]);
            let given = unset.iter().filter(|name| Some(**name) != omitted);
            let values = given.map(|name| ((*name).clone(), Some("1".to_owned())));
            line.environment.0.extend(values);
            run_capturing_stdout(&line, &[]).await.is_ok()
        };
        if unset.is_empty() || !is_valid_without(None).await {
            return None;
        }
        let mut required = Vec::new();
        for name in &unset {
            if !is_valid_without(Some(name)).await {
                required.push(name.as_str());
            }
        }
        let names = required.join(", ");
        let what = format!(
            "the project requires {names}, which is not set in this shell, and the host has no stored \
             value"
        );
        let problem = Problem::failed("variables", what)
            .with_remedy(format!("export {names}, and run the command again"));
        (!required.is_empty()).then(|| problem.into())
    }

    /// Returns the project with its variables not replaced; null if Compose cannot print that.
    pub(crate) async fn read_templates(&self, files: &[PathBuf]) -> Value {
        let arguments = [
            "--profile=*",
            "config",
            "--no-interpolate",
            "--no-consistency",
            "--format=json",
        ];
        let line = self.command_with_files(files).with_args(arguments);
        let document = run_capturing_stdout(&line, &[]).await.unwrap_or_default();
        sys::json::decode(&document).unwrap_or_default()
    }

    /// Returns the variables that Compose would use for a project in `directory`. Only the values
    /// of the `wanted` variables are guaranteed to be correct.
    pub async fn query_variables(&self, directory: &Path, wanted: &[&str]) -> ComposeVariables {
        let mut variables = ComposeVariables {
            env_files: self.env_files.clone(),
            forwarded: self.line.environment.clone(),
            environment_output: None,
        };
        let files = variables.env_file_paths(directory);
        if !variables.may_need_compose(wanted, &files) {
            return variables;
        }

        // Pass an empty project instead of the real one, since `COMPOSE_FILE` may name an override
        // file that does not exist yet.
        let empty = br#"{"name": "empty", "services": {}}"#;
        let directory = format!(
            "--project-directory={}",
            Path::new(".").join(directory).display()
        );
        let line = self.command_with_files(&["-".into()]).with_args([
            &directory,
            "config",
            "--environment",
        ]);
        let key = self.cache_key_for_files(&line.args, &files);
        variables.environment_output = self.cached_stdout(Some(key), &line, empty).await.ok();
        variables
    }

    /// Returns the services that `docker compose up` would start if `profiles` were enabled in
    /// addition to the profiles that are already active.
    pub async fn active_services(
        &self,
        project: &Project,
        files: &ComposeFiles,
        profiles: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let (mut profiles, mut active) = (profiles.clone(), BTreeSet::new());
        if project
            .services
            .values()
            .all(|service| service.profiles.is_empty())
        {
            return project.services.keys().cloned().collect();
        }
        let line = self
            .command_with_files(&files.user_files)
            .with_args(["config", "--services"]);
        let key = self.project_cache_key("active", &files.user_files, "");
        if let Ok(listed) = self.cached_stdout(key, &line, &[]).await {
            active.extend(listed.lines().map(str::to_owned));
        } else {
            // Compose rejected the project: a service depends on one in an inactive profile, which
            // is valid only with the override file. Read the active profiles from the variable
            // instead.
            const PROFILES_VARIABLE: &str = "COMPOSE_PROFILES";
            let variables = self
                .query_variables(&files.directory, &[PROFILES_VARIABLE])
                .await;
            let listed = variables.get(PROFILES_VARIABLE).unwrap_or_default();
            profiles.extend(listed.split(',').map(|profile| profile.trim().to_owned()));
        }
        for (name, service) in &project.services {
            let mut own = service.profiles.iter();
            if profiles.contains("*") || own.any(|profile| profiles.contains(profile)) {
                active.insert(name.clone());
            }
        }
        active
    }

    /// Reads the project together with the temporary override file `draft`, whose content is
    /// `text`. Fails if the project is invalid, or if Compose ignores the `!override` tag. An old
    /// Compose can get this far if its version could not be determined.
    pub async fn validate_override(
        &self,
        files: &ComposeFiles,
        draft: &Path,
        text: &str,
    ) -> Result<Project, Error> {
        let fail = |cause: &str| {
            command_error(
                "Compose rejected sidecar's override file, so nothing was changed",
                cause,
            )
        };
        let key = self.project_cache_key("validate", &files.user_files, text);
        let validated = self
            .load_project_cached(&files.user_files_followed_by(draft), key)
            .await;
        let validated = validated.map_err(|cause| fail(&cause))?;
        let mut stand_ins = validated
            .services
            .values()
            .filter(|service| service.label(STAND_IN_LABEL).is_some());
        match stand_ins.all(|stand_in| {
            stand_in.volumes.len() == 1 && stand_in.environment == stand_in.nginx_proxy_variables()
        }) {
            true => Ok(validated),
            false => Err(fail(
                "this version of Compose ignores `!override`; install a newer version",
            )),
        }
    }

    /// Returns each service's config hash. Compose gets the output of its own `config` command as
    /// input, rather than the original files. Otherwise version 2.40 would leave `env_file` out of
    /// the hash.
    pub async fn config_hashes(
        &self,
        validated: &Project,
    ) -> Result<BTreeMap<String, String>, Error> {
        let line = self.command_with_files(&["-".into()]).with_args([
            "--profile=*",
            "config",
            "--no-consistency",
            "--hash=*",
        ]);
        let key = self.installation_cache_key(
            PersistedOutputKind::Hashes,
            &(&validated.name, hashed_settings(validated)),
        );
        let listed = self
            .cached_stdout(Some(key), &line, validated.document.as_bytes())
            .await;
        let listed = listed.map_err(|cause| {
            command_error(
                "cannot tell which containers `docker compose up` will recreate",
                &cause,
            )
        })?;
        let pairs = listed.lines().filter_map(|line| line.split_once(' '));
        Ok(pairs
            .map(|(name, hash)| (name.to_owned(), hash.to_owned()))
            .collect())
    }

    async fn load_project_cached(
        &self,
        files: &[PathBuf],
        key: Option<CacheKey>,
    ) -> Result<Project, String> {
        let cached = self.run_cached(key, self.run_compose_config(files)).await?;
        let mut project = Project::parse(&cached.output)?;
        project.unset_variables = variables::parse_unset_variables(&cached.messages);
        Ok(project)
    }

    async fn run_compose_config(&self, files: &[PathBuf]) -> Result<CachedOutput, String> {
        let line =
            self.command_with_files(files)
                .with_args(["--profile=*", "config", "--format=json"]);
        let output = match run_with_timeout(line.to_command(), &[]).await {
            Ok(output) => output,
            Err(cause) => {
                // Enabling all profiles can fail if they conflict with each other. In that case,
                // validate the project with only the active profiles, and then read all of it
                // without consistency checks.
                let active = self
                    .command_with_files(files)
                    .with_args(["config", "--quiet"]);
                run_capturing_stdout(&active, &[])
                    .await
                    .map_err(|_| cause)?;
                run_with_timeout(line.with_args(["--no-consistency"]).to_command(), &[]).await?
            }
        };
        Ok(CachedOutput {
            output: String::from_utf8_lossy(&output.stdout).into_owned(),
            messages: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    async fn cached_stdout(
        &self,
        key: Option<CacheKey>,
        line: &CommandLine,
        input: &[u8],
    ) -> Result<String, String> {
        let run = async {
            run_capturing_stdout(line, input)
                .await
                .map(CachedOutput::from)
        };
        Ok(self.run_cached(key, run).await?.output)
    }

    /// Runs Compose, unless its output is cached. Failures are never cached.
    async fn run_cached(
        &self,
        key: Option<CacheKey>,
        run: impl Future<Output = Result<CachedOutput, String>>,
    ) -> Result<CachedOutput, String> {
        let Some(key) = key else {
            return run.await;
        };
        let known = self.cache.borrow().get(&key);
        let cached = match known {
            Some(cached) => cached,
            None => run.await?,
        };
        self.cache.borrow_mut().insert(key, cached.clone());
        Ok(cached)
    }

    /// Returns the cache key for a query that depends on no project file.
    fn installation_cache_key(
        &self,
        topic: PersistedOutputKind,
        input: &impl Serialize,
    ) -> CacheKey {
        CacheKey::new(
            &(topic, &self.installation, input),
            self.installation.is_some().then_some(topic),
        )
    }

    fn cache_key_for_files(&self, input: &impl Serialize, files: &[PathBuf]) -> CacheKey {
        let fingerprints = Vec::from_iter(files.iter().map(|file| file_fingerprint(file)));
        let directory = env::current_dir().unwrap_or_default().display().to_string();
        CacheKey::new(
            &(
                input,
                directory,
                &self.line.args,
                &self.line.environment,
                fingerprints,
            ),
            None,
        )
    }

    /// Returns the cache key for a query about the project. The key ignores the comments in the
    /// override file, which sidecar rewrites often and which do not affect Compose.
    fn project_cache_key(
        &self,
        kind: &str,
        files: &[PathBuf],
        override_text: &str,
    ) -> Option<CacheKey> {
        let settings = Vec::from_iter(override_text.lines().filter(|line| !line.starts_with('#')));
        Some(self.cache_key_for_files(&(kind, self.inputs.as_ref()?, settings), files))
    }

    /// Returns the Compose command prefix to show to the user.
    pub fn display_prefix(&self, files: &[PathBuf]) -> String {
        let profiles = self
            .profiles
            .iter()
            .map(|profile| format!("--profile={profile}"));
        shell_words::join(&self.command_with_files(files).with_args(profiles).args)
    }

    /// Like [`ComposeCli::display_prefix`], but for a `sidecar` subcommand, which takes
    /// the same flags.
    pub fn display_sidecar_command(&self, command: &str, files: &[PathBuf]) -> String {
        let line = self.display_prefix(files);
        let flags = line.find(" -").map_or("", |start| &line[start..]);
        format!("sidecar {command}{flags}")
    }

    /// Returns the Compose command line with a `-f` flag for each file.
    pub fn command_with_files(&self, files: &[PathBuf]) -> CommandLine {
        self.line.clone().with_args(flag_for_each_path("-f", files))
    }
}

/// Returns the services' settings without `build`. It is omitted because it does not affect the
/// config hash, and because it points to a scratch directory during preflight checks.
fn hashed_settings(project: &Project) -> Value {
    let mut document: Value = sys::json::decode(&project.document).unwrap_or_default();
    let mut services = document["services"].take();
    for (_, service) in services.as_object_mut().into_iter().flatten() {
        if let Some(settings) = service.as_object_mut() {
            settings.remove("build");
        }
    }
    services
}

fn flag_for_each_path(flag: &str, paths: &[PathBuf]) -> impl Iterator<Item = String> {
    paths
        .iter()
        .flat_map(move |path| [flag.to_owned(), path.display().to_string()])
}
