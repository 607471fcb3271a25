//! Reads the end of a failed container's log and masks secrets in it. The lines go to CI logs,
//! which more people can read than a host's logs.

use std::{cmp::Reverse, path::Path};

use docker::DockerClient;
use sys::files::user_file;

use crate::project::{Project, sections::unescape_dollars};

const LOG_TAIL_LINES: usize = 15;
const SECRET_NAME_KEYWORDS: [&str; 4] = ["KEY", "PASS", "SECRET", "TOKEN"];
/// Minimum length in bytes of a secret that is masked in logs. Shorter values, such as `true`,
/// occur in any log.
const MASKED_SECRET_BYTES_MIN: usize = 6;
/// Maximum size in bytes of a Compose secret's file that is read to mask its contents in logs.
const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;
const SECRET_MASK: &str = "***";

/// Returns the last lines of a container's log, or none if its log driver keeps no log.
pub async fn last_lines(docker: &DockerClient, id: &str) -> Vec<String> {
    let log = docker.tail_logs(id, LOG_TAIL_LINES).await;
    log.unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Returns the strings to mask in logs: forwarded variables, Compose secrets, passwords in URLs,
/// and variables that are named like secrets. Logs are masked line by line, so a multi-line value
/// is split into its lines.
pub fn collect_secrets(project: &Project) -> Vec<String> {
    let mut values = project.confidential_values.clone();
    // Do not mask image tags: they are not secret, and they show which version failed.
    values.retain(|value| {
        let mut images = project.services.values().flat_map(|service| &service.image);
        !images.any(|image| image.ends_with(&format!(":{value}")))
    });
    for (name, value) in project
        .services
        .values()
        .flat_map(|service| &service.environment)
    {
        let value = unescape_dollars(value.as_str().unwrap_or_default());
        values.extend(url_passwords(&value).map(str::to_owned));
        if SECRET_NAME_KEYWORDS
            .iter()
            .any(|word| name.to_uppercase().contains(word))
        {
            values.push(value);
        }
    }
    for (_, secret) in project.secrets.as_object().into_iter().flatten() {
        if let Some(file) = secret["file"].as_str()
            && let Ok(text) =
                user_file::read(Path::new(&unescape_dollars(file)), SECRET_FILE_BYTES_MAX)
        {
            values.push(text.to_string());
        }
    }
    let lines = values.iter().flat_map(|value| value.lines()).map(str::trim);
    let mut secrets = Vec::from_iter(
        lines
            .filter(|line| line.len() >= MASKED_SECRET_BYTES_MIN)
            .map(str::to_owned),
    );
    // Sort the longest secrets first. If a secret contains a shorter one, masking the shorter one
    // first would leave the rest of the longer one readable.
    secrets.sort_by_key(|secret| Reverse(secret.len()));
    secrets
}

/// Masks `secrets` in log lines. Also masks the password of every URL, since it may be too short to
/// be in `secrets`, or be percent-encoded.
pub fn redact_secrets(lines: Vec<String>, secrets: &[String]) -> Vec<String> {
    let redact = |line: String| {
        let line = secrets
            .iter()
            .fold(line, |line, secret| line.replace(secret, SECRET_MASK));
        url_passwords(&line).fold(line.clone(), |line, password| {
            line.replace(&format!(":{password}@"), &format!(":{SECRET_MASK}@"))
        })
    };
    lines.into_iter().map(redact).collect()
}

fn url_passwords(text: &str) -> impl Iterator<Item = &str> {
    text.split("://").skip(1).filter_map(|rest| {
        let authority = rest.split(['/', ' ']).next()?;
        let (credentials, _) = authority.rsplit_once('@')?;
        Some(credentials.split_once(':')?.1)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_masked_in_every_form_but_the_tag_is_not() {
        let web = json!({ "image": "shop:1a2b3c4", "environment": { "DSN": "mysql://shop:in-a-url@db/shop" } });
        let mut project =
            Project::parse(&json!({ "services": { "web": web } }).to_string()).unwrap();
        project.confidential_values = ["1a2b3c4", "hunter", "hunter-two", "line-one\r\nline-two"]
            .map(Into::into)
            .into();
        for (line, expected) in [
            (
                "version 1a2b3c4 at http://web:80/a@b",
                "version 1a2b3c4 at http://web:80/a@b",
            ),
            ("password in-a-url, hunter-two", "password ***, ***"),
            ("key line-two", "key ***"),
            (
                "redis://:a%21@cache amqp://u:p@ss@mq/",
                "redis://:***@cache amqp://u:***@mq/",
            ),
        ] {
            assert_eq!(
                redact_secrets(vec![line.into()], &collect_secrets(&project)),
                [expected]
            );
        }
    }
}
