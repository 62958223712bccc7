//! The `ycsb` workload: the six mixes of the Yahoo! Cloud Serving Benchmark (Cooper et al., 2010). As there, a row has
//! ten fields of 100 bytes, and rows are chosen by a scrambled Zipfian distribution with skew 0.99.
//!
//! | mix | ops |
//! |---|---|
//! | a | 50 % reads, 50 % updates of one field |
//! | b | 95 % reads, 5 % updates |
//! | c | reads |
//! | d | 95 % reads of the newest rows, 5 % inserts |
//! | e | 95 % scans of up to 100 rows, 5 % inserts |
//! | f | 50 % reads, 50 % read-modify-writes (a read, then an update, as in YCSB's own client) |

use super::{Load, Target, metered, options_of};
use crate::drive::{OpResult, RunLimits, Worker, drive};
use crate::report::{Report, round};
use crate::rng::SplitMix64;
use crate::schedule::Rate;
use crate::table::{self, FAMILY, Layout};
use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use futures::TryStreamExt;
use rand_distr::{Distribution, Zipf};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::RowRange;
use tidemark_client::{
    ClientError, Filter, RowMutation, ScanRequest, Table, Timestamp, ValueType, Writer, WriterOptions,
};

const ZIPF_SKEW: f64 = 0.99;
const FIELDS: u64 = 10;
const FIELD_BYTES: usize = 100;
const SCAN_ROWS_MAX: u64 = 100;
/// Rows per op during the initial load.
const LOAD_ROWS: u64 = 1_000;
const KINDS: &[&str] = &["read", "update", "insert", "scan", "read_modify_write"];

/// A YCSB core workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Mix {
    A,
    B,
    C,
    D,
    E,
    F,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Read,
    Update,
    Insert,
    Scan,
    ReadModifyWrite,
}

impl Mix {
    /// The rarer op, its percentage, and the other op.
    fn ops(self) -> (Op, u64, Op) {
        match self {
            Mix::A => (Op::Update, 50, Op::Read),
            Mix::B => (Op::Update, 5, Op::Read),
            Mix::C => (Op::Update, 0, Op::Read),
            Mix::D => (Op::Insert, 5, Op::Read),
            Mix::E => (Op::Insert, 5, Op::Scan),
            Mix::F => (Op::ReadModifyWrite, 50, Op::Read),
        }
    }
}

/// Options of `ycsb`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct Ycsb {
    /// The mix of ops
    #[arg(long, value_enum)]
    pub mix: Mix,
    #[command(flatten)]
    #[serde(flatten)]
    pub load: Load,
    /// Initial number of rows
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub records: u64,
    /// Table name; without --loaded, a table that an earlier benchmark has created is dropped
    #[arg(long, default_value = "ycsb")]
    pub table: String,
    /// Skip the initial load and reuse the rows of an earlier run
    #[arg(long)]
    pub loaded: bool,
    /// Number of tablets of a new table
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub tablets: u64,
    /// Seed for the generated values and requests
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

impl Ycsb {
    pub(super) async fn run(&self, target: &Target) -> Result<Report> {
        // A row key is `user` followed by a uniformly distributed hexadecimal number.
        let splits = (1..self.tablets).map(|n| format!("user{:02x}", 256 * n / self.tablets).into_bytes());
        let table = table::create_typed(
            &target.client,
            &self.table,
            Layout::Cells,
            ValueType::Bytes,
            splits.collect(),
            !self.loaded,
        )
        .await?;
        let clients = self.load.clients.unwrap_or(64);
        let shared = Arc::new(Shared {
            mix: self.mix,
            zipf: Zipf::new(self.records as f64, ZIPF_SKEW)?,
            initial_records: self.records,
            records: AtomicU64::new(self.records),
        });
        let mut loaded = None;
        if !self.loaded {
            loaded = Some(self.write_rows(&table).await?);
        }
        let workers = (0..clients).map(|n| Client {
            table: table.clone(),
            rng: SplitMix64::at(&[self.seed, 0x9c5b, n]),
            shared: shared.clone(),
        });
        let name = "ycsb";
        let limits = self.load.limits(100_000);
        let (mut report, _) = metered(target, name, KINDS, workers.collect(), limits, options_of(self)).await?;
        if let Some(rows_per_s) = loaded {
            report.figure("load_rows_per_s", round(rows_per_s, 0));
        }
        Ok(report)
    }

    /// Loads the initial rows and returns the rows per second.
    async fn write_rows(&self, table: &Table) -> Result<f64> {
        let loaders = 4;
        let bound = |n: u64| self.records * n / loaders;
        let workers = (0..loaders).map(|n| Loader {
            writer: table.writer(WriterOptions::default()),
            next: bound(n),
            end: bound(n + 1),
            seed: self.seed,
        });
        let limits = RunLimits {
            rate: Rate::Max,
            ops_max: Some(u64::MAX),
            seconds_max: None,
        };
        let measured = drive("ycsb load", &["batch"], workers.collect(), limits).await?;
        let error = measured.first_error.unwrap_or_default();
        ensure!(measured.errors == 0, "the rows could not be written: {error}");
        Ok(measured.rows as f64 / measured.elapsed.as_secs_f64())
    }
}

