//! The data rule for services with several mounts. `data_model` tests sequences of steps.

use std::slice;

use catalog::Timestamp;
use discovery::docker::{inventory::HostInventory, placement::StatefulService};

use super::*;
use crate::{
    data::{
        data_warnings::find_data_warnings,
        local::{record_mounts, switches_mount_source},
    },
    options::DeployStage,
    project::DataMountRecord,
};

/// Parses a mount source: a leading slash means a directory, and an empty string an anonymous
/// volume.
fn place(source: &str) -> MountSource {
    match source {
        "" => MountSource::Anonymous("0a1b".into()),
        path if path.starts_with('/') => MountSource::Path(path.into()),
        name => MountSource::Volume(name.into()),
    }
}

/// A project whose database has these mounts, as `SOURCE:PATH`, on a host whose mount sources have
/// the contents in `places`.
pub(super) fn shop(mounts: &str, places: &[(&str, MountFilesKind)]) -> Project {
    let mounts = mounts.split_whitespace().map(|mount| {
        let (source, target) = mount.split_once(':').unwrap();
        json!({ "type": if source.starts_with('/') { "bind" } else { "volume" }, "source": source, "target": target })
    });
    let mut project = project(json!({ "db": { "volumes": mounts.collect::<Value>() } }));
    for &(source, files) in places {
        project.scan.contents.push((
            place(source),
            ScannedMountSummary {
                files,
                ..ScannedMountSummary::default()
            },
        ));
    }
    project
}

/// A running database container with this source mounted at `/data`.
pub(super) fn running(source: &str) -> LocalContainer {
    let record = DataMountRecord {
        service: "db".into(),
        path: "/data".into(),
        source: place(source),
        since: Timestamp::EPOCH,
        is_former: false,
    };
    LocalContainer {
        service: "db".into(),
        is_running: true,
        last_run: Some(Timestamp::EPOCH),
        records: vec![record],
        ..LocalContainer::default()
    }
}

fn is_refused(project: &Project, cluster: &ClusterFacts, containers: &[LocalContainer]) -> bool {
    let mut plan = Plan::new(project, names("db"), None, cluster, containers);
    let failed_checks = preflight::failed_checks(&plan, containers);
    for check in &failed_checks {
        let text = check.problem.to_string();
        assert!(
            text.contains(" /data") && text.contains("use --force"),
            "{text}"
        );
        assert!(!text.contains("--move-data"), "{text}");
    }
    plan.stage = Some(DeployStage {
        has_move_flag: true,
        ..DeployStage::default()
    });
    for check in preflight::failed_checks(&plan, containers) {
        assert!(
            check
                .problem
                .remedy
                .contains("use --force instead of --move-data")
        );
    }
    !failed_checks.is_empty()
}

#[test]
fn move_needs_the_data_of_every_mount() {
    let mut cluster = cluster(&[]);
    let stopped = StatefulService {
        service: "db".into(),
        volume_paths: vec!["/data".into()],
        ..StatefulService::default()
    };
    cluster.inventories.hosts.push(HostInventory {
        chosen: Vec::new(),
        host: "there".into(),
        services: vec![stopped],
        volumes: Vec::new(),
    });
    let (scripts, copy) = (
        ("/srv/init", MountFilesKind::Unwritten),
        ("one", MountFilesKind::Data),
    );
    for (mounts, places, expected) in [
        ("/srv/init:/init one:/data", &[scripts][..], true),
        (
            "/srv/init:/init one:/data",
            &[scripts, ("one", MountFilesKind::None)],
            true,
        ),
        ("/srv/init:/init one:/data", &[scripts, copy], false),
        ("/srv/init:/init", &[scripts], true),
        ("one:/wal two:/data", &[copy], true),
        (
            "one:/data two:/dumps",
            &[copy, ("two", MountFilesKind::None)],
            false,
        ),
        (
            "one:/data /srv/dumps:/dumps",
            &[copy, ("/srv/dumps", MountFilesKind::None)],
            false,
        ),
        ("one:/data two:/var/run/postgresql", &[copy], false),
        ("one:/data :/config", &[copy], false),
    ] {
        assert_eq!(
            is_refused(&shop(mounts, places), &cluster, &[]),
            expected,
            "{mounts} {places:?}"
        );
    }
}

#[test]
fn release_keeps_each_place_with_data_at_its_path() {
    let checkout = ("/srv/2", MountFilesKind::Unwritten);
    for (old, mounts, expected) in [
        (("one", MountFilesKind::Data), "one:/data/", false),
        (("one", MountFilesKind::Data), "one:/other", false),
        (("one", MountFilesKind::Data), "one:/other two:/data", true),
        (("one", MountFilesKind::Data), "two:/data", true),
        (("one", MountFilesKind::None), "two:/data", false),
        (("", MountFilesKind::Data), "", false),
        (("", MountFilesKind::Data), "two:/data", true),
        (("/srv/1", MountFilesKind::Data), "/srv/2:/data", true),
        (("/srv/1", MountFilesKind::Unwritten), "/srv/2:/data", false),
        (("/srv/1", MountFilesKind::Unwritten), "/srv/3:/data", true),
        (("/srv/1", MountFilesKind::Unwritten), "", false),
        (("/srv/data", MountFilesKind::Data), "/srv:/", false),
    ] {
        assert_eq!(
            is_refused(
                &shop(mounts, &[old, checkout]),
                &cluster(&[]),
                &[running(old.0)]
            ),
            expected,
            "{old:?} {mounts}"
        );
    }
}

