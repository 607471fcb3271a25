//! A real systemd on one host of the lab, with only the project's unit, or in a new Debian system.

use std::{fmt::Write as _, fs};

use crate::{
    AgentBuilder, Lab, Process, WAIT_TIMEOUT, binary, project_root, tools, wait::eventually,
};

/// Prepares the files of this machine for systemd: state and runtime files are its own, and `$2` has its units.
const THIS_MACHINE: &str = r#"
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib
mkdir -p /run/systemd
cp -r "$2" /run/systemd/system
export SYSTEMD_LOG_TARGET=console
"#;

/// Changes the root to the Debian system in `$2`, with the lab's directory at `/mnt`. All changes of it are in memory and
/// end with the namespace. It has no devices of this machine but the harmless ones, and starts only its journal.
const DEBIAN: &str = r#"
mkdir -p changes root
mount -t tmpfs tmpfs changes
mkdir -m 755 changes/upper changes/work
mount -t overlay overlay -o "lowerdir=$2,upperdir=$PWD/changes/upper,workdir=$PWD/changes/work" root
mount --bind . root/mnt
[ "$2" != / ] || { mkdir -p "root$PWD" && mount --bind . "root$PWD"; }
cd root
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
cat /proc/sys/kernel/hostname > etc/hostname
printf '[Unit]\nDefaultDependencies=no\nWants=systemd-journald.service\n' > etc/systemd/system/lab.target
# The units of a real boot would change the kernel of this machine.
printf '[Unit]\nDefaultDependencies=no\n' > etc/systemd/system/sysinit.target
rm -rf etc/systemd/system/sysinit.target.wants
for unit in usr/lib/systemd/system/sysinit.target.wants/*; do
    case "$unit" in *journald*) ;; *) rm -f "$unit" ;; esac
done
ln -s /dev/null etc/systemd/system/systemd-journald-audit.socket
ln -s /dev/null etc/systemd/system/timers.target
tr -d - < /proc/sys/kernel/random/uuid > etc/machine-id
pivot_root . media
cd /
umount --lazy /media
export SYSTEMD_LOG_TARGET=journal
"#;

/// Executes systemd as PID 1 of a new namespace. Its control groups are below `$1`, which is in that of the lab.
const BOOT: &str = r#"
mount -t cgroup2 none /sys/fs/cgroup
mkdir -p "/sys/fs/cgroup/$1"
echo 0 > "/sys/fs/cgroup/$1/cgroup.procs"
exec unshare --cgroup sh -e -c '
    umount /sys/fs/cgroup
    mount -t cgroup2 none /sys/fs/cgroup
    exec /lib/systemd/systemd --system --unit=lab.target --show-status=no
'"#;

/// A running systemd. Its processes end on drop.
#[derive(Debug)]
pub struct ServiceManager {
    process: Process,
}

impl ServiceManager {
    /// Starts systemd on a host, with the project's unit, not started yet, for an agent with the environment of `agent`.
    /// `settings` are additional lines for the section `[Service]` of the unit.
    ///
    /// # Panics
    /// When it does not start, or is not installed.
    pub fn start(lab: &Lab, host: usize, agent: AgentBuilder<'_>, settings: &str) -> Self {
        tools::require("systemctl");
        let units = lab.dir().join("units");
        let write = |name: &str, text: &str| {
            let path = units.join(name);
            fs::create_dir_all(path.parent().expect("it lies in a directory"))
                .and_then(|()| fs::write(&path, text))
                .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        };
        let unit = project_root().join("packaging/sidecar.service");
        let unit =
            fs::read_to_string(&unit).unwrap_or_else(|error| panic!("{}: {error}", unit.display()));
        write("sidecar.service", &unit);
        write("lab.target", "[Unit]\nDefaultDependencies=no\n");
        let program = binary::sidecar();
        let log = lab.dir().join("sidecar-managed.log");
        let mut changed = format!(
            "[Unit]\nDefaultDependencies=no\n[Service]\nExecStart=\nExecStart={}\nStandardError=append:{}\n{settings}\n",
            program.display(),
            log.display(),
        );
        for (name, value) in agent.environment() {
            let _ = writeln!(changed, "Environment=\"{name}={value}\"");
        }
        write("sidecar.service.d/lab.conf", &changed);

        Self::boot(lab, host, THIS_MACHINE, &units.display().to_string())
    }

    /// Starts the systemd of a new Debian system on a host. The lab's directory is its `/mnt`.
    ///
    /// # Panics
    /// When it does not start, or the system cannot be installed.
    pub fn debian(lab: &Lab, host: usize) -> Self {
        tools::require("mmdebstrap");
        // `tests/run` has installed it there; otherwise the first test does.
        let root = std::env::temp_dir().join("sidecar-tests/debian");
        let root = root.display().to_string();
        let installer = project_root().join("tests/scripts/debian-root");
        tools::run(&[&installer.display().to_string(), &root]);
        Self::boot(lab, host, DEBIAN, &root)
    }

    /// The same with the programs of this machine, in a system that has the lab's directory at its own path too.
    pub fn copy_of_this_machine(lab: &Lab, host: usize) -> Self {
        tools::require("systemctl");
        Self::boot(lab, host, DEBIAN, "/")
    }

    /// Runs a script that prepares the files, with its argument, and then systemd.
    fn boot(lab: &Lab, host: usize, prepare: &str, argument: &str) -> Self {
        let script = format!("{prepare}{BOOT}");
        let name = &lab.host(host).name;
        let group = format!("{}/{name}", lab.tag());
        let process = Process::start(
            lab.host(host),
            lab.dir(),
            &format!("systemd-{name}"),
            &[
                "--mount",
                "--pid",
                "--fork",
                "--kill-child=KILL",
                "--mount-proc",
            ],
            &["sh", "-e", "-c", &script, "sh", &group, argument],
            &[("container".to_owned(), "lab".to_owned())],
        );
        let manager = Self { process };
        eventually("systemd responds", WAIT_TIMEOUT, || {
            manager.systemctl(&["is-active", "lab.target"])
        });
        manager
    }

    /// Output of `systemctl`.
    ///
    /// # Errors
    /// With its error output, when it fails.
    pub fn systemctl(&self, arguments: &[&str]) -> Result<String, String> {
        self.run(&[&["systemctl"], arguments].concat())
    }

    /// Output of a command in the namespaces of systemd, without the environment of the test.
    ///
    /// # Errors
    /// With its error output, when it fails.
    pub fn run(&self, command: &[&str]) -> Result<String, String> {
        let first = self.first_process()?;
        let entrance = [
            "nsenter", "--target", &first, "--mount", "--pid", "--net", "--uts",
        ];
        let environment = ["/usr/bin/env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"];
        let output = tools::output(&[&entrance[..], &environment, command].concat());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(format!(
                "{}{}\n{}",
                text(&output.stdout),
                text(&output.stderr),
                self.process.log()
            ))
        }
    }

    /// PID 1 of the namespace: the only child of the started process.
    fn first_process(&self) -> Result<String, String> {
        let pid = self.process.pid();
        let path = format!("/proc/{pid}/task/{pid}/children");
        let children = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        let first = children.split_whitespace().next();
        first.map(str::to_owned).ok_or_else(|| self.process.log())
    }
}
