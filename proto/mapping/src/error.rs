//! Errors with their next step, and the quoting that their messages use.

use std::fmt;

/// Why a record, a reading or the options cannot be used. `Display` includes the next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappingError {
    /// What is wrong.
    pub message: String,
    /// What resolves it, if that is known.
    pub next: Option<NextStep>,
    /// Whether other options would resolve it. Otherwise the data is invalid.
    pub is_usage: bool,
}

/// What resolves a [`MappingError`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// An instruction in words.
    Hint(String),
    /// Arguments to add to the command line. Their values are suggestions.
    Flags(Vec<String>),
}

pub(crate) type Result<T> = std::result::Result<T, MappingError>;

impl MappingError {
    pub(crate) fn usage(message: impl Into<String>) -> MappingError {
        MappingError {
            is_usage: true,
            ..invalid(message)
        }
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> MappingError {
        self.next = Some(NextStep::Hint(hint.into()));
        self
    }

    /// Suggests arguments to add.
    pub(crate) fn flags(mut self, flags: &[&str]) -> MappingError {
        self.next = Some(NextStep::Flags(flags.iter().map(|flag| (*flag).to_owned()).collect()));
        self
    }

    /// Prefixes the message with the place of the error.
    pub fn context(mut self, place: &str) -> MappingError {
        self.message = format!("{place}: {}", self.message);
        self
    }
}

impl fmt::Display for MappingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.next {
            None => Ok(()),
            Some(NextStep::Hint(hint)) => write!(f, "; {hint}"),
            Some(NextStep::Flags(flags)) => write!(f, " (for example, {})", tidemark_base::shell::flags(flags)),
        }
    }
}

impl std::error::Error for MappingError {}

/// An error about one record or reading.
pub(crate) fn invalid(message: impl Into<String>) -> MappingError {
    MappingError {
        message: message.into(),
        next: None,
        is_usage: false,
    }
}

/// An error that `flags` resolve.
pub(crate) fn ask(message: impl Into<String>, flags: &[&str]) -> MappingError {
    MappingError::usage(message).flags(flags)
}

/// The start of `text` in double quotes, for a message.
pub fn excerpt(text: &str) -> String {
    let start: String = text.chars().take(60).collect();
    let more = if start.len() < text.len() { "..." } else { "" };
    format!("\"{}{more}\"", start.replace(char::is_control, " "))
}
