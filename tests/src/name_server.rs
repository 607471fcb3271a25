//! A name server for the name `db.lab`.

use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};

use crate::{Lab, Process};

/// A running dnsmasq; killed when dropped.
#[derive(Debug)]
pub struct NameServer<'lab> {
    lab: &'lab Lab,
    process: Process,
}

impl<'lab> NameServer<'lab> {
    /// Starts it on the host `on`, with `db.lab` at these hosts.
    ///
    /// # Panics
    /// When dnsmasq is not installed.
    pub fn start(lab: &'lab Lab, on: usize, hosts: &[usize]) -> Self {
        let command = format!(
            "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --addn-hosts={}",
            write_zone(lab, hosts).display()
        );
        let title = format!("dnsmasq-{}", hosts[0]);
        let process = lab.spawn(on, &title, &Vec::from_iter(command.split(' ')));
        Self { lab, process }
    }

    /// Changes the hosts of `db.lab`.
    ///
    /// # Panics
    /// When it has exited.
    pub fn point_to(&self, hosts: &[usize]) {
        write_zone(self.lab, hosts);
        let pid = Pid::from_raw(self.process.pid().cast_signed()).expect("no PID is 0");
        kill_process(pid, Signal::HUP).expect("dnsmasq runs");
    }

    /// Returns a script, named `title`, that runs `program` with only the name server on the host `on`, and with `own.lab` as Debian has
    /// a hostname.
    pub fn client_script(lab: &Lab, on: usize, title: &str, program: &Path) -> PathBuf {
        let settings = format!("nameserver {}\noptions timeout:2\n", lab.host(on).ip);
        let script = format!(
            "#!/bin/sh\nexec unshare --mount sh -c \
             'mount --bind {} /etc/resolv.conf && mount --bind {} /etc/hosts && exec {} \"$@\"' sh \"$@\"\n",
            lab.write(&format!("{title}-resolv.conf"), &settings)
                .display(),
            lab.write(&format!("{title}-hosts"), "127.0.1.1 own.lab\n")
                .display(),
            program.display()
        );
        lab.script(title, &script)
    }
}

fn write_zone(lab: &Lab, hosts: &[usize]) -> PathBuf {
    let lines = hosts
        .iter()
        .map(|host| format!("{} db.lab\n", lab.host(*host).ip));
    lab.write("zone", &String::from_iter(lines))
}
