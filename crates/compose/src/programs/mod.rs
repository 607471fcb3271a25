//! Calls of Compose, which finds the engine and the project as the user's own commands do.

pub mod files;
pub(crate) mod process;
pub mod variables;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use discovery::docker::project::STAND_IN;
use host::programs::shell_words;
use problem::{Error, Problem};

use self::process::{CommandLine, run, within_timeout};
pub use self::{
    files::{Files, OverrideFile, Selection},
    variables::Variables,
};
use crate::{errors::program_error, files::Environment, project::Project};

/// First version of Compose that knows `!override`.
const COMPOSE_MIN: [u32; 3] = [2, 24, 4];
/// First version that leaves `depends_on` out of the hash of a service.
const HASH_WITHOUT_DEPENDENCIES: [u32; 3] = [2, 29, 3];

/// Compose, with the user's flags.
#[derive(Debug)]
pub struct Compose {
    line: CommandLine,
    env_files: Vec<PathBuf>,
    /// The `--profile` flags of the commands that the user is advised to run.
    pub profiles: BTreeSet<String>,
    /// Whether `--no-deps` gives a container another hash than a plain `up` expects. Such a version also recreates all
    /// dependents of a recreated service.
    pub hashes_dependencies: bool,
}

impl Compose {
    /// Returns Compose, and its variables for the current directory.
    pub async fn find(
        project: Option<&str>,
        env_files: &[PathBuf],
        environment: &Environment,
    ) -> Result<(Self, Variables), Error> {
        let mut cause = "neither `docker compose` nor `docker-compose` could be run".to_owned();
        for program in [&["docker", "compose"][..], &["docker-compose"]] {
            let mut compose = Self::new(program, project, env_files);
            compose.line.environment.clone_from(environment);
            let line = CommandLine::new(program).with(["version", "--short"]);
            // Each start of Compose takes a fifth of a second.
            let (version, variables) =
                tokio::join!(run(&line, &[]), compose.variables(Path::new(".")));
            let Ok(version) = version else {
                continue;
            };
            let numbers = version
                .split(|char: char| !char.is_ascii_digit())
                .filter_map(|part| part.parse::<u32>().ok());
            // Some distributions report `dev`.
            let is_before =
                |other: [u32; 3]| numbers.clone().next().is_some() && numbers.clone().lt(other);
            if is_before(COMPOSE_MIN) {
                cause = format!("`{}` has version {}", program.join(" "), version.trim());
                continue;
            }
            compose.hashes_dependencies = is_before(HASH_WITHOUT_DEPENDENCIES);
            return Ok((compose, variables));
        }
        let version = COMPOSE_MIN.map(|number| number.to_string()).join(".");
        let what = format!("this command needs Compose {version} or later");
        let problem = Problem::failed("compose", what);
        Err(Error::from(
            problem
                .because(cause)
                .fix("install Docker's package docker-compose-plugin"),
        ))
    }

    fn new(program: &[&str], project: Option<&str>, env_files: &[PathBuf]) -> Self {
        let line = CommandLine::new(program)
            .with(project.into_iter().flat_map(|name| ["-p", name]))
            .with(flags("--env-file", env_files));
        let env_files = env_files.to_vec();
        Self {
            line,
            env_files,
            profiles: BTreeSet::new(),
            hashes_dependencies: false,
        }
    }

    /// Reads the project, with the services of all profiles.
    pub async fn read(&self, files: &[PathBuf]) -> Result<Project, Error> {
        let project = self.config(files).await;
        let mut project =
            project.map_err(|cause| program_error("Compose cannot read the project", &cause))?;
        if let Some(directory) = files.first().and_then(|first| first.parent()) {
            project.find_sources(directory);
        }
        Ok(project)
    }

    /// Asks for the variables that Compose has for a project in this directory. It is given an empty project, since
    /// `COMPOSE_FILE` may name an override file that does not exist yet.
    pub async fn variables(&self, directory: &Path) -> Variables {
        let directory = format!(
            "--project-directory={}",
            Path::new(".").join(directory).display()
        );
        let line = self
            .with(&["-".into()])
            .with([&directory, "config", "--environment"]);
        let empty = br#"{"name": "empty", "services": {}}"#;
        Variables {
            env_files: self.env_files.clone(),
            forwarded: self.line.environment.clone(),
            of_compose: run(&line, empty).await.ok(),
        }
    }

