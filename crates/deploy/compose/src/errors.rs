//! Converts Docker and Compose errors into sidecar's error messages.

use docker::DaemonError;
use problem::{Error, Problem};

/// The lower-cased error that `docker` and Compose print if the user has no access to the Docker
/// socket.
const SOCKET_DENIED_MESSAGE: &str = "permission denied while trying to connect to the docker";
const DAEMON_DOWN_MESSAGE: &str = "Cannot connect to the Docker daemon";
/// Compose error phrases that are followed by a quoted env file line, which may contain a secret.
const ENV_LINE_ERROR_PHRASES: [&str; 3] = [
    " in variable name",
    "unterminated quoted value",
    "Invalid template",
];

/// Adds context to a failed Docker request: `what` describes the failed operation.
pub trait DockerErrorContext<T> {
    fn context(self, what: impl AsRef<str>) -> Result<T, Error>;
}

impl<T> DockerErrorContext<T> for Result<T, DaemonError> {
    fn context(self, what: impl AsRef<str>) -> Result<T, Error> {
        self.map_err(|error| command_error(what.as_ref(), &describe_daemon_error(&error)))
    }
}

/// Formats a Docker error with the daemon's full message, which often ends with the reason, and
/// without the request path.
pub(crate) fn describe_daemon_error(error: &DaemonError) -> String {
    let (message, status) = match error {
        DaemonError::NotFound { message, .. } => (message, 404),
        DaemonError::Status {
            message, status, ..
        } => (message, status.as_u16()),
        _ => return error.to_string(),
    };
    format!(
        "{} (Docker daemon, status {status})",
        message.trim().replace('\n', " ")
    )
}

/// Builds the error for a failed `docker` or Compose command that printed `cause`.
pub(crate) fn command_error(what: &str, cause: &str) -> Error {
    let problem = Problem::failed("compose", what);
    // Replace Docker's message: it quotes the whole request, which would bury the fix.
    if cause.to_lowercase().contains(SOCKET_DENIED_MESSAGE) {
        let problem = problem.with_cause("this user has no permission to use Docker's socket");
        return Error::from(problem.with_remedy("run the command again with sudo"));
    }
    if cause.contains(DAEMON_DOWN_MESSAGE) {
        return Error::from(
            problem
                .with_cause(cause)
                .with_remedy("start Docker on the host"),
        );
    }
    let quotation = ENV_LINE_ERROR_PHRASES
        .iter()
        .find_map(|words| Some(cause.find(words)? + words.len()));
    Error::from(problem.with_cause(&cause[..quotation.unwrap_or(cause.len())]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denied_socket_gets_the_hint_at_sudo() {
        let advises_sudo = |cause: &str| {
            command_error("cannot list the containers", cause)
                .problem
                .remedy_with_command()
                .contains("sudo")
        };
        for cause in [
            "Got permission denied while trying to connect to the Docker daemon socket at \
             unix:///var/run/docker.sock",
            "permission denied while trying to connect to the docker API at \
             unix:///var/run/docker.sock",
        ] {
            assert!(advises_sudo(cause), "{cause}");
        }
        for cause in [
            "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. Is the docker \
             daemon running?",
            "exec /entrypoint.sh: permission denied",
        ] {
            assert!(!advises_sudo(cause), "{cause}");
        }
    }
}
