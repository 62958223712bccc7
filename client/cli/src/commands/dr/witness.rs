//! `tidemark dr witness`: turns automatic failover on or off, and waits until that has taken effect.

use super::tables::{Tables, conclude};
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::live_region::{self, Need};
use crate::output::Printer;
use clap::Args;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Ownership, Reason, TableDrStatus, Witness};

/// The default timeout of a request, and of the wait afterwards.
const TIMEOUT: Duration = Duration::from_secs(30);
const USUAL_WAIT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fail over without an operator, with object storage as the tie-breaker
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr witness --all --at az://witness/production
  tidemark dr witness telemetry --standby west --at s3://tidemark-witness/production
  tidemark dr witness telemetry --off",
    after_help = "\
The standby takes over a few seconds after the owner has failed, unless it would lose more than the table's max-rpo \
(default: 30 s). Put the witness in a third region. The nodes use it, with the credentials in their own environment. \
If the standby and the witness are both lost, writes stop. Tables that are replicated later inherit the witness."
)]
pub(crate) struct SetWitness {
    #[command(flatten)]
    tables: Tables,
    /// The witness: an s3://, az:// or gs:// URL, or a directory that all nodes share
    #[arg(long, value_name = "URL", required_unless_present = "off", value_parser = url_arg)]
    at: Option<String>,
    /// The region that takes over [default: the table's only other region]
    #[arg(long, value_name = "REGION")]
    standby: Option<String>,
    /// Turn automatic failover off
    #[arg(long, conflicts_with_all = ["at", "standby"])]
    off: bool,
}

/// An empty URL, typically from an unset shell variable, would turn the protection off.
fn url_arg(text: &str) -> std::result::Result<String, String> {
    match text {
        "" => Err("it is empty".to_owned()),
        path if path.starts_with('/') => Ok(format!("file://{path}")),
        url => Ok(url.to_owned()),
    }
}

pub(super) async fn run(set: SetWitness, context: &Context) -> Result<()> {
    let timeout = context.timeout_or(TIMEOUT);
    let admin = live_region::connect(context, timeout, Need::Tables(&set.tables.names))
        .await?
        .admin();
    let tables = set.tables.resolve(&admin, |_| true).await?;
    let witness = set
        .at
        .map(|url| Witness::at(url).standby(set.standby.unwrap_or_default()));
    let (mut changed, mut failures) = (Vec::new(), Vec::new());
    for table in &tables {
        match admin.set_witness(table, witness.clone()).await {
            Ok(()) => changed.push(table.as_str()),
            Err(error) if error.reason() == Reason::WitnessUnusable && changed.is_empty() => return Err(error.into()),
            Err(error) => failures.push((table.clone(), error.into())),
        }
    }
    if changed.is_empty() {
        return conclude("change", tables.len(), failures);
    }
    eprintln!("waiting until the regions have applied it");
    let statuses = settled(&admin, &changed, set.off, timeout).await?;
    for status in &statuses {
        failures.extend(pending(status, set.off).map(|cause| {
            let failure = Failure::new(
                ExitStatus::Rejected,
                format!("the setting is stored, but not in effect yet: {cause}"),
            );
            (
                status.table.clone(),
                failure.hint("it takes effect by itself once that has cleared: tidemark dr status"),
            )
        }));
    }
    let printed = print(statuses, context);
    conclude("change", tables.len(), failures).and(printed)
}

/// Waits until a table that has a witness would fail over by itself.
pub(super) async fn wait_until_protected(admin: &Admin, table: &str, timeout: Duration) -> Result<()> {
    for status in settled(admin, &[table], false, timeout).await? {
        if let Some(cause) = pending(&status, false) {
            let failure = Failure::new(ExitStatus::Rejected, format!("{table} is not protected: {cause}"));
            return Err(failure.hint("protection returns by itself once that has cleared: tidemark dr status"));
        }
    }
    Ok(())
}

/// Why the change has not taken effect.
fn pending(status: &TableDrStatus, off: bool) -> Option<String> {
    match &status.protection {
        None if off => None,
        Some(protection) if !protection.protected => Some(protection.cause.clone()),
        Some(_) if !off => None,
        _ => Some("another command has changed the witness".to_owned()),
    }
}

async fn settled(admin: &Admin, tables: &[&str], off: bool, timeout: Duration) -> Result<Vec<TableDrStatus>> {
    let (started, mut shown) = (Instant::now(), BTreeSet::new());
    loop {
        let statuses = admin.dr_status(tables).await?.tables;
        if started.elapsed() >= timeout || statuses.iter().all(|status| pending(status, off).is_none()) {
            return Ok(statuses);
        }
        for cause in statuses.iter().filter_map(|status| pending(status, off)) {
            if started.elapsed() >= USUAL_WAIT && shown.insert(cause.clone()) {
                eprintln!("still waiting: {cause}");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print(statuses: Vec<TableDrStatus>, context: &Context) -> Result<()> {
    let mut printer = Printer::stdout(context.format, &["table", "owner", "standby", "protected", "witness"])?;
    for status in statuses {
        let (owner, protection) = (Ownership::of(&status).owner, status.protection.unwrap_or_default());
        printer.push(vec![
            status.table.into(),
            owner.into(),
            protection.standby.into(),
            protection.protected.into(),
            protection.witness.into(),
        ])?;
    }
    printer.finish()
}
