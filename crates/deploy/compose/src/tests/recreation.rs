//! Tests which containers survive changes to the project and the placement.

use super::*;
use crate::{
    override_file::{
        recreation::plan_recreations,
        renewal::{has_outdated_image, mark_outdated_stand_ins},
    },
    plan::StaleSettingsProblem,
    project::targets::{self, PROJECT_NAME_PLACEHOLDER},
};

/// The containers that `up` would create from an override file. Their settings text serves as their
/// hash.
pub(super) fn containers_of(file: &str) -> Vec<LocalContainer> {
    let services = file
        .lines()
        .filter_map(|line| line.strip_prefix("  \"")?.split('"').next());
    let containers = services.map(|service| {
        let hash = settings(file, service);
        let value = |key: &str| -> Value {
            let line = hash.split("    ").find_map(|line| line.strip_prefix(key));
            line.map_or(Value::Null, |line| serde_json::from_str(line).unwrap())
        };
        let (labels, texts) = (value("labels:"), hash.split('"'));
        let announced = labels["SidecarComposeServices"]
            .as_str()
            .unwrap_or_default();
        let links = texts.clone().filter(|text| text.contains(':'));
        LocalContainer {
            service: service.into(),
            is_running: true,
            is_stand_in: labels["SidecarStandIn"].is_string(),
            has_labels: labels["SidecarCompose"].is_string(),
            announced: announced.split(',').map(str::to_owned).collect(),
            image: value("image:").as_str().map(str::to_owned),
            entrypoint: serde_json::from_value(value("entrypoint:")).unwrap_or_default(),
            links: links
                .filter_map(|link| targets::parse_generated_link(link, PROJECT_NAME_PLACEHOLDER))
                .collect(),
            targets: texts
                .filter_map(|alias| targets::strip_alias_suffix(alias, PROJECT_NAME_PLACEHOLDER))
                .collect(),
            stop_timeout: value("stop_grace_period:")
                .as_str()
                .and_then(sys::text::values::parse_duration),
            hash,
            ..LocalContainer::default()
        }
    });
    containers
        .filter(|container| !container.hash.contains("replicas"))
        .collect()
}

fn hashes(file: &str) -> BTreeMap<String, String> {
    let containers = containers_of(file).into_iter();
    containers
        .map(|container| (container.service, container.hash))
        .collect()
}

#[derive(Default)]
pub(super) struct Host {
    pub(super) file: String,
    renews: bool,
    drawbacks: Vec<(String, StaleSettingsProblem)>,
}

impl Host {
    /// Returns the services that `up` recreates, and asserts that the plan predicted all of them.
    pub(super) fn deploy(&mut self, project: &Project, chosen: &str) -> String {
        let (previous, cluster) = (Placement::from_override_file(&self.file), cluster(&[]));
        let containers = containers_of(&self.file);
        let mut plan = Plan::new(
            project,
            names(chosen),
            previous.as_ref(),
            &cluster,
            &containers,
        );
        mark_outdated_stand_ins(&mut plan, self.renews);
        let render =
            |plan: &Plan<'_>| override_file::render_override_file(plan, "/run/alpha/stand-ins");
        let kept = hashes(&render(&plan));
        plan_recreations(&mut plan, &kept);
        let mut changed = hashes(&self.file);
        self.file = render(&plan);
        let after = hashes(&self.file);
        changed.retain(|name, hash| after.get(name).is_some_and(|new| new != hash));
        assert!(
            changed
                .keys()
                .all(|name| plan.recreated.contains_key(name.as_str()))
        );
        self.drawbacks = plan
            .stale_settings_issues
            .into_iter()
            .map(|(name, drawback)| (name.into(), drawback))
            .collect();
        Vec::from_iter(changed.into_keys()).join(" ")
    }
}

fn shop(mut more: Value) -> Project {
    more["web"] = json!({ "image": "app", "command": ["serve"] });
    more["db"] = json!({ "volumes": [{ "type": "volume", "source": "rows" }] });
    project(more)
}

#[test]
fn move_recreates_only_the_moving_service() {
    let (mut host, project) = (
        Host::default(),
        shop(json!({ "api": { "expose": ["80"] } })),
    );
    host.deploy(&project, "web db");
    for chosen in ["web db api", "web db"] {
        assert_eq!(host.deploy(&project, chosen), "api");
        assert_eq!(host.drawbacks, []);
    }
}

#[test]
fn new_or_removed_service_recreates_nothing() {
    let mail = json!({ "mail": { "image": "app", "environment": { "URL": "db:5432" } } });
    let (with, without) = (shop(mail), shop(json!({})));
    for (before, after) in [(&with, &without), (&without, &with)] {
        for chosen in ["web db", "web db mail"] {
            let mut host = Host::default();
            host.deploy(before, chosen);
            assert_eq!(host.deploy(after, chosen), "");
            assert_eq!(host.deploy(after, chosen), "");
        }
    }
}

