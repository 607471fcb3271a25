//! Formats numbers for people: at most three significant digits, and a unit.
//!
//! Not for programs, which read the report as JSON with plain numbers. Sizes are decimal (1 kB is
//! 1,000 bytes), as is usual for network rates.

pub(super) use sys::text::units::format_bytes;
use sys::text::units::format_rounded_with_unit;

/// Formats a count: `1,234,567`.
pub(super) fn format_count(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", format_count(number / 1_000), number % 1_000),
    }
}

/// Formats a count with its noun in singular or plural: `1 host`, `2 hosts`.
pub(super) fn format_count_with_noun(number: usize, noun: &str) -> String {
    sys::text::pluralize(format_count(number as u64), noun)
}

/// Formats a duration in seconds: `0.3 ms`, `212 ms`, `1.21 s`, `10.5 min`, `2.08 h`.
pub(super) fn format_seconds(seconds: f64) -> String {
    match seconds {
        ..0.9995 => format_rounded_with_unit(seconds * 1e3, "ms"),
        0.9995..600.0 => format_rounded_with_unit(seconds, "s"),
        600.0..7_200.0 => format_rounded_with_unit(seconds / 60.0, "min"),
        _ => format_rounded_with_unit(seconds / 3_600.0, "h"),
    }
}

/// Formats a duration in milliseconds.
pub(super) fn format_millis(millis: f64) -> String {
    format_seconds(millis / 1e3)
}

/// Formats a rate: `1.23 kB/s`.
pub(super) fn format_rate(bytes_per_s: f64) -> String {
    format!("{}/s", format_bytes(bytes_per_s))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_grouped_by_thousands() {
        let counts = [0, 999, 1_000, 12_345, 1_234_567].map(format_count);
        assert_eq!(counts, ["0", "999", "1,000", "12,345", "1,234,567"]);
        assert_eq!(format_count_with_noun(1, "host"), "1 host");
        assert_eq!(format_count_with_noun(0, "host"), "0 hosts");
    }

    #[test]
    fn lengths_of_time_have_a_fitting_unit() {
        for (value, expected) in [
            (0.0, "0 ms"),
            (0.000_34, "0.34 ms"),
            (0.2123, "212 ms"),
            (0.9994, "999 ms"),
            (0.9996, "1 s"),
            (1.2149, "1.21 s"),
            (75.26, "75.3 s"),
            (200.4, "200 s"),
            (630.0, "10.5 min"),
            (7500.0, "2.08 h"),
        ] {
            assert_eq!(format_seconds(value), expected);
        }
    }

    #[test]
    fn bytes_have_a_fitting_unit() {
        for (value, expected) in [
            (0.0, "0 B"),
            (812.4, "812 B"),
            (999.6, "1 kB"),
            (1_234.0, "1.23 kB"),
            (45_600_000.0, "45.6 MB"),
            (999_600.0, "1 MB"),
            (7.0e15, "7000 TB"),
        ] {
            assert_eq!(format_bytes(value), expected);
        }
    }
}
