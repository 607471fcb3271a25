//! Keeps the state of `sidecar up` outside the project directory, which a service may mount and
//! serve. A link takes its place, which leads nowhere inside a container. All versions of sidecar
//! reach the state through that link.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::symlink,
    path::Path,
    process::Command,
    time::UNIX_EPOCH,
};

use sys::subprocess::program_output::check_exit_status;

use super::{
    content::{copy_owner, create_readable_dir, make_private_directory},
    tree::{STATE_DIRECTORY, prefix_error_with_path},
};

/// Moves the state out of the project directory `root`, or creates it outside. It goes beside that
/// directory, where everyone who may deploy there can reach it, or else into `home`.
pub fn keep_state_outside(root: &Path, home: &Path) -> io::Result<()> {
    let link = root.join(STATE_DIRECTORY);
    if link.is_symlink() {
        return Ok(());
    }
    create_readable_dir(root)?;
    let real = root.canonicalize().map_err(prefix_error_with_path(root))?;
    // The time keeps it apart from the state of a deleted or renamed directory with the same name.
    let name = format!(
        "{STATE_DIRECTORY}.{}.{:x}",
        real.file_name().unwrap_or_default().display(),
        UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()
    );
    let create_in = |parent: &Path| {
        let state = parent.join(&name);
        make_private_directory(&state).map(|()| state)
    };
    let state = create_in(real.parent().unwrap_or(home)).or_else(|_| create_in(home))?;
    copy_owner(root, &state);
    if link.exists() {
        fs::remove_dir(&state).map_err(prefix_error_with_path(&state))?;
        // Unlike `rename`, this also crosses file systems.
        let mut mv = Command::new("mv");
        let outcome = mv.arg(&link).arg(&state).output();
        check_exit_status(&mv, outcome).map_err(io::Error::other)?;
    }
    symlink(&state, &link).map_err(prefix_error_with_path(&link))?;
    copy_owner(root, &link);
    hide_from_git(&real);
    Ok(())
}

/// Fails if the link leads nowhere. A deploy would otherwise go on without the stored variables.
pub(super) fn require_target(link: &Path) -> io::Result<()> {
    match fs::read_link(link) {
        Ok(target) if matches!(link.try_exists(), Ok(false)) => Err(io::Error::other(format!(
            "{} leads to {}, which is missing; put that directory back, or remove the link to \
             deploy without the stored variables",
            link.display(),
            target.display()
        ))),
        _ => Ok(()),
    }
}

/// In a clone, `git clean` and `git stash -u` would otherwise remove the link.
fn hide_from_git(root: &Path) {
    let mut directories = root.ancestors().map(|above| above.join(".git/info"));
    if let Some(directory) = directories.find(|directory| directory.is_dir()) {
        let mut options = fs::File::options();
        let file = options
            .create(true)
            .append(true)
            .open(directory.join("exclude"));
        // The clone may be another user's.
        let _ = file.and_then(|mut file| write!(file, "\n{STATE_DIRECTORY}\n"));
    }
}

#[cfg(test)]
mod tests {
    use super::{super::ProjectDirectory, *};

    #[test]
    fn state_moves_out_once_and_stays_readable() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("shop");
        let mut directory = ProjectDirectory::open(&root).unwrap();
        directory.record.manifest.project = "shop".to_owned();
        directory.save().unwrap();
        fs::create_dir_all(root.join(".git/info")).unwrap();

        for _ in 0..2 {
            keep_state_outside(&root, Path::new("/nonexistent")).unwrap();
        }
        let state = fs::read_link(root.join(STATE_DIRECTORY)).unwrap();
        assert!(!state.starts_with(&root), "{state:?}");
        assert_eq!(parent.path().read_dir().unwrap().count(), 2);
        let found = ProjectDirectory::find_enclosing(&root, None).unwrap();
        assert_eq!(found.unwrap().record, directory.record);
        let excluded = fs::read_to_string(root.join(".git/info/exclude")).unwrap();
        assert_eq!(excluded.trim(), STATE_DIRECTORY);

        fs::remove_dir_all(&state).unwrap();
        let error = ProjectDirectory::find_enclosing(&root, None).unwrap_err();
        assert!(error.to_string().contains("which is missing"), "{error}");
    }
}
