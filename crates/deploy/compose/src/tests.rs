//! Unit tests of the deploy decisions. The black-box tests cover them with a real Compose.

mod daemon_variant;
mod data;
mod data_model;
mod deploy;
mod direct;
mod homes;
mod ingress;
mod recreation;
mod refusals;
mod rollout;
mod unmanaged;

use std::collections::{BTreeMap, BTreeSet};

use api_types::{Instance, InstanceProject};
use serde_json::{Value, json};

use crate::{
    override_file::{self, addresses},
    plan::{ClusterFacts, Placement, Plan},
    preflight,
    project::{LocalContainer, MountFilesKind, MountSource, Project, ScannedMountSummary},
    rules::{FixAdviceWording, PreflightCheckCode, PreflightCheckId},
};

/// Builds a project. Services are in the default network unless they name others.
fn project(mut services: Value) -> Project {
    for service in services.as_object_mut().unwrap().values_mut() {
        if service["networks"].is_null() {
            service["networks"] = json!({ "default": null });
        }
    }
    let volumes =
        json!({ "rows": { "name": "shop_rows" }, "shared": { "driver_opts": { "type": "nfs" } } });
    Project::parse(&json!({ "name": "shop", "services": services, "volumes": volumes }).to_string())
        .unwrap()
}

/// Gives this host a volume that looks like a fresh copy of data.
fn fill(project: &mut Project, volume: &str) {
    let contents = ScannedMountSummary {
        files: MountFilesKind::Data,
        ..ScannedMountSummary::default()
    };
    project
        .scan
        .contents
        .push((MountSource::Volume(volume.into()), contents));
}

fn cluster(instances: &[Instance]) -> ClusterFacts {
    let mut cluster = ClusterFacts {
        hostname: "here".into(),
        instances: instances.to_vec(),
        ..ClusterFacts::default()
    };
    cluster.status.ready = true;
    cluster
}

fn database(status: &str, services: &[&str]) -> Instance {
    let services = services.iter().map(ToString::to_string).collect();
    Instance {
        name: "shop/db".into(),
        hostname: "there".into(),
        status: status.into(),
        project: Some(InstanceProject {
            name: "shop".into(),
            services,
            data: true,
        }),
        ..Instance::default()
    }
}

fn dead_database(host: &str) -> Instance {
    Instance {
        hostname: host.into(),
        down: true,
        ..database("Tombstone", &[])
    }
}

fn names(list: &str) -> BTreeSet<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

fn failed_checks(
    project: &Project,
    chosen: &str,
    cluster: &ClusterFacts,
    containers: &[LocalContainer],
) -> String {
    let all = preflight::failed_checks(
        &Plan::new(project, names(chosen), None, cluster, &[]),
        containers,
    );
    String::from_iter(all.into_iter().map(|check| check.problem.what))
}

fn file(project: &Project, chosen: &str, previous: &str) -> String {
    let (previous, cluster) = (Placement::from_override_file(previous), cluster(&[]));
    override_file::render_override_file(
        &Plan::new(project, names(chosen), previous.as_ref(), &cluster, &[]),
        "/state",
    )
}

/// The lines of a service by which Compose decides whether to recreate it.
fn settings(file: &str, service: &str) -> String {
    let lines = file
        .lines()
        .skip_while(|line| !line.starts_with(&format!("  {service:?}:")))
        .skip(1);
    lines
        .take_while(|line| line.starts_with("    "))
        .filter(|line| !line.contains("depends_on"))
        .collect()
}

#[test]
fn move_changes_neither_the_caller_nor_the_stand_ins_that_it_uses() {
    let project = project(
        json!({ "web": {}, "api": { "container_name": "backend" }, "admin": { "depends_on": { "api": {} } } }),
    );
    let together = file(&project, "web api", "");
    let apart = file(&project, "web", &together);
    for service in ["web", "api-stand-in", "admin"] {
        assert_ne!(settings(&apart, service), "");
        assert_eq!(settings(&apart, service), settings(&together, service));
    }
    let web = settings(&apart, "web");
    assert!(
        web.contains(".stand-in:api") && web.contains(".stand-in:backend") && !web.contains(":web"),
        "{web}"
    );
    assert_eq!(file(&project, "web", &apart), apart);
}

