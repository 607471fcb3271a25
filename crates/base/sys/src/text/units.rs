//! Formats sizes and durations for people. Sizes are decimal, as in Docker.

use std::time::Duration;

/// Formats a duration as a whole number, rounded down: `90 s`, `2 min`, `47 h`. It uses the largest
/// unit in which that number is at least 2.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a size: `812 B`, `1.23 kB`, `45.6 MB`.
pub fn format_bytes(mut size: f64) -> String {
    for unit in ["B", "kB", "MB", "GB"] {
        if size < 999.5 {
            return format_rounded_with_unit(size, unit);
        }
        size /= 1e3;
    }
    format_rounded_with_unit(size, "TB")
}

/// Formats a number with at most three significant digits, and its unit.
pub fn format_rounded_with_unit(value: f64, unit: &str) -> String {
    let scale = match value {
        ..10.0 => 100.0,
        10.0..100.0 => 10.0,
        _ => 1.0,
    };
    format!("{} {unit}", (value * scale).round() / scale)
}
