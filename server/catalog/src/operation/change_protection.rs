//! The `ChangeProtection` command: this region's steps in a table's automatic failover (R27).
//!
//! Each step names the serial that it follows, so one that is repeated or delayed has no effect (INV-114).

use super::change_ownership;
use crate::command::CommandOutput;
use crate::families::stamp::Stamp;
use crate::ownership::{Ownership, OwnershipChange};
use crate::protection::{FailoverReport, Phase, ProtectionChange, TEXT_BYTES_MAX};
use crate::record::TableRecord;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{RegionId, Result, TableId};
use tidemark_runtime::mutant;

type Here<'a> = (RegionId, &'a str);

/// Applies the change, and increments the schema revision if the tablets are affected.
pub(crate) fn apply(state: &mut CatalogState, id: TableId, change: &ProtectionChange, now: Stamp) -> Result<Outcome> {
    let view = &mut state.view;
    let here = (view.region, &view.region_name[..]);
    let Some(table) = view.tables.get_mut(&id) else {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    };
    // A promotion that fails half-way must leave nothing behind.
    let mut next = table.clone();
    next.protection = table.protection_now();
    let applies = next.witness_in_force().is_some() && change_table(&mut next, here, change, now)?;
    if !applies || next == *table {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    let of_schema = |table: &TableRecord| (table.lease_rule(here.0), table.is_yielding());
    next.revision += u64::from(of_schema(&next) != of_schema(table));
    *table = next;
    Ok(Outcome::changed(CommandOutput::Done))
}

/// Returns false if the condition does not hold.
fn change_table(table: &mut TableRecord, here: Here<'_>, change: &ProtectionChange, now: Stamp) -> Result<bool> {
    match change {
        ProtectionChange::Enter {
            epoch,
            serial,
            above,
            phase,
            cause,
        } => {
            if (*epoch, *serial) != (table.protection.epoch, table.protection.serial) {
                return Ok(false);
            }
            if *phase == Phase::Forced {
                force(table, here, now)?;
            }
            table.protection.serial = serial.max(above).saturating_add(1);
            table.protection.phase = *phase;
            table.protection.cause = shortened(cause);
        }
        ProtectionChange::Promote(serial, report) => return promote(table, here, *serial, report, now),
        ProtectionChange::Retire(version) if *version == table.protection.witness_version => {
            table.protection.retiring = None;
        }
        ProtectionChange::Retire(_) => return Ok(false),
        ProtectionChange::Explain(cause) => table.protection.cause = shortened(cause),
    }
    Ok(true)
}

/// A cause may come from a peer or from object storage.
fn shortened(cause: &str) -> String {
    let fits = cause
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= TEXT_BYTES_MAX);
    fits.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect()
}

/// A third region takes the place of the standby in the witness.
fn force(table: &mut TableRecord, here: Here<'_>, now: Stamp) -> Result<()> {
    let from = table.ownership.clone().unwrap_or_default();
    change_ownership::change(table, here, &OwnershipChange::Failover { epoch: from.epoch }, now)?;
    if let Some(ours) = &mut table.ownership
        && let Some(witness) = ours.witness.as_ref().filter(|known| known.partner(here.1).is_none())
    {
        *ours = ours.with_witness(Some(witness.between(here.1, &from.owner_name)), now.ms)?;
    }
    table.protection = table.protection_now();
    table.protection.retiring = None;
    Ok(())
}

fn promote(table: &mut TableRecord, here: Here<'_>, serial: u64, report: &FailoverReport, now: Stamp) -> Result<bool> {
    let (Phase::Claiming { manual }, Some(from)) = (table.protection.phase, table.ownership.clone()) else {
        return Ok(false);
    };
    let is_automatic_failover = !manual && from.owner != here.0;
    let is_withdrawn = serial != table.protection.serial && !mutant!(PromotionIgnoresWithdrawal);
    if is_withdrawn || (is_automatic_failover && table.failover_obstacle(here.0, here.1).is_some()) {
        return Ok(false);
    }
    if manual || (is_automatic_failover && !report.drill) {
        change_ownership::change(table, here, &OwnershipChange::Failover { epoch: from.epoch }, now)?;
    } else {
        // No owner was lost, so max-rpo and the record of a drill stay as they are.
        change_ownership::store(table, change_ownership::promote(&from, here, now.ms)?);
    }
    let Some(ours) = &mut table.ownership else {
        return Ok(false);
    };
    *ours = outbid(ours.clone(), here, report.epoch, now.ms)?;
    if manual || is_automatic_failover {
        ours.add_reports([FailoverReport {
            epoch: ours.epoch,
            from: from.owner_name,
            to: here.1.to_owned(),
            cause: shortened(&report.cause),
            at_ms: now.ms,
            ..*report
        }]);
    }
    Ok(true)
}

/// Repeats a promotion until it has reached `epoch`.
fn outbid(mut ours: Ownership, here: Here<'_>, epoch: u32, at_ms: u64) -> Result<Ownership> {
    while ours.epoch < epoch {
        ours = change_ownership::mark_promoted(change_ownership::take_over(&ours, here)?, at_ms);
    }
    Ok(ours)
}

impl Ownership {
    /// The epoch that a claim of the region `here` creates, if an earlier claim has announced `claimed`.
    ///
    /// Fails with `OPERATION_OUTDATED` once the epochs are used up.
    pub fn epoch_of_claim(&self, here: (RegionId, &str), claimed: u32) -> Result<u32> {
        Ok(outbid(change_ownership::promote(self, here, 0)?, here, claimed, 0)?.epoch)
    }
}
