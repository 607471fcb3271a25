//! Human-readable formatting of ages and durations. No I/O.

use std::time::Duration;

use jiff::Timestamp;
pub use sys::text::units::format_duration;

/// Formats the time from `then` to `now`: `3 s`, `5 min`, `2 h`, `8 d`; `-` if either is not a
/// valid timestamp. If `then` is in the future because of clock skew, the age is zero.
pub fn format_age(then: &str, now: &str) -> String {
    let (Ok(then), Ok(now)) = (then.parse::<Timestamp>(), now.parse::<Timestamp>()) else {
        return "-".to_owned();
    };
    // A Go Sidecar agent sends the zero time to mean "unset".
    if then.as_second() <= 0 {
        return "-".to_owned();
    }
    let seconds = now.duration_since(then).as_secs().max(0);
    format_duration(Duration::from_secs(seconds.unsigned_abs()))
}

/// Formats a time given in milliseconds: as `123 ms` below 10 s, and like `format_duration` above.
pub fn format_millis(millis: f64) -> String {
    if millis < 10_000.0 {
        format!("{millis:.0} ms")
    } else {
        format_duration(Duration::from_secs_f64((millis / 1000.0).min(1e15)))
    }
}
