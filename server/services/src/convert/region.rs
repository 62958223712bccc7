//! Converts the messages of the cross-region `Region` service to and from the replication crate's types.

use super::table::{compression_code, compression_from_code, region_id};
use super::value::{peer_types, wire_peer_overrides};
use super::{at_most, row_range};
use std::collections::{BTreeMap, HashMap};
use tidemark_base::schema::Layout;
use tidemark_base::{Error, FamilyId, Reason, Result, TableId, TabletId, limits};
use tidemark_catalog::{RolledBack, TableFamilies};
use tidemark_proto::{region as wire, v1};
use tidemark_replication::ShipCopy;
use tidemark_replication::call::{from_body, to_body};
use tidemark_replication::{
    LinkNote, PeerFamily, PeerIdentity, PrepareTable, Prepared, RegionIdentity, ReleaseTable, Ship, ShipCodec, Shipped,
};

/// Encodes a region's identity.
pub fn wire_region(region: &RegionIdentity) -> wire::RegionId {
    wire::RegionId {
        name: region.name.clone(),
        id: u32::from(region.region.0),
        cluster_id: region.cluster_id.clone(),
    }
}

/// The inverse of [`wire_region`].
pub fn region(region: Option<wire::RegionId>) -> Result<RegionIdentity> {
    let region = region
        .ok_or_else(|| Error::invalid(Reason::RegionInvalid, "the message does not specify its source region"))?;
    Ok(RegionIdentity {
        region: region_id(region.id)?,
        name: region.name,
        cluster_id: region.cluster_id,
    })
}

/// Encodes the response to `Identify`.
pub fn wire_identity(identity: PeerIdentity) -> wire::IdentifyResponse {
    let note = |note: LinkNote| wire::LinkNote {
        table_id: note.table_id.0,
        responder_rolled_back: note.rolled_back.map(|side| side == RolledBack::Here),
        other_peers: note.other_peers,
        families: note.families.as_ref().map(TableFamilies::encode),
        schema_held: note.schema_held,
    };
    wire::IdentifyResponse {
        region: Some(wire_region(&identity.region)),
        version: identity.version,
        caller_registered: identity.knows_caller,
        links: identity.links.into_iter().map(note).collect(),
    }
}

/// The inverse of [`wire_identity`].
pub fn identity(response: wire::IdentifyResponse) -> Result<PeerIdentity> {
    let side = |responder| if responder { RolledBack::Here } else { RolledBack::Peer };
    let note = |note: wire::LinkNote| {
        Ok(LinkNote {
            table_id: TableId(note.table_id),
            rolled_back: note.responder_rolled_back.map(side),
            other_peers: note.other_peers,
            families: note.families.as_deref().map(TableFamilies::decode).transpose()?,
            schema_held: note.schema_held,
        })
    };
    Ok(PeerIdentity {
        region: region(response.region)?,
        version: response.version,
        knows_caller: response.caller_registered,
        links: response.links.into_iter().map(note).collect::<Result<_>>()?,
    })
}

fn wire_family(family: &PeerFamily) -> wire::FamilySpec {
    wire::FamilySpec {
        value_type: family.types.default as u32,
        column_types: wire_peer_overrides(&family.types),
        name: family.name.clone(),
        id: family.id.0,
        generation: family.generation,
        ttl_micros: family.ttl_micros,
        max_versions: family.max_versions,
        compression: compression_code(family.compression),
        block_micros: family.layout.block_micros(),
    }
}

/// Converts the generation counters by family name, limited to the number of families that a table may ever have.
fn generations(all: HashMap<String, u32>) -> Result<BTreeMap<String, u32>> {
    at_most(
        Reason::FamiliesTooMany,
        "list of family names",
        all.len(),
        limits::FAMILIES_EVER_MAX,
    )?;
    Ok(all.into_iter().collect())
}

fn dropped_ids(ids: &[u32]) -> Result<Vec<FamilyId>> {
    at_most(
        Reason::FamiliesTooMany,
        "list of dropped families",
        ids.len(),
        limits::DROPPED_FAMILIES_MAX,
    )?;
    Ok(ids.iter().copied().map(FamilyId).collect())
}

fn families(families: Vec<wire::FamilySpec>) -> Result<Vec<PeerFamily>> {
    at_most(
        Reason::FamiliesTooMany,
        "list of families",
        families.len(),
        limits::FAMILIES_MAX,
    )?;
    let family = |family: wire::FamilySpec| {
        Ok(PeerFamily {
            types: peer_types(&family)?,
            id: FamilyId(family.id),
            generation: family.generation,
            ttl_micros: family.ttl_micros,
            max_versions: family.max_versions,
            compression: compression_from_code(family.compression)?,
            layout: match family.block_micros {
                // The catalog validates the block length.
                Some(block_micros) => Layout::Series { block_micros },
                None => Layout::Cells,
            },
            name: family.name,
        })
    };
    families.into_iter().map(family).collect()
}

