//! Holds back a batch that depends on a change of retention which only one of the two regions has (INV-98).
//!
//! | The batch has | Applying it would |
//! |---|---|
//! | cells of a family that only this region has dropped | acknowledge writes that are discarded |
//! | a limit entry of a lower limit that only the sender has | evict this region's newer versions |
//! | the tombstone of a TTL that the sender has raised late | delete cells that this region has kept |
//!
//! The sender keeps the batch in its feed, and retries.

use crate::link::admin::LinkAdmin;
use crate::link::retention::{RAISE_DELAY_MS_MAX, families_of};
use crate::link::schema_actions::resolve_action;
use crate::protocol::Ship;
use crate::receive::partition::{Decoded, DecodedBatch};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, FamilyId, Reason, Result, Scope, TombstoneRef};
use tidemark_catalog::{CatalogView, FamilyRecord, SchemaChange, TableFamilies, TableRecord};

/// A running `table alter` reaches both regions within a few round trips, and should not block the stream.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The families for which the sender's settings decide whether a batch may be applied.
#[derive(Default)]
struct Doubts {
    /// The batch has cells of these, and this region has dropped them.
    dropped: BTreeSet<FamilyId>,
    /// The batch limits these to fewer versions than this region keeps.
    limited: BTreeSet<FamilyId>,
}

