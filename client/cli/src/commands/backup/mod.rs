//! `tidemark backup`: creates, lists, verifies, prunes and restores backups.

mod counted;

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::live_region::{self, Need};
use crate::output::{Printer, print_record};
use crate::syntax::selection::{CellSelection, NamedRows, Selection};
use crate::syntax::size::format_size;
use crate::syntax::time::{duration_arg, format_time};
use clap::{Args, Subcommand};
use counted::Counted;
use futures::StreamExt;
use serde_json::Value;
use std::cell::Cell;
use std::time::{Duration, Instant};
use tidemark_backup as backups;
use tidemark_backup::{
    Backup, BackupError, BackupId, CHAIN_DEFAULT, CreateOptions, Manifest, PARALLEL_DEFAULT, Progress, RestoreOptions,
    Retention, State, Store,
};
use tidemark_base::shell::quote;
use tidemark_client::Timestamp;

/// The default for `--timeout`, which applies to each page or batch. It outlasts the loss of a node.
const TIMEOUT: Duration = Duration::from_secs(120);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Create),
    List(List),
    Verify(Verify),
    Prune(Prune),
    Restore(Restore),
}

/// Back up a table while it is in use
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark backup create telemetry --to s3://backups/tidemark
  tidemark backup create telemetry --to /mnt/backups --full",
    after_help = "\
If the location has an intact backup of this table from this region, only the changes are uploaded. An interrupted \
backup is resumed. The backup has every write that this region acknowledged before the command started. Credentials \
come from the AWS_*, AZURE_* or GOOGLE_* environment variables. --timeout applies to each page and defaults to 2m."
)]
pub(crate) struct Create {
    /// Table name
    table: String,
    /// Location: a directory, or a file://, s3://, az:// or gs:// URL
    #[arg(long, value_name = "URL")]
    to: String,
    /// Copy everything and start a new chain
    #[arg(long, conflicts_with = "max_chain")]
    full: bool,
    /// Start a new chain once a restore would need more than this many backups
    #[arg(long, value_name = "N", default_value_t = CHAIN_DEFAULT as u16)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    max_chain: u16,
    /// Take a full backup of the table as it was at this time; it needs a history window
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = crate::syntax::time::time_arg)]
    #[arg(conflicts_with = "allow_incomplete")]
    as_of: Option<tidemark_client::Timestamp>,
    /// Back up this region's copy even if it is stale or incomplete; the backup of an incomplete copy is partial
    #[arg(long)]
    allow_incomplete: bool,
    #[command(flatten)]
    parallel: Parallel,
}

#[derive(Debug, Args)]
struct Parallel {
    /// How many tablets to work on at a time
    #[arg(long = "parallel", value_name = "N", default_value_t = PARALLEL_DEFAULT as u16)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    tablets_at_a_time: u16,
}

impl Parallel {
    fn get(&self) -> usize {
        self.tablets_at_a_time.into()
    }
}

#[derive(Debug, Args)]
struct Location {
    /// Location: a directory, or a file://, s3://, az:// or gs:// URL
    #[arg(long, value_name = "URL")]
    from: String,
    /// Only the backups of the tables that have had this name
    #[arg(long, value_name = "TABLE")]
    source: Option<String>,
}

impl Location {
    async fn list(&self) -> Result<(Store, Vec<Backup>)> {
        let store = Store::open(&self.from)?;
        let all = backups::list(&store, self.source.as_deref()).await?;
        Ok((store, all))
    }
}

/// List the backups in a location
#[derive(Debug, Args)]
#[command(
    before_help = "Examples:\n  tidemark backup list --from s3://backups/tidemark",
    after_help = "\
A backup is complete, partial, running, incomplete, offline or damaged. This checks that files exist and have the \
right size; tidemark backup verify reads them. It needs no cluster."
)]
pub(crate) struct List {
    #[command(flatten)]
    location: Location,
}

/// Read backups and compare every file with its checksum
#[derive(Debug, Args)]
#[command(
    before_help = "Examples:\n  tidemark backup verify --from s3://backups/tidemark",
    after_help = "\
Exits 1 if a file is damaged or missing, if the newest backup is offline, or if there is nothing to verify. It needs \
no cluster."
)]
pub(crate) struct Verify {
    #[command(flatten)]
    location: Location,
    /// Only this backup and those that it builds on [default: all finished backups]
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    #[command(flatten)]
    parallel: Parallel,
}

