//! The texts of the refusals of `sidecar up`, in `tests/refusals/multi-host.txt`.

#[path = "../../../../../../tests/refusals/page.rs"]
mod page;

use std::{fs, path::Path};

use compose::files::{ForwardedVariables, MountInProjectDirectory, ScratchDirectory, Upload};

use self::page::section;
use super::{
    moves::{moving, separate_disks},
    *,
};
use crate::{
    messages::{MountFilesReport, NonCheckoutFiles},
    name,
    plan::{self, variables},
    project::{Checkout, ComposeReferences, SidecarYamlSettings},
    run::comparison::CheckoutMountComparer,
    transport::login_error,
};

/// `db` runs on web-01, and is listed on web-02.
fn shop(change: impl FnOnce(&mut [Host])) -> Vec<Host> {
    let mut hosts = moving(&[("db", &["shop_orders"])]);
    hosts.truncate(2);
    for (host, name) in hosts.iter_mut().zip(["web-01", "web-02"]) {
        host.destination = name.into();
        host.description.name = name.into();
        host.description.directory = "/srv/shop".into();
        mounts(host)[0].target = "/data".into();
    }
    change(&mut hosts);
    hosts
}

fn db(host: &mut Host) -> &mut Service {
    &mut host.report.services[0]
}

fn mounts(host: &mut Host) -> &mut Vec<DataMount> {
    &mut db(host).data_mounts
}

fn ssh() -> String {
    let cases = [
        (
            "unknown host key",
            "web-02",
            255,
            "Host key verification failed.",
        ),
        (
            "changed host key",
            "web-02",
            255,
            "Host key for [192.0.2.7]:2222 has changed and you have requested strict checking. \
             Host key verification failed.",
        ),
        (
            "denied key",
            "ana@web-02",
            255,
            "ana@web-02: Permission denied (publickey).",
        ),
        (
            "port after a colon",
            "ana@web-02:2222",
            255,
            "ssh: Could not resolve hostname web-02:2222: Name or service not known",
        ),
        (
            "closed port",
            "web-02",
            255,
            "ssh: connect to host web-02 port 22: Connection refused",
        ),
        (
            "other error",
            "web-02",
            255,
            "Connection closed by 192.0.2.7 port 22",
        ),
        (
            "host is gone or misspelled",
            "ssh://web-02:2222",
            255,
            "ssh: Could not resolve hostname web-02: Name or service not known",
        ),
        (
            "host is down",
            "2001:db8::7",
            255,
            "ssh: connect to host 2001:db8::7 port 22: Connection timed out",
        ),
        ("no sidecar", "web-02", 127, "sh: 1: sidecar: not found"),
        (
            "old sidecar",
            "web-02",
            2,
            "error: unrecognized subcommand 'session'",
        ),
    ];
    cases
        .map(|(title, destination, code, stderr)| {
            let problem = login_error::explain_login_failure(destination, Some(code), stderr);
            assert_eq!(
                problem.remedy_with_command().contains("--skip"),
                title.starts_with("host is"),
                "{title}"
            );
            section(&format!("SSH: {title}"), [problem])
        })
        .concat()
}

fn settings() -> String {
    let texts = [
        "hosts:\n\ta: [web]\n",
        "hosts:\n  a: [web]\n\tb: [db]\n",
        "hosts:\n  a: web\n  \tb: db\n",
        "hosts:\n  a: [web\n  b: [db]\n",
        "hosts: {a: [web]\n",
        "name: 'shop\nhosts:\n",
        "hosts:\n  a: [web]\n  b [db]\n",
        "hosts\n  a: [web]\n",
        "hosts:\n  a:[web]\n",
        "hosts:\n  a: [web]\n   b: [db]\n",
        "hosts:\n  a: [web]\n  a: [db]\n",
        "hosts:\n  - a: [web]\n",
        "hosts:\n  a: web, db\n",
        "hosts:\n  @a: [web]\n",
        "hosts:\n  a: *all\n",
        "exclude: [*.log]\n",
        "hosts:\n  a -p 2222: [web]\n  b: [wbe]\n",
        "hosts: {a: []}\nservices: {web: {htpp: true, data: no}, db: 1}\n",
        "hosts: {a: []}\nname: My Shop\nexclude: [../b]\n",
        "hosts: {a: []}\nenvironment: [TAG=1, PATH]\n",
    ];
    texts
        .map(|text| {
            let settings = SidecarYamlSettings::parse("sidecar.yaml", text);
            let unknown = settings.unknown_service_errors(&["web", "db"]);
            section(
                &format!("sidecar.yaml: {text:?}"),
                [settings.errors, unknown].concat(),
            )
        })
        .concat()
}

