//! `tidemark dr switchover`: moves the ownership of tables to another region without loss.

use super::status::millis;
use super::tables::{CONCURRENCY, Tables, conclude};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::live_region::Need;
use crate::output::Printer;
use crate::syntax::time::duration_arg;
use clap::Args;
use futures::StreamExt;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, ErrorKind, Reason, SwitchoverOutcome};

/// How long the command tries to connect again after it has lost its connection.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// How often a table's request is sent on a new connection. Each may pause the writes again, so there are few.
const RECONNECTS_MAX: usize = 2;

/// Move the ownership of tables to another region without losing a write
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr switchover telemetry --to west
  tidemark dr switchover --all --to east --yes    # fail back",
    after_help = "\
Run it in any region of the tables. Writes pause until the new owner has all of them. If it cannot catch up, the \
switchover rolls back. Each table moves on its own, and the command is safe to repeat."
)]
pub(crate) struct Switchover {
    #[command(flatten)]
    tables: Tables,
    /// The region that takes over
    #[arg(long, value_name = "REGION")]
    to: String,
    /// Roll back if writes have been paused for this long
    #[arg(long, default_value = "10s", value_parser = duration_arg)]
    catch_up_timeout: Duration,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(switchover: Switchover, context: &Context) -> Result<()> {
    let admin = context.live_admin(Need::Tables(&switchover.tables.names)).await?;
    let tables = switchover.tables.resolve(&admin, |t| !t.peers.is_empty()).await?;
    let consequences = [format!(
        "writes that need the owner pause until {} has caught up, for at most {:?}",
        switchover.to, switchover.catch_up_timeout
    )];
    let action = format!("switching {} over to {}", tables.join(", "), switchover.to);
    confirm(&action, &consequences, switchover.yes)?;

    let switches = tables.iter().map(|table| switch(&admin, table, &switchover, context));
    let outcomes: Vec<_> = futures::stream::iter(switches).buffered(CONCURRENCY).collect().await;
    let (mut records, mut failures) = (Vec::new(), Vec::new());
    for (table, outcome) in tables.iter().zip(outcomes) {
        match outcome {
            Ok(outcome) => records.push((table, outcome)),
            Err(failure) => failures.push((table.clone(), failure)),
        }
    }
    let printed = print(&records, context);
    conclude("switchover", tables.len(), failures).and(printed)
}

fn print(records: &[(&String, SwitchoverOutcome)], context: &Context) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let columns = ["table", "from", "owner", "mode", "epoch", "paused_ms"];
    let mut printer = Printer::stdout(context.format, &columns)?;
    for (table, outcome) in records {
        printer.push(vec![
            table.as_str().into(),
            outcome.from.as_str().into(),
            outcome.ownership.owner.as_str().into(),
            outcome.ownership.mode.to_string().into(),
            outcome.ownership.epoch_number().into(),
            (!outcome.paused.is_zero()).then(|| millis(outcome.paused)).into(),
        ])?;
    }
    printer.finish()
}

/// Switches one table over. A load balancer that follows the owner closes the connection meanwhile, and then leads to
/// another region, which the client refuses to use. So the request is repeated with a new client.
async fn switch(admin: &Admin, table: &str, switchover: &Switchover, context: &Context) -> Result<SwitchoverOutcome> {
    let (to, catch_up_timeout) = (&switchover.to, Some(switchover.catch_up_timeout));
    let mut outcome = admin.switchover(table, to, catch_up_timeout).await;
    for _ in 0..RECONNECTS_MAX {
        let Err(error) = &outcome else { break };
        if !is_disconnection(error.kind(), error.reason()) {
            break;
        }
        context.verbose(&format!("connecting again for the switchover of {table}: {error}"));
        let Some(admin) = reconnect(context).await else { break };
        outcome = admin.switchover(table, to, catch_up_timeout).await;
    }
    outcome.map_err(|error| Failure::from(error).hint(format!("tidemark dr status {table}")))
}

fn is_disconnection(kind: ErrorKind, reason: Reason) -> bool {
    kind == ErrorKind::UnknownOutcome || matches!(reason, Reason::WrongCluster | Reason::NodeUnreachable)
}

async fn reconnect(context: &Context) -> Option<Admin> {
    let (started, timeout) = (Instant::now(), context.timeout_or(RECONNECT_TIMEOUT));
    while started.elapsed() < timeout {
        if let Ok(admin) = context.admin().await {
            return Some(admin);
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
    None
}
