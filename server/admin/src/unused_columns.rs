//! Removes the automatic types of columns that no longer have a cell, so that new columns find room.
//!
//! The catalog's leader does this for each family that has used three eighths of its room. A name must be unused in two
//! passes, because its first value is written only after its type, and also for the length of the history window.

use crate::existing_columns::visit_columns;
use crate::tables::TablesService;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;
use tidemark_base::column_types::{Claim, Room};
use tidemark_base::{ClusterVersion, CopyUse, FamilyId, FamilySettings, TableId};
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::v1;
use tidemark_runtime::CancellationToken;
use tidemark_services::context::ServiceContext;
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::Failure;
use tonic::metadata::MetadataMap;

/// An undo can bring the cells of a name back. A longer wait would rarely end, because a new leader starts it again.
const HISTORY_WAIT_MAX: Duration = Duration::from_secs(86_400);
/// While a name is unused, a pass reads the newest cells of all rows.
const PASS_TIMEOUT: Duration = Duration::from_secs(3_600);

/// For each unused name of a family, the monotonic time at which a pass first found it unused.
type UnusedSince = BTreeMap<Bytes, Duration>;

/// Makes a pass after each `interval`, until `stop` is cancelled.
pub async fn run(context: ServiceContext, interval: Duration, stop: CancellationToken) {
    let mut unused: BTreeMap<(TableId, FamilyId), UnusedSince> = BTreeMap::new();
    let passes = async {
        loop {
            tokio::time::sleep(interval).await;
            let mut earlier = std::mem::take(&mut unused);
            if !context.catalog.group().leadership().is_leader() {
                continue;
            }
            let view = context.catalog.view();
            for table in view.tables.values().filter(|table| has_all_cells(&view, table)) {
                for family in crowded_families(table) {
                    let key = (table.id, family.id);
                    match pass(&context, table, family, earlier.remove(&key).unwrap_or_default()).await {
                        Ok(names) => drop(unused.insert(key, names)),
                        Err(failure) => {
                            tracing::warn!(table = table.name, "cannot remove unused types: {}", failure.error);
                        }
                    }
                }
            }
        }
    };
    stop.run_until_cancelled(passes).await;
}

/// A copy that is being filled lacks columns that are in use. One region decides for all, so it must be the owner.
fn has_all_cells(view: &CatalogView, table: &TableRecord) -> bool {
    table.versions.shared >= ClusterVersion::FORGOTTEN_TYPES
        && table.restore.is_none()
        && table.owner().is_none_or(|ownership| ownership.owner == view.region)
        && table
            .check((view.region, &view.region_name), CopyUse::ChangeSchema)
            .is_ok()
}

fn crowded_families(table: &TableRecord) -> Vec<&FamilySettings> {
    let all = || table.families.iter().map(|family| &family.settings);
    let is_crowded = |family: &&FamilySettings| {
        let room = Room::of(&family.types, all().map(|other| &other.types));
        room.eighths_taken() + 1 >= Claim::OneRowWithFamilyType as usize
    };
    all().filter(is_crowded).collect()
}

/// Removes the names that have been unused for long enough, and returns the other unused names.
async fn pass(
    context: &ServiceContext,
    table: &TableRecord,
    family: &FamilySettings,
    earlier: UnusedSince,
) -> Result<UnusedSince, Failure> {
    let call = Call::new(&context.clock, &MetadataMap::new(), PASS_TIMEOUT);
    let history = Duration::from_micros(table.history_micros.unsigned_abs()).min(HISTORY_WAIT_MAX);
    let now = context.clock.monotonic();
    let mut waiting = UnusedSince::new();
    let mut due = Vec::new();
    for name in find_unused(context, &call, &table.name, family).await? {
        match earlier.get(&name) {
            Some(since) if *since + history <= now => due.push(name),
            since => drop(waiting.insert(name, since.copied().unwrap_or(now))),
        }
    }
    if !due.is_empty() {
        tracing::info!(
            table = table.name,
            family = family.name,
            count = due.len(),
            "removing unused types"
        );
        let request = v1::AlterTableRequest {
            name: table.name.clone(),
            set_families: vec![v1::FamilyChange {
                name: family.name.clone(),
                forget_types: due,
                ..Default::default()
            }],
            ..Default::default()
        };
        TablesService::new(context.clone()).alter(&call, request).await?;
    }
    Ok(waiting)
}

async fn find_unused(
    context: &ServiceContext,
    call: &Call,
    table: &str,
    family: &FamilySettings,
) -> Result<BTreeSet<Bytes>, Failure> {
    let types = &family.types;
    let automatic = types.added.keys().filter(|name| types.column(name).is_inferred);
    let mut unused: BTreeSet<Bytes> = automatic.cloned().collect();
    if unused.is_empty() {
        return Ok(unused);
    }
    let column = |qualifier: &Bytes| v1::Column {
        family: family.name.clone(),
        qualifier: qualifier.clone(),
    };
    let filter = v1::Filter {
        columns: unused.iter().map(column).collect(),
        ..Default::default()
    };
    let remove = |qualifier: &[u8]| {
        unused.remove(qualifier);
        if unused.is_empty() {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    visit_columns(context, call, table, filter, remove).await?;
    Ok(unused)
}
