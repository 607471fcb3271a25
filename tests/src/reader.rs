//! Runs the commands of the documentation on hosts of the lab, and checks the documented results.
//!
//! Each host has its own `/etc`, `/run` and `/var/lib`, so that the paths in the pages work. The hosts share the
//! working directory.

use std::{cell::RefCell, fs, ops::Range, os::unix::fs::symlink, path::PathBuf};

use rustix::process::Signal;

use crate::{
    DockerDaemon, Exit, Lab, Process, WAIT_TIMEOUT, binary,
    documentation::{Block, Page, project_root, words},
    tools,
    wait::eventually,
};

/// Timeout after which a command is killed. Its output is kept.
const ENDS_SECONDS: u32 = 45;
/// Stands for the join line that was printed last.
const JOIN_PLACEHOLDER: &str = "SIDECAR_JOIN=…";
/// Directories that each host has for itself.
const OWN: [&str; 3] = ["etc", "run", "var/lib"];

/// Mounts a host's own directories and runs the commands.
const TYPE: &str = r#"
own="$1"
for directory in etc run var/lib; do
    mount --bind "$own/$directory" "/$directory" || exit 125
done
cd "$HOME" || exit 125
exec $3 bash -e -o pipefail -c "$2"
"#;

/// A shell on each host of a lab.
#[derive(Debug)]
pub struct DocRunner<'lab> {
    lab: &'lab Lab,
    home: PathBuf,
    running: Vec<Running>,
    /// The join line that was printed last.
    join_line: RefCell<Option<String>>,
}

/// A program that keeps running.
#[derive(Debug)]
struct Running {
    host: usize,
    /// Commands that started it.
    script: String,
    process: Process,
}

impl<'lab> DocRunner<'lab> {
    /// Creates the working directory.
    ///
    /// # Panics
    /// When writing fails.
    pub fn new(lab: &'lab Lab) -> Self {
        let home = lab.dir().join("home");
        fs::create_dir(&home).expect("the lab's directory is writable");
        // Directories of a clone of the project.
        for name in ["docker", "docs", "examples"] {
            symlink(project_root().join(name), home.join(name))
                .expect("the lab's directory is writable");
        }
        // The tests run as root already, and the real `sudo` would not find the program under test.
        fs::create_dir(lab.dir().join("bin")).expect("the lab's directory is writable");
        lab.script("bin/sudo", "#!/bin/sh\nexec env \"$@\"\n");
        let reader = Self {
            lab,
            home,
            running: Vec::new(),
            join_line: RefCell::default(),
        };
        let hosts = lab.hosts().iter();
        let names: String = hosts
            .map(|host| format!("{} {}\n", host.address, host.name))
            .collect();
        for number in 0..lab.hosts().len() {
            let own = reader.own(number);
            for name in OWN {
                fs::create_dir_all(own.join(name)).expect("the lab's directory is writable");
            }
            let etc = own.join("etc").display().to_string();
            tools::run(&["cp", "-a", "/etc/.", &etc]);
            reader.write_file(
                number,
                "/etc/hosts",
                &format!("127.0.0.1 localhost\n{names}"),
            );
        }
        reader
    }

    /// Directory with a host's own files.
    fn own(&self, host: usize) -> PathBuf {
        self.lab.dir().join(format!("host-{}", host + 1))
    }

    /// Writes a file. An absolute path belongs to one host, a relative one to the shared working directory.
    ///
    /// # Panics
    /// When writing fails.
    pub fn write_file(&self, host: usize, path: &str, content: &str) {
        let at = match path.strip_prefix('/') {
            Some(path) => self.own(host).join(path),
            None => self.home.join(path),
        };
        // The path may be a symbolic link to a file outside the lab.
        let _ = fs::remove_file(&at);
        fs::write(&at, content).unwrap_or_else(|error| panic!("{}: {error}", at.display()));
    }

    /// Puts the daemon's socket at its usual path.
    ///
    /// # Panics
    /// When writing fails.
    pub fn link_docker_socket(&self, host: usize, daemon: &DockerDaemon) {
        let at = self.own(host).join("run/docker.sock");
        symlink(daemon.socket(), at).expect("the lab's directory is writable");
    }

    /// The command that runs a script on a host.
    fn command(&self, host: usize, script: &str, wrap: &str) -> Vec<String> {
        let program = binary::sidecar();
        let programs = program.parent().expect("a program has a directory");
        let path = format!(
            "PATH={}/bin:{}:{}",
            self.lab.dir().display(),
            programs.display(),
            tools::search_path()
        );
        let home = format!("HOME={}", self.home.display());
        let own = self.own(host).display().to_string();
        let env = ["env", "-i", &path, &home, "LC_ALL=C.UTF-8"];
        let shell = ["unshare", "--mount", "sh", "-c", TYPE, "sh"];
        let command = [&env[..], &shell, &[&own, script, wrap]].concat();
        command.into_iter().map(str::to_owned).collect()
    }

    /// Starts a program that keeps running.
    ///
    /// # Panics
    /// When it cannot be started.
    pub fn spawn(&mut self, host: usize, script: &str) {
        let title = format!("reader-{}", self.running.len() + 1);
        let process = self.launch(host, &title, script);
        self.running.push(Running {
            host,
            script: script.to_owned(),
            process,
        });
    }

