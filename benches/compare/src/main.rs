//! The `tidemark-compare` binary: parses the options, runs the comparison and prints the report.

use anyhow::{Context, Result};
use clap::Parser;
use tidemark_compare::run::{Options, run};

fn main() -> Result<()> {
    // Internal flag: the program starts copies of itself as spinners.
    if std::env::args().nth(1).as_deref() == Some("--spin") {
        tidemark_compare::spin::spin();
        return Ok(());
    }
    let options = Options::parse();
    let report = run(&options)?;
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&report)?;
        std::fs::write(path, text + "\n").with_context(|| path.display().to_string())?;
    }
    print!("{}", report.text());
    Ok(())
}
