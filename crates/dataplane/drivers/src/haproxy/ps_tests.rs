//! Tests of the control of HAProxy as on macOS, where `ps` identifies the processes.

use std::{
    fs,
    time::{Duration, Instant},
};

use rustix::process::Pid;

use super::{
    HaproxyConfig, HaproxyMode,
    process::{HaproxyProcess, path_after_option},
    process_table::ProcessTable,
    signals, test_script,
};

/// Generous timeout that only a failing test reaches.
const AMPLE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A real HAProxy with a Unix socket, in a directory with a blank in its name. Drop stops it.
pub(crate) struct RealHaproxy {
    pub(crate) process: HaproxyProcess,
    _dir: tempfile::TempDir,
}

impl RealHaproxy {
    pub(crate) fn new(mode: HaproxyMode) -> Self {
        let dir = tempfile::Builder::new().prefix("a b").tempdir().unwrap();
        let mut process = HaproxyProcess::new(HaproxyConfig {
            mode,
            reload_command: None,
            ..test_script::classic_mode_test_config(dir.path())
        });
        process.table = ProcessTable::Ps;
        let text = format!(
            "global\n maxconn 10\nfrontend f\n timeout client 1s\n bind 'unix@{}/f'\n",
            dir.path().display()
        );
        fs::create_dir(dir.path().join("current")).unwrap();
        fs::write(dir.path().join(&process.config.config_file), text).unwrap();
        Self { process, _dir: dir }
    }

    /// Starts or replaces the daemon, and returns its PID.
    pub(crate) async fn start(&self) -> Pid {
        let old = self.process.pids();
        let options: &[&str] = match self.process.config.mode {
            HaproxyMode::Classic => &[],
            HaproxyMode::Runtime => &["-W"],
        };
        self.process.start_daemon(options).await.unwrap();
        eventually(|| self.process.pids().pop().filter(|pid| !old.contains(pid))).await
    }

    async fn wait_for_exit(&self, pid: Pid) {
        let has_exited = || {
            let listed = ProcessTable::Ps.read(pid, &[]).unwrap();
            path_after_option(&listed.arguments, "-f").is_none()
        };
        eventually(|| has_exited().then_some(())).await;
    }
}

impl Drop for RealHaproxy {
    fn drop(&mut self) {
        self.process.pids().into_iter().for_each(signals::soft_stop);
    }
}

async fn eventually<T>(poll: impl Fn() -> Option<T>) -> T {
    let deadline = Instant::now() + AMPLE;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test]
#[ignore = "needs HAProxy and ps; tests/run and .ci/macos run it"]
async fn reload_ends_the_old_process() {
    let haproxy = RealHaproxy::new(HaproxyMode::Classic);
    assert_eq!(haproxy.process.is_running(), Some(false));
    let old = haproxy.start().await;
    let new = haproxy.start().await;
    haproxy.wait_for_exit(old).await;
    assert_eq!(haproxy.process.pids(), [new]);
}

#[tokio::test]
#[ignore = "needs HAProxy and ps; tests/run and .ci/macos run it"]
async fn master_is_found_and_its_exit_is_noticed() {
    let haproxy = RealHaproxy::new(HaproxyMode::Runtime);
    let master = haproxy.start().await;
    assert_eq!(haproxy.process.is_running(), Some(true));
    // A master ignores the signal until it has finished its start.
    eventually(|| {
        let running = haproxy.process.pids();
        running.iter().copied().for_each(signals::soft_stop);
        running.is_empty().then_some(())
    })
    .await;
    haproxy.wait_for_exit(master).await;
    assert_eq!(haproxy.process.is_running(), Some(false));
}

#[tokio::test]
#[ignore = "needs HAProxy and ps; tests/run and .ci/macos run it"]
async fn reused_pid_is_not_taken_for_haproxy() {
    let [own, other] = [HaproxyMode::Classic; 2].map(RealHaproxy::new);
    let config = &own.process.config;
    let mut reader = tokio::process::Command::new("tail");
    let reader = reader.arg("-f").arg(&config.config_file);
    let reader = reader.stdout(std::process::Stdio::null());
    let reader = reader.kill_on_drop(true).spawn().unwrap();
    let pids = format!("{} {} 99999999", other.start().await, reader.id().unwrap());
    fs::write(&config.pid_file, pids).unwrap();
    assert_eq!(own.process.is_running(), Some(false));
}
