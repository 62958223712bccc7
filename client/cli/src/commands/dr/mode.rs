//! `tidemark dr mode`: changes a replicated table between active-active and active-passive.

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::Result;
use crate::output::print_record;
use clap::{Args, ValueEnum};
use std::time::Duration;
use tidemark_client::ReplicationMode;

/// The default timeout. The change involves the catalogs and tablets of all regions.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A replication mode as an argument.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Mode {
    /// Every region takes puts and deletes; conditional writes run in the owner
    ActiveActive,
    /// Only the owner takes writes; the other regions serve reads
    ActivePassive,
}

impl From<Mode> for ReplicationMode {
    fn from(mode: Mode) -> ReplicationMode {
        match mode {
            Mode::ActiveActive => ReplicationMode::ActiveActive,
            Mode::ActivePassive => ReplicationMode::ActivePassive,
        }
    }
}

/// Change the mode of a replicated table; its owner stays the same
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark dr mode telemetry active-passive
  tidemark dr mode telemetry active-active",
    after_help = "\
All regions of the table must be reachable. The owner stays the same. Once the table is active-passive, the \
other regions reject writes. `tidemark table describe` shows the owner."
)]
pub(crate) struct SetMode {
    /// Table name
    table: String,
    /// The new mode
    #[arg(value_enum)]
    mode: Mode,
    /// Do not ask for confirmation of active-passive
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(set: SetMode, context: &Context) -> Result<()> {
    let admin = context.admin_with_timeout(context.timeout_or(TIMEOUT)).await?;
    if matches!(set.mode, Mode::ActivePassive) {
        let consequence = "all regions except the table's owner stop taking writes".to_owned();
        confirm(&format!("making {} active-passive", set.table), &[consequence], set.yes)?;
    }
    let ownership = admin.set_mode(&set.table, set.mode.into()).await?;
    let fields = [
        ("table", set.table.into()),
        ("mode", ownership.mode.to_string().into()),
        ("owner", ownership.owner.as_str().into()),
        ("epoch", ownership.epoch_number().into()),
    ];
    print_record(context.format, &fields)
}
