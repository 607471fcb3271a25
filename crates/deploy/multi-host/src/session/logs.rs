//! `sidecar logs --follow` on a host. `docker compose logs` would exit as soon as a deploy stops a
//! container, so each container gets its own `docker logs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufReader, PipeReader, Write as _},
    process::{Child, Command, Stdio},
    thread::{self, JoinHandle},
    time::Duration,
};

use compose::{
    daemon::{self, project_label},
    deploy::lock,
    errors::DockerErrorContext as _,
};
use discovery::docker::{
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    project::STAND_IN_LABEL,
};
use docker::{Container, DockerClient, EventAction, EventStream};
use jiff::Timestamp;
use problem::Error;
use sys::subprocess::lines::next_line;
use tokio::time::timeout;

use crate::messages::LogSelection;

/// Maximum wait for a Docker event before responding to the laptop.
const EVENT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct LogFollowers {
    project: String,
    selection: LogSelection,
    events: EventStream,
    containers: Vec<Container>,
    /// The state of each container's log, by container ID.
    logs: BTreeMap<String, LogState>,
    /// The IDs of the containers that have started or restarted. Each needs a new `docker logs`
    /// process, because that process exits when its container stops.
    restarted: BTreeSet<String>,
}

enum LogState {
    Open(LogFollower),
    /// `docker logs` has exited. Holds the timestamp of the last line.
    Ended(Option<Timestamp>),
    /// `docker logs` failed, as with a log driver that keeps nothing.
    Failed,
}

struct LogFollower {
    docker: Child,
    /// The thread that prints the log. It returns the timestamp of the last line.
    printing: Option<JoinHandle<Option<Timestamp>>>,
}

/// Turns the lines of `docker logs --timestamps` into those of `docker compose logs`.
struct LogLineFormatter {
    prefix: String,
    shows_times: bool,
    /// The timestamp of the last line printed before the container restarted. Lines up to it are
    /// skipped.
    printed_until: Option<Timestamp>,
    latest: Option<Timestamp>,
}

impl LogFollowers {
    pub(super) async fn start(
        docker: &DockerClient,
        project: &str,
        selection: LogSelection,
    ) -> Result<Self, Error> {
        let events = docker
            .watch_lifecycle_by_label(&project_label(project))
            .await;
        let mut followers = Self {
            project: project.to_owned(),
            selection,
            events: events.context("cannot watch the containers")?,
            containers: Vec::new(),
            logs: BTreeMap::new(),
            restarted: BTreeSet::new(),
        };
        followers.refresh_containers(docker).await?;
        for container in &followers.containers {
            let follower = followers.spawn_follower(
                container,
                &followers.selection.tail_and_since_flags(),
                None,
            )?;
            followers
                .logs
                .insert(container.id.clone(), LogState::Open(follower));
        }
        Ok(followers)
    }

    /// Waits briefly for a Docker event, and starts following the logs of containers that have
    /// started. Returns whether more log lines can come.
    pub(super) async fn poll_events(&mut self, docker: &DockerClient) -> Result<bool, Error> {
        if let Ok(event) = timeout(EVENT_TIMEOUT, self.events.next()).await {
            if let EventAction::Started(id) = event.context("cannot watch the containers")?.action {
                self.restarted.insert(id);
            }
            self.refresh_containers(docker).await?;
        }
        for log in self.logs.values_mut() {
            if let LogState::Open(follower) = log
                && let Some(ended) = follower.end_state_if_exited()
            {
                *log = ended;
            }
        }
        self.follow_restarted()?;

        if !self.logs.is_empty()
            && self
                .logs
                .values()
                .all(|log| matches!(log, LogState::Failed))
        {
            return Err(Error::msg("`docker logs` failed; see its output above"));
        }
        let may_print = |container: &Container| {
            !container.is_stopped()
                && !matches!(self.logs.get(&container.id), Some(LogState::Failed))
        };
        Ok(self
            .logs
            .values()
            .any(|log| matches!(log, LogState::Open(_)))
            || self.containers.iter().any(may_print)
            || lock::is_rollout_in_progress(&self.project))
    }

    async fn refresh_containers(&mut self, docker: &DockerClient) -> Result<(), Error> {
        self.containers = daemon::list_all_containers(docker).await?;
        self.containers.retain(|container| {
            container.label(PROJECT_LABEL) == Some(&self.project)
                && container.label(STAND_IN_LABEL).is_none()
                && self
                    .selection
                    .includes(container.label(SERVICE_LABEL).unwrap_or_default())
        });
        let exists = |id: &String| self.containers.iter().any(|container| container.id == *id);
        self.logs
            .retain(|id, log| exists(id) || matches!(log, LogState::Open(_)));
        self.restarted.retain(exists);
        Ok(())
    }

