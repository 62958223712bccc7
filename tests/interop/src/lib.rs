//! Checks against other programs.

pub mod browser;
