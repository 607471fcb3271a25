//! Counts the connections that are refused at a stand-in (a container that represents a project's
//! service on this host).
//!
//! These connections reach no socket, so only the kernel counts them: in a network namespace
//! without an open port, every TCP reset sent is a refused connection. Reading that counter needs
//! no privilege, and works with stand-ins of all versions.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf};

use crate::calls::CallCountsFromClient;

/// Counts the refused connections of one stand-in.
#[derive(Debug)]
pub(in crate::builtin) struct StandInRefusalCounter {
    service: String,
    /// Path of the file with the SNMP counters of the stand-in's network namespace. The file is not
    /// kept open, since that would keep the namespace alive.
    path: PathBuf,
    /// The kernel's count of sent TCP resets at the last reading. It is tracked only while the
    /// stand-in refuses all clients, because only then is every reset a refused connection.
    /// Otherwise it is `None`.
    resets: Option<u64>,
    /// Refused connections since the last reading.
    count: u64,
}

impl StandInRefusalCounter {
    /// Creates the counter for a stand-in's process. Returns `None` unless the process is visible
    /// and has its own network namespace.
    pub(in crate::builtin) fn for_stand_in_process(process: i32, service: &str) -> Option<Self> {
        let path = PathBuf::from(format!("/proc/{process}/net/snmp"));
        let own = fs::metadata("/proc/self/net/snmp").ok()?;
        (fs::metadata(&path).ok()?.ino() != own.ino()).then(|| Self::new(path, service))
    }

    fn new(path: PathBuf, service: &str) -> Self {
        Self {
            service: service.to_owned(),
            path,
            resets: None,
            count: 0,
        }
    }

    /// Starts or ends a period in which the stand-in refuses all clients.
    pub(in crate::builtin) fn set_refusing_all_clients(&mut self, is_refusing: bool) {
        if !is_refusing {
            self.count_new_tcp_resets();
            self.resets = None;
        } else if self.resets.is_none() {
            self.resets = self.read_tcp_reset_count();
        }
    }

    /// Returns the refusals since the last reading as failed calls, if there are any.
    pub(in crate::builtin) fn take_failed_calls(&mut self) -> Option<CallCountsFromClient> {
        self.count_new_tcp_resets();
        let count = std::mem::take(&mut self.count);
        (count > 0).then(|| CallCountsFromClient {
            service: self.service.clone(),
            total: count,
            errors: count,
            ..CallCountsFromClient::default()
        })
    }

    fn count_new_tcp_resets(&mut self) {
        if let Some(before) = self.resets
            && let Some(resets) = self.read_tcp_reset_count()
        {
            self.count += resets.saturating_sub(before);
            self.resets = Some(resets);
        }
    }

    /// Reads `OutRsts`. The TCP counters are a line of names followed by a line of values, and
    /// include IPv6.
    fn read_tcp_reset_count(&self) -> Option<u64> {
        let text = fs::read_to_string(&self.path).ok()?;
        let mut lines = text.lines().filter(|line| line.starts_with("Tcp:"));
        let column = lines
            .next()?
            .split(' ')
            .position(|name| name == "OutRsts")?;
        lines.next()?.split(' ').nth(column)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resets_count_once_and_only_while_all_clients_are_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut refusals = StandInRefusalCounter::new(file.path().to_owned(), "shop/db");
        for (resets, is_refusing, errors) in [
            (5, false, None),
            (7, true, None),
            (10, true, Some(3)),
            (11, false, Some(1)),
            (20, false, None),
        ] {
            fs::write(
                &file,
                format!("Ip: A\nIp: 1\nTcp: InErrs OutRsts\nTcp: 0 {resets}\n"),
            )
            .unwrap();
            refusals.set_refusing_all_clients(is_refusing);
            assert_eq!(
                refusals.take_failed_calls().map(|calls| calls.errors),
                errors
            );
        }
    }

    #[test]
    fn network_of_the_host_is_not_counted() {
        assert!(
            StandInRefusalCounter::for_stand_in_process(
                std::process::id().cast_signed(),
                "shop/db"
            )
            .is_none()
        );
    }
}