    /// Returns the services that `up` starts by itself, and those that it starts with these profiles.
    pub async fn active(
        &self,
        project: &Project,
        files: &Files,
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
        let line = self.with(&files.of_user).with(["config", "--services"]);
        if let Ok(listed) = run(&line, &[]).await {
            active.extend(listed.lines().map(str::to_owned));
        } else {
            // A service requires one of an inactive profile, which only the override file makes valid.
            let listed = self
                .variables(&files.directory)
                .await
                .get("COMPOSE_PROFILES");
            let listed = listed.unwrap_or_default();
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

    /// Reads the project with the override file. A Compose of unknown version may ignore `!override`.
    pub async fn validate(&self, files: &[PathBuf]) -> Result<Project, Error> {
        let fail = |cause: &str| {
            program_error(
                "Compose rejected sidecar's override file, so nothing was changed",
                cause,
            )
        };
        let validated = self.config(files).await.map_err(|cause| fail(&cause))?;
        let mut stand_ins = validated
            .services
            .values()
            .filter(|service| service.label(STAND_IN).is_some());
        match stand_ins.all(|stand_in| {
            stand_in.volumes.len() == 1 && stand_in.environment == stand_in.virtual_variables()
        }) {
            true => Ok(validated),
            false => Err(fail(
                "this version of Compose ignores `!override`; install a newer version",
            )),
        }
    }

    /// Returns the hash of each service's settings. Compose gets its own output, since version 2.40 would leave out `env_file`.
    pub async fn hashes(&self, validated: &Project) -> Result<BTreeMap<String, String>, Error> {
        let line = self.with(&["-".into()]).with([
            "--profile=*",
            "config",
            "--no-consistency",
            "--hash=*",
        ]);
        let listed = run(&line, validated.document.as_bytes()).await;
        let listed = listed.map_err(|cause| {
            program_error(
                "cannot tell which containers `docker compose up` will recreate",
                &cause,
            )
        })?;
        let pairs = listed.lines().filter_map(|line| line.split_once(' '));
        Ok(pairs
            .map(|(name, hash)| (name.to_owned(), hash.to_owned()))
            .collect())
    }

    async fn config(&self, files: &[PathBuf]) -> Result<Project, String> {
        let line = self
            .with(files)
            .with(["--profile=*", "config", "--format=json"]);
        let output = match within_timeout(line.command(), &[]).await {
            Ok(output) => output,
            Err(cause) => {
                // Profiles may exclude each other. Then the project has to be valid only with the active ones.
                let active = self.with(files).with(["config", "--quiet"]);
                run(&active, &[]).await.map_err(|_| cause)?;
                within_timeout(line.with(["--no-consistency"]).command(), &[]).await?
            }
        };
        let mut project = Project::parse(&String::from_utf8_lossy(&output.stdout))?;
        project.unset_variables = variables::unset_in(&String::from_utf8_lossy(&output.stderr));
        Ok(project)
    }

    /// Returns the beginning of a command for the user.
    pub fn command_line(&self, files: &[PathBuf]) -> String {
        let profiles = self
            .profiles
            .iter()
            .map(|profile| format!("--profile={profile}"));
        shell_words::join(&self.with(files).with(profiles).args)
    }

    /// The same for a command of this program, which takes the same flags.
    pub fn own_command_line(&self, command: &str, files: &[PathBuf]) -> String {
        let line = self.command_line(files);
        let flags = line.find(" -").map_or("", |start| &line[start..]);
        format!("sidecar {command}{flags}")
    }

    /// The program and its flags.
    pub fn with(&self, files: &[PathBuf]) -> CommandLine {
        self.line.clone().with(flags("-f", files))
    }
}

fn flags(flag: &str, paths: &[PathBuf]) -> impl Iterator<Item = String> {
    paths
        .iter()
        .flat_map(move |path| [flag.to_owned(), path.display().to_string()])
}
