//! Tests of uploads into real directories. The model tracks which contents only the host has.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use proptest::prelude::*;
use tempfile::TempDir;

use super::{
    MountInProjectDirectory,
    content::{self, FileVersion},
    directory::{MountedFileUpdatePhase, ProjectDirectory},
    manifest::{Manifest, ManifestEntry, ProjectSymlink},
    scratch::ScratchDirectory,
    tree::{STATE_DIRECTORY, relative_path, walk},
    upload::Upload,
};

type Files = BTreeMap<&'static str, String>;

struct Site {
    home: TempDir,
    sender: &'static str,
    has_git: bool,
}

fn files(all: &[(&'static str, &str)]) -> Files {
    all.iter()
        .map(|(path, text)| (*path, (*text).to_owned()))
        .collect()
}

/// Prefix that marks a test file's text as the target of a symlink.
const ARROW: &str = "-> ";

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    match text.strip_prefix(ARROW) {
        Some(target) => symlink(target, path).unwrap(),
        None => fs::write(path, text).unwrap(),
    }
}

/// The files and links in a directory.
fn listing(root: &Path) -> BTreeMap<String, String> {
    let mut listing = BTreeMap::new();
    for entry in walk(root, |path| !path.ends_with(STATE_DIRECTORY)) {
        let (path, metadata) = &entry.unwrap();
        if !metadata.is_dir() {
            let link = fs::read_link(path).map(|target| format!("{ARROW}{}", target.display()));
            listing.insert(
                relative_path(root, path).unwrap(),
                link.or_else(|_| fs::read_to_string(path)).unwrap(),
            );
        }
    }
    listing
}

impl Site {
    fn new() -> Self {
        Self {
            home: tempfile::tempdir().unwrap(),
            sender: "ana",
            has_git: true,
        }
    }

    fn root(&self) -> PathBuf {
        self.home.path().join("shop")
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.root().join(path)).ok()
    }

    fn receive(&self, manifest: Manifest, checkout: &Path) -> Upload {
        let scratch = ScratchDirectory::create(self.home.path().join("scratch")).unwrap();

        let upload = Upload::begin(&self.root(), scratch, manifest).unwrap();
        for entry in upload.files_missing_on_host() {
            let source = content::open(&checkout.join(upload.path_in_checkout(entry)));
            upload.receive_file(entry, &mut source.unwrap()).unwrap();
        }
        upload
    }

    /// Uploads `files`, with `web` mounting `conf` and `db` writing to `data`. Returns the first
    /// conflict as an error.
    fn send(&self, files: &Files) -> Result<(), String> {
        let laptop = tempfile::tempdir().unwrap();
        let mut manifest = Manifest {
            project: "shop".into(),
            ..Manifest::default()
        };
        for (&path, text) in files {
            write(&laptop.path().join(path), text);
            let content = FileVersion::from_path(&laptop.path().join(path))
                .unwrap()
                .unwrap();
            let sender = (path == ".env").then(|| self.sender.to_owned());
            manifest.entries.push(ManifestEntry {
                path: path.into(),
                content,
                is_declared: self.has_git,
                is_setting: sender.is_some(),
                sender,
            });
        }
        let mut upload = self.receive(manifest, laptop.path());
        let view = upload.build_preview().unwrap();
        for (path, text) in files.iter().filter(|(_, text)| !text.starts_with(ARROW)) {
            assert_eq!(&fs::read_to_string(view.join(path)).unwrap(), text);
        }
        let mounts =
            [("web", "conf"), ("db", "data")].map(|(service, path)| MountInProjectDirectory {
                service: service.into(),
                path: path.into(),
                is_writable: service == "db",
                ..MountInProjectDirectory::default()
            });
        if let Some(conflict) = upload
            .plan_file_changes(&mounts, &["web", "db"], &["web", "db"])
            .first()
        {
            return Err(conflict.problem.what.clone());
        }
        upload.write_to_project().unwrap();
        Ok(())
    }

    fn follow(&self, event: MountedFileUpdatePhase) {
        ProjectDirectory::open(&self.root())
            .unwrap()
            .update_mounted_files(event, None)
            .unwrap();
    }
}

const PATHS: [&str; 5] = [
    "code",
    "conf/a",
    "conf/it's -b",
    "data/settings",
    "data/rows",
];

#[derive(Debug, Clone)]
enum Action {
    /// Deploys a version (or none) of each path but the last. The events may stop early, as after a
    /// kill.
    Release(Vec<Option<u8>>, Vec<MountedFileUpdatePhase>),
    WriteOnHost(usize),
}

fn events() -> impl Strategy<Value = Vec<MountedFileUpdatePhase>> {
    use MountedFileUpdatePhase::*;
    prop::sample::select(vec![
        vec![],
        vec![Start],
        vec![Start, Rollback],
        vec![Start, Success],
    ])
}

