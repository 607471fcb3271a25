//! Model of programs with Go Sidecar's receiver library, such as its haproxy-api and sidecar-dns. It does no I/O; the
//! test passes it the documents that such a program receives.
//!
//! The program requests the state once, at its start, and then receives webhook events. A sender can easily miss two of
//! its rules. It drops an event silently unless the event is newer than its state. And an event without effect on
//! traffic updates the state, but not the instances in use.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use super::{
    catalog::{ALIVE, DRAINING, Document, LegacyRecord, TOMBSTONE},
    stamp,
};

/// State of the program.
#[derive(Debug)]
pub struct LegacyReceiver {
    /// Time of the last change in its state.
    last_changed: i128,
    /// Alive instances at the last event with an effect on traffic: service, host and ID.
    alive: BTreeSet<(String, String, String)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    state: Document,
    change_event: Change,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    service: LegacyRecord,
    previous_status: i64,
    time: String,
}

impl LegacyReceiver {
    /// Starts the program with the response to `GET /state.json`.
    ///
    /// # Errors
    /// When a Go program could not decode it.
    pub fn start(state: &str) -> Result<Self, String> {
        let document = Document::decode(state.as_bytes())?;
        Ok(Self {
            last_changed: stamp::parse(&document.last_changed)?,
            alive: alive(document),
        })
    }

    /// Handles the body of a `POST` to `/update`.
    ///
    /// # Errors
    /// When a Go program could not decode it.
    pub fn update(&mut self, body: &Value) -> Result<(), String> {
        let event = Event::deserialize(body).map_err(|error| format!("{error}: {body}"))?;
        event.state.check()?;
        let change = event.change_event;
        change.service.check()?;
        if self.last_changed >= stamp::parse(&change.time)? {
            return Ok(());
        }
        self.last_changed = stamp::parse(&event.state.last_changed)?;
        let matters = match change.service.status {
            ALIVE | TOMBSTONE | DRAINING => true,
            _ => change.previous_status == ALIVE,
        };
        if matters {
            self.alive = alive(event.state);
        }
        Ok(())
    }

    /// Hosts to which it would route requests for a service, one entry per instance.
    pub fn hosts(&self, service: &str) -> Vec<&str> {
        let instances = self.alive.iter().filter(|(name, ..)| name == service);
        instances.map(|(_, host, _)| host.as_str()).collect()
    }
}

fn alive(document: Document) -> BTreeSet<(String, String, String)> {
    let servers = document.servers.into_values();
    let records = servers.flat_map(|server| server.services.into_values());
    let alive = records.filter(|record| record.status == ALIVE);
    alive
        .map(|record| (record.name, record.hostname, record.id))
        .collect()
}
