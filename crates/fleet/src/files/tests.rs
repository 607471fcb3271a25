//! Uploads into real directories. The model knows which contents only the host has.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use proptest::prelude::*;
use tempfile::TempDir;

use super::{
    Mount,
    content::Content,
    directory::{Directory, Event},
    manifest::{Entry, Manifest},
    scratch::Scratch,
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

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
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

    /// `web` mounts `conf`, and `db` may write to `data`. The error is the first conflict.
    fn send(&self, files: &Files) -> Result<(), String> {
        let laptop = tempfile::tempdir().unwrap();
        let mut manifest = Manifest {
            project: "shop".into(),
            ..Manifest::default()
        };
        for (&path, text) in files {
            write(&laptop.path().join(path), text);
            let content = Content::of(&laptop.path().join(path)).unwrap().unwrap();
            let sender = (path == ".env").then(|| self.sender.to_owned());
            manifest.entries.push(Entry {
                path: path.into(),
                content,
                is_declared: self.has_git,
                is_setting: sender.is_some(),
                sender,
            });
        }
        let mut upload = Upload::begin(
            &self.root(),
            Scratch::create(self.home.path().join("scratch")).unwrap(),
            manifest,
        )
        .unwrap();
        for entry in upload.lacking() {
            upload
                .accept(entry, &laptop.path().join(&entry.path))
                .unwrap();
        }
        let view = upload.view().unwrap();
        for (path, text) in files {
            assert_eq!(&fs::read_to_string(view.join(path)).unwrap(), text);
        }
        let mounts = [("web", "conf"), ("db", "data")].map(|(service, path)| Mount {
            service: service.into(),
            path: path.into(),
            is_writable: service == "db",
            ..Mount::default()
        });
        if let Some(conflict) = upload
            .judge(&mounts, &["web", "db"], &["web", "db"])
            .first()
        {
            return Err(conflict.problem.what.clone());
        }
        upload.install().unwrap();
        Ok(())
    }

    fn follow(&self, event: Event) {
        Directory::open(&self.root())
            .unwrap()
            .follow(event, None)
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
    /// Has a version of each path but the last, or none. A kill ends it after any event.
    Release(Vec<Option<u8>>, Vec<Event>),
    WriteOnHost(usize),
}

fn action() -> impl Strategy<Value = Action> {
    use Event::*;
    let events = prop::sample::select(vec![
        vec![],
        vec![Start],
        vec![Start, Rollback],
        vec![Start, Success],
    ]);
    let release = (
        prop::collection::vec(prop::option::of(0..3_u8), PATHS.len() - 1),
        events,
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
            if events.contains(&Event::Success) {
                passed.clone_from(&release);
            }
            for (path, before) in PATHS.into_iter().zip(before) {
                let expected = match events.last() {
                    _ if of_host.contains(&path) || (path.starts_with("data") && of_host.contains(&"data/rows")) => before,
                    _ if path == "code" => release.get(path).cloned(),
                    Some(Event::Rollback) => passed.get(path).cloned(),
                    Some(_) => release.get(path).cloned(),
                    None => continue,
                };
                prop_assert_eq!(site.read(path), expected, "{}", path);
            }
        }
    }
}

#[test]
fn mounted_file_waits_for_the_turn_of_its_service() {
    let site = Site::new();
    site.send(&files(&[("conf/a", "1")])).unwrap();
    site.follow(Event::Success);
    site.send(&files(&[("conf/a", "2")])).unwrap();
    for (service, text) in [("db", "1"), ("web", "2")] {
        Directory::open(&site.root())
            .unwrap()
            .follow(Event::Start, Some(&[service]))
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
        ".env differs from the one that ana has sent"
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
        "data is not sent"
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
        "a/own is in the way of a"
    );
}