#[test]
fn name_passes_to_another_service_under_running_callers() {
    let mut host = Host::default();
    host.deploy(&shop(json!({ "redis": {} })), "web db");
    assert_eq!(
        host.deploy(
            &shop(json!({ "valkey": { "hostname": "redis" } })),
            "web db"
        ),
        ""
    );
    assert!(settings(&host.file, "valkey-stand-in").contains("redis.by-name"));
}

#[test]
fn caller_without_a_link_gets_it_in_the_first_move_unless_it_has_data() {
    let (mut host, grown) = (
        Host::default(),
        shop(json!({ "api": { "expose": ["80"] } })),
    );
    host.deploy(&shop(json!({})), "web db");
    host.deploy(&grown, "web db");
    assert_eq!(host.deploy(&grown, "web db api"), "api web");
    assert_eq!(
        host.drawbacks,
        [("db".into(), StaleSettingsProblem::NewAddress("api".into()))]
    );
    assert_eq!(host.deploy(&grown, "web db"), "api");
}

#[test]
fn stand_in_of_0_4_0_stays_until_its_service_moves() {
    let first = |name| {
        BTreeMap::from_iter(sys::release_fixtures::fixture_files(name))
            .remove("4543c6b2")
            .unwrap()
    };
    let project = Project::parse(&first("compose.json")).unwrap();
    let mut host = Host {
        file: first("compose.override.yaml"),
        ..Host::default()
    };
    assert_eq!(host.deploy(&project, "cache web"), "");
    assert_eq!(host.deploy(&project, "cache web db"), "db migrate web");
    assert_eq!(host.deploy(&project, "cache web"), "db");
}

#[test]
fn service_of_an_excluded_profile_gives_up_its_name() {
    let model = |profile: &str| json!({ "profiles": [profile], "container_name": "model" });
    let (mut host, project) = (
        Host::default(),
        shop(json!({ "cpu": model("cpu"), "gpu": model("gpu") })),
    );
    host.deploy(&project, "web cpu");
    assert_eq!(host.deploy(&project, "web gpu"), "gpu");
    assert!(
        hashes(&host.file)
            .keys()
            .all(|name| !name.starts_with("cpu"))
    );
}

#[test]
fn only_new_stand_ins_name_the_services_that_share_a_name() {
    let pooled = json!({ "networks": { "default": { "aliases": ["pool"] } } });
    let mut host = Host::default();
    host.deploy(&shop(json!({ "a": pooled })), "web");
    let grown = shop(json!({ "a": pooled, "b": pooled }));
    for _ in 0..2 {
        assert_eq!(host.deploy(&grown, "web"), "");
        for stand_in in ["b", "b-stand-in"] {
            assert!(settings(&host.file, stand_in).contains("partner=${COMPOSE_PROJECT_NAME}/a"));
        }
    }
}

#[test]
fn neither_a_move_nor_a_drawback_restarts_a_caller_with_links() {
    let dependency = json!({ "api": { "condition": "service_started", "restart": true } });
    let mut services =
        json!({ "api": {}, "old": { "links": ["api:backend"], "depends_on": dependency } });
    let project = shop(services.clone());
    let mut host = Host::default();
    for (chosen, is_exempt) in [
        ("old api", false),
        ("old", true),
        ("old api", true),
        ("old api", false),
    ] {
        host.deploy(&project, chosen);
        assert_eq!(
            host.file.contains(r#""restart":false"#),
            is_exempt,
            "{chosen}"
        );
    }
    services["store"] = json!({ "labels": { "SidecarData": "true" } });
    assert!(
        host.deploy(&shop(services), "old api store")
            .contains("api")
    );
    assert!(host.file.contains(r#""restart":false"#));
}

#[test]
fn stand_ins_get_a_longer_grace_period_only_on_request() {
    let with = |period| project(json!({ "worker": { "stop_grace_period": period }, "db": {} }));
    let mut host = Host::default();
    host.deploy(&with("20.5s"), "worker");
    assert_eq!(host.deploy(&with("1m"), "worker"), "");
    host.renews = true;
    assert_eq!(host.deploy(&with("20.5s"), "worker"), "");
    assert_eq!(host.deploy(&with("1m"), "worker"), "db db-stand-in");
    assert!(settings(&host.file, "db").contains(r#"stop_grace_period: "65s""#));
}

#[test]
fn stand_in_keeps_an_earlier_program_unless_it_has_failed() {
    let (mut project, cluster) = (shop(json!({})), cluster(&[]));
    project.scan.at = Some(catalog::Timestamp::EPOCH);
    for (exit_code, restarts, is_kept) in [(0, 0, true), (1, 0, false), (0, 3, false)] {
        let containers = [LocalContainer {
            service: "db".into(),
            is_stand_in: true,
            image: Some("earlier".into()),
            exit_code,
            restarts,
            is_running: restarts > 0,
            last_run: project.scan.at,
            ..LocalContainer::default()
        }];
        let mut plan = Plan::new(&project, names("web"), None, &cluster, &containers);
        mark_outdated_stand_ins(&mut plan, false);
        assert_eq!(has_outdated_image(&plan, "db"), is_kept);
    }
}