fn members() -> String {
    let hosts = shop(|hosts| {
        for host in hosts {
            host.description.members.push("web-03 at 192.0.2.3".into());
            host.description.name = "debian".into();
        }
    });
    let mut problems = membership::duplicate_name_errors(&hosts);
    membership::plan_cluster_joins(&hosts, &mut problems);
    section("Membership: same hostname, no key, two clusters", problems)
}

fn placements() -> String {
    let settings = |text| SidecarYamlSettings::parse("sidecar.yaml", text);
    let hosts = shop(|hosts| {
        db(&mut hosts[0]).is_active = true;
        hosts[0].report.found_files.push(".env".into());
        hosts[0].report.other_hosts.push("web-03".into());
        hosts[1].description.was_taken_down = true;
        mounts(&mut hosts[1])[0].source = "/srv/shop/data".into();
    });
    let options = UpOptions {
        skip: vec!["web-01".into()],
        ..with_move_data(true)
    };
    [
        section(
            "Placement: a clone with another name",
            placement::check_no_other_name(&hosts, "shop2", &settings("hosts: {a: [db]}")),
        ),
        section(
            "Placement: an unlisted service",
            placement::check_service_names(&hosts, &settings("hosts: {a: []}"), &options),
        ),
        section(
            "Placement: an unlisted host",
            placement::hosts_outside_run_warning(&hosts, "shop"),
        ),
        section(
            "Placement: the old host is skipped",
            placement::check_stateful_data(&hosts[1..], &options),
        ),
        section(
            "Placement: after `docker compose down`",
            all_problems(data_plan(&hosts[1..], false)),
        ),
        section(
            "Files: only one host has .env",
            placement::check_same_files(&hosts),
        ),
    ]
    .concat()
}

fn checkout(root: &Path) -> Checkout {
    fs::create_dir(root.join("data")).unwrap();
    for (path, text) in [
        ("sidecar.yaml", "hosts: {a: [db]}"),
        ("compose.yaml", "name: shop"),
        (".env", "A=1"),
        ("data/seed", "1"),
    ] {
        fs::write(root.join(path), text).unwrap();
    }
    Checkout::open(&root.join("sidecar.yaml")).unwrap()
}

/// Uploads a checkout to a host that already has one file.
fn upload(checkout: &Checkout, existing: &str, has_git: bool) -> Vec<Problem> {
    let home = tempfile::tempdir().unwrap();
    let root = home.path().join("shop");
    fs::create_dir_all(root.join(existing).parent().unwrap()).unwrap();
    fs::write(root.join(existing), "from the host").unwrap();
    let mut manifest = checkout.build_manifest().unwrap();
    for entry in &mut manifest.entries {
        entry.is_declared |= has_git;
    }
    let scratch = ScratchDirectory::create(home.path().join("scratch")).unwrap();
    let mut upload = Upload::begin(&root, scratch, manifest).unwrap();
    let mount = MountInProjectDirectory {
        service: "db".into(),
        path: "data".into(),
        is_writable: true,
        ..MountInProjectDirectory::default()
    };
    let conflicts = upload
        .plan_file_changes(&[mount], &["db"], &["db"])
        .into_iter();
    conflicts.map(|conflict| conflict.problem).collect()
}

fn files() -> String {
    let root = tempfile::tempdir().unwrap();
    let checkout = &checkout(root.path());
    let hosts = shop(|hosts| hosts[0].teardown.services.push("blog".into()));
    let comparison = CheckoutMountComparer {
        checkout,
        manifest: &checkout.build_manifest().unwrap(),
        options: &UpOptions::default(),
    };
    let input = MountFilesReport {
        project_path: Some("data/seed".into()),
        is_missing: true,
        ..media(NonCheckoutFiles::None)
    };
    let local = checkout.find_local_mount_source(&input);
    [
        section(
            "Files: the host has its own .env",
            upload(checkout, ".env", true),
        ),
        section(
            "Files: a tracked file in a data directory",
            upload(checkout, "data/rows", true),
        ),
        section(
            "Files: a writable mount, without Git",
            upload(checkout, "other", false),
        ),
        section(
            "Files: a directory in place of a file",
            upload(checkout, ".env/old", true),
        ),
        section(
            "Files: an untracked file is mounted",
            comparison.missing_mount_problem(&hosts, &input, local.as_ref(), &hosts[1]),
        ),
        section(
            "Down: an unrelated project",
            name::unrelated_project_error(checkout, &hosts),
        ),
    ]
    .concat()
}

fn shell_variables() -> String {
    let hosts = shop(|hosts| {
        let report = &mut hosts[0].report;
        report.stored_variables = [("TAG".into(), 1), ("TOKEN".into(), 1)].into();
        report.unset_variables = ["PORT".into(), "XYZ".into()].into();
    });
    let shell = [
        ("REGION", None),
        ("TAG", None),
        ("TOKEN", Some(String::new())),
    ];
    let mut references = ComposeReferences::default();
    references.used_variables.insert("PORT".into());
    let shell = ForwardedVariables(shell.map(|(name, value)| (name.to_owned(), value)).into());
    section(
        "Variables: unset or empty",
        variables::forwarded_variable_problems(&hosts, &shell, &references),
    )
}

