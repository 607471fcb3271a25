//! An event, as one agent has observed it. The serialised form is that of the history file and of
//! responses to peers: fields may be added, but never changed.

use catalog::{AddressChange, InstanceRecord, Status, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum length of the details of a failed check, in bytes.
const FAILURE_TEXT_BYTES_MAX: usize = 300;

/// A change of an instance or a host, as one agent observed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    /// Time of the event: the record's timestamp, or the time at which this agent noticed a lost
    /// member.
    pub at: Timestamp,
    /// The host that the event is about.
    pub host: String,
    /// The kind of event, and its details.
    #[serde(flatten)]
    pub kind: EventKind,
    /// Time from the event until the observing agent knew it, in microseconds; `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_us: Option<u64>,
}

/// The kind of a history event, with the details specific to that kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[schemars(rename = "Incident")]
pub enum EventKind {
    /// An instance has changed, or is new.
    Instance {
        /// Name of the instance's service.
        service: String,
        /// ID of the instance.
        id: String,
        /// Version of the instance, from its image tag.
        version: String,
        /// Status before; `Unknown` for a new instance.
        previous: Status,
        /// Status after the change.
        status: Status,
        /// Details of the failed health check; known only to the instance's host.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
        /// The failed check's short result, which holds no secret. The API gives it as `reason` to
        /// clients without a token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(skip)]
        verdict: Option<String>,
        /// Ports that have moved to another address.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        address_changes: Vec<AddressChange>,
    },
    /// A host has joined the cluster or is gone.
    Host {
        /// The host's new state.
        state: HostState,
    },
    /// A host has created an invitation, has used one, or was expelled. These events come from the
    /// roster of admitted hosts, not from an agent's recorded history.
    Roster {
        /// What happened to the host or guest.
        action: AdmissionChange,
        /// Name of the host that issued the invitation or expulsion.
        by: String,
        /// Key fingerprints of the admitted or expelled host.
        fingerprints: Vec<String>,
    },
    /// The event's host has become the home of a service (the host that holds its data). If the
    /// event names no host, the service's home was cleared. These events come from the homes table.
    Home {
        /// Name of the service, as `PROJECT/SERVICE`.
        service: String,
        /// Who made the decision, and why.
        reason: String,
    },
}

/// A change to which hosts and guests are admitted to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "RosterAction")]
pub enum AdmissionChange {
    /// The host has made an invitation.
    Invited,
    /// An invitation has admitted the host.
    Admitted,
    /// The host was expelled.
    Expelled,
    /// The guest of this name was invited.
    GuestInvited,
    /// The guest was expelled, or the host that invited it was.
    GuestExpelled,
}

/// State of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostState {
    /// The host has joined.
    Alive,
    /// The host stopped responding without announcing that it leaves.
    Dead,
    /// The host has announced that it leaves.
    Left,
}

impl Event {
    /// Creates the event for an instance's record, which this agent learned of at `observed`.
    pub fn for_instance(
        record: &InstanceRecord,
        previous: Status,
        reason: Option<String>,
        address_changes: Vec<AddressChange>,
        observed: Timestamp,
    ) -> Self {
        let delay = observed.since(record.updated);
        // For an image without a tag, `image_version` returns the image's name, as Go Sidecar does.
        // Do not record that as a version.
        let version = Some(record.image_version()).filter(|version| *version != record.image);
        Self {
            at: record.updated,
            host: record.hostname.clone(),
            kind: EventKind::Instance {
                service: record.name.clone(),
                id: record.id.clone(),
                version: version.unwrap_or_default().to_owned(),
                previous,
                status: record.status,
                reason: reason.map(|reason| truncate_failure_text(&reason)),
                verdict: None,
                address_changes,
            },
            delay_us: Some(u64::try_from(delay.as_micros()).unwrap_or(u64::MAX)),
        }
    }

    /// Creates the event for a member that has changed its state.
    pub fn for_host(name: &str, state: HostState, at: Timestamp) -> Self {
        Self {
            at,
            host: name.to_owned(),
            kind: EventKind::Host { state },
            delay_us: None,
        }
    }

