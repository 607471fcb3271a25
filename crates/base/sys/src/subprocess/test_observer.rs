//! Test helper that observes when a spawned process starts and when it dies.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::{
    io::{self, BufRead as _},
    path::Path,
};

use rustix::process::{Pid, test_kill_process};

/// Test helper that observes a process spawned by the code under test.
///
/// The process holds a FIFO open and writes its PID to it. Reading the PID proves that the process
/// has started. End of file proves that all processes that held the FIFO are dead. Tests therefore
/// need no sleeps.
#[derive(Debug)]
pub struct SpawnedProcessExitProbe {
    pub directory: tempfile::TempDir,
}

impl SpawnedProcessExitProbe {
    #[expect(clippy::new_without_default, reason = "it creates files")]
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let fifo = directory.path().join("fifo");
        let made = std::process::Command::new("mkfifo")
            .arg(&fifo)
            .status()
            .unwrap();
        assert!(made.success());
        Self { directory }
    }

    /// Returns the command for the test to run. It spawns a grandchild process that holds the FIFO
    /// open and sleeps for an hour.
    pub fn sleeping_grandchild_command(&self) -> String {
        let fifo = Path::new(self.directory.path()).join("fifo");
        format!(
            "/bin/sh -c 'echo before; sh -c \"echo \\$\\$; exec sleep 3600\" > {} & wait'",
            fifo.display()
        )
    }

    /// Waits until the process spawned by [`Self::sleeping_grandchild_command`] has written its
    /// PID. Returns that PID, the open FIFO and this observer.
    pub async fn wait_for_process_start(self) -> (Pid, io::BufReader<std::fs::File>, Self) {
        tokio::task::spawn_blocking(move || {
            let fifo = std::fs::File::open(self.directory.path().join("fifo")).unwrap();
            let mut fifo = io::BufReader::new(fifo);
            let mut line = String::new();
            fifo.read_line(&mut line).unwrap();
            let pid = Pid::from_raw(line.trim().parse().unwrap()).unwrap();
            test_kill_process(pid).unwrap();
            (pid, fifo, self)
        })
        .await
        .unwrap()
    }
}

/// Waits until no process holds the FIFO any more.
pub async fn wait_for_exit(mut fifo: io::BufReader<std::fs::File>) {
    let rest = tokio::task::spawn_blocking(move || {
        let mut rest = String::new();
        io::Read::read_to_string(&mut fifo, &mut rest).map(|_| rest)
    });
    assert_eq!(rest.await.unwrap().unwrap(), "");
}
