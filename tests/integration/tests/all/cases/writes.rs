//! Conditional writes and increments are visible, and no default erases data.
