//! Buffers the output of a build or pull. The output is hidden while all steps are cached, and
//! shown if the command fails.

use std::{
    collections::VecDeque,
    io,
    process::{ExitStatus, Stdio},
};

use sys::subprocess::lines::next_line_async;
use tokio::{io::BufReader, net::unix::pipe, process::Command};

use super::effects::{DEFAULT_PROGRESS_TASK, ProgressReporter};
use crate::{compose_cli::variables::UNSET_WARNING_SUFFIX, console::Console};

/// Maximum number of buffered lines. The latest are kept, since the cause of a failure is at the
/// end.
const BUFFERED_LINES_MAX: usize = 2000;
/// Maximum line length. Longer lines are split, so that the buffer holds about 32 MiB at most.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// Runs a Compose build or pull without a timeout. On a terminal, only the latest output line is
/// shown. Otherwise all lines are printed once an uncached build step runs, so that CI keeps the
/// log of a real build.
pub(super) async fn run_with_buffered_output(
    mut command: Command,
    progress: &dyn ProgressReporter,
    console: Console,
) -> io::Result<ExitStatus> {
    let (output, input) = io::pipe()?;
    let mut child = command
        .stdin(Stdio::null())
        .stdout(input.try_clone()?)
        .stderr(input)
        .spawn()?;
    // Drop `command`, since it holds the write end of the pipe and would prevent EOF.
    drop(command);
    let mut output = BufReader::new(pipe::Receiver::from_owned_fd(output.into())?);
    let mut held = VecDeque::new();
    let mut is_shown = false;
    while let Some(line) = next_line_async(&mut output, LINE_BYTES_MAX).await? {
        if line.contains(UNSET_WARNING_SUFFIX) {
            continue;
        }
        is_shown |= !progress.shows_waiting_live() && is_uncached_step(&line);
        if !is_shown && !line.is_empty() {
            progress.show_waiting_reason(DEFAULT_PROGRESS_TASK, &line);
        }
        if held.len() == BUFFERED_LINES_MAX {
            held.pop_front();
        }
        held.push_back(line);
        if is_shown {
            progress.show_waiting_reason(DEFAULT_PROGRESS_TASK, "");
            held.drain(..).for_each(|line| (console.line)(&line));
        }
    }
    let status = child.wait().await?;
    if !status.success() {
        held.iter().for_each(|line| (console.line)(line));
    }
    Ok(status)
}

/// Whether a line of build output comes from a step that was not cached. With BuildKit, such a line
/// looks like `#7 0.312 TEXT`. The legacy builder prints a notice instead.
fn is_uncached_step(line: &str) -> bool {
    let mut words = line.split_whitespace();
    let is_of_step = words.next().is_some_and(|word| word.starts_with('#'));
    let has_time = words
        .next()
        .is_some_and(|word| word.contains('.') && word.parse::<f64>().is_ok());
    (is_of_step && has_time) || line.contains("---> Running in")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_step_that_runs_shows_work() {
        for line in [
            "#7 [web 3/4] RUN npm ci",
            "#7 CACHED",
            "#2 DONE 0.1s",
            "#3 transferring context: 2B done",
            " ---> Using cache",
            "",
        ] {
            assert!(!is_uncached_step(line), "{line}");
        }
        for line in [
            "#7 0.312 added 57 packages",
            "#7 12.41",
            " ---> Running in 4f2a",
        ] {
            assert!(is_uncached_step(line), "{line}");
        }
    }
}
