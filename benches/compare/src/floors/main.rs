//! The `tidemark-floors` binary: measures the performance floors and prints a table of ratios.
//!
//! Each measurement starts its own clusters, and prints the commands that it runs against them.
//!
//! | module | contents |
//! |---|---|
//! | `cluster` | starts regions, and runs `tidemark` against them |
//! | `measurements` | the list of floors, and those that `tidemark bench` measures |
//! | `fleet`, `fleet_table` | the floors of a fleet with default settings, and its table |
//! | `present` | the floors of its latest values, and of reads on a busy node |
//! | `full_table` | the floors of writes to many tablets |
//! | `files` | the floors of a restore and a copy |
//! | `unusual` | the floors of a fast, a wide, a sparse and a late device |
//! | `counters` | what the nodes have read, written and counted |
//! | `whole_table`, `reads`, `writes` | the floors on a live table |
//! | `live`, `cost` | that table and its continuing writes, and an operation's CPU without theirs |
//! | `table` | the rows of the result, and their verdicts |

mod cluster;
mod cost;
mod counters;
mod files;
mod fleet;
mod fleet_table;
mod full_table;
mod live;
mod measurements;
mod present;
mod reads;
mod table;
mod unusual;
mod whole_table;
mod writes;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use measurements::Floor;
use std::path::PathBuf;
use std::process::ExitCode;
use tidemark_compare::spin::{Spinners, spin};

/// Measures the performance floors, each as a ratio within one run. Exits with 1 if a required floor is missed
#[derive(Clone, Debug, Parser)]
#[command(name = "./x floors", max_term_width = 110)]
#[command(before_help = "\
Examples:
  ./x floors fleet fleet-history
  ./x floors fleet --devices 2000000
  ./x floors tablets history
  ./x floors --devices 200000 --scale 0.5
  ./x floors backup verify maintenance
  ./x floors ingest single-rows device-month --baseline $(./x baseline HEAD~1)")]
struct Options {
    /// The floors to measure; by default all except `regions`
    #[arg(value_enum)]
    floors: Vec<Floor>,
    /// Devices for `fleet` and `fleet-now` (default 125,000), and for `devices`, `backfill`, `latest`, `after-load`,
    /// `ingest` and `regions` (default 2,000,000); their duration is proportional
    #[arg(long, value_parser = clap::value_parser!(u64).range(10_000..=10_000_000))]
    devices: Option<u64>,
    /// Tablets with which the table of `fleet` and `fleet-history` is created
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    tablets: u64,
    /// Multiplies the amount of work of the other measurements, except `retention` and those of one device
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Runs of each measurement; the run with the median ratio is reported
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=99))]
    runs: u64,
    /// `node.memory` of each server, or `auto`; retention, history, stalls, memory, older-hour and device-month use
    /// 256 MiB, the fleet has 16 GiB per 2 million devices, and the floors of one device have 512 MiB
    #[arg(long, default_value = "2GiB")]
    memory: String,
    /// The server to measure, instead of this build's
    #[arg(long, value_name = "PATH")]
    tidemarkd: Option<PathBuf>,
    /// A directory with the tidemarkd and tidemark of another release. Without it, the floors that compare with it
    /// have no reference, which is not a miss. The bounds of `fleet`, `fleet-history` and `files` are set against
    /// commit 298d1f85, and the others against db47ec50
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Directory for the servers' data; a temporary directory by default
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write the rows of all runs to a JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Do not run idle-priority busy loops during the measurements
    #[arg(long)]
    no_spinners: bool,
}

fn main() -> Result<ExitCode> {
    // Internal flag: the program starts copies of itself as spinners.
    if std::env::args().nth(1).as_deref() == Some("--spin") {
        spin();
        return Ok(ExitCode::SUCCESS);
    }
    let options = Options::parse();
    anyhow::ensure!(
        (0.01..=100.0).contains(&options.scale),
        "--scale must be from 0.01 to 100"
    );
    let mut floors = options.floors.clone();
    if floors.is_empty() {
        floors.extend(Floor::value_variants().iter().filter(|floor| **floor != Floor::Regions));
    }
    let _spinners = (!options.no_spinners).then(Spinners::start).transpose()?;
    let (mut rows, mut has_failed) = (Vec::new(), false);
    for _ in 0..options.runs {
        for floor in &floors {
            match floor.measure(&options) {
                Ok(measured) => {
                    eprintln!("{}", table::text(&measured));
                    rows.extend(measured);
                }
                Err(error) => {
                    eprintln!("*** FAILED: {floor:?}: {error:#}");
                    has_failed = true;
                }
            }
        }
    }
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&rows)?;
        std::fs::write(path, text + "\n").with_context(|| path.display().to_string())?;
    }
    let rows = table::medians(&rows);
    println!("{}", table::text(&rows));
    eprintln!("./x compare measures queries and ingest against other stores.");
    Ok(ExitCode::from(u8::from(
        has_failed || rows.iter().any(table::Row::is_missed),
    )))
}
