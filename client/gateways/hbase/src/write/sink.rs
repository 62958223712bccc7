//! `ReplicateWALEntry`: the gateway as a replication peer of an HBase cluster.
//!
//! The source repeats a batch until it succeeds, whatever the exception. So an error loses nothing but blocks the
//! stream, and it is reserved for what an operator can mend. Rows with cells that can never be stored are parked.
//!
//! A delete here removes only what has arrived before it, so order matters. Repeating a batch is harmless, but a batch
//! that went on after its source had given up could undo a later one. Therefore a batch stops writing before the
//! source's timeout (INV-112), and waits for the earlier batches of its regions in this gateway.

use super::context::Context;
use super::mutation::Block;
use super::parked::park;
use super::store::store;
use crate::call::{Call, Reply};
use crate::cell::{Cell, CellKind};
use crate::exception::{Class, Exception, Result};
use crate::gateway::Gateway;
use crate::limits::STORE_CONCURRENT_ROWS;
use crate::names::TableName;
use crate::pb;
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::value::excerpt;

/// The key of the catalog record that exists while a table is being copied. A delete that was replicated meanwhile
/// could arrive before the copy of its cell.
pub(crate) const COPYING: &str = "copying";

/// The family of the entries that describe flushes, compactions, bulk loads and the like.
const META_FAMILY: &[u8] = b"METAFAMILY";
const BULK_LOAD: &[u8] = b"HBASE::BULK_LOAD";

/// A batch's edits of one table.
#[derive(Default)]
struct Edits {
    /// The encoded names of the source's regions.
    regions: BTreeSet<Bytes>,
    cells: Vec<Cell>,
    /// The markers that were written at `write_time`. They follow the puts of that millisecond, which they mask in
    /// HBase. A put that is written later stays visible, as it may in HBase after a compaction.
    markers: Vec<Cell>,
    write_time: u64,
}

pub(crate) async fn replicate(gateway: &Gateway, call: &Call) -> Result<Reply> {
    let context = Context::new(gateway, call);
    let tables = by_table(&call.decode()?, &call.cells)?;
    let applied = context.in_time(apply(gateway, tables)).await.flatten();
    applied.map_err(|error| {
        tracing::warn!(%error, "refused a batch of HBase's replication, which will send it again");
        // The source looks for the names of some exception classes in the message.
        Exception::new(Class::Io, error.to_string())
    })?;
    Ok(Reply::of(&pb::ReplicateWalEntryResponse {}))
}

fn by_table(request: &pb::ReplicateWalEntryRequest, cells: &[Cell]) -> Result<BTreeMap<TableName, Edits>> {
    let (mut block, mut tables) = (Block(cells), BTreeMap::<&Bytes, Edits>::new());
    for entry in &request.entry {
        if !entry.key_value_bytes.is_empty() {
            return Err(Exception::unsupported("replicated cells outside the cell block"));
        }
        let edits = tables.entry(&entry.key.table_name).or_default();
        edits.regions.insert(entry.key.encoded_region_name.clone());
        if edits.write_time != entry.key.write_time {
            edits.cells.append(&mut edits.markers);
            edits.write_time = entry.key.write_time;
        }
        for cell in block.take(entry.associated_cell_count)? {
            match cell.kind {
                _ if cell.family == META_FAMILY => check_meta_edit(&entry.key.table_name, cell)?,
                CellKind::Put => edits.cells.push(cell.clone()),
                _ => edits.markers.push(cell.clone()),
            }
        }
    }
    block.finish()?;
    let mut named = BTreeMap::<TableName, Edits>::new();
    for (name, mut edits) in tables {
        edits.cells.append(&mut edits.markers);
        if !edits.cells.is_empty() && named.insert(String::from_utf8_lossy(name).parse()?, edits).is_some() {
            return Err(Exception::invalid("the batch spells the name of a table in two ways"));
        }
    }
    Ok(named)
}

