//! A machine with a project, `ssh` and the program, but without Docker or an agent. It logs in to real OpenSSH servers.

use std::{fmt::Write as _, fs, os::unix::fs::symlink, path::PathBuf};

use crate::{Lab, Process, ProjectDirectory, WAIT_TIMEOUT, eventually, sidecar, tools};

/// Gives a server its own `/run` and `/etc/opt`, and a root that is not locked and has no profile.
const SERVE: &str = r#"
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/sshd
printf 'root:*:0:0::/:/bin/sh\nsshd:*:99:99::/:/bin/false\n' >/run/passwd
mount --bind /run/passwd /etc/passwd
echo 'root:*:1::::::' >/run/shadow
mount --bind /run/shadow /etc/shadow
mount --bind "$1" /etc/opt
shift
exec "$@"
"#;

/// A laptop, and the servers that it has started.
#[derive(Debug)]
pub struct Laptop<'lab> {
    lab: &'lab Lab,
    /// Its project.
    pub project: ProjectDirectory<'lab>,
    /// The settings for a server that admits it.
    pub server_settings: PathBuf,
    servers: Vec<Process>,
}

impl<'lab> Laptop<'lab> {
    /// Creates an empty project on the last host of the lab. Its `ssh` knows all hosts by their names.
    ///
    /// # Panics
    /// When a program is missing.
    pub fn new(lab: &'lab Lab, name: &str) -> Self {
        let key = lab.dir().join("ssh-key").display().to_string();
        let ssh = tools::require("ssh");
        tools::run(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &key]);
        let public = fs::read_to_string(format!("{key}.pub")).expect("ssh-keygen has written it");
        let known = lab.write("known-hosts", &format!("* {public}"));
        // The default exchange of keys takes a fifth of a second of the processors that all hosts share.
        let mut settings = format!(
            "IdentityFile {key}\nUserKnownHostsFile {}\nKexAlgorithms curve25519-sha256\n",
            known.display()
        );
        for host in lab.hosts() {
            let _ = writeln!(settings, "Host {}\nHostName {}", host.name, host.ip);
        }
        let (settings, home) = (
            lab.write("ssh-settings", &settings),
            lab.dir().join("laptop"),
        );
        fs::create_dir_all(home.join(name))
            .and_then(|()| symlink(sidecar(), home.join("sidecar")))
            .expect("the lab's directory is writable");
        lab.script(
            "laptop/ssh",
            &format!(
                "#!/bin/sh\nexec {} -F {} \"$@\"\n",
                ssh.display(),
                settings.display()
            ),
        );
        lab.script(
            "laptop/docker",
            "#!/bin/sh\necho the laptop has no Docker >&2; exit 127\n",
        );
        Self {
            lab,
            project: ProjectDirectory {
                host: lab.hosts().last().expect("a lab has hosts"),
                path: home.join(name),
                variables: vec![format!("PATH={}:{}", home.display(), tools::search_path())],
            },
            server_settings: lab.write("sshd-settings", &format!("HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPasswordAuthentication no\nPidFile none\n")),
            servers: Vec::new(),
        }
    }

    /// Starts a server on the host of a directory. Root logs in with the variables of that, and has its home above it.
    pub fn start_ssh_server(&mut self, directory: &ProjectDirectory<'_>) {
        let (host, variables) = (directory.host, directory.variables.join(" "));
        let home = directory.path.with_file_name("");
        let login = format!(
            "-oForceCommand=exec env HOME={} {variables} sh -c \"$SSH_ORIGINAL_COMMAND\"",
            home.display()
        );
        let paths = [
            &self.lab.own_etc(host),
            &tools::require("sshd"),
            &self.server_settings,
        ];
        let [etc, sshd, settings] = paths.map(|path| path.display().to_string());
        let command = [
            "sh", "-ec", SERVE, "sh", &etc, &sshd, "-De", "-f", &settings, &login,
        ];
        self.servers.push(Process::start(
            host,
            self.lab.dir(),
            &format!("sshd-{}", host.name),
            &["--mount"],
            &command,
            &[],
        ));
        eventually("the login works", WAIT_TIMEOUT, || {
            self.project.try_run(&format!("ssh {} true", host.name))
        });
    }
}
