//! Lines of the event stream (`GET /events`).

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::SERVICE_PORT_LABEL_PREFIX;
use crate::signal::parse_signal;

/// Name prefix of the volumes in which `sidecar compose` stores which services are assigned to this
/// host (its placement).
pub const PLACEMENT_VOLUME_PREFIX: &str = "sidecar-choice-";

/// An event of the Docker daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonEvent {
    /// What the event means for service discovery.
    pub action: EventAction,
    /// Time of the event by the Docker daemon's clock, in nanoseconds since the epoch.
    pub at: Option<i64>,
}

/// What an event means for discovery. Tuple variants hold the full container ID, except for
/// `Unreadable`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventAction {
    /// A container was created. It may publish ports once it starts.
    Created {
        /// The container's full ID.
        id: String,
        /// The service ports in the container's labels.
        service_ports: BTreeSet<u16>,
    },
    /// A container was started, possibly with new ports.
    Started(String),
    /// A container exited with code 0, or was stopped.
    Exited(String),
    /// A container was removed.
    Removed(String),
    /// A container exited with an error.
    Failed {
        /// The container's full ID.
        id: String,
        /// The exit code; never 0.
        exit_code: i64,
        /// The container's name, if the event contains it.
        name: Option<String>,
    },
    /// A container received a signal, which may stop it.
    Signalled {
        /// The container's full ID.
        id: String,
        /// The signal, if the event contains it.
        signal: Option<u8>,
    },
    /// A container was paused.
    Paused(String),
    /// A container was resumed.
    Resumed(String),
    /// A container was renamed.
    Renamed(String),
    /// A container's Docker health check has a new result.
    HealthChanged(String),
    /// A container joined or left a network.
    NetworkChanged(String),
    /// A process of a container was OOM-killed, not necessarily its main process.
    OutOfMemory(String),
    /// The daemon reloaded its configuration.
    Reloaded,
    /// The services assigned to this host may have changed: one of the volumes in which `sidecar
    /// compose` stores that assignment was created or removed.
    PlacementChanged,
    /// Any other event, which changes no running container.
    Other,
    /// The event could not be parsed, so it is unknown what has changed.
    Unreadable(String),
}

#[derive(Deserialize)]
struct RawEvent {
    #[serde(rename = "Type")]
    kind: Option<String>,
    #[serde(rename = "Action")]
    action: Option<String>,
    #[serde(rename = "Actor")]
    actor: Option<RawEventActor>,
    #[serde(rename = "timeNano")]
    at: Option<i64>,
    /// The event's action, sent instead of `Action` by daemons before API 1.22.
    status: Option<String>,
    /// The container's ID, sent instead of `Actor.ID` by daemons before API 1.22.
    id: Option<String>,
}

#[derive(Default, Deserialize)]
struct RawEventActor {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "Attributes")]
    attributes: Option<BTreeMap<String, Value>>,
}

impl RawEventActor {
    fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.as_ref()?.get(name)?.as_str()
    }

    /// The exit code in an exit event, unless it is 0.
    fn error_exit_code(&self) -> Option<i64> {
        let podman = || self.attribute("containerExitCode");
        let code = self.attribute("exitCode").or_else(podman)?;
        code.parse().ok().filter(|code| *code != 0)
    }
}

/// Parses one line of the event stream.
pub(crate) fn parse_event(line: &[u8]) -> DaemonEvent {
    let (at, action) = match serde_json::from_slice::<RawEvent>(line) {
        Ok(event) => (event.at, classify_event(event)),
        Err(_) if line.iter().all(u8::is_ascii_whitespace) => (None, EventAction::Other),
        Err(error) => (None, EventAction::Unreadable(error.to_string())),
    };
    DaemonEvent { action, at }
}

fn classify_event(event: RawEvent) -> EventAction {
    let action = event.action.or(event.status).unwrap_or_default();
    let actor = event.actor.unwrap_or_default();
    let id = actor.id.clone().or(event.id).unwrap_or_default();
    // Docker reports a volume's name as the actor's ID, but Podman only in the `name` attribute.
    let is_placement_volume = actor
        .attribute("name")
        .unwrap_or(&id)
        .starts_with(PLACEMENT_VOLUME_PREFIX);
    let names_container = !id.is_empty();
    let of_container = match (event.kind.as_deref(), action.as_str()) {
        (Some("network"), "connect" | "disconnect") => {
            // For a network event, Docker reports the network as the actor, whereas Podman reports
            // the container.
            let container = actor.attribute("container").or(actor.id.as_deref());
            return container.map_or(EventAction::Other, |id| {
                EventAction::NetworkChanged(id.to_owned())
            });
        }
        (Some("daemon"), "reload") => return EventAction::Reloaded,
        (Some("volume"), _) if is_placement_volume => return EventAction::PlacementChanged,
        (Some(kind), _) if kind != "container" => return EventAction::Other,
        (_, "create") => {
            let labels = actor.attributes.iter().flatten();
            let ports = labels.filter(|(label, _)| label.starts_with(SERVICE_PORT_LABEL_PREFIX));
            let service_ports = ports.filter_map(|(_, port)| port.as_str()?.parse().ok());
            let service_ports = service_ports.collect();
            EventAction::Created { id, service_ports }
        }
        (_, "start") => EventAction::Started(id),
        // `died` is Podman's name for `die`.
        (_, "die" | "died") => match actor.error_exit_code() {
            None => EventAction::Exited(id),
            Some(exit_code) => EventAction::Failed {
                id,
                exit_code,
                name: actor.attribute("name").map(str::to_owned),
            },
        },
        (_, "stop") => EventAction::Exited(id),
        (_, "destroy" | "remove") => EventAction::Removed(id),
        (_, "pause") => EventAction::Paused(id),
        (_, "unpause") => EventAction::Resumed(id),
        (_, "rename") => EventAction::Renamed(id),
        (_, "oom") => EventAction::OutOfMemory(id),
        (_, "kill") => {
            let signal = actor.attribute("signal").and_then(parse_signal);
            EventAction::Signalled { id, signal }
        }
        (_, action) if action.starts_with("health_status") => EventAction::HealthChanged(id),
        _ => return EventAction::Other,
    };
    if !names_container {
        return EventAction::Unreadable("it names no container".into());
    }
    of_container
}
