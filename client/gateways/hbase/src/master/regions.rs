//! Flushes, compactions, splits, and reports on single regions.
//!
//! A flush or a compaction only checks its arguments. Every acknowledged write is durable already, and no read depends
//! on what Tidemark has compacted.

use super::changes::{finished, user_table};
use crate::call::{Call, Reply};
use crate::catalog::{Catalog, Target, disabled};
use crate::exception::{Exception, Result};
use crate::names::TableName;
use crate::pb;
use crate::pb::get_region_info_response::CompactionState;
use bytes::Bytes;
use tidemark_base::limits::FAMILIES_MAX;
use tidemark_base::value::excerpt;
use tidemark_client::Timestamp;

/// How clients before 2.6 flush a table.
const FLUSH_PROCEDURE: &str = "flush-table-proc";
/// How long such a client polls for the end of the flush. The first poll finds it done.
const FLUSH_TIMEOUT_MS: i64 = 60_000;

/// What 1.x clients send to a region server. HBase 2 no longer declares it, so it is not in proto/.
#[derive(prost::Message)]
struct LegacySplitRequest {
    #[prost(message, required, tag = "1")]
    region: pb::RegionSpecifier,
    #[prost(bytes = "bytes", optional, tag = "2")]
    split_point: Option<Bytes>,
}

pub(super) async fn flush_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::FlushTableRequest = call.decode()?;
    let name = TableName::from_pb(&request.table_name)?;
    check_table(catalog, &name, &request.column_family).await.map(finished)
}

pub(super) async fn start_flush(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let procedure = call.decode::<pb::ExecProcedureRequest>()?.procedure;
    let name = flushed_table(&procedure)?;
    // 2.6 falls back to this call when `FlushTable` has rejected a family.
    let lists = procedure.configuration.iter().filter(|entry| entry.name == "family");
    let families = lists
        .flat_map(|entry| entry.value.split(','))
        .filter(|family| !family.is_empty());
    let families: Vec<Bytes> = families
        .take(FAMILIES_MAX + 1)
        .map(|family| family.to_owned().into())
        .collect();
    check_table(catalog, &name, &families).await?;
    let expected_timeout = Some(FLUSH_TIMEOUT_MS);
    Ok(Reply::of(&pb::ExecProcedureResponse { expected_timeout }))
}

pub(super) fn is_flushed(call: &Call) -> Result<Reply> {
    let request: pb::IsProcedureDoneRequest = call.decode()?;
    flushed_table(&request.procedure.unwrap_or_default())?;
    Ok(Reply::of(&pb::IsProcedureDoneResponse { done: Some(true) }))
}

pub(super) async fn flush(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::FlushRegionRequest = call.decode()?;
    check_region(catalog, &request.region, request.family).await?;
    Ok(Reply::of(&pb::FlushRegionResponse {
        last_flush_time: Timestamp::now().as_micros().unsigned_abs() / 1_000,
        flushed: Some(false),
    }))
}

pub(super) async fn compact(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::CompactRegionRequest = call.decode()?;
    check_region(catalog, &request.region, request.family).await?;
    Ok(Reply::default())
}

/// Scripts poll this until it has passed their request for a compaction, which has nothing to do here.
pub(super) async fn compacted_at(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::MajorCompactionTimestampRequest = call.decode()?;
    catalog.table(&TableName::from_pb(&request.table_name)?).await?;
    let compaction_timestamp = Timestamp::now().as_micros() / 1_000;
    Ok(Reply::of(&pb::MajorCompactionTimestampResponse {
        compaction_timestamp,
    }))
}

pub(super) async fn split(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let (region, key) = if call.caller.version.0 < 2 {
        let request: LegacySplitRequest = call.decode()?;
        (catalog.region_info(&request.region).await?, request.split_point)
    } else {
        let request: pb::SplitTableRegionRequest = call.decode()?;
        (request.region_info, request.split_row)
    };
    let key = key.filter(|key| !key.is_empty());
    let key = key.ok_or_else(|| Exception::unsupported("a split without a key; it splits large tablets by itself"))?;
    if key[..] <= *region.start_key() || (!region.end_key().is_empty() && key[..] >= *region.end_key()) {
        let message = format!("the split key {} is not inside the region", excerpt(&key));
        return Err(Exception::invalid(message));
    }
    let name = user_table(&region.table_name)?;
    catalog.split_table(&name, &key).await.map(finished)
}

pub(super) async fn info(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::GetRegionInfoRequest = call.decode()?;
    if request.best_split_row() {
        return Err(Exception::unsupported("suggesting a split key"));
    }
    Ok(Reply::of(&pb::GetRegionInfoResponse {
        region_info: catalog.region_info(&request.region).await?,
        compaction_state: request.compaction_state().then_some(CompactionState::None.into()),
    }))
}

fn flushed_table(procedure: &pb::ProcedureDescription) -> Result<TableName> {
    if procedure.signature != FLUSH_PROCEDURE {
        let shown = excerpt(procedure.signature.as_bytes());
        return Err(Exception::unsupported(format!("the procedure {shown}")));
    }
    procedure.instance().parse()
}

async fn check_table(catalog: &Catalog, name: &TableName, families: &[Bytes]) -> Result<()> {
    if name.is_meta() {
        return Ok(());
    }
    let table = catalog.reload(name).await?;
    if table.is_disabled {
        return Err(disabled(name));
    }
    families.iter().try_for_each(|family| table.family(family).map(drop))
}

async fn check_region(catalog: &Catalog, region: &pb::RegionSpecifier, family: Option<Bytes>) -> Result<()> {
    match (catalog.target(region).await?, family) {
        (Target::Region(region), Some(family)) => check_table(catalog, &region.table.name, &[family]).await,
        _ => Ok(()),
    }
}
