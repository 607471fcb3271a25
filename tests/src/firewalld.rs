//! A real firewalld on one host of the lab, with its own D-Bus and settings.
//!
//! Its packages are unpacked and not installed: an installation would start a firewall on this machine, and at each boot.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{Lab, WAIT_TIMEOUT, host::Host, process::Process, tools, wait::eventually};

/// Unpacks firewalld, and the dependencies that this machine lacks, into `$1/root`.
const UNPACK: &str = r#"
cd "$1"
rm -rf packages next
mkdir -p packages/partial
download() {
    apt-get install -qq --download-only --reinstall --no-install-recommends -o Debug::NoLocking=1 \
        -o "Dir::Cache::archives=$PWD/packages" firewalld dbus-daemon
}
download || { apt-get update -qq && download; }
for package in packages/*.deb; do dpkg-deb -x "$package" next; done
[ ! -d next/lib ] || cp -a next/lib next/usr/
rm -r packages
mv next root
"#;

/// Starts the daemon with a `/run` of its own, and with the settings in the directory `$2`.
const START: &str = r#"
mount -t tmpfs none /run
exec "$1/usr/sbin/firewalld" --nofork --nopid --log-target console --default-config "$1/usr/lib/firewalld" --system-config "$2"
"#;

/// A running firewalld, with the default rules of its package.
#[derive(Debug)]
pub struct Firewalld {
    host: Arc<Host>,
    bus: PathBuf,
    client: PathBuf,
    _processes: [Process; 2],
}

impl Firewalld {
    /// Starts firewalld on `host`, and writes its `firewall-cmd` into the lab's directory. A lab can have one.
    ///
    /// # Panics
    /// When the packages cannot be fetched, or the daemon does not start.
    pub fn start(lab: &Lab, host: &Arc<Host>) -> Self {
        let root = unpacked().display().to_string();
        let bus = lab.dir().join("system_bus_socket");
        let address = format!("unix:path={}", bus.display());
        let libraries = format!("{root}/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let env = [
            ("DBUS_SYSTEM_BUS_ADDRESS", address.clone()),
            (
                "PYTHONPATH",
                format!("{root}/usr/lib/python3/dist-packages"),
            ),
            ("GI_TYPELIB_PATH", format!("{libraries}/girepository-1.0")),
            ("LD_LIBRARY_PATH", libraries),
        ];
        let env = env.map(|(name, value)| (name.to_owned(), value));
        let words = Vec::from_iter(env.iter().map(|(name, value)| format!("{name}='{value}'")));
        let client = format!(
            "#!/bin/sh\n{} exec '{root}/usr/bin/firewall-cmd' \"$@\"\n",
            words.join(" ")
        );
        let client = lab.script("firewall-cmd", &client);

        // This bus starts no services, and allows everything.
        let rules = format!(
            "<busconfig><listen>{address}</listen><policy context='default'><allow own='*'/>\
             <allow send_destination='*'/><allow receive_sender='*'/></policy></busconfig>"
        );
        let rules = format!("--config-file={}", lab.write("bus.conf", &rules).display());
        let command = [&*format!("{root}/usr/bin/dbus-daemon"), "--nofork", &rules];
        let bus_process = Process::start(host, lab.dir(), "dbus", &[], &command, &env);
        eventually("D-Bus listens", WAIT_TIMEOUT, || {
            std::os::unix::net::UnixStream::connect(&bus).map_err(|error| error.to_string())
        });

        let settings = lab.dir().join("firewalld").display().to_string();
        tools::run(&["cp", "-r", &format!("{root}/etc/firewalld"), &settings]);
        let command = ["sh", "-ec", START, "sh", &root, &settings];
        let daemon = Process::start(host, lab.dir(), "firewalld", &["--mount"], &command, &env);
        let firewalld = Self {
            host: host.clone(),
            bus,
            client,
            _processes: [daemon, bus_process],
        };
        eventually("firewalld runs", WAIT_TIMEOUT, || {
            firewalld.try_run(&["--state"])
        });
        firewalld
    }

    /// Path of the socket of its D-Bus.
    pub fn bus(&self) -> &Path {
        &self.bus
    }

    /// Runs `firewall-cmd` with these options, and returns its output.
    ///
    /// # Panics
    /// When it fails.
    pub fn run(&self, options: &[&str]) -> String {
        self.try_run(options)
            .unwrap_or_else(|error| panic!("firewall-cmd {options:?}: {error}"))
    }

    fn try_run(&self, options: &[&str]) -> Result<String, String> {
        let client = self.client.display().to_string();
        self.host.try_output(&[&["env", &client], options].concat())
    }
}

/// Returns the directory with the files of the packages, which the first test fetches.
fn unpacked() -> PathBuf {
    let dir = std::env::temp_dir().join("sidecar-tests/firewalld");
    let _lock = fs::create_dir_all(&dir)
        .and_then(|()| File::create(dir.join("lock")))
        .and_then(|lock| lock.lock().map(|()| lock))
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    if !dir.join("root").exists() {
        tools::run(&["sh", "-ec", UNPACK, "sh", &dir.display().to_string()]);
    }
    dir.join("root")
}