fn media(host_files: NonCheckoutFiles) -> MountFilesReport {
    let mount = DataMount {
        service: "db".into(),
        source: "/srv/media".into(),
        ..DataMount::default()
    };
    MountFilesReport {
        mount,
        host_files,
        ..MountFilesReport::default()
    }
}

fn read_only_mounts() -> String {
    [
        ("is missing", NonCheckoutFiles::None),
        ("differs", NonCheckoutFiles::Some(Some(2))),
    ]
    .map(|(title, files)| {
        let hosts = shop(|hosts| {
            hosts[0].report.inputs.push(MountFilesReport {
                is_in_use: true,
                ..media(NonCheckoutFiles::Some(Some(1)))
            });
            hosts[1].report.inputs.push(media(files));
            db(&mut hosts[1]).is_local = true;
        });
        let mut failed = Vec::new();
        plan::inputs::plan_read_only_copies(
            &hosts,
            "shop",
            &UpOptions::default(),
            &mut separate_disks(0),
            &mut Vec::new(),
            &mut failed,
        );
        section(
            &format!("Inputs: a read-only mount {title} on the new host"),
            failed.into_iter().map(|check| check.problem),
        )
    })
    .concat()
}

fn move_errors(hosts: &[Host], options: &UpOptions, existing_bytes: u64) -> Vec<Problem> {
    all_problems(data::plan_data_transfers(
        hosts,
        "shop",
        options,
        &mut separate_disks(existing_bytes),
    ))
}

fn with_anonymous_volume() -> Vec<Host> {
    shop(|hosts| {
        mounts(&mut hosts[0])[0].source = "0a".repeat(32);
        mounts(&mut hosts[1]).clear();
    })
}

fn data_moves() -> String {
    let plain = |title, hosts: &[Host]| {
        section(
            &format!("Data: {title}"),
            move_errors(hosts, &with_move_data(false), 5000),
        )
    };
    let copied = |title, hosts: &[Host], bytes| {
        section(
            &format!("--move-data: {title}"),
            move_errors(hosts, &with_move_data(true), bytes),
        )
    };
    let partial = UpOptions {
        services: vec!["db".into()],
        ..UpOptions::default()
    };
    let driver = shop(|hosts| hosts.iter_mut().for_each(|host| mounts(host).clear()));
    let mut large = moving(&[("db", &["/a", "/b", "/c", "/d"])]);
    large[1].destination = "web-02".into();
    [
        plain("db gets another host", &shop(|_| {})),
        section(
            "Data: the same with `sidecar up db`",
            move_errors(&shop(|_| {}), &partial, 0),
        ),
        plain("an anonymous volume", &with_anonymous_volume()),
        plain("a volume with a driver", &driver),
        plain(
            "the project directory is mounted",
            &shop(|hosts| mounts(&mut hosts[0])[0].source = "/srv/shop".into()),
        ),
        plain(
            "db returns to its previous host",
            &shop(|hosts| db(&mut hosts[1]).data = ServiceDataPresence::HandedOver),
        ),
        plain(
            "db is listed twice",
            &shop(|hosts| hosts[0].listed.push("db".into())),
        ),
        plain(
            "both hosts have a volume",
            &shop(|hosts| {
                db(&mut hosts[1]).data = ServiceDataPresence::Here;
                let risk = FailedCheck::data_at_risk("db", Problem::default());
                hosts[0].report.failed_checks.push(risk);
            }),
        ),
        plain(
            "the host with the data is not listed",
            &shop(|hosts| {
                db(&mut hosts[0]).data = ServiceDataPresence::Declared;
                db(&mut hosts[0]).home = Some("web-03".into());
            }),
        ),
        copied("an anonymous volume", &with_anonymous_volume(), 0),
        copied("a volume with a driver", &driver, 0),
        copied("the new host has a copy", &shop(|_| {}), 5000),
        copied("the disk is too small", &large, 0),
    ]
    .concat()
}

#[test]
fn refusals_name_the_cause_and_a_fix() {
    page::assert_snapshot(
        &[
            ssh(),
            settings(),
            members(),
            placements(),
            files(),
            shell_variables(),
            read_only_mounts(),
            data_moves(),
        ]
        .concat(),
    );
}

#[test]
fn anonymous_volume_moves_once_a_named_one_is_mounted_as_advised() {
    let mut hosts = with_anonymous_volume();
    hosts[1] = shop(|_| {}).remove(1);
    assert_eq!(move_errors(&hosts, &with_move_data(true), 0), []);
}