/// Remove old and incomplete backups
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark backup prune --from s3://backups/tidemark --keep 7
  tidemark backup prune --from /mnt/backups --keep-within 30d --dry-run",
    after_help = "\
Keeps the backups that are being taken or restored, and all that a kept backup builds on. Backups count separately for \
each table history and region, and before and after a rollback, and the newest complete one of each always stays. \
Without --keep, --keep-within or --backup, it removes only incomplete backups. It first verifies the newest remaining \
backup of each affected table, and removes nothing if that is damaged. It needs no cluster."
)]
pub(crate) struct Prune {
    #[command(flatten)]
    location: Location,
    /// Keep this many of each table's newest complete backups
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Keep the backups that started within this time
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    keep_within: Option<Duration>,
    /// Remove exactly this backup, even if it is a table's last one; repeatable
    #[arg(long, value_name = "ID", conflicts_with_all = ["keep", "keep_within"])]
    backup: Vec<BackupId>,
    /// Show what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Restore a backup as a new table
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark backup restore --from s3://backups/tidemark --table telemetry_restored
  tidemark backup restore --from s3://backups/tidemark --table telemetry --newest-first
  tidemark backup restore --from /mnt/backups --source telemetry --table archive --no-ttl
  tidemark backup restore --from /mnt/backups --table two_pumps --row pump-1 --row pump-7
  tidemark backup restore --from /mnt/backups --table pumps --prefix pump- --since 2026-03-01T00:00:00Z",
    after_help = "\
The table is loaded under a temporary name and renamed once its counts agree with the backup. After an interruption, \
the same command continues, unless --since or --until is a relative time. The table has the settings of the \
original. It is a new history, and is not replicated. The cluster may have any size. --timeout applies to each batch and \
defaults to 2m."
)]
pub(crate) struct Restore {
    #[command(flatten)]
    location: Location,
    /// Name of the new table, which must not exist
    #[arg(long, value_name = "NEW")]
    table: String,
    /// The backup to restore [default: the newest that is not partial, if all are of one history and region]
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    /// Choose among the backups of this region; required if the location has several
    #[arg(long, value_name = "REGION", conflicts_with = "backup")]
    source_region: Option<String>,
    #[command(flatten)]
    named: NamedRows,
    /// Only rows whose key starts with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Start key (inclusive)
    #[arg(long)]
    start: Option<String>,
    /// End key (exclusive)
    #[arg(long)]
    end: Option<String>,
    /// Only cells with a timestamp at or after this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// Only cells with a timestamp before this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    until: Option<String>,
    /// Give the table its name once the last day is loaded. It then takes writes while the older days load, and a read
    /// that needs those fails
    #[arg(long, conflicts_with = "until")]
    newest_first: bool,
    /// Create the families without TTLs, which also restores the cells that have expired since the backup
    #[arg(long)]
    no_ttl: bool,
    /// Create at most this many tablets [default: as many as the source had]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    tablets: Option<u16>,
    #[command(flatten)]
    parallel: Parallel,
}

impl Restore {
    fn options(&self) -> Result<RestoreOptions> {
        let selection = Selection {
            named: self.named.clone(),
            prefix: self.prefix.clone(),
            start: self.start.clone(),
            end: self.end.clone(),
            cells: CellSelection {
                since: self.since.clone(),
                until: self.until.clone(),
                ..CellSelection::default()
            },
            ..Selection::default()
        };
        Ok(RestoreOptions {
            table: self.table.clone(),
            rows: selection.ranges()?,
            timestamps: selection.cells.timestamps()?,
            without_ttl: self.no_ttl,
            newest_first: self.newest_first,
            tablets_max: self.tablets.map(usize::from),
            parallel: self.parallel.get(),
        })
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let code = match error {
            BackupError::Client(error) => return error.into(),
            BackupError::Unfinished { cause, action } => return Failure::from(*cause).replace_hint(action),
            BackupError::Store { .. } | BackupError::Offline { .. } => ExitStatus::Unavailable,
            BackupError::Damaged { .. }
            | BackupError::Immutable { .. }
            | BackupError::Unsupported { .. }
            | BackupError::Rejected { .. } => ExitStatus::Rejected,
        };
        Failure::new(code, error.to_string()).hint(error.action())
    }
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Create(command) => create(command, context).await,
        Command::List(command) => list(command, context).await,
        Command::Verify(command) => verify(command, context).await,
        Command::Prune(command) => prune(command, context).await,
        Command::Restore(command) => restore(command, context).await,
    }
}

