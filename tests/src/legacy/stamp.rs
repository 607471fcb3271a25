//! Go's JSON encoding of times: RFC 3339, up to nine fractional digits, upper-case letters.

use jiff::Timestamp;

/// Parses a time as Go's decoder does. Returns nanoseconds since 1970.
pub(super) fn parse(text: &str) -> Result<i128, String> {
    // The library accepts more notations than Go.
    let shape = text.replace(|char: char| char.is_ascii_digit(), "0");
    let zone = shape.strip_prefix("0000-00-00T00:00:00").map(|rest| {
        let fraction = rest.strip_prefix(".0");
        fraction.map_or(rest, |digits| digits.trim_start_matches('0'))
    });
    match (zone, text.parse::<Timestamp>()) {
        (Some("Z" | "+00:00" | "-00:00"), Ok(time)) => Ok(time.as_nanosecond()),
        _ => Err(format!("Go cannot parse the time {text:?}")),
    }
}

/// Formats a time in UTC, without trailing zeros in the fraction.
pub(super) fn format(nanos: i128) -> String {
    let time = Timestamp::from_nanosecond(nanos);
    time.expect("the year has four digits").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_go_times() {
        for (text, nanos) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2026-11-22T07:26:02.975847584Z", 1_795_332_362_975_847_584),
            ("2024-02-29T23:59:59.5Z", 1_709_251_199_500_000_000),
            ("1969-12-31T23:59:59Z", -1_000_000_000),
        ] {
            assert_eq!(parse(text), Ok(nanos), "{text}");
            assert_eq!(format(nanos), text);
        }
        assert_eq!(parse("1970-01-01T01:00:00+01:00"), Ok(0));
        for text in [
            "",
            "2026-11-22 07:26:02Z",
            "2026-11-22T07:26:02",
            "2026-11-22t07:26:02z",
            "2026-13-22T07:26:02Z",
            "2026-11-22T07:26:02.0123456789Z",
            "2026-11-22T07:26:02.Z",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
