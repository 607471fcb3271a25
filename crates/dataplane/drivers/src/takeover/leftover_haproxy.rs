//! Stops a HAProxy left behind by an earlier agent with another data plane or mode. Otherwise it
//! would keep all ports, with old routes.
//!
//! The settings that named its files may be gone, and earlier releases leave no record of them. So
//! the process is found by its command line. It is stopped only if it runs in this network
//! namespace, with a sidecar configuration that listens at the bind address, and if no other agent
//! and no `haproxy-api` controls it.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use rustix::process::Pid;
use sys::files::user_file;

use crate::haproxy::{
    HaproxyConfig,
    process::{self, HaproxyProcess, RUNTIME_CONFIG_FILE, path_after_option},
    process_table::ListedProcess,
    runtime::{LOCK_FILE, check_can_bind},
    signals,
};

/// Timeout for HAProxy to close its ports, and the interval at which that is polled.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum size of a leftover HAProxy's configuration file, in bytes. A HAProxy with a larger file
/// is not recognised as a leftover.
const HAPROXY_CONFIG_BYTES_MAX: u64 = 64 << 20;

/// Soft-stops leftover HAProxy processes, and blocks until their ports are free. Their open
/// connections continue. If `uses_haproxy` is set, this agent uses HAProxy itself, and the process
/// that belongs to `config` keeps running.
pub(super) fn stop_leftover_processes(config: &HaproxyConfig, uses_haproxy: bool, bind: IpAddr) {
    let used = HaproxyProcess::new(config.clone());
    #[cfg(target_os = "linux")]
    let related = related_processes_in_procfs(&config.binary);
    #[cfg(not(target_os = "linux"))]
    let related = related_processes_in_ps(&used);
    for (pid, port) in find_leftovers(related, config, uses_haproxy.then_some(&used), bind) {
        tracing::info!(%pid, "ending the HAProxy of an earlier agent with other settings");
        signals::soft_stop(pid);
        let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
        while check_can_bind(SocketAddr::new(bind, port)).is_err() && Instant::now() < deadline {
            std::thread::sleep(PORT_POLL_INTERVAL);
        }
    }
}

/// Whether a process of this name may be a HAProxy or `haproxy-api`.
fn is_related_name(name: &str, binary: &str) -> bool {
    name.contains("haproxy") || name.contains("sidecar") || binary.ends_with(name)
}

#[cfg(target_os = "linux")]
fn related_processes_in_procfs(binary: &str) -> impl Iterator<Item = ListedProcess> {
    use std::os::unix::fs::MetadataExt as _;

    use net::port_owner;

    use crate::haproxy::process_table::ProcessTable;

    // Identify a process's network namespace by the inode of its `net/dev` file, which differs for
    // each namespace. Unlike `ns/net`, that file is also visible for other users' processes.
    let namespace = |pid: Pid| Some(fs::metadata(format!("/proc/{pid}/net/dev")).ok()?.ino());
    let own_namespace = namespace(rustix::process::getpid());
    // Filter by process name first, because reading the command line of a hung process can block.
    port_owner::process_ids()
        .filter(move |number| is_related_name(&port_owner::process_name(*number), binary))
        .filter_map(|number| Pid::from_raw(number.cast_signed()))
        .filter(move |pid| namespace(*pid) == own_namespace)
        .filter_map(|pid| ProcessTable::Procfs.read(pid, &[]).ok())
}

#[cfg(any(test, not(target_os = "linux")))]
fn related_processes_in_ps(used: &HaproxyProcess) -> impl Iterator<Item = ListedProcess> {
    let all = crate::haproxy::process_table::run_ps(&["-A"], &used.command_line_paths());
    let all = all.inspect_err(|error| tracing::warn!(%error, "cannot search for an old HAProxy"));
    let all = all.unwrap_or_default().into_iter();
    all.filter(|process| is_related_name(process.program_name(), &used.config.binary))
}

