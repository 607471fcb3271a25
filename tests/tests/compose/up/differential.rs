//! Generated projects, deployed by `sidecar up` and by plain Compose. Each difference inside a container must have been named.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use serde_json::{Value, json};

use super::*;

/// How a value reaches the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Channel {
    Interpolated,
    BareVariable,
    EnvFile,
    Secret,
    File,
    WritableFile,
    Directory,
    Volume,
    Build,
}

/// Where the user keeps the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Git,
    Ignored,
    Included,
    Outside,
    Shell,
    Forwarded,
    Host,
}

#[derive(Debug, Clone, Copy)]
struct Input(Channel, Origin);

/// These must arrive, and without a warning.
const PLAIN: [Input; 9] = [
    Input(Channel::Interpolated, Origin::Forwarded),
    Input(Channel::BareVariable, Origin::Forwarded),
    Input(Channel::EnvFile, Origin::Ignored),
    Input(Channel::Secret, Origin::Ignored),
    Input(Channel::File, Origin::Git),
    Input(Channel::WritableFile, Origin::Git),
    Input(Channel::Directory, Origin::Included),
    Input(Channel::Build, Origin::Git),
    Input(Channel::Build, Origin::Included),
];

/// These may differ, if a message says so.
const AWKWARD: [Input; 11] = [
    Input(Channel::Interpolated, Origin::Shell),
    Input(Channel::BareVariable, Origin::Shell),
    Input(Channel::EnvFile, Origin::Host),
    Input(Channel::File, Origin::Ignored),
    Input(Channel::File, Origin::Outside),
    Input(Channel::WritableFile, Origin::Host),
    Input(Channel::Directory, Origin::Ignored),
    Input(Channel::Directory, Origin::Outside),
    Input(Channel::Directory, Origin::Host),
    Input(Channel::Volume, Origin::Host),
    Input(Channel::Build, Origin::Ignored),
];

const HOSTS: [&str; 3] = ["one", "two", "three"];
/// Each step has a version of the inputs, and the hosts of the service.
const STEPS: [(&str, &str, &[&str]); 4] = [
    ("hand-over", "v1", &["one"]),
    ("edit", "v2", &["one"]),
    ("second host", "v2", &["one", "two"]),
    ("move", "v2", &["three"]),
];

impl Input {
    /// The name of its variable, file or volume, which a message about it must contain.
    fn name(self) -> String {
        format!("{:?}_{:?}", self.1, self.0).to_lowercase()
    }

    fn path(self) -> String {
        let directory = match self {
            Self(_, Origin::Outside) => "../",
            Self(Channel::Build, _) => "image/",
            _ => "",
        };
        format!("{directory}{}", self.name())
    }

    /// A command that gives it a value.
    fn write(self, value: &str, project: &str) -> String {
        let (name, path) = (self.name(), self.path());
        match self.0 {
            Channel::Interpolated | Channel::BareVariable => format!("export {name}={value}"),
            Channel::EnvFile => format!("echo {name}={value} >{path}"),
            Channel::Directory => format!("mkdir -p {path}; echo {value} >{path}/file"),
            Channel::Volume => format!(
                "echo {value} | docker run -i --rm -v {project}_{name}:/v {IMAGE} /bin/busybox tee /v/file >/dev/null"
            ),
            Channel::Secret | Channel::File | Channel::WritableFile | Channel::Build => {
                format!("echo {value} >{path}")
            }
        }
    }

    /// A command that prints one line with its value in a container.
    fn read(self) -> String {
        let name = self.name();
        let path = match self.0 {
            Channel::Interpolated | Channel::BareVariable | Channel::EnvFile => {
                return format!("echo =${name}");
            }
            Channel::Secret => format!("/run/secrets/{name}"),
            Channel::File | Channel::WritableFile | Channel::Build => format!("/in/{name}"),
            Channel::Directory | Channel::Volume => format!("/in/{name}/file"),
        };
        format!("echo =$(/bin/busybox cat {path} 2>/dev/null)")
    }
}

fn compose_file(inputs: &[Input]) -> Value {
    let web = json!({ "build": "image", "stop_signal": "SIGKILL", "expose": ["80"], "environment": [], "env_file": [], "secrets": [], "volumes": [] });
    let mut file = json!({ "services": { "web": web } });
    for input in inputs {
        let (name, path) = (input.name(), input.path());
        let (key, item) = match input.0 {
            Channel::Interpolated => ("environment", json!(format!("{name}=${{{name}:-default}}"))),
            Channel::BareVariable => ("environment", json!(name)),
            Channel::EnvFile => ("env_file", json!({ "path": path, "required": false })),
            Channel::Secret => {
                file["secrets"][&name] = json!({ "file": path });
                ("secrets", json!(name))
            }
            Channel::File | Channel::Directory => {
                ("volumes", json!(format!("./{path}:/in/{name}:ro")))
            }
            Channel::WritableFile => ("volumes", json!(format!("./{path}:/in/{name}"))),
            Channel::Volume => {
                file["volumes"][&name] = json!({});
                ("volumes", json!(format!("{name}:/in/{name}:ro")))
            }
            Channel::Build => continue,
        };
        file["services"]["web"][key]
            .as_array_mut()
            .unwrap()
            .push(item);
    }
    file
}

