//! The `ChangeOwnership` command: switchover, failover, mode changes, and what peers report (R20 to R22).

use crate::command::CommandOutput;
use crate::families::stamp::Stamp;
use crate::ownership::{Ownership, OwnershipChange, Promotion, Switchover};
use crate::protection::Witness;
use crate::record::TableRecord;
use crate::state::{CatalogState, Outcome};
use tidemark_base::{Error, ErrorKind, Reason, RegionId, ReplicationMode, Result, TableId};

/// How many failovers an owner outbids when it promotes itself again, because it cannot ask its peers about them.
const UNSEEN_FAILOVERS_MAX: usize = 7;

/// Applies the change, and increments the schema revision if it has an effect.
pub(crate) fn apply(state: &mut CatalogState, id: TableId, change: &OwnershipChange, now: Stamp) -> Result<Outcome> {
    let view = &mut state.view;
    let dropped = || Error::new(ErrorKind::NotFound, Reason::TableNotFound, "the table was dropped");
    let table = view.tables.get_mut(&id).ok_or_else(dropped)?;
    self::change(table, (view.region, &view.region_name), change, now)
}

pub(super) fn change(
    table: &mut TableRecord,
    here: (RegionId, &str),
    change: &OwnershipChange,
    now: Stamp,
) -> Result<Outcome> {
    let next = match &table.ownership {
        Some(ours) => changed(table, ours, here, change, now.ms)?,
        None if matches!(change, OwnershipChange::Merge(_)) => return Ok(Outcome::unchanged(CommandOutput::Done)),
        None => return Err(conflict(table, "the table has no owner")),
    };
    let next = crate::failback::record(table, change, next);
    if let (OwnershipChange::Failover { .. }, Some(limit)) = (change, &mut table.max_rpo)
        && limit.throttle
    {
        // The old owner is presumably lost, so its lag would stop all writes.
        limit.throttle = false;
        table.max_rpo_stamp = now.above(table.max_rpo_stamp);
    }
    if matches!(change, OwnershipChange::Failover { .. }) {
        table.accept_gaps();
    }
    if matches!(change, OwnershipChange::SetWitness(_)) && table.witness() != next.witness.as_ref() {
        table.protection.retiring = table.witness_in_force().cloned();
    }
    let (changed, output) = (store(table, next), CommandOutput::Done);
    Ok(Outcome { changed, output })
}

/// Returns whether the ownership differs from the stored one.
pub(super) fn store(table: &mut TableRecord, ownership: Ownership) -> bool {
    let differs = table.ownership.as_ref() != Some(&ownership);
    if differs {
        if table.ownership.as_ref().is_some_and(|old| old.owner != ownership.owner) {
            table.protection.retiring = None;
        }
        table.ownership = Some(ownership);
        table.revision += 1;
    }
    differs
}

