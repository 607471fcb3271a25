//! The steps of `sidecar deploy`, and the reading of Compose's dry run.

use docker::{ContainerState, ExecCommand};

use super::*;
use crate::{
    deploy::{
        DeployChanges, DeployStep, ProjectVersion, ReplacementStrategy, ServiceReplacement,
        changes::NeighbourNetwork, dry_run,
    },
    options::{DeployStage, DeployStageKind},
};

/// A running container with the ID `SERVICE-NUMBER`.
fn container(id: &str) -> LocalContainer {
    LocalContainer {
        id: id.into(),
        name: format!("shop-{id}"),
        service: id.rsplit_once('-').unwrap().0.into(),
        is_running: true,
        status: ContainerState::Running,
        has_labels: true,
        ..LocalContainer::default()
    }
}

fn ended(id: &str, exit_code: i64) -> LocalContainer {
    LocalContainer {
        is_running: false,
        status: ContainerState::Exited,
        exit_code,
        ..container(id)
    }
}

/// A host on which all services run, with healthy instances.
struct Host {
    project: Project,
    containers: Vec<LocalContainer>,
    instances: Vec<Instance>,
    changes: DeployChanges,
}

impl Host {
    fn new(services: Value, running: &str) -> Self {
        let instance = |id: &str| Instance {
            id: id.into(),
            status: "Alive".into(),
            ..Instance::default()
        };
        Self {
            project: project(services),
            containers: running.split_whitespace().map(container).collect(),
            instances: running.split_whitespace().map(instance).collect(),
            changes: DeployChanges::default(),
        }
    }

    fn steps(&mut self, outdated: &str) -> String {
        let (chosen, cluster) = (
            self.project.services.keys().cloned().collect(),
            cluster(&self.instances),
        );
        let plan = Plan::new(&self.project, chosen, None, &cluster, &self.containers);
        let version = ProjectVersion {
            plan: &plan,
            project: &self.project,
        };
        self.changes.outdated = names(outdated);
        let words = version
            .plan_steps(&mut self.changes)
            .into_iter()
            .map(|step| match step {
                DeployStep::Start(services) => format!("start {}", services.join(" ")),
                DeployStep::Check(services) => format!("check {}", services.join(" ")),
                DeployStep::Retire(service) => format!("stop {service}"),
                DeployStep::Job(job) => format!("run {job}"),
                DeployStep::Replace(all) => {
                    all.iter().map(replacement).collect::<Vec<_>>().join(" + ")
                }
                DeployStep::Remove { service, kept } => format!("keep {kept} of {service}"),
            });
        Vec::from_iter(words).join(", ")
    }
}

fn replacement(ServiceReplacement { services, strategy }: &ServiceReplacement<'_>) -> String {
    let verb = match strategy {
        ReplacementStrategy::StartFirst => "swap",
        ReplacementStrategy::ViaTemporary => "double-swap",
        ReplacementStrategy::StopFirst(_) => "recreate",
    };
    format!("{verb} {}", services.join(" "))
}

fn shop() -> Value {
    let done = json!({ "migrate": { "condition": "service_completed_successfully" } });
    json!({
        "admin": { "expose": ["80"], "environment": { "API": "http://api/" } },
        "api": { "expose": ["80"], "depends_on": done },
        "cache": { "expose": ["6379"] },
        "db": { "expose": ["5432"], "volumes": [{ "type": "volume", "source": "rows" }] },
        "migrate": { "depends_on": { "db": { "condition": "service_healthy" } } },
    })
}

fn running_shop() -> Host {
    let mut host = Host::new(shop(), "admin-1 api-1 cache-1 db-1");
    host.containers.push(ended("migrate-1", 0));
    host
}

#[test]
fn first_start_runs_jobs_after_their_dependencies_and_checks_at_the_end() {
    assert_eq!(
        Host::new(shop(), "").steps(""),
        "start db, run migrate, start api admin cache, check db api admin cache"
    );
}

#[test]
fn jobs_come_before_all_that_they_do_not_need_and_callees_before_callers() {
    assert_eq!(
        running_shop().steps("admin-1 api-1 cache-1 db-1"),
        "recreate db, run migrate, swap api, swap admin, swap cache"
    );
}

#[test]
fn job_runs_without_another_change_only_if_it_may_have_work() {
    let mut host = running_shop();
    assert_eq!(host.steps(""), "");
    assert_eq!(host.steps("migrate-1"), "run migrate");
    host.containers[4] = ended("migrate-1", 1);
    assert_eq!(host.steps(""), "run migrate");

    let mut services = shop();
    services["migrate"]["volumes"] =
        json!([{ "type": "bind", "source": "/shop/sql", "read_only": true }]);
    let mut host = Host {
        project: project(services),
        ..running_shop()
    };
    assert_eq!(host.steps(""), "run migrate");
}

