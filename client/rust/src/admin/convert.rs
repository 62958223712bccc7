//! Conversions between the public administration types and their protobuf messages.

use super::{Compression, Family, FamilyChange, Layout, Peer, TableChange, TableInfo, TableSpec, TtlChange};
use crate::model::value::{column_types, wire_column, wire_types};
use std::time::Duration;
use tidemark_base::{ClusterVersion, Precision};
use tidemark_proto::v1;

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A length that can be removed. On the wire, 0 removes it, so a length below a millisecond must not become 0.
fn wire_length(length: Option<Duration>) -> u64 {
    length.map_or(0, |length| millis(length).max(1))
}

fn wire_compression(compression: Compression) -> i32 {
    match compression {
        Compression::Lz4 => v1::Compression::Lz4.into(),
        Compression::None => v1::Compression::None.into(),
        Compression::Zstd => v1::Compression::Zstd.into(),
    }
}

fn wire_precision(precision: Precision) -> i32 {
    match precision {
        Precision::Microseconds => v1::Precision::Microseconds.into(),
        Precision::Milliseconds => v1::Precision::Milliseconds.into(),
    }
}

impl From<FamilyChange> for v1::FamilyChange {
    fn from(change: FamilyChange) -> v1::FamilyChange {
        v1::FamilyChange {
            name: change.name,
            ttl_ms: change.ttl.flatten().map(millis),
            remove_ttl: change.ttl == Some(None),
            max_versions: change.max_versions.flatten(),
            remove_max_versions: change.max_versions == Some(None),
            compression: change.compression.map(wire_compression),
            column_types: (change.column_types.into_iter())
                .map(|(qualifier, value_type)| wire_column(qualifier.into(), value_type))
                .collect(),
            forget_types: change.forget_types.into_iter().map(Into::into).collect(),
            auto_types: change.auto_types,
            is_default: change.is_default,
        }
    }
}

impl From<Family> for v1::Family {
    fn from(family: Family) -> v1::Family {
        let (layout, block) = match family.layout {
            None => (v1::Layout::Unspecified, None),
            Some(Layout::Cells) => (v1::Layout::Cells, None),
            Some(Layout::Series { block }) => (v1::Layout::Series, block),
        };
        v1::Family {
            name: family.name,
            ttl_ms: family.ttl.map(millis),
            max_versions: family.max_versions,
            compression: wire_compression(family.compression),
            layout: layout.into(),
            block_ms: block.map(millis),
            ..wire_types(family.types)
        }
    }
}

impl From<v1::Family> for Family {
    fn from(family: v1::Family) -> Family {
        Family {
            types: column_types(&family),
            compression: match family.compression() {
                v1::Compression::Lz4 => Compression::Lz4,
                v1::Compression::None => Compression::None,
                v1::Compression::Zstd => Compression::Zstd,
            },
            layout: match family.layout() {
                v1::Layout::Unspecified => None,
                v1::Layout::Cells => Some(Layout::Cells),
                v1::Layout::Series => Some(Layout::Series {
                    block: family.block_ms.map(Duration::from_millis),
                }),
            },
            name: family.name,
            ttl: family.ttl_ms.map(Duration::from_millis),
            max_versions: family.max_versions,
        }
    }
}

fn families(families: Vec<Family>) -> Vec<v1::Family> {
    families.into_iter().map(v1::Family::from).collect()
}

impl From<TableSpec> for v1::CreateTableRequest {
    fn from(spec: TableSpec) -> v1::CreateTableRequest {
        v1::CreateTableRequest {
            name: spec.name,
            families: families(spec.families),
            split_at: spec.split_at.into_iter().map(Into::into).collect(),
            max_future_ms: spec.max_future.map_or(0, millis),
            if_not_exists: spec.if_not_exists,
            is_restore: spec.is_restore,
            history_ms: spec.history.map(wire_length),
            changes_ms: spec.changes.map(wire_length),
            is_local: spec.is_local,
            is_benchmark: spec.is_benchmark,
            rollup: spec.rollup.map(super::rollup::to_wire),
            precision: spec.precision.map(wire_precision),
        }
    }
}

