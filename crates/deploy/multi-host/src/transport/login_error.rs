//! Explains a failed SSH login, and suggests a fix. Does no I/O.
//!
//! OpenSSH exits with 255 for all its errors, so they can only be told apart by their messages,
//! which are never translated. `--skip` is suggested only if the message shows that the host may be
//! down, because that flag leaves the host on its old version.

use problem::{Problem, shell_quote};
use sys::version::PREVIOUS_RELEASE;

const UNREACHABLE_MESSAGES: [&str; 4] = [
    "timed out",
    "No route to host",
    "is unreachable",
    "Host is down",
];

/// Explains why `ssh` exited before the session began.
pub(crate) fn explain_login_failure(destination: &str, code: Option<i32>, stderr: &str) -> Problem {
    let failed =
        |what: String| Problem::failed(destination, what).with_cause(stderr.trim_end_matches('.'));
    match code {
        Some(255) | None => add_suggested_fix(
            failed(format!("cannot log in to {destination}")),
            destination,
            stderr,
        ),
        Some(126 | 127) => failed(format!("sidecar is not installed on {destination}"))
            .with_remedy(format!("install the sidecar package on {destination}")),
        Some(_) => failed(format!("cannot run sidecar on {destination}")).with_remedy(format!(
            "install the full build of sidecar {PREVIOUS_RELEASE} or later on {destination}"
        )),
    }
}

fn add_suggested_fix(problem: Problem, destination: &str, stderr: &str) -> Problem {
    let word = shell_quote(destination);
    let login = format!("ssh {word}");
    let is_unresolved = stderr.contains("Could not resolve hostname");
    if has_port(destination) && (is_unresolved || stderr.contains("invalid characters")) {
        problem
            .with_cause("ssh does not accept HOST:PORT")
            .with_remedy(format!(
                "write the host as ssh://{destination} in sidecar.yaml"
            ))
    } else if let Some(name) = host_with_changed_key(stderr) {
        problem
            .with_cause(
                "its SSH host key has changed, so the host was reinstalled or someone is \
                 intercepting the connection",
            )
            .with_remedy(
                "only if you expected the change, remove the old key and accept the new one",
            )
            .with_command(format!("ssh-keygen -R {} && {login}", shell_quote(name)))
    } else if stderr.contains("Host key verification failed") {
        problem
            .with_remedy(
                "log in once to check the host's fingerprint and add it to ~/.ssh/known_hosts",
            )
            .with_command(login)
    } else if stderr.contains("Permission denied (")
        || stderr.contains("Too many authentication failures")
    {
        problem
            .with_remedy(
                "check the user name in sidecar.yaml (USER@HOST), and that your SSH key is loaded \
                 and in that user's authorized_keys; test it with",
            )
            .with_command(login)
    } else if is_unresolved {
        problem.with_remedy(format!(
            "check the host's name in sidecar.yaml and ~/.ssh/config; if the host no longer \
             exists, add --skip {word}"
        ))
    } else if stderr.contains("Connection refused") {
        problem.with_remedy(
            "start sshd on the host; if it uses another port, write the host as \
             ssh://USER@HOST:PORT in sidecar.yaml",
        )
    } else if UNREACHABLE_MESSAGES
        .iter()
        .any(|text| stderr.contains(text))
    {
        problem.with_remedy(format!(
            "check the address and your network; if the host is down, add --skip {word} to \
             continue without it"
        ))
    } else {
        problem
            .with_remedy("find the cause with")
            .with_command(format!("ssh -v {word}"))
    }
}

/// Whether a destination is `HOST:PORT`, as opposed to a URI or a bare IPv6 address.
fn has_port(destination: &str) -> bool {
    destination.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok()
            && !host.contains('/')
            && (!host.contains(':') || host.ends_with(']'))
    })
}

/// Extracts the `known_hosts` name from the error about a changed host key. With `~/.ssh/config`,
/// that name may differ from the destination.
fn host_with_changed_key(stderr: &str) -> Option<&str> {
    let (start, _) = stderr.split_once(" has changed and you have requested strict checking")?;
    start.rsplit(' ').next()
}
