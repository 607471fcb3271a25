//! Builds the `docker run` command line that recreates a container with corrections, from the
//! inspections of the container and its image. Pure.
//!
//! Others may see the command, so it reads possible secrets from the old container instead of
//! quoting them. It never drops an option: no command is built for a container with an unknown
//! setting.
//!
//! The old container may hold the only copy of files outside its volumes, so the command keeps it:
//! stopped, renamed and without a restart policy.

use docker::short_id;
use problem::shell_quote;
use serde_json::Value;
use sys::text::invisible;

use super::{correction::ContainerCorrection, labels};

/// Maximum length of the command line, in bytes.
const RUN_COMMAND_BYTES_MAX: usize = 8 * 1024;
/// Maps the JSON pointer of a setting to its `docker run` option. `{}` stands for the value, or for
/// each element of a list.
const RUN_OPTIONS_BY_SETTING: [(&str, &str); 23] = [
    ("/HostConfig/NetworkMode", "--network {}"),
    ("/HostConfig/PublishAllPorts", "-P"),
    ("/HostConfig/Binds", "-v {}"),
    ("/HostConfig/RestartPolicy/Name", "--restart {}"),
    ("/HostConfig/Init", "--init"),
    ("/HostConfig/ReadonlyRootfs", "--read-only"),
    ("/HostConfig/CapAdd", "--cap-add {}"),
    ("/HostConfig/CapDrop", "--cap-drop {}"),
    ("/HostConfig/Dns", "--dns {}"),
    ("/HostConfig/ExtraHosts", "--add-host {}"),
    ("/HostConfig/Memory", "--memory {}"),
    ("/HostConfig/MemorySwap", "--memory-swap {}"),
    ("/HostConfig/LogConfig/Type", "--log-driver {}"),
    (
        "/HostConfig/LogConfig/Config/max-size",
        "--log-opt max-size={}",
    ),
    (
        "/HostConfig/LogConfig/Config/max-file",
        "--log-opt max-file={}",
    ),
    ("/Config/Hostname", "--hostname {}"),
    ("/Config/User", "--user {}"),
    ("/Config/WorkingDir", "--workdir {}"),
    ("/Config/StopSignal", "--stop-signal {}"),
    ("/Config/StopTimeout", "--stop-timeout {}"),
    ("/Config/Tty", "-t"),
    ("/Config/OpenStdin", "-i"),
    ("/Config/Healthcheck/Interval", "--health-interval {}ns"),
];
/// Space-separated container settings that need no `docker run` option of their own, because they
/// are handled separately or follow from other settings.
const SETTINGS_WITHOUT_OPTION: &str = "Image Labels Env Cmd Entrypoint ExposedPorts PortBindings Volumes VolumesFrom Mounts \
    AttachStdin AttachStdout AttachStderr StdinOnce ArgsEscaped ConsoleSize MaskedPaths ReadonlyPaths";
/// Docker's default values, which need no option.
const DOCKER_DEFAULT_SETTINGS: &str = "NetworkMode=default NetworkMode=bridge Name=no Type=json-file ShmSize=67108864 Runtime=runc \
    IpcMode=private IpcMode=shareable CgroupnsMode=private CgroupnsMode=host";
/// Substrings that mark a label or option as secret, whatever its value looks like.
const SECRET_INDICATING_WORDS: [&str; 6] = ["pass", "secret", "token", "key", "auth", "cred"];

/// Why there is no command that recreates a container.
#[derive(Debug, PartialEq, Eq, derive_more::From)]
pub(super) enum NoCommand {
    /// The container has `--rm`, so stopping it deletes its files.
    RemovesItself,
    /// The command could not preserve the setting with this name.
    #[from]
    LostSetting(String),
}

