//! Converts the messages of the cross-region `Region` service to and from the replication crate's types.

use super::row_range;
use super::table::region_id;
use tidemark_base::{Error, Hlc, Reason, Result, TableId, TabletId};
use tidemark_catalog::{Ownership, RolledBack, SharedRecord, TableFamilies};
use tidemark_proto::{region as wire, v1};
use tidemark_replication::ShipCopy;
use tidemark_replication::{LinkNote, PeerIdentity, RegionIdentity, ReleaseTable, Ship, ShipCodec, Shipped};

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
        .ok_or_else(|| Error::invalid(Reason::RequestInvalid, "the message does not specify its source region"))?;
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
        token: note.token,
        expired: note.expired,
        responder_rolled_back: note.rolled_back.map(|side| side == RolledBack::Here),
        other_peers: note.other_peers,
        families: note.families.as_ref().map(TableFamilies::encode),
        schema_held: note.schema_held,
        ownership: note.ownership.as_ref().map(Ownership::to_json),
    };
    wire::IdentifyResponse {
        region: Some(wire_region(&identity.region)),
        version: identity.version,
        cluster_version: identity.cluster_version.0,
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
            token: note.token,
            expired: note.expired,
            rolled_back: note.responder_rolled_back.map(side),
            other_peers: note.other_peers,
            families: note.families.as_deref().map(TableFamilies::decode).transpose()?,
            schema_held: note.schema_held,
            ownership: note.ownership.as_deref().map(owner).transpose()?,
        })
    };
    Ok(PeerIdentity {
        region: region(response.region)?,
        version: response.version,
        cluster_version: tidemark_base::ClusterVersion(response.cluster_version.max(1)),
        knows_caller: response.caller_registered,
        links: response.links.into_iter().map(note).collect::<Result<_>>()?,
    })
}

fn owner(json: &[u8]) -> Result<Ownership> {
    let ownership = Ownership::from_json(json)?.shared();
    ownership.check().map(|()| ownership)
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
        prev_hlc: ship.prev_hlc.0,
        codec: ship.codec.code(),
        records: ship.records,
        records_bytes: ship.records_bytes,
        lag_ms: ship.lag_ms,
        lag_exact: ship.lag_exact,
        lag_at_ms: ship.lag_at_ms,
        unacked_lag_ms: ship.unacked_lag_ms,
        from_table: ship.from_table.0,
        to_table: ship.to_table.0,
        token: ship.token,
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
        prev_hlc: Hlc(request.prev_hlc),
        codec,
        records: request.records,
        records_bytes: request.records_bytes,
        lag_ms: request.lag_ms,
        lag_exact: request.lag_exact,
        lag_at_ms: request.lag_at_ms,
        unacked_lag_ms: request.unacked_lag_ms,
        from_table: TableId(request.from_table),
        to_table: TableId(request.to_table),
        token: request.token,
    })
}

/// Encodes a `Ship` request that carries an entry batch of a copy.
pub fn wire_ship_copy(message: ShipCopy) -> wire::ShipRequest {
    wire::ShipRequest {
        from: Some(wire_region(&message.from)),
        tablet: message.tablet.0,
        from_table: message.scope.from_table,
        copy_scope: Some(message.scope),
        codec: message.codec.code(),
        records: message.entry_batch,
        records_bytes: message.chunk_bytes,
        ..wire::ShipRequest::default()
    }
}

/// The inverse of [`wire_ship_copy`].
pub fn ship_copy(request: wire::ShipRequest) -> Result<ShipCopy> {
    Ok(ShipCopy {
        from: region(request.from)?,
        tablet: TabletId(request.tablet),
        scope: request.copy_scope.unwrap_or_default(),
        codec: codec(request.codec)?,
        entry_batch: request.records,
        chunk_bytes: request.records_bytes,
    })
}

fn codec(code: u32) -> Result<ShipCodec> {
    ShipCodec::from_code(code).ok_or_else(|| {
        Error::invalid(
            Reason::Unsupported,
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
        complete_hlc: shipped.complete_hlc.0,
        responded_at_ms: shipped.responded_at_ms,
        late_below: shipped.late_below,
        promoted: shipped.promoted,
        discarded_ms: shipped.discarded_ms.unwrap_or(0),
    }
}

/// The inverse of [`wire_shipped`].
pub fn shipped(response: wire::ShipResponse) -> Shipped {
    Shipped {
        applied_seq: response.applied_seq,
        rows_quarantined: response.rows_quarantined,
        complete_hlc: Hlc(response.complete_hlc),
        clock_quarantine: response.clock_ahead,
        cause: response.cause,
        responded_at_ms: response.responded_at_ms,
        late_below: response.late_below,
        promoted: response.promoted,
        discarded_ms: (response.discarded_ms > 0).then_some(response.discarded_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{RegionId, RowRange};

    fn east() -> RegionIdentity {
        RegionIdentity {
            name: "east".into(),
            region: RegionId(1),
            cluster_id: "c1".into(),
        }
    }

    #[test]
    fn requests_round_trip() {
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
            token: 6,
            tablet: TabletId(7),
            range: RowRange {
                start: "a".into(),
                end: None,
            },
            first_seq: 3,
            last_seq: 9,
            acked_seq: 1,
            prev_hlc: Hlc(2),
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
                ownership: Some(Ownership {
                    mode: tidemark_base::ReplicationMode::ActivePassive,
                    owner: tidemark_base::RegionId(2),
                    owner_name: "west".to_owned(),
                    epoch: 0x2_0001,
                    commit_epoch: 0x2_0001,
                    ..Ownership::default()
                }),
                table_id: TableId(3),
                token: 6,
                expired: true,
                rolled_back: Some(RolledBack::Peer),
                other_peers: vec!["north".into()],
                families: Some(TableFamilies::default()),
                schema_held: true,
            }],
            cluster_version: Default::default(),
        };
        assert_eq!(identity(wire_identity(peer.clone())).unwrap(), peer);
        let response = Shipped {
            applied_seq: 1,
            rows_quarantined: 2,
            complete_hlc: Hlc(3),
            clock_quarantine: true,
            cause: "c".into(),
            responded_at_ms: 4,
            late_below: 5,
            promoted: 6,
            discarded_ms: Some(7),
        };
        assert_eq!(shipped(wire_shipped(response.clone())), response);
    }

    #[test]
    fn an_unknown_codec_or_a_missing_region_is_rejected() {
        let unknown = wire::ShipRequest {
            codec: 9,
            ..wire::ShipRequest::default()
        };
        assert_eq!(ship(unknown).unwrap_err().reason(), Reason::Unsupported);
        assert_eq!(
            ship(wire::ShipRequest::default()).unwrap_err().reason(),
            Reason::RequestInvalid
        );
    }
}
