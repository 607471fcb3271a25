//! The whole terminal, for a command that redraws it and reads single keys.

use std::io::{self, IsTerminal as _, Read as _};

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use super::{Failure, output::Output, wrap::wrapped};

/// Switches to the alternate screen without a cursor, and back.
const ENTER: &str = "\u{1b}[?1049h\u{1b}[?25l";
const LEAVE: &str = "\u{1b}[?25h\u{1b}[?1049l";
const HOME: &str = "\u{1b}[H";
const CLEAR_LINE: &str = "\u{1b}[2K";
const CLEAR_BELOW: &str = "\u{1b}[J";
/// Height of a terminal that reports none.
const DEFAULT_HEIGHT: usize = 24;

/// Dropping it restores the terminal.
#[derive(Debug)]
pub(super) struct Screen {
    modes: Termios,
    keys_rx: mpsc::Receiver<u8>,
    interrupt: Signal,
    terminate: Signal,
    resize: Signal,
}

impl Screen {
    /// Returns `None` unless input and output are a terminal that can move its cursor.
    pub(super) fn open() -> Option<Self> {
        if !io::stdout().is_terminal() || std::env::var("TERM").is_ok_and(|term| term == "dumb") {
            return None;
        }
        let (keys_tx, keys_rx) = mpsc::channel(16);
        let screen = Self {
            modes: tcgetattr(io::stdin()).ok()?,
            keys_rx,
            interrupt: signal(SignalKind::interrupt()).ok()?,
            terminate: signal(SignalKind::terminate()).ok()?,
            resize: signal(SignalKind::window_change()).ok()?,
        };
        let mut modes = screen.modes.clone();
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        // A suspended process would leave the shell on the alternate screen.
        modes.special_codes[SpecialCodeIndex::VSUSP] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &modes).ok()?;
        Output::stdout().write(ENTER).ok()?;
        // Not a blocking task: the runtime would wait for one more key at its end.
        std::thread::spawn(move || {
            let mut keys = io::stdin().lock().bytes().map_while(Result::ok);
            keys.try_for_each(|key| keys_tx.blocking_send(key))
        });
        Some(screen)
    }

    /// Shows as many of the printable lines for the current width as fit.
    pub(super) fn draw(&self, lines: impl FnOnce(usize) -> Vec<String>) -> Result<(), Failure> {
        let mut output = Output::stdout();
        let height = tcgetwinsize(io::stdout()).map_or(0, |size| usize::from(size.ws_row));
        let height = Some(height).filter(|height| *height > 0);
        let lines = lines(output.width).into_iter();
        let text = String::from_iter(lines.map(|line| wrapped(&line, output.width) + "\n"));
        // The cursor rests in the last line.
        let lines = text.lines().take(height.unwrap_or(DEFAULT_HEIGHT) - 1);
        let text = String::from_iter(lines.map(|line| format!("{CLEAR_LINE}{line}\n")));
        output.write(&format!("{HOME}{text}{CLEAR_BELOW}"))
    }

    /// Waits for a key. Returns 0 after a change of the size, and `None` if the command has to end. Cancel safe.
    pub(super) async fn key(&mut self) -> Option<u8> {
        tokio::select! {
            key = self.keys_rx.recv() => key,
            _ = self.resize.recv() => Some(0),
            _ = self.interrupt.recv() => None,
            _ = self.terminate.recv() => None,
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // A terminal that fails here is gone.
        let _ = Output::stdout().write(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.modes);
    }
}