/// Prints a line every few seconds.
fn show_progress(verb: &'static str) -> impl Fn(Progress) {
    let shown_at = Cell::new(Instant::now());
    move |progress| {
        if shown_at.get().elapsed() >= PROGRESS_INTERVAL {
            shown_at.set(Instant::now());
            let Progress {
                parts_done,
                parts,
                cells,
                ..
            } = progress;
            eprintln!("{verb} {cells} cells; {parts_done} of {parts} tablets done");
        }
    }
}

/// Like [`show_progress`], and says at once when the table can be used.
fn show_restore_progress(table: &str) -> impl Fn(Progress) {
    let (shown_at, was_open) = (Cell::new(Instant::now()), Cell::new(false));
    move |progress| {
        let opens = progress.is_open && !was_open.replace(true);
        if !opens && shown_at.get().elapsed() < PROGRESS_INTERVAL {
            return;
        }
        shown_at.set(Instant::now());
        let cells = progress.cells;
        match progress.loaded_from_micros {
            Some(i64::MIN) => eprintln!(
                "restored {cells} cells; counted {} of {} tablets",
                progress.parts_done, progress.parts
            ),
            Some(from) if opens => eprintln!(
                "table {table} now takes writes, and reads from {} on",
                format_time(from)
            ),
            Some(from) if from < Timestamp::now().as_micros() => {
                eprintln!("restored {cells} cells; complete from {} on", format_time(from));
            }
            _ => eprintln!("restored {cells} cells"),
        }
    }
}

/// Completes at the first Ctrl-C or SIGTERM. A second one ends the process, so that cleaning up cannot delay that.
fn interrupted() -> Result<impl Future<Output = ()>> {
    let mut requests = crate::signals::stop_requests()?;
    let (sender, receiver) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let mut sender = Some(sender);
        while requests.next().await.is_some() {
            match sender.take() {
                Some(sender) => _ = sender.send(()),
                None => std::process::exit(ExitStatus::Rejected as i32),
            }
        }
    });
    Ok(async move { _ = receiver.await })
}

fn kind(manifest: &Manifest) -> &'static str {
    if manifest.as_of_micros.is_some() {
        "as-of"
    } else if manifest.chain.is_empty() {
        "full"
    } else {
        "incremental"
    }
}

fn started(id: &BackupId) -> String {
    format_time(id.started_ms() * 1_000)
}

fn warn_if_partial(manifest: &Manifest) {
    if let Some(gap) = &manifest.partial {
        let (id, region) = (&manifest.id, &manifest.source.region);
        eprintln!("warning: backup {id} is partial, because the copy in {region} was incomplete: {gap}");
    }
}

async fn create(create: Create, context: &Context) -> Result<()> {
    let store = Store::open(&create.to)?;
    let client = live_region::connect(context, context.timeout_or(TIMEOUT), Need::Copy(&create.table)).await?;
    context.watch_reads(&client);
    let options = CreateOptions {
        chain_max: if create.full { 1 } else { create.max_chain.into() },
        parallel: create.parallel.get(),
        allow_incomplete: create.allow_incomplete,
        as_of: create.as_of,
    };
    let progress = show_progress("copied");
    let created = backups::create(&client, &create.table, &store, options, &progress, interrupted()?).await?;
    for note in &created.notes {
        eprintln!("note: {note}");
    }
    let manifest = &created.manifest;
    warn_if_partial(manifest);
    if let Some(lag) = &created.lag {
        let extent = match lag.complete_through_micros {
            Some(micros) => format!("is complete only through {}", format_time(micros)),
            None => "may lack writes, because the RPO is unknown".to_owned(),
        };
        let (region, primary, table) = (&manifest.source.region, &lag.primary, &create.table);
        eprintln!("warning: {region} is a standby of {primary}, and the backup {extent}");
        eprintln!("note: for the cause, run: tidemark replication status {table}");
    }
    eprintln!("stored {} in {}", format_size(manifest.bytes), store.url());
    let fields = [
        ("backup", manifest.id.to_string().into()),
        ("kind", kind(manifest).into()),
        ("base", manifest.chain.last().map(BackupId::to_string).into()),
        ("cells", manifest.cells.into()),
        ("bytes", manifest.bytes.into()),
    ];
    print_record(context.format, &fields)
}

