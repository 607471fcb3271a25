//! HAProxy's master process in runtime mode: its start, and reloads over its socket.

use std::time::Duration;

use rustix::process::{Pid, test_kill_process};
use tokio::time::{Instant, sleep};

use super::{layout::StartupLayout, state};
use crate::haproxy::{
    error::HaproxyError,
    process::HaproxyProcess,
    signals::UnsignallableWorkers,
    socket::{AdminSession, send_to_master},
};

/// How long to wait for a new HAProxy worker to respond. Even with thousands of ports, it normally
/// starts in a fraction of a second.
const WORKER_READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between connection attempts to a HAProxy that is starting.
pub(super) const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Grace period before a start or reload is checked for failure. HAProxy writes its pid file only
/// at the end of its startup.
const FAILURE_CHECK_DELAY: Duration = Duration::from_millis(500);
/// Oldest version that can add servers over its socket.
const HAPROXY_VERSION_MIN: (u32, u32) = (2, 6);
const MASTER_SOCKET: &str = "master.sock";

impl HaproxyProcess {
    pub(super) fn master_pid(&self) -> Option<Pid> {
        self.pids().first().copied()
    }

    /// Starts HAProxy's master process from the current startup files. Waits until its worker
    /// reports that it runs with the ports and backends in `layout`.
    pub(super) async fn start_master(&self, layout: &StartupLayout) -> Result<(), HaproxyError> {
        self.check_minimum_version().await?;
        let socket = format!("unix@{MASTER_SOCKET},mode,600");
        self.start_daemon(&["-W", "-S", &socket]).await?;
        self.wait_for_worker(layout, None, None).await
    }

    /// Reloads HAProxy from the current startup files, and waits until a new worker reports that it
    /// runs with the ports and backends in `layout`. The ports stay open. The `old` worker finishes
    /// its connections, or keeps serving if the new one fails.
    pub(super) async fn reload_and_wait(
        &self,
        old: u32,
        layout: &StartupLayout,
    ) -> Result<(), HaproxyError> {
        // Look up the master's PID before the reload. During the reload the master re-executes
        // itself, and briefly has neither a pid file nor a command line.
        let master = self.master_pid();
        let replaced = UnsignallableWorkers::find(master.as_slice());
        self.reload().await?;
        self.wait_for_worker(layout, master, Some(old)).await?;
        replaced.soft_stop();
        Ok(())
    }

    /// Checks that the installed HAProxy is new enough to add servers at run time.
    pub(super) async fn check_minimum_version(&self) -> Result<(), HaproxyError> {
        match self.version().await {
            Some((number, version)) if number < HAPROXY_VERSION_MIN => Err(
                HaproxyError::UnsupportedVersion(self.config.binary.clone(), version),
            ),
            _ => Ok(()),
        }
    }

    /// Asks the master process to reload. Since HAProxy 2.7, the master responds once the new
    /// worker runs or has failed. Older versions close the connection at once.
    async fn reload(&self) -> Result<(), HaproxyError> {
        self.verify_config(&self.config.config_file).await?;
        let socket = self.config.dir.join(MASTER_SOCKET);
        let deadline = Instant::now() + WORKER_READY_TIMEOUT;
        let response = loop {
            match send_to_master(&socket, "reload", WORKER_READY_TIMEOUT).await {
                // The master re-executes itself after a start or reload, and does not listen until
                // then.
                Err(error) if error.is_not_listening() && Instant::now() < deadline => {
                    sleep(READY_POLL_INTERVAL).await;
                }
                response => break response.map_err(HaproxyError::Master)?,
            }
        };
        match response.strip_prefix("Success=0") {
            Some(log) => Err(HaproxyError::Reload(
                self.extract_failure_reason(log.trim_start_matches(['\n', '-'])),
            )),
            None => Ok(()),
        }
    }

    async fn last_reload_failed(&self) -> bool {
        let socket = self.config.dir.join(MASTER_SOCKET);
        let processes = send_to_master(&socket, "show proc", WORKER_READY_TIMEOUT).await;
        processes.is_ok_and(|list| list.contains("[failed: ") && !list.contains("[failed: 0]"))
    }

