//! The execution of a deploy, on fakes and with a paused clock.

mod fake;

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    num::NonZeroUsize,
    time::Duration,
};

use problem::{CommandExitCode, Error};
use tokio::time::Instant;

use self::fake::{CRASHES, Fake, FakeState, Fault, HANGS, IGNORES_STOP, RETURNS_ERRORS, image};
use super::*;
use crate::{
    deploy::{
        DeployChanges, ProjectVersion, Rollout, changes::NeighbourNetwork, effects::DaemonApi as _,
        neighbours::last_known_ip_addresses,
    },
    files::MountedFileUpdatePhase,
    options::{DeployOptions, DeployStage},
};

const WATCH: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct Run {
    /// The result of the deploy; `None` if it was killed.
    outcome: Option<Result<(), Error>>,
    calls: Vec<&'static str>,
    outages: BTreeSet<String>,
    output: String,
    world: FakeState,
}

impl Run {
    fn has_succeeded(&self) -> bool {
        matches!(self.outcome, Some(Ok(())))
    }

    fn error(&self) -> &Error {
        self.outcome.as_ref().unwrap().as_ref().unwrap_err()
    }
}

async fn deploy(world: &FakeState, project: &Project, fault: Option<(Fault, usize)>) -> Run {
    let (fake, cluster) = (
        Fake::new(world, project, fault),
        cluster(&world.instances()),
    );
    let plan = Plan::new(
        project,
        project.services.keys().cloned().collect(),
        None,
        &cluster,
        &world.containers,
    );
    let version = ProjectVersion {
        plan: &plan,
        project,
    };
    let mut changes = DeployChanges {
        options: DeployOptions {
            remove_orphans: true,
            parallel: NonZeroUsize::new(10),
            timeout: Some(WATCH),
            watch: Some(WATCH),
            ..DeployOptions::default()
        },
        record: world.record.clone(),
        stage: world.peer_fails_at.map(|_| DeployStage {
            subjects: project.services.keys().cloned().collect(),
            ..DeployStage::default()
        }),
        snapshots: world.snapshots.clone(),
        ..DeployChanges::default()
    };
    for (name, service) in &project.services {
        let addresses = last_known_ip_addresses(&version, &world.record, name);
        let has_neighbour = plan.is_local_and_direct(name) || service.networks.contains_key("edge");
        if has_neighbour && !addresses.is_empty() {
            changes.shared_networks.push(NeighbourNetwork {
                neighbours: vec!["nginx".into()],
                service: name.clone(),
                bridge: Some("default".into()),
                addresses,
                subnets: vec!["172.18.0.0/16".parse().unwrap()],
                forwarders: world.forwarders.keys().map(ToString::to_string).collect(),
                temporary_addresses: world.forwarders.keys().copied().collect(),
                forwarders_max: 2,
                was_down: false,
            });
        }
    }
    for container in &world.containers {
        let id = || container.id.clone();
        changes
            .outdated
            .extend(fake.is_outdated(container).then(id));
        changes.listeners.extend(
            fake.listening_sockets(container)
                .map(|listeners| (id(), listeners)),
        );
    }
    let steps = version.plan_steps(&mut changes);
    let rollout = Rollout {
        version,
        daemon: &fake,
        agent: &fake,
        progress: &fake,
        changes: RefCell::new(changes),
        is_interrupted: &fake.is_interrupted,
        has_unconfirmed_route: Cell::new(false),
        is_tracked: true,
    };
    let outcome = tokio::select! {
        outcome = rollout.run(&steps) => Some(outcome),
        () = fake.killed.notified() => None,
    };
    if outcome.is_none() {
        // Placeholders exit with the command.
        fake.world.borrow_mut().placeholders.clear();
    }
    Run {
        outcome,
        calls: fake.calls.take(),
        outages: fake.outages.take(),
        output: fake.output.take(),
        world: fake.world.take(),
    }
}

fn with_image(services: &Value, image: &str) -> Project {
    let mut services = services.clone();
    for service in services.as_object_mut().unwrap().values_mut() {
        service["image"] = image.into();
    }
    project(services)
}

