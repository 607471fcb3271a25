//! Progress of a run: one redrawn line on a terminal, otherwise one line per phase.
//!
//! Wall clock time is an argument, so that tests need no clock.

use std::{io, time::Duration};

use super::units;

/// Shortest interval between two redraws, in wall clock time.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Return to the start of the line and disable wrapping: a line that is too long for the terminal
/// is truncated instead of continued on the next one.
const LINE_START_ESCAPE: &str = "\r\x1b[?7l";
/// Clear the rest of a longer previous line, and enable wrapping again.
const LINE_END_ESCAPE: &str = "\x1b[K\x1b[?7h";

/// Prints the progress of a run.
pub(super) struct ProgressPrinter<W> {
    /// Where progress is printed; `None` after a write error, which ends the output but not the
    /// run.
    out: Option<W>,
    is_terminal: bool,
    /// Expected virtual time of the whole run.
    total: Duration,
    phase: &'static str,
    /// Virtual time and wall clock time at the start of the phase.
    phase_start: (Duration, Duration),
    /// Wall clock time at which the progress line was last printed.
    drawn: Duration,
}

impl<W: io::Write> ProgressPrinter<W> {
    pub(super) fn new(out: W, is_terminal: bool, total: Duration) -> Self {
        Self {
            out: Some(out),
            is_terminal,
            total,
            phase: "",
            phase_start: Default::default(),
            drawn: Duration::ZERO,
        }
    }

    /// Reports that the run is in `phase` at the virtual time `at`, after the wall clock time
    /// `wall`.
    pub(super) fn update(&mut self, phase: &'static str, at: Duration, wall: Duration) {
        if phase != self.phase {
            (self.phase, self.phase_start) = (phase, (at, wall));
        } else if !self.is_terminal || wall < self.drawn + REDRAW_INTERVAL {
            return;
        }
        self.drawn = wall;
        let line = self.format_line(at, wall);
        if self.is_terminal {
            self.write(&format!("{LINE_START_ESCAPE}{line}{LINE_END_ESCAPE}"));
        } else {
            self.write(&format!("{line}\n"));
        }
    }

    /// Clears the line, so that subsequent output begins on an empty one.
    pub(super) fn finish(mut self) {
        if self.is_terminal {
            self.write(&format!("{LINE_START_ESCAPE}{LINE_END_ESCAPE}"));
        }
    }

    /// Formats the progress line. The remaining time is estimated from the speed of the current
    /// phase only, because the phases differ widely in load.
    fn format_line(&self, at: Duration, wall: Duration) -> String {
        let done = units::format_seconds(at.as_secs_f64());
        let total = units::format_seconds(self.total.as_secs_f64());
        let line = format!("{}: {done} of {total} of virtual time", self.phase);
        let (start, start_wall) = self.phase_start;
        if at <= start || at >= self.total {
            return line;
        }
        let left_s =
            (wall - start_wall).as_secs_f64() * (self.total - at).div_duration_f64(at - start);
        format!("{line}, {} left", units::format_seconds(left_s.ceil()))
    }

    fn write(&mut self, text: &str) {
        self.out
            .take_if(|out| out.write_all(text.as_bytes()).is_err());
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the output of a run with a fast phase and a slow one, which takes longer than
    /// expected.
    fn output(is_terminal: bool) -> String {
        let mut out = Vec::new();
        let mut progress = ProgressPrinter::new(&mut out, is_terminal, SECOND * 100);
        for step in 0..50 {
            progress.update("before", SECOND * step, SECOND * step / 100);
        }
        for step in 0..3 {
            progress.update(
                "restart",
                SECOND * (50 + 30 * step),
                SECOND * (1 + 60 * step),
            );
        }
        progress.finish();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn terminal_line_is_rate_limited_and_cleared() {
        let output = output(true);
        assert!(!output.contains('\n'));
        let lines = output.split(LINE_START_ESCAPE).skip(1);
        let lines: Vec<&str> = lines
            .map(|line| line.strip_suffix(LINE_END_ESCAPE).unwrap())
            .collect();
        expect![[r#"
            before: 0 ms of 100 s of virtual time
            before: 20 s of 100 s of virtual time, 1 s left
            before: 40 s of 100 s of virtual time, 1 s left
            restart: 50 s of 100 s of virtual time
            restart: 80 s of 100 s of virtual time, 40 s left
            restart: 110 s of 100 s of virtual time
        "#]]
        .assert_eq(&lines.join("\n"));
    }

    #[test]
    fn file_gets_one_line_per_phase() {
        expect![[r#"
            before: 0 ms of 100 s of virtual time
            restart: 50 s of 100 s of virtual time
        "#]]
        .assert_eq(&output(false));
    }

    #[test]
    fn write_error_ends_the_output() {
        let mut full = [0_u8; 0];
        let mut progress = ProgressPrinter::new(&mut full[..], true, SECOND);
        progress.update("idle", SECOND, SECOND);
        assert!(progress.out.is_none());
    }
}
