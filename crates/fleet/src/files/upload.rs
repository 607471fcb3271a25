//! The way of one release into the project's directory. Only [`Upload::install`] changes that.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Component, Path, PathBuf},
};

use problem::Problem;

use super::{
    content::{self, Content, DRAFT},
    directory::{Change, Directory, Record},
    git,
    manifest::{Entry, Manifest},
    mount::Mount,
    rule::{Case, Conflict, Verdict, Writable},
    scratch::Scratch,
    tree::{OWN_DIRECTORY, below, is_incidental, walk},
};

#[derive(Debug)]
pub struct Upload {
    /// As it was at the beginning.
    pub directory: Directory,
    pub scratch: Scratch,
    manifest: Manifest,
    /// What the host has at the paths of this release and of the last one. An unreadable file has no ID.
    found: Vec<(String, Option<Content>)>,
    /// Each with whether it waits for the turn of its services.
    changes: Vec<(Change, bool)>,
    is_installed: bool,
}

impl Upload {
    pub fn begin(root: &Path, scratch: Scratch, mut manifest: Manifest) -> io::Result<Self> {
        let directory = Directory::open(root)?;
        let Record {
            manifest: old,
            changes,
            ..
        } = &directory.record;
        if !old.project.is_empty() && old.project != manifest.project {
            return Err(io::Error::other(format!(
                "{} has the files of the project {} too; give each its own directory",
                root.display(),
                old.project
            )));
        }
        let mut paths = BTreeSet::new();
        paths.extend(changes.iter().map(|change| change.path.clone()));
        paths.extend(
            old.entries
                .iter()
                .chain(&manifest.entries)
                .map(|entry| entry.path.clone()),
        );
        let mut found = Vec::new();
        for path in paths {
            if !Path::new(&path)
                .components()
                .all(|part| matches!(part, Component::Normal(_)))
            {
                return Err(io::Error::other(format!(
                    "{path:?} is no path in the project"
                )));
            }
            let earlier = old.entry(&path);
            // The host may have the only copy of a secret.
            let stays = manifest.excludes(&path)
                || manifest.absent.contains(&path)
                || earlier.is_some_and(|entry| entry.sender.is_some());
            match (manifest.position(&path), earlier) {
                (Err(position), Some(earlier)) if stays => {
                    manifest.entries.insert(position, earlier.clone());
                }
                (Err(_), None) if stays => {}
                _ => {
                    let content = find(&root.join(&path), manifest.entry(&path));
                    found.push((path, content));
                }
            }
        }
        Ok(Self {
            directory,
            scratch,
            manifest,
            found,
            changes: Vec::new(),
            is_installed: false,
        })
    }

    /// The files of the release, each with what the host has.
    fn entries(&self) -> impl Iterator<Item = (&Entry, Option<&Content>)> {
        self.found
            .iter()
            .filter_map(|(path, found)| Some((self.manifest.entry(path)?, found.as_ref())))
    }

    /// The files whose content the host lacks.
    pub fn lacking(&self) -> Vec<&Entry> {
        let lacking = self
            .entries()
            .filter(|(entry, found)| found.is_none_or(|found| found.id != entry.content.id));
        lacking.map(|(entry, _)| entry).collect()
    }

    /// Takes one of these from a file with its bytes.
    pub fn accept(&self, entry: &Entry, received: &Path) -> io::Result<()> {
        let path = self.scratch.file(&entry.path);
        content::put(&path, &mut File::open(received)?, entry.content.mode)?;
        if Content::of(&path)?.is_none_or(|content| content.id != entry.content.id) {
            return Err(io::Error::other(format!(
                "{} has changed while it was sent; repeat the command",
                entry.path
            )));
        }
        Ok(())
    }

    /// Returns a view of the project's directory with the release.
    pub fn view(&self) -> io::Result<PathBuf> {
        let root = &self.directory.root;
        for (path, _) in self
            .found
            .iter()
            .filter(|(path, found)| found.is_some() && self.manifest.entry(path).is_none())
        {
            self.scratch.show(&root.join(path), None)?;
        }
        // An unchanged link may lead to a changed file.
        let links = self
            .entries()
            .map(|(entry, _)| entry)
            .filter(|entry| entry.content.mode == content::LINK);
        for entry in links.chain(self.lacking()) {
            let file = self.source(&entry.path);
            self.scratch.show(
                &root.join(&entry.path),
                Some(&fs::read_link(&file).unwrap_or(file)),
            )?;
        }
        self.scratch.show(&root.join(OWN_DIRECTORY), None)?;
        let record = Record {
            manifest: self.manifest.clone(),
            changes: Vec::new(),
            copies: self.directory.record.copies.clone(),
        };
        let view = Directory {
            root: self.scratch.view(root)?,
            record,
        };
        view.save()?;
        Ok(view.root)
    }