/// Builds the shell command that replaces a container with a corrected one. `old` and `image` are
/// the `docker inspect` output of the container and of its image. `name_label` is the label that
/// holds the service name.
pub(super) fn recreate_command(
    old: &Value,
    image: &Value,
    correction: &ContainerCorrection,
    name_label: Option<&str>,
) -> Result<String, NoCommand> {
    if old["HostConfig"]["AutoRemove"] == true {
        return Err(NoCommand::RemovesItself);
    }
    let mut line = DockerRunCommandBuilder {
        old,
        image,
        id: short_id(str_or_empty(&old["Id"])),
        words: Vec::new(),
    };
    line.add_options()?;
    line.add_ports(correction);
    line.add_labels(correction, name_label)?;
    let input = line.add_environment()?;
    line.add_volumes()?;
    line.add_image_and_command();
    let name = shell_quote(str_or_empty(&old["Name"]).trim_start_matches('/'));
    let run = format!(
        "{input}docker run -d --name {name} {}",
        line.words.join(" ")
    );
    let id = line.id;
    if run.len() > RUN_COMMAND_BYTES_MAX || run.contains(char::is_control) {
        return Err(NoCommand::LostSetting("Labels".to_owned()));
    }
    // With `always`, a restarted daemon would start the old container beside the new one.
    let update = match str_or_empty(&old["HostConfig"]["RestartPolicy"]["Name"]) {
        "" | "no" => String::new(),
        _ => format!("docker update --restart no {id} && "),
    };
    Ok(format!(
        "docker stop {id} && {update}docker rename {id} {name}-{id} && {run}"
    ))
}

struct DockerRunCommandBuilder<'a> {
    old: &'a Value,
    image: &'a Value,
    id: &'a str,
    /// The shell-quoted options, image and arguments.
    words: Vec<String>,
}

impl<'a> DockerRunCommandBuilder<'a> {
    fn add_options(&mut self) -> Result<(), String> {
        let networks = object_entries(&self.old["NetworkSettings"]["Networks"]);
        // Docker adds these aliases automatically.
        let name = str_or_empty(&self.old["Name"]).trim_start_matches('/');
        let own = [self.id, name, str_or_empty(&self.old["Config"]["Hostname"])];
        for (number, (_, network)) in networks.enumerate() {
            let has_alias = array_elements(&network["Aliases"])
                .any(|alias| !own.contains(&str_or_empty(alias)));
            if number > 0
                || has_alias
                || object_entries(&network["IPAMConfig"]).any(|(_, fixed)| !is_unset(fixed))
            {
                return Err("Networks".to_owned());
            }
        }
        self.add_setting("/HostConfig", &self.old["HostConfig"])?;
        self.add_setting("/Config", &self.old["Config"])
    }

    fn add_setting(&mut self, pointer: &str, value: &Value) -> Result<(), String> {
        let (_, key) = pointer.rsplit_once('/').unwrap_or_default();
        let mode = str_or_empty(&self.old["HostConfig"]["NetworkMode"]);
        let has_foreign_name = mode == "host" || mode.starts_with("container:");
        let is_implied = match pointer {
            "/Config/Hostname" => has_foreign_name || value == self.id,
            "/Config/StopTimeout" => value.is_null(),
            _ => is_unset(value) || self.image.pointer(pointer) == Some(value),
        };
        let setting = format!("{key}={}", json_to_plain_text(value));
        let mut ignored = SETTINGS_WITHOUT_OPTION
            .split(' ')
            .chain(DOCKER_DEFAULT_SETTINGS.split(' '));
        if is_implied || ignored.any(|name| name == key || name == setting) {
            return Ok(());
        }
        if let Some((_, option)) = RUN_OPTIONS_BY_SETTING
            .iter()
            .find(|(path, _)| *path == pointer)
        {
            let values = value
                .as_array()
                .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
            let word = |value| option.replace("{}", &shell_quote(&json_to_plain_text(value)));
            self.words.extend(values.iter().map(word));
        } else if key == "Test" && value[0] == "CMD-SHELL" {
            let check = self.quote_hiding_secrets(
                ".Config.Healthcheck.Test 1",
                "",
                str_or_empty(&value[1]),
            );
            self.words.push(format!("--health-cmd {check}"));
        } else {
            // Only descend into maps that group known settings. In other maps the keys are data,
            // such as the paths of `--tmpfs`.
            let is_group = |(path, _): &(&str, _)| path.starts_with(&format!("{pointer}/"));
            let settings = value
                .as_object()
                .filter(|_| RUN_OPTIONS_BY_SETTING.iter().any(is_group));
            for (key, value) in settings.ok_or(key)? {
                self.add_setting(&format!("{pointer}/{key}"), value)?;
            }
        }
        Ok(())
    }

