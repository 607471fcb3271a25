//! Mistakes in the description of an instance, and the means to correct them. Pure.

use std::fmt;

/// A probable mistake of an instance's owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// The mistake and its effect, as a sentence.
    pub text: String,
    /// Changes of a container that correct it; empty if only its owner knows them.
    pub edits: Vec<Edit>,
}

/// A change of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// A label gets this value, or is removed.
    Label(String, Option<String>),
    /// A port of the container is published, by this value of `-p`.
    Publish(u16, String),
}

impl Remark {
    /// Creates a remark without a correction.
    pub fn new(text: impl Into<String>) -> Self {
        let (text, edits) = (text.into(), Vec::new());
        Self { text, edits }
    }

    /// Adds a change to the correction.
    #[must_use]
    pub fn edit(mut self, edit: Edit) -> Self {
        self.edits.push(edit);
        self
    }

    /// Adds a label to the correction.
    #[must_use]
    pub fn set(self, label: &str, value: impl ToString) -> Self {
        self.edit(Edit::Label(label.to_owned(), Some(value.to_string())))
    }

    /// Adds the removal of a label to the correction.
    #[must_use]
    pub fn remove(self, label: &str) -> Self {
        self.edit(Edit::Label(label.to_owned(), None))
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Knowledge of a source for the problems of an instance's check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Guidance {
    /// Command that shows more about the instance; empty if there is none.
    pub inspection: String,
    /// The action that corrects the remarks about it.
    pub remedy: String,
    /// The same as a command; empty if there is none.
    pub command: String,
    /// Whether it is a container that was started less than a minute ago.
    pub is_new: bool,
    /// Whether its source reports a restart loop, which explains any failure of its check.
    pub is_restarting: bool,
    /// Whether its source reports ports that this host cannot reach, which explains a check that cannot run.
    pub is_unreachable: bool,
}
