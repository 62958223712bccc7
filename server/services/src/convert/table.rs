//! Converts tables, families, nodes and peers between protobuf messages and catalog records.

use super::at_most;
use super::value::{requested_columns, requested_types, wire_added, wire_column, wire_type};
use tidemark_base::limits::SERIES_BLOCK_MICROS_DEFAULT;
use tidemark_base::names::check_name;
use tidemark_base::schema::{Compression, Layout};
use tidemark_base::{Error, FamilySettings, Precision, Reason, RegionId, Result, limits};
use tidemark_catalog::{CatalogView, FamilyChange, FamilyRecord, FamilySpec, NodeRecord, PeerRecord, TableRecord};
use tidemark_proto::v1;

/// Maximum number of addresses of a peer region. A region has few nodes, and a subset of them is enough.
const PEER_ADDRESSES_MAX: usize = 64;
/// A host name has at most 253 bytes, a port five digits.
const ADDRESS_BYTES_MAX: usize = 260;

/// Encodes a table.
pub fn table(record: &TableRecord, view: &CatalogView) -> v1::Table {
    v1::Table {
        name: record.name.clone(),
        families: record.families.iter().map(|f| wire_family(&f.settings)).collect(),
        max_future_ms: u64::try_from(record.max_future_micros / 1_000).unwrap_or(0),
        max_rpo_ms: record.max_rpo.map_or(0, |limit| limit.ms),
        rpo_throttle: record.max_rpo.is_some_and(|limit| limit.throttle),
        precision: i32::from(match record.precision {
            Precision::Microseconds => v1::Precision::Microseconds,
            Precision::Milliseconds => v1::Precision::Milliseconds,
        }),
        id: record.id.0,
        history_ms: record.history_micros.unsigned_abs() / 1_000,
        changes_ms: record.changes_micros.unsigned_abs() / 1_000,
        is_local: record.is_local,
        is_benchmark: record.is_benchmark,
        cluster_version: view.version.0,
        created_micros: record.created_ms.map(micros),
        ttl_changes: record.families.iter().filter_map(ttl_change).collect(),
        history: record.history.clone(),
        restore: record.restore.as_ref().map(|restore| v1::Restore {
            temporary_name: restore.temporary_name.clone(),
            loaded_from_micros: restore.loaded_from_micros,
        }),
        rollup: record.rollup.as_ref().map(super::rollup::wire_rollup),
        rollups: rollups_of(record, view),
        state: record.state(view.region).to_string(),
        revision: record.revision,
        tablets: u32::try_from(view.tablets_of(record.id).count()).unwrap_or(u32::MAX),
        ownership: record.owner().map(tidemark_replication::wire_ownership),
        peers: record.links.keys().cloned().collect(),
        split_at: view
            .tablets_of(record.id)
            .skip(1)
            .map(|tablet| tablet.range.start.clone())
            .collect(),
    }
}

