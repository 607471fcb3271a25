//! The end of a failed container's log. It goes to the log of a pipeline, which more people read than that of a host.

use docker::DockerClient;

use crate::project::{Project, sections::unescaped};

const LINES: usize = 15;
const SECRET_WORDS: [&str; 4] = ["KEY", "PASS", "SECRET", "TOKEN"];
/// A shorter value, such as `true`, occurs in any log.
const SECRET_BYTES_MIN: usize = 6;

/// Empty if its log driver has none.
pub async fn last_lines(docker: &DockerClient, id: &str) -> Vec<String> {
    let log = docker.log(id, LINES).await;
    log.unwrap_or_default().lines().map(str::to_owned).collect()
}

/// The values of the variables that are named like secrets.
pub fn secrets(project: &Project) -> Vec<String> {
    let variables = project
        .services
        .values()
        .flat_map(|service| &service.environment);
    variables
        .filter(|(name, _)| {
            SECRET_WORDS
                .iter()
                .any(|word| name.to_uppercase().contains(word))
        })
        .filter_map(|(_, value)| value.as_str())
        .filter(|value| value.len() >= SECRET_BYTES_MIN)
        .map(unescaped)
        .collect()
}

pub fn redacted(lines: Vec<String>, secrets: &[String]) -> Vec<String> {
    let redact = |line: String| {
        secrets
            .iter()
            .fold(line, |line, secret| line.replace(secret, "***"))
    };
    lines.into_iter().map(redact).collect()
}