    /// The ID of the instance, if the event is about one.
    pub fn instance_id(&self) -> Option<&str> {
        match &self.kind {
            EventKind::Instance { id, .. } => Some(id),
            EventKind::Host { .. } | EventKind::Roster { .. } | EventKind::Home { .. } => None,
        }
    }
}

/// Truncates the details of a failed check to [`FAILURE_TEXT_BYTES_MAX`].
fn truncate_failure_text(reason: &str) -> String {
    reason[..reason.floor_char_boundary(FAILURE_TEXT_BYTES_MAX)].to_owned()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    pub(crate) fn at(seconds: u64) -> Timestamp {
        Timestamp::EPOCH.plus(Duration::from_secs(seconds))
    }

    /// An instance of `web` on host `b`.
    pub(crate) fn record(id: &str, updated: Timestamp, status: Status) -> InstanceRecord {
        InstanceRecord {
            id: id.into(),
            name: "web".into(),
            image: "web:1.4".into(),
            created: at(1),
            hostname: "b".into(),
            ports: None,
            updated,
            proxy_mode: String::new(),
            status,
            weight: None,
            locality: None,
            tags: catalog::Tags::default(),
        }
    }

    /// Applies the record of a new instance, and returns its change.
    pub(crate) fn apply(
        state: &mut catalog::CatalogState,
        record: InstanceRecord,
    ) -> catalog::CatalogInstanceChange {
        let (wall, monotonic) = (record.updated, Instant::now());
        match state.merge_record(
            record,
            catalog::RecordAuthor::Peer,
            catalog::Moment { wall, monotonic },
        ) {
            Ok(catalog::MergeOutcome::New(Some(change))) => change,
            other => panic!("{other:?}"),
        }
    }

    /// The event of a new instance, observed after 1.5 ms.
    pub(crate) fn event(host: &str, id: &str, seconds: u64, status: Status) -> Event {
        let mut record = record(id, at(seconds), status);
        record.hostname = host.into();
        let observed = record.updated.plus(Duration::from_micros(1500));
        Event::for_instance(&record, Status::Unknown, None, Vec::new(), observed)
    }

    pub(crate) fn with_reason(mut event: Event, evidence: &str) -> Event {
        if let EventKind::Instance { reason, .. } = &mut event.kind {
            *reason = Some(evidence.into());
        }
        event
    }

    #[test]
    fn image_without_a_tag_has_no_version() {
        for (image, expected) in [("web:1.4", "1.4"), ("nginx", ""), ("host:5000/web", "")] {
            let mut instance = record("1", at(1), Status::Alive);
            instance.image = image.into();
            let event = Event::for_instance(&instance, Status::Unknown, None, Vec::new(), at(2));
            let event = serde_json::to_value(event).unwrap();
            assert_eq!(event["version"], expected, "{image}");
        }
    }

    #[test]
    fn serialised_form_is_stable() {
        let event = event("web-01", "540612366b7d", 7, Status::Unhealthy);
        let event = with_reason(event, "status 503: busy");
        let json = r#"{"at":"1970-01-01T00:00:07Z","host":"web-01","kind":"instance","service":"web","id":"540612366b7d","version":"1.4","previous":"Unknown","status":"Unhealthy","reason":"status 503: busy","delay_us":1500}"#;
        assert_eq!(serde_json::to_string(&event).unwrap(), json);
        assert_eq!(serde_json::from_str::<Event>(json).unwrap(), event);

        let lost = Event::for_host("web-02", HostState::Dead, at(8));
        let json = r#"{"at":"1970-01-01T00:00:08Z","host":"web-02","kind":"host","state":"dead"}"#;
        assert_eq!(serde_json::to_string(&lost).unwrap(), json);
        assert_eq!(serde_json::from_str::<Event>(json).unwrap(), lost);
    }

    #[test]
    fn long_evidence_is_truncated_between_characters() {
        assert_eq!(
            truncate_failure_text(&"é".repeat(400)).len(),
            FAILURE_TEXT_BYTES_MAX
        );
        assert_eq!(
            truncate_failure_text(&format!("a{}", "é".repeat(400))).len(),
            299
        );
    }
}