fn action() -> impl Strategy<Value = Action> {
    let release = (
        prop::collection::vec(prop::option::of(0..3_u8), PATHS.len() - 1),
        events(),
    );
    prop_oneof![6 => release.prop_map(|(versions, events)| Action::Release(versions, events)), 1 => (0..PATHS.len()).prop_map(Action::WriteOnHost)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn host_loses_nothing_and_has_the_files_of_the_release_that_runs(actions in prop::collection::vec(action(), 1..8)) {
        let (site, mut of_host, mut passed) = (Site::new(), Vec::new(), Files::new());
        for action in actions {
            let (versions, events) = match action {
                Action::Release(versions, events) => (versions, events),
                Action::WriteOnHost(index) => {
                    write(&site.root().join(PATHS[index]), "precious");
                    of_host.push(PATHS[index]);
                    continue;
                }
            };
            let release: Files = PATHS.into_iter().zip(versions).filter_map(|(path, version)| Some((path, version?.to_string()))).collect();
            let before = PATHS.map(|path| site.read(path));
            if site.send(&release).is_err() {
                prop_assert!(!of_host.is_empty());
                prop_assert_eq!(PATHS.map(|path| site.read(path)), before);
                continue;
            }
            events.iter().for_each(|event| site.follow(*event));
            if events.contains(&MountedFileUpdatePhase::Success) {
                passed.clone_from(&release);
            }
            for (path, before) in PATHS.into_iter().zip(before) {
                let expected = match events.last() {
                    _ if of_host.contains(&path) || (path.starts_with("data") && of_host.contains(&"data/rows")) => before,
                    _ if path == "code" => release.get(path).cloned(),
                    Some(MountedFileUpdatePhase::Rollback) => passed.get(path).cloned(),
                    Some(_) => release.get(path).cloned(),
                    None => continue,
                };
                prop_assert_eq!(site.read(path), expected, "{}", path);
            }
        }
    }
}

/// The shapes that one path may have: missing, file, directory or symlink. Both links point to
/// files with the same names and contents as in the directories.
fn shapes([path, key, deep]: [&'static str; 3]) -> impl Strategy<Value = Files> {
    prop::sample::select(vec![
        files(&[]),
        files(&[(path, "1")]),
        files(&[(key, "1")]),
        files(&[(key, "2"), (deep, "1")]),
        files(&[(path, "-> ../../outside")]),
        files(&[(path, "-> ../own")]),
        files(&[(key, "-> ../../../outside/key")]),
    ])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sys::test_effort::quick_or_full_suite(64, 2000)))]

    #[test]
    fn links_and_changes_of_type_touch_nothing_outside_the_sent_files(
        releases in prop::collection::vec(
            (shapes(["conf/tls", "conf/tls/key", "conf/tls/ca/key"]), shapes(["code/tls", "code/tls/key", "code/tls/ca/key"]), events()),
            2..6,
        ),
    ) {
        let (site, mut passed) = (Site::new(), Files::new());
        let of_host = files(&[("../outside/key", "1"), ("../outside/ca/key", "1"), ("own/key", "1"), ("own/ca/key", "1")]);
        fs::create_dir(site.root()).unwrap();
        of_host.iter().for_each(|(path, text)| write(&site.root().join(path), text));
        let untouched = listing(site.home.path());
        for (mounted, code, events) in releases {
            site.send(&mounted.clone().into_iter().chain(code.clone()).collect()).unwrap();
            events.iter().for_each(|event| site.follow(*event));
            if events.contains(&MountedFileUpdatePhase::Success) {
                passed.clone_from(&mounted);
            }
            let (mut found, mut expected) = (listing(site.home.path()), untouched.clone());
            let mounted = match events.last() {
                Some(MountedFileUpdatePhase::Rollback) => passed.clone(),
                Some(_) => mounted,
                None => {
                    found.retain(|path, _| !path.starts_with("shop/conf/"));
                    Files::new()
                }
            };
            expected.extend(mounted.into_iter().chain(code).map(|(path, text)| (format!("shop/{path}"), text)));
            prop_assert_eq!(found, expected);
        }
    }
}