#[test]
fn only_needed_jobs_and_reachable_services_get_containers() {
    let after = |job: &str| json!({ job: { "condition": "service_completed_successfully" } });
    let project = project(json!({
        "web": { "depends_on": after("migrate") }, "migrate": { "depends_on": after("keys") }, "keys": {},
        "db": { "depends_on": after("seed") }, "seed": {}, "vault": { "networks": { "apart": null } },
    }));
    let cluster = cluster(&[]);
    let plan = Plan::new(&project, names("web"), None, &cluster, &[]);
    assert_eq!(plan.local, ["keys", "migrate", "web"].into());
    assert!(plan.placement.stand_ins.keys().eq(["db"]));
}

#[test]
fn ports_come_from_declarations_and_addresses_but_not_from_passwords() {
    let project = project(json!({
        "db": { "expose": ["7-8", "53/udp"], "ports": [{ "target": 9 }], "labels": { "traefik.http.services.x.loadbalancer.server.port": "10" } },
        "web": { "environment": { "URL": "pg://db:1234@db:5432/x", "OTHER": "mydb:1 db:1.2 db:53", "UNSET": null, "UI": "http://db", "DB_HOST": "db", "DB_PORT": "12" }, "command": ["--to=db:11"] },
    }));
    let ports = Vec::from_iter(
        project
            .declared_and_implied_ports("db")
            .into_iter()
            .map(net::linux::stand_in::format_port),
    );
    assert_eq!(
        ports.join(" "),
        "7/tcp 8/tcp 9/tcp 10/tcp 11/tcp 12/tcp 80/tcp 5432/tcp 53/udp"
    );
}

#[test]
fn services_that_share_files_or_namespaces_stay_together() {
    let mounts = |kind: &str, source: &str, read_only: bool| json!({ "volumes": [{ "type": kind, "source": source, "read_only": read_only }] });
    let text = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    for (one, other, is_refused) in [
        (
            mounts("volume", "files", true),
            mounts("volume", "files", false),
            true,
        ),
        (
            mounts("bind", "/srv/none", true),
            mounts("bind", "/srv/none/uploads", false),
            true,
        ),
        (json!({ "network_mode": "service:b" }), json!({}), true),
        (
            json!({ "container_name": "main" }),
            json!({ "pid": "container:main" }),
            true,
        ),
        (json!({}), json!({ "volumes_from": ["a:ro"] }), true),
        (
            mounts("volume", "files", true),
            mounts("volume", "files", true),
            false,
        ),
        (
            mounts("volume", "", false),
            mounts("volume", "", false),
            false,
        ),
        (
            mounts("volume", "shared", false),
            mounts("volume", "shared", false),
            false,
        ),
        (
            mounts("bind", "/", true),
            mounts("bind", "/srv/none", false),
            false,
        ),
        (
            mounts("bind", text, false),
            mounts("bind", text, false),
            false,
        ),
        (
            mounts("bind", "/var/run/docker.sock", false),
            mounts("bind", "/var/run/docker.sock", false),
            false,
        ),
    ] {
        let project = project(json!({ "a": one, "b": other }));
        for chosen in ["a", "b"] {
            assert_eq!(
                failed_checks(&project, chosen, &cluster(&[]), &[]).contains("different hosts"),
                is_refused,
                "{one} {other}"
            );
        }
        assert_eq!(failed_checks(&project, "a b", &cluster(&[]), &[]), "");
    }
}

#[test]
fn source_directory_does_not_share_the_data_below_it() {
    let directory = tempfile::tempdir().unwrap();
    let mounts = |path: &str| json!({ "volumes": [{ "type": "bind", "source": directory.path().join(path) }] });
    for (path, is_refused) in [("", false), ("data", true)] {
        let mut project = project(json!({ "web": mounts(path), "db": mounts("data/db") }));
        project.mark_source_code_mounts(directory.path());
        for chosen in ["web", "db"] {
            let failed_checks = failed_checks(&project, chosen, &cluster(&[]), &[]);
            assert_eq!(
                failed_checks.contains("different hosts"),
                is_refused,
                "{path}"
            );
        }
    }
}

