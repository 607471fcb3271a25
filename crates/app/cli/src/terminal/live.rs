//! The lines at the bottom of a terminal that are redrawn. All other output appears above them.

use std::{
    io::{self, Write as _},
    sync::Mutex,
};

use sys::lock;

/// Height of a terminal that reports none.
const DEFAULT_HEIGHT: usize = 24;

/// The number of live lines (the redrawn lines at the bottom of the terminal) that are on the
/// screen; `None` while no command draws any.
static LIVE_LINE_COUNT: Mutex<Option<usize>> = Mutex::new(None);

/// Returns how many redrawn lines fit on the terminal. One row stays free for the cursor, which
/// rests below them.
pub(crate) fn max_live_lines() -> usize {
    let height =
        rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| usize::from(size.ws_row));
    if height == 0 {
        DEFAULT_HEIGHT - 1
    } else {
        height - 1
    }
}

/// Replaces the live lines (the redrawn lines at the bottom of the terminal). The new lines must be
/// free of control characters. They must also be narrower than the terminal, because a line that
/// wraps cannot be erased.
pub(crate) fn draw_live_lines(lines: &[String]) {
    let mut drawn = lock(&LIVE_LINE_COUNT);
    overwrite_lines(drawn.unwrap_or_default(), lines);
    *drawn = Some(lines.len());
}

/// Erases the live lines and stops drawing them.
pub(crate) fn erase_live_lines() {
    let mut drawn = lock(&LIVE_LINE_COUNT);
    overwrite_lines(drawn.take().unwrap_or_default(), &[]);
}

/// Erases the live lines, and keeps them from being redrawn while `write` runs.
pub(super) fn with_live_lines_hidden<T>(write: impl FnOnce() -> T) -> T {
    let mut drawn = lock(&LIVE_LINE_COUNT);
    match &mut *drawn {
        Some(count) => overwrite_lines(std::mem::take(count), &[]),
        // If there are no live lines, release the lock before writing. Otherwise a blocked write to
        // stdout would also block stderr, and vice versa.
        None => drop(drawn),
    }
    write()
}

fn overwrite_lines(count: usize, lines: &[String]) {
    if count == 0 && lines.is_empty() {
        return;
    }
    // Erase the lines one by one, and not with the escape sequence that erases to the end of the
    // screen. If that sequence is used in the top row, tmux keeps the erased lines in its
    // scrollback history.
    let surplus = count.saturating_sub(lines.len());
    let up = "\u{1b}[A\u{1b}[2K".repeat(surplus) + &"\u{1b}[A".repeat(count - surplus);
    let text = String::from_iter(lines.iter().map(|line| format!("{line}\u{1b}[K\n")));
    let mut terminal = io::stdout().lock();
    // Ignore errors: they mean that the terminal is gone.
    let _ = write!(terminal, "\r\u{1b}[K{up}{text}").and_then(|()| terminal.flush());
}