fn micros(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

fn ttl_change(family: &FamilyRecord) -> Option<v1::TtlChange> {
    let stamps = &family.stamps;
    // The removal of a version limit sets the same field, to the time of that removal.
    let is_of_ttl = stamps.expired_until_ms != stamps.max_versions.ms;
    (stamps.ttl.ms > 0).then(|| v1::TtlChange {
        family: family.settings.name.clone(),
        expired_until_micros: if is_of_ttl { micros(stamps.expired_until_ms) } else { 0 },
        changed_micros: micros(stamps.ttl.ms),
    })
}

fn rollups_of(source: &TableRecord, view: &CatalogView) -> Vec<String> {
    let reads_source = |table: &&TableRecord| table.rollup.as_ref().is_some_and(|it| it.source == source.name);
    let rollups = view.tables.values().filter(reads_source);
    rollups.map(|table| table.name.clone()).collect()
}

/// Encodes a family. The TTL is rounded down to milliseconds.
pub fn wire_family(family: &FamilySettings) -> v1::Family {
    let compression = match family.compression {
        Compression::None => v1::Compression::None,
        Compression::Lz4 => v1::Compression::Lz4,
        Compression::Zstd => v1::Compression::Zstd,
    };
    let layout = match family.layout {
        Layout::Cells => v1::Layout::Cells,
        Layout::Series { .. } => v1::Layout::Series,
    };
    v1::Family {
        name: family.name.clone(),
        ttl_ms: family.ttl_micros.map(|ttl| u64::try_from(ttl / 1_000).unwrap_or(0)),
        max_versions: family.max_versions,
        compression: compression as i32,
        id: family.id.0,
        value_type: wire_type(family.types.default),
        column_types: (family.types.overrides.iter())
            .map(|(qualifier, initial)| wire_column(qualifier, *initial))
            .collect(),
        added_types: (family.types.added.iter())
            .map(|(qualifier, added)| wire_added(qualifier, added))
            .collect(),
        auto_types: family.types.is_automatic,
        is_default: family.types.is_default_family,
        layout: layout as i32,
        block_ms: family
            .layout
            .block_micros()
            .map(|block| u64::try_from(block / 1_000).unwrap_or(0)),
    }
}

/// Converts a requested family. The catalog validates the ranges of its settings.
pub fn family_spec(family: &v1::Family) -> Result<FamilySpec> {
    check_name("family", &family.name)?;
    Ok(FamilySpec {
        name: family.name.clone(),
        types: requested_types(family)?,
        ttl_micros: family.ttl_ms.map(ttl_micros).transpose()?,
        max_versions: family.max_versions,
        compression: compression(family.compression)?,
        layout: layout(family)?,
    })
}

/// Converts changes of families, limited to the maximum per table.
pub fn family_changes(changes: &[v1::FamilyChange]) -> Result<Vec<FamilyChange>> {
    at_most(
        Reason::LimitReached,
        "list of families",
        changes.len(),
        limits::FAMILIES_MAX,
    )?;
    let convert = |change: &v1::FamilyChange| {
        check_name("family", &change.name)?;
        let ttl = change.ttl_ms.map(ttl_micros).transpose()?;
        Ok(FamilyChange {
            name: change.name.clone(),
            ttl_micros: set_or_remove(ttl, change.remove_ttl)?,
            max_versions: set_or_remove(change.max_versions, change.remove_max_versions)?,
            compression: change.compression.map(compression).transpose()?,
            column_types: requested_columns(&change.column_types)?.into_iter().collect(),
            forget_types: change.forget_types.clone(),
            auto_types: change.auto_types,
            is_default: change.is_default,
        })
    };
    changes.iter().map(convert).collect()
}

fn set_or_remove<T>(value: Option<T>, remove: bool) -> Result<Option<Option<T>>> {
    match (value, remove) {
        (Some(_), true) => {
            Err(Error::invalid(Reason::SchemaInvalid, "a setting is both given and removed").action("omit one of them"))
        }
        (None, false) => Ok(None),
        (value, _) => Ok(Some(value)),
    }
}

fn ttl_micros(ms: u64) -> Result<i64> {
    let micros = ms.checked_mul(1_000).and_then(|micros| i64::try_from(micros).ok());
    micros.ok_or_else(|| Error::invalid(Reason::SchemaInvalid, format!("a ttl of {ms} ms is too long")))
}

fn compression(code: i32) -> Result<Compression> {
    match v1::Compression::try_from(code) {
        Ok(v1::Compression::None) => Ok(Compression::None),
        Ok(v1::Compression::Lz4) => Ok(Compression::Lz4),
        Ok(v1::Compression::Zstd) => Ok(Compression::Zstd),
        Err(_) => Err(
            Error::invalid(Reason::SchemaInvalid, format!("unknown compression {code}"))
                .action("use none, lz4 or zstd"),
        ),
    }
}

/// The requested layout. A time block implies the series layout, and `None` leaves the choice to the catalog.
fn layout(family: &v1::Family) -> Result<Option<Layout>> {
    let unknown = || {
        Error::invalid(Reason::SchemaInvalid, format!("unsupported layout {}", family.layout))
            .object(format!("family {}", family.name))
            .action("use cells or series; only series has a time block")
    };
    let block_micros = match family.block_ms {
        None => SERIES_BLOCK_MICROS_DEFAULT,
        // The catalog validates the block length.
        Some(ms) => i64::try_from(ms.saturating_mul(1_000)).unwrap_or(i64::MAX),
    };
    match v1::Layout::try_from(family.layout).map_err(|_| unknown())? {
        v1::Layout::Unspecified if family.block_ms.is_none() => Ok(None),
        v1::Layout::Unspecified | v1::Layout::Series => Ok(Some(Layout::Series { block_micros })),
        v1::Layout::Cells if family.block_ms.is_some() => Err(unknown()),
        v1::Layout::Cells => Ok(Some(Layout::Cells)),
    }
}

/// Converts a list of families, limited to the maximum per table.
pub fn family_specs(families: &[v1::Family]) -> Result<Vec<FamilySpec>> {
    at_most(
        Reason::LimitReached,
        "list of families",
        families.len(),
        limits::FAMILIES_MAX,
    )?;
    families.iter().map(family_spec).collect()
}

/// Converts a table's `max_future` (how far ahead of the clock a timestamp may be) to microseconds.
pub fn max_future_micros(ms: u64) -> Result<i64> {
    let micros = ms.checked_mul(1_000).and_then(|micros| i64::try_from(micros).ok());
    micros.ok_or_else(|| Error::invalid(Reason::SchemaInvalid, format!("max_future of {ms} ms is too long")))
}

/// Converts the precision of a table's server-assigned timestamps.
pub fn precision(code: i32) -> Result<Precision> {
    match v1::Precision::try_from(code) {
        Ok(v1::Precision::Microseconds) => Ok(Precision::Microseconds),
        Ok(v1::Precision::Milliseconds) => Ok(Precision::Milliseconds),
        Err(_) => Err(
            Error::invalid(Reason::SchemaInvalid, format!("unknown precision {code}"))
                .action("use microseconds or milliseconds"),
        ),
    }
}

/// Encodes a node.
pub fn node(record: &NodeRecord) -> v1::Node {
    v1::Node {
        id: record.id.0,
        address: record.address.clone(),
        zone: record.zone.clone(),
    }
}

/// Encodes a peer region.
pub fn peer(record: &PeerRecord) -> v1::Peer {
    v1::Peer {
        name: record.name.clone(),
        region_id: u32::from(record.region.0),
        addresses: record.addresses.clone(),
    }
}

/// Converts a requested peer region. Region ID 0 is preserved: it means that the ID must be fetched from the peer.
pub fn peer_record(peer: Option<&v1::Peer>) -> Result<PeerRecord> {
    let peer = peer.ok_or_else(|| Error::invalid(Reason::RequestInvalid, "the request does not specify a peer"))?;
    check_name("peer", &peer.name)?;
    at_most(
        Reason::RequestInvalid,
        "list of addresses",
        peer.addresses.len(),
        PEER_ADDRESSES_MAX,
    )?;
    if peer.addresses.is_empty() {
        return Err(
            Error::invalid(Reason::RequestInvalid, "a peer needs at least one address")
                .action("specify --addresses HOST:PORT"),
        );
    }
    peer.addresses.iter().try_for_each(|address| check_address(address))?;
    Ok(PeerRecord {
        name: peer.name.clone(),
        region: match peer.region_id {
            0 => RegionId(0),
            id => region_id(id)?,
        },
        addresses: peer.addresses.clone(),
        cluster_id: None,
    })
}

/// Validates a region ID: 1 to 65,534.
pub fn region_id(id: u32) -> Result<RegionId> {
    match u16::try_from(id) {
        Ok(id) if id != 0 && RegionId(id) != RegionId::REPAIR => Ok(RegionId(id)),
        _ => Err(
            Error::invalid(Reason::RequestInvalid, format!("{id} is not a valid region ID"))
                .action("use a region ID from 1 to 65534"),
        ),
    }
}

fn check_address(address: &str) -> Result<()> {
    at_most(Reason::RequestInvalid, "address", address.len(), ADDRESS_BYTES_MAX)?;
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    let legal = |c: char| c.is_ascii_graphic() && !matches!(c, '/' | '@' | '?' | '#');
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(port)) if port != 0 && address.chars().all(legal) => Ok(()),
        _ => Err(
            Error::invalid(Reason::RequestInvalid, format!("{address:?} is not a valid address"))
                .action("use HOST:PORT"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_round_trip() {
        let wire = v1::Family {
            name: "m".into(),
            ttl_ms: Some(1_500),
            max_versions: Some(3),
            compression: v1::Compression::Zstd as i32,
            id: 0,
            layout: v1::Layout::Series as i32,
            block_ms: Some(60_000),
            value_type: v1::ValueType::Bytes.into(),
            ..v1::Family::default()
        };
        let spec = family_spec(&wire).unwrap();
        let mut settings = FamilySettings::new(&spec.name, 0);
        settings.ttl_micros = spec.ttl_micros;
        settings.max_versions = spec.max_versions;
        settings.compression = spec.compression;
        settings.layout = spec.layout.unwrap();
        assert_eq!(settings.ttl_micros, Some(1_500_000));
        let id = settings.id.0;
        assert_eq!(wire_family(&settings), v1::Family { id, ..wire });
    }

    #[test]
    fn bad_families_are_rejected() {
        let with = |change: fn(&mut v1::Family)| {
            let mut family = v1::Family {
                name: "m".into(),
                ..v1::Family::default()
            };
            change(&mut family);
            family_spec(&family).unwrap_err().reason()
        };
        assert_eq!(with(|f| f.name = "1".into()), Reason::RequestInvalid);
        assert_eq!(with(|f| f.ttl_ms = Some(u64::MAX)), Reason::SchemaInvalid);
        assert_eq!(with(|f| f.compression = 9), Reason::SchemaInvalid);
        assert_eq!(with(|f| f.layout = 9), Reason::SchemaInvalid);
        let cells_with_block = with(|f| (f.layout, f.block_ms) = (v1::Layout::Cells as i32, Some(60_000)));
        assert_eq!(cells_with_block, Reason::SchemaInvalid);
        let many = vec![v1::Family::default(); limits::FAMILIES_MAX + 1];
        assert_eq!(family_specs(&many).unwrap_err().reason(), Reason::LimitReached);
    }

    #[test]
    fn peers_are_validated() {
        let peer = |region_id, address: &str| v1::Peer {
            name: "west".into(),
            region_id,
            addresses: vec![address.into()],
        };
        for good in ["127.0.0.1:7401", "[::1]:9", "db.example:65535"] {
            assert!(peer_record(Some(&peer(2, good))).is_ok(), "{good}");
        }
        for bad in ["", ":1", "host", "host:0", "host:x", "http://host:1", "h h:1"] {
            assert!(peer_record(Some(&peer(2, bad))).is_err(), "{bad}");
        }
        assert_eq!(peer_record(Some(&peer(0, "h:1"))).unwrap().region, RegionId(0));
        assert!(peer_record(Some(&peer(65_536, "h:1"))).is_err());
        assert!(peer_record(None).is_err());
    }
}
