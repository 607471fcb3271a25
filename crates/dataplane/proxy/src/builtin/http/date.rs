//! Formats the current time for the HTTP Date header (RFC 9110, 6.6.1). Each thread formats it once
//! a second.

use std::{
    cell::Cell,
    time::{SystemTime, UNIX_EPOCH},
};

/// Length of a date such as `Sun, 06 Nov 1994 08:49:37 GMT`.
const DATE_BYTES: usize = 29;

/// Returns the current time as a Date header value.
pub(super) fn current_http_date() -> [u8; DATE_BYTES] {
    thread_local! {
        static CACHED_DATE: Cell<(i64, [u8; DATE_BYTES])> = const { Cell::new((i64::MIN, [0; DATE_BYTES])) };
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let second = since.map_or(0, |since| since.as_secs().cast_signed());
    let (last, cached) = CACHED_DATE.get();
    if last == second {
        return cached;
    }
    let date = format_http_date(second);
    CACHED_DATE.set((second, date));
    date
}

fn format_http_date(second: i64) -> [u8; DATE_BYTES] {
    let time = jiff::Timestamp::from_second(second).unwrap_or_default();
    let date = time.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
    // The formatted date has exactly `DATE_BYTES` bytes until the year 9999.
    date.as_bytes().try_into().unwrap_or([b' '; DATE_BYTES])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_has_the_fixed_length_format() {
        for (second, date) in [
            (784_111_777, "Sun, 06 Nov 1994 08:49:37 GMT"),
            (0, "Thu, 01 Jan 1970 00:00:00 GMT"),
        ] {
            assert_eq!(format_http_date(second), date.as_bytes());
        }
        assert!(current_http_date().ends_with(b" GMT"));
    }
}
