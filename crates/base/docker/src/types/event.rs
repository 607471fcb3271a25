//! Lines of the event stream (`GET /events`).

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::SERVICE_PORT;
use crate::signal::parse_signal;

/// Beginning of the name of a volume with a choice of `sidecar compose`.
pub const CHOICE_PREFIX: &str = "sidecar-choice-";

/// An event of the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineEvent {
    /// Its meaning for discovery.
    pub action: EventAction,
    /// Time of the event by the engine's clock, in nanoseconds since the epoch.
    pub at: Option<i64>,
}

/// Meaning of an event for discovery. Unnamed texts are full IDs of containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventAction {
    /// A container was created, which may publish ports when it starts.
    Created {
        /// Its full ID.
        id: String,
        /// The ServicePorts in its labels.
        service_ports: BTreeSet<u16>,
    },
    /// A container was started, possibly with new ports.
    Started(String),
    /// A container has ended without an error, or was stopped.
    Ended(String),
    /// A container was removed.
    Removed(String),
    /// A container has ended with an error.
    Failed {
        /// Its full ID.
        id: String,
        /// The exit code; never 0.
        exit_code: i64,
        /// Its name, if the event contains it.
        name: Option<String>,
    },
    /// A container has received a signal, which may end it.
    Signalled {
        /// Its full ID.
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
    /// The engine's check of a container has a new result.
    Health(String),
    /// A container joined or left a network.
    Network(String),
    /// A process of a container was killed for lack of memory, not necessarily the first one.
    OutOfMemory(String),
    /// The engine has read its configuration again.
    Reloaded,
    /// A volume with a choice of `sidecar compose` was created or removed.
    Choice,
    /// No change of a running container.
    Other,
    /// The event could not be parsed; it may have had any meaning.
    Unreadable(String),
}

#[derive(Deserialize)]
struct RawEvent {
    #[serde(rename = "Type")]
    kind: Option<String>,
    #[serde(rename = "Action")]
    action: Option<String>,
    #[serde(rename = "Actor")]
    actor: Option<RawActor>,
    #[serde(rename = "timeNano")]
    at: Option<i64>,
    /// `Action`, from engines before API 1.22.
    status: Option<String>,
    /// `Actor.ID`, from engines before API 1.22.
    id: Option<String>,
}

#[derive(Default, Deserialize)]
struct RawActor {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "Attributes")]
    attributes: Option<BTreeMap<String, Value>>,
}

impl RawActor {
    fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.as_ref()?.get(name)?.as_str()
    }

    /// The exit code of a container that has ended, unless it is 0.
    fn failure(&self) -> Option<i64> {
        let podman = || self.attribute("containerExitCode");
        let code = self.attribute("exitCode").or_else(podman)?;
        code.parse().ok().filter(|code| *code != 0)
    }
}

/// Parses one line of the event stream.
pub(crate) fn event(line: &[u8]) -> EngineEvent {
    let (at, action) = match serde_json::from_slice::<RawEvent>(line) {
        Ok(event) => (event.at, event_action(event)),
        Err(_) if line.iter().all(u8::is_ascii_whitespace) => (None, EventAction::Other),
        Err(error) => (None, EventAction::Unreadable(error.to_string())),
    };
    EngineEvent { action, at }
}

fn event_action(event: RawEvent) -> EventAction {
    let action = event.action.or(event.status).unwrap_or_default();
    let actor = event.actor.unwrap_or_default();
    let id = actor.id.clone().or(event.id).unwrap_or_default();
    // Podman has the name of a volume only in the attributes.
    let is_choice = actor
        .attribute("name")
        .unwrap_or(&id)
        .starts_with(CHOICE_PREFIX);
    let names_container = !id.is_empty();
    let of_container = match (event.kind.as_deref(), action.as_str()) {
        (Some("network"), "connect" | "disconnect") => {
            // Docker's actor is the network, Podman's the container.
            let container = actor.attribute("container").or(actor.id.as_deref());
            return container.map_or(EventAction::Other, |id| EventAction::Network(id.to_owned()));
        }
        (Some("daemon"), "reload") => return EventAction::Reloaded,
        (Some("volume"), _) if is_choice => return EventAction::Choice,
        (Some(kind), _) if kind != "container" => return EventAction::Other,
        (_, "create") => {
            let labels = actor.attributes.iter().flatten();
            let ports = labels.filter(|(label, _)| label.starts_with(SERVICE_PORT));
            let service_ports = ports.filter_map(|(_, port)| port.as_str()?.parse().ok());
            let service_ports = service_ports.collect();
            EventAction::Created { id, service_ports }
        }
        (_, "start") => EventAction::Started(id),
        // Podman has its own names for the end of a container.
        (_, "die" | "died") => match actor.failure() {
            None => EventAction::Ended(id),
            Some(exit_code) => EventAction::Failed {
                id,
                exit_code,
                name: actor.attribute("name").map(str::to_owned),
            },
        },
        (_, "stop") => EventAction::Ended(id),
        (_, "destroy" | "remove") => EventAction::Removed(id),
        (_, "pause") => EventAction::Paused(id),
        (_, "unpause") => EventAction::Resumed(id),
        (_, "rename") => EventAction::Renamed(id),
        (_, "oom") => EventAction::OutOfMemory(id),
        (_, "kill") => {
            let signal = actor.attribute("signal").and_then(parse_signal);
            EventAction::Signalled { id, signal }
        }
        (_, action) if action.starts_with("health_status") => EventAction::Health(id),
        _ => return EventAction::Other,
    };
    if !names_container {
        return EventAction::Unreadable("it names no container".into());
    }
    of_container
}