fn changed(
    table: &TableRecord,
    ours: &Ownership,
    here: (RegionId, &str),
    change: &OwnershipChange,
    now_ms: u64,
) -> Result<Ownership> {
    let expect = |epoch: u32, as_owner: bool| {
        if ours.epoch == epoch && (!as_owner || ours.owner == here.0) {
            Ok(())
        } else {
            Err(conflict(table, "its owner or mode has changed meanwhile"))
        }
    };
    let busy = |running: &Switchover| conflict(table, &format!("a switchover to {} is in progress", running.to));
    let with_switchover = |switchover| Ownership {
        switchover,
        ..ours.clone()
    };
    let attempt = |revision: u64| ours.switchover.as_ref().filter(|running| running.revision == revision);
    let usable_link = |peer: &str| table.links.get(peer).filter(|link| link.carries_schema());
    match change {
        OwnershipChange::Merge(theirs) => theirs.check().map(|()| ours.merge(theirs)),
        OwnershipChange::BeginSwitchover { epoch, to, timeout_ms } => {
            expect(*epoch, true)?;
            // INV-113: the standby could take over while a region that it does not fence owns the table.
            let is_third = table.witness().is_some_and(|witness| witness.partner(to).is_none());
            if is_third || table.protection.retiring.is_some() {
                return Err(conflict(table, &format!("its witness is not ready for {to} yet")));
            }
            match (&ours.switchover, usable_link(to)) {
                (Some(running), _) if running.to == *to => Ok(ours.clone()),
                (Some(running), _) => Err(busy(running)),
                (None, None) => Err(conflict(table, &format!("it has no working link with {to}"))),
                (None, Some(link)) => Ok(with_switchover(Some(Switchover {
                    to: to.clone(),
                    revision: table.revision + 1,
                    link: link.link,
                    started_ms: now_ms,
                    timeout_ms: *timeout_ms,
                }))),
            }
        }
        // INV-80: the first of commit and abort ends the attempt, and the other has no effect.
        OwnershipChange::CommitSwitchover { revision } => match attempt(*revision) {
            None => Ok(ours.clone()),
            // Tablets have nothing to ship over a link that has ended.
            Some(running) => match usable_link(&running.to).filter(|link| link.link == running.link) {
                Some(link) => ours.next(here.0, ours.mode, (link.peer, &running.to), false),
                None => Ok(with_switchover(None)),
            },
        },
        OwnershipChange::AbortSwitchover { revision } => match attempt(*revision) {
            None => Ok(ours.clone()),
            Some(_) => Ok(with_switchover(None)),
        },
        OwnershipChange::SetFailback { epoch, .. } => expect(*epoch, true).map(|()| ours.clone()),
        OwnershipChange::SetMode { epoch, mode } => {
            expect(*epoch, true)?;
            match &ours.switchover {
                Some(running) => Err(busy(running)),
                None if ours.mode == *mode => Ok(ours.clone()),
                None => ours.next(here.0, *mode, here, false),
            }
        }
        OwnershipChange::Failover { epoch } => {
            expect(*epoch, false)?;
            promote(ours, here, now_ms)
        }
        OwnershipChange::SetWitness(witness) => {
            expect(ours.epoch, true)?;
            set_witness(table, ours, witness.as_ref(), now_ms)
        }
        OwnershipChange::Settle { epoch } => {
            let settle = |own: Promotion| Promotion {
                settled: own.settled || own.epoch == *epoch,
                ..own
            };
            Ok(Ownership {
                promotion: ours.promotion.map(settle),
                ..ours.clone()
            })
        }
    }
}

/// One change at a time, so that the owner knows every witness in which the standby could claim the table.
fn set_witness(table: &TableRecord, ours: &Ownership, witness: Option<&Witness>, now_ms: u64) -> Result<Ownership> {
    if ours.witness.as_ref() == witness {
        return Ok(ours.clone());
    }
    if table.protection.retiring.is_some() || table.phase().is_claiming() || ours.switchover.is_some() {
        return Err(conflict(table, "another change of its witness or owner is in progress"));
    }
    ours.with_witness(witness.cloned(), now_ms)
}

/// The state after a failover to `here`.
pub(super) fn promote(ours: &Ownership, here: (RegionId, &str), at_ms: u64) -> Result<Ownership> {
    let unseen = if ours.owner == here.0 { UNSEEN_FAILOVERS_MAX } else { 0 };
    let next = (0..=unseen).try_fold(ours.clone(), |ours, _| take_over(&ours, here))?;
    Ok(mark_promoted(next, at_ms))
}

/// Records that a failover has created the current epoch.
pub(super) fn mark_promoted(mut next: Ownership, at_ms: u64) -> Ownership {
    let epoch = next.epoch;
    if next.mode == ReplicationMode::ActivePassive {
        next.late_below = epoch;
    }
    next.promotion = Some(Promotion {
        epoch,
        at_ms,
        settled: false,
    });
    next
}

/// The state in which `here` owns the table, with whatever data it has.
pub(super) fn take_over(ours: &Ownership, here: (RegionId, &str)) -> Result<Ownership> {
    ours.next(here.0, ours.mode, here, true)
}

fn conflict(table: &TableRecord, why: &str) -> Error {
    let name = &table.name;
    let message = format!("cannot change the ownership of table {name}: {why}");
    Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message)
        .object(format!("table {name}"))
        .action(format!("check its state: tidemark dr status {name}"))
}
