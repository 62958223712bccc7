//! Turns a `CreateTable` request into the catalog's command, with the defaults of a new table.
//!
//! Every way to create a table passes through here, so clients leave the defaults to the node (INV-177). The catalog
//! cannot choose them, because replicas of earlier releases apply the same command.

use tidemark_base::rollup::STATUS_FAMILY;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result, limits};
use tidemark_catalog::{CatalogView, Command, FamilySpec, InitialSettings, RequestId};
use tidemark_proto::{HISTORY_MS_DEFAULT, v1};
use tidemark_replication::DRILL_FAMILY;
use tidemark_services::convert;

/// Converts a length of a request. The catalog refuses one that is too long.
pub(crate) fn micros(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

/// The command for a request with these families. `view` must be current.
pub(crate) fn command(
    view: &CatalogView,
    request_id: RequestId,
    request: &v1::CreateTableRequest,
    mut families: Vec<FamilySpec>,
) -> Result<Command> {
    let existing = view.table(&request.name).filter(|_| request.if_not_exists);
    if let Some(drill) = existing.and_then(|table| table.family(DRILL_FAMILY))
        && families.iter().all(|family| family.name != DRILL_FAMILY)
    {
        families.push(drill.spec());
    }
    let max_future_micros = match request.max_future_ms {
        // A default must not count as a difference from the existing table.
        0 if existing.is_some() => None,
        0 => Some(limits::MAX_FUTURE_MICROS_OF_READINGS),
        ms => Some(convert::max_future_micros(ms)?),
    };
    let settings = initial_settings(view.version, request, &families);
    if existing.is_none() {
        settings.check_supported(view)?;
    }
    Ok(Command::CreateTable {
        request_id,
        name: request.name.clone(),
        families,
        split_at: request.split_at.clone(),
        max_future_micros,
        precision: request.precision.map(convert::precision).transpose()?,
        if_not_exists: request.if_not_exists,
        is_restore: request.is_restore,
        // Only the request for an existing table can have settings that the region does not support.
        settings: if view.version >= ClusterVersion::SAFE_DEFAULTS {
            settings
        } else {
            InitialSettings::default()
        },
    })
}

/// Fails with `TABLE_MISMATCH` if the table existed with another window or change log than the request names.
pub(crate) fn check_named_settings(request: &v1::CreateTableRequest, table: &v1::Table) -> Result<()> {
    let setting = if request.history_ms.is_some_and(|ms| ms != table.history_ms) {
        "history"
    } else if request.changes_ms.is_some_and(|ms| ms != table.changes_ms) {
        "changes"
    } else {
        return Ok(());
    };
    let name = &table.name;
    let message = format!("table {name} exists with another value of --{setting}");
    Err(Error::new(ErrorKind::AlreadyExists, Reason::TableMismatch, message)
        .object(format!("table {name}"))
        .action(format!("inspect it: tidemark table describe {name}")))
}

/// Until the region is finalized, a table gets no marks and no default window, as in release 0.3.0.
fn initial_settings(
    version: ClusterVersion,
    request: &v1::CreateTableRequest,
    families: &[FamilySpec],
) -> InitialSettings {
    let is_finalized = version >= ClusterVersion::SAFE_DEFAULTS;
    let history_micros = match request.history_ms {
        Some(ms) => micros(ms),
        None if is_finalized && has_original_readings(request, families) => micros(HISTORY_MS_DEFAULT),
        None => 0,
    };
    InitialSettings {
        history_micros,
        changes_micros: request.changes_ms.map_or(0, micros),
        is_local: is_finalized && request.is_local,
        is_benchmark: is_finalized && request.is_benchmark,
    }
}

/// A rollup overwrites its open buckets all the time, and a window would keep every version. A restore gives its table
/// the backup's window once it has loaded the table.
fn has_original_readings(request: &v1::CreateTableRequest, families: &[FamilySpec]) -> bool {
    let has_series = families
        .iter()
        .any(|family| family.resolved_layout().block_micros().is_some());
    let is_rollup = families.iter().any(|family| family.name == STATUS_FAMILY);
    has_series && !is_rollup && !request.is_benchmark && !request.is_restore
}
