//! Calls of Compose, and questions to the engine. They find it as the user's own commands do.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
};

use catalog::Timestamp;
use discovery::docker::{
    choice::FILES,
    project::{ACCEPTED_COPY, DATA, NAME, SERVICES, STAND_IN},
};
use docker::{
    ContainerMount, ContainerState, Description, DockerClient, EngineError, Filter, HealthState,
};
use documents::{StandInDirectory, selection::short_id};
use problem::{Problem, shell_word};

use crate::{
    Failure,
    contents::{may_hold_data, resolved},
    files::Files,
    process::{TIMEOUT, run},
    project::Project,
    storage::{Place, Usage},
    targets,
    variables::Variables,
};

/// First version of Compose that knows `!override`.
const COMPOSE_MIN: [u32; 3] = [2, 24, 4];
/// What `docker` and Compose say, in lower case, to a user who may not open the engine's socket.
const SOCKET_DENIED: &str = "permission denied while trying to connect to the docker";

/// Compose's label with the name of a container's service.
pub(crate) const SERVICE: &str = "com.docker.compose.service";
/// Leaves out the containers of `docker compose run`.
const NO_ONE_OFF: Filter<'_> = Filter::Label("com.docker.compose.oneoff=False");

/// Compose, with the user's flags.
#[derive(Debug)]
pub struct Compose {
    words: Vec<String>,
    env_files: Vec<PathBuf>,
}

/// A container of the project on this host, running or not.
#[derive(Debug, Clone, Default)]
pub struct LocalContainer {
    /// Its ID as an instance.
    pub id: String,
    pub name: String,
    pub service: String,
    pub is_stand_in: bool,
    /// Whether it runs, is paused, or waits for a restart.
    pub is_running: bool,
    pub status: ContainerState,
    pub exit_code: i64,
    /// Number of restarts by the engine.
    pub restarts: u64,
    /// The state of its `healthcheck`.
    pub health: HealthState,
    /// Output of the last run of that check.
    pub health_output: String,
    pub(crate) exposes_ports: bool,
    /// Whether it has a published port or a fixed address.
    pub has_fixed_place: bool,
    pub has_writable_mount: bool,
    /// The places in which it may store data.
    pub(crate) usages: Vec<Usage>,
    /// The variables that tell its program where the data is, such as `PGDATA`, each with that path.
    pub(crate) path_variables: Vec<(String, String)>,
    /// Its start if it runs, or else its end; `None` if it has never run.
    pub(crate) last_run: Option<Timestamp>,
    /// ID of a volume for data without a name, such as one that only its image declares.
    pub anonymous_volume: Option<String>,
    /// Whether it has the labels that an override file gives to a local service.
    pub has_labels: bool,
    /// The services that these labels announce.
    pub announced: Vec<String>,
    pub is_accepted_copy: bool,
    /// Time of its creation, in RFC 3339.
    pub created: String,
    /// The files with which Compose has created it.
    pub files: Vec<PathBuf>,
    /// Compose recreates it when the settings of its service have another hash.
    pub(crate) hash: String,
    pub image: Option<String>,
    pub(crate) entrypoint: Vec<String>,
    /// The names that an override file has linked, each with its [target](crate::links).
    pub(crate) links: BTreeMap<String, String>,
    /// The targets among its aliases.
    pub(crate) targets: BTreeSet<String>,
    /// Its present addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// The addresses in its settings.
    pub(crate) fixed_addresses: Vec<IpAddr>,
}

/// A project with its override file.
#[derive(Debug)]
pub struct Validated {
    pub project: Project,
    /// The output of `config`.
    document: String,
}