/// Encodes a `PrepareTable` request.
pub fn wire_prepare(request: &PrepareTable) -> wire::PrepareTableRequest {
    wire::PrepareTableRequest {
        from: Some(wire_region(&request.from)),
        table: request.table.clone(),
        table_id: request.table_id.0,
        families: request.families.iter().map(wire_family).collect(),
        split_at: request.split_at.clone(),
        max_future_micros: request.max_future_micros,
        dry_run: request.dry_run,
        next_generations: request.next_generations.clone().into_iter().collect(),
        dropped_typed: request.dropped_typed.iter().map(|id| id.0).collect(),
    }
}

/// The inverse of [`wire_prepare`].
pub fn prepare(request: wire::PrepareTableRequest) -> Result<PrepareTable> {
    at_most(
        Reason::TabletsTooMany,
        "list of split keys",
        request.split_at.len(),
        limits::TABLETS_AT_CREATE_MAX,
    )?;
    Ok(PrepareTable {
        from: region(request.from)?,
        table: request.table,
        table_id: TableId(request.table_id),
        families: families(request.families)?,
        split_at: request.split_at,
        max_future_micros: request.max_future_micros,
        dry_run: request.dry_run,
        next_generations: generations(request.next_generations)?,
        dropped_typed: dropped_ids(&request.dropped_typed)?,
    })
}

/// Encodes the response to `PrepareTable`.
pub fn wire_prepared(prepared: Prepared) -> wire::PrepareTableResponse {
    wire::PrepareTableResponse {
        created: prepared.created,
        families_added: prepared.families_added,
        families_missing: prepared.families_missing.iter().map(wire_family).collect(),
        table_id: prepared.table_id.map(|table| table.0),
        next_generations: prepared.next_generations.into_iter().collect(),
        dropped_typed: prepared.dropped_typed.iter().map(|id| id.0).collect(),
    }
}

/// The inverse of [`wire_prepared`].
pub fn prepared(response: wire::PrepareTableResponse) -> Result<Prepared> {
    Ok(Prepared {
        created: response.created,
        families_added: response.families_added,
        families_missing: families(response.families_missing)?,
        table_id: response.table_id.map(TableId),
        next_generations: generations(response.next_generations)?,
        dropped_typed: dropped_ids(&response.dropped_typed)?,
    })
}

/// Encodes a `ReleaseTable` request.
pub fn wire_release(request: &ReleaseTable) -> wire::ReleaseTableRequest {
    wire::ReleaseTableRequest {
        from: Some(wire_region(&request.from)),
        table: request.table.clone(),
    }
}

/// The inverse of [`wire_release`].
pub fn release(request: wire::ReleaseTableRequest) -> Result<ReleaseTable> {
    Ok(ReleaseTable {
        from: region(request.from)?,
        table: request.table,
    })
}

/// Encodes a `Ship` request: a batch of feed records.
pub fn wire_ship(ship: Ship) -> wire::ShipRequest {
    wire::ShipRequest {
        from: Some(wire_region(&ship.from)),
        table: ship.table,
        tablet: ship.tablet.0,
        range_start: ship.range.start,
        range_end: ship.range.end,
        first_seq: ship.first_seq,
        last_seq: ship.last_seq,
        acked_seq: ship.acked_seq,
        prev_hlc: ship.prev_hlc,
        codec: ship.codec.code(),
        records: ship.records,
        records_bytes: ship.records_bytes,
        lag_ms: ship.lag_ms,
        lag_exact: ship.lag_exact,
        lag_at_ms: ship.lag_at_ms,
        unacked_lag_ms: ship.unacked_lag_ms,
        from_table: ship.from_table.0,
        to_table: ship.to_table.0,
        copy_scope: None,
    }
}

/// The inverse of [`wire_ship`]. The receiver validates the records themselves.
pub fn ship(request: wire::ShipRequest) -> Result<Ship> {
    let codec = codec(request.codec)?;
    let range = row_range(&v1::RowRange {
        start: request.range_start,
        end: request.range_end,
    })?;
    Ok(Ship {
        from: region(request.from)?,
        table: request.table,
        tablet: TabletId(request.tablet),
        range,
        first_seq: request.first_seq,
        last_seq: request.last_seq,
        acked_seq: request.acked_seq,
        prev_hlc: request.prev_hlc,
        codec,
        records: request.records,
        records_bytes: request.records_bytes,
        lag_ms: request.lag_ms,
        lag_exact: request.lag_exact,
        lag_at_ms: request.lag_at_ms,
        unacked_lag_ms: request.unacked_lag_ms,
        from_table: TableId(request.from_table),
        to_table: TableId(request.to_table),
    })
}

/// Encodes a `Ship` request that carries a chunk of a copy.
pub fn wire_ship_copy(message: ShipCopy) -> wire::ShipRequest {
    wire::ShipRequest {
        from: Some(wire_region(&message.from)),
        tablet: message.tablet.0,
        from_table: message.scope.from_table,
        copy_scope: Some(to_body(&message.scope)),
        codec: message.codec.code(),
        records: message.chunk,
        records_bytes: message.chunk_bytes,
        ..wire::ShipRequest::default()
    }
}

