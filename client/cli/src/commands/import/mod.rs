//! `tidemark import`: loads the files that instruments, spreadsheets, other stores and `export` write.
//!
//! ```text
//! input ──lines──▶ format ──records──▶ schema ──cells──▶ load ──▶ the client's writer
//!                    │                    ▲                │
//!          time, number, row_key        infer          checkpoint
//! ```
//! `source` joins the first two stages, `options` holds their flags, `survey` runs them before anything is written,
//! and `preview` is `--dry-run`. Records, times, numbers, row keys and the schema are in `tidemark_mapping`, which
//! Kafka and HTTP ingest share. Two rules hold throughout:
//!
//! - What the first records leave ambiguous is asked for before anything is written. What they decide is checked on
//!   every later record.
//! - Every reading is stored, or it is reported and the exit code is not 0.

mod checkpoint;
mod delimiter;
mod format;
mod infer;
mod input;
mod load;
mod options;
mod preview;
mod source;
mod survey;
#[cfg(test)]
mod tests;

pub(super) use self::checkpoint::with_suffix;

use self::checkpoint::{Destination, ImportCheckpoint};
use self::infer::{Inference, type_arg};
use self::input::Input;
use self::load::{Loader, Totals};
use self::options::{ReadOptions, command_with, counted, quote};
use self::source::Source;
use self::survey::Unmatched;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::print_record;
use crate::peer_wait::PeerWait;
use crate::syntax::family;
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tidemark_client::{Client, ErrorKind, Family, TableInfo, TableSpec, ValueType};
use tidemark_mapping::schema::Schema;

/// The default timeout, long enough to ride out a leader election or a region failover.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What to do when a record or reading is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OnError {
    /// Stop the import
    Stop,
    /// Report and skip it, and exit with code 5 at the end. An unavailable region still stops the import
    Skip,
}

/// What to do when different readings have the same row, column and time. The last one is stored in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OnDuplicate {
    /// Report the replaced readings at the end, and exit with code 5
    Report,
    /// Keep the last one without checking
    Last,
}

/// Import CSV and other delimited text, JSON, Avro, InfluxDB line protocol, or Parquet
#[derive(Debug, Args)]
#[command(
    args_override_self = true,
    before_help = "\
Examples:
  tidemark import readings.csv --dry-run
  tidemark import readings.csv --table telemetry --row '{device}' --create
  tidemark import registry.csv --table telemetry --row '{device}' --family meta
  tidemark import *.csv.gz --table telemetry --family m --row 'sensor-{file}' --timezone Europe/Berlin
  tidemark import fleet.csv --table telemetry --row 'device-{id}' --time-column at --time-unit ms --missing -999
  tidemark import uplinks.jsonl --table telemetry --mapping the-things-network
  tidemark import points.lp --table telemetry --resume
  tidemark import s3://lake/telemetry/ --table telemetry --create",
    after_help = "\
In delimited text and Parquet, each record is one row at one time, and every other field is a column named NAME or \
FAMILY:NAME. Empty fields are skipped. The files that export and InfluxDB write are recognized, and so is gzip.

What is unambiguous is detected. For the rest, the import stops before writing and names the flag to add. Every \
reading is stored, or it is reported and the exit code is not 0. Importing a file again writes the same cells."
)]
pub(crate) struct Import {
    /// Files to import; - is standard input. Parquet, Avro and JSON can also be a directory or a URL (s3://, az://,
    /// gs://)
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Table name
    #[arg(long, required_unless_present = "dry_run")]
    table: Option<String>,
    /// Create the table if it does not exist, with layouts and types inferred from all records
    #[arg(long)]
    create: bool,
    /// Type of a column for --create, instead of the inferred one; * is every column; repeatable
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = type_arg)]
    types: Vec<(String, ValueType)>,
    /// Show how the first records are understood, without contacting a server
    #[arg(long)]
    dry_run: bool,
    /// Resume an interrupted import; records after the checkpoint may have been edited
    #[arg(long)]
    resume: bool,
    /// What to do when a record or reading is rejected
    #[arg(long, value_enum, default_value_t = OnError::Stop)]
    on_error: OnError,
    /// What to do when different readings have the same row, column and time
    #[arg(long, value_enum, default_value_t = OnDuplicate::Report)]
    on_duplicate: OnDuplicate,
    #[command(flatten)]
    read: ReadOptions,
    #[command(flatten)]
    peer_wait: PeerWait,
}