fn is_offline(backup: &Backup) -> bool {
    matches!(backup.state, State::Offline { .. })
}

async fn list(list: List, context: &Context) -> Result<()> {
    let (store, all) = list.location.list().await?;
    if all.is_empty() {
        eprintln!("found no backups in {}", store.url());
    }
    let columns = [
        "backup",
        "table",
        "history",
        "sequence",
        "region",
        "state",
        "started",
        "kind",
        "chain",
        "cells",
        "table_cells",
        "bytes",
    ];
    if let Some(Err(error)) = all.iter().rfind(|backup| is_offline(backup)).map(Backup::complete) {
        eprintln!("note: {error}");
    }
    let mut printer = Printer::stdout(context.format, &columns)?;
    for backup in &all {
        if let State::Damaged { file, problem } = &backup.state {
            eprintln!("warning: backup {} is damaged: {file} {problem}", backup.id);
        }
        let manifest = backup.manifest.as_ref();
        printer.push(vec![
            backup.id.to_string().into(),
            backup.id.table().into(),
            backup.history().into(),
            backup.source.as_ref().map(|_| backup.sequence).into(),
            backup.source.as_ref().map(|source| source.region.as_str()).into(),
            backup.state.name().into(),
            started(&backup.id).into(),
            manifest.map(kind).into(),
            manifest.map(|manifest| manifest.chain.len() + 1).into(),
            manifest.map(|manifest| manifest.cells).into(),
            manifest.and_then(Manifest::table_cells).into(),
            manifest.map(|manifest| manifest.bytes).into(),
        ])?;
    }
    printer.finish()
}

async fn verify(verify: Verify, context: &Context) -> Result<()> {
    let (counted, store, all) = Counted::fetch_and_list(context, &verify.location).await?;
    let is_finished = |backup: &&Backup| !matches!(backup.state, State::Running | State::Incomplete);
    let chosen: Vec<&Backup> = match &verify.backup {
        Some(id) => vec![backups::select(&store, &all, Some(id), None)?],
        None => all.iter().filter(is_finished).collect(),
    };
    if chosen.is_empty() {
        counted.report_lost(context, &store, &all, &[]).await;
        let message = format!("found no complete backup in {}", store.url());
        let hint = format!("tidemark backup list --from {}", quote(store.url()));
        return Err(Failure::new(ExitStatus::Rejected, message).hint(hint));
    }
    let progress = show_progress("verified");
    let results = backups::verify(&store, &all, &chosen, verify.parallel.get(), &progress).await?;
    let mut printer = Printer::stdout(context.format, &["backup", "result", "problem"])?;
    for result in &results {
        if let Some(why) = &result.offline {
            printer.push(vec![
                result.id.to_string().into(),
                "offline".into(),
                why.as_str().into(),
            ])?;
        } else if result.problems.is_empty() {
            printer.push(vec![result.id.to_string().into(), "intact".into(), Value::Null])?;
        }
        for problem in &result.problems {
            printer.push(vec![
                result.id.to_string().into(),
                "damaged".into(),
                problem.as_str().into(),
            ])?;
        }
    }
    printer.finish()?;
    let damaged = results.iter().filter(|result| !result.problems.is_empty());
    let damaged: Vec<&BackupId> = damaged.map(|result| &result.id).collect();
    counted.report_lost(context, &store, &all, &damaged).await;
    require_intact(&results)?;
    require_newest_online(&results)
}

