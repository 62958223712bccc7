//! Reports a test that cannot run on this machine, for example because it needs root.

use anyhow::{Result, ensure};
use std::io::Write;

/// Prints `SKIPPED: <what>`, where `what` names the test and the reason. The test then returns without running.
///
/// Call it once per skipped test: `./x test --all` counts these lines, in the file that `SKIPPED_TESTS_FILE` names.
///
/// # Errors
///
/// Fails if `CI=true`, because CI must run every test.
pub fn skip(what: &str) -> Result<()> {
    let is_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
    ensure!(!is_ci, "tests may not be skipped when CI=true: {what}");
    // libtest captures `eprintln!` but not direct writes. A single write keeps the line intact among parallel tests.
    let line = format!("SKIPPED: {}\n", what.replace('\n', " "));
    if let Some(path) = std::env::var_os("SKIPPED_TESTS_FILE") {
        let mut file = std::fs::File::options().create(true).append(true).open(path)?;
        file.write_all(line.as_bytes())?;
    }
    Ok(std::io::stderr().write_all(line.as_bytes())?)
}
