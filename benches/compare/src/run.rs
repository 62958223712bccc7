//! Command-line options and the main loop, which measures every store once per run.

use crate::load::{self, Loaded, Sender};
use crate::package::{PackageCache, log_progress};
use crate::report::{Figures, Report, Row};
use crate::spin::Spinners;
use crate::stores::{self, Store, StoreEnv, StoreInfo};
use anyhow::{Context, Result, ensure};
use clap::Parser;
use std::path::PathBuf;
use tidemark_bench::fleet::Fleet;
use tidemark_bench::meter::{Cost, Meter, usage};

/// Loads the same rows into Tidemark and other stores and prints one table
#[derive(Clone, Debug, Parser)]
#[command(name = "tidemark-compare", max_term_width = 110)]
pub struct Options {
    /// Stores to compare; all by default
    #[arg(long, value_delimiter = ',')]
    pub store: Vec<String>,
    /// Approximate number of values to load; rounded to whole points per device
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    pub samples: u64,
    /// Number of devices; each is one row, or ten series
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub devices: u64,
    /// Points per batch
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub clients: u64,
    /// Number of runs; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=99))]
    pub runs: u64,
    /// Write the results of all runs to a JSON file
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// Cache directory for downloaded packages
    #[arg(long, default_value = "target/compare")]
    pub packages: PathBuf,
    /// Directory for the stores' data; a temporary directory by default
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Do not run idle-priority busy loops during the load
    #[arg(long)]
    pub no_spinners: bool,
}

impl Options {
    fn fleet(&self) -> Fleet {
        let metrics = Fleet::of(1, 1).metrics;
        Fleet::of(self.devices, (self.samples / self.devices / metrics).max(1))
    }

    fn names(&self) -> Result<Vec<String>> {
        for name in &self.store {
            ensure!(
                stores::NAMES.contains(&name.as_str()),
                "unknown store {name:?}; choose from {}",
                stores::NAMES.join(", ")
            );
        }
        if self.store.is_empty() {
            return Ok(stores::NAMES.iter().map(|name| (*name).to_owned()).collect());
        }
        Ok(self.store.clone())
    }
}

/// Runs the comparison.
pub fn run(options: &Options) -> Result<Report> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let place = match &options.dir {
        Some(dir) => tempfile::Builder::new().prefix("compare-").tempdir_in(dir)?,
        None => tempfile::Builder::new().prefix("compare-").tempdir()?,
    };
    std::fs::create_dir_all(&options.packages)?;
    let fleet = options.fleet();
    let spinners = if options.no_spinners {
        None
    } else {
        Some(Spinners::start()?)
    };
    let mut report = Report::new(&fleet, options, spinners.as_ref().map_or(0, Spinners::count));
    let mut names = options.names()?;
    for run in 1..=options.runs {
        for name in names.clone() {
            let dir = place.path().join(format!("{name}-{run}"));
            std::fs::create_dir_all(&dir)?;
            let env = StoreEnv {
                packages: PackageCache::new(options.packages.canonicalize()?),
                dir: dir.clone(),
                fleet: fleet.clone(),
                batch: options.batch,
                runtime: runtime.handle().clone(),
            };
            match run_store(&name, &env, options) {
                Ok((info, figures)) => {
                    log_progress(&format!("run {run}, {name}: {}", figures.line()));
                    report.add(&name, info, figures);
                }
                Err(error) => {
                    let reason = format!("{error:#}");
                    log_progress(&format!("*** SKIPPED: {name}: {reason}"));
                    report.skip(&name, reason);
                    names.retain(|other| *other != name);
                }
            }
            std::fs::remove_dir_all(&dir)?;
        }
    }
    drop(spinners);
    Ok(report)
}

/// Starts, measures and stops one store.
fn run_store(name: &str, env: &StoreEnv, options: &Options) -> Result<(StoreInfo, Figures)> {
    let mut store = stores::start(name, env)?;
    let result = measure(store.as_mut(), env, options);
    let info = store.info();
    let stopped = store.stop();
    let figures = result?;
    stopped.with_context(|| format!("cannot stop {name}"))?;
    Ok((info, figures))
}

