//! Go's `time.Time` and `time.Duration` as types. Their methods are in `time_methods`.
//!
//! There is no clock and no time zone database here: a time keeps the UTC offset it was created
//! with, and `.Local` is `.UTC`, as in a container without a configured zone. Methods with more
//! than one result cannot be called from a template.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

pub(crate) const NANOS_PER_SECOND: i64 = 1_000_000_000;
const MONTH_NAMES: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAY_NAMES: [&str; 7] = [
    "Sunday",
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
];

/// A point in time and the UTC offset for its display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time {
    pub(crate) timestamp: Timestamp,
    pub(crate) offset: Offset,
}

impl Time {
    /// Creates the time of `timestamp` in UTC.
    pub fn utc(timestamp: Timestamp) -> Self {
        Self::with_offset(timestamp, Offset::UTC)
    }

    /// Creates the time of `timestamp` with the given `offset`.
    pub fn with_offset(timestamp: Timestamp, offset: Offset) -> Self {
        Self { timestamp, offset }
    }

    pub(crate) fn offset_seconds(self) -> i32 {
        self.offset.seconds()
    }

    pub(crate) fn civil_datetime(self) -> DateTime {
        self.offset.to_datetime(self.timestamp)
    }

    pub(crate) fn month_name(self) -> &'static str {
        MONTH_NAMES[self.civil_datetime().month() as usize - 1]
    }

    pub(crate) fn weekday_from_sunday(self) -> i64 {
        i64::from(self.civil_datetime().weekday().to_sunday_zero_offset())
    }

    pub(crate) fn weekday_name(self) -> &'static str {
        WEEKDAY_NAMES[self.weekday_from_sunday() as usize]
    }
}

/// A duration of up to about 292 years, positive or negative.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Duration(pub(crate) i64);

impl Duration {
    /// Returns the duration in nanoseconds.
    pub fn nanoseconds(self) -> i64 {
        self.0
    }

    /// Creates a duration from nanoseconds, clamped to the range of Go's `time.Duration`.
    pub fn from_nanos_saturating(nanoseconds: i128) -> Self {
        Self(nanoseconds.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
    }

    /// Returns the duration as a fractional number of units, where `unit` is in nanoseconds. As in
    /// Go, whole units and the remainder are converted separately, so that long durations lose no
    /// precision.
    pub(crate) fn as_fractional_units(self, unit: i64) -> f64 {
        (self.0 / unit) as f64 + (self.0 % unit) as f64 / unit as f64
    }

    /// Rounds to the nearest multiple of `to`. A value exactly halfway between two multiples is
    /// rounded away from zero.
    pub(crate) fn round(self, to: Self) -> Self {
        if to.0 <= 0 {
            return self;
        }
        let (value, to) = (i128::from(self.0), i128::from(to.0));
        let rest = value % to;
        let down = value - rest;
        Self::from_nanos_saturating(if rest.abs() * 2 < to {
            down
        } else {
            down + to * rest.signum()
        })
    }
}

/// Formats as Go's `Duration.String`: `1h2m3.5s`, `1.5ms`, `0s`.
impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        let nanoseconds = self.0.unsigned_abs();
        let second = NANOS_PER_SECOND.unsigned_abs();
        if nanoseconds < second {
            return match nanoseconds {
                0 => f.write_str("0s"),
                1..1_000 => write!(f, "{sign}{nanoseconds}ns"),
                1_000..1_000_000 => write!(f, "{sign}{}µs", format_scaled_decimal(nanoseconds, 3)),
                _ => write!(f, "{sign}{}ms", format_scaled_decimal(nanoseconds, 6)),
            };
        }
        let seconds = format_scaled_decimal(nanoseconds % (60 * second), 9);
        let minutes = nanoseconds / (60 * second);
        match (minutes / 60, minutes % 60) {
            (0, 0) => write!(f, "{sign}{seconds}s"),
            (0, minutes) => write!(f, "{sign}{minutes}m{seconds}s"),
            (hours, minutes) => write!(f, "{sign}{hours}h{minutes}m{seconds}s"),
        }
    }
}

/// Returns `number` divided by ten to the power of `digits`, without trailing zeros.
fn format_scaled_decimal(number: u64, digits: usize) -> String {
    let scale = 10_u64.pow(digits as u32);
    let text = format!("{}.{:0digits$}", number / scale, number % scale);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