#[test]
fn file_returns_to_a_data_directory_only_if_an_upload_has_deleted_it() {
    let site = Site::new();
    let deploy = |release: &Files| {
        site.send(release)?;
        site.follow(MountedFileUpdatePhase::Success);
        Ok::<_, String>(())
    };
    let [default, inbox] = ["data/default", "data/inbox"].map(|path| files(&[(path, "1")]));
    deploy(&default.clone().into_iter().chain(inbox.clone()).collect()).unwrap();
    fs::remove_file(site.root().join("data/inbox")).unwrap();
    deploy(&Files::new()).unwrap();
    write(&site.root().join("data/rows"), "precious");

    assert!(deploy(&inbox).unwrap_err().contains("data directory"));
    site.send(&default).unwrap();
    site.follow(MountedFileUpdatePhase::Start);
    site.follow(MountedFileUpdatePhase::Rollback);
    assert_eq!(site.read("data/default"), None);

    // The next version consumes the file, and then fails.
    site.send(&default).unwrap();
    site.follow(MountedFileUpdatePhase::Start);
    fs::remove_file(site.root().join("data/default")).unwrap();
    site.follow(MountedFileUpdatePhase::Rollback);
    deploy(&default).unwrap();
    assert_eq!(site.read("data/default"), None);
}

#[test]
fn file_that_the_new_container_consumes_is_written_once() {
    let site = Site::new();
    site.send(&files(&[("data/first", "1")])).unwrap();
    site.follow(MountedFileUpdatePhase::Success);
    site.send(&files(&[("data/second", "1")])).unwrap();
    site.follow(MountedFileUpdatePhase::Start);
    fs::remove_file(site.root().join("data/second")).unwrap();
    site.follow(MountedFileUpdatePhase::Success);
    assert_eq!(site.read("data/second"), None);
}

#[test]
fn file_that_is_skipped_at_the_start_is_written_after_the_checks() {
    let site = Site::new();
    site.send(&files(&[("conf/seed.db", "1")])).unwrap();
    site.follow(MountedFileUpdatePhase::Success);
    site.send(&files(&[("conf/seed.db", "2")])).unwrap();
    let journal = site.root().join("conf/seed.db-journal");
    write(&journal, "a transaction of the old container");
    site.follow(MountedFileUpdatePhase::Start);
    assert_eq!(site.read("conf/seed.db").unwrap(), "1");
    fs::remove_file(journal).unwrap();
    site.follow(MountedFileUpdatePhase::Success);
    assert_eq!(site.read("conf/seed.db").unwrap(), "2");
}

#[test]
fn link_made_on_the_host_is_followed() {
    let site = Site::new();
    let disk = site.home.path().join("disk");
    fs::create_dir(&disk).unwrap();
    write(&site.root().join("conf"), "-> ../disk");
    for name in ["conf/a", "conf/b"] {
        site.send(&files(&[(name, "1")])).unwrap();
        site.follow(MountedFileUpdatePhase::Success);
    }
    assert_eq!(listing(&disk), [("b".into(), "1".into())].into());
}

#[test]
fn link_that_the_checkout_on_the_host_tracks_is_replaced() {
    let site = Site::new();
    fs::create_dir(site.home.path().join("outside")).unwrap();
    write(&site.root().join("certs"), "-> ../outside");
    for args in [["init", "--quiet"], ["add", "certs"]] {
        let git = std::process::Command::new("git")
            .current_dir(site.root())
            .args(args)
            .output();
        assert!(git.unwrap().status.success());
    }
    site.send(&files(&[("certs/key", "1")])).unwrap();
    assert_eq!(
        [site.read("certs/key"), site.read("../outside/key")],
        [Some("1".into()), None]
    );
}

#[test]
fn directory_that_was_moved_out_on_the_host_keeps_its_files() {
    let site = Site::new();
    site.send(&files(&[("certs/key", "1")])).unwrap();
    let record = fs::File::open(site.root().join(".sidecar-up/sent.json"));
    record.unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::rename(site.root().join("certs"), site.home.path().join("certs")).unwrap();
    write(&site.root().join("certs"), "-> ../certs");
    site.send(&Files::new()).unwrap();
    assert_eq!(site.read("../certs/key").unwrap(), "1");
}

#[test]
fn secret_behind_a_link_is_sent_only_within_the_project() {
    for (target, is_inside) in [("production", true), ("../vault", false)] {
        let (site, laptop) = (Site::new(), Site::new());
        write(&laptop.root().join("secrets"), &format!("{ARROW}{target}"));
        write(&laptop.root().join(target).join("key"), "1");
        let entries = ["secrets", "secrets/key"].map(|path| ManifestEntry {
            path: path.into(),
            content: FileVersion::from_path(&laptop.root().join(path))
                .unwrap()
                .unwrap(),
            ..ManifestEntry::default()
        });
        let manifest = Manifest {
            entries: entries.into(),
            links: Vec::from_iter(is_inside.then(|| ProjectSymlink {
                path: "secrets".into(),
                target: target.into(),
            })),
            ..Manifest::default()
        };
        let mut upload = site.receive(manifest, &laptop.root());
        upload.build_preview().unwrap();
        assert_eq!(
            upload.plan_file_changes(&[], &[], &[]).is_empty(),
            is_inside
        );
        upload.write_to_project().unwrap();
        assert_eq!(site.read("secrets/key").is_some(), is_inside);
    }
}

