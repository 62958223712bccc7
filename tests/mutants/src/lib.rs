//! Mutation testing: verifies that the test suite detects deliberate bugs.
//!
//! Test builds contain mutants (`tidemark_runtime::mutants`), one of which can be enabled at run time. For each mutant,
//! this crate runs the tests that must detect it, once with the mutant and once without.
//!
//! ```text
//! evidence   the tests that must detect each mutant, and their expected failure messages
//! binaries   builds the test binaries once, with the `mutants` feature
//! run        runs one process with a timeout
//! verdict    classifies its output as passed, failed or inconclusive
//! table      the report
//! ```
//!
//! A failed build, a test that did not run, a crash, a timeout, an unexpected message and a test that also fails
//! without the mutant all count as misses.
//!
//! **May not know:** the server's internals. It only starts processes and reads their output.

pub mod binaries;
pub mod evidence;
pub mod run;
pub mod table;
pub mod verdict;