/// Older backups may be in an archive tier on purpose.
fn require_newest_online(results: &[backups::Verified]) -> Result<()> {
    let newest = results.iter().max_by_key(|result| result.id.started_ms());
    let Some(backups::Verified {
        id, offline: Some(why), ..
    }) = newest
    else {
        return Ok(());
    };
    Err(
        Failure::new(ExitStatus::Rejected, format!("backup {id} cannot be verified: {why}"))
            .hint("rehydrate it or check the permissions, or take a new backup with tidemark backup create --full"),
    )
}

fn require_intact(results: &[backups::Verified]) -> Result<()> {
    let damaged = results
        .iter()
        .rev()
        .find_map(|result| Some((&result.id, result.problems.first()?)));
    let Some((id, problem)) = damaged else { return Ok(()) };
    let message = format!("backup {id} cannot be restored: {problem}");
    let has_successor = results.iter().any(|later| {
        let is_intact = later.problems.is_empty() && later.offline.is_none();
        is_intact && later.id.table() == id.table() && later.id.started_ms() > id.started_ms()
    });
    let hint = if has_successor {
        "a later backup is intact; replace the file from a copy, or remove the damaged backups with tidemark backup \
         prune --from URL --backup ID"
    } else {
        "replace the file from a copy, or take a new backup with tidemark backup create --full"
    };
    Err(Failure::new(ExitStatus::Rejected, message).hint(hint))
}

impl Prune {
    fn retention(&self) -> Retention {
        if !self.backup.is_empty() {
            return Retention::AllExcept(self.backup.clone());
        }
        let within_ms = |within: Duration| i64::try_from(within.as_millis()).unwrap_or(i64::MAX);
        Retention::Policy {
            newest: match (self.keep, self.keep_within) {
                (None, None) => usize::MAX,
                (keep, _) => keep.unwrap_or(1) as usize,
            },
            since_ms: self
                .keep_within
                .map(|within| Timestamp::now().as_micros() / 1_000 - within_ms(within)),
        }
    }
}

/// Whether this is the newest complete backup of a line that another line of its history and region has followed.
fn precedes_rollback(all: &[Backup], backup: &Backup) -> bool {
    let is_in_line = |manifest: &&Manifest| manifest.as_of_micros.is_none();
    let Some(manifest) = backup
        .manifest
        .as_ref()
        .filter(is_in_line)
        .filter(|_| backup.state == State::Complete)
    else {
        return false;
    };
    let (history, region, line) = manifest.lineage();
    let later = all
        .iter()
        .filter(|other| other.state == State::Complete && other.sequence > backup.sequence);
    let mut lineages = later.filter_map(|other| other.manifest.as_ref().filter(is_in_line).map(Manifest::lineage));
    lineages
        .find(|next| (next.0, next.1) == (history, region))
        .is_some_and(|next| next.2 != line)
}

async fn prune(prune: Prune, context: &Context) -> Result<()> {
    let (counted, store, all) = Counted::fetch_and_list(context, &prune.location).await?;
    let retention = prune.retention();
    let plan = backups::plan_prune(&all, &retention)?;
    let (mut removed, mut immutable) = (plan.remove.clone(), Vec::new());
    if !prune.dry_run && !removed.is_empty() {
        let doomed = all.iter().filter(|backup| removed.contains(&backup.id));
        let describe = |backup: &Backup| format!("removes {} ({})", backup.id, backup.state.name());
        let mut consequences: Vec<String> = doomed.map(describe).collect();
        for source in &plan.emptied {
            let (table, region) = (&source.table, &source.region);
            consequences.push(format!(
                "removes the last complete backup of a history of table {table} from region {region}, or the last one \
                 from before a rollback"
            ));
        }
        confirm(&format!("pruning {}", store.url()), &consequences, prune.yes)?;
        let (table, progress) = (prune.location.source.as_deref(), show_progress("verified"));
        let pruned = backups::prune(&store, table, &retention, &plan, &progress).await;
        // Even one that fails can have removed a backup, or found damage.
        counted.report_lost(context, &store, &all, &[]).await;
        backups::Pruned { removed, immutable } = pruned?;
    } else if !prune.dry_run {
        counted.report_lost(context, &store, &all, &[]).await;
    }
    for backup in all.iter().filter(|backup| !removed.contains(&backup.id)) {
        let id = &backup.id;
        if immutable.contains(id) {
            eprintln!("note: {id} and its chain stay: the immutable container still protects some of its files");
        } else if backup.state == State::Running || backup.is_being_restored {
            eprintln!("note: {id} and its chain stay: it was being taken or restored in the last 15 minutes");
        } else if backup.manifest.is_none() && backup.state != State::Incomplete && !backup.is_opaque() {
            eprintln!("note: {id} and its chain stay until you name it with --backup: its manifest is unreadable");
        } else if precedes_rollback(&all, backup) {
            eprintln!("note: {id} stays: it is the last backup from before a rollback or a rebuild of its region");
        }
    }
    let opaque = all
        .iter()
        .filter(|it| it.is_opaque() && !removed.contains(&it.id))
        .count();
    if opaque > 0 {
        eprintln!(
            "note: {opaque} backups with unreadable manifests stay until you name them with --backup, and so do the \
             backups that they may build on"
        );
    }
    let verb = if prune.dry_run { "would remove" } else { "removed" };
    eprintln!("{verb} {} of {} backups", removed.len(), all.len());
    let mut printer = Printer::stdout(context.format, &["backup"])?;
    for id in removed {
        printer.push(vec![id.to_string().into()])?;
    }
    printer.finish()?;
    // A schedule gets to them in time, but whoever names a backup expects it to be gone.
    match (retention, immutable.first()) {
        (Retention::AllExcept(_), Some(id)) => {
            let file = format!("{}/{id}", store.url());
            Err(backups::BackupError::Immutable { file }.into())
        }
        _ => Ok(()),
    }
}

