//! Output of the commands: text, tables, full-screen display and exit codes.
//!
//! Text from the network passes through `text::escape_for_terminal`, so no control character
//! reaches a terminal.

mod exit;
pub(crate) mod finding;
mod keyboard;
pub(crate) mod live;
pub(crate) mod output;
pub(crate) mod screen;
pub(crate) mod table;
pub(crate) mod text;
pub(crate) mod viewport;
pub(crate) mod wrap;

pub use exit::EXIT_CODES_HELP;
pub use finding::error_line;
pub use output::Output;