#[test]
fn walk_skips_entries_that_are_deleted_meanwhile() {
    let site = Site::new();
    let segments = ["wal/1", "wal/2"].map(|path| site.root().join(path));
    segments.iter().for_each(|path| write(path, ""));
    let mut files = 0;
    for entry in walk(&site.root(), |_| true) {
        if entry.unwrap().1.is_file() {
            files += 1;
            segments.iter().try_for_each(fs::remove_file).unwrap();
        }
    }
    assert_eq!(files, 1);
}

/// Hosts of different versions compare checksums that depend on this order.
#[test]
fn walk_keeps_the_released_order() {
    let root = tempfile::tempdir().unwrap();
    for path in ["a/1", "a/2", "a.txt", "B", "c"] {
        write(&root.path().join(path), "");
    }
    let paths = walk(root.path(), |_| true)
        .map(|entry| relative_path(root.path(), &entry.unwrap().0).unwrap());
    assert_eq!(
        Vec::from_iter(paths),
        ["", "c", "a.txt", "a", "a/2", "a/1", "B"]
    );
}

#[test]
fn mounted_file_waits_for_the_turn_of_its_service() {
    let site = Site::new();
    site.send(&files(&[("conf/a", "1")])).unwrap();
    site.follow(MountedFileUpdatePhase::Success);
    site.send(&files(&[("conf/a", "2")])).unwrap();
    for (service, text) in [("db", "1"), ("web", "2")] {
        ProjectDirectory::open(&site.root())
            .unwrap()
            .update_mounted_files(MountedFileUpdatePhase::Start, Some(&[service]))
            .unwrap();
        assert_eq!(site.read("conf/a").unwrap(), text);
    }
}

#[test]
fn secret_is_replaced_only_by_its_sender_and_never_deleted() {
    let mut site = Site::new();
    site.send(&files(&[(".env", "1")])).unwrap();
    site.send(&files(&[(".env", "2")])).unwrap();
    site.sender = "ben";
    site.send(&files(&[(".env", "2")])).unwrap();
    site.send(&Files::new()).unwrap();
    assert_eq!(
        site.send(&files(&[(".env", "3")])).unwrap_err(),
        "your .env differs from the one that was uploaded from ana"
    );
    assert_eq!(site.read(".env").unwrap(), "2");
}

#[test]
fn data_of_a_laptop_without_git_is_not_sent() {
    let site = Site {
        has_git: false,
        ..Site::new()
    };
    assert_eq!(
        site.send(&files(&[("data/rows", "test")])).unwrap_err(),
        "data is not uploaded"
    );
}

#[test]
fn file_and_directory_change_places_unless_the_host_has_more_in_it() {
    let site = Site::new();
    for path in ["a", "a/b/c", "a", "a/b"] {
        site.send(&files(&[(path, "1")])).unwrap();
        assert_eq!(site.read(path).unwrap(), "1");
    }
    write(&site.root().join("a/own"), "");
    assert_eq!(
        site.send(&files(&[("a", "1")])).unwrap_err(),
        "cannot upload a: it conflicts with a/own on the host"
    );
}

#[test]
fn emptied_directories_go_unless_a_container_mounts_them() {
    let site = Site::new();
    site.send(&files(&[("conf/1_init/up.sql", "1"), ("docs/old/a", "1")]))
        .unwrap();
    site.follow(MountedFileUpdatePhase::Success);
    site.send(&files(&[("code", "1")])).unwrap();
    site.follow(MountedFileUpdatePhase::Start);
    let exists = |path| site.root().join(path).exists();
    assert_eq!(
        ["conf", "conf/1_init", "docs"].map(exists),
        [true, false, false]
    );
    site.follow(MountedFileUpdatePhase::Rollback);
    assert!(exists("conf/1_init/up.sql"));
}

#[test]
fn checkout_is_behind_only_its_descendants() {
    let root = tempfile::tempdir().unwrap();
    for line in [
        "init",
        "commit --allow-empty -m 1",
        "tag old",
        "commit --allow-empty -m 2",
        "commit --allow-empty -m 3",
        "tag new",
        "checkout HEAD~",
    ] {
        let git = std::process::Command::new("git")
            .current_dir(&root)
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .args(["-c", "user.name=a", "-c", "user.email=a@example.com"])
            .args(line.split(' '))
            .output();
        assert!(git.unwrap().status.success(), "{line}");
    }
    let is_behind = |commit| super::git::is_head_behind(root.path(), commit);
    assert_eq!(
        ["new", "HEAD", "old", "unknown"].map(is_behind),
        [true, false, false, false]
    );
}
