//! The stored form of a [`TableSchema`] (schema.proto).

use crate::field::{count, ensure, region};
use crate::generated::{self, table_schema as stored};
use std::num::NonZeroU64;
use tidemark_base::codec::Malformed;
use tidemark_base::column_types::{AddedType, Encoding};
use tidemark_base::schema::{Compression, HistoryHold, Layout, LeaseRule};
use tidemark_base::{ClusterVersion, TableVersions};
use tidemark_base::{
    ColumnTypes, FamilyId, FamilySettings, Precision, ReplicationMode, SyncRound, TableSchema, ValueType, Writer,
    limits,
};

/// An encoded schema: 64 families (20 KiB), their overrides (128 KiB) and added types (1.2 MiB if all qualifiers are
/// short), the dropped families (48 KiB) and the peers.
pub const BYTES_MAX: usize = 2 << 20;

/// The number of the field `families`.
const FAMILIES: u64 = 6;

/// Encodes a schema. Equal schemas give equal bytes.
pub fn encode(schema: &TableSchema) -> Vec<u8> {
    debug_assert!(
        schema.dropped.is_sorted(),
        "dropped families must be sorted for binary search"
    );
    let peers = schema.peers.iter().map(|peer| stored::Peer {
        region: peer.0.into(),
        link: schema.link(*peer).unwrap_or(0),
    });
    let version = |version: ClusterVersion| (version != ClusterVersion::FIRST).then_some(version.0);
    crate::encode(&generated::TableSchema {
        revision: schema.revision,
        region: schema.region.0.into(),
        epoch: schema.epoch,
        max_future_micros: schema.max_future_micros,
        peers: peers.collect(),
        families: schema.families.iter().map(store_family).collect(),
        dropped: schema.dropped.iter().map(|id| id.0).collect(),
        sync: schema.sync.map(|round| stored::SyncRound {
            id: round.id,
            coordinator: round.coordinator,
            keeps_history: round.keeps_history,
        }),
        writer: schema.writer.as_ref().map(store_writer),
        throttle_rpo_ms: schema.throttle_rpo_ms.map_or(0, NonZeroU64::get),
        has_millisecond_precision: schema.precision == Precision::Milliseconds,
        history_ms: schema.history_ms.map_or(0, NonZeroU64::get),
        changes_ms: schema.changes_ms.map_or(0, NonZeroU64::get),
        history_holds: (schema.history_holds.iter())
            .map(|&HistoryHold { as_of_ms, until_ms }| stored::HistoryHold { as_of_ms, until_ms })
            .collect(),
        restore: schema.restore.as_ref().map(|restore| stored::Restore {
            temporary_name: restore.temporary_name.clone(),
            loaded_from_micros: restore.loaded_from_micros,
        }),
        local_version: version(schema.versions.local),
        shared_version: version(schema.versions.shared),
        lease: schema.lease.map(|rule| stored::LeaseRule {
            standby: rule.standby.0.into(),
            lag_max_ms: rule.lag_max_ms,
        }),
    })
}

/// The inverse of [`encode`].
///
/// # Errors
///
/// Fails if the schema is damaged, exceeds a limit or has a field that this version does not know.
pub fn decode(bytes: &[u8]) -> Result<TableSchema, Malformed> {
    ensure(
        (1..=BYTES_MAX).contains(&bytes.len()),
        "the schema is empty or too long",
    )?;
    ensure(count(bytes, &[FAMILIES])? <= limits::FAMILIES_MAX, "too many families")?;
    let record: generated::TableSchema = crate::decode(bytes)?;
    ensure(record.peers.len() <= usize::from(u16::MAX), "too many peers")?;
    ensure(
        record.dropped.len() <= limits::DROPPED_FAMILIES_MAX,
        "too many dropped families",
    )?;
    ensure(
        record.dropped.is_sorted_by(|a, b| a < b),
        "dropped families are not in ascending order",
    )?;
    let mut schema = TableSchema {
        revision: record.revision,
        epoch: record.epoch,
        max_future_micros: record.max_future_micros,
        families: record.families.into_iter().map(load_family).collect::<Result<_, _>>()?,
        dropped: record.dropped.into_iter().map(FamilyId).collect(),
        sync: record.sync.map(|round| SyncRound {
            id: round.id,
            coordinator: round.coordinator,
            keeps_history: round.keeps_history,
        }),
        writer: record.writer.map(load_writer).transpose()?,
        throttle_rpo_ms: NonZeroU64::new(record.throttle_rpo_ms),
        precision: if record.has_millisecond_precision {
            Precision::Milliseconds
        } else {
            Precision::Microseconds
        },
        history_ms: NonZeroU64::new(record.history_ms),
        changes_ms: NonZeroU64::new(record.changes_ms),
        history_holds: (record.history_holds.into_iter())
            .map(|stored::HistoryHold { as_of_ms, until_ms }| HistoryHold { as_of_ms, until_ms })
            .collect(),
        lease: record.lease.map(load_lease).transpose()?,
        restore: record.restore.map(|restore| tidemark_base::Restore {
            temporary_name: restore.temporary_name,
            loaded_from_micros: restore.loaded_from_micros,
        }),
        versions: TableVersions {
            local: load_version(record.local_version)?,
            shared: load_version(record.shared_version)?,
        },
        ..TableSchema::new(region(record.region)?)
    };
    for peer in record.peers {
        let id = region(peer.region)?;
        schema.peers.push(id);
        if peer.link != 0 {
            schema.links.insert(id, peer.link);
        }
    }
    let is_both = schema.families.iter().any(|family| schema.is_dropped(family.id));
    ensure(!is_both, "a family is both live and dropped")?;
    Ok(schema)
}