impl LocalContainer {
    pub(crate) fn new(project: &str, container: &Description) -> Self {
        let (state, config) = (&container.state, &container.config);
        let (networks, mounts) = (&container.network_settings, container.mounts());
        let label = |name| config.label(name).unwrap_or_default();
        let created = time(&container.created).unwrap_or(Timestamp::EPOCH);
        let fixed_addresses: Vec<_> = networks.fixed_addresses().collect();
        Self {
            id: short_id(&container.id).to_owned(),
            name: container.name().to_owned(),
            service: label(SERVICE).to_owned(),
            is_stand_in: config.label(STAND_IN).is_some(),
            is_running: state.running,
            status: state.status.clone(),
            exit_code: state.exit_code,
            restarts: container.restart_count,
            health: state.health.status,
            health_output: state.health.output().to_owned(),
            exposes_ports: container.exposes_ports(),
            has_fixed_place: container.publishes_ports() || !fixed_addresses.is_empty(),
            has_writable_mount: mounts
                .iter()
                .any(|mount| mount.is_data_volume() || mount.is_writable_bind()),
            usages: mounts
                .iter()
                .filter_map(|mount| usage(label(SERVICE), mount, created))
                .collect(),
            path_variables: path_variables(&config.env),
            last_run: time(&state.started_at).max(time(&state.finished_at)),
            anonymous_volume: mounts
                .iter()
                .find(|mount| mount.is_data_volume() && mount.is_anonymous())
                .map(|mount| mount.name.clone()),
            has_labels: config.label(NAME).is_some(),
            announced: label(SERVICES)
                .split_terminator(',')
                .map(str::to_owned)
                .collect(),
            is_accepted_copy: label(DATA) == ACCEPTED_COPY,
            created: container.created.clone(),
            files: label(FILES).split(',').map(PathBuf::from).collect(),
            hash: label("com.docker.compose.config-hash").to_owned(),
            image: config.image.clone(),
            entrypoint: config.entrypoint.clone(),
            links: networks
                .links()
                .filter_map(|link| targets::parse_link(link, project))
                .collect(),
            targets: networks
                .aliases()
                .filter_map(|alias| targets::parse_alias(alias, project))
                .collect(),
            addresses: networks.addresses().collect(),
            fixed_addresses,
        }
    }

    /// Whether Compose has created it without the settings of an override file.
    pub fn is_uncovered(&self) -> bool {
        !self.has_labels && !self.is_stand_in
    }

    /// Whether its program exists now.
    pub fn is_up(&self) -> bool {
        self.is_running && self.status != ContainerState::Restarting
    }

    pub fn has_succeeded(&self) -> bool {
        self.status == ContainerState::Exited && self.exit_code == 0
    }

    /// The tag of its image; empty if it has none.
    pub(crate) fn version(&self) -> &str {
        let last_part = self
            .image
            .as_deref()
            .and_then(|image| image.rsplit('/').next());
        let tag = last_part.and_then(|part| part.rsplit_once(':'));
        tag.map_or("", |(_, tag)| tag)
    }
}

impl Compose {
    /// Returns Compose, and its variables for the current directory.
    pub async fn find(
        project: Option<&str>,
        env_files: &[PathBuf],
    ) -> Result<(Self, Variables), Failure> {
        let mut cause = "neither `docker compose` nor `docker-compose` runs".to_owned();
        for program in [&["docker", "compose"][..], &["docker-compose"]] {
            let compose = Self::new(program, project, env_files);
            let words = [program, &["version", "--short"]].concat();
            // Each start of Compose takes a fifth of a second.
            let (version, variables) =
                tokio::join!(run(&words, &[]), compose.variables(Path::new(".")));
            let Ok(version) = version else {
                continue;
            };
            let numbers = version
                .split(|char: char| !char.is_ascii_digit())
                .filter_map(|part| part.parse::<u32>().ok());
            // Some distributions report `dev`.
            if numbers.clone().next().is_some() && numbers.lt(COMPOSE_MIN) {
                cause = format!("`{}` has version {}", program.join(" "), version.trim());
                continue;
            }
            return Ok((compose, variables));
        }
        let version = COMPOSE_MIN.map(|number| number.to_string()).join(".");
        let problem = Problem::failed(
            "compose",
            format!("this command needs Compose {version} or later"),
        );
        Err(Failure::of(
            problem
                .because(cause)
                .fix("install Docker's package docker-compose-plugin"),
        ))
    }

