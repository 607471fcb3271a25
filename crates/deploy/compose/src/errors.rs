//! The errors of Docker and Compose, in the words of this program.

use docker::EngineError;
use problem::{Error, Problem};

/// What `docker` and Compose say, in lower case, to a user who may not open the engine's socket.
const SOCKET_DENIED: &str = "permission denied while trying to connect to the docker";
const DAEMON_DOWN: &str = "Cannot connect to the Docker daemon";
/// After these words, Compose quotes a line of an env file, which may have a secret.
const QUOTATIONS: [&str; 3] = [
    " in variable name",
    "unterminated quoted value",
    "Invalid template",
];

/// Says what a failed request to the engine was for.
pub trait Context<T> {
    fn context(self, what: impl AsRef<str>) -> Result<T, Error>;
}

impl<T> Context<T> for Result<T, EngineError> {
    fn context(self, what: impl AsRef<str>) -> Result<T, Error> {
        self.map_err(|error| program_error(what.as_ref(), &cause_of(&error)))
    }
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
        "{} (Docker daemon, status {status})",
        message.trim().replace('\n', " ")
    )
}

/// Returns the failure of a call of `docker` or Compose, whose message is the `cause`.
pub(crate) fn program_error(what: &str, cause: &str) -> Error {
    let problem = Problem::failed("compose", what);
    // That message quotes the whole request, which would hide the remedy.
    if cause.to_lowercase().contains(SOCKET_DENIED) {
        let problem = problem.because("this user has no permission to use Docker's socket");
        return Error::from(problem.fix("run the command again with sudo"));
    }
    if cause.contains(DAEMON_DOWN) {
        return Error::from(problem.because(cause).fix("start Docker on the host"));
    }
    let quotation = QUOTATIONS
        .iter()
        .find_map(|words| Some(cause.find(words)? + words.len()));
    Error::from(problem.because(&cause[..quotation.unwrap_or(cause.len())]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denied_socket_gets_the_hint_at_sudo() {
        let advises_sudo = |cause: &str| {
            program_error("cannot list the containers", cause)
                .problem
                .advice()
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
