//! `sidecar up` and `down` against two fake hosts, with a fault at each request in turn, and with
//! services that break at random.

mod fake;

use std::{
    cell::RefCell,
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use deploy_state::containers::RunState;
use problem::Error;
use proptest::{
    prelude::*,
    sample::{Index, select},
};
use sys::lock;

use self::fake::{FakeCluster, Fault, HOSTS};
use super::{
    down,
    hosts::{Hosts, Reporter},
    up,
};
use crate::{plan::UpOptions, project::Checkout};

thread_local! {
    /// The hosts that the printed problems name.
    static NAMED: RefCell<String> = RefCell::default();
}

struct Scenario {
    _directory: tempfile::TempDir,
    checkout: Checkout,
    version: u32,
}

impl Scenario {
    fn new(hosts: &str, version: u32) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("sidecar.yaml");
        fs::write(&file, format!("hosts: {{{hosts}}}")).unwrap();
        fs::write(file.with_file_name("compose.yaml"), "name: shop").unwrap();
        Self {
            checkout: Checkout::open(&file).unwrap(),
            _directory: directory,
            version,
        }
    }

    fn up(
        &self,
        world: &FakeCluster,
        fault: Option<(Fault, usize)>,
    ) -> (FakeCluster, Result<(), Error>) {
        let mut options = UpOptions::default();
        options.deploy.move_data = true;
        options.deploy.timeout = Some(Duration::ZERO);
        self.run(world, fault, |hosts| {
            let mut plan = up::prepare_deploy(hosts, &self.checkout, &options)?;
            up::join_hosts_into_cluster(hosts, &mut plan, "shop", &options)?;
            up::run(hosts, &plan, &options)
        })
    }

    fn run(
        &self,
        world: &FakeCluster,
        fault: Option<(Fault, usize)>,
        command: impl FnOnce(&mut Hosts) -> Result<(), Error>,
    ) -> (FakeCluster, Result<(), Error>) {
        let world = Arc::new(Mutex::new(world.begin_run(self.version, fault)));
        let reporter = Reporter {
            is_live: false,
            line: |_, _| {},
            problem: |problem| NAMED.with_borrow_mut(|named| named.push_str(&problem.part)),
        };
        NAMED.take();
        let hosts = Hosts::open(&self.checkout, &[], reporter, |_| fake::connect(&world));
        let outcome = hosts.and_then(|mut hosts| command(&mut hosts));
        (lock(&world).clone(), outcome)
    }

    fn is_deployed(&self, world: &FakeCluster) -> bool {
        let mut hosts = self.checkout.settings.hosts.iter().zip(&world.hosts);
        hosts.all(|((_, listed), host)| {
            host.running
                == listed
                    .iter()
                    .map(|name| (name.clone(), self.version))
                    .collect()
        })
    }
}

/// The fake also asserts at each request that the database runs only once, and on its data.
#[test]
fn failure_or_disconnect_at_any_request_is_reported_and_repaired() {
    let scenarios = [
        Scenario::new("n1: [web, db], n2: [web]", 1),
        Scenario::new("n1: [web, db], n2: [web]", 2),
        Scenario::new("n1: [web], n2: [db]", 3),
        Scenario::new("n1: [], n2: [web, db]", 3),
    ];
    let (mut world, mut failures) = (FakeCluster::default(), 0);
    for scenario in scenarios {
        let (deployed, outcome) = scenario.up(&world, None);
        assert_eq!(outcome, Ok(()));
        assert!(scenario.is_deployed(&deployed), "{deployed:#?}");
        for at in 0..deployed.requests.len() {
            for fault in [Fault::Error, Fault::LostRequest, Fault::LostAnswer] {
                let (broken, outcome) = scenario.up(&world, Some((fault, at)));
                match outcome {
                    Ok(()) => assert!(scenario.is_deployed(&broken), "{broken:#?}"),
                    Err(error) => {
                        let (output, (host, _)) =
                            (NAMED.take() + &error.to_string(), &broken.requests[at]);
                        assert!(output.contains(HOSTS[*host]), "{output}: {broken:#?}");
                        failures += 1;
                    }
                }
                assert!(broken.serves("web") || !world.serves("web"), "{broken:#?}");
                let (repaired, outcome) = scenario.up(&broken, None);
                assert_eq!(outcome, Ok(()), "{broken:#?}");
                assert!(scenario.is_deployed(&repaired), "{broken:#?} {repaired:#?}");
            }
        }
        world = deployed;
    }
    assert!(failures > 200, "{failures}");
}

