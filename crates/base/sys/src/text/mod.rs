//! Formatting of counts, lists and times for people, and parsing of user input. Pure.

pub mod invisible;
pub mod suggest;
pub mod units;
pub mod values;

use std::{fmt::Display, time::Duration};

use jiff::Timestamp;

/// Formats a count with its noun, whose plural ends in `s`: `1 host`, `2 hosts`.
pub fn pluralize(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Lists the first eight items and the number of the others: `a, b, … and 3 more`.
pub fn format_list(items: impl IntoIterator<Item: Display>) -> String {
    format_list_up_to(items, 8)
}

/// Like [`format_list`], but lists up to `listed_max` items.
pub fn format_list_up_to(items: impl IntoIterator<Item: Display>, listed_max: usize) -> String {
    let (named, others) = truncate_with_overflow_note(items, listed_max);
    let parts = [named.join(", ")].into_iter().chain(others);
    Vec::from_iter(parts).join(" ")
}

/// Returns the first `listed_max` items, followed by an item "and N more" if there are others.
/// Unlike [`format_list_up_to`], this function does not join the items, so it suits items that are
/// whole sentences.
pub fn truncate_list(items: impl IntoIterator<Item: Display>, listed_max: usize) -> Vec<String> {
    let (mut named, others) = truncate_with_overflow_note(items, listed_max);
    named.extend(others);
    named
}

fn truncate_with_overflow_note(
    items: impl IntoIterator<Item: Display>,
    listed_max: usize,
) -> (Vec<String>, Option<String>) {
    let mut items = items.into_iter().fuse();
    let named = items.by_ref().take(listed_max);
    let named = Vec::from_iter(named.map(|item| item.to_string()));
    let others = items.count();
    (named, (others > 0).then(|| format!("and {others} more")))
}

/// Formats a timestamp with milliseconds, in UTC; returns other text unchanged.
pub fn format_timestamp_millis(time: impl Display) -> String {
    let text = time.to_string();
    match text.parse::<Timestamp>() {
        Ok(time) => format!("{time:.3}"),
        Err(_) => text,
    }
}

/// Truncates a duration to whole milliseconds, the precision of [`format_timestamp_millis`].
pub fn truncate_to_millis(duration: Duration) -> Duration {
    Duration::new(duration.as_secs(), duration.subsec_millis() * 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_end_with_the_number_of_other_items() {
        let lists = [0, 2, 3].map(|length| format_list_up_to(0..length, 2));
        assert_eq!(lists, ["", "0, 1", "0, 1 and 1 more"]);
        assert_eq!(truncate_list(0..2, 2), ["0", "1"]);
        assert_eq!(truncate_list(0..5, 2), ["0", "1", "and 3 more"]);
    }

    #[test]
    fn only_a_count_of_one_is_singular() {
        let texts = [0, 1, 2, 11].map(|count| pluralize(count, "warning"));
        assert_eq!(
            texts,
            ["0 warnings", "1 warning", "2 warnings", "11 warnings"]
        );
    }

    #[test]
    fn timestamps_are_cut_to_milliseconds() {
        assert_eq!(
            format_timestamp_millis("2026-02-03T12:00:00.123456789Z"),
            "2026-02-03T12:00:00.123Z"
        );
        assert_eq!(format_timestamp_millis("soon"), "soon");
    }

    #[test]
    fn durations_are_cut_to_milliseconds() {
        let measured = Duration::new(2, 987_654_321);
        assert_eq!(format!("{:?}", truncate_to_millis(measured)), "2.987s");
    }
}
