//! Calls of Compose and of `docker`. They find the engine as the user's own commands do.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
};

use catalog::Timestamp;
use discovery::docker::{
    ContainerMount,
    choice::FILES,
    project::{ACCEPTED_COPY, DATA, NAME, SERVICES, STAND_IN},
};
use documents::{StandInDirectory, selection::short_id};
use problem::{Problem, shell_word};
use serde_json::Value;

use crate::{
    Failure,
    contents::{may_hold_data, resolved},
    files::Files,
    networks,
    process::run,
    project::Project,
    storage::{Place, Usage},
    targets,
    variables::Variables,
};

/// First version of Compose that knows `!override`.
const COMPOSE_MIN: [u32; 3] = [2, 24, 4];
/// What `docker` and Compose say, in lower case, to a user who may not open the engine's socket.
const SOCKET_DENIED: &str = "permission denied while trying to connect to the docker";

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
    /// The engine's word, such as `created`, `restarting` or `exited`.
    pub status: String,
    pub exit_code: i64,
    /// Number of restarts by the engine.
    pub restarts: u64,
    /// `starting`, `healthy` or `unhealthy`; empty without a `healthcheck`.
    pub health: String,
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
    pub(crate) entrypoint: Value,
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
    /// Whether Compose has created it without the settings of an override file.
    pub fn is_uncovered(&self) -> bool {
        !self.has_labels && !self.is_stand_in
    }

    /// Whether its program exists now.
    pub fn is_up(&self) -> bool {
        self.is_running && self.status != "restarting"
    }

    pub fn has_succeeded(&self) -> bool {
        self.status == "exited" && self.exit_code == 0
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

pub async fn containers(project: &str) -> Result<Vec<LocalContainer>, Failure> {
    let of_project = format!("--filter=label=com.docker.compose.project={project}");
    let inspected = inspect(&[
        &of_project,
        "--filter=label=com.docker.compose.oneoff=False",
    ])
    .await?;
    Ok(local_containers(project, &inspected))
}

/// The same for the containers with these IDs.
pub(crate) async fn describe(project: &str, ids: &[&str]) -> Result<Vec<LocalContainer>, Failure> {
    let inspected = descriptions(ids).await;
    let inspected = inspected.map_err(|cause| failure("cannot inspect a container", &cause))?;
    Ok(local_containers(project, &inspected))
}

fn local_containers(project: &str, inspected: &[Value]) -> Vec<LocalContainer> {
    let containers = inspected.iter().map(|container| {
        let labels = &container["Config"]["Labels"];
        let mounts = ContainerMount::list(&container["Mounts"]);
        let service = text(&labels["com.docker.compose.service"]);
        let created = time(&container["Created"]).unwrap_or(Timestamp::EPOCH);
        let networks = container["NetworkSettings"]["Networks"].as_object();
        let networks = || networks.into_iter().flat_map(|networks| networks.values());
        let listed = |key: &'static str| {
            networks()
                .filter_map(move |network| network[key].as_array())
                .flatten()
                .map(text)
        };
        let addresses = |keys: [&str; 2]| {
            let values = networks().flat_map(|network| keys.map(|key| network.pointer(key)));
            Vec::from_iter(values.flatten().filter_map(networks::parsed::<IpAddr>))
        };
        let (state, fixed_addresses) = (
            &container["State"],
            addresses(["/IPAMConfig/IPv4Address", "/IPAMConfig/IPv6Address"]),
        );
        let last_check = state["Health"]["Log"].as_array().and_then(|log| log.last());
        let has_entries =
            |value: &Value| value.as_object().is_some_and(|entries| !entries.is_empty());
        LocalContainer {
            id: short_id(text(&container["Id"])).to_owned(),
            name: text(&container["Name"]).trim_start_matches('/').to_owned(),
            status: text(&state["Status"]).to_owned(),
            exit_code: state["ExitCode"].as_i64().unwrap_or_default(),
            restarts: container["RestartCount"].as_u64().unwrap_or_default(),
            health: text(&state["Health"]["Status"]).to_owned(),
            health_output: last_check
                .map_or("", |check| text(&check["Output"]))
                .to_owned(),
            exposes_ports: has_entries(&container["Config"]["ExposedPorts"]),
            has_fixed_place: has_entries(&container["HostConfig"]["PortBindings"])
                || !fixed_addresses.is_empty(),
            has_writable_mount: mounts
                .iter()
                .any(|mount| mount.is_data_volume() || mount.is_writable_bind()),
            usages: mounts
                .iter()
                .filter_map(|mount| usage(service, mount, created))
                .collect(),
            last_run: time(&state["StartedAt"]).max(time(&state["FinishedAt"])),
            path_variables: path_variables(&container["Config"]["Env"]),
            hash: text(&labels["com.docker.compose.config-hash"]).to_owned(),
            image: container["Config"]["Image"].as_str().map(str::to_owned),
            entrypoint: container["Config"]["Entrypoint"].clone(),
            links: listed("Links")
                .filter_map(|link| targets::parse_link(link, project))
                .collect(),
            targets: listed("Aliases")
                .filter_map(|alias| targets::parse_alias(alias, project))
                .collect(),
            addresses: addresses(["/IPAddress", "/GlobalIPv6Address"]),
            fixed_addresses,
            service: service.to_owned(),
            is_stand_in: labels[STAND_IN].is_string(),
            is_running: state["Running"] == true,
            anonymous_volume: mounts
                .iter()
                .find(|mount| mount.is_data_volume() && mount.is_anonymous())
                .map(|mount| mount.name.clone()),
            has_labels: labels[NAME].is_string(),
            announced: text(&labels[SERVICES])
                .split_terminator(',')
                .map(str::to_owned)
                .collect(),
            is_accepted_copy: labels[DATA] == ACCEPTED_COPY,
            created: text(&container["Created"]).to_owned(),
            files: text(&labels[FILES]).split(',').map(PathBuf::from).collect(),
        }
    });
    containers.collect()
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

fn path_variables(environment: &Value) -> Vec<(String, String)> {
    let variables = networks::items(environment).filter_map(|entry| text(entry).split_once('='));
    let paths = variables.filter(|(name, value)| name.contains("DATA") && value.starts_with('/'));
    paths
        .map(|(name, path)| (name.to_owned(), path.to_owned()))
        .collect()
}

/// The engine gives the year 1 for "never".
fn time(value: &Value) -> Option<Timestamp> {
    text(value)
        .parse()
        .ok()
        .filter(|time| *time > Timestamp::EPOCH)
}

/// Returns the running containers of all projects that have a mount at one of these paths.
pub(crate) async fn containers_with_mounts(paths: &[&str]) -> Result<Vec<LocalContainer>, Failure> {
    let volumes: Vec<_> = paths
        .iter()
        .map(|path| format!("--filter=volume={path}"))
        .collect();
    let mut filters = vec![
        "--filter=status=running",
        "--filter=label=com.docker.compose.oneoff=False",
    ];
    filters.extend(volumes.iter().map(String::as_str));
    Ok(local_containers("", &inspect(&filters).await?))
}

/// Fails if `docker` leads to another engine than the one with this identity, which the agent watches.
pub async fn require_engine(identity: &[String]) -> Result<(), Failure> {
    let format = "--format={{.Name}}\n{{.DockerRootDir}}\n{{.ID}}";
    // Podman's own client lacks these keys, and the other calls report an engine that is away.
    let described = run(&["docker", "info", format], &[])
        .await
        .unwrap_or_default();
    let own: Vec<_> = described.trim().lines().collect();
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
pub async fn describe_networks(project: &mut Project) {
    for network in networks::external_networks(project) {
        let settings = &mut project.networks[&network];
        let inspect = ["docker", "network", "inspect", text(&settings["name"])];
        // `up` reports a missing network.
        let described = run(&inspect, &[]).await.unwrap_or_default();
        let described: Value = serde_json::from_str(&described).unwrap_or_default();
        networks::add_description(settings, &described[0]);
    }
}

/// Returns the names of the engine's volumes that pass these filters, one in each line.
pub(crate) async fn volumes(filters: &[&str]) -> Result<String, Failure> {
    let listed = run(
        &[&["docker", "volume", "ls", "--quiet"], filters].concat(),
        &[],
    )
    .await;
    listed.map_err(|cause| failure("cannot list the volumes of this host", &cause))
}

/// Returns the path at which the engine finds the agent's directory for stand-ins.
pub async fn host_path(directory: &StandInDirectory) -> Result<String, Failure> {
    let agent = match &directory.container {
        Some(id) => inspect(&[&format!("--filter=id={id}")]).await?.pop(),
        None => None,
    };
    // An engine that does not know the agent's container runs in it too.
    let Some(agent) = agent else {
        return Ok(directory.path.clone());
    };
    let mounts = ContainerMount::list(&agent["Mounts"]);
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

/// Describes the containers that pass these filters of `docker ps`.
async fn inspect(filters: &[&str]) -> Result<Vec<Value>, Failure> {
    let describe = async {
        let ids = run(
            &[&["docker", "ps", "--all", "--quiet"], filters].concat(),
            &[],
        )
        .await?;
        descriptions(&Vec::from_iter(ids.lines())).await
    };
    describe
        .await
        .map_err(|cause| failure("cannot list the containers of this host", &cause))
}

async fn descriptions(ids: &[&str]) -> Result<Vec<Value>, String> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let described = run(&[&["docker", "container", "inspect"], ids].concat(), &[]).await?;
    serde_json::from_str(&described).map_err(|error| error.to_string())
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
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