async fn running(services: &Value) -> FakeState {
    let run = deploy(&FakeState::default(), &with_image(services, "old"), None).await;
    assert!(run.has_succeeded(), "{run:?}");
    run.world
}

fn published() -> Value {
    json!({ "ports": [{ "target": 80, "published": "80" }] })
}

/// A service in the network `edge`, where an nginx of another project runs.
fn behind_nginx(replicas: usize, parallelism: usize) -> Value {
    json!({ "networks": { "edge": {} }, "scale": replicas, "deploy": { "update_config": { "parallelism": parallelism } } })
}

fn addresses(world: &FakeState) -> BTreeSet<IpAddr> {
    let web = world
        .containers
        .iter()
        .filter(|one| one.service == "web" && one.is_up());
    web.flat_map(|one| one.addresses.clone()).collect()
}

/// The services before and after a deploy, for each kind of step. `former` is an earlier name of
/// `web`.
fn situations() -> Vec<(Value, Value)> {
    let unchanged = [
        json!({ "api": {} }),
        json!({ "api": { "scale": 2, "deploy": { "update_config": { "parallelism": 1 } } } }),
        json!({ "api": behind_nginx(1, 0) }),
        json!({ "web": published() }),
        json!({ "api": {}, "worker": {} }),
        json!({ "web": {}, "worker": { "network_mode": "service:web", "depends_on": { "web": {} } } }),
        json!({ "api": { "depends_on": { "job": { "condition": "service_completed_successfully" } } }, "job": {} }),
    ];
    let renamed = [
        published(),
        json!({ "container_name": "site", "expose": ["80"] }),
    ];
    let mut all: Vec<_> = unchanged
        .map(|services| (services.clone(), services))
        .into();
    all.extend(renamed.map(|settings| (json!({ "former": settings }), json!({ "web": settings }))));
    all.push((json!({ "api": { "scale": 2 } }), json!({ "api": {} })));
    all
}

/// Whether each service has containers that get its calls, and all of them work.
fn all_services_serve(world: &FakeState, project: &Project) -> bool {
    project
        .services
        .keys()
        .filter(|name| !project.is_job(name))
        .all(|name| {
            let images = [world.serving(name), world.serving("former")].concat();
            !images.is_empty()
                && (name == "worker" || images.iter().all(|image| image == "old" || image == "new"))
        })
}

/// Whether the containers are exactly those of the project, and nothing else is left.
fn is_deployed(world: &FakeState, project: &Project) -> bool {
    let wanted: usize = project
        .services
        .values()
        .map(|service| service.replicas())
        .sum();
    let is_current =
        |container: &LocalContainer| project.services[&container.service].image == container.image;
    all_services_serve(world, project)
        && world.containers.len() == wanted
        && world.containers.iter().all(is_current)
        && world.snapshots.is_empty()
        && world.record.unfinished.is_empty()
        && world.record.pending_addresses.is_empty()
}

#[tokio::test(start_paused = true)]
async fn fault_at_any_call_leaves_a_release_that_serves_or_is_repaired() {
    for (before, after) in situations() {
        let (world, earlier) = (running(&before).await, with_image(&before, "old"));
        for new_image in ["new", HANGS] {
            let (project, is_good) = (with_image(&after, new_image), new_image == "new");
            let calls = deploy(&world, &project, None).await.calls;
            let faults = (0..calls.len()).flat_map(|at| {
                [Fault::Error, Fault::Interruption, Fault::Kill].map(|fault| (fault, at))
            });
            let mut repaired = BTreeSet::new();
            for (fault, at) in faults {
                let run = deploy(&world, &project, Some((fault, at))).await;
                let case = || {
                    format!(
                        "{after} {new_image}, {fault:?} at {at} {}:\n{}{:?}",
                        calls[at], run.output, run.outcome
                    )
                };
                // With a broken version, the fault may hit the rollback itself, so errors are
                // exempt.
                if fault == Fault::Interruption || (fault == Fault::Error && is_good) {
                    assert!(
                        all_services_serve(&run.world, &project) && !run.outages.contains("api"),
                        "{}",
                        case()
                    );
                }
                assert!(is_good || !run.has_succeeded(), "{}", case());

                // Most calls change nothing, so many faults leave the same state.
                if !repaired.insert(run.world.summary()) {
                    continue;
                }
                let next = deploy(&run.world, &project, None).await;
                let is_right = if is_good {
                    is_deployed
                } else {
                    all_services_serve
                };
                assert!(
                    next.has_succeeded() == is_good && is_right(&next.world, &project),
                    "{}\n{next:?}",
                    case()
                );
                let back = deploy(&run.world, &earlier, None).await;
                assert!(
                    back.has_succeeded() && is_deployed(&back.world, &earlier),
                    "{}\nback: {back:?}",
                    case()
                );
            }
        }
    }
}

