//! Repository checks that neither the compiler nor clippy can make.
//!
//! Each check is a function from a [`Repository`] (paths and contents) to its [`Violation`]s, whose messages say how to
//! fix them. Unit tests run each check on a small fixture to prove that it can fail. `tests/tidy.rs` runs all of them
//! on the real repository.
//!
//! ```text
//! repository  loads the files
//! source      scans a Rust file: code without comments and strings, test sections, functions
//! layers      allowed dependencies between crates, and on large libraries
//! manifest    every dependency has a stated reason and one version; those of the Rust client have ranges
//! lengths     file and function lengths
//! parameters  tuple patterns as parameters
//! bans        direct use of clocks and randomness, unbounded channels, placeholders
//! names       vague or versioned names, machine-specific words
//! prose       line width, Markdown links, cited rule numbers
//! mutants     every mutant has a site, and release builds exclude them
//! decoders    every decoder of untrusted bytes is fuzzed
//! invariants  every INV-nn is documented, asserted and tested
//! ```
//!
//! To add a check, write the function, a fixture that violates it, and a test in `tests/tidy.rs`.

pub mod bans;
pub mod decoders;
pub mod invariants;
pub mod layers;
pub mod lengths;
pub mod manifest;
pub mod mutants;
pub mod names;
pub mod parameters;
pub mod prose;
pub mod repository;
pub mod source;

pub use repository::{File, Repository, Violation};