    fn add_ports(&mut self, correction: &ContainerCorrection) {
        let bindings = &self.old["HostConfig"]["PortBindings"];
        let mut ports: Vec<String> = correction.ports.values().cloned().collect();
        for (port, _) in self.entries_not_from_image("ExposedPorts") {
            if is_unset(&bindings[port]) {
                self.words.push(format!("--expose {}", shell_quote(port)));
            }
        }
        for (port, bindings) in object_entries(bindings) {
            for binding in array_elements(bindings) {
                let (ip, number) = (
                    str_or_empty(&binding["HostIp"]),
                    str_or_empty(&binding["HostPort"]),
                );
                let published = catalog::join_host_port(ip, number);
                let option = format!("{published}:{}", port.trim_end_matches("/tcp"));
                ports.push(option.trim_start_matches(':').to_owned());
            }
        }
        self.words
            .extend(ports.iter().map(|port| format!("-p {}", shell_quote(port))));
    }

    fn add_labels(
        &mut self,
        correction: &ContainerCorrection,
        name_label: Option<&str>,
    ) -> Result<(), String> {
        let is_kept = |label: &str| !correction.labels.contains_key(invisible::trim(label));
        let kept = self
            .entries_not_from_image("Labels")
            .filter(|(label, _)| is_kept(label));
        let kept = kept.map(|(label, value)| (label, Some(str_or_empty(value))));
        let changed = correction
            .labels
            .iter()
            .map(|(label, value)| (label, value.as_deref()));
        for (label, value) in kept.chain(changed) {
            let is_public = labels::is_label_exposed_by_api(label) || name_label == Some(label);
            let word = match value {
                None if self.image["Config"]["Labels"][label].is_null() => continue,
                None => return Err(format!("the label {label} of its image")),
                Some(value)
                    if labels::redacted_excerpt(value) == value
                        && (is_public || is_certainly_not_secret(label, value)) =>
                {
                    shell_quote(&format!("{label}={value}"))
                }
                Some(value) => {
                    let mut labels = object_entries(&self.old["Config"]["Labels"]);
                    let (from, _) = labels.find(|(_, old)| *old == value).ok_or(label)?;
                    let from = format!(".Config.Labels {}", Value::from(from.as_str()));
                    shell_quote(&format!("{label}=")) + &self.inspect_substitution(&from)
                }
            };
            self.words.push(format!("-l {word}"));
        }
        Ok(())
    }

    /// Adds the option that reads the container's environment variables from stdin. Returns the
    /// shell prefix that pipes them in from the old container, or an empty string if the container
    /// has only its image's variables.
    fn add_environment(&mut self) -> Result<String, String> {
        let variables = &self.old["Config"]["Env"];
        if is_unset(variables) || *variables == self.image["Config"]["Env"] {
            return Ok(String::new());
        } else if array_elements(variables)
            .any(|variable| str_or_empty(variable).contains(['\n', '\r']))
        {
            return Err("Env".to_owned());
        }
        self.words.push("--env-file /dev/stdin".to_owned());
        let format = "'{{range .Config.Env}}{{println .}}{{end}}'";
        Ok(format!("docker inspect -f {format} {} | ", self.id))
    }

