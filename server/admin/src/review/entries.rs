//! Converts late writes (INV-81) and salvaged cells (INV-51) to entries of the review list.

use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{Error, ErrorKind, FamilyId, Reason, RegionId, Result, TimestampRange};
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::v1::{self, ReviewKind, review_entry::Content};
use tidemark_replication::ListEntry;
use tidemark_services::convert::wire_cell;
use tidemark_tablet::LateTotals;

/// The origin of the cells that a repair wrote.
const REPAIR: &str = "repair";

/// Rejects an origin that no entry can have, because the list would look empty.
pub(super) fn check_origin(view: &CatalogView, origin: &str) -> Result<()> {
    let is_peer = view.peers.values().any(|peer| peer.name == origin);
    if is_peer || ["", REPAIR, view.region_name.as_str()].contains(&origin) || origin.parse::<u16>().is_ok() {
        return Ok(());
    }
    let message = format!("region {} has no peer of that name", view.region_name);
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message);
    Err(error.action("list the entries of all origins; a former peer appears under its region ID"))
}

/// `None` if the family has been dropped, which deletes its entries too, or if the cell has expired (INV-105).
pub(super) fn wire(
    view: &CatalogView,
    table: &TableRecord,
    kind: ReviewKind,
    listed: ListEntry,
    now_micros: i64,
) -> Option<v1::ReviewEntry> {
    let settings = |id: FamilyId| {
        let mut families = table.families.iter().map(|record| &record.settings);
        families.find(|family| family.id == id)
    };
    let (row, commit_ts, content) = match listed.entry {
        RowEntry::Cell {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            value,
        } => {
            let family = settings(family).filter(|family| !family.expired(timestamp, now_micros))?;
            let cell = wire_cell(family, &qualifier, timestamp, &value);
            (row, commit_ts, Content::Cell(cell))
        }
        RowEntry::Tombstone {
            row,
            scope,
            timestamps,
            commit_ts,
        } => {
            let name = |id| settings(id).map(|family| family.name.clone());
            (row, commit_ts, Content::Delete(delete(scope, timestamps, name)?))
        }
        RowEntry::Limit(_) => return None,
    };
    Some(v1::ReviewEntry {
        kind: kind.into(),
        origin: region_name(view, commit_ts.region),
        committed_micros: micros(commit_ts.ms()),
        row,
        content: Some(content),
        visible: listed.visible,
    })
}

pub(super) fn wire_totals(totals: LateTotals) -> v1::LateTotals {
    v1::LateTotals {
        listed: totals.listed,
        omitted: totals.omitted,
        omitted_from_micros: micros(totals.omitted_from_ms),
        omitted_through_micros: micros(totals.omitted_through_ms),
    }
}

pub(super) fn micros(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

fn delete(
    scope: OwnedScope,
    times: TimestampRange,
    name: impl Fn(FamilyId) -> Option<String>,
) -> Option<v1::LateDelete> {
    let mut delete = v1::LateDelete {
        start_micros: Some(times.from).filter(|from| *from > 0),
        end_micros: times.to.checked_add(1),
        ..v1::LateDelete::default()
    };
    match scope {
        OwnedScope::Column { family, qualifier } => {
            (delete.family, delete.qualifier) = (Some(name(family)?), Some(qualifier));
        }
        OwnedScope::Family { family } => delete.family = Some(name(family)?),
        OwnedScope::Row => {}
        OwnedScope::RowRange { end, .. } => (delete.is_range, delete.end_row) = (true, end),
    }
    Some(delete)
}

fn region_name(view: &CatalogView, region: RegionId) -> String {
    match view.peers.values().find(|peer| peer.region == region) {
        Some(peer) => peer.name.clone(),
        None if region == view.region => view.region_name.clone(),
        None if region == RegionId::REPAIR => REPAIR.to_owned(),
        None => region.0.to_string(),
    }
}
