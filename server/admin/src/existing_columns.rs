//! Keeps the types of a family's existing columns when it turns on automatic types (ADR 69).
//!
//! Otherwise the next value of such a column would count as its first. One stray `"unavailable"` would show a month of
//! temperatures as odd values of a text column.

use bytes::Bytes;
use futures::StreamExt;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use tidemark_base::cells::for_each_cell;
use tidemark_base::limits::TYPE_OVERRIDES_MAX;
use tidemark_base::{Error, FamilySettings};
use tidemark_catalog::FamilyChange;
use tidemark_proto::v1;
use tidemark_services::context::{ServiceContext, TableView};
use tidemark_services::data::scan::scan;
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::{Failure, from_status};

/// If `change` turns on automatic types, adds to it the present type of each column that has a cell.
pub(crate) async fn keep_types(
    context: &ServiceContext,
    call: &Call,
    table: &str,
    change: &mut FamilyChange,
) -> Result<(), Failure> {
    if change.auto_types != Some(true) {
        return Ok(());
    }
    context.refresh_catalog(0).await?;
    let find = |table: &TableView| {
        let mut families = table.schema.families.iter();
        Ok::<_, Failure>(families.find(|family| family.name == change.name).cloned())
    };
    let family = context.with_table(table, find).await?;
    // The catalog reports an unknown family.
    let Some(family) = family.filter(|family| !family.types.is_automatic) else {
        return Ok(());
    };
    let mut columns = undeclared_columns(context, call, table, &family).await?;
    columns.retain(|name| change.column_types.iter().all(|(given, _)| given != name));
    let kept = columns.into_iter().map(|name| (name, family.types.default.into()));
    change.column_types.extend(kept);
    Ok(())
}

/// Reads the newest cell of every column. Stops beyond the number of types that the catalog accepts.
async fn undeclared_columns(
    context: &ServiceContext,
    call: &Call,
    table: &str,
    family: &FamilySettings,
) -> Result<BTreeSet<Bytes>, Failure> {
    let declared: BTreeSet<Bytes> = family.types.declared().into_keys().cloned().collect();
    let mut found = BTreeSet::<Bytes>::new();
    let filter = v1::Filter {
        families: vec![family.name.clone()],
        ..Default::default()
    };
    let add = |qualifier: &[u8]| {
        if !found.contains(qualifier) && !declared.contains(qualifier) {
            found.insert(Bytes::copy_from_slice(qualifier));
        }
        if found.len() > TYPE_OVERRIDES_MAX {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    visit_columns(context, call, table, filter, add).await?;
    Ok(found)
}

/// Calls `visit` with the qualifier of each selected column of each row, until `visit` breaks.
pub(crate) async fn visit_columns(
    context: &ServiceContext,
    call: &Call,
    table: &str,
    filter: v1::Filter,
    mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<(), Failure> {
    let request = v1::ScanRequest {
        table: table.to_owned(),
        filter: Some(v1::Filter {
            latest: Some(1),
            strip_values: true,
            ..filter
        }),
        packed: true,
        ..Default::default()
    };
    let mut responses = scan(context, call, request).await?;
    let mut is_done = false;
    while !is_done && let Some(response) = responses.next().await {
        let packed = response.map_err(|status| from_status(&status))?.packed;
        if packed.is_empty() {
            continue;
        }
        let read = for_each_cell(&packed, |cell| is_done |= visit(cell.qualifier).is_break());
        read.map_err(|error| Error::internal(format!("a scan returned malformed cells: {error}")))?;
    }
    Ok(())
}
