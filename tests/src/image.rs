//! Container images of files of this machine. Any number of daemons can import the same one.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tempfile::TempDir;

use crate::{Lab, tools};

/// The file system of an image, as an archive.
#[derive(Debug)]
pub struct Image {
    pub(crate) archive: Vec<u8>,
}

impl Image {
    /// Packs these files or directories, each with its path in the image, and the libraries to which the programs among them are
    /// linked.
    ///
    /// # Panics
    /// When a file is missing.
    pub fn from_files(lab: &Lab, files: &[(&Path, &str)]) -> Self {
        let root = directory(lab);
        let copy = |from: &Path, to: &Path| {
            fs::create_dir_all(to.parent().expect("it lies in a directory"))
                .and_then(|()| fs::copy(from, to))
                .unwrap_or_else(|error| panic!("{}: {error}", from.display()));
        };
        for (file, place) in files {
            let target = root.path().join(place);
            if file.is_dir() {
                fs::create_dir_all(&target).expect("the directory is writable");
                tools::run(&[
                    "cp",
                    "-rT",
                    &file.display().to_string(),
                    &target.display().to_string(),
                ]);
                continue;
            }
            copy(file, &target);
            // `ldd` fails for static programs and for files that are no programs.
            let needed = tools::output(&["ldd", &file.display().to_string()]).stdout;
            let needed = String::from_utf8_lossy(&needed).into_owned();
            for library in needed
                .split_whitespace()
                .filter(|word| word.starts_with('/'))
            {
                copy(Path::new(library), &root.path().join(&library[1..]));
            }
        }
        Self::of_directory(root.path())
    }

    /// This machine's PostgreSQL, with its clients and `bash`. `/start` runs the server.
    ///
    /// # Panics
    /// When it is not installed.
    pub fn postgres(lab: &Lab) -> Self {
        let programs = tools::postgres_programs();
        let start = format!(
        "#!/bin/sh
        export PGDATA=/var/lib/postgresql/data
        [ $(id -u) != 0 ] || {{ chown postgres $PGDATA; exec start-stop-daemon -S -c postgres -p /none -x /start; }}
        {0}/initdb --no-sync --no-locale
        echo host all all all trust >$PGDATA/pg_hba.conf
        exec {0}/postgres -F -h '*' -k '' -c jit=off",
        programs.display()
    );
        let mut files = vec![
            (lab.script("start-postgres", &start), "start".to_owned()),
            (
                lab.write(
                    "passwd",
                    "root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n",
                ),
                "etc/passwd".to_owned(),
            ),
            (tools::require("busybox"), "bin/sh".to_owned()),
            (tools::require("bash"), "bin/bash".to_owned()),
        ];
        files.extend(
            ["psql", "pg_isready", "pg_dump"]
                .map(|name| (programs.join(name), format!("bin/{name}"))),
        );
        let server = [
            "postgres",
            "initdb",
            "../lib/plpgsql.so",
            "../lib/dict_snowball.so",
        ]
        .map(|name| programs.join(name));
        let shared = PathBuf::from(
            programs
                .with_file_name("")
                .to_string_lossy()
                .replace("/lib/", "/share/"),
        );
        for path in server
            .into_iter()
            .chain([shared, "/usr/share/zoneinfo/Etc".into()])
        {
            let place = fs::canonicalize(&path)
                .expect("the package has it")
                .to_string_lossy()[1..]
                .to_owned();
            files.push((path, place));
        }
        Self::from_files(
            lab,
            &Vec::from_iter(files.iter().map(|(path, place)| (&**path, &**place))),
        )
    }

    /// An image with busybox, which serves `page` at `/`.
    pub(crate) fn of_page(lab: &Lab, page: &str) -> Self {
        let root = directory(lab);
        let at = |name: &str| root.path().join(name);
        for name in ["www", "bin"] {
            fs::create_dir(at(name)).expect("the directory is writable");
        }
        fs::copy(tools::require("busybox"), at("bin/busybox")).expect("busybox is readable");
        fs::write(at("www/index.html"), page).expect("the directory is writable");
        // Health check commands need a shell.
        std::os::unix::fs::symlink("busybox", at("bin/sh")).expect("the directory is writable");
        Self::of_directory(root.path())
    }

    fn of_directory(root: &Path) -> Self {
        let directory = root.display().to_string();
        let output = tools::output(&["tar", "-C", &directory, "-cf", "-", "."]);
        assert!(
            output.status.success(),
            "tar: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Self {
            archive: output.stdout,
        }
    }
}

/// Staging directory for the files of an image. It is removed on drop.
fn directory(lab: &Lab) -> TempDir {
    // Its mode becomes that of the root directory in containers, which may run as any user.
    tempfile::Builder::new()
        .prefix("image-")
        .permissions(Permissions::from_mode(0o755))
        .tempdir_in(lab.dir())
        .expect("the lab's directory is writable")
}
