//! Decides whether this region's copy of a table may serve a client's read, and what the response says about the copy.
//!
//! | The copy | A few named rows | Any other read |
//! |---|---|---|
//! | is current | served | served |
//! | is stale, and a peer that responds has a backlog for it | served as `behind` | `COPY_STALE` |
//! | is stale otherwise | served as `behind` | served as `behind` |
//! | is incomplete | `COPY_INCOMPLETE` | `COPY_INCOMPLETE` |
//!
//! A caller who allows stale data is never refused. [`TableRecord::served_reads`] has the exceptions for a copy that is
//! merging. Only the node that the client has contacted decides.
//!
//! Undo, verification, the change stream and rollups do not come here. Each has its own rule for missing writes.

use crate::context::{ServiceContext, TableView};
use crate::rpc::call::{Call, RpcResult, handle};
use crate::rpc::errors::Failure;
use std::time::Duration;
use tidemark_base::{CopyUse, Error, Reason};
use tidemark_catalog::{CatalogView, ServedReads, TableRecord};
use tidemark_proto::{ALLOW_STALE_HEADER, STALE_HEADER, v1};
use tonic::metadata::{MetadataMap, MetadataValue};

/// A read that names more rows than this counts as a read of many rows.
const NAMED_ROWS_MAX: usize = 100;
/// The node learns about the peers' backlogs about this often.
const STALE_RETRY: Duration = Duration::from_secs(1);
/// How errors name the option, which each client spells in its own way.
const OPTION: &str = "--allow-stale (allow_stale in a client, or the header tidemark-allow-stale: true)";

/// How much of a table a read may return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The read names a few rows. Services depend on such reads, also during an outage.
    NamedRows,
    /// The read names key ranges or many rows, so its caller cannot tell which rows are missing.
    ManyRows,
}

impl Extent {
    /// The extent of a read of `count` row keys.
    pub fn of_keys(count: usize) -> Extent {
        if count <= NAMED_ROWS_MAX {
            Extent::NamedRows
        } else {
            Extent::ManyRows
        }
    }

    /// The extent of a read of key ranges. An empty list is the whole table.
    pub fn of_ranges(ranges: &[v1::RowRange]) -> Extent {
        if !ranges.is_empty() && ranges.iter().all(is_single_row) {
            Extent::of_keys(ranges.len())
        } else {
            Extent::ManyRows
        }
    }
}

fn is_single_row(range: &v1::RowRange) -> bool {
    let end = range.end.as_deref().unwrap_or_default();
    end.strip_suffix(&[0]) == Some(&range.start[..])
}

/// Why a result may lack writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stale {
    /// The region has not caught up with a peer.
    Behind,
    /// The copy may lack rows of any age.
    Incomplete,
}

impl Stale {
    /// The value of the header `tidemark-stale`.
    pub fn name(self) -> &'static str {
        match self {
            Stale::Behind => "behind",
            Stale::Incomplete => "incomplete",
        }
    }
}

/// Runs the handler of a read like [`handle`]. `work` returns the verdict of [`admit`] with its result, and the
/// response gets that verdict as a header (INV-175).
pub async fn handle_read<T, F>(
    context: &ServiceContext,
    method: &'static str,
    metadata: &MetadataMap,
    limit: Duration,
    work: impl FnOnce(Call) -> F,
) -> RpcResult<T>
where
    T: Send,
    F: Future<Output = Result<(Option<Stale>, T), Failure>> + Send,
{
    let mut response = handle(context, method, metadata, limit, work).await?;
    if let Some(stale) = response.get_ref().0 {
        let value = MetadataValue::from_static(stale.name());
        response.metadata_mut().insert(STALE_HEADER, value);
    }
    Ok(response.map(|(_, result)| result))
}