pub(super) fn alter(name: &str, mut change: TableChange) -> v1::AlterTableRequest {
    // The definition may come from a `TableInfo`, and a node of release 0.3.0 would refuse the field.
    if let Some(Some(rollup)) = &mut change.rollup
        && !change.end_restore
    {
        rollup.source_id = None;
    }
    v1::AlterTableRequest {
        name: name.to_owned(),
        add_families: families(change.add_families),
        set_families: change.set_families.into_iter().map(Into::into).collect(),
        drop_families: change.drop_families,
        max_future_ms: change.max_future.map(millis),
        max_rpo_ms: change.max_rpo.map(wire_length),
        rpo_throttle: change.rpo_throttle,
        loaded_from_micros: change.loaded_from.map(crate::Timestamp::as_micros),
        end_restore: change.end_restore,
        end_rollup: change.rollup == Some(None),
        rollup: change.rollup.flatten().map(super::rollup::to_wire),
        restored_table_id: change.restored_table_id,
        history_ms: change.history.map(wire_length),
        changes_ms: change.changes.map(wire_length),
        is_local: change.is_local,
        precision: change.precision.map(wire_precision),
    }
}

impl From<v1::Table> for TableInfo {
    fn from(table: v1::Table) -> TableInfo {
        TableInfo {
            precision: match table.precision() {
                v1::Precision::Microseconds => Precision::Microseconds,
                v1::Precision::Milliseconds => Precision::Milliseconds,
            },
            name: table.name,
            id: table.id,
            history: table.history,
            history_window: (table.history_ms > 0).then(|| Duration::from_millis(table.history_ms)),
            changes_window: (table.changes_ms > 0).then(|| Duration::from_millis(table.changes_ms)),
            ttl_changes: table.ttl_changes.into_iter().map(ttl_change).collect(),
            rollups: table.rollups,
            is_local: table.is_local,
            is_benchmark: table.is_benchmark,
            created_at: table.created_micros.map(crate::Timestamp::from_micros),
            cluster_version: ClusterVersion(table.cluster_version),
            // A state of a later release allows as little as possible.
            state: table.state.parse().unwrap_or(tidemark_base::CopyState::Partial),
            families: table.families.into_iter().map(Family::from).collect(),
            max_future: Duration::from_millis(table.max_future_ms),
            max_rpo: (table.max_rpo_ms > 0).then(|| Duration::from_millis(table.max_rpo_ms)),
            rpo_throttle: table.rpo_throttle,
            tablets: table.tablets,
            split_at: table.split_at.into_iter().map(Vec::from).collect(),
            revision: table.revision,
            peers: table.peers,
            ownership: table.ownership.map(Into::into),
            rollup: table.rollup.and_then(super::rollup::from_wire),
            restore: table.restore.map(|restore| tidemark_base::Restore {
                temporary_name: restore.temporary_name,
                loaded_from_micros: restore.loaded_from_micros,
            }),
        }
    }
}

fn ttl_change(wire: v1::TtlChange) -> TtlChange {
    TtlChange {
        family: wire.family,
        expired_until: crate::Timestamp::from_micros(wire.expired_until_micros),
        changed_at: crate::Timestamp::from_micros(wire.changed_micros),
    }
}

impl From<Peer> for v1::Peer {
    fn from(peer: Peer) -> v1::Peer {
        v1::Peer {
            name: peer.name,
            region_id: peer.region_id,
            addresses: peer.addresses,
        }
    }
}

impl From<v1::Peer> for Peer {
    fn from(peer: v1::Peer) -> Peer {
        Peer {
            name: peer.name,
            region_id: peer.region_id,
            addresses: peer.addresses,
        }
    }
}
