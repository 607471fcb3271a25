use std::sync::Arc;

use catalog::{HomeDecisionMetadata, HomeReason, Homes, Timestamp};
use discovery::docker::jobs::{ComposeJobState, LocalComposeJobs};
use routes::RoutingView;

use super::*;

/// The host `a`, which grants every lock. The home of `shop/db` is `b`, whose responses the test
/// must supply.
struct Rig {
    holding: LockHolderStateMachine,
    seen: LockContext,
    /// The lock requests sent to `a`.
    questions: Vec<GrantorRequest>,
}

impl Rig {
    fn new() -> Self {
        let mut homes = Homes::default();
        let occasion = HomeDecisionMetadata {
            by: "b",
            reason: HomeReason::FirstStart,
            now: Timestamp::EPOCH,
            members: 2,
        };
        homes
            .record_decision("shop/db", Some("b"), occasion)
            .unwrap();
        let mut view = RoutingView::empty("a", "lab");
        view.is_routing = true;
        Arc::make_mut(&mut view.host).homes = Arc::new(homes);
        let seen = LockContext {
            view: Arc::new(view),
            members: Arc::default(),
            address: ([10, 0, 0, 1], 7946).into(),
            jobs: LocalComposeJobs {
                is_current: true,
                ..LocalComposeJobs::default()
            },
            now: Instant::now(),
        };
        Self {
            holding: LockHolderStateMachine::new(&seen),
            seen,
            questions: Vec::new(),
        }
    }

    fn execute(&mut self) {
        while let Some(action) = self.holding.poll() {
            if let Action::Ask(grantor, question) = action
                && grantor == "a"
            {
                self.holding.handle_response(
                    "a",
                    &question,
                    Ok(GrantorResponse::default()),
                    &self.seen,
                );
                self.questions.push(question);
            }
        }
    }

    fn attempt(&mut self, job: &str, dependency: &str) -> oneshot::Receiver<LockOutcome> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let request = HolderRequest::Job {
            job: job.to_owned(),
            dependencies: vec![dependency.to_owned()],
            outcome_tx,
        };
        self.holding.handle_request(request, &self.seen);
        self.execute();
        outcome_rx
    }

    fn answer_of_home(&mut self, answer: Result<GrantorResponse, String>) {
        let question = self.seen.lock_request("shop/migrate");
        self.holding
            .handle_response("b", &question, answer, &self.seen);
        self.execute();
    }

    /// Returns the lock requests that are due after this time.
    fn pass(&mut self, time: Duration) -> &[GrantorRequest] {
        self.questions.clear();
        self.seen.now += time;
        self.holding.handle_timeout(&self.seen);
        self.execute();
        &self.questions
    }
}

fn unlock(job: &str) -> GrantorRequest {
    GrantorRequest::Unlock {
        job: job.to_owned(),
        host: "a".to_owned(),
    }
}

#[test]
fn silent_grantor_delays_no_unrelated_lock() {
    let mut rig = Rig::new();
    let mut delayed_rx = rig.attempt("shop/migrate", "shop/db");
    let outcome = rig.attempt("blog/build", "blog/cache").try_recv();
    assert!(matches!(outcome, Ok(LockOutcome::Granted(None))));
    let renewal = rig.seen.lock_request("blog/build");
    assert_eq!(rig.pass(LOCK_RENEW_INTERVAL), [renewal]);
    let ended = ComposeJobState {
        starts: 1,
        ..ComposeJobState::default()
    };
    rig.seen.jobs.by_name.insert("blog/build".to_owned(), ended);
    rig.holding.handle_jobs_changed(&rig.seen);
    assert_eq!(rig.pass(Duration::ZERO), [unlock("blog/build")]);

    assert!(delayed_rx.try_recv().is_err());
    rig.answer_of_home(Err("is silent".to_owned()));
    let Ok(LockOutcome::Failed(problem)) = delayed_rx.try_recv() else {
        panic!("the attempt has not failed");
    };
    assert_eq!(problem.cause, "b, which has the data of shop/db, is silent");
}

#[test]
fn requests_during_a_round_wait_for_its_end_and_are_bounded() {
    let mut rig = Rig::new();
    let attempts = (0..=QUEUED_API_REQUESTS_MAX).map(|_| rig.attempt("shop/migrate", "shop/db"));
    let _waiting: Vec<_> = attempts.collect();
    assert_eq!(rig.questions.len(), 1);
    for _ in ["grant", "renewal"] {
        assert!(!rig.holding.can_queue_request());
        rig.answer_of_home(Ok(GrantorResponse::default()));
    }
    assert!(rig.holding.can_queue_request());
}

#[test]
fn grant_that_nobody_receives_is_released() {
    let mut rig = Rig::new();
    drop(rig.attempt("shop/migrate", "shop/db"));
    rig.answer_of_home(Ok(GrantorResponse::default()));
    assert_eq!(rig.questions.last(), Some(&unlock("shop/migrate")));
}

#[test]
fn lock_of_the_previous_agent_is_released_once_its_job_had_time_to_start() {
    let mut rig = Rig::new();
    rig.seen
        .jobs
        .by_name
        .insert("blog/build".to_owned(), ComposeJobState::default());
    rig.seen.jobs.existing.insert("blog/build".to_owned());
    rig.holding.handle_jobs_changed(&rig.seen);
    assert_eq!(rig.pass(Duration::ZERO), []);
    assert_eq!(rig.pass(IDLE_JOB_SCAN_INTERVAL), [unlock("blog/build")]);
    assert_eq!(rig.pass(IDLE_JOB_SCAN_INTERVAL), []);
}

#[test]
fn ended_turn_is_released_and_leaves_no_timer() {
    let mut rig = Rig::new();
    let (outcome_tx, mut outcome_rx) = oneshot::channel();
    let service = "shop/worker".to_owned();
    let end = HolderRequest::ReleaseDeployLock(service.clone());
    for request in [
        HolderRequest::DeployLock {
            service,
            outcome_tx,
        },
        end,
    ] {
        rig.holding.handle_request(request, &rig.seen);
    }
    rig.execute();
    assert!(matches!(
        outcome_rx.try_recv(),
        Ok(LockOutcome::Granted(None))
    ));
    assert_eq!(rig.questions.last(), Some(&unlock("deploy of shop/worker")));
    assert_eq!(rig.holding.poll_timeout(), None);
}