/// [`encode`] omits the first version, so a record that names the first version is damaged.
fn load_version(stored: Option<u32>) -> Result<ClusterVersion, Malformed> {
    let version = stored.map(ClusterVersion);
    ensure(version != Some(ClusterVersion::FIRST), "the first version is stored")?;
    Ok(version.unwrap_or_default())
}

fn load_lease(rule: stored::LeaseRule) -> Result<LeaseRule, Malformed> {
    Ok(LeaseRule {
        standby: region(rule.standby)?,
        lag_max_ms: rule.lag_max_ms,
    })
}

fn store_family(family: &FamilySettings) -> stored::Family {
    let types = &family.types;
    let column = |qualifier: &bytes::Bytes, own: AddedType| stored::Column {
        qualifier: qualifier.clone(),
        value_type: own.value_type as i32,
        changes: own.changes,
        encoding: own.encoding as u32,
        other_types: own.others.iter().map(|other| other as i32).collect(),
    };
    let compression = match family.compression {
        Compression::None => stored::Compression::None,
        Compression::Lz4 => stored::Compression::Lz4,
        Compression::Zstd => stored::Compression::Zstd,
    };
    stored::Family {
        id: family.id.0,
        name: family.name.clone(),
        ttl_micros: family.ttl_micros,
        max_versions: family.max_versions,
        block_micros: family.layout.block_micros(),
        compression: compression.into(),
        default_type: types.default as i32,
        overrides: types
            .overrides
            .iter()
            .map(|(name, own)| column(name, (*own).into()))
            .collect(),
        added: types.added.iter().map(|(name, own)| column(name, *own)).collect(),
        has_automatic_types: types.is_automatic,
        is_default_family: types.is_default_family,
    }
}

fn load_family(family: stored::Family) -> Result<FamilySettings, Malformed> {
    ensure(family.name.len() <= limits::NAME_BYTES_MAX, "family name too long")?;
    ensure(
        family.block_micros.is_none_or(|block| block > 0),
        "the time block length is not positive",
    )?;
    ensure(
        family.overrides.len() <= limits::TYPE_OVERRIDES_MAX,
        "too many column types",
    )?;
    let mut columns = family.overrides.iter().chain(&family.added);
    ensure(
        columns.all(|column| column.qualifier.len() <= limits::QUALIFIER_BYTES_MAX),
        "qualifier too long",
    )?;
    let mut types = ColumnTypes {
        is_automatic: family.has_automatic_types,
        is_default_family: family.is_default_family,
        ..ColumnTypes::all(load_type(family.default_type)?)
    };
    for column in family.overrides {
        types.overrides.insert(column.qualifier, load_type(column.value_type)?);
    }
    for column in family.added {
        let encoding = u8::try_from(column.encoding).ok().and_then(Encoding::from_repr);
        let added = AddedType {
            value_type: load_type(column.value_type)?,
            encoding: encoding.ok_or(Malformed::NEWER)?,
            others: column
                .other_types
                .into_iter()
                .map(load_type)
                .collect::<Result<_, _>>()?,
            changes: column.changes,
        };
        ensure(added.is_consistent(), "an encoding does not suit its type")?;
        types.added.insert(column.qualifier, added);
    }
    Ok(FamilySettings {
        id: FamilyId(family.id),
        name: family.name,
        ttl_micros: family.ttl_micros,
        max_versions: family.max_versions,
        compression: match stored::Compression::try_from(family.compression) {
            Ok(stored::Compression::None) => Compression::None,
            Ok(stored::Compression::Lz4) => Compression::Lz4,
            Ok(stored::Compression::Zstd) => Compression::Zstd,
            Err(_) => return Err(Malformed::NEWER),
        },
        layout: family
            .block_micros
            .map_or(Layout::Cells, |block_micros| Layout::Series { block_micros }),
        types,
    })
}

fn load_type(code: i32) -> Result<ValueType, Malformed> {
    let known = u8::try_from(code).ok().and_then(ValueType::from_repr);
    known.ok_or(Malformed::NEWER)
}

fn store_writer(writer: &Writer) -> stored::Writer {
    stored::Writer {
        is_active_passive: writer.mode == ReplicationMode::ActivePassive,
        owner: writer.owner.0.into(),
        owner_name: writer.owner_name.clone(),
        epoch: writer.epoch,
        fenced: writer.fenced,
        late_below: writer.late_below,
        promoted: writer.promoted,
    }
}

fn load_writer(writer: stored::Writer) -> Result<Writer, Malformed> {
    ensure(
        writer.owner_name.len() <= limits::NAME_BYTES_MAX,
        "region name too long",
    )?;
    Ok(Writer {
        mode: if writer.is_active_passive {
            ReplicationMode::ActivePassive
        } else {
            ReplicationMode::ActiveActive
        },
        owner: region(writer.owner)?,
        owner_name: writer.owner_name,
        epoch: writer.epoch,
        fenced: writer.fenced,
        late_below: writer.late_below,
        promoted: writer.promoted,
    })
}

#[cfg(test)]
#[path = "schema_tests.rs"]
mod tests;
