//! The log format setting. The agent also passes it to its proxy process.

use serde::{Deserialize, Serialize};

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFormat {
    /// logfmt text, such as `time="…" level=info msg="…"`.
    Text,
    /// One JSON object per line.
    Json,
}
