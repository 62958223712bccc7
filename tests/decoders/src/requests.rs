//! Fuzz targets for gRPC messages from clients and other regions. Each decodes the protobuf and converts it with
//! `tidemark_services::convert`, as the services do.

use crate::Decoder;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeSet;
use std::sync::LazyLock;
use tidemark_base::names::check_name;
use tidemark_base::{FamilySettings, PackedBatch, ReadSpec, RegionId, Result, RowRange, TableSchema, TabletId};
use tidemark_proto::{internal, region, v1};
use tidemark_replication::call::known;
use tidemark_services::convert::{self, region as regions};
use tidemark_services::data::partition::{RowMap, SubBatch, partition_packed, partition_rows};
use tidemark_services::rpc::errors;

/// Decoders of one target share their inputs, because protobuf parses most bytes as some message.
pub(crate) const DECODERS: &[Decoder] = &[
    ("data-request", "write", |b| message(b, write)),
    ("data-request", "read", |b| message(b, read)),
    ("data-request", "scan", |b| message(b, scan)),
    ("data-request", "check and mutate", |b| message(b, check_and_mutate)),
    ("data-request", "read, modify, write", |b| message(b, read_modify_write)),
    ("data-request", "aggregate", |b| message(b, aggregate)),
    ("data-request", "digest", |b| message(b, digest)),
    ("admin-request", "create table", |b| message(b, create_table)),
    ("admin-request", "alter table", |b| message(b, alter_table)),
    ("admin-request", "add peer", |b| message(b, add_peer)),
    ("region-message", "identify", |b| message(b, identify)),
    ("region-message", "identity", |b| message(b, identity)),
    ("region-message", "release", |b| message(b, release)),
    ("region-message", "ship", |b| message(b, ship)),
    ("region-message", "call", |b| message(b, peer_call)),
    ("region-message", "reply", |b| message(b, peer_reply)),
    ("region-message", "tablet call", |b| message(b, tablet_call)),
    ("region-message", "tablet reply", |b| message(b, tablet_reply)),
    ("region-message", "error", |b| message(b, error)),
];

const TABLE: &str = "telemetry";

static SCHEMA: LazyLock<TableSchema> = LazyLock::new(|| TableSchema {
    families: ["m", "s"].map(|name| FamilySettings::new(name, 0)).into(),
    ..TableSchema::new(RegionId(1))
});

/// A table of two tablets.
struct TwoTablets([(TabletId, RowRange); 2]);

static TABLETS: TwoTablets = TwoTablets([
    (
        TabletId(2),
        RowRange {
            start: Bytes::new(),
            end: Some(Bytes::from_static(b"k")),
        },
    ),
    (
        TabletId(3),
        RowRange {
            start: Bytes::from_static(b"k"),
            end: None,
        },
    ),
]);

impl RowMap for TwoTablets {
    fn route(&self, row: &[u8]) -> Option<(TabletId, &RowRange)> {
        let half = self.0.iter().find(|(_, range)| range.contains(row));
        half.map(|(tablet, range)| (*tablet, range))
    }

    fn overlapping(&self, range: &RowRange) -> Vec<(TabletId, &RowRange)> {
        let halves = self.0.iter().filter(|(_, half)| half.overlaps(range));
        halves.map(|(tablet, half)| (*tablet, half)).collect()
    }
}

/// Whether the bytes decode to a message that the service accepts.
fn message<M: Message + Default>(bytes: &[u8], take: fn(M) -> Result<()>) -> bool {
    M::decode(Bytes::copy_from_slice(bytes)).is_ok_and(|message| take(message).is_ok())
}

/// Every row of a write must be routed or rejected.
fn write(request: v1::WriteRequest) -> Result<()> {
    let split = if request.packed.is_empty() {
        partition_rows(&request.rows, &SCHEMA, TABLE, &TABLETS)
    } else {
        partition_packed(PackedBatch::parse(request.packed)?, &TABLETS)?
    };
    let placed = split.tablets.values().flatten().flat_map(SubBatch::request_rows);
    let rows: BTreeSet<u32> = placed.chain(split.failures.keys().copied()).collect();
    assert_eq!(rows.len(), split.rows as usize, "a row was neither routed nor rejected");
    split.failures.into_values().next().map_or(Ok(()), Err)
}