    /// The env files and secrets that only the host has.
    pub fn own_files(&self) -> impl Iterator<Item = (&String, Content)> {
        self.manifest
            .absent
            .iter()
            .filter_map(|path| Some((path, behind_links(&self.directory.root.join(path))?)))
    }

    /// Adds the files that the host had already, for a build.
    pub fn complete(&self) -> io::Result<()> {
        let of_release = self
            .entries()
            .map(|(entry, _)| (&entry.path, entry.content.mode));
        let of_host = self.own_files().map(|(path, content)| (path, content.mode));
        for (path, mode) in of_release.chain(of_host) {
            let (source, copy) = (self.source(path), self.scratch.file(path));
            if source != copy {
                let source = if mode == content::LINK {
                    source
                } else {
                    source.canonicalize()?
                };
                content::put(&copy, &mut content::open(&source)?, mode)?;
            }
        }
        Ok(())
    }

    /// Where the new content of a path is.
    fn source(&self, path: &str) -> PathBuf {
        let received = self.scratch.file(path);
        if received.symlink_metadata().is_ok() {
            received
        } else {
            self.directory.root.join(path)
        }
    }

    /// Applies the rule. `chosen` are the services that the host is to run, and `running` those that it runs.
    pub fn judge(&mut self, mounts: &[Mount], chosen: &[&str], running: &[&str]) -> Vec<Conflict> {
        let with_files = mounts.iter().filter(|mount| {
            mount.is_writable && self.found.iter().any(|(path, _)| mount.contains(path))
        });
        let data: Vec<_> = with_files
            .filter_map(|mount| Some((&mount.path, self.data_in(&mount.path)?)))
            .collect();
        let (mut conflicts, mut manifest) = (Vec::<Conflict>::new(), self.manifest.clone());
        for (path, found) in &self.found {
            let users = || mounts.iter().filter(|mount| mount.contains(path));
            let case = Case {
                path,
                new: self.manifest.entry(path),
                old: self.directory.record.manifest.entry(path),
                found: found.as_ref(),
                was_sent: found
                    .as_ref()
                    .is_some_and(|found| self.was_sent(path, found)),
                writable: Mount::writable(mounts, path).map(|mount| Writable {
                    path: &mount.path,
                    is_used_here: users().any(|mount| chosen.contains(&&*mount.service)),
                    data: data
                        .iter()
                        .find(|(path, _)| **path == mount.path)
                        .map(|(_, file)| &**file),
                }),
            };
            let (verdict, conflict) = case.judge();
            conflicts
                .extend(conflict.filter(|conflict| !git::has(&self.directory.root, &conflict.id)));
            record_verdict(&mut manifest, &case, &verdict);
            let after = match verdict {
                Verdict::Put(after) => after,
                Verdict::Keep
                    if self.unfinished(path).is_some() && (case.was_sent || found.is_none()) =>
                {
                    found.clone()
                }
                Verdict::Keep | Verdict::Withhold => continue,
            };
            if found.is_none() && after.is_some() {
                conflicts.extend(self.obstacle(path));
            }
            let users: Vec<_> = users().collect();
            let change = self.change(&case, after, &users, chosen, running);
            let waits = !change.services.is_empty() && !self.is_needed_at_once(&case, &users);
            self.changes.push((change, waits));
        }
        self.manifest = manifest;
        conflicts.dedup_by(|one, other| one.problem == other.problem);
        conflicts
    }

    /// A change needs a way back only if a running service mounts the file.
    fn change(
        &self,
        case: &Case<'_>,
        after: Option<Content>,
        users: &[&Mount],
        chosen: &[&str],
        running: &[&str],
    ) -> Change {
        let found = case.found.cloned();
        let before = self
            .unfinished(case.path)
            .map_or(&found, |change| &change.before)
            .clone();
        let mut services: Vec<_> = users.iter().map(|mount| mount.service.clone()).collect();
        services.retain(|name| running.contains(&&**name) || chosen.contains(&&**name));
        if before == after || !services.iter().any(|name| running.contains(&&**name)) {
            services.clear();
        }
        Change {
            path: case.path.to_owned(),
            before,
            found,
            after,
            services,
        }
    }

    /// Compose has to find its settings, and a missing mount would look like a directory of data.
    fn is_needed_at_once(&self, case: &Case<'_>, users: &[&Mount]) -> bool {
        case.new.is_some_and(|new| new.is_setting)
            || users
                .iter()
                .any(|mount| !self.directory.root.join(&mount.path).exists())
    }

    fn unfinished(&self, path: &str) -> Option<&Change> {
        let changes = &self.directory.record.changes;
        Some(
            &changes[changes
                .binary_search_by(|change| change.path.as_str().cmp(path))
                .ok()?],
        )
    }

    fn was_sent(&self, path: &str, found: &Content) -> bool {
        let old = self.directory.record.manifest.entry(path);
        old.is_some_and(|old| old.content.id == found.id)
            || self
                .unfinished(path)
                .is_some_and(|change| change.knows(&found.id))
    }