/// The situations include a server with a PID file, and a renamed service with a `container_name`.
#[tokio::test(start_paused = true)]
async fn old_containers_return_after_a_crash() {
    for (before, after) in situations() {
        let world = running(&before).await;
        let run = deploy(&world, &with_image(&after, CRASHES), None).await;
        assert_eq!(run.error().exit, CommandExitCode::Unhealthy);
        for name in before.as_object().unwrap().keys() {
            assert_eq!(run.world.serving(name), world.serving(name), "{run:?}");
        }
        assert!(
            run.world.snapshots.is_empty()
                && !run
                    .output
                    .contains("recreating the container from its image"),
            "{run:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn mounted_files_have_the_version_of_the_containers_that_serve() {
    for (services, _) in situations() {
        let mut world = running(&services).await;
        world.files.clear();
        for (image, last_event) in [
            ("new", MountedFileUpdatePhase::Success),
            (CRASHES, MountedFileUpdatePhase::Rollback),
        ] {
            let files = deploy(&world, &with_image(&services, image), None)
                .await
                .world
                .files;
            assert!(
                !files.is_empty() && files.values().all(|event| *event == last_event),
                "{services} {image}: {files:?}"
            );
        }
    }
}

/// Any of the three containers that started before the direct service may have been removed since.
#[tokio::test(start_paused = true)]
async fn direct_service_keeps_its_addresses_through_good_and_broken_releases() {
    let direct = json!({ "scale": 2, "labels": { "SidecarDirect": "true" }, "expose": ["80"] });
    let earlier = ["a", "b", "c"];
    let all = running(&json!({ "a": {}, "b": {}, "c": {}, "web": direct })).await;
    for staying in 0..1 << earlier.len() {
        let (mut world, mut services) = (all.clone(), json!({ "web": direct }));
        for (bit, name) in earlier.into_iter().enumerate() {
            if staying >> bit & 1 == 1 {
                services[name] = json!({});
            } else {
                world.containers.retain(|one| one.service != name);
            }
        }
        for new_image in ["new", CRASHES, HANGS] {
            let mut project = with_image(&services, "old");
            project.services.get_mut("web").unwrap().image = Some(new_image.into());
            let run = deploy(&world, &project, None).await;
            assert_eq!(run.has_succeeded(), new_image == "new", "{run:?}");
            assert_eq!(addresses(&run.world), addresses(&all), "{run:?}");
            assert!(run.world.placeholders.is_empty(), "{run:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn service_with_a_neighbour_serves_throughout_and_ends_at_its_old_addresses() {
    for (replicas, parallelism) in [(1, 0), (2, 0), (2, 1)] {
        let web = behind_nginx(replicas, parallelism);
        let mut world = running(&json!({ "a": {}, "web": web })).await;
        // Free the address of `a`, which is lower and which Docker would prefer.
        world.containers.retain(|one| one.service == "web");
        let version = |image| with_image(&json!({ "web": web }), image);
        let has_old_addresses = |run: &Run| addresses(&run.world) == addresses(&world);
        let names = |world: &FakeState| {
            BTreeSet::from_iter(world.containers.iter().map(|one| one.name.clone()))
        };
        for image in ["new", CRASHES, HANGS, RETURNS_ERRORS] {
            let run = deploy(&world, &version(image), None).await;
            assert_eq!(run.has_succeeded(), image == "new", "{run:?}");
            assert!(run.outages.is_empty() && has_old_addresses(&run), "{run:?}");
        }
        let (new, mut repaired) = (version("new"), BTreeSet::new());
        for at in 0..deploy(&world, &new, None).await.calls.len() {
            let run = deploy(&world, &new, Some((Fault::Interruption, at))).await;
            assert!(run.outages.is_empty() && has_old_addresses(&run), "{run:?}");
            for fault in [Fault::Kill, Fault::Error] {
                let broken = deploy(&world, &new, Some((fault, at))).await;
                // A failed placeholder only causes a warning.
                if broken.has_succeeded() || !repaired.insert(broken.world.summary()) {
                    continue;
                }
                for project in ["new", "old"].map(version) {
                    let next = deploy(&broken.world, &project, None).await;
                    assert!(
                        is_deployed(&next.world, &project) && has_old_addresses(&next),
                        "{broken:?}\n{next:?}"
                    );
                    assert_eq!(names(&next.world), names(&world), "{broken:?}\n{next:?}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn temporary_addresses_lead_to_the_service_and_later_deploys_reuse_them() {
    for replicas in [1, 2] {
        let web = behind_nginx(replicas, 0);
        let mut world = running(&json!({ "a": {}, "web": web })).await;
        world.containers.retain(|one| one.service == "web");
        let permanent = Vec::from_iter(addresses(&world));
        // The temporary addresses come after those of `a` and of the old containers.
        let temporary = (3 + replicas..3 + 2 * replicas)
            .map(|number| IpAddr::from([172, 18, 0, u8::try_from(number).unwrap()]));
        let expected = Vec::from_iter(temporary.map(|address| (address, permanent.clone())));
        for image in ["new", HANGS, "newer", RETURNS_ERRORS, "newest"] {
            let run = deploy(&world, &with_image(&json!({ "web": web }), image), None).await;
            let forwarders = Vec::from_iter(run.world.forwarders.clone());
            assert_eq!(forwarders, expected, "{run:?}");
            assert!(!run.output.contains("reload"), "{run:?}");
            world = run.world;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn neighbour_is_named_if_the_temporary_address_is_lost() {
    let services = json!({ "web": behind_nginx(1, 0) });
    let (world, new) = (running(&services).await, with_image(&services, "new"));
    let calls = deploy(&world, &new, None).await.calls;
    let at = calls.iter().position(|call| *call == "start_forwarder");
    let run = deploy(&world, &new, Some((Fault::Error, at.unwrap()))).await;
    assert!(
        run.has_succeeded() && run.output.contains("reload nginx"),
        "{run:?}"
    );

    // The subnet has room for two forwarders.
    let services = json!({ "web": behind_nginx(3, 0) });
    let new = with_image(&services, "new");
    let run = deploy(&running(&services).await, &new, None).await;
    assert!(
        run.world.forwarders.is_empty() && run.output.contains("reload nginx"),
        "{run:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn no_call_reaches_a_container_before_it_has_passed() {
    let services = json!({ "api": {} });
    let run = deploy(
        &running(&services).await,
        &with_image(&services, HANGS),
        None,
    )
    .await;
    assert!(run.outages.is_empty(), "{run:?}");
    assert!(
        run.error()
            .to_string()
            .contains("it listens on port 9404, but"),
        "{run:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn service_with_data_returns_only_on_request() {
    for (action, serving, advice) in [
        ("pause", RETURNS_ERRORS, "failure_action: rollback"),
        ("rollback", "old", "the old db is running again"),
    ] {
        let services = json!({ "db": {
            "volumes": [{ "type": "volume", "source": "rows" }],
            "deploy": { "update_config": { "failure_action": action } },
        } });
        let mut world = running(&services).await;
        for _repetition in 0..2 {
            let run = deploy(&world, &with_image(&services, RETURNS_ERRORS), None).await;
            assert!(run.error().to_string().contains(advice), "{run:?}");
            assert_eq!(run.world.serving("db"), [serving]);
            world = run.world;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn container_that_cannot_be_saved_serves_on() {
    let services = json!({ "web": published() });
    let mut world = running(&services).await;
    world.containers[0].image_id = "lost".into();
    let run = deploy(&world, &with_image(&services, "new"), None).await;
    assert!(
        run.error()
            .to_string()
            .contains("first run `docker stop web-1`"),
        "{run:?}"
    );
    assert!(run.outages.is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_first_start_fails_again() {
    let project = with_image(&json!({ "web": published() }), HANGS);
    let first = deploy(&FakeState::default(), &project, None).await;
    let second = deploy(&first.world, &project, None).await;
    assert_eq!(first.error().to_string(), second.error().to_string());
}

#[tokio::test(start_paused = true)]
async fn failed_attempts_to_repair_a_first_start_leave_no_further_containers() {
    let services = json!({ "api": { "expose": ["80"] } });
    let mut world = FakeState::default();
    for image in [HANGS, RETURNS_ERRORS, CRASHES] {
        let run = deploy(&world, &with_image(&services, image), None).await;
        assert!(
            !run.has_succeeded() && run.world.containers.len() == 1,
            "{run:?}"
        );
        world = run.world;
    }
}

#[tokio::test(start_paused = true)]
async fn drain_of_an_operator_outlasts_a_failed_release() {
    let services = json!({ "api": {} });
    let mut world = running(&services).await;
    world.drained.insert(world.containers[0].id.clone());
    let run = deploy(&world, &with_image(&services, CRASHES), None).await;
    assert_eq!(run.world.drained, world.drained);
}

#[tokio::test(start_paused = true)]
async fn independent_services_share_their_watch_and_fail_by_themselves() {
    let services = json!({ "a": {}, "b": {}, "c": {}, "worker": {} });
    let world = running(&services).await;
    assert!(world.record.is_known_portless("worker") && !world.record.is_known_portless("a"));
    let mut project = with_image(&services, "new");
    project.services.get_mut("b").unwrap().image = Some(CRASHES.into());
    let start = Instant::now();
    let run = deploy(&world, &project, None).await;
    assert!(start.elapsed() < 2 * WATCH);
    let images: Vec<_> = run.world.containers.iter().map(image).collect();
    assert_eq!(images, ["old", "new", "new", "new"]);
    assert_eq!(run.output.matches("no requests seen").count(), 2);
}

#[tokio::test(start_paused = true)]
async fn server_that_leaves_its_pid_file_returns_from_its_image() {
    for name in ["web", "former"] {
        let first = deploy(
            &FakeState::default(),
            &with_image(&json!({ name: published() }), IGNORES_STOP),
            None,
        )
        .await;
        let run = deploy(
            &first.world,
            &with_image(&json!({ "web": published() }), CRASHES),
            None,
        )
        .await;
        assert_eq!(run.world.serving(name), [IGNORES_STOP], "{run:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn old_container_stays_or_returns_if_another_host_fails_during_the_watch() {
    for name in ["api", "worker"] {
        let services = json!({ name: {} });
        let (mut world, new) = (running(&services).await, with_image(&services, "new"));
        world.peer_fails_at = Some(usize::MAX);
        let healthy = deploy(&world, &new, None).await;
        assert!(healthy.has_succeeded(), "{healthy:?}");
        let last_health_check = healthy
            .calls
            .iter()
            .rposition(|call| *call == "check")
            .unwrap();
        for at in 0..=last_health_check {
            world.peer_fails_at = Some(at);
            let run = deploy(&world, &new, None).await;
            assert!(
                run.error().to_string().contains("failed on peer"),
                "{run:?}"
            );
            assert_eq!(run.world.serving(name), ["old"], "{run:?}");
        }
    }
}