fn read(request: v1::ReadRequest) -> Result<()> {
    request.rows.iter().try_for_each(|row| convert::row_key(row))?;
    convert::filter(request.filter.as_ref(), &SCHEMA, TABLE).map(drop)
}

fn ranges(ranges: &[v1::RowRange], filter: Option<&v1::Filter>) -> Result<()> {
    let mut spec = ReadSpec {
        ranges: convert::row_ranges(ranges)?,
        filter: convert::filter(filter, &SCHEMA, TABLE)?,
        ..ReadSpec::default()
    };
    spec.normalize()
}

fn scan(request: v1::ScanRequest) -> Result<()> {
    ranges(&request.ranges, request.filter.as_ref())
}

fn aggregate(request: v1::AggregateRequest) -> Result<()> {
    convert::aggregate::spec(&request)?;
    convert::aggregate::window(&request)?;
    ranges(&request.ranges, request.filter.as_ref())
}

fn digest(request: v1::DigestRequest) -> Result<()> {
    ranges(&request.ranges, None)
}

fn check_and_mutate(request: v1::CheckAndMutateRequest) -> Result<()> {
    convert::row_key(&request.row)?;
    convert::request_id(&request.request_id)?;
    convert::filter(request.predicate.as_ref(), &SCHEMA, TABLE)?;
    for mutations in [&request.on_match, &request.on_mismatch] {
        convert::mutations(&request.row, mutations, &SCHEMA, TABLE)?;
    }
    if let Some(condition) = &request.if_unchanged {
        convert::cells_hash(&condition.cells_hash)?;
        convert::mutations(&request.row, &condition.mutations, &SCHEMA, TABLE)?;
    }
    Ok(())
}

fn read_modify_write(request: v1::ReadModifyWriteRequest) -> Result<()> {
    convert::row_key(&request.row)?;
    convert::request_id(&request.request_id)?;
    let mut rules = request.rules.iter();
    rules.try_for_each(|rule| convert::rmw_rule(rule, &SCHEMA, TABLE).map(drop))
}

fn create_table(request: v1::CreateTableRequest) -> Result<()> {
    check_name("table", &request.name)?;
    request.split_at.iter().try_for_each(|row| convert::row_key(row))?;
    convert::max_future_micros(request.max_future_ms)?;
    convert::family_specs(&request.families).map(drop)
}

fn alter_table(request: v1::AlterTableRequest) -> Result<()> {
    request.max_future_ms.map(convert::max_future_micros).transpose()?;
    convert::family_specs(&request.add_families)?;
    convert::family_changes(&request.set_families).map(drop)
}

fn add_peer(request: v1::AddPeerRequest) -> Result<()> {
    convert::peer_record(request.peer.as_ref()).map(drop)
}

fn identify(request: region::IdentifyRequest) -> Result<()> {
    regions::region(request.from).map(drop)
}

fn identity(response: region::IdentifyResponse) -> Result<()> {
    let read = regions::identity(response)?;
    assert_eq!(regions::identity(regions::wire_identity(read.clone())), Ok(read));
    Ok(())
}

fn release(request: region::ReleaseTableRequest) -> Result<()> {
    let read = regions::release(request)?;
    assert_eq!(regions::release(regions::wire_release(&read)), Ok(read));
    Ok(())
}

/// The records inside the request have their own target, `ship-batch`.
fn ship(request: region::ShipRequest) -> Result<()> {
    let read = regions::ship(request)?;
    assert_eq!(regions::ship(regions::wire_ship(read.clone())), Ok(read));
    Ok(())
}

fn peer_call(request: region::CallRequest) -> Result<()> {
    regions::region(request.from)?;
    known(request.peer_call).map(drop)
}

fn peer_reply(response: region::CallResponse) -> Result<()> {
    known(response.peer_reply).map(drop)
}

fn tablet_call(request: internal::CallTabletRequest) -> Result<()> {
    known(request.tablet_call).map(drop)
}

fn tablet_reply(response: internal::CallTabletResponse) -> Result<()> {
    known(response.tablet_reply).map(drop)
}

fn error(error: v1::Error) -> Result<()> {
    let read = errors::from_wire(&error);
    assert_eq!(errors::from_wire(&errors::to_wire(&read)), read);
    Ok(())
}