    fn follow_restarted(&mut self) -> io::Result<()> {
        for container in &self.containers {
            let printed_until = match self.logs.get(&container.id) {
                None => None,
                Some(LogState::Ended(time)) => *time,
                Some(LogState::Open(_) | LogState::Failed) => continue,
            };
            if self.restarted.remove(&container.id) {
                let since = Vec::from_iter(printed_until.map(|time| format!("--since={time}")));
                let follower = self.spawn_follower(container, &since, printed_until)?;
                self.logs
                    .insert(container.id.clone(), LogState::Open(follower));
            }
        }
        Ok(())
    }

    fn spawn_follower(
        &self,
        container: &Container,
        flags: &[String],
        printed_until: Option<Timestamp>,
    ) -> io::Result<LogFollower> {
        let (output, input) = io::pipe()?;
        let docker = Command::new("docker")
            .args(["logs", "--follow", "--timestamps"])
            .args(flags)
            .arg(&container.id)
            .stdin(Stdio::null())
            .stdout(input.try_clone()?)
            .stderr(input)
            .spawn()?;
        let names = self
            .containers
            .iter()
            .map(|other| self.short_name(other).len());
        let formatter = LogLineFormatter {
            prefix: format!(
                "{:1$}  | ",
                self.short_name(container),
                names.max().unwrap_or_default()
            ),
            shows_times: self.selection.timestamps,
            printed_until,
            // If the flags skip old lines, as `--tail 0` does, start from the current time.
            // Otherwise a container restart would replay the skipped lines.
            latest: printed_until.or_else(|| (!flags.is_empty()).then(Timestamp::now)),
        };
        Ok(LogFollower {
            docker,
            printing: Some(thread::spawn(move || print_log(output, formatter))),
        })
    }

    /// The container's name without the project prefix, such as `web-1`.
    fn short_name<'a>(&self, container: &'a Container) -> &'a str {
        let name = container.display_name();
        name.strip_prefix(&format!("{}-", self.project))
            .unwrap_or(name)
    }
}

impl LogFollower {
    fn end_state_if_exited(&mut self) -> Option<LogState> {
        let latest = self
            .printing
            .take_if(|printing| printing.is_finished())?
            .join();
        Some(match (self.docker.wait(), latest) {
            (Ok(status), Ok(latest)) if status.success() => LogState::Ended(latest),
            _ => LogState::Failed,
        })
    }
}

impl Drop for LogFollower {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.docker.kill().and_then(|()| self.docker.wait());
    }
}

/// Prints a container's log, and returns the timestamp of the last line.
fn print_log(output: PipeReader, mut formatter: LogLineFormatter) -> Option<Timestamp> {
    let mut output = BufReader::new(output);
    while let Some(line) = next_line(&mut output) {
        if let Some(line) = formatter.format(&line)
            && io::stderr().write_all(line.as_bytes()).is_err()
        {
            break;
        }
    }
    formatter.latest
}

impl LogLineFormatter {
    fn format(&mut self, line: &str) -> Option<String> {
        let (first, rest) = line.split_once(' ').unwrap_or((line, ""));
        // A line without a timestamp is an error from `docker`, or the rest of a very long line.
        let Ok(time) = first.parse::<Timestamp>() else {
            return Some(format!("{}{line}\n", self.prefix));
        };
        if Some(time) <= self.printed_until {
            return None;
        }
        self.latest = self.latest.max(Some(time));
        // Docker repeats the timestamp after every 16 KiB of a line.
        let timestamp = format!("{first} ");
        let shown = if self.shows_times { &timestamp } else { "" };
        Some(format!(
            "{}{shown}{}\n",
            self.prefix,
            rest.replace(&timestamp, "")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "2027-01-04T09:00:00.000000001Z";
    const NEW: &str = "2027-01-04T09:00:00.000000002Z";

    fn formatter(shows_times: bool) -> LogLineFormatter {
        LogLineFormatter {
            prefix: "web-1  | ".to_owned(),
            shows_times,
            printed_until: OLD.parse().ok(),
            latest: None,
        }
    }

    #[test]
    fn resumed_log_repeats_no_line() {
        let mut formatter = formatter(false);
        assert_eq!(formatter.format(&format!("{OLD} stopping")), None);
        assert_eq!(
            formatter.format(&format!("{NEW} started")).unwrap(),
            "web-1  | started\n"
        );
        assert_eq!(formatter.format(NEW).unwrap(), "web-1  | \n");
        assert_eq!(formatter.latest, NEW.parse().ok());
    }

    #[test]
    fn long_line_has_its_time_only_once() {
        let line = formatter(true).format(&format!("{NEW} first{NEW} second"));
        assert_eq!(line.unwrap(), format!("web-1  | {NEW} firstsecond\n"));
    }
}