    /// Adds `--volumes-from` if the container has mounts that its `-v` options do not cover, such
    /// as anonymous volumes.
    fn add_volumes(&mut self) -> Result<(), String> {
        let mounts = || array_elements(&self.old["Mounts"]);
        if mounts().any(|mount| mount["Type"] != "bind" && mount["Type"] != "volume") {
            return Err("Mounts".to_owned());
        } else if mounts().count() > array_elements(&self.old["HostConfig"]["Binds"]).count() {
            self.words.push(format!("--volumes-from {}", self.id));
        }
        Ok(())
    }

    fn add_image_and_command(&mut self) {
        let (config, defaults) = (&self.old["Config"], &self.image["Config"]);
        let has_entrypoint = config["Entrypoint"] != defaults["Entrypoint"];
        let has_arguments = has_entrypoint || config["Cmd"] != defaults["Cmd"];
        let (mut arguments, mut before) = (Vec::new(), "");
        for (key, is_own) in [("Entrypoint", has_entrypoint), ("Cmd", has_arguments)] {
            for (number, word) in array_elements(&config[key]).enumerate().filter(|_| is_own) {
                arguments.push(self.quote_hiding_secrets(
                    &format!(".Config.{key} {number}"),
                    before,
                    str_or_empty(word),
                ));
                before = str_or_empty(word);
            }
        }
        if has_entrypoint {
            let program = if config["Entrypoint"][0].is_null() {
                "''".to_owned()
            } else {
                arguments.remove(0)
            };
            self.words.push(format!("--entrypoint {program}"));
        }
        // Use the image ID instead of the tag if the tag now points to a different image.
        let reference = str_or_empty(&config["Image"]);
        let mut names = array_elements(&self.image["RepoTags"])
            .chain(array_elements(&self.image["RepoDigests"]));
        let is_current =
            names.any(|name| name == reference || *name == format!("{reference}:latest"));
        self.words.push(shell_quote(if is_current {
            reference
        } else {
            str_or_empty(&self.old["Image"])
        }));
        self.words.extend(arguments);
    }

    /// Returns the entries of the map `Config.<key>` that are not inherited from the image.
    fn entries_not_from_image(
        &self,
        key: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
        let defaults = &self.image["Config"][key];
        object_entries(&self.old["Config"][key])
            .filter(move |(name, value)| defaults[name] != **value)
    }

    /// Returns `value`, an argument of the container's command, as a shell word. If `value` may be
    /// a secret, the word does not contain it, but reads it from `place` in the old container with
    /// `docker inspect`. `before` is the preceding argument, which helps to recognise a secret.
    fn quote_hiding_secrets(&self, place: &str, before: &str, value: &str) -> String {
        if is_certainly_not_secret(before, value) {
            shell_quote(value)
        } else {
            self.inspect_substitution(place)
        }
    }

    /// Returns a `"$(docker inspect …)"` shell substitution that reads a value from the old
    /// container. `place` holds the arguments of the Go template function `index` that select the
    /// value.
    fn inspect_substitution(&self, place: &str) -> String {
        let format = shell_quote(&format!("{{{{index {place}}}}}"));
        format!("\"$(docker inspect -f {format} {})\"", self.id)
    }
}

/// Whether a value is certainly not a secret: a lower-case word, option or path, or a port or
/// address.
fn is_certainly_not_secret(name: &str, value: &str) -> bool {
    let context = format!("{name} {value}").to_ascii_lowercase();
    let is_word = value
        .chars()
        .all(|char| char.is_ascii_lowercase() || "-_./".contains(char));
    let is_number = value
        .split(['.', ':'])
        .all(|part| part.parse::<u16>().is_ok());
    let is_secret = SECRET_INDICATING_WORDS
        .iter()
        .any(|word| context.contains(word));
    (is_word || is_number) && !is_secret && !name.starts_with(labels::CHECK_HEADER_PREFIX)
}

fn is_unset(value: &Value) -> bool {
    match value {
        Value::Array(values) => values.is_empty(),
        Value::Object(values) => values.is_empty(),
        value => value.is_null() || value == false || value == 0 || value == "",
    }
}

fn json_to_plain_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn array_elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn object_entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

#[cfg(test)]
mod tests;