impl Import {
    /// The table's name. Only `--dry-run` can do without.
    fn table(&self) -> &str {
        self.table.as_deref().unwrap_or_default()
    }

    /// `--family`.
    fn family(&self) -> Option<&str> {
        self.read.mapping.family.as_deref()
    }

    /// The schema of a table with these families. `is_created` is true if an import may have created it.
    fn schema(&self, families: Vec<Family>, is_created: bool) -> Schema {
        let families = families.into_iter().map(|family| (family.name, family.types));
        Schema::new(families.collect(), self.family(), is_created)
    }
}

pub(crate) async fn run(mut import: Import, context: &Context) -> Result<()> {
    let started = Instant::now();
    import.read.load_mapping()?;
    let mut inputs = Vec::new();
    for file in &import.files {
        inputs.extend(Input::list(file, import.read.format)?);
    }
    if import.dry_run {
        return preview::run(&import, &inputs, context.format);
    }
    if !import.create && !import.types.is_empty() {
        return Err(Failure::usage("--type only applies to --create").hint("omit it; the table's types are used"));
    }
    let has_stream = inputs.iter().any(|input| !input.is_repeatable());
    if import.create && has_stream && !table_exists(&import, context).await? {
        // The types are inferred from all records, so nothing can be written before the stream has ended.
        inputs.iter_mut().try_for_each(Input::make_repeatable)?;
    }
    let bar = ProgressBar::hidden();
    let surveyed = survey::run(&import, &inputs, &bar)?;
    let client = context.client_with_timeout(context.timeout_or(TIMEOUT)).await?;
    let table = find_table(&import, &inputs, &client).await?;
    let checkpoints = checkpoints(&import, &inputs, &table, &client)?;
    let schema = import.schema(table.families, import.create);
    if let Some(family) = import.family() {
        schema.family(Some(family))?;
    }

    show(&bar, &inputs);
    let mut loader = Loader::new(&import, &client, schema, bar.clone(), context.global.verbose);
    let mut unmatched = Unmatched::default();
    let load = async {
        for (file, (input, surveyed)) in inputs.iter().zip(surveyed).enumerate() {
            let mut source = surveyed.open(input, &import, &bar)?;
            loader.load(file, &mut source, &checkpoints[file]).await?;
            unmatched.add(&source);
            // The survey has found the doubts of a file. Those of a stream show only now.
            source.times().take_doubts().check().map_err(|error| {
                let hint =
                    "the records of that hour may be an hour off; import a file, which is checked before writing";
                Failure::from(error.context(source.name())).replace_hint(hint)
            })?;
        }
        checkpoints.iter().try_for_each(ImportCheckpoint::clear)?;
        loader.close().await
    };
    let result = load.await;
    let totals = loader.finish(&inputs);
    match result {
        Ok(()) => {
            let totals = totals?;
            report(&totals, inputs.len(), started.elapsed(), context)?;
            unmatched
                .check()
                .map_err(|failure| if totals.cells > 0 { failure.partial() } else { failure })
        }
        Err(failure) => Err(stopped(failure, &totals.unwrap_or_default(), &inputs)),
    }
}

async fn table_exists(import: &Import, context: &Context) -> Result<bool> {
    match context.admin().await?.get_table(import.table()).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

/// Looks the table up, or creates it.
async fn find_table(import: &Import, inputs: &[Input], client: &Client) -> Result<TableInfo> {
    let admin = client.admin();
    match admin.get_table(import.table()).await {
        Err(error) if error.kind() == ErrorKind::NotFound && import.create => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(Failure::from(error).replace_hint(command_with(&["--create"])));
        }
        found => return Ok(found?),
    }
    let bar = ProgressBar::hidden();
    show(&bar, inputs);
    bar.set_message("inferring types");
    let mut inference = Inference::new(import.family(), &import.types);
    let add = |input| inference.add_source(&mut Source::open(input, &import.read, &bar)?);
    let result = inputs.iter().try_for_each(add);
    bar.finish_and_clear();
    result.and_then(|()| inference.check_given())?;
    let families = inference.families()?;
    for note in inference.notes() {
        eprintln!("note: {note}");
    }
    let flags = family_flags(&families);
    admin.create_table(TableSpec::new(import.table(), families)).await?;
    eprintln!("note: created table {} with {flags}", import.table());
    Ok(admin.get_table(import.table()).await?)
}