#[test]
fn logs_are_left_behind_with_a_warning() {
    let mut project = shop(
        "/srv/2/logs:/data",
        &[("/srv/1/logs", MountFilesKind::Data)],
    );
    let (cluster, containers) = (cluster(&[]), [running("/srv/1/logs")]);
    assert!(is_refused(&project, &cluster, &containers));
    project.scan.log_directories.push(place("/srv/1/logs"));
    assert!(!is_refused(&project, &cluster, &containers));
    let plan = Plan::new(&project, names("db"), None, &cluster, &containers);
    assert_eq!(
        find_data_warnings(&plan,)[0].problem.what,
        "db leaves its logs behind in /srv/1/logs"
    );
}

#[test]
fn changed_link_with_an_unknown_old_target_is_accepted_only_for_logs() {
    for (directory, is_data) in [("logs", false), ("uploads", true)] {
        let target = format!("/srv/2/{directory}");
        let mut project = shop(&format!("/srv/current/{directory}:/data"), &[]);
        project.services.get_mut("db").unwrap().volumes[0].real_source = Some(place(&target));
        let (cluster, containers) = (cluster(&[]), [running(&target)]);
        assert_eq!(is_refused(&project, &cluster, &containers), is_data);
        let plan = Plan::new(&project, names("db"), None, &cluster, &containers);
        assert_eq!(find_data_warnings(&plan,).is_empty(), is_data);
    }
}

#[test]
fn anonymous_scratch_volume_needs_no_home() {
    assert!(!file(&shop(":/tmp", &[]), "db", "").contains("SidecarData"));
    assert!(file(&shop("one:/tmp", &[]), "db", "").contains("SidecarData"));
}

#[test]
fn copy_counts_if_it_is_from_after_the_stop_and_still_does_in_a_repeated_call() {
    let at = |seconds| Some(Timestamp::EPOCH.plus(std::time::Duration::from_secs(seconds)));
    let (mut project, cluster) = (
        shop(
            "two:/data",
            &[("one", MountFilesKind::Data), ("two", MountFilesKind::Data)],
        ),
        cluster(&[]),
    );
    let stopped = [LocalContainer {
        is_running: false,
        last_run: at(20),
        ..running("one")
    }];
    project.scan.at = at(40);
    project.scan.contents[1].1.filled_at = at(10);
    assert!(is_refused(&project, &cluster, &stopped));
    project.scan.contents[1].1.filled_at = at(30);
    let mut previous = None;
    for _ in 0..2 {
        let mut plan = Plan::new(&project, names("db"), previous.as_ref(), &cluster, &stopped);
        assert!(
            preflight::failed_checks(&plan, &stopped).is_empty()
                && switches_mount_source(&plan, "db")
        );
        record_mounts(&mut plan);
        previous = Some(plan.placement);
    }
}

#[test]
fn variable_with_the_path_of_the_data_has_to_stay() {
    let container = [LocalContainer {
        path_variables: vec![("PGDATA".into(), "/data".into())],
        ..running("one")
    }];
    for (path, expected) in [("/data/", false), ("/data/pgdata", true)] {
        let mut project = shop("one:/data", &[("one", MountFilesKind::Data)]);
        project
            .services
            .get_mut("db")
            .unwrap()
            .environment
            .insert("PGDATA".into(), path.into());
        assert_eq!(is_refused(&project, &cluster(&[]), &container), expected);
    }
}

#[test]
fn empty_volume_of_a_running_redis_is_not_left_behind() {
    let (cluster, containers) = (cluster(&[]), [running("")]);
    let mut project = shop("two:/data", &[("", MountFilesKind::None)]);
    assert!(!is_refused(&project, &cluster, &containers));
    let plan = Plan::new(&project, names("db"), None, &cluster, &containers);
    assert!(
        find_data_warnings(&plan)[0]
            .problem
            .what
            .contains("saves on exit")
    );
    project.services.get_mut("db").unwrap().image = Some("valkey/valkey:8".into());
    assert!(is_refused(&project, &cluster, &containers));
}

#[test]
fn another_program_at_a_generic_path_is_not_a_renamed_service() {
    let mut project = shop("two:/data", &[("one", MountFilesKind::Data)]);
    project.services.get_mut("db").unwrap().image = Some("redis:8".into());
    let mut orphan = running("one");
    orphan.service = "removed".into();
    orphan.records[0].service = "removed".into();
    for (image, is_rename) in [("minio/minio", false), ("docker.io/redis:7", true)] {
        orphan.image = Some(image.into());
        assert_eq!(
            is_refused(&project, &cluster(&[]), slice::from_ref(&orphan)),
            is_rename
        );
    }
    // An earlier deploy has removed the container.
    let previous = Placement {
        project: "shop".into(),
        records: orphan.records,
        ..Placement::default()
    };
    let cluster = cluster(&[]);
    let plan = Plan::new(&project, names("db"), Some(&previous), &cluster, &[]);
    assert!(preflight::failed_checks(&plan, &[]).is_empty());
}

#[test]
fn inactive_profile_does_not_own_the_directory_of_an_active_service() {
    for (directory, expected) in [("/srv/uploads", false), ("/srv/own", true)] {
        let mount = |source| json!([{ "type": "bind", "source": source, "target": "/data" }]);
        let extra = json!({ "profiles": ["extra"], "expose": ["80"], "volumes": mount(directory) });
        let mut project =
            project(json!({ "db": { "volumes": mount("/srv/uploads") }, "extra": extra }));
        project
            .scan
            .contents
            .push((place(directory), MountFilesKind::Data.into()));
        assert_eq!(is_refused(&project, &cluster(&[]), &[]), expected);
    }
}