    fn new(program: &[&str], project: Option<&str>, env_files: &[PathBuf]) -> Self {
        let mut words = Vec::from_iter(program.iter().map(ToString::to_string));
        if let Some(name) = project {
            words.extend(["-p".to_owned(), name.to_owned()]);
        }
        words.extend(flags("--env-file", env_files));
        let env_files = env_files.to_vec();
        Self { words, env_files }
    }

    /// Reads the project, with the services of all profiles.
    pub async fn read(&self, files: &[PathBuf]) -> Result<Project, Failure> {
        let project = self.config(files).await;
        let Validated { mut project, .. } =
            project.map_err(|cause| failure("Compose cannot read the project", &cause))?;
        if let Some(directory) = files.first().and_then(|first| first.parent()) {
            project.find_sources(directory);
        }
        Ok(project)
    }

    /// Asks for the variables that Compose has for a project in this directory. It is given an empty project, since
    /// `COMPOSE_FILE` may name an override file that does not exist yet.
    async fn variables(&self, directory: &Path) -> Variables {
        let mut words = self.with(&["-".into()]);
        words.push(format!(
            "--project-directory={}",
            Path::new(".").join(directory).display()
        ));
        words.extend(["config", "--environment"].map(str::to_owned));
        let empty = br#"{"name": "empty", "services": {}}"#;
        Variables {
            env_files: self.env_files.clone(),
            of_compose: run(&words, empty).await.ok(),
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
        let mut words = self.with(&files.of_user);
        words.extend(["config", "--services"].map(str::to_owned));
        if let Ok(listed) = run(&words, &[]).await {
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
    pub async fn validate(&self, files: &[PathBuf]) -> Result<Validated, Failure> {
        let fail = |cause: &str| {
            failure(
                "Compose rejects the override file, so nothing was changed",
                cause,
            )
        };
        let validated = self.config(files).await.map_err(|cause| fail(&cause))?;
        let mut stand_ins = validated
            .project
            .services
            .values()
            .filter(|service| service.label(STAND_IN).is_some());
        match stand_ins.all(|stand_in| {
            stand_in.volumes.len() == 1 && stand_in.environment == stand_in.virtual_variables()
        }) {
            true => Ok(validated),
            false => Err(fail(
                "it merges the stand-ins with their services; install a newer version",
            )),
        }
    }

    /// Returns the hash of each service's settings. Compose gets its own output, since version 2.40 would leave out `env_file`.
    pub async fn hashes(&self, validated: &Validated) -> Result<BTreeMap<String, String>, Failure> {
        let mut words = self.with(&["-".into()]);
        words.extend(["--profile=*", "config", "--no-consistency", "--hash=*"].map(str::to_owned));
        let listed = run(&words, validated.document.as_bytes()).await;
        let listed = listed
            .map_err(|cause| failure("cannot tell which containers `up` recreates", &cause))?;
        let pairs = listed.lines().filter_map(|line| line.split_once(' '));
        Ok(pairs
            .map(|(name, hash)| (name.to_owned(), hash.to_owned()))
            .collect())
    }

    async fn config(&self, files: &[PathBuf]) -> Result<Validated, String> {
        let mut words = self.with(files);
        words.extend(["--profile=*", "config", "--format=json"].map(str::to_owned));
        let document = match run(&words, &[]).await {
            Ok(document) => document,
            Err(cause) => {
                // Profiles may exclude each other. Then the project has to be valid only with the active ones.
                let mut active = self.with(files);
                active.extend(["config", "--quiet"].map(str::to_owned));
                run(&active, &[]).await.map_err(|_| cause)?;
                words.push("--no-consistency".to_owned());
                run(&words, &[]).await?
            }
        };
        let project = Project::parse(&document)?;
        Ok(Validated { project, document })
    }

    /// Returns the beginning of a command for the user.
    pub fn command_line(&self, files: &[PathBuf]) -> String {
        Vec::from_iter(self.with(files).iter().map(|word| shell_word(word))).join(" ")
    }

    pub(crate) fn with(&self, files: &[PathBuf]) -> Vec<String> {
        self.words
            .iter()
            .cloned()
            .chain(flags("-f", files))
            .collect()
    }
}

fn flags(flag: &str, paths: &[PathBuf]) -> impl Iterator<Item = String> {
    paths
        .iter()
        .flat_map(move |path| [flag.to_owned(), path.display().to_string()])
}

/// Returns the client for all requests of one command.
pub fn docker() -> DockerClient {
    DockerClient::of_command_line(TIMEOUT)
}

/// The label that Compose gives to all things of a project, with its value.
pub(crate) fn project_label(project: &str) -> String {
    format!("com.docker.compose.project={project}")
}

pub async fn containers(
    docker: &DockerClient,
    project: &str,
) -> Result<Vec<LocalContainer>, Failure> {
    let label = project_label(project);
    let described = describe_all(docker, &[Filter::Label(&label), NO_ONE_OFF]).await?;
    let local = |container| LocalContainer::new(project, container);
    Ok(described.iter().map(local).collect())
}

/// Returns `None` for a mount that holds no data.
fn usage(service: &str, mount: &ContainerMount, since: Timestamp) -> Option<Usage> {
    let source = Path::new(&mount.source);
    let place = if mount.is_writable_bind() && may_hold_data(source) {
        Place::Path(resolved(source))
    } else if !mount.is_data_volume() {
        return None;
    } else if mount.is_anonymous() {
        Place::Anonymous(mount.name.clone())
    } else {
        Place::Volume(mount.name.clone())
    };
    Some(Usage {
        service: service.to_owned(),
        path: mount.destination.clone(),
        place,
        since,
        is_former: false,
    })
}

fn path_variables(environment: &[String]) -> Vec<(String, String)> {
    let variables = environment.iter().filter_map(|entry| entry.split_once('='));
    let paths = variables.filter(|(name, value)| name.contains("DATA") && value.starts_with('/'));
    paths
        .map(|(name, path)| (name.to_owned(), path.to_owned()))
        .collect()
}

/// The engine gives the year 1 for "never".
fn time(text: &str) -> Option<Timestamp> {
    text.parse().ok().filter(|time| *time > Timestamp::EPOCH)
}

/// Returns the running containers of all projects that have a mount at one of these paths.
pub(crate) async fn containers_with_mounts(
    docker: &DockerClient,
    paths: &[&str],
) -> Result<Vec<LocalContainer>, Failure> {
    let mut filters = vec![Filter::Running, NO_ONE_OFF];
    filters.extend(paths.iter().copied().map(Filter::MountAt));
    let described = describe_all(docker, &filters).await?;
    let local = |container| LocalContainer::new("", container);
    Ok(described.iter().map(local).collect())
}

/// Fails if `docker` leads to another engine than the one with this identity, which the agent watches.
pub async fn require_engine(docker: &DockerClient, identity: &[String]) -> Result<(), Failure> {
    // The other requests report an engine that is away.
    let own = docker.info().await.unwrap_or_default().identity();
    if own
        .iter()
        .zip(identity)
        .all(|(own, watched)| own == watched)
    {
        return Ok(());
    }
    let problem = Problem::failed("compose", "`docker` leads to another engine than the agent watches, so nothing was changed")
        .because(format!("it reaches {}, and the agent {}", own.join(" "), identity.join(" ")))
        .fix("run the command on the engine's host, with an agent that watches it; or unset DOCKER_HOST and DOCKER_CONTEXT, and run `docker context use default`");
    Err(Failure::of(problem))
}

/// Adds the subnets of the external networks in which a service has a fixed address.
pub async fn describe_networks(docker: &DockerClient, project: &mut Project) {
    for key in project.undescribed_networks() {
        // `up` reports a missing network.
        if let Some(network) = project.networks.get_mut(&key)
            && let Ok(described) = docker.network(&network.name).await
        {
            network.add_description(&described);
        }
    }
}

/// Returns the path at which the engine finds the agent's directory for stand-ins.
pub async fn host_path(
    docker: &DockerClient,
    directory: &StandInDirectory,
) -> Result<String, Failure> {
    let agent = match &directory.container {
        Some(id) => describe_all(docker, &[Filter::Id(id)]).await?.pop(),
        None => None,
    };
    // An engine that does not know the agent's container runs in it too.
    let Some(agent) = agent else {
        return Ok(directory.path.clone());
    };
    let mounts = agent.mounts();
    let covering = mounts.iter().filter_map(|mount| {
        let rest = Path::new(&directory.path)
            .strip_prefix(&mount.destination)
            .ok()?;
        Some((Path::new(&mount.source), rest))
    });
    match covering.min_by_key(|(_, rest)| rest.as_os_str().len()) {
        Some((source, rest)) if source.is_absolute() => Ok(source.join(rest).display().to_string()),
        _ => {
            let problem = Problem::failed("agent", "stand-ins cannot reach the agent's container")
                .because(format!("{} is in no volume", directory.path))
                .fix("start it with a volume for its state directory: -v sidecar:/var/lib/sidecar");
            Err(Failure::of(problem))
        }
    }
}

async fn describe_all(
    docker: &DockerClient,
    filters: &[Filter<'_>],
) -> Result<Vec<Description>, Failure> {
    let described = docker.describe_all(filters).await;
    described.map_err(|error| engine_failure("cannot list the containers of this host", &error))
}

/// Returns the failure of a request to the engine.
pub(crate) fn engine_failure(what: &str, error: &EngineError) -> Failure {
    failure(what, &cause_of(error))
}

/// Has the engine's whole message, whose end is often the reason, and not the path of the request.
pub(crate) fn cause_of(error: &EngineError) -> String {
    let (message, status) = match error {
        EngineError::NotFound { message, .. } => (message, 404),
        EngineError::Status {
            message, status, ..
        } => (message, status.as_u16()),
        _ => return error.to_string(),
    };
    format!(
        "{} (engine, status {status})",
        message.trim().replace('\n', " ")
    )
}

/// Returns the failure of a call of `docker` or Compose, whose message is the `cause`.
pub(crate) fn failure(what: &str, cause: &str) -> Failure {
    let problem = Problem::failed("compose", what);
    // That message quotes the whole request, which would hide the remedy.
    if cause.to_lowercase().contains(SOCKET_DENIED) {
        let problem = problem.because("this user has no permission to use Docker's socket");
        return Failure::of(problem.fix("repeat the command with sudo"));
    }
    Failure::of(problem.because(cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denied_socket_gets_the_hint_at_sudo() {
        let advises_sudo = |cause: &str| match failure("cannot list the containers", cause) {
            Failure::Failed(problem) => problem.advice().contains("sudo"),
            Failure::Usage(text) => panic!("{text}"),
        };
        for cause in [
            "Got permission denied while trying to connect to the Docker daemon socket at unix:///var/run/docker.sock",
            "permission denied while trying to connect to the docker API at unix:///var/run/docker.sock",
        ] {
            assert!(advises_sudo(cause), "{cause}");
        }
        for cause in [
            "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. Is the docker daemon running?",
            "exec /entrypoint.sh: permission denied",
        ] {
            assert!(!advises_sudo(cause), "{cause}");
        }
    }
}