/// The inverse of [`wire_ship_copy`].
pub fn ship_copy(request: wire::ShipRequest) -> Result<ShipCopy> {
    Ok(ShipCopy {
        from: region(request.from)?,
        tablet: TabletId(request.tablet),
        scope: from_body(request.copy_scope.unwrap_or_default())?,
        codec: codec(request.codec)?,
        chunk: request.records,
        chunk_bytes: request.records_bytes,
    })
}

fn codec(code: u32) -> Result<ShipCodec> {
    ShipCodec::from_code(code).ok_or_else(|| {
        Error::invalid(
            Reason::CodecUnsupported,
            format!("unsupported codec {code} for feed records"),
        )
        .action("upgrade this region before the region that ships to it")
    })
}

/// Encodes the response to `Ship`.
pub fn wire_shipped(shipped: Shipped) -> wire::ShipResponse {
    wire::ShipResponse {
        applied_seq: shipped.applied_seq,
        rows_quarantined: shipped.rows_quarantined,
        clock_ahead: shipped.clock_quarantine,
        cause: shipped.cause,
        complete_hlc: shipped.complete_hlc,
        responded_at_ms: shipped.responded_at_ms,
    }
}

/// The inverse of [`wire_shipped`].
pub fn shipped(response: wire::ShipResponse) -> Shipped {
    Shipped {
        applied_seq: response.applied_seq,
        rows_quarantined: response.rows_quarantined,
        complete_hlc: response.complete_hlc,
        clock_quarantine: response.clock_ahead,
        cause: response.cause,
        responded_at_ms: response.responded_at_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::schema::Compression;
    use tidemark_base::{ColumnTypes, ValueType};
    use tidemark_base::{RegionId, RowRange};

    fn east() -> RegionIdentity {
        RegionIdentity {
            name: "east".into(),
            region: RegionId(1),
            cluster_id: "c1".into(),
        }
    }

    fn family() -> PeerFamily {
        PeerFamily {
            types: ColumnTypes::all(ValueType::Int64).with("state", ValueType::Bool),
            name: "m".into(),
            id: FamilyId::derive("m", 2),
            generation: 2,
            ttl_micros: Some(5),
            max_versions: None,
            compression: Compression::Zstd,
            layout: Layout::Series { block_micros: 9 },
        }
    }

    #[test]
    fn requests_round_trip() {
        let request = PrepareTable {
            from: east(),
            table: "telemetry".into(),
            table_id: TableId(6),
            families: vec![family()],
            split_at: vec!["k".into()],
            max_future_micros: 9,
            dry_run: true,
            next_generations: [("gone".to_owned(), 2)].into(),
            dropped_typed: vec![FamilyId(7)],
        };
        assert_eq!(prepare(wire_prepare(&request)).unwrap(), request);
        let released = ReleaseTable {
            from: east(),
            table: "t".into(),
        };
        assert_eq!(release(wire_release(&released)).unwrap(), released);
        let batch = Ship {
            from: east(),
            table: "t".into(),
            from_table: TableId(4),
            to_table: TableId(5),
            tablet: TabletId(7),
            range: RowRange {
                start: "a".into(),
                end: None,
            },
            first_seq: 3,
            last_seq: 9,
            acked_seq: 1,
            prev_hlc: 2,
            codec: ShipCodec::Zstd,
            records: "bytes".into(),
            records_bytes: 100,
            lag_ms: 12,
            lag_exact: true,
            lag_at_ms: 13,
            unacked_lag_ms: 11,
        };
        assert_eq!(ship(wire_ship(batch.clone())).unwrap(), batch);
    }

    #[test]
    fn responses_round_trip() {
        let peer = PeerIdentity {
            region: east(),
            version: "1".into(),
            knows_caller: true,
            links: vec![LinkNote {
                table_id: TableId(3),
                rolled_back: Some(RolledBack::Peer),
                other_peers: vec!["north".into()],
                families: Some(TableFamilies::default()),
                schema_held: true,
            }],
        };
        assert_eq!(identity(wire_identity(peer.clone())).unwrap(), peer);
        let done = Prepared {
            created: true,
            families_added: vec!["m".into()],
            families_missing: vec![family()],
            table_id: Some(TableId(8)),
            next_generations: [("gone".to_owned(), 1)].into(),
            dropped_typed: vec![FamilyId(7)],
        };
        assert_eq!(prepared(wire_prepared(done.clone())).unwrap(), done);
        let response = Shipped {
            applied_seq: 1,
            rows_quarantined: 2,
            complete_hlc: 3,
            clock_quarantine: true,
            cause: "c".into(),
            responded_at_ms: 4,
        };
        assert_eq!(shipped(wire_shipped(response.clone())), response);
    }

    #[test]
    fn an_unknown_codec_or_a_missing_region_is_rejected() {
        let unknown = wire::ShipRequest {
            codec: 9,
            ..wire::ShipRequest::default()
        };
        assert_eq!(ship(unknown).unwrap_err().reason(), Reason::CodecUnsupported);
        assert_eq!(
            ship(wire::ShipRequest::default()).unwrap_err().reason(),
            Reason::RegionInvalid
        );
    }
}
