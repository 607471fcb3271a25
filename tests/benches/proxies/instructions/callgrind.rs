//! A process under callgrind, whose counter can be read while it runs.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use blackbox::{Lab, require};

/// The process is killed on drop.
#[derive(Debug)]
pub(super) struct Callgrind {
    child: Child,
    host_name: String,
    /// Holds nothing but the profiles.
    directory: PathBuf,
}

impl Callgrind {
    pub(super) fn start(
        lab: &Lab,
        host: usize,
        program: &Path,
        args: &[&str],
        stdin: Stdio,
    ) -> Self {
        let host = lab.host(host);
        let directory = lab.dir().join(format!("callgrind-{}", host.name));
        fs::create_dir(&directory).unwrap();
        let mut command = Command::new(require("valgrind"));
        command
            .arg("--tool=callgrind")
            .arg(format!("--callgrind-out-file={}/out", directory.display()))
            .arg(format!("--log-file={}.log", directory.display()))
            .arg(vgdb_prefix(&directory))
            .arg(program)
            .args(args)
            .env_clear()
            .current_dir(lab.dir())
            .stdin(stdin);
        Self {
            child: host.within(|| command.spawn()).unwrap(),
            host_name: host.name.clone(),
            directory,
        }
    }

    pub(super) fn reset(&self) {
        self.control("zero");
    }

    /// Returns the instructions since the last reset. Saves the profile under this title if `PROXIES_PROFILES` is set.
    pub(super) fn count(&self, title: &str) -> u64 {
        self.control("dump");
        // Dumps are numbered: `out.1`, `out.2`. The file `out` is written at the exit.
        let dump = fs::read_dir(&self.directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .find(|path| path.extension().is_some())
            .expect("callgrind has written a profile");
        let profile = fs::read_to_string(&dump).unwrap();
        fs::remove_file(dump).unwrap();
        if let Some(saved) = std::env::var_os("PROXIES_PROFILES").map(PathBuf::from) {
            let name = format!("{title} {}", self.host_name)
                .replace(',', "")
                .replace(' ', "-");
            fs::create_dir_all(&saved).unwrap();
            fs::write(saved.join(name), &profile).unwrap();
        }
        let total = profile
            .lines()
            .find_map(|line| line.strip_prefix("totals: "));
        total.expect("a profile has a total").parse().unwrap()
    }

    fn control(&self, request: &str) {
        let output = Command::new(require("vgdb"))
            .arg(vgdb_prefix(&self.directory))
            .arg(format!("--pid={}", self.child.id()))
            .args(["--max-invoke-ms=10", "--cmd-time-out=60", request])
            .env_clear()
            .output()
            .unwrap();
        assert!(output.status.success(), "vgdb {request}: {output:?}");
    }
}

/// Puts the control pipes into the lab's directory, since a killed process leaves them behind.
fn vgdb_prefix(directory: &Path) -> String {
    format!("--vgdb-prefix={}-pipe", directory.display())
}

impl Drop for Callgrind {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