    /// Puts the printed line in place of `SIDECAR_JOIN=…`.
    fn with_join_line(&self, script: &str) -> String {
        match &*self.join_line.borrow() {
            Some(line) => script.replace(JOIN_PLACEHOLDER, line),
            None => script.to_owned(),
        }
    }

    fn launch(&self, host: usize, title: &str, script: &str) -> Process {
        let command = self.command(host, &self.with_join_line(script), "");
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        self.lab.spawn(host, title, &command)
    }

    /// Sends a signal to the first program that was started on a host, waits for its end, and starts it again.
    ///
    /// # Panics
    /// When no program was started there, or its exit code is not 0.
    pub fn restart(&mut self, host: usize, signal: Signal) {
        let place = self.running.iter().position(|running| running.host == host);
        let place = place.expect("a program runs on the host");
        let running = &mut self.running[place];
        running.process.signal(signal);
        let (exit, _) = running.process.wait_for_exit(WAIT_TIMEOUT);
        assert_eq!(exit, Exit::Code(0), "{:?}", running.script);
        let script = running.script.clone();
        self.running[place].process = self.launch(host, &format!("reader-{}", place + 1), &script);
    }

    /// Ends the first program that was started on a host, by SIGTERM.
    ///
    /// # Panics
    /// When no program was started there.
    pub fn stop(&mut self, host: usize) {
        let place = self.running.iter().position(|running| running.host == host);
        let mut running = self
            .running
            .remove(place.expect("a program runs on the host"));
        running.process.signal(Signal::TERM);
        running.process.wait_for_exit(WAIT_TIMEOUT);
    }

    /// Runs a script and returns its output if it has the code `exit_code`.
    ///
    /// # Errors
    /// With its output, for any other exit code.
    pub fn try_run(&self, host: usize, script: &str, exit_code: i32) -> Result<String, String> {
        let script = self.with_join_line(script);
        let name = &self.lab.host(host).name;
        // `hostname` must return the name of the host.
        let named = format!("echo {name} > /proc/sys/kernel/hostname\n{script}");
        let limit = format!("timeout -k 1 {ENDS_SECONDS}");
        let command = self.command(host, &named, &limit);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let output = self
            .lab
            .host(host)
            .run(&[&["unshare", "--uts"], &command[..]].concat());
        let decode = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, err) = (decode(&output.stdout), decode(&output.stderr));
        if let Some(line) = out.lines().find(|line| line.starts_with("SIDECAR_JOIN=")) {
            self.join_line.replace(Some(line.to_owned()));
        }
        if output.status.code() == Some(exit_code) {
            Ok(out)
        } else {
            Err(format!("{}:\n{out}{err}", output.status))
        }
    }

    /// Runs all command blocks of a page in order, except for those with a first line in `skipped`.
    ///
    /// # Panics
    /// When a command does not give the documented result before the timeout.
    pub fn run_page(&mut self, page: &str, skipped: &[&str]) {
        let page = Page::read(page);
        self.run_blocks(&page, page.blocks(), skipped);
    }

    /// Runs the command blocks below one heading.
    ///
    /// # Panics
    /// As [`DocRunner::run_page`], and when there is no such heading.
    pub fn run_section(&mut self, page: &str, heading: &str) {
        let page = Page::read(page);
        let blocks = page.section(heading);
        self.run_blocks(&page, blocks, &[]);
    }

    fn run_blocks(&mut self, page: &Page, blocks: Vec<Block>, skipped: &[&str]) {
        for block in blocks {
            let script = block.script().unwrap_or_default();
            if !skipped.contains(&script.lines().next().unwrap_or_default()) {
                self.run_block(page, &block);
            }
        }
        for Running {
            script, process, ..
        } in &mut self.running
        {
            let exit = process.exit_status();
            assert_eq!(exit, None, "{script:?} has ended:\n{}", process.log());
        }
    }

    /// The hosts on which the commands of a block run.
    ///
    /// # Panics
    /// When the lab lacks the host that the block names.
    pub fn hosts_of(&self, page: &Page, block: &Block) -> Range<usize> {
        let hosts = self.lab.hosts();
        let named = block.note.host.as_ref().map(|name| {
            let place = hosts.iter().position(|host| host.name == *name);
            place.unwrap_or_else(|| panic!("{}:{}: no host {name}", page.name, block.line))
        });
        match named {
            _ if block.note.everywhere => 0..hosts.len(),
            Some(host) => host..host + 1,
            None => 0..1,
        }
    }

    /// Runs the commands of one block.
    ///
    /// # Panics
    /// As [`DocRunner::run_page`].
    pub fn run_block(&mut self, page: &Page, block: &Block) {
        let note = &block.note;
        for host in self.hosts_of(page, block) {
            if let Some(file) = &note.file {
                self.write_file(host, file, &block.text);
            }
            let Some(script) = block.script() else {
                continue;
            };
            if note.stays {
                self.spawn(host, &script);
                continue;
            }
            let goal = format!("{}:{} on host {}", page.name, block.line, host + 1);
            eventually(&goal, WAIT_TIMEOUT, || {
                let out = self.try_run(host, &script, note.ends)?;
                let flat = words(&out);
                let mut expected = note.says.iter().cloned().chain(block.table_headers());
                match expected.find(|part| !flat.contains(part.as_str())) {
                    Some(missing) => Err(format!("no {missing:?} in:\n{out}")),
                    None => Ok(()),
                }
            });
        }
    }
}