#[test]
fn started_callee_is_checked_before_its_callers_are_replaced() {
    let mut host = running_shop();
    host.containers[3] = ended("db-1", 1);
    assert_eq!(
        host.steps("db-1 api-1"),
        "start db, run migrate, check db, swap api"
    );
}

#[test]
fn service_that_was_unhealthy_before_blocks_no_step_and_is_checked() {
    let mut host = running_shop();
    host.instances[1].status = "Unhealthy".into();
    assert_eq!(host.steps(""), "check api");
    assert_eq!(host.steps("admin-1"), "run migrate, swap admin, check api");
}

#[test]
fn service_stops_first_if_it_cannot_or_may_not_run_twice() {
    let volume = json!([{ "type": "volume", "source": "rows" }]);
    for (settings, by_default, on_request) in [
        (json!({ "expose": ["80"] }), "swap", "swap"),
        (json!({ "ports": [{ "target": 80 }] }), "swap", "swap"),
        (json!({}), "recreate", "swap"),
        (
            json!({ "expose": ["80"], "volumes": volume }),
            "recreate",
            "swap",
        ),
        (
            json!({ "expose": ["80"], "container_name": "app" }),
            "recreate",
            "recreate",
        ),
        (
            json!({ "ports": [{ "target": 80, "published": "8080" }] }),
            "recreate",
            "recreate",
        ),
        (
            json!({ "expose": ["80"], "network_mode": "host" }),
            "recreate",
            "recreate",
        ),
        (
            json!({ "expose": ["80"], "networks": { "default": { "ipv4_address": "10.5.0.2" } } }),
            "recreate",
            "recreate",
        ),
    ] {
        for (order, strategy) in [
            ("", by_default),
            ("start-first", on_request),
            ("stop-first", "recreate"),
        ] {
            let mut settings = settings.clone();
            settings["deploy"] = json!({ "update_config": { "order": order } });
            let mut host = Host::new(json!({ "app": settings }), "app-1");
            assert_eq!(host.steps("app-1"), format!("{strategy} app"), "{settings}");
        }
    }
}

#[test]
fn data_in_a_volume_without_a_name_never_starts_first() {
    let settings =
        json!({ "expose": ["80"], "deploy": { "update_config": { "order": "start-first" } } });
    let mut host = Host::new(json!({ "app": settings }), "app-1");
    host.containers[0].anonymous_volume = Some("0f".into());
    assert_eq!(host.steps("app-1"), "recreate app");
}

#[test]
fn port_of_a_shared_image_counts_only_where_it_is_served() {
    let beat =
        json!({ "image": "app", "command": ["beat"], "healthcheck": { "test": ["CMD", "true"] } });
    let mut host = Host::new(
        json!({ "api": { "image": "app" }, "beat": beat }),
        "api-1 beat-1",
    );
    let listeners = || vec![([0; 4], 80).into()];
    host.changes.listeners.insert("api-1".into(), listeners());
    assert_eq!(host.steps("api-1 beat-1"), "swap api, recreate beat");
    host.changes.listeners.insert("beat-1".into(), listeners());
    assert_eq!(host.steps("beat-1"), "swap beat");
}

#[test]
fn range_of_ports_is_fixed_unless_it_has_room_for_both_releases() {
    for (range, expected) in [("8080-8082", "recreate web"), ("8080-8083", "swap web")] {
        let web = json!({ "scale": 2, "ports": [{ "target": 80, "published": range }] });
        assert_eq!(
            Host::new(json!({ "web": web }), "web-1 web-2").steps("web-1 web-2"),
            expected
        );
    }
}

#[test]
fn independent_services_share_a_step_as_far_as_memory_or_the_flag_allow() {
    let mut host = running_shop();
    host.changes.options.no_jobs = true;
    host.changes.memory.used = ["admin", "api", "cache"]
        .map(|name| (name.to_owned(), 1 << 20))
        .into();
    for (gibibytes, parallel, expected) in [
        (9, 0_usize, "swap api + swap cache, swap admin"),
        (2, 0, "swap api, swap admin, swap cache"),
        (2, 5, "swap api + swap cache, swap admin"),
        (9, 1, "swap api, swap admin, swap cache"),
    ] {
        host.changes.memory.available = gibibytes << 20;
        host.changes.options.parallel = parallel.try_into().ok();
        assert_eq!(host.steps("admin-1 api-1 cache-1"), expected);
    }
}

