//! The events of a sequence, and when each of them can occur. Pure.

use std::{fmt, str::FromStr};

use super::project::{Place, Placement, Service};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// A new tag, and sometimes a new worker. It also reverts the changes of a failed deploy.
    Deploy,
    /// The same, with a service that crashes.
    BrokenDeploy(Service),
    /// `sidecar up web`, with a new tag.
    UpWeb,
    /// The previously deployed commit, from a second checkout and without variables.
    EarlierCommit,
    /// To the second host.
    Move(Service),
    /// To the other host, in a version that crashes.
    FailedMove(Service),
    /// To the first host, which has an old copy of the data.
    MoveBack(Service),
    /// `web` also runs on the second host.
    AddHost,
    /// The second host is deleted from `sidecar.yaml`.
    RemoveHost,
    Down,
    /// `down --volumes`. The user first marks the archive as external, to keep it.
    DownVolumes,
    /// The last `up` or `down` again.
    Repeat,
    RotateSecret,
    /// A deploy that is interrupted after a random step.
    CtrlC,
    Crash(Crash),
    RestartDocker,
    /// `docker system prune`, which deletes no volume.
    Prune,
    ChangeDataPath(DataPath),
    /// The user follows the advice after an intended failure. All other advice is followed at once, as part of its event.
    FollowAdvice,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Crash {
    /// A container is killed, and stays down.
    Container(Service),
    /// `sidecar up` is killed after a random step.
    Laptop,
}

/// The part of the database's path that changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataPath {
    Variable,
    Volume,
}

impl Event {
    /// Returns all events, each with every subject that it can have.
    pub(super) fn all() -> Vec<Self> {
        let mut events = vec![
            Self::Deploy,
            Self::BrokenDeploy(Service::Web),
            Self::BrokenDeploy(Service::Worker),
            Self::UpWeb,
            Self::EarlierCommit,
            Self::AddHost,
            Self::RemoveHost,
            Self::Down,
            Self::DownVolumes,
            Self::Repeat,
            Self::RotateSecret,
            Self::CtrlC,
            Self::Crash(Crash::Container(Service::Web)),
            Self::Crash(Crash::Container(Service::Db)),
            Self::Crash(Crash::Container(Service::Worker)),
            Self::Crash(Crash::Laptop),
            Self::RestartDocker,
            Self::Prune,
            Self::ChangeDataPath(DataPath::Variable),
            Self::ChangeDataPath(DataPath::Volume),
            Self::FollowAdvice,
        ];
        for service in Service::STATEFUL {
            events.extend([Self::Move, Self::FailedMove, Self::MoveBack].map(|of| of(service)));
        }
        events
    }

    /// Returns its name without the subject. A run covers every ordered pair of these.
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Deploy => "deploy",
            Self::BrokenDeploy(_) => "broken-deploy",
            Self::UpWeb => "up-web",
            Self::EarlierCommit => "earlier-commit",
            Self::Move(_) => "move",
            Self::FailedMove(_) => "failed-move",
            Self::MoveBack(_) => "move-back",
            Self::AddHost => "add-host",
            Self::RemoveHost => "remove-host",
            Self::Down => "down",
            Self::DownVolumes => "down-volumes",
            Self::Repeat => "repeat",
            Self::RotateSecret => "rotate-secret",
            Self::CtrlC => "ctrl-c",
            Self::Crash(_) => "crash",
            Self::RestartDocker => "restart-docker",
            Self::Prune => "prune",
            Self::ChangeDataPath(_) => "change-data-path",
            Self::FollowAdvice => "follow-advice",
        }
    }

    fn subject(self) -> Option<&'static str> {
        match self {
            Self::BrokenDeploy(service)
            | Self::Move(service)
            | Self::FailedMove(service)
            | Self::MoveBack(service)
            | Self::Crash(Crash::Container(service)) => Some(service.name()),
            Self::Crash(Crash::Laptop) => Some("laptop"),
            Self::ChangeDataPath(DataPath::Variable) => Some("variable"),
            Self::ChangeDataPath(DataPath::Volume) => Some("volume"),
            _ => None,
        }
    }

    fn is_intended_failure(self) -> bool {
        matches!(
            self,
            Self::BrokenDeploy(_) | Self::FailedMove(_) | Self::CtrlC | Self::Crash(_)
        )
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subject() {
            Some(subject) => write!(f, "{}:{subject}", self.kind()),
            None => f.write_str(self.kind()),
        }
    }
}

impl FromStr for Event {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = Self::all();
        let event = all.iter().find(|event| event.to_string() == text);
        event.copied().ok_or_else(|| {
            let names = Vec::from_iter(all.iter().map(Self::to_string)).join(", ");
            format!("unknown event {text:?}, expected one of {names}")
        })
    }
}

/// All that decides which events can occur next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Situation {
    /// The placement of the last successful deploy.
    pub(super) placement: Placement,
    pub(super) last: Event,
}

impl Situation {
    /// Every sequence begins with a deploy to the first host.
    pub(super) const FIRST: Self = Self {
        placement: Placement::FIRST,
        last: Event::Deploy,
    };

    pub(super) fn allows(self, event: Event) -> bool {
        let placement = self.placement;
        let is_on_first_host = |service| placement.home(service) == Place::One;
        match event {
            Event::Move(service) => is_on_first_host(service),
            Event::MoveBack(service) => !is_on_first_host(service),
            Event::AddHost => !placement.has_second_web,
            Event::RemoveHost => {
                placement.has_second_web && Service::STATEFUL.into_iter().all(is_on_first_host)
            }
            Event::FollowAdvice => self.last.is_intended_failure(),
            _ => true,
        }
    }

    /// Returns the situation after an event that goes as intended.
    pub(super) fn after(self, event: Event) -> Self {
        let mut placement = self.placement;
        match event {
            Event::Move(service) | Event::MoveBack(service) => placement.move_service(service),
            Event::AddHost => placement.has_second_web = true,
            Event::RemoveHost => placement.has_second_web = false,
            _ => {}
        }
        Self {
            placement,
            last: event,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_can_be_replayed_by_its_name() {
        for event in Event::all() {
            assert_eq!(event.to_string().parse(), Ok(event));
        }
        let error = "move:web".parse::<Event>().unwrap_err();
        assert!(error.contains("\"move:web\"") && error.contains("move:db"));
    }
}
