//! The command-line options.

use crate::dataset::{Dataset, Shape};
use crate::stores;
use clap::Parser;
use clap::builder::PossibleValuesParser;
use std::path::PathBuf;

/// Loads the same data into Tidemark and other stores, queries it while writes continue, and prints the results
///
/// Examples:
///   ./x compare --runs 1
///   ./x compare --binary victoria-metrics=./victoria-metrics-prod --json cpu-only.json
///   ./x compare --shape wide --store tidemark,victoria-metrics --json wide.json
///   ./x compare --shape fleet --store tidemark-single,victoria-metrics --runs 1
///   ./x compare --chart cpu-only.json wide.json > chart.svg
#[derive(Clone, Debug, Parser)]
#[command(name = "tidemark-compare", max_term_width = 110, verbatim_doc_comment)]
pub struct Options {
    /// The data to load
    #[arg(long, value_enum, default_value_t = Shape::CpuOnly)]
    pub shape: Shape,
    /// Stores to compare; by default all for the narrow shape, and otherwise those that answer the queries
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(stores::NAMES))]
    pub store: Vec<String>,
    /// Run this file instead of the packaged one: the server of tidemark, victoria-metrics, influxdb or etcd, or the
    /// jar of questdb
    #[arg(long, value_name = "STORE=PATH", value_parser = assignment)]
    pub binary: Vec<(String, String)>,
    /// The version of a --binary that does not report its own
    #[arg(long, value_name = "STORE=VERSION", value_parser = assignment)]
    pub binary_version: Vec<(String, String)>,
    /// Number of devices, instead of the shape's; each is one row, or ten series
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub devices: Option<u64>,
    /// Points per device, instead of the shape's; not for fleet
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub points: Option<u64>,
    /// Ask only the queries of cpu-only whose names contain this text
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub query: String,
    /// Points per batch
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    /// Number of concurrent clients during the load
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub clients: u64,
    /// The `node.memory` setting of each Tidemark node, whose default assumes a machine of its own
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    pub node_memory: String,
    /// Number of runs; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=99))]
    pub runs: u64,
    /// Write the results of all runs to a JSON file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Measure nothing, and print an SVG chart of these JSON files
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub chart: Vec<PathBuf>,
    /// Cache directory for downloaded packages
    #[arg(long, default_value = "target/compare")]
    pub packages: PathBuf,
    /// Directory for the stores' data; a temporary directory by default
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Do not run idle-priority busy loops during the measurements
    #[arg(long)]
    pub no_spinners: bool,
}

fn assignment(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((store, value)) if stores::REPLACEABLE.contains(&store) => Ok((store.to_owned(), value.to_owned())),
        _ => Err(format!("expected one of {}, then =", stores::REPLACEABLE.join(", "))),
    }
}

impl Options {
    /// The data to load.
    pub fn dataset(&self) -> Dataset {
        Dataset::new(self.shape, self.devices, self.points)
    }

    /// The stores to compare.
    pub fn names(&self) -> Vec<String> {
        let default = match self.shape {
            _ if !self.store.is_empty() => return self.store.clone(),
            Shape::Narrow => stores::NAMES,
            Shape::CpuOnly | Shape::Wide => stores::QUERIED,
            Shape::Fleet => &["tidemark", "tidemark-single", "victoria-metrics"],
        };
        default.iter().map(|name| (*name).to_owned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shape_selects_the_defaults_and_store_names_are_checked() {
        let parse = |line: &str| Options::try_parse_from(line.split(' '));
        let options = parse("compare --shape narrow --devices 100 --binary etcd=a=b").unwrap();
        assert_eq!(options.dataset().samples(), 500_000);
        assert_eq!(options.names(), stores::NAMES);
        assert_eq!(options.binary, [("etcd".to_owned(), "a=b".to_owned())]);
        assert_eq!(parse("compare").unwrap().names(), stores::QUERIED);
        for wrong in ["compare --store mongodb", "compare --binary hbase=x"] {
            assert!(parse(wrong).unwrap_err().to_string().contains("victoria-metrics"));
        }
    }
}