#[test]
fn builds_of_other_hosts_serve_only_their_images_and_contexts() {
    let on = |base: &str| json!({ "additional_contexts": { "base": format!("service:{base}") } });
    let project = project(json!({
        "api": { "build": { "context": "/api" } }, "base": { "build": on("api") }, "web": { "build": on("base") },
        "worker": { "image": "shop-api" }, "tool": { "build": { "context": "/tool" }, "profiles": ["x"] },
    }));
    let lone = file(&project, "worker", "");
    assert!(settings(&lone, "worker").contains(r#""context":"/api""#));
    assert!(!settings(&lone, "tool").contains("build"));
    let chain = file(&project, "web", "");
    assert!(settings(&chain, "web").contains("service:base-build"));
    assert!(settings(&chain, "base-build").contains("service:api-build"));
    assert!(settings(&chain, "api-build").contains(r#""context":"/api""#));
}

#[test]
fn volume_of_an_image_counts_as_data_unless_a_label_denies_it() {
    let plain = project(json!({ "db": {} }));
    let cache = project(json!({ "db": { "labels": { "SidecarData": "false" } } }));
    for (other, expected) in [
        (database("Alive", &[]), "shop/db already runs on there"),
        (
            dead_database("there"),
            "the data of shop/db was last on there, which is dead",
        ),
    ] {
        let cluster = cluster(&[other]);
        assert_eq!(failed_checks(&plain, "db", &cluster, &[]), expected);
        assert_eq!(failed_checks(&cache, "db", &cluster, &[]), "");
    }
    let stopped = [LocalContainer {
        service: "db".into(),
        anonymous_volume: Some("0a1b".into()),
        ..LocalContainer::default()
    }];
    assert_eq!(
        failed_checks(&plain, "", &cluster(&[]), &stopped),
        "db has data on here, but would no longer run on that host"
    );
    assert_eq!(failed_checks(&cache, "", &cluster(&[]), &stopped), "");
}

#[test]
fn death_of_a_host_rewords_the_objection_to_a_second_copy_but_keeps_its_identity() {
    let project = project(json!({ "db": {} }));
    let check = |others: &[Instance]| {
        let cluster = cluster(others);
        let plan = Plan::new(&project, names("db"), None, &cluster, &[]);
        preflight::failed_checks(&plan, &[]).remove(0)
    };
    let one_dead = check(&[dead_database("old"), database("Alive", &[])]);
    assert_eq!(one_dead.problem.what, "shop/db already runs on there");
    let both_dead = check(&[dead_database("old"), dead_database("there")]);
    assert_eq!(
        both_dead.problem.what,
        "the data of shop/db was last on old, there, which are dead"
    );
    assert_eq!(one_dead.id, both_dead.id);
    assert_eq!(
        both_dead.id.legacy_sentence().unwrap(),
        "shop/db already runs on old, there"
    );
}

#[test]
fn stranger_and_missing_key_are_refused_but_a_grown_project_is_not() {
    let project = project(json!({ "db": {}, "web": {}, "new": {} }));
    let foreign = cluster(&[database("Alive", &["db", "blog"])]);
    assert_eq!(
        failed_checks(&project, "web", &foreign, &[]),
        "another project named shop runs on there"
    );
    let mut earlier = cluster(&[database("Alive", &["db", "web"])]);
    assert_eq!(failed_checks(&project, "web", &earlier, &[]), "");
    earlier.status.encrypted = Some(false);
    assert_eq!(
        failed_checks(&project, "web", &earlier, &[]),
        "the agent has no gossip key"
    );
}

#[test]
fn stopped_database_moves_only_with_its_volume() {
    let mut project = project(
        json!({ "db": { "volumes": [{ "type": "volume", "source": "rows" }] }, "web": {} }),
    );
    let (stopped, forgotten) = (cluster(&[database("Tombstone", &[])]), cluster(&[]));
    assert_eq!(
        failed_checks(&project, "db", &stopped, &[]),
        "db has its data on there"
    );
    let earlier = Plan::new(&project, names("web"), None, &stopped, &[]).placement;
    let later = Plan::new(&project, names("db"), Some(&earlier), &forgotten, &[]);
    assert_eq!(
        preflight::failed_checks(&later, &[])[0].problem.what,
        "db has its data on there"
    );
    fill(&mut project, "shop_rows");
    assert_eq!(failed_checks(&project, "db", &stopped, &[]), "");
}

#[test]
fn tool_in_a_profile_stays_usable_where_its_volume_is() {
    let rows = json!([{ "type": "volume", "source": "rows" }]);
    let project = project(json!({
        "db": { "volumes": rows }, "web": {}, "shell": { "profiles": ["x"] },
        "backup": { "profiles": ["x"], "volumes": rows }, "admin": { "profiles": ["x"], "expose": ["80"] },
    }));
    let cluster = cluster(&[]);
    let tools = |chosen| Plan::new(&project, names(chosen), None, &cluster, &[]).tools;
    assert_eq!(
        [tools("db"), tools("web")],
        [["backup", "shell"].into(), ["shell"].into()]
    );
    let left_out = file(&project, "web", &file(&project, "web admin", ""));
    assert!(!settings(&left_out, "admin").contains("profiles"));
}

#[test]
fn tool_has_its_own_program_or_names_the_right_host() {
    let mounts = |source: &str| json!([{ "type": "volume", "source": source }]);
    let after = |job: &str| json!({ job: { "condition": "service_completed_successfully" } });
    let project = project(json!({
        "db": { "volumes": mounts("rows") }, "web": {},
        "dump": { "profiles": ["x"], "volumes": mounts("dumps") }, "upload": { "profiles": ["x"], "depends_on": after("dump") },
        "repair": { "profiles": ["x"], "volumes": mounts("rows") }, "verify": { "profiles": ["x"], "depends_on": after("repair") },
        "cache": { "profiles": ["x"], "volumes": mounts("entries"), "restart": "always" },
    }));
    let cluster = cluster(&[database("Alive", &[])]);
    let plan = Plan::new(&project, names("web"), None, &cluster, &[]);
    assert_eq!(plan.tools, ["dump", "upload"].into());
    assert!(plan.placement.stand_ins.keys().eq(["cache", "db"]));
    let file = override_file::render_override_file(&plan, "/state");
    for tool in ["repair", "verify"] {
        assert!(
            settings(&file, tool).contains("shop/db, such as there"),
            "{file}"
        );
    }
}

#[test]
fn service_in_a_profile_is_no_tool_if_another_has_its_address() {
    let profiled = json!({ "profiles": ["x"] });
    let project = project(json!({
        "web": { "environment": { "SMTP_HOST": "mail", "URL": "redis://me:test@cache/0", "NODE_ENV": "test" } },
        "mail": profiled, "cache": profiled, "test": profiled,
    }));
    let cluster = cluster(&[]);
    let tools = |containers| Plan::new(&project, names("web"), None, &cluster, containers).tools;
    assert_eq!(tools(&[]), ["test"].into());
    let has_run = [LocalContainer {
        service: "mail".into(),
        ..LocalContainer::default()
    }];
    assert_eq!(tools(&has_run), ["mail", "test"].into());
}

#[test]
fn differences_from_one_host_are_named() {
    let fixed = json!({ "networks": { "default": { "ipv4_address": "10.0.0.2" } } });
    let of_host = json!({ "network_mode": "host", "networks": {} });
    for (other, chosen, expected) in [
        (json!({}), "web", ""),
        (fixed.clone(), "web", "not from the fixed address of other"),
        (fixed, "other", ""),
        (
            json!({ "expose": ["21"] }),
            "web",
            "other looks like an FTP",
        ),
        (
            of_host.clone(),
            "web",
            "other uses the network of another host",
        ),
        (of_host, "other", "other uses the network of the host"),
    ] {
        let (project, cluster) = (project(json!({ "web": {}, "other": other })), cluster(&[]));
        let plan = Plan::new(&project, names(chosen), None, &cluster, &[]);
        let notes = crate::plan::differences::multi_host_caveats(&plan).concat();
        assert!(notes.contains(expected), "{notes}");
        assert_eq!(notes.is_empty(), expected.is_empty(), "{notes}");
    }
}

#[test]
fn stand_ins_take_no_fixed_address() {
    let at = |address: &str| json!({ "networks": { "net": { "ipv4_address": address } } });
    let mut project = project(
        json!({ "dns": at("10.0.0.2"), "web": at("10.0.0.6"), "db": { "networks": { "net": null } } }),
    );
    let describe = |project: &mut Project, described: &Value| {
        let network = project.networks.entry("net".into()).or_default();
        network.fill_from_docker_inspect(&serde_json::from_value(described.clone()).unwrap());
    };
    let pool = json!({ "Subnet": "10.0.0.0/29", "Gateway": "10.0.0.1" });
    let mut described = json!({ "Driver": "bridge", "IPAM": { "Config": [pool] } });
    describe(&mut project, &described);
    let file = file(&project, "web", "");
    for (name, last) in [
        ("db-stand-in", 5),
        ("db", 4),
        ("dns-stand-in", 3),
        ("dns", 2),
    ] {
        assert!(
            settings(&file, name).contains(&format!("10.0.0.{last}")),
            "{file}"
        );
    }
    described["Containers"] = json!({ "0a1b": { "IPv4Address": "10.0.0.4/29" } });
    describe(&mut project, &described);
    let cluster = cluster(&[]);
    let plan = Plan::new(&project, names("web"), None, &cluster, &[]);
    assert!(
        addresses::StandInAddresses::assign(&plan)
            .require_enough()
            .is_err()
    );
}

/// One failed check for each code that version 0.4.0 has, with the sentence that it stores.
fn released_failed_checks() -> impl Iterator<Item = (PreflightCheckId, &'static str)> {
    let rows = json!([{ "type": "volume", "source": "rows" }]);
    let project = project(
        json!({ "db": { "volumes": rows }, "a": { "volumes": rows }, "b": { "volumes": rows } }),
    );
    let mut unfit = cluster(&[database("Alive", &["blog"])]);
    unfit.status.encrypted = Some(false);
    let mut guest = cluster(&[]);
    guest.is_guest = true;
    guest.status.ready = false;
    let container = [LocalContainer {
        service: "db".into(),
        ..LocalContainer::default()
    }];
    let ids = |chosen, cluster: &ClusterFacts, containers: &[LocalContainer]| {
        let plan = Plan::new(&project, names(chosen), None, cluster, &[]);
        Vec::from_iter(
            preflight::failed_checks(&plan, containers)
                .into_iter()
                .map(|check| check.id),
        )
    };
    let all = [
        ids("db", &unfit, &[]),
        ids("", &guest, &container),
        ids("db a b", &cluster(&[database("Tombstone", &[])]), &[]),
    ]
    .concat();
    let sentences = [
        "the agent has no gossip key",
        "another project named shop runs on there",
        "shop/db already runs on there",
        "db would share the volume rows with a, b, but not a host",
        "the agent may not know the services of the other hosts yet",
        "this guest sees no service of the project shop",
        "db has data on this host",
        "db has its data on there",
    ];
    assert_eq!(all.len(), sentences.len(), "{all:?}");
    all.into_iter().zip(sentences)
}

#[test]
fn objections_that_version_0_4_0_has_stored_stay_overruled() {
    for (check, sentence) in released_failed_checks() {
        assert!(!Placement::default().was_failed_check_forced(&check));
        let released = format!("# sidecar-compose-1: {}", json!({ "insisted": [sentence] }));
        assert!(
            Placement::from_override_file(&released)
                .unwrap()
                .was_failed_check_forced(&check),
            "{sentence}"
        );
    }
}

#[test]
fn objection_stays_overruled_in_other_words_but_not_with_other_subjects() {
    let stored = json!({
        "insisted": ["other words"],
        "overruled": [{ "code": "empty-copy", "subjects": ["db", "there"] }, { "code": "of-a-later-version" }],
    });
    let placement =
        Placement::from_override_file(&format!("# sidecar-compose-1: {stored}")).unwrap();
    let on = |host: &str| PreflightCheckId {
        code: PreflightCheckCode::EmptyCopy,
        subjects: vec!["db".into(), host.into()],
    };
    assert!(placement.was_failed_check_forced(&on("there")));
    assert!(!placement.was_failed_check_forced(&on("elsewhere")));
}

/// Compose recreates a container whose settings change, so the same command must produce the same
/// settings after an upgrade.
#[test]
fn override_files_of_released_versions_are_read_and_written() {
    let projects = BTreeMap::from_iter(sys::release_fixtures::fixture_files("compose.json"));
    for (release, recorded) in sys::release_fixtures::fixture_files("compose.override.yaml") {
        let project = Project::parse(&projects[&release]).unwrap();
        let (previous, mut cluster) = (
            Placement::from_override_file(&recorded).unwrap(),
            cluster(&[]),
        );
        cluster.has_locks = !previous.is_from_version_0_4_0();
        let containers = recreation::containers_of(&recorded);
        let mut plan = Plan::new(
            &project,
            previous.services.clone(),
            Some(&previous),
            &cluster,
            &containers,
        );
        // The command sets these, from its flags and from the disk.
        plan.placement.profiles.clone_from(&previous.profiles);
        plan.placement.directory.clone_from(&previous.directory);
        plan.placement.files.clone_from(&previous.files);
        plan.placement.records.clone_from(&previous.records);
        let ours = override_file::render_override_file(&plan, "/run/alpha/stand-ins");

        let body = |file: &str| file.split_once("\nservices:\n").unwrap().1.to_owned();
        assert_eq!(body(&ours), body(&recorded), "{release}");
        let head = |file: &str| -> Value {
            let placement = file.split_once("# sidecar-compose-1: ").unwrap().1;
            serde_json::from_str(placement.lines().next().unwrap()).unwrap()
        };
        let lost =
            sys::release_fixtures::differing_json_paths(&head(&recorded), &head(&ours), Value::eq);
        assert_eq!(lost, [""; 0], "{release}");
    }
}
