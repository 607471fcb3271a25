//! The texts of all preflight checks of one host, in `tests/refusals/compose.txt`.

#[path = "../../../../../tests/refusals/page.rs"]
mod page;

use catalog::Timestamp;

use super::{
    data::{running, shop},
    homes::with_home,
    *,
};
use crate::{options::DeployStage, rules::data::data_path_mismatch_error};

/// A deploy on web-01. The other host is web-02.
struct Scenario {
    project: Project,
    cluster: ClusterFacts,
    containers: Vec<LocalContainer>,
    before: &'static str,
    after: &'static str,
}

impl Scenario {
    fn new(project: Project, mut cluster: ClusterFacts) -> Self {
        cluster.hostname = "web-01".into();
        for instance in &mut cluster.instances {
            instance.hostname = "web-02".into();
        }
        Self {
            project,
            cluster,
            containers: Vec::new(),
            before: "",
            after: "db",
        }
    }

    fn placed(self, before: &'static str, after: &'static str) -> Self {
        Self {
            before,
            after,
            ..self
        }
    }

    fn with(mut self, container: LocalContainer) -> Self {
        self.containers.push(container);
        self
    }

    fn show(&self, code: PreflightCheckCode, title: &str) -> String {
        let previous = (!self.before.is_empty()).then(|| Placement {
            project: "shop".into(),
            services: names(self.before),
            ..Placement::default()
        });
        let mut plan = Plan::new(
            &self.project,
            names(self.after),
            previous.as_ref(),
            &self.cluster,
            &self.containers,
        );
        let [deploy, up] = [None, Some(DeployStage::default())].map(|stage| {
            plan.stage = stage;
            let checks = preflight::failed_checks(&plan, &self.containers).into_iter();
            Vec::from_iter(
                checks
                    .filter(|check| check.id.code == code)
                    .map(|check| check.problem),
            )
        });
        for (problems, foreign) in [
            (&deploy, ["sidecar.yaml", "--move-data"]),
            (&up, ["arguments", "SidecarData"]),
        ] {
            let text = format!("{problems:?}");
            assert!(!foreign.iter().any(|word| text.contains(word)), "{text}");
        }
        let title = |command| format!("{code:?}: {title} ({command})");
        if up.is_empty() || self.cluster.is_guest {
            page::section(&title("deploy only"), deploy)
        } else if up == deploy {
            page::section(&title("deploy and up"), deploy)
        } else {
            page::section(&title("deploy"), deploy) + &page::section(&title("up"), up)
        }
    }
}

fn empty() -> Project {
    shop("orders:/data", &[])
}

fn filled() -> Project {
    shop("orders:/data", &[("orders", MountFilesKind::Data)])
}

fn alone(project: Project) -> Scenario {
    Scenario::new(project, cluster(&[]))
}

fn home_elsewhere(project: Project, status: Option<&str>) -> Scenario {
    Scenario::new(project, with_home("web-02", status, |_| {}))
}

fn cluster_checks() -> String {
    let changed = |change: fn(&mut ClusterFacts)| {
        let mut scenario = alone(empty());
        change(&mut scenario.cluster);
        scenario
    };
    let starting = changed(|cluster| {
        cluster.status.ready = false;
        cluster.status.awaited.push("seeds".into());
    });
    let uploads = json!({ "volumes": [{ "type": "volume", "source": "uploads" }] });
    [
        changed(|cluster| cluster.status.encrypted = Some(false))
            .show(PreflightCheckCode::NoGossipKey, "the hosts have not joined"),
        starting.show(
            PreflightCheckCode::AgentNotReady,
            "the agent has just started",
        ),
        changed(|cluster| cluster.daemon.is_rootless = true)
            .show(PreflightCheckCode::RootlessEngine, "rootless Docker"),
        changed(|cluster| cluster.is_guest = true)
            .show(PreflightCheckCode::UnseenProject, "a guest sees no project"),
        Scenario::new(empty(), cluster(&[database("Alive", &["blog"])])).show(
            PreflightCheckCode::NameConflict,
            "two projects have one name",
        ),
        alone(project(json!({ "db": uploads, "web": uploads })))
            .show(PreflightCheckCode::Separation, "a shared volume"),
        alone(project(
            json!({ "db": {}, "web": { "network_mode": "service:db" } }),
        ))
        .show(PreflightCheckCode::Separation, "a shared namespace"),
    ]
    .concat()
}