fn row(record: u64) -> String {
    format!("user{:016x}", SplitMix64::at(&[record]).bits())
}

fn field(n: u64) -> String {
    format!("field{n}")
}

fn bytes(rng: &mut SplitMix64) -> Vec<u8> {
    // Printable ASCII, as in YCSB.
    let mut bytes = Vec::with_capacity(FIELD_BYTES + 8);
    while bytes.len() < FIELD_BYTES {
        bytes.extend(rng.bits().to_le_bytes().map(|b| b' ' + b % 95));
    }
    bytes.truncate(FIELD_BYTES);
    bytes
}

fn whole_row(record: u64, rng: &mut SplitMix64) -> RowMutation {
    let timestamp = Timestamp::now();
    (0..FIELDS).fold(RowMutation::new(row(record)), |mutation, n| {
        mutation.put(FAMILY, field(n), timestamp, bytes(rng))
    })
}

struct Loader {
    writer: Writer,
    next: u64,
    end: u64,
    seed: u64,
}

impl Worker for Loader {
    fn has_more(&self) -> bool {
        self.next < self.end
    }

    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        let mut done = OpResult::default();
        while self.has_more() && done.rows < LOAD_ROWS {
            let mut rng = SplitMix64::at(&[self.seed, self.next]);
            drop(self.writer.write(whole_row(self.next, &mut rng)).await?);
            self.next += 1;
            done.rows += 1;
            done.samples += FIELDS;
        }
        self.writer.flush().await?;
        Ok(done)
    }
}

/// State shared by the clients.
struct Shared {
    mix: Mix,
    /// Popularity ranks in `1..=initial_records`.
    zipf: Zipf<f64>,
    initial_records: u64,
    /// Current number of rows, including inserts.
    records: AtomicU64,
}

struct Client {
    table: Table,
    rng: SplitMix64,
    shared: Arc<Shared>,
}

impl Client {
    fn record(&mut self) -> u64 {
        let rank = self.shared.zipf.sample(&mut self.rng) as u64 - 1;
        match self.shared.mix {
            Mix::D => {
                let newest = self.shared.records.load(Ordering::Relaxed) - 1;
                newest - rank.min(newest)
            }
            // Hash the rank to spread the popular rows over the key space.
            _ => SplitMix64::at(&[rank]).below(self.shared.initial_records),
        }
    }

    async fn read(&mut self) -> std::result::Result<OpResult, ClientError> {
        let record = self.record();
        let found = self.table.get_filtered(row(record), Filter::new().latest(1)).await?;
        let cells = found.map_or(0, |row| row.cells.len() as u64);
        Ok(OpResult {
            rows: u64::from(cells > 0),
            samples: cells,
            // A row whose insert is still in flight may be missing.
            wrong: cells != FIELDS && self.shared.mix != Mix::D,
            ..OpResult::default()
        })
    }

    async fn update(&mut self) -> std::result::Result<OpResult, ClientError> {
        let record = self.record();
        let (name, value) = (field(self.rng.below(FIELDS)), bytes(&mut self.rng));
        self.table
            .put(row(record), FAMILY, name, Timestamp::now(), value)
            .await?;
        Ok(OpResult {
            rows: 1,
            samples: 1,
            ..OpResult::default()
        })
    }

    async fn insert(&mut self) -> std::result::Result<OpResult, ClientError> {
        let record = self.shared.records.fetch_add(1, Ordering::Relaxed);
        self.table.mutate_row(whole_row(record, &mut self.rng)).await?;
        Ok(OpResult {
            rows: 1,
            samples: FIELDS,
            ..OpResult::default()
        })
    }

    async fn scan(&mut self) -> std::result::Result<OpResult, ClientError> {
        let from = RowRange {
            start: row(self.record()).into(),
            end: None,
        };
        let rows = 1 + self.rng.below(SCAN_ROWS_MAX);
        let request = ScanRequest::range(from).filter(Filter::new().latest(1)).limit(rows);
        let mut found = self.table.scan(request);
        let mut done = OpResult::default();
        while let Some(row) = found.try_next().await? {
            done.rows += 1;
            done.samples += row.cells.len() as u64;
        }
        Ok(done)
    }
}

impl Worker for Client {
    async fn run(&mut self) -> std::result::Result<OpResult, ClientError> {
        let (rare, percent, other) = self.shared.mix.ops();
        let op = if self.rng.below(100) < percent { rare } else { other };
        let done = match op {
            Op::Read => self.read().await?,
            Op::Update => self.update().await?,
            Op::Insert => self.insert().await?,
            Op::Scan => self.scan().await?,
            Op::ReadModifyWrite => {
                let read = self.read().await?;
                let written = self.update().await?;
                OpResult {
                    samples: read.samples + written.samples,
                    ..read
                }
            }
        };
        let kind = match op {
            Op::Read => 0,
            Op::Update => 1,
            Op::Insert => 2,
            Op::Scan => 3,
            Op::ReadModifyWrite => 4,
        };
        Ok(OpResult { kind, ..done })
    }
}
