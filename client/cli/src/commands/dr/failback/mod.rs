//! `tidemark dr failback`: runs [`tidemark_client::failback`], asks for confirmation, and prints what it does.

mod late;

use super::drill::remove_probes;
use super::tables::{Tables, conclude};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::live_region::Need;
use crate::output::Printer;
use crate::stderr::say;
use crate::syntax::size::rate_arg;
use clap::Args;
use futures::future::LocalBoxFuture;
use serde_json::Value;
use std::io::Write;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use tidemark_client::failback::{Event, Operator, Outcome, Procedure, REQUEST_DEADLINE, Route, Task};
use tidemark_client::{Client, ProcedureError, ReviewList};

const COLUMNS: [&str; 9] = [
    "table",
    "from",
    "owner",
    "resynced",
    "verified_cells",
    "late_writes",
    "late_writes_files",
    "salvaged_cells",
    "throttle_restored",
];

/// Return the tables that a failover moved: wait for the region, or rebuild and verify it, and switch back
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr failback --all --dry-run
  tidemark dr failback --all
  tidemark dr failback telemetry --late-writes /srv/late --timeout 2h --yes",
    after_help = "\
Run it with the addresses of any region that has the tables. It shows its plan and asks once. It gives up on a table \
that makes no progress for a minute (10 during a copy), or at --timeout if one is given, and continues with the \
others. It is safe to interrupt, and to repeat on any machine."
)]
pub(crate) struct Failback {
    #[command(flatten)]
    tables: Tables,
    /// Directory in which the late writes are saved, one JSON lines file per list, and the progress of a verification
    #[arg(long, value_name = "DIR", default_value = "late-writes")]
    late_writes: PathBuf,
    /// Stored bytes per second that the verification of a rebuilt table reads in each region; no limit by default
    #[arg(long, value_name = "SIZE", value_parser = rate_arg)]
    verify_rate: Option<u64>,
    /// Do everything but switch back: the tables belong to their present owner from now on
    #[arg(long)]
    stay: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Gives the procedure the command's connection settings, its directory and stderr.
struct Terminal<'a> {
    context: &'a Context,
    late_writes: &'a Path,
}

impl Terminal<'_> {
    fn progress_file(&self, key: &str) -> PathBuf {
        self.late_writes.join(format!(".verify-{key}"))
    }
}

/// The file is synced before it gets its name, because an empty file means that the regions are equal.
fn replace_file(directory: &Path, path: &Path, content: &[u8]) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let mut draft = tempfile::NamedTempFile::new_in(directory)?;
    draft.write_all(content)?;
    draft.as_file().sync_data()?;
    draft.persist(path)?;
    Ok(())
}

impl Operator for Terminal<'_> {
    fn connect(&self, route: Route) -> LocalBoxFuture<'_, std::result::Result<Client, ProcedureError>> {
        Box::pin(async move {
            let client = match route {
                Route::Configured(region) => self.context.client_of_region(REQUEST_DEADLINE, region).await,
                Route::Registered(peer) => self.context.client_of_peer(REQUEST_DEADLINE, &peer).await,
            };
            client.map_err(ProcedureError::from)
        })
    }

    fn save_late_writes<'a>(
        &'a self,
        table: &'a str,
        region: &'a str,
        list: ReviewList,
    ) -> LocalBoxFuture<'a, std::result::Result<String, ProcedureError>> {
        Box::pin(async move {
            let path = late::save(table, region, list, self.late_writes).await;
            path.map_err(ProcedureError::from)
        })
    }

    fn load_progress(&self, key: &str) -> Option<Vec<u8>> {
        std::fs::read(self.progress_file(key)).ok()
    }

    fn save_progress(&self, key: &str, progress: Option<&[u8]>) {
        let path = self.progress_file(key);
        let Some(progress) = progress else {
            // A file that stays is harmless, because no later failback has the same key.
            let _ = std::fs::remove_file(path);
            return;
        };
        if let Err(error) = replace_file(self.late_writes, &path, progress) {
            self.context
                .verbose(&format!("cannot save the progress in {}: {error}", path.display()));
        }
    }

    fn report(&self, table: &str, event: Event<'_>) {
        match event {
            Event::Progress(text) => say(format_args!("{table}: {text}")),
            Event::Salvaged { region, peer, cells } => {
                let flags = peer.map(|peer| format!(" {}", self.context.peer_flags(peer)));
                let export = format!("tidemark{} review export", flags.unwrap_or_default());
                say(format_args!(
                    "{table}: the salvage list of {region} has {cells} cells; run: {export} {table} --kind salvage"
                ));
            }
        }
    }
}

