//! Diagnostics about an instance's configuration, and the edits that fix them. Pure.

/// A diagnostic about a likely error in an instance's configuration.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{text}")]
pub struct Diagnostic {
    /// The error and its effect, as a sentence.
    pub text: String,
    /// Container edits that fix the error; empty if no automatic fix is known.
    pub edits: Vec<ContainerEdit>,
}

/// A suggested change to a container's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerEdit {
    /// Set the label to this value, or remove it if `None`.
    Label(String, Option<String>),
    /// Publish this container port, with this value for `-p`.
    Publish(u16, String),
}

impl Diagnostic {
    /// Creates a diagnostic without a suggested fix.
    pub fn new(text: impl Into<String>) -> Self {
        let (text, edits) = (text.into(), Vec::new());
        Self { text, edits }
    }

    /// Adds an edit to the suggested fix.
    #[must_use]
    pub fn with_edit(mut self, edit: ContainerEdit) -> Self {
        self.edits.push(edit);
        self
    }

    /// Extends the suggested fix with an edit that sets `label` to `value`.
    #[must_use]
    pub fn set_label(self, label: &str, value: impl ToString) -> Self {
        self.with_edit(ContainerEdit::Label(
            label.to_owned(),
            Some(value.to_string()),
        ))
    }

    /// Extends the suggested fix with an edit that removes `label`.
    #[must_use]
    pub fn with_label_removal_fix(self, label: &str) -> Self {
        self.with_edit(ContainerEdit::Label(label.to_owned(), None))
    }
}

/// Hints from the discovery source that improve the problems reported for an instance's health
/// check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TroubleshootingHints {
    /// Command that shows more about the instance; empty if there is none.
    pub inspect_command: String,
    /// Describes how to fix the errors in the instance's configuration.
    pub remedy: String,
    /// A shell command that applies `remedy`; empty if there is none.
    pub command: String,
    /// Whether the instance is a container that was started less than a minute ago.
    pub is_new: bool,
    /// Whether the discovery source reports that the instance is in a restart loop. A restart loop
    /// explains any failure of the instance's health check.
    pub is_restarting: bool,
    /// Whether the discovery source reports that this host cannot reach some of the instance's
    /// ports. That explains a health check that cannot run.
    pub is_unreachable: bool,
    /// Whether the discovery source reports that it has removed the command of the health check,
    /// because that comes from an image that is not trusted.
    pub is_command_refused: bool,
}