/// Fails with `BUSY` if the batch must wait for an operator. Calls the sender only if the batch raises a doubt.
pub(super) async fn check(admin: &LinkAdmin, ship: &Ship, batch: &DecodedBatch) -> Result<()> {
    let mut attempts = 0;
    loop {
        let view = admin.catalog.view();
        let table = view.table_or_error(&ship.table)?;
        let doubts = Doubts::of(&view, table, &ship.from.name, batch, admin.clock.now_micros())?;
        if doubts.dropped.is_empty() && doubts.limited.is_empty() {
            return Ok(());
        }
        let theirs = families_of(&Box::pin(admin.current_state(&ship.from.name, &table.name)).await?)?;
        attempts += 1;
        match doubts.resolve(table, &view.region_name, &ship.from.name, &theirs) {
            Err(_) if attempts < ATTEMPTS_MAX => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

impl Doubts {
    fn of(
        view: &CatalogView,
        table: &TableRecord,
        peer: &str,
        batch: &DecodedBatch,
        now_micros: i64,
    ) -> Result<Doubts> {
        let (schema, mut doubts) = (view.schema(table.id), Doubts::default());
        let is_dropped = |id: &&FamilyId| schema.as_ref().is_some_and(|schema| schema.is_dropped(**id));
        for record in &batch.records {
            match record {
                Decoded::Write { batch, .. } => doubts.dropped.extend(batch.families().iter().filter(is_dropped)),
                Decoded::Retention { change, .. } => {
                    for &(family, through_micros) in &change.expired {
                        let raise = Raise {
                            family,
                            through_micros,
                            written_ms: change.report.commit_ts.ms(),
                        };
                        raise.check(table, &view.region_name, peer, now_micros)?;
                    }
                    for family in &table.families {
                        let (id, kept) = (family.settings.id, family.settings.max_versions.unwrap_or(u32::MAX));
                        let mut limits = change.limits.iter().filter(|limit| limit.family == id);
                        if limits.any(|limit| limit.max_versions.is_some_and(|max| max < kept)) {
                            doubts.limited.insert(id);
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(doubts)
    }

    /// Fails unless the sender has the same settings by now. A lower limit was then replaced by a command that both
    /// regions took part in.
    fn resolve(&self, table: &TableRecord, here: &str, peer: &str, theirs: &TableFamilies) -> Result<()> {
        let held = |change: SchemaChange, at: &str, from: &str| {
            let message = format!("a schema change of {from} has not reached {at}: {change}");
            Err(hold(message).action(resolve_action(&table.name, &change, at, from)))
        };
        if let Some(family) = theirs.live.iter().find(|live| self.dropped.contains(&live.settings.id)) {
            return held(SchemaChange::Drop(family.settings.name.clone()), peer, here);
        }
        let ours = table.families.iter().map(|family| &family.settings);
        for ours in ours.filter(|ours| self.limited.contains(&ours.id)) {
            let (family, from) = (ours.name.clone(), ours.max_versions);
            let given = theirs.live.iter().find(|live| live.settings.id == ours.id);
            match given.map(|given| given.settings.max_versions) {
                Some(to) if to == from => {}
                Some(to) => return held(SchemaChange::MaxVersions { family, from, to }, here, peer),
                None => return held(SchemaChange::Drop(family), here, peer),
            }
        }
        Ok(())
    }
}

/// The tombstone with which a tablet has recorded the raise of a TTL (R10).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Raise {
    family: FamilyId,
    /// The last timestamp that had expired.
    through_micros: i64,
    written_ms: u64,
}

impl Raise {
    /// `None` for a client's delete. Only a raised TTL writes a range tombstone for one family.
    pub(crate) fn of(tombstone: TombstoneRef<'_>) -> Option<Raise> {
        let Scope::RowRange { family, .. } = tombstone.scope else {
            return None;
        };
        Some(Raise {
            family: family?,
            through_micros: tombstone.timestamps.to,
            written_ms: tombstone.commit_ts.ms(),
        })
    }

    /// Fails with `BUSY` if the raise is late. It applies to a copy as it does to a stream.
    pub(crate) fn check(&self, table: &TableRecord, here: &str, peer: &str, now_micros: i64) -> Result<()> {
        match table.families.iter().find(|family| self.is_late(family, now_micros)) {
            Some(family) => Err(late_raise(&table.name, family, here, peer)),
            None => Ok(()),
        }
    }

    /// True if the tombstone was written long after the family's TTL was set, over cells that are visible here. The
    /// sender's catalog had the raise in time, but its tablet was down.
    fn is_late(&self, family: &FamilyRecord, now_micros: i64) -> bool {
        let delay_ms = self.written_ms.saturating_sub(family.stamps.ttl.ms);
        let expired_here = now_micros.saturating_sub(family.settings.ttl_micros.unwrap_or(i64::MAX));
        let harmless = expired_here.saturating_add(RAISE_DELAY_MS_MAX as i64 * 1_000);
        self.family == family.settings.id && delay_ms > RAISE_DELAY_MS_MAX && self.through_micros > harmless
    }
}

fn late_raise(table: &str, family: &FamilyRecord, here: &str, peer: &str) -> Error {
    let (name, ttl) = (&family.settings.name, family.settings.ttl_micros);
    let again = SchemaChange::Ttl {
        family: name.clone(),
        from: ttl,
        to: ttl,
    };
    let message = format!("{peer} has raised the TTL of family {name} late, and lacks cells that {here} has kept");
    hold(message).action(format!(
        "to keep them, run in region {here}: tidemark replication disable {table} --peer {peer} --local-only, then \
         tidemark replication resync {table} --peer {peer} --yes; to delete them: tidemark table alter {table} \
         --{again}"
    ))
}

fn hold(message: String) -> Error {
    Error::new(ErrorKind::Busy, Reason::TableMismatch, message).retry_after(RETRY_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::FamilySettings;
    use tidemark_catalog::Stamps;

    const DAY_MS: i64 = 86_400_000;
    const RAISED_MS: i64 = 1_000 * DAY_MS;

    /// The sender raised a TTL of 30 days `delay_ms` after this region's was set to `days`.
    fn is_late(days: i64, delay_ms: i64) -> bool {
        let mut family = FamilyRecord {
            settings: FamilySettings::new("m", 0),
            generation: 0,
            stamps: Stamps::default(),
        };
        (family.settings.ttl_micros, family.stamps.ttl.ms) = (Some(days * DAY_MS * 1_000), RAISED_MS as u64);
        let now_ms = RAISED_MS + delay_ms;
        let raise = Raise {
            family: family.settings.id,
            through_micros: (now_ms - 30 * DAY_MS) * 1_000,
            written_ms: now_ms as u64,
        };
        raise.is_late(&family, now_ms * 1_000)
    }

    #[test]
    fn a_tombstone_is_held_only_if_it_is_late_and_covers_visible_cells() {
        assert!(is_late(365, DAY_MS));
        assert!(!is_late(365, 500));
        assert!(!is_late(30, DAY_MS));
    }
}