#[test]
fn database_that_fails_on_its_new_host_returns_to_the_old_one() {
    let (world, _) = Scenario::new("n1: [web, db], n2: []", 1).up(&FakeCluster::default(), None);
    let moved = Scenario::new("n1: [web], n2: [db]", 1);
    let mut requests = moved.up(&world, None).0.requests.into_iter();
    let check = requests
        .position(|(_, request)| request.contains("kind: Check"))
        .unwrap();
    let (after, outcome) = moved.up(&world, Some((Fault::Error, check)));
    let error = outcome.unwrap_err().to_string();
    assert!(
        error.contains("rolled back, and n1 runs db again"),
        "{error}"
    );
    assert_eq!(
        after.hosts.map(|host| host.running),
        world.hosts.map(|host| host.running)
    );
}

/// The fake itself asserts that nothing is removed before all hosts have a plan, and no volume
/// before all services have stopped.
#[test]
fn down_reports_a_fault_at_any_request_and_can_be_repeated() {
    let scenario = Scenario::new("n1: [web, db], n2: [web]", 1);
    let (deployed, _) = scenario.up(&FakeCluster::default(), None);
    for removes_volumes in [false, true] {
        let down = |world: &FakeCluster, fault| {
            scenario.run(world, fault, |hosts| {
                let steps = down::plan_teardown(hosts, &scenario.checkout, removes_volumes)?;
                down::run(hosts, &steps)
            })
        };
        for at in 0..down(&deployed, None).0.requests.len() {
            for fault in [Fault::Error, Fault::LostRequest, Fault::LostAnswer] {
                let (broken, outcome) = down(&deployed, Some((fault, at)));
                let output = NAMED.take() + &outcome.unwrap_err().to_string();
                assert!(output.contains(HOSTS[broken.requests[at].0]), "{output}");
                let (finished, outcome) = down(&broken, None);
                assert_eq!(outcome, Ok(()));
                assert!(!finished.serves("web") && !finished.serves("db"));
                assert_eq!(finished.has_data(), !removes_volumes);
            }
        }
    }
}

const PLACEMENTS: &[&str] = &[
    "n1: [web, db], n2: [web]",
    "n1: [web], n2: [db]",
    "n1: [db], n2: [web]",
    "n1: [], n2: [web, db]",
];
const BROKEN_STATES: &[RunState] = &[
    RunState::Stopped(Some(1)),
    RunState::Stopped(Some(0)),
    RunState::Restarting,
    RunState::Unhealthy,
    RunState::Paused,
];

fn is_status_quiet(world: &FakeCluster) -> bool {
    let mut statuses = world.hosts.iter().flat_map(|host| host.compare("", false));
    statuses.all(|status| status.settled_difference().is_none())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn success_and_a_quiet_status_mean_that_the_new_revision_works(
        (before, after, version) in (select(PLACEMENTS), select(PLACEMENTS), 1..=2_u32),
        (host, service) in (0..HOSTS.len(), select(&["web", "db"][..])),
        state in select(BROKEN_STATES),
        disconnects in prop::bool::weighted(0.2),
        moment in any::<Index>(),
    ) {
        let (world, _) = Scenario::new(before, 1).up(&FakeCluster::default(), None);
        let scenario = Scenario::new(after, version);
        let requests = scenario.up(&world, None).0.requests;
        let begun = 1 + requests.iter().rposition(|(_, text)| text.starts_with("Begin")).unwrap();
        let at = begun + moment.index(requests.len() - begun);
        let fault = if disconnects { Fault::LostRequest } else { Fault::Breaks(host, service, state) };

        let (world, outcome) = scenario.up(&world, Some((fault, at)));
        let is_deployed = scenario.is_deployed(&world);
        let works = is_deployed && world.hosts.iter().all(fake::FakeHost::works);
        match outcome {
            Ok(()) => prop_assert!(is_deployed && world.worked_at_last_check == [true; 2], "{world:#?}"),
            Err(error) => prop_assert!(disconnects || !works, "{error}: {world:#?}"),
        }
        prop_assert_eq!(is_status_quiet(&world), works, "{:#?}", world);

        let (repaired, outcome) = scenario.up(&world, None);
        prop_assert!(outcome.is_ok() && is_status_quiet(&repaired), "{outcome:?}: {repaired:#?}");
    }
}
