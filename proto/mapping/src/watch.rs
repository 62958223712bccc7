//! Notices a name that never matches, in the parts of a mapping where a missing value is no error.

use std::sync::atomic::{AtomicBool, Ordering};

/// One name. The default is not watched.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// The flag and the name, as a message shows them.
    label: Option<String>,
    has_matched: AtomicBool,
}

impl Watch {
    pub(crate) fn new(label: Option<String>) -> Watch {
        Watch {
            label,
            has_matched: AtomicBool::new(false),
        }
    }

    pub(crate) fn note_match(&self) {
        self.has_matched.store(true, Ordering::Relaxed);
    }

    /// The label, until the name has matched.
    pub(crate) fn unmatched(&self) -> Option<&str> {
        self.label
            .as_deref()
            .filter(|_| !self.has_matched.load(Ordering::Relaxed))
    }
}
