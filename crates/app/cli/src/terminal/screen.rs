//! Full-screen mode, for a command that redraws the whole terminal and reads single key presses.

use std::io::{self, IsTerminal as _, Read as _};

use problem::Error;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use super::{
    keyboard::{Key, KeyDecoder},
    live,
    output::Output,
    viewport::{ScreenFrame, Viewport},
    wrap::wrap_to_width,
};

/// Escape sequences that switch to the alternate screen and hide the cursor, and that undo both.
const ENTER_ALTERNATE_SCREEN: &str = "\u{1b}[?1049h\u{1b}[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?25h\u{1b}[?1049l";
const CURSOR_HOME: &str = "\u{1b}[H";
const CLEAR_LINE: &str = "\u{1b}[2K";
const CLEAR_BELOW: &str = "\u{1b}[J";

/// A user event that the full-screen command has to handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScreenEvent {
    Letter(u8),
    /// The user has scrolled, or resized the terminal.
    Redraw,
    /// The command should exit: SIGINT or SIGTERM has arrived, or the input has ended.
    End,
}

/// The terminal in full-screen mode. Dropping it restores the terminal.
#[derive(Debug)]
pub(crate) struct Screen {
    modes: Termios,
    keys_rx: mpsc::Receiver<Key>,
    viewport: Viewport,
    interrupt: Signal,
    terminate: Signal,
    resize: Signal,
}

impl Screen {
    /// Switches the terminal to full-screen mode. Returns `None` unless input and output are a
    /// terminal that can move its cursor.
    pub(crate) fn open() -> Option<Self> {
        if !io::stdout().is_terminal() || std::env::var("TERM").is_ok_and(|term| term == "dumb") {
            return None;
        }
        let (keys_tx, keys_rx) = mpsc::channel(16);
        let screen = Self {
            modes: tcgetattr(io::stdin()).ok()?,
            keys_rx,
            viewport: Viewport::default(),
            interrupt: signal(SignalKind::interrupt()).ok()?,
            terminate: signal(SignalKind::terminate()).ok()?,
            resize: signal(SignalKind::window_change()).ok()?,
        };
        let mut modes = screen.modes.clone();
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        // Disable Ctrl-Z: a suspended process would leave the shell on the alternate screen.
        modes.special_codes[SpecialCodeIndex::VSUSP] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &modes).ok()?;
        Output::stdout()
            .write_unwrapped(ENTER_ALTERNATE_SCREEN)
            .ok()?;
        // Read keys on a plain thread, not in a blocking task. At shutdown, the runtime would wait
        // for that task, and so for one more key press.
        std::thread::spawn(move || {
            let mut keyboard = KeyDecoder::default();
            let bytes = io::stdin().lock().bytes().map_while(Result::ok);
            let mut keys = bytes.filter_map(|byte| keyboard.feed(byte));
            keys.try_for_each(|key| keys_tx.blocking_send(key))
        });
        Some(screen)
    }

    /// Calls `frame` with the terminal's width, and draws the result at the current scroll
    /// position. The frame's lines must be free of unwanted control characters.
    pub(crate) fn draw(&mut self, frame: impl FnOnce(usize) -> ScreenFrame) -> Result<(), Error> {
        let mut output = Output::stdout();
        let width = output.width;
        let height = live::max_live_lines();
        let ScreenFrame { head, rows } = frame(width);
        let frame = ScreenFrame {
            head: wrap_lines(&head, width),
            rows: rows.iter().map(|row| wrap_lines(row, width)).collect(),
        };
        let lines = self
            .viewport
            .visible_lines(frame, height)
            .into_iter()
            .take(height);
        let text = String::from_iter(lines.map(|line| format!("{CLEAR_LINE}{line}\n")));
        output.write_unwrapped(&format!("{CURSOR_HOME}{text}{CLEAR_BELOW}"))
    }

    /// Waits for the next key press, terminal resize or stop signal. Cancel safe.
    pub(crate) async fn next_event(&mut self) -> ScreenEvent {
        let key = tokio::select! {
            key = self.keys_rx.recv() => key,
            _ = self.resize.recv() => return ScreenEvent::Redraw,
            _ = self.interrupt.recv() => None,
            _ = self.terminate.recv() => None,
        };
        match key {
            None => ScreenEvent::End,
            Some(Key::Letter(letter)) => ScreenEvent::Letter(letter),
            Some(Key::Scroll(scroll)) => {
                self.viewport.scroll(scroll);
                ScreenEvent::Redraw
            }
        }
    }
}

/// Wraps items to the terminal's width, and returns the resulting lines.
fn wrap_lines(items: &[String], width: usize) -> Vec<String> {
    let text = String::from_iter(items.iter().map(|item| wrap_to_width(item, width) + "\n"));
    text.lines().map(str::to_owned).collect()
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors: they mean that the terminal is gone.
        let _ = Output::stdout().write_unwrapped(LEAVE_ALTERNATE_SCREEN);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.modes);
    }
}