/// Returns the leftover HAProxy processes among `related`, each with one of its ports. `used` is
/// the HAProxy of this agent, if it has one.
fn find_leftovers(
    related: impl Iterator<Item = ListedProcess>,
    config: &HaproxyConfig,
    used: Option<&HaproxyProcess>,
    bind: IpAddr,
) -> Vec<(Pid, u16)> {
    let mut leftovers = Vec::new();
    for ListedProcess { pid, arguments } in related {
        let mut command = arguments.iter().take(2);
        if command.any(|name| name.ends_with("haproxy-api")) {
            return Vec::new();
        }
        let is_used = used.is_some_and(|used| {
            // With a custom reload command, the agent cannot tell which HAProxy the command
            // controls. Assume that it may be any HAProxy that was not started in runtime mode.
            let is_reloaded = used.config.reload_command.is_some()
                && path_after_option(&arguments, "-f") != Some(Path::new(RUNTIME_CONFIG_FILE));
            is_reloaded || used.pids().contains(&pid)
        });
        if !is_used {
            let port = last_port_if_leftover(pid, &arguments, config, bind);
            leftovers.extend(port.map(|port| (pid, port)));
        }
    }
    leftovers
}

/// If the process is a HAProxy that an agent left behind, returns the last port that its
/// configuration binds at the bind address.
fn last_port_if_leftover(
    pid: Pid,
    arguments: &[String],
    config: &HaproxyConfig,
    bind: IpAddr,
) -> Option<u16> {
    let dir = path_after_option(arguments, "-C");
    let path = |name| {
        Some(
            dir.unwrap_or_else(|| Path::new(""))
                .join(path_after_option(arguments, name)?),
        )
    };
    let (file, pid_file) = (path("-f")?, path("-p")?);
    if !file.is_file() || !pid_file.is_file() || !process::read_pids(&pid_file).contains(&pid) {
        return None;
    }
    let content = user_file::read(&file, HAPROXY_CONFIG_BYTES_MAX).ok()?;
    // Files that sidecar generates begin with a marker comment, but a file rendered from an
    // operator's template lacks it. So also recognise a HAProxy by the command line with which an
    // agent starts it.
    let has_own_command = file == config.config_file && arguments[1..3] == ["-D", "-f"];
    let is_ours = content.starts_with("# Made by sidecar") || has_own_command;
    if !is_ours || dir.is_some_and(is_locked_by_an_agent) {
        return None;
    }
    content.lines().rev().find_map(|line| {
        let address = line
            .trim()
            .strip_prefix("bind")?
            .split_whitespace()
            .next()?;
        let (ip, ports) = address.rsplit_once(':')?;
        let port = ports.rsplit('-').next()?.parse().ok()?;
        (ip.trim_matches(['[', ']']).parse() == Ok(bind)).then_some(port)
    })
}

/// Whether an agent holds the lock of the runtime-mode directory `dir`, and so controls the HAProxy
/// that runs there.
fn is_locked_by_an_agent(dir: &Path) -> bool {
    let lock = dir.join(LOCK_FILE);
    lock.is_file() && fs::File::open(lock).is_ok_and(|file| file.try_lock().is_err())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::haproxy::{HaproxyMode, ps_tests::RealHaproxy};

    #[tokio::test]
    #[ignore = "needs HAProxy and ps; tests/run and .ci/macos run it"]
    async fn unused_haproxy_is_found_with_ps() {
        let haproxy = RealHaproxy::new(HaproxyMode::Classic);
        let (pid, process) = (haproxy.start().await, &haproxy.process);
        fs::write(&process.config.config_file, "bind 192.168.168.168:10100\n").unwrap();
        let find = |used| {
            // Other tests run HAProxy and `haproxy-api` too.
            let related = related_processes_in_ps(process).filter(|listed| listed.pid == pid);
            find_leftovers(related, &process.config, used, [192, 168, 168, 168].into())
        };
        assert_eq!(find(None), [(pid, 10100)]);
        assert_eq!(find(Some(process)), []);
    }
}