/// The flags of `table create` for these families.
fn family_flags(families: &[Family]) -> String {
    let flag = |settings: &Family| format!("--family {}", quote(&family::format(settings)));
    families.iter().map(flag).collect::<Vec<_>>().join(" ")
}

/// The checkpoint of each input. Without `--resume`, old checkpoints are removed up front, including those of files
/// that the import may never reach.
fn checkpoints(import: &Import, inputs: &[Input], table: &TableInfo, client: &Client) -> Result<Vec<ImportCheckpoint>> {
    let mut destination = Destination::new();
    destination.insert("table".into(), table.name.as_str().into());
    destination.insert("table ID".into(), table.id.into());
    destination.insert("region".into(), client.active_region().into());
    destination.insert("cluster".into(), client.cluster().into());
    let open = if import.resume {
        ImportCheckpoint::resume
    } else {
        ImportCheckpoint::begin
    };
    inputs
        .iter()
        .map(|input| open(input.checkpoint().as_deref(), destination.clone()))
        .collect()
}

/// Starts drawing a hidden progress bar. indicatif keeps it hidden if stderr is not a terminal.
fn show(bar: &ProgressBar, inputs: &[Input]) {
    let size: Option<u64> = inputs.iter().map(Input::size).sum();
    let template = match size {
        Some(_) => "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
        None => "{msg} {bytes} {bytes_per_sec}",
    };
    bar.reset();
    bar.set_length(size.unwrap_or_default());
    bar.set_style(ProgressStyle::with_template(template).expect("the templates are valid"));
    bar.set_draw_target(ProgressDrawTarget::stderr());
}

/// The error of an import that ended early.
fn stopped(failure: Failure, totals: &Totals, inputs: &[Input]) -> Failure {
    let again = if inputs.iter().all(|input| input.checkpoint().is_some()) {
        "rerun with --resume"
    } else {
        "rerun the import"
    };
    let next = if failure.is_rejection() {
        format!("fix the record and {again}, or skip invalid records with --on-error skip")
    } else {
        again.to_owned()
    };
    if failure.code() == ExitStatus::PeerPending {
        eprintln!(
            "stopped; the peers have confirmed {}",
            counted(totals.records, "record")
        );
        return failure.replace_hint(format!("check tidemark replication status, and {again}"));
    }
    if totals.cells == 0 {
        return failure.hint(next);
    }
    let (records, cells) = (counted(totals.records, "record"), counted(totals.cells, "cell"));
    eprintln!("imported {records} ({cells}) and stopped; {again} to continue");
    failure.hint(next).partial()
}

/// Prints the counters of an import that read all its files.
fn report(totals: &Totals, files: usize, elapsed: Duration, context: &Context) -> Result<()> {
    let seconds = elapsed.as_secs_f64();
    let rate = (totals.cells as f64 / seconds.max(0.001)).round() as u64;
    let fields = [
        ("files", files.into()),
        ("records", totals.records.into()),
        ("cells", totals.cells.into()),
        ("missing", totals.missing.into()),
        ("withheld", totals.withheld.into()),
        ("empty", totals.empty.into()),
        ("routine", totals.routine.into()),
        ("resumed_after", totals.resumed.into()),
        ("skipped", totals.skipped.into()),
        ("replaced", totals.replaced.into()),
        ("seconds", ((seconds * 1_000.0).round() / 1_000.0).into()),
        ("cells_per_second", rate.into()),
    ];
    let printed = print_record(context.format, &fields);
    let skipped = format!("skipped {} in whole or in part", counted(totals.skipped, "record"));
    let replaced = format!(
        "later values for the same cell replaced {}",
        counted(totals.replaced, "reading")
    );
    let separate = "give each device its own row with --row, give local times their --timezone, check --time-column, \
                    or accept the last value with --on-duplicate last";
    match (totals.skipped, totals.replaced) {
        (0, 0) => printed,
        (_, 0) => Err(Failure::new(ExitStatus::Partial, skipped)),
        (0, _) => Err(Failure::new(ExitStatus::Partial, replaced).hint(separate)),
        _ => Err(Failure::new(ExitStatus::Partial, format!("{skipped}, and {replaced}")).hint(separate)),
    }
}