    /// Waits until a HAProxy worker with this layout answers, or until HAProxy has failed. For a
    /// reload, `master` is the master's PID and `old` is the previous worker's PID. For a first
    /// start, both are `None`.
    async fn wait_for_worker(
        &self,
        layout: &StartupLayout,
        master: Option<Pid>,
        old: Option<u32>,
    ) -> Result<(), HaproxyError> {
        let (description, socket) = (layout.description(), self.config.admin_socket());
        let begun = Instant::now();
        loop {
            let worker = async {
                state::read_worker_identity(&mut AdminSession::open(&socket).await?).await
            };
            let last_error = match worker.await {
                Ok(worker) if worker.description == description && Some(worker.pid) != old => {
                    return Ok(());
                }
                Ok(_) => "another HAProxy answers".to_owned(),
                Err(error) => error.to_string(),
            };
            match master {
                _ if begun.elapsed() <= FAILURE_CHECK_DELAY => {
                    sleep(READY_POLL_INTERVAL).await;
                }
                _ if begun.elapsed() > WORKER_READY_TIMEOUT => {
                    return Err(HaproxyError::NotResponding(last_error));
                }
                None if self.is_running() == Some(false) => {
                    return Err(HaproxyError::RestartBackoff);
                }
                Some(pid) if test_kill_process(pid).is_err() => {
                    return Err(HaproxyError::RestartBackoff);
                }
                // Versions before 2.7 give the reason only in the log.
                Some(_) if self.last_reload_failed().await => {
                    return Err(HaproxyError::Reload(self.failure_reason_from_log()));
                }
                _ => sleep(READY_POLL_INTERVAL * 10).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::haproxy::test_script;
    use proxy::test_data::assert_contains;

    /// A process with a script in place of HAProxy, and its directory.
    fn process(script: &str) -> (HaproxyProcess, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let binary = test_script::write_fake_haproxy(dir.path(), &format!("#!/bin/sh\n{script}\n"));
        let config = test_script::runtime_mode_test_config(dir.path(), binary.to_str().unwrap());
        (HaproxyProcess::new(config), dir)
    }

    #[tokio::test]
    async fn missing_program_is_named_with_its_setting() {
        let dir = tempfile::tempdir().unwrap();
        let config = test_script::runtime_mode_test_config(dir.path(), "no-such-haproxy");
        let error = HaproxyProcess::new(config).reload().await.unwrap_err();
        assert_contains(&error.to_string(), "no-such-haproxy cannot be started: ");
        assert_eq!(error.problem().command, "SIDECAR_HAPROXY_BINARY=haproxy");
    }

    #[tokio::test]
    async fn alerts_of_haproxy_are_in_the_error() {
        let script = "echo \"[NOTICE]   (1) : haproxy version is 3.0.11\" >&2\n\
                      echo \"[ALERT]    (1) : config : unknown keyword 'nonsense'\" >&2\n\
                      exit 1";
        let (process, _dir) = process(script);
        let error = process.reload().await.unwrap_err().to_string();
        assert!(
            error.ends_with("1: config : unknown keyword 'nonsense'"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn version_without_dynamic_servers_is_refused() {
        for (text, is_refused) in [
            (
                "HA-Proxy version 2.2.9-2+deb11u6 2023/12/23 - https://haproxy.org/",
                true,
            ),
            ("HAProxy version 2.4.22-0ubuntu0.22.04.3 2023/12/04", true),
            ("HAProxy version 2.6.12-1+deb12u4 2026/10/17", false),
            ("HAProxy version 3.10-dev1 2027/01/01", false),
            ("starting", false),
        ] {
            let (process, _dir) = process(&format!("echo '{text}'"));
            let checked = process.check_minimum_version().await;
            assert_eq!(checked.is_err(), is_refused, "{text}");
            if let Err(error) = checked {
                let error = error.to_string();
                assert_contains(&error, "runtime mode needs HAProxy 2.6 or later, and ");
                assert!(error.contains(" is version 2."), "{error}");
            }
        }
    }

    #[tokio::test]
    async fn refused_reload_is_an_error_with_reason_and_remedy() {
        let (process, dir) = process("");
        let responses = [
            "Success=0\n--\n[NOTICE]   (1) : haproxy version is 3.0.11\n[ALERT]    (1) : \
             [haproxy.main()] Cannot raise FD limit to 19797, limit is 4096.\n\n",
            "Success=0\n--\nAnother reload is still in progress.\n\n",
            "Success=1\n--\n[NOTICE]   (1) : Loading success.\n\n",
            "",
        ];
        let master = tokio::net::UnixListener::bind(dir.path().join(MASTER_SOCKET)).unwrap();
        let serving = async {
            for response in responses {
                let (mut stream, _) = master.accept().await.unwrap();
                let mut request = [0; 64];
                let _ = stream.read(&mut request).await.unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let reloading = async {
            let reload = async || process.reload().await.map_err(|error| error.to_string());
            let limit = reload().await.unwrap_err();
            assert_contains(
                &limit,
                "keeps its previous configuration: [haproxy.main()] Cannot raise FD",
            );
            assert_contains(&limit, "LimitNOFILE");
            let busy = reload().await.unwrap_err();
            assert_contains(
                &busy,
                "previous configuration: Another reload is still in progress.",
            );
            assert_eq!([reload().await, reload().await], [Ok(()), Ok(())]);
        };
        tokio::join!(reloading, serving);
    }

    #[test]
    fn pid_of_another_program_is_not_the_master() {
        let (process, _dir) = process("");
        assert_eq!(process.master_pid(), None);
        let own = std::process::id().to_string();
        for text in ["", "0", "-1", "x", "99999999", own.as_str()] {
            std::fs::write(&process.config.pid_file, text).unwrap();
            assert_eq!(process.master_pid(), None, "{text}");
        }
    }
}
