//! Checks against other programs.
