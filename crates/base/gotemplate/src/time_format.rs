//! Implements Go's `Time.Format`. A layout shows how the reference time `Mon Jan 2 15:04:05 MST
//! 2006` would be printed.
//!
//! The implementation follows `nextStdChunk` and `appendFormat` in Go's `time/format.go`.

use std::fmt;

use crate::time::Time;

/// Formats as Go's `Time.String` without a monotonic clock reading: `2026-02-03 09:15:27.123456789
/// +0000 UTC`.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format(*self, "2006-01-02 15:04:05.999999999 -0700 MST"))
    }
}

/// An element of a Go time layout, such as `Jan`, and the function that formats it for a given
/// time.
type LayoutElement = (&'static str, fn(Time) -> String);

/// All elements of Go's time layouts except fractional seconds. The first match wins, so `January`
/// must come before `Jan`.
const LAYOUT_ELEMENTS: [LayoutElement; 34] = [
    ("January", |time| time.month_name().to_owned()),
    ("Jan", |time| format!("{:.3}", time.month_name())),
    ("Monday", |time| time.weekday_name().to_owned()),
    ("Mon", |time| format!("{:.3}", time.weekday_name())),
    // Only UTC has a zone name here. Any other zone is written as its offset, as Go does for
    // unnamed zones.
    ("MST", |time| format_utc_zone("UTC", time, 2, "")),
    ("002", |time| {
        format!("{:03}", time.civil_datetime().day_of_year())
    }),
    ("01", |time| format!("{:02}", time.civil_datetime().month())),
    ("02", |time| format!("{:02}", time.civil_datetime().day())),
    ("03", |time| format!("{:02}", hour12(time))),
    ("04", |time| {
        format!("{:02}", time.civil_datetime().minute())
    }),
    ("05", |time| {
        format!("{:02}", time.civil_datetime().second())
    }),
    ("06", |time| {
        format!("{:02}", time.civil_datetime().year().rem_euclid(100))
    }),
    ("15", |time| format!("{:02}", time.civil_datetime().hour())),
    ("1", |time| time.civil_datetime().month().to_string()),
    ("2006", format_year),
    ("2", |time| time.civil_datetime().day().to_string()),
    ("__2", |time| {
        format!("{:3}", time.civil_datetime().day_of_year())
    }),
    // In `_2006`, the underscore is literal text before the year, and not the start of the day
    // element `_2`.
    ("_2006", |time| format!("_{}", format_year(time))),
    ("_2", |time| format!("{:2}", time.civil_datetime().day())),
    ("3", |time| hour12(time).to_string()),
    ("4", |time| time.civil_datetime().minute().to_string()),
    ("5", |time| time.civil_datetime().second().to_string()),
    ("PM", |time| am_or_pm(time).to_owned()),
    ("pm", |time| am_or_pm(time).to_ascii_lowercase()),
    ("-070000", |time| format_utc_offset(time, 3, "")),
    ("-07:00:00", |time| format_utc_offset(time, 3, ":")),
    ("-0700", |time| format_utc_offset(time, 2, "")),
    ("-07:00", |time| format_utc_offset(time, 2, ":")),
    ("-07", |time| format_utc_offset(time, 1, "")),
    ("Z070000", |time| format_utc_zone("Z", time, 3, "")),
    ("Z07:00:00", |time| format_utc_zone("Z", time, 3, ":")),
    ("Z0700", |time| format_utc_zone("Z", time, 2, "")),
    ("Z07:00", |time| format_utc_zone("Z", time, 2, ":")),
    ("Z07", |time| format_utc_zone("Z", time, 1, "")),
];

/// Formats `time` according to `layout`.
pub(crate) fn format(time: Time, layout: &str) -> String {
    let mut text = String::with_capacity(layout.len() + 8);
    let mut rest = layout;
    while let Some(first) = rest.chars().next() {
        if let Some((formatted, after)) =
            format_layout_element(time, rest).or_else(|| format_fraction(time, rest))
        {
            text.push_str(&formatted);
            rest = after;
        } else {
            text.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    text
}

/// Returns the text for the element at the start of `layout`, and the layout after it.
fn format_layout_element(time: Time, layout: &str) -> Option<(String, &str)> {
    let (name, show) = LAYOUT_ELEMENTS
        .iter()
        .find(|(name, _)| layout.starts_with(name))?;
    let after = &layout[name.len()..];
    // Ignore a longer word that starts with the name of a month or a day, such as "Janus".
    if matches!(*name, "Jan" | "Mon") && after.starts_with(|c: char| c.is_ascii_lowercase()) {
        return None;
    }
    Some((show(time), after))
}

/// Like [`format_layout_element`], but for fractional seconds such as `.000` or `,999`. The run of
/// zeros or nines must not be followed by another digit. With nines, trailing zeros are dropped
/// from the output.
fn format_fraction(time: Time, layout: &str) -> Option<(String, &str)> {
    let digits = layout.strip_prefix(['.', ','])?;
    let digit = digits.chars().next().filter(|c| matches!(c, '0' | '9'))?;
    let after = digits.trim_start_matches(digit);
    if after.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    // As in Go, at most nine fractional digits are written, even if the layout asks for more.
    let all = format!("{:09}", time.civil_datetime().subsec_nanosecond());
    let mut decimals = &all[..(digits.len() - after.len()).min(9)];
    if digit == '9' {
        decimals = decimals.trim_end_matches('0');
    }
    let separator = if decimals.is_empty() {
        ""
    } else {
        &layout[..1]
    };
    Some((format!("{separator}{decimals}"), after))
}

fn format_year(time: Time) -> String {
    let year = time.civil_datetime().year();
    let sign = if year < 0 { "-" } else { "" };
    format!("{sign}{:04}", year.unsigned_abs())
}

fn hour12(time: Time) -> i8 {
    (time.civil_datetime().hour() + 11) % 12 + 1
}

fn am_or_pm(time: Time) -> &'static str {
    if time.civil_datetime().hour() >= 12 {
        "PM"
    } else {
        "AM"
    }
}

/// Formats the UTC offset with its sign. `count` selects how many components follow: 1 for hours, 2
/// to add minutes, and 3 to add seconds.
fn format_utc_offset(time: Time, count: usize, separator: &str) -> String {
    let sign = if time.offset_seconds() < 0 { '-' } else { '+' };
    let seconds = time.offset_seconds().unsigned_abs();
    let fields = [seconds / 3600, seconds / 60 % 60, seconds % 60];
    let fields = fields.map(|field| format!("{field:02}"));
    format!("{sign}{}", fields[..count].join(separator))
}

fn format_utc_zone(utc: &str, time: Time, count: usize, separator: &str) -> String {
    match time.offset_seconds() {
        0 => utc.to_owned(),
        _ => format_utc_offset(time, count, separator),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::Offset;

    use super::*;

    fn time(text: &str, offset_seconds: i32) -> Time {
        let offset = Offset::from_seconds(offset_seconds).unwrap();
        Time::with_offset(text.parse().unwrap(), offset)
    }

    #[test]
    fn layouts_match_go() {
        let evening = time("2026-02-03T21:05:07.0123Z", 0);
        for (layout, text) in [
            ("2006-01-02T15:04:05Z07:00", "2026-02-03T21:05:07Z"),
            ("Mon, 02 Jan 2006 MST", "Tue, 03 Feb 2026 UTC"),
            ("Monday, 02-Jan-06 -0700", "Tuesday, 03-Feb-26 +0000"),
            ("Jan _2 03:04:05.000", "Feb  3 09:05:07.012"),
            ("January 2 3:4:5 PM pm", "February 3 9:5:7 PM pm"),
            ("15:04:05.999999", "21:05:07.0123"),
            ("05,000000000", "07,012300000"),
            ("1/2/06 002 __2", "2/3/26 034  34"),
            ("_2006 x Janus Month", "_2026 x Janus Month"),
            (".01", ".02"),
            ("é", "é"),
        ] {
            assert_eq!(format(evening, layout), text, "{layout}");
        }
    }

    #[test]
    fn zones_are_written_in_every_form() {
        let time = time("2026-02-03T21:05:07Z", -(5 * 3600 + 30 * 60));
        for (layout, text) in [
            ("-0700", "-0530"),
            ("-07:00", "-05:30"),
            ("-07", "-05"),
            ("Z0700", "-0530"),
            ("Z07:00:00", "-05:30:00"),
            ("-070000", "-053000"),
            ("MST", "-0530"),
            ("15:04", "15:35"),
        ] {
            assert_eq!(format(time, layout), text, "{layout}");
        }
        let east = self::time("2026-02-03T21:05:07Z", 3600);
        assert_eq!(format(east, "MST"), "+0100");
    }
}
