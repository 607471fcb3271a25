//! Log output on standard error, in the two formats of Go Sidecar: logfmt text, or JSON objects
//! with `level`, `msg` and `time`.

mod panics;
mod queue;

use std::{
    fmt::{self, Write as _},
    time::SystemTime,
};

use catalog::Timestamp;
use sys::{log::log_format::LogFormat, text::format_timestamp_millis};
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    filter::FilterFn,
    fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter, format::Writer},
    layer::SubscriberExt,
    registry::LookupSpan,
    util::SubscriberInitExt,
};

pub use self::queue::{QueuedStderr, flush};

/// Installs standard error as the log output of the process. Only the first call has an effect.
pub fn start(level: Level, format: LogFormat) {
    start_with_output(level, format, || QueuedStderr);
}

/// Like [`start`], but logs to `output`, which receives one line per write. Panics are logged there
/// too. Only the first call has an effect.
pub fn start_with_output(
    level: Level,
    format: LogFormat,
    output: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) {
    let lines = tracing_subscriber::fmt::layer()
        .event_format(LineFormatter {
            json: format == LogFormat::Json,
        })
        .with_writer(output);
    let started = tracing_subscriber::registry()
        .with(level_filter(level))
        .with(lines)
        .try_init();
    match started {
        Ok(()) => panics::install_hook(),
        Err(_) => tracing::debug!("log output was already set up"),
    }
}

/// Writes an already formatted line from another process to the log.
pub fn write_preformatted_line(line: &str) {
    // A failure to write the log cannot itself be logged.
    let _ = std::io::Write::write_all(&mut QueuedStderr, line.as_bytes());
}

/// Returns a filter that passes this workspace's events up to `level`. For libraries it passes only
/// warnings and errors, since their debug output is of no use to operators.
fn level_filter(level: Level) -> FilterFn<impl Fn(&Metadata<'_>) -> bool> {
    let is_logged = move |event: &Metadata<'_>| {
        *event.level() <= level
            && (*event.level() <= Level::WARN || event.file().is_some_and(is_workspace_source_file))
    };
    FilterFn::new(is_logged).with_max_level_hint(level)
}

/// Whether a source file belongs to a crate of this workspace: it is below the same directory as
/// this crate.
fn is_workspace_source_file(file: &str) -> bool {
    let crates = file!().strip_suffix("base/logging/src/lib.rs");
    crates.is_some_and(|crates| file.starts_with(crates))
}

struct LineFormatter {
    json: bool,
}

/// The fields of one log event. The message is stored apart from the other fields.
#[derive(Default)]
struct EventFields {
    message: String,
    rest: Vec<(&'static str, String)>,
}

impl Visit for EventFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            name => self.rest.push((name, value.to_owned())),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl<S, N> FormatEvent<S, N> for LineFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let level = match *event.metadata().level() {
            Level::ERROR => "error",
            Level::WARN => "warning",
            Level::INFO => "info",
            Level::DEBUG => "debug",
            Level::TRACE => "trace",
        };
        let time = Timestamp::from(SystemTime::now());
        let line = if self.json {
            format_json_line(&time.to_string(), level, &fields)
        } else {
            format_logfmt_line(&time.to_string(), level, &fields)
        };
        writer.write_str(&line)
    }
}

/// Formats a logfmt line, whose timestamp has millisecond precision. Code that puts another
/// timestamp into the log should use [`format_timestamp_millis`], so that both look the same.
fn format_logfmt_line(time: &str, level: &str, fields: &EventFields) -> String {
    let time = format_timestamp_millis(time);
    let mut line = format!("time=\"{time}\" level={level} msg={:?}", fields.message);
    for (name, value) in &fields.rest {
        let plain = |c: char| c.is_ascii_alphanumeric() || "-._/:@,+[]".contains(c);
        let written = if !value.is_empty() && value.chars().all(plain) {
            write!(line, " {name}={value}")
        } else {
            write!(line, " {name}={value:?}")
        };
        written.expect("invariant: writing to a String cannot fail");
    }
    line.push('\n');
    line
}

fn format_json_line(time: &str, level: &str, fields: &EventFields) -> String {
    let rest = fields.rest.iter();
    let rest = rest.map(|(name, value)| (*name, value.as_str()));
    let mut line = String::new();
    for (name, value) in [("level", level), ("msg", &fields.message), ("time", time)]
        .into_iter()
        .chain(rest)
    {
        line.push(if line.is_empty() { '{' } else { ',' });
        catalog::json::write_json_string(&mut line, name);
        line.push(':');
        catalog::json::write_json_string(&mut line, value);
    }
    line + "}\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields() -> EventFields {
        EventFields {
            message: "joined \"x\"".to_owned(),
            rest: vec![
                ("peer", "10.0.0.1:7946".to_owned()),
                ("why", "no answer".to_owned()),
            ],
        }
    }

    #[test]
    fn distinguishes_workspace_crates_from_libraries() {
        assert!(is_workspace_source_file(file!()));
        assert!(is_workspace_source_file("crates/future/src/lib.rs"));
        assert!(!is_workspace_source_file(
            "cargo/registry/src/index/h2-0.4.20/src/lib.rs"
        ));
        assert!(!is_workspace_source_file(
            "/home/a/.cargo/registry/src/index/h2/src/lib.rs"
        ));
    }

    #[test]
    fn text_is_logfmt() {
        assert_eq!(
            format_logfmt_line("2026-01-01T00:00:00.123456789Z", "info", &fields()),
            "time=\"2026-01-01T00:00:00.123Z\" level=info msg=\"joined \\\"x\\\"\" \
             peer=10.0.0.1:7946 why=\"no answer\"\n"
        );
    }

    #[test]
    fn json_has_one_object_per_line() {
        let line = format_json_line("2026-01-01T00:00:00Z", "warning", &fields());
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["level"], "warning");
        assert_eq!(value["msg"], "joined \"x\"");
        assert_eq!(value["why"], "no answer");
        assert_eq!(line.lines().count(), 1);
        assert!(line.ends_with('\n'), "{line}");
    }
}