/// A host with the services `blue` and `green`, which each publish a port unless their settings say
/// otherwise.
fn pair(blue: &Value, green: &Value) -> Host {
    let mut services = json!({ "blue": blue, "green": green });
    for (name, port) in [("blue", "8081"), ("green", "8082")] {
        if services[name]["ports"].is_null() {
            services[name]["ports"] = json!([{ "target": 80, "published": port }]);
        }
    }
    let mut host = Host::new(services, "blue-1 green-1");
    host.changes.memory.available = u64::MAX;
    host
}

#[test]
fn servers_of_one_application_stop_together_only_on_request() {
    let (apart, together) = (
        "recreate blue, recreate green",
        "recreate blue + recreate green",
    );
    let image = |name| json!({ "image": name });
    let build = |file| json!({ "build": { "context": "/shop", "dockerfile": file } });
    let worker = json!({ "image": "app", "ports": [] });
    let on_host = json!({ "image": "app", "ports": [], "network_mode": "host" });
    for (blue, green, expected) in [
        (image("app"), image("app"), apart),
        (image("app:1@sha256:0f"), image("app:2"), apart),
        (image("hub:5000/app"), image("hub:5000/db"), together),
        (build("app"), build("app"), apart),
        (build("app"), build("db"), together),
        (build("app"), image("shop-blue"), apart),
        (worker.clone(), worker, together),
        (on_host.clone(), on_host, apart),
    ] {
        let mut host = pair(&blue, &green);
        assert_eq!(host.steps("blue-1 green-1"), expected, "{blue} {green}");
        host.changes.options.parallel = 2_usize.try_into().ok();
        assert_eq!(host.steps("blue-1 green-1"), together);
    }
}

#[test]
fn server_stops_only_after_its_backup_has_recovered() {
    let app = json!({ "image": "app" });
    let mut host = pair(&app, &app);
    host.changes.record.ports.entry("green".into()).or_default();
    host.containers[1] = ended("green-1", 1);
    assert_eq!(
        host.steps("blue-1"),
        "start green, check green, recreate blue"
    );
    // A killed run has stopped green.
    host.changes.record.unfinished = [("green".into(), vec!["green-1".into()])].into();
    assert_eq!(host.steps("blue-1"), "recreate green, recreate blue");

    // `sidecar up` has started green in an earlier stage.
    host.containers[1] = container("green-1");
    host.changes.record.unfinished = [("green".into(), Vec::new())].into();
    host.changes.stage = Some(DeployStage {
        kind: DeployStageKind::Rollout,
        subjects: vec!["blue".into()],
        ..DeployStage::default()
    });
    assert_eq!(host.steps("blue-1"), "check green, recreate blue");
}

#[test]
fn service_with_a_neighbour_is_replaced_alone_via_a_temporary_container() {
    let mut host = Host::new(
        json!({ "app": { "expose": ["80"] }, "cron": {} }),
        "app-1 cron-1",
    );
    host.changes.options.parallel = 2_usize.try_into().ok();
    assert_eq!(host.steps("app-1 cron-1"), "swap app + recreate cron");
    host.changes.shared_networks.push(NeighbourNetwork {
        neighbours: vec!["nginx".into()],
        service: "app".into(),
        bridge: None,
        was_down: false,
        addresses: Vec::new(),
        ..NeighbourNetwork::default()
    });
    assert_eq!(host.steps("app-1 cron-1"), "double-swap app, recreate cron");
}

#[test]
fn joiners_and_dependents_with_restart_follow_their_service() {
    let after = |restart| json!({ "vpn": { "condition": "service_started", "restart": restart } });
    let services = json!({
        "vpn": { "expose": ["80"] },
        "client": { "network_mode": "service:vpn", "depends_on": after(true) },
        "eager": { "expose": ["80"], "depends_on": after(true) },
        "calm": { "expose": ["80"], "depends_on": after(false) },
    });
    let mut host = Host::new(services, "vpn-1 client-1 eager-1 calm-1");
    assert_eq!(host.steps("vpn-1"), "recreate vpn client, swap eager");
    assert_eq!(host.steps("client-1"), "recreate client");
}

#[test]
fn leftovers_of_a_killed_run_lead_to_the_right_number_of_replicas() {
    let services = || json!({ "api": { "expose": ["80"], "scale": 2 } });
    let mut host = Host::new(services(), "api-1 api-2 api-3 api-4");
    assert_eq!(host.steps("api-1 api-2"), "swap api");
    assert_eq!(host.steps(""), "keep 2 of api");
    host.containers[..2].fill(ended("api-1", 0));
    assert_eq!(host.steps("api-1"), "keep 2 of api");
    assert_eq!(
        Host::new(services(), "api-3").steps(""),
        "start api, check api"
    );

    let mut host = Host::new(services(), "");
    host.changes
        .record
        .unfinished
        .insert("api".into(), vec!["api-1".into()]);
    assert_eq!(host.steps(""), "swap api");
}