/// Fails unless the copy may serve a read with these request headers. Otherwise returns why the result may lack writes.
///
/// Call it before the read. A copy that catches up during a read does not make the earlier part of the result whole.
pub async fn admit(
    context: &ServiceContext,
    call: &Call,
    metadata: &MetadataMap,
    table: &str,
    extent: Extent,
) -> Result<Option<Stale>, Failure> {
    if call.forwarded {
        return Ok(None);
    }
    let allows_stale = allows_stale(metadata)?;
    let mut view = context.catalog.view();
    if view.table(table).is_none() {
        // The table may be one that a sync round has just created, and is about to fill.
        let refreshed = context.with_table(table, |table: &TableView| Ok(table.view.clone()));
        view = Box::pin(refreshed).await?;
    }
    let table = view.table_or_error(table)?;
    let stale = if !table.state(view.region).allows(CopyUse::Read) {
        Stale::Incomplete
    } else if context.replicator.is_stale(&view, table) {
        Stale::Behind
    } else {
        return Ok(None);
    };
    if !allows_stale {
        // Boxed to keep the future of every other read small.
        Box::pin(check_served(context, &view, table, extent)).await?;
    }
    Ok(Some(stale))
}

fn allows_stale(metadata: &MetadataMap) -> Result<bool, Error> {
    match metadata.get(ALLOW_STALE_HEADER).map(MetadataValue::as_bytes) {
        None | Some(b"false") => Ok(false),
        Some(b"true") => Ok(true),
        Some(_) => {
            let message = format!("the header {ALLOW_STALE_HEADER} is neither true nor false");
            Err(Error::invalid(Reason::RequestInvalid, message).action("set it to true, or omit it"))
        }
    }
}

/// INV-173, INV-174: decides about a read of a copy that is stale or incomplete.
async fn check_served(
    context: &ServiceContext,
    view: &CatalogView,
    table: &TableRecord,
    extent: Extent,
) -> Result<(), Error> {
    let (name, here) = (&table.name, &view.region_name);
    match (table.served_reads(view.region, here), extent) {
        (ServedReads::All | ServedReads::NamedRows, Extent::NamedRows) => Ok(()),
        (ServedReads::None, _) | (ServedReads::NamedRows, Extent::ManyRows) => {
            table.check((view.region, here), CopyUse::Read).map_err(|error| {
                let remedy = error.next_action();
                let action = format!("read in another region, or accept a part of the data with {OPTION}; or {remedy}");
                error.action(action)
            })
        }
        (ServedReads::All, Extent::ManyRows) => {
            let Some(peer) = context.replicator.peer_with_backlog(view, table).await else {
                return Ok(());
            };
            let message = format!("the copy of table {name} in {here} lacks writes that region {peer} has taken");
            let action = format!(
                "read in {peer}, or accept old data with {OPTION}; or wait until {here} has caught up: \
                 tidemark replication status {name}"
            );
            let error = Error::unavailable(Reason::CopyStale, message, STALE_RETRY);
            Err(error.object(format!("table {name}")).action(action))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::wire_range;
    use tidemark_base::RowRange;

    #[test]
    fn only_a_few_single_rows_count_as_named() {
        let row = wire_range(&RowRange::row(b"pump-1"));
        let prefix = wire_range(&RowRange::prefix(b"pump-1"));
        assert_eq!(Extent::of_ranges(&vec![row.clone(); 100]), Extent::NamedRows);
        assert_eq!(Extent::of_ranges(&vec![row.clone(); 101]), Extent::ManyRows);
        assert_eq!(Extent::of_ranges(&[row, prefix]), Extent::ManyRows);
        assert_eq!(Extent::of_ranges(&[wire_range(&RowRange::all())]), Extent::ManyRows);
        assert_eq!(Extent::of_ranges(&[]), Extent::ManyRows);
    }

    #[test]
    fn a_mistyped_header_is_an_error() {
        let mut metadata = MetadataMap::new();
        assert!(!allows_stale(&metadata).unwrap());
        for (value, expected) in [("true", Some(true)), ("false", Some(false)), ("yes", None)] {
            metadata.insert(ALLOW_STALE_HEADER, MetadataValue::from_static(value));
            assert_eq!(allows_stale(&metadata).ok(), expected);
        }
    }
}
