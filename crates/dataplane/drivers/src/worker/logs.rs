//! Queue of a worker's log lines for the agent that drives it. The latest lines are kept while no
//! agent is connected.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Mutex},
};

use tokio::sync::Notify;

/// Maximum number of queued lines; the oldest are dropped.
const QUEUED_LINES_MAX: usize = 256;

/// Log output of a worker. Clones share the lines.
#[derive(Debug, Clone, Default)]
pub struct LogQueue {
    lines: Arc<Mutex<VecDeque<String>>>,
    line_added: Arc<Notify>,
}

impl LogQueue {
    /// Waits for the oldest line and removes it. Cancel safe.
    pub(super) async fn next(&self) -> String {
        loop {
            let line_added = self.line_added.notified();
            if let Some(line) = sys::lock(&self.lines).pop_front() {
                return line;
            }
            line_added.await;
        }
    }
}

impl io::Write for LogQueue {
    /// Queues `bytes` as one log line. The log formatter writes each event with a single call.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut lines = sys::lock(&self.lines);
        if lines.len() == QUEUED_LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(String::from_utf8_lossy(bytes).into_owned());
        drop(lines);
        self.line_added.notify_one();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[tokio::test]
    async fn lines_keep_their_order_and_the_latest_are_kept() {
        let mut logs = LogQueue::default();
        let reader = logs.clone();
        let waiting = tokio::spawn(async move { reader.next().await });
        logs.write_all(b"first\n").unwrap();
        assert_eq!(waiting.await.unwrap(), "first\n");
        for number in 0..=QUEUED_LINES_MAX {
            logs.write_all(number.to_string().as_bytes()).unwrap();
        }
        assert_eq!(logs.next().await, "1");
    }
}
