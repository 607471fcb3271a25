//! Parsers for environment variables with the syntax of Go Sidecar: Go's durations, booleans and
//! integers; lists separated by commas and white space.

use std::time::Duration;

use gotemplate::split_radix;

/// Parses Go's duration syntax: `20s`, `1m30s`, `1.5h`, `200ms`, or a bare `0`. Negative durations
/// are rejected.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    if rest.is_empty() {
        return None;
    }
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let (number, tail) = rest.split_at(digits);
        let unit_end = tail
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let unit_nanos: u64 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        total = total.checked_add(decimal_to_duration(number, unit_nanos)?)?;
        rest = tail;
    }
    Some(total)
}

/// Returns `number`, with an optional fraction, times `unit_nanos` nanoseconds.
fn decimal_to_duration(number: &str, unit_nanos: u64) -> Option<Duration> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let whole: u64 = if whole.is_empty() {
        0
    } else {
        whole.parse().ok()?
    };
    let mut nanos = whole.checked_mul(unit_nanos)?;
    let mut scale = unit_nanos;
    for digit in fraction.chars() {
        scale /= 10;
        nanos = nanos.checked_add(scale * u64::from(digit.to_digit(10)?))?;
    }
    Some(Duration::from_nanos(nanos))
}

/// Parses Go's boolean literals.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// Parses Go's integer syntax: `0x`, `0o` and `0b` prefixes, and octal after a leading zero.
pub fn parse_int(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let (digits, radix) = split_radix(&lower);
    u64::from_str_radix(digits, radix).ok()
}

/// Parses items separated by commas or white space; empty items are ignored.
pub fn parse_list(text: &str) -> Vec<String> {
    text.split(|c: char| c == ',' || c.is_whitespace())
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Formats a duration as Go does: `20s`, `1m30s`, `200ms`.
pub fn format_duration(duration: Duration) -> String {
    gotemplate::Duration::from_nanos_saturating(duration.as_nanos().cast_signed()).to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, expected) in [
            ("20s", Some(20_000)),
            ("1m30s", Some(90_000)),
            ("1.5s", Some(1_500)),
            ("200ms", Some(200)),
            ("1h", Some(3_600_000)),
            (".5s", Some(500)),
            ("0", Some(0)),
            ("5", None),
            ("", None),
            ("-1s", None),
            ("1d", None),
            ("s", None),
            ("1.s", Some(1_000)),
            (".s", None),
            ("999999999999h", None),
        ] {
            let expected = expected.map(Duration::from_millis);
            assert_eq!(parse_duration(text), expected, "{text}");
        }
        assert_eq!(format_duration(Duration::from_millis(90_500)), "1m30.5s");
        assert_eq!(format_duration(Duration::from_millis(200)), "200ms");
        assert_eq!(format_duration(Duration::from_secs(20)), "20s");
    }

    #[test]
    fn parses_integers_booleans_and_lists() {
        let integers = ["7946", "0x1f0a", "0o17", "017", "0"].map(parse_int);
        assert_eq!(integers, [7946, 7946, 15, 15, 0].map(Some));
        assert_eq!(["08", "", "x"].map(parse_int), [None; 3]);
        assert_eq!((parse_bool("T"), parse_bool("yes")), (Some(true), None));
        assert_eq!(parse_list("static, docker  x,,"), ["static", "docker", "x"]);
        assert!(parse_list(" ,").is_empty());
    }

    proptest! {
        #[test]
        fn printed_durations_round_trip(millis in 0..10_000_000_u64) {
            let duration = Duration::from_millis(millis);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Some(duration));
        }

        #[test]
        fn parsers_never_panic(text in ".{0,40}") {
            let _ = (parse_duration(&text), parse_int(&text), parse_list(&text));
        }
    }
}