fn settings(inputs: &[Input], placed: &[&str]) -> Value {
    let mut settings = json!({ "name": "shop" });
    for host in HOSTS {
        settings["hosts"][host] = json!(Vec::from_iter(placed.contains(&host).then_some("web")));
    }
    for (key, origin) in [
        ("environment", Origin::Forwarded),
        ("include", Origin::Included),
    ] {
        let listed = Vec::from_iter(
            inputs
                .iter()
                .filter(|input| input.1 == origin)
                .map(|input| input.path()),
        );
        if !listed.is_empty() {
            settings[key] = json!(listed);
        }
    }
    settings
}

/// Commands that write the inputs. Those of the host never change, and exist only where plain Compose runs a `project`.
fn write_all(inputs: &[Input], version: &str, project: Option<&str>) -> String {
    let commands = inputs.iter().filter_map(|input| match input.1 {
        Origin::Host => Some(input.write("v1", project?)),
        _ => Some(input.write(version, "")),
    });
    Vec::from_iter(commands).join("\n")
}

/// Runs all steps. Returns the output of `up`, or the first differences that it has not named.
fn compare(inputs: &[Input]) -> Result<String, String> {
    let lab = Lab::new(&["one", "two", "three", "plain", "laptop"]);
    let daemons = [0, 1, 2, 3].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons[..HOSTS.len()]);
    let (laptop, hosts) = with_logins(&lab, &daemons);
    let (checkout, [first, .., reference]) = (&laptop.project, &hosts);

    let ignored = inputs.iter().filter(|input| input.1 != Origin::Git);
    let ignored: String = ignored.map(|input| input.name() + "\n").collect();
    for directory in [checkout, first, reference] {
        directory.run("mkdir image");
        directory.write("image/Dockerfile", &format!("FROM {IMAGE}\nCOPY . /in\n"));
        directory.write("compose.yaml", &compose_file(inputs).to_string());
        directory.write(".gitignore", &ignored);
    }
    first.run(&format!(
        "{}; docker compose up -d",
        write_all(inputs, "v1", Some("shop"))
    ));

    let probe = format!(
        "/bin/busybox sh -c '{}' </dev/null",
        Vec::from_iter(inputs.iter().map(|input| input.read())).join("; ")
    );
    let mut all_output = String::new();
    for (step, version, placed) in STEPS {
        let plain = write_all(inputs, version, Some("shop"));
        let expected = reference.run(&format!("{plain}; docker compose build >/dev/null 2>&1; docker compose run --rm -T web {probe} 2>/dev/null"));
        assert_eq!(expected.matches("=v").count(), inputs.len(), "{expected}");

        checkout.write("sidecar.yaml", &settings(inputs, placed).to_string());
        let up = format!(
            "{}; git init -q; git add -A; sidecar up --watch 0s 2>&1",
            write_all(inputs, version, None)
        );
        // What a refusal has named does not excuse the run that follows its advice.
        let output = checkout.try_run(&up).unwrap_or_else(|refusal| {
            all_output += &refusal;
            let flag = if step == "hand-over" {
                "--force"
            } else {
                "--move-data"
            };
            assert_says(&refusal, &[flag, "nothing was changed"]);
            checkout.run(&format!("{up} {flag}"))
        });
        let warnings: String = output
            .lines()
            .filter(|line| line.starts_with('!'))
            .collect();
        for host in placed {
            let found = checkout.run(&format!("sidecar exec --host {host} web {probe}"));
            assert_eq!(found.lines().count(), inputs.len(), "{found}");
            let values = inputs.iter().zip(expected.lines().zip(found.lines()));
            let unnamed = Vec::from_iter(values.filter(|(input, (expected, found))| {
                expected != found && !warnings.contains(&input.name())
            }));
            if !unnamed.is_empty() {
                return Err(format!("{step}, {host}: {unnamed:?}\n{output}"));
            }
        }
        all_output += &output;
    }
    Ok(all_output)
}

#[test]
fn plain_project_gets_all_its_inputs_without_a_warning() {
    let output = compare(&PLAIN).unwrap_or_else(|error| panic!("{error}"));
    // A hand-over from plain Compose always warns that calls may fail meanwhile.
    let mut lines = output
        .lines()
        .filter(|line| !line.contains("may fail during this first deploy"));
    assert!(!lines.any(|line| line.starts_with(['!', '✗'])), "{output}");
}

#[test]
fn every_difference_from_plain_compose_is_named() {
    let mut inputs = [&PLAIN[..], &AWKWARD].concat();
    // The hash shuffles them, in the same way in each run.
    inputs.sort_by_key(|input| BuildHasherDefault::<DefaultHasher>::new().hash_one(input.name()));
    for project in inputs.chunks(inputs.len() / 2) {
        compare(project).unwrap_or_else(|error| panic!("{project:?}\n{error}"));
    }
}
