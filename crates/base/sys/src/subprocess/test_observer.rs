//! Test helper that observes when a spawned process starts and when it dies.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::{
    io::{self, BufRead as _},
    path::Path,
};

use rustix::process::{Pid, test_kill_process};

/// Observer of a process that a check has started.
///
/// The process holds a FIFO open and writes its id to it. The id proves that the process was
/// started; end of file proves that it and all processes that share the FIFO are dead. Neither
/// needs a delay.
#[derive(Debug)]
pub struct ProcessObserver {
    pub directory: tempfile::TempDir,
}

impl ProcessObserver {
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

    /// A command line with a grandchild that holds the FIFO and runs for an hour.
    pub fn command_line(&self) -> String {
        let fifo = Path::new(self.directory.path()).join("fifo");
        format!(
            "/bin/sh -c 'echo before; sh -c \"echo \\$\\$; exec sleep 3600\" > {} & wait'",
            fifo.display()
        )
    }

    /// Waits until the grandchild runs.
    pub async fn wait_for_start(self) -> (Pid, io::BufReader<std::fs::File>, Self) {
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