fn arrivals() -> String {
    let former = with_home("web-02", None, |home| {
        home.former_hosts.push("web-01".into());
    });
    let mut reinstalled = with_home("web-01", Some("Alive"), |_| {});
    reinstalled.instances[0].name = "shop/web".into();
    let mut with_web = empty();
    with_web
        .services
        .extend(project(json!({ "web": {} })).services);
    [
        home_elsewhere(empty(), Some("Alive"))
            .show(PreflightCheckCode::SecondCopy, "db runs on another host"),
        home_elsewhere(shop(":/data", &[]), Some("Alive")).show(
            PreflightCheckCode::SecondCopy,
            "db runs on another host, with an anonymous volume",
        ),
        home_elsewhere(filled(), Some("Alive"))
            .with(running("orders"))
            .show(PreflightCheckCode::SecondCopy, "db runs on both hosts"),
        Scenario::new(empty(), cluster(&[dead_database("web-02")]))
            .show(PreflightCheckCode::SecondCopy, "the host of db is down"),
        home_elsewhere(empty(), None).show(
            PreflightCheckCode::EmptyCopy,
            "db is stopped on another host",
        ),
        Scenario::new(with_web, reinstalled)
            .show(PreflightCheckCode::EmptyCopy, "the host was reinstalled"),
        Scenario::new(filled(), former).show(
            PreflightCheckCode::OutdatedCopy,
            "db returns to an old volume",
        ),
        home_elsewhere(filled(), None).placed("db", "db").show(
            PreflightCheckCode::OutdatedCopy,
            "a replaced host comes back",
        ),
    ]
    .concat()
}

fn departures() -> String {
    let anonymous = LocalContainer {
        anonymous_volume: Some("0a1b".into()),
        has_labels: true,
        ..running("")
    };
    [
        alone(filled())
            .placed("db", "")
            .show(PreflightCheckCode::AbandonedData, "db is left out"),
        home_elsewhere(filled(), Some("Alive"))
            .placed("", "")
            .with(running("orders"))
            .show(
                PreflightCheckCode::AbandonedData,
                "db was also started on another host",
            ),
        home_elsewhere(filled(), Some("Alive"))
            .placed("db", "")
            .with(anonymous)
            .show(
                PreflightCheckCode::AbandonedData,
                "an anonymous volume is left after a move",
            ),
    ]
    .concat()
}

fn changed_mounts() -> String {
    let remounted = |mounts, files| {
        alone(shop(
            mounts,
            &[("orders", MountFilesKind::Data), ("pgdata", files)],
        ))
        .with(running("orders"))
    };
    let mut early = remounted("pgdata:/data", MountFilesKind::Data);
    early.project.scan.contents[1].1.filled_at = Some(Timestamp::EPOCH);
    early.containers[0].is_running = false;
    early.containers[0].last_run = "2026-01-02T00:00:00Z".parse().ok();
    let mut redirected = remounted("orders:/data", MountFilesKind::None);
    redirected.containers[0]
        .path_variables
        .push(("PGDATA".into(), "/data".into()));
    let service = redirected.project.services.get_mut("db").unwrap();
    service
        .environment
        .insert("PGDATA".into(), "/data/18".into());
    let mut orphan = LocalContainer {
        name: "shop-postgres-1".into(),
        service: "postgres".into(),
        ..running("orders")
    };
    orphan.records[0].service = "postgres".into();
    let new_image = page::section(
        "DataAtRisk: the new image has another PGDATA (deploy and up)",
        [
            data_path_mismatch_error("db", "PGDATA", "/data", "/data/18", FixAdviceWording::Up)
                .problem,
        ],
    );
    [
        remounted("pgdata:/data", MountFilesKind::None)
            .show(PreflightCheckCode::Relocation, "the volume was renamed"),
        remounted("pgdata:/data", MountFilesKind::Data).show(
            PreflightCheckCode::Relocation,
            "it was copied while db runs",
        ),
        early.show(
            PreflightCheckCode::Relocation,
            "it was copied before db stopped",
        ),
        remounted("", MountFilesKind::None)
            .show(PreflightCheckCode::Relocation, "the mount was removed"),
        redirected.show(PreflightCheckCode::Relocation, "PGDATA changed"),
        alone(filled())
            .with(orphan)
            .show(PreflightCheckCode::SecondWriter, "the service was renamed"),
        new_image,
    ]
    .concat()
}

fn unsupported_settings() -> String {
    let project = project(json!({ "web": { "labels": { "SidecarIngress": "maybe" } }, "db": {} }));
    let mut cluster = cluster(&[]);
    cluster.daemon.is_podman = true;
    let plan = Plan::new(&project, names("web"), None, &cluster, &[]);
    let results = [
        preflight::check_labels(&plan),
        preflight::check_podman_links(&plan),
    ];
    page::section(
        "Errors that --force does not override",
        results.map(|result| *result.unwrap_err().problem),
    )
}

#[test]
fn refusals_name_the_cause_and_a_fix_for_the_typed_command() {
    page::assert_snapshot(
        &[
            cluster_checks(),
            arrivals(),
            departures(),
            changed_mounts(),
            unsupported_settings(),
        ]
        .concat(),
    );
}