    fn is_of_project(&self, path: &str) -> bool {
        self.manifest
            .entry(path)
            .is_some_and(|entry| entry.is_declared)
            || self.directory.record.manifest.entry(path).is_some()
            || self.unfinished(path).is_some()
    }

    /// A file that makes a mount a directory of data.
    fn data_in(&self, mount: &str) -> Option<String> {
        let is_in_by_product = |file: &str| {
            Path::new(file)
                .ancestors()
                .take_while(|above| *above != Path::new(mount))
                .any(is_incidental)
        };
        self.other_file(mount, &|file| {
            self.is_of_project(file) || is_in_by_product(file)
        })
    }

    /// The first file at or below a path that is not known. A directory that cannot be read is that of a database.
    fn other_file(&self, path: &str, is_known: &dyn Fn(&str) -> bool) -> Option<String> {
        let real = self.directory.root.join(path).canonicalize().ok()?;
        let mut foreign = None;
        let outcome = walk(&real, &mut |entry, metadata| {
            let counts = foreign.is_none() && !entry.ends_with(DRAFT);
            if counts && !metadata.is_dir() {
                let name = format!("{path}/{}", below(&real, entry).unwrap_or_default());
                foreign = Some(name.trim_matches('/').to_owned()).filter(|name| !is_known(name));
            }
            Ok(counts)
        });
        foreign.or_else(|| outcome.err().map(|_| path.to_owned()))
    }

    /// A file of the host where the release has a directory, or the reverse.
    fn obstacle(&self, path: &str) -> Option<Conflict> {
        let mut above = Path::new(path).ancestors().filter_map(Path::to_str);
        let file = above.find(|above| self.directory.root.join(above).is_file());
        let foreign = self.other_file(file.unwrap_or(path), &|file| self.is_of_project(file))?;
        Some(
            Problem::failed("files", format!("{foreign} is in the way of {path}"))
                .fix("move it away on the host")
                .into(),
        )
    }

    /// Whether a path has nothing but files of the project, as they were or will be sent.
    pub fn has_only_project(&self, path: &str) -> bool {
        let is_unwritten = |file: &str| {
            let Ok(Some(found)) = Content::of(&self.directory.root.join(file)) else {
                return false;
            };
            self.was_sent(file, &found)
                || self
                    .manifest
                    .entry(file)
                    .is_some_and(|new| new.content.id == found.id)
        };
        self.other_file(path, &is_unwritten).is_none()
    }

    /// Whether [`Upload::install`] has anything to do.
    pub fn is_due(&self) -> bool {
        !self.is_installed
            && (!self.changes.is_empty() || self.manifest != self.directory.record.manifest)
    }

    pub fn install(&mut self) -> io::Result<()> {
        if !self.is_due() {
            return Ok(());
        }
        let mut directory = self.directory.clone();
        for (change, _) in &self.changes {
            let path = directory.root.join(&change.path);
            if Content::of(&path)? != change.found {
                return Err(io::Error::other(format!(
                    "{} has changed since the check; repeat the command",
                    path.display()
                )));
            }
            for (content, source) in [
                (&change.found, path),
                (&change.after, self.source(&change.path)),
            ] {
                if let Some(content) = content.as_ref().filter(|_| !change.services.is_empty()) {
                    directory.store(content, &source)?;
                }
            }
        }
        directory.record.manifest = self.manifest.clone();
        directory.record.changes = self
            .changes
            .iter()
            .map(|(change, _)| change.clone())
            .collect();
        directory.save()?;
        let due = self.changes.iter().filter(|(_, waits)| !waits);
        let due: Vec<_> = due
            .map(|(change, _)| (change, change.after.as_ref()))
            .collect();
        directory.apply(&due, &|path, _| self.source(path))?;
        self.is_installed = true;
        directory.forget_finished()
    }
}

/// A withheld file was not sent, and a secret belongs to the checkout that has sent it first.
fn record_verdict(manifest: &mut Manifest, case: &Case<'_>, verdict: &Verdict) {
    let Ok(position) = manifest.position(case.path) else {
        return;
    };
    let entry = &mut manifest.entries[position];
    if *verdict == Verdict::Withhold {
        manifest.entries.remove(position);
    } else if let Some(old) = case.old.filter(|old| {
        old.content.id == entry.content.id && old.sender.is_some() && entry.sender.is_some()
    }) {
        entry.sender.clone_from(&old.sender);
    }
}

/// A link to the very content of the release, as to a shared `.env`, counts as that file.
fn find(path: &Path, new: Option<&Entry>) -> Option<Content> {
    let linked = path.is_symlink().then(|| behind_links(path)).flatten();
    let linked = linked.filter(|linked| new.is_some_and(|new| new.content.id == linked.id));
    linked.or_else(|| Content::of(path).unwrap_or_else(|_| Some(Content::default())))
}

fn behind_links(path: &Path) -> Option<Content> {
    Content::of(&path.canonicalize().ok()?).ok()?
}