/// Fails if the meta edit is a bulk load that is to be replicated. No other meta edit changes the data of a table.
fn check_meta_edit(table: &[u8], cell: &Cell) -> Result<()> {
    if cell.qualifier != BULK_LOAD || !pb::BulkLoadDescriptor::decode(cell.value.clone())?.replicate() {
        return Ok(());
    }
    let table = excerpt(table);
    tracing::error!(
        table,
        "a bulk load blocks HBase's replication; remove the peer and migrate again"
    );
    Err(Exception::unsupported(format!(
        "replicated bulk loads, as into table {table}"
    )))
}

async fn apply(gateway: &Gateway, tables: BTreeMap<TableName, Edits>) -> Result<()> {
    // All batches take their locks in the same order.
    let mut locks = Vec::new();
    for (name, edits) in &tables {
        for region in &edits.regions {
            locks.push(gateway.locks.lock(name, region).await);
        }
    }
    for (name, edits) in tables {
        apply_table(gateway, &name, edits.cells).await?;
    }
    Ok(())
}

async fn apply_table(gateway: &Gateway, name: &TableName, cells: Vec<Cell>) -> Result<()> {
    let mut table = gateway.catalog.table(name).await?;
    if table.is_disabled || cells.iter().any(|cell| table.family(&cell.family).is_err()) {
        table = gateway.catalog.reload(name).await?;
    }
    if table.is_disabled {
        return Err(Exception::new(
            Class::TableNotEnabled,
            format!("table {name} is disabled"),
        ));
    }
    if gateway.catalog.record(name, COPYING).await?.is_some() {
        let message = format!("table {name} is being copied; replication continues when the copy is complete");
        return Err(Exception::new(Class::Io, message));
    }
    let stored = store(&table, cells).await?;
    for rejected in stored.rejected.chunks(STORE_CONCURRENT_ROWS) {
        let mut records = Vec::new();
        for (row, error) in rejected {
            records.push(park(&gateway.catalog, name, row, error));
        }
        try_join_all(records).await?;
    }
    if let Some((row, error)) = stored.rejected.first() {
        let (rows, row, reason) = (stored.rejected.len(), excerpt(row), &error.message);
        tracing::error!(table = %name, rows, row, reason, "parked replicated rows; `tidemark-hbase verify` lists them");
    }
    gateway.metrics.parked_rows.inc_by(stored.rejected.len() as u64);
    gateway.metrics.expired_cells.inc_by(stored.expired);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::fixtures::{marker, put};

    /// Each entry has a table, a write time and one cell.
    fn split(entries: &[(&'static str, u64, &Cell)]) -> Result<Vec<(String, Vec<Cell>)>> {
        let mut request = pb::ReplicateWalEntryRequest::default();
        for (table, write_time, _) in entries {
            let mut entry = pb::WalEntry::default();
            (entry.key.table_name, entry.key.write_time) = (Bytes::from(*table), *write_time);
            entry.associated_cell_count = Some(1);
            request.entry.push(entry);
        }
        let cells: Vec<Cell> = entries.iter().map(|(.., cell)| (*cell).clone()).collect();
        let tables = by_table(&request, &cells)?.into_iter();
        Ok(tables.map(|(name, edits)| (name.to_string(), edits.cells)).collect())
    }

    #[test]
    fn a_marker_masks_the_puts_of_its_millisecond_but_no_later_ones() {
        let delete = marker(CellKind::DeleteFamily, "f:", 5);
        let (same, later) = (put("f:a", 5, "same"), put("f:b", 4, "later"));
        let tables = split(&[("t", 5, &delete), ("ns:u", 6, &same), ("t", 5, &same), ("t", 6, &later)]).unwrap();
        assert!(tables.contains(&("ns:u".to_owned(), vec![same.clone()])));
        assert!(tables.contains(&("t".to_owned(), vec![same, delete, later])));
    }

    #[test]
    fn meta_edits_are_skipped_unless_they_replicate_a_bulk_load() {
        let flush = put("METAFAMILY:HBASE::FLUSH", 1, "");
        let local_load = put("METAFAMILY:HBASE::BULK_LOAD", 1, "\x30\x00");
        assert_eq!(split(&[("t", 1, &flush), ("t", 1, &local_load)]), Ok(Vec::new()));
        assert!(split(&[("t", 1, &put("METAFAMILY:HBASE::BULK_LOAD", 1, ""))]).is_err());
    }
}
