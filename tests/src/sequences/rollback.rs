//! The state after a failed or interrupted deploy. Pure.
//!
//! The rules are those of "If a deploy fails" in `docs/guides/releases.md`, and "If a move fails" in `docs/guides/databases.md`.
//!
//! | service | runs afterwards |
//! |---|---|
//! | failed, and stateless | its earlier version |
//! | failed, and stateful | the new version; after a move, the earlier one on the old host |
//! | finished | the new version |
//! | any other | one of the two, and is not down |

use super::{
    ending::{Ending, START_OF_REPLACEMENT},
    project::{Place, Service},
    state::{Expected, Instances},
};

/// The change that a deploy was to make to one service.
pub(super) struct Change<'run> {
    pub(super) service: Service,
    pub(super) before: &'run Instances,
    pub(super) target: &'run Instances,
    pub(super) moves_data: bool,
    pub(super) ending: &'run Ending,
}

impl Change<'_> {
    /// Returns the states that the manual allows, or `None` if it promises nothing.
    pub(super) fn expected(&self) -> Option<Expected> {
        if self.service.is_stateful() {
            self.of_stateful_service()
        } else {
            Some(self.of_stateless_service())
        }
    }

    fn of_stateful_service(&self) -> Option<Expected> {
        let (before, target) = (self.before.clone(), self.target.clone());
        let was_working = !before.is_empty() && !before.has_broken();
        let has_step = |action| {
            self.ending
                .output
                .contains(&format!("{}: {action}", self.service.name()))
        };
        if !target.has_broken() {
            // Another service has failed before this one was healthy on its new host.
            if has_step("roll back the move") {
                return was_working.then(|| Expected::exactly(before));
            }
            // After an interruption, the new host stays the home even if the service has not started there.
            if self.ending.signal.is_some() && has_step("make ") {
                return Some(Expected(vec![target, Instances::default()]));
            }
            if target
                .places()
                .into_iter()
                .any(|place| self.has_finished_on(place))
            {
                return Some(Expected::exactly(target));
            }
            return was_working.then(|| Expected(vec![before, target]));
        }
        let stays = before.places() == target.places() || (before.is_empty() && !self.moves_data);
        // Only the worker runs before it crashes. No client can have written to a broken server.
        let keeps_new_home = self.service == Service::Worker
            && self
                .ending
                .output
                .contains("was not rolled back, because clients");
        if stays || keeps_new_home {
            return Some(Expected::exactly(target));
        }
        was_working.then(|| Expected::exactly(before))
    }

    fn of_stateless_service(&self) -> Expected {
        let [one, two] = Place::ALL.map(|place| self.states_on(place));
        let pairs = one
            .iter()
            .flat_map(|one| two.iter().map(|two| one.with(two)));
        let mut states = Vec::from_iter(pairs);
        if !self.before.working().is_empty() {
            states.retain(|state| !state.working().is_empty());
        }
        Expected(states)
    }

    fn states_on(&self, place: Place) -> Vec<Instances> {
        let (before, target) = (self.before.on(place), self.target.on(place));
        let working = before.working();
        if self.target.has_broken() && !working.is_empty() {
            return vec![working];
        }
        // A broken container that is added beside a working one on another host is removed again.
        if target.has_broken() && self.ending.output.contains("the other hosts still serve") {
            return vec![working];
        }
        if !target.is_empty() && !target.has_broken() && self.has_finished_on(place) {
            return vec![target];
        }
        let mut states = vec![working, before, target];
        states.dedup();
        states
    }

    fn has_finished_on(&self, place: Place) -> bool {
        let steps = self.ending.steps(self.service, place);
        let has_done = |action| steps.iter().any(|step| step.has_done(action));
        if self.ending.signal.is_some() {
            // These steps are the points of no return.
            return has_done(if self.service.is_stateful() {
                START_OF_REPLACEMENT
            } else {
                "stop "
            });
        }
        // The proxy returns with the data of the app.
        if self.service == Service::Proxy && self.moves_data {
            return false;
        }
        self.ending
            .output
            .contains("the other services were deployed")
            || (has_done("start") && !steps.iter().any(|step| step.has_failed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sequences::{
        ending::{SIGNAL_MARK, Signal},
        project::{Code, Placement},
    };

    const STARTED: &str = "one  ✓   0.8 s  web: start the new container";

    /// Returns whether a deploy may leave the service in its old state, in the new one, and down.
    fn allowed(service: Service, broken: Option<Service>, moves: bool, output: &str) -> [bool; 3] {
        let (mut code, mut placement) = (Code::FIRST, Placement::FIRST);
        let before = Instances::deployed_by(service, &code, "", placement);
        code.tag.number += 1;
        code.worker += 1;
        code.set_broken(broken);
        if moves {
            placement.move_service(service);
        }
        let target = Instances::deployed_by(service, &code, "", placement);
        let ending = Ending {
            code: Some(6),
            output: output.to_owned(),
            signal: output.contains(SIGNAL_MARK).then_some(Signal::Interrupt),
        };
        let change = Change {
            service,
            before: &before,
            target: &target,
            moves_data: moves,
            ending: &ending,
        };
        let expected = change.expected().unwrap();
        [&before, &target, &Instances::default()].map(|state| expected.allows(state))
    }

    const OLD: [bool; 3] = [true, false, false];
    const NEW: [bool; 3] = [false, true, false];
    const EITHER: [bool; 3] = [true, true, false];

    #[test]
    fn failed_service_is_rolled_back_unless_it_is_stateful() {
        let failed = |service| allowed(service, Some(service), false, STARTED);
        assert_eq!(failed(Service::Web), OLD);
        assert_eq!(failed(Service::Worker), NEW);
    }

    #[test]
    fn failed_move_is_rolled_back_unless_clients_may_have_written() {
        let kept = "the move was not rolled back, because clients may have written to the new copy";
        let moved = |service, output| allowed(service, Some(service), true, output);
        assert_eq!(moved(Service::Db, ""), OLD);
        assert_eq!(moved(Service::Db, kept), OLD);
        assert_eq!(moved(Service::Worker, ""), OLD);
        assert_eq!(moved(Service::Worker, kept), NEW);
    }

    #[test]
    fn finished_service_keeps_the_new_version() {
        let web = |output| allowed(Service::Web, Some(Service::Worker), false, output);
        assert_eq!(web(STARTED), NEW);
        assert_eq!(web(""), EITHER);
    }

    #[test]
    fn interruption_lets_a_replacement_finish_once_the_old_container_has_stopped() {
        let web = |lines: [&str; 3]| allowed(Service::Web, None, false, &lines.join("\n"));
        let stopped = "one  ✓   0.2 s  web: stop shop-web-1";
        assert_eq!(web([STARTED, SIGNAL_MARK, stopped]), EITHER);
        assert_eq!(web([STARTED, stopped, SIGNAL_MARK]), NEW);
    }
}