async fn restore(restore: Restore, context: &Context) -> Result<()> {
    let options = restore.options()?;
    let (store, all) = restore.location.list().await?;
    let region = restore.source_region.as_deref();
    let manifest = backups::select(&store, &all, restore.backup.as_ref(), region)?.complete()?;
    let (id, source) = (&manifest.id, &manifest.source);
    let client = context.client_with_timeout(context.timeout_or(TIMEOUT)).await?;
    eprintln!(
        "restoring {id}: table {} of region {} in cluster {}, as of {}",
        source.table,
        source.region,
        source.cluster,
        manifest.as_of_micros.map_or_else(|| started(id), format_time)
    );
    warn_if_partial(manifest);
    let of_history = |other: &&Backup| restore.backup.is_none() && other.history() == Some(&source.history);
    for other in all.iter().filter(of_history) {
        if other.sequence > manifest.sequence && other.state != State::Complete {
            eprintln!("note: the newer backup {} is {}", other.id, other.state.name());
        } else if other.sequence > manifest.sequence
            && other
                .manifest
                .as_ref()
                .is_some_and(|other| other.as_of_micros.is_some())
        {
            eprintln!(
                "note: the newer backup {} is as of an earlier time; choose it with --backup",
                other.id
            );
        } else if precedes_rollback(&all, other) {
            eprintln!(
                "note: the older backup {} may have writes that a rollback or a rebuild has lost",
                other.id
            );
        }
    }
    let progress = show_restore_progress(&restore.table);
    let warn = |cause| eprintln!("warning: pause any prune of this location, which cannot see this restore: {cause}");
    let restored = backups::restore(&client, &store, manifest, &options, &progress, warn, interrupted()?).await?;
    if restored.resumed {
        eprintln!("note: resumed an interrupted restore");
    }
    if let Some(cells) = restored.expired_cells.filter(|cells| *cells > 0 && !restore.no_ttl) {
        eprintln!("warning: {cells} of the cells have expired since the backup; to see them, restore with --no-ttl");
    }
    let named = options.rows.len() as u64;
    if !restore.named.keys.is_empty() && restored.rows < named {
        let found = restored.rows;
        eprintln!("warning: the backup has selected cells of only {found} of the {named} rows that you named");
    }
    for note in &restored.notes {
        eprintln!("note: {note}");
    }
    for table in &restored.leftovers {
        eprintln!("note: unless another restore is running, drop its temporary table: tidemark table drop {table}");
    }
    let fields = [
        ("table", restore.table.as_str().into()),
        ("backup", id.to_string().into()),
        ("rows", restored.rows.into()),
        ("cells", restored.cells.into()),
        ("expired_cells", restored.expired_cells.into()),
    ];
    print_record(context.format, &fields)
}