fn measure(store: &mut dyn Store, env: &StoreEnv, options: &Options) -> Result<Figures> {
    let senders: Vec<Box<dyn Sender>> = (0..options.clients).map(|_| store.sender()).collect::<Result<_>>()?;
    let pids = store.pids();
    let meters = Meters {
        store: Meter::start(&pids)?,
        clients: Meter::start(&store.client_pids())?,
    };
    let loaded = load::run(&env.fleet, env.batch as usize, senders)?;
    let cost = meters.cost()?;
    store.settle().context("flushing and compacting")?;
    // A store that was restarted to settle has new processes, so its settling cost is unknown.
    let settled = meters.cost().ok();
    let found = store.samples().context("counting its samples")?;
    if let Some(found) = found {
        ensure!(
            found == loaded.samples,
            "the store reports {found} samples, but {} were sent",
            loaded.samples
        );
    }
    let copies = u64::from(store.info().copies);
    let log = store.log_bytes()?;
    let bytes = (store.disk_bytes()? - log) / copies;
    let mut figures = figures(loaded, cost, settled, pids.is_empty())?;
    figures.bytes_per_sample = bytes as f64 / loaded.samples as f64;
    figures.log_mb = (log / copies) as f64 / 1e6;
    Ok(figures)
}

/// Meters for the store plus this process, and for the client's child processes.
struct Meters {
    store: Meter,
    clients: Meter,
}

impl Meters {
    fn cost(&self) -> std::io::Result<Cost> {
        let mut cost = self.store.cost()?;
        // That meter counts the loaders as servers. This process is already counted by the other one.
        cost.client_cpu_s += self.clients.cost()?.server_cpu_s;
        Ok(cost)
    }
}

fn figures(loaded: Loaded, cost: Cost, settled: Option<Cost>, in_process: bool) -> Result<Figures> {
    let samples = loaded.samples as f64;
    let cpu = |cost: &Cost| (cost.server_cpu_s + cost.client_cpu_s) * 1e6 / samples;
    let rss = if in_process {
        usage(std::process::id())?.rss_bytes_max
    } else {
        cost.server_rss_bytes_max
    };
    Ok(Figures {
        samples_per_s: samples / loaded.elapsed.as_secs_f64(),
        cpu_us_per_sample: cpu(&cost),
        client_cpu_us_per_sample: cost.client_cpu_s * 1e6 / samples,
        settle_cpu_us_per_sample: settled.map(|settled| (cpu(&settled) - cpu(&cost)).max(0.0)),
        bytes_per_sample: 0.0,
        log_mb: 0.0,
        batch_p50_ms: loaded.latency.p50,
        batch_p99_ms: loaded.latency.p99,
        rss_mb: rss as f64 / 1e6,
    })
}

/// The median of each figure over a store's runs.
pub fn median(row: &Row) -> Option<Figures> {
    let of = |figure: fn(&Figures) -> f64| middle(row.runs.iter().map(figure).collect());
    let settle: Vec<f64> = row.runs.iter().filter_map(|f| f.settle_cpu_us_per_sample).collect();
    Some(Figures {
        samples_per_s: of(|f| f.samples_per_s)?,
        cpu_us_per_sample: of(|f| f.cpu_us_per_sample)?,
        client_cpu_us_per_sample: of(|f| f.client_cpu_us_per_sample)?,
        settle_cpu_us_per_sample: middle(settle),
        bytes_per_sample: of(|f| f.bytes_per_sample)?,
        log_mb: of(|f| f.log_mb)?,
        batch_p50_ms: of(|f| f.batch_p50_ms)?,
        batch_p99_ms: of(|f| f.batch_p99_ms)?,
        rss_mb: of(|f| f.rss_mb)?,
    })
}

fn middle(mut numbers: Vec<f64>) -> Option<f64> {
    numbers.sort_by(f64::total_cmp);
    let half = numbers.len() / 2;
    match numbers.len() {
        0 => None,
        n if n % 2 == 1 => Some(numbers[half]),
        _ => Some((numbers[half - 1] + numbers[half]) / 2.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_one() {
        assert_eq!(middle(vec![]), None);
        assert_eq!(middle(vec![3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(middle(vec![4.0, 1.0]), Some(2.5));
    }

    #[test]
    fn samples_round_to_whole_points_and_store_names_are_checked() {
        let options = Options::parse_from(["compare", "--samples", "1000000", "--devices", "100"]);
        assert_eq!(options.fleet().samples(), 1_000_000);
        assert_eq!(options.names().unwrap().len(), stores::NAMES.len());
        let wrong = Options::parse_from(["compare", "--store", "mongodb"]);
        assert!(wrong.names().unwrap_err().to_string().contains("victoria-metrics"));
    }
}