#[test]
fn orphans_go_on_request_and_first_if_they_are_in_the_way() {
    let mut host = Host::new(json!({ "web": {} }), "nginx-1 old-1");
    host.containers[0].host_ports = vec!["80/tcp".into()];
    assert_eq!(host.steps(""), "start web, check web");
    host.changes.options.remove_orphans = true;
    assert_eq!(
        host.steps(""),
        "stop nginx, start web, check web, keep 0 of nginx, keep 0 of old"
    );
}

#[test]
fn dry_runs_of_both_major_versions_name_the_outdated_containers() {
    let half_made = LocalContainer {
        name: "0123456789ab_shop-web-1".into(),
        ..ended("web-1", 0)
    };
    let containers = [
        &container("api-1"),
        &container("db-1"),
        &ended("job-1", 0),
        &half_made,
    ];
    for prefix in [" DRY-RUN MODE - ", ""] {
        let events = [
            "shop-db-1  Running",
            "shop-api-1  Recreate",
            "shop-api-1  Recreated",
        ];
        let report =
            String::from_iter(events.map(|event| format!("{prefix} Container {event} \n")));
        assert_eq!(
            dry_run::parse_dry_run_output(&report, &containers)
                .unwrap()
                .outdated,
            names("api-1 web-1")
        );
    }
}

#[test]
fn dry_run_that_is_unreadable_or_replaces_a_network_is_an_error() {
    for (report, expected) in [
        (
            "{\"id\":\"shop-api-1\",\"status\":\"Recreate\"}",
            "does not mention the container shop-api-1",
        ),
        (
            " Container shop-api-1 Stopped\n Network shop_default Removed",
            "new settings of the network shop_default",
        ),
    ] {
        let error = dry_run::parse_dry_run_output(report, &[&container("api-1")]).unwrap_err();
        assert!(format!("{error:?}").contains(expected), "{error:?}");
    }
}

#[test]
fn hook_runs_with_its_settings() {
    let hook = json!({ "command": ["sh", "-c", "kill $$PID"], "user": "app", "environment": { "PID": "1" } });
    let project = project(json!({ "web": { "pre_stop": [hook] } }));
    let expected = ExecCommand {
        command: ["sh", "-c", "kill $PID"].map(str::to_owned).into(),
        user: "app".into(),
        environment: vec!["PID=1".into()],
        ..ExecCommand::default()
    };
    assert_eq!(project.services["web"].pre_stop[0].to_exec(), expected);
}

#[test]
fn service_that_moves_here_keeps_its_mode() {
    let project = project(json!({ "db": {} }));
    for (mode, earlier, expected) in [("http", "", "db"), ("tcp", "", ""), ("http", "db", "")] {
        let other = Instance {
            mode: mode.into(),
            ..database("Alive", &["db"])
        };
        let (cluster, previous) = (
            cluster(&[other]),
            Placement {
                services: names(earlier),
                ..Placement::default()
            },
        );
        let mut plan = Plan::new(&project, names("db"), Some(&previous), &cluster, &[]);
        plan.inherit_http_mode();
        assert_eq!(plan.placement.http, names(expected), "{mode} {earlier}");
    }
}

#[test]
fn mode_http_is_a_label_that_yields_to_the_users_own() {
    let project =
        project(json!({ "api": {}, "chat": { "labels": { "ProxyMode": "ws" } }, "db": {} }));
    let cluster = cluster(&[]);
    let mut plan = Plan::new(&project, names("api chat db"), None, &cluster, &[]);
    plan.placement.http = names("api chat");
    let file = override_file::render_override_file(&plan, "/state");
    let has_label =
        ["api", "chat", "db"].map(|name| settings(&file, name).contains(r#""ProxyMode":"http""#));
    assert_eq!(has_label, [true, false, false]);
    assert_eq!(
        Placement::from_override_file(&file).unwrap().http,
        plan.placement.http
    );
}

#[test]
fn part_has_only_the_steps_of_its_services_and_its_stage() {
    let steps = |kind, subject: &str| {
        let mut host = Host::new(shop(), "admin-1 api-1 db-1");
        host.changes.stage = Some(DeployStage {
            kind,
            subjects: vec![subject.into()],
            ..DeployStage::default()
        });
        host.steps("api-1")
    };
    assert_eq!(steps(DeployStageKind::Rollout, "api"), "swap api");
    assert_eq!(steps(DeployStageKind::Rollout, "migrate"), "run migrate");
    assert_eq!(steps(DeployStageKind::Rollout, "admin"), "");
    assert_eq!(
        steps(DeployStageKind::Rollout, "cache"),
        "start cache, check cache"
    );
    assert_eq!(steps(DeployStageKind::Start, "cache"), "start cache");
    assert_eq!(steps(DeployStageKind::Check, "cache"), "check cache");
}