pub(super) async fn run(command: Failback, context: &Context) -> Result<()> {
    let terminal = Terminal {
        context,
        late_writes: &command.late_writes,
    };
    let verify_rate = command.verify_rate.and_then(NonZeroU64::new);
    let procedure = Procedure::new(&terminal, context.regions()?).verify_rate(verify_rate);
    let selection = procedure.select(&command.tables.names, command.stay).await?;
    selection
        .notes
        .iter()
        .for_each(|note| say(format_args!("warning: {note}")));
    if selection.tasks.is_empty() {
        nothing_to_do(&selection.doubts, &command.tables.names, context).await?;
        return clear_drills(&command, context).await;
    }
    let (tasks, total) = (&selection.tasks, selection.tasks.len());
    let plans = procedure.plan(tasks).await;
    if command.dry_run {
        confirm("failing back (dry run)", &consequences(tasks, &plans, &command), true)?;
        let record = |(task, plan): (&Task, String)| [&task.table, &task.owner, &task.to, &plan].map(String::clone);
        let records = tasks
            .iter()
            .zip(plans)
            .map(|planned| record(planned).map(Value::from).to_vec());
        return print(&["table", "from", "to", "plan"], records.collect(), context);
    }
    confirm("failing back", &consequences(tasks, &plans, &command), command.yes)?;

    let (mut records, mut failures) = (Vec::new(), Vec::new());
    for (task, result) in procedure.execute(tasks, context.global.timeout).await {
        match result {
            Ok(outcome) => records.extend(output_record(&task, outcome)),
            Err(error) => failures.push((task.table.clone(), Failure::from(error).hint(task.command()))),
        }
    }
    if failures.is_empty() {
        // A region that was down when the plan was made may have taken over other tables.
        let left = procedure.select(&command.tables.names, command.stay).await?.tasks;
        let unplanned = left.into_iter().filter(|task| task.record.is_some()).map(|task| {
            let failure = Failure::new(ExitStatus::Partial, format!("{} still needs a failback", task.table));
            (task.table.clone(), failure.hint(task.command()))
        });
        failures.extend(unplanned);
    }
    let printed = print(&COLUMNS, records, context);
    let total = total
        + failures
            .iter()
            .filter(|(name, _)| tasks.iter().all(|task| task.table != *name))
            .count();
    conclude("failback", total, failures)?;
    clear_drills(&command, context).await.and(printed)
}

/// Drops the family that a killed or failed drill has left in a table.
async fn clear_drills(command: &Failback, context: &Context) -> Result<()> {
    if command.dry_run {
        return Ok(());
    }
    let names = &command.tables.names;
    let admin = context.live_admin(Need::Tables(names)).await?;
    for table in admin.list_tables().await? {
        let is_selected = names.is_empty() || names.contains(&table.name);
        if is_selected && table.ownership.is_some() {
            let removed = remove_probes(&admin, &table.name).await;
            let operation = format!("{} is back to normal, but keeps the probes of a drill", table.name);
            removed.map_err(|failure| failure.context(&operation).partial())?;
        }
    }
    Ok(())
}

async fn nothing_to_do(doubts: &[String], tables: &[String], context: &Context) -> Result<()> {
    if let Some(doubt) = doubts.first() {
        let message = format!("found nothing to fail back, but {doubt}");
        return Err(Failure::new(ExitStatus::Unavailable, message).hint("tidemark dr status"));
    }
    // An earlier run may have been interrupted after its switchover, while it waited for the protection.
    let names: Vec<&str> = tables.iter().map(String::as_str).collect();
    let status = context
        .live_admin(Need::Tables(tables))
        .await?
        .dr_status(&names)
        .await?;
    for table in &status.tables {
        if let Some(protection) = table.protection.as_ref().filter(|protection| !protection.protected) {
            let message = format!(
                "found nothing to fail back, but {} is not protected: {}",
                table.table, protection.cause
            );
            return Err(Failure::new(ExitStatus::Unavailable, message).hint("tidemark dr status"));
        }
    }
    say("nothing to fail back: no failover or drill is left to undo");
    Ok(())
}

fn consequences(tasks: &[Task], plans: &[String], command: &Failback) -> Vec<String> {
    let plans = tasks.iter().zip(plans);
    let mut lines: Vec<String> = plans.map(|(task, plan)| format!("{}: {plan}", task.table)).collect();
    lines.extend([
        "a region that turns out to be rolled back, expired or redeployed is resynced from the owner: writes that only \
         it has are merged or salvaged; a redeployed one has no earlier history, so undo any mistake first"
            .to_owned(),
        "a redeployed region takes the place of the old cluster; its peers are registered there and granted the tables"
            .to_owned(),
        format!("late writes are saved in {}, and then cleared", command.late_writes.display()),
    ]);
    lines.extend((!command.stay).then(|| "writes that need the owner pause briefly at the switchover".to_owned()));
    lines
}

/// The output record of a table that is back to normal; `None` if there was nothing to do.
fn output_record(task: &Task, outcome: Outcome) -> Option<Vec<Value>> {
    let is_news = task.record.is_some() || outcome.resyncs > 0;
    is_news.then_some(vec![
        task.table.as_str().into(),
        task.owner.as_str().into(),
        task.to.as_str().into(),
        (outcome.resyncs > 0).into(),
        outcome.verified_cells.into(),
        outcome.late_writes.into(),
        outcome.late_writes_saved_in.into(),
        outcome.salvaged_cells.into(),
        outcome.is_throttle_restored.into(),
    ])
}

fn print(columns: &[&str], records: Vec<Vec<Value>>, context: &Context) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let mut printer = Printer::stdout(context.format, columns)?;
    records.into_iter().try_for_each(|record| printer.push(record))?;
    printer.finish()
}
