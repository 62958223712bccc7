//! Calls the receiver directly, as a faulty or incompatible peer would.

use crate::support::{Region, cell, east_and_west};
use bytes::Bytes;
use tidemark_base::{CommitTs, Error, ErrorKind, Hlc, Reason, RegionId, RowRange, TabletId};
use tidemark_replication::batch::{BatchRecord, encode_batch};
use tidemark_replication::settings::SHIP_BATCH_BYTES_MAX;
use tidemark_replication::{RegionIdentity, Ship, ShipCodec};
use tidemark_runtime::Clock;
use tidemark_tablet::FeedEntry;

fn record(seq: u64, body: Bytes) -> BatchRecord {
    BatchRecord {
        seq,
        body,
        unreadable: None,
    }
}

/// A record with one row, committed now in east.
fn write(region: &Region, seq: u64, row: &str) -> BatchRecord {
    let first = CommitTs {
        epoch: 0,
        hlc: Hlc::from_ms(region.clock.now_ms()) + seq,
        region: RegionId(1),
    };
    let entry = FeedEntry::Write {
        first,
        offsets: None,
        request_id: None,
        batch: cell(row, "m", "v"),
    };
    record(seq, entry.encode())
}

/// The message that east would send over the current link.
fn ship(west: &Region, records: &[BatchRecord]) -> Ship {
    let view = west.view();
    let table = view.table("t").unwrap();
    let encoded = encode_batch(records);
    Ship {
        from: RegionIdentity {
            name: "east".into(),
            region: RegionId(1),
            cluster_id: view.peers["east"].cluster_id.clone().unwrap(),
        },
        table: "t".into(),
        from_table: table.links["east"].peer_table.unwrap(),
        to_table: table.id,
        token: table.links["east"].token,
        tablet: TabletId(77),
        range: RowRange::all(),
        first_seq: 1,
        last_seq: records.last().unwrap().seq,
        acked_seq: 0,
        prev_hlc: Hlc::MIN,
        codec: ShipCodec::None,
        records_bytes: encoded.len() as u64,
        records: encoded.into(),
        lag_ms: 5,
        lag_exact: true,
        lag_at_ms: 0,
        unacked_lag_ms: 0,
    }
}

/// Links east and west. East's real streams never arrive, so the tests can send one of their own.
async fn linked(seed: u64) -> (Region, Region) {
    let (wires, east, west) = east_and_west(seed).await;
    wires
        .wire("east", "west")
        .hold
        .store(true, std::sync::atomic::Ordering::Relaxed);
    east.create_table("t", &["m"], &["h"]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    (east, west)
}

#[tokio::test(start_paused = true)]
async fn unknown_peers_and_corrupt_messages_are_rejected() {
    let (east, west) = linked(1).await;
    let good = ship(&west, &[write(&east, 1, "a"), write(&east, 2, "z")]);
    let rejected = async |change: &dyn Fn(&mut Ship)| -> Error {
        let mut bad = good.clone();
        change(&mut bad);
        west.replicator.on_ship(bad).await.unwrap_err()
    };
    let reason = async |change: &dyn Fn(&mut Ship)| rejected(change).await.reason();
    assert_eq!(
        reason(&|ship| ship.from.name = "nord".into()).await,
        Reason::PeerNotFound
    );
    assert_eq!(
        reason(&|ship| ship.from.region = RegionId(3)).await,
        Reason::PeerNotFound
    );
    assert_eq!(
        reason(&|ship| ship.from.cluster_id = "twin".into()).await,
        Reason::PeerNotFound
    );
    assert_eq!(reason(&|ship| ship.table = "u".into()).await, Reason::LinkMissing);
    assert_eq!(reason(&|ship| ship.from_table.0 += 1).await, Reason::LinkBroken);
    assert_eq!(reason(&|ship| ship.to_table.0 += 1).await, Reason::LinkBroken);
    assert_eq!(reason(&|ship| ship.first_seq = 0).await, Reason::MessageMalformed);
    assert_eq!(reason(&|ship| ship.first_seq = 2).await, Reason::MessageMalformed);
    assert_eq!(reason(&|ship| ship.last_seq = 3).await, Reason::MessageMalformed);
    // INV-44: the records in the gap would be lost permanently.
    let mut gap = ship(&west, &[write(&east, 9, "a")]);
    gap.first_seq = 5;
    let hole = ship(&west, &[write(&east, 1, "a"), write(&east, 3, "z")]);
    for lossy in [gap, hole] {
        let error = west.replicator.on_ship(lossy).await.unwrap_err();
        assert_eq!(error.reason(), Reason::MessageMalformed);
    }
    assert_eq!(reason(&|ship| ship.records_bytes += 1).await, Reason::MessageMalformed);
    assert_eq!(
        reason(&|ship| ship.codec = ShipCodec::Zstd).await,
        Reason::MessageMalformed
    );
    assert_eq!(
        reason(&|ship| ship.codec = ShipCodec::Lz4).await,
        Reason::MessageMalformed
    );
    let too_large = reason(&|ship| ship.records_bytes = SHIP_BATCH_BYTES_MAX as u64 + 1).await;
    assert_eq!(too_large, Reason::RequestTooLarge);
    let busy = rejected(&|ship| ship.records_bytes = u64::MAX).await;
    assert_eq!((busy.kind(), busy.delay().is_some()), (ErrorKind::Busy, true));
    let unlinked = rejected(&|ship| ship.table = "u".into()).await;
    assert_eq!(unlinked.kind(), ErrorKind::FailedPrecondition);
    assert!(west.cells("t").is_empty());
    let applied = west.replicator.on_ship(good.clone()).await.unwrap();
    assert_eq!((applied.applied_seq, applied.rows_quarantined), (2, 0));
    assert_eq!(west.cells("t").len(), 2);
    east.stop().await;
    west.stop().await;
}

/// INV-43: if the peer fails now, the writes it made while its last message was in flight are missing too.
#[tokio::test(start_paused = true)]
async fn transit_time_counts_towards_the_rpo() {
    let (east, west) = linked(3).await;
    let mut message = ship(&west, &[write(&east, 1, "a")]);
    let deliver = async |message: &Ship| {
        let applied = west.replicator.on_ship(message.clone()).await.unwrap();
        let report = west.replicator.node_report();
        let of_stream = report.rpo.into_iter().find(|stream| stream.tablet == 77).unwrap();
        (applied.responded_at_ms, of_stream.rpo_ms, of_stream.rpo_exact)
    };
    message.lag_at_ms = west.clock.now_ms();
    let (responded_at_ms, rpo_ms, exact) = deliver(&message).await;
    assert!(exact || rpo_ms > 2_000, "exact unless it was delayed: {rpo_ms}");
    assert!(responded_at_ms >= message.lag_at_ms && responded_at_ms <= west.clock.now_ms());
    message.lag_at_ms = responded_at_ms - 60_000;
    let (_, rpo_ms, exact) = deliver(&message).await;
    assert!(rpo_ms >= 60_005 && !exact, "{rpo_ms}");
    // A new leader has no response to date its lag from, so its message must not lower the RPO.
    (message.lag_ms, message.lag_exact, message.lag_at_ms) = (0, false, 0);
    let (_, rpo_ms, _) = deliver(&message).await;
    assert!(rpo_ms >= 60_005, "{rpo_ms}");
    east.stop().await;
    west.stop().await;
}

/// R17: a bad record neither stops the stream nor is skipped.
#[tokio::test(start_paused = true)]
async fn an_unreadable_record_is_quarantined_once_and_the_rest_is_applied() {
    let (east, west) = linked(2).await;
    let mut lost = record(3, Bytes::from_static(b"lost"));
    lost.unreadable = Some("its origin could not read it".into());
    let mut torn = record(2, Bytes::from_static(b"\x01torn"));
    torn.unreadable = Some("malformed bytes: input ends early".into());
    let message = ship(&west, &[write(&east, 1, "a"), torn, lost, write(&east, 4, "z")]);
    let applied = west.replicator.on_ship(message.clone()).await.unwrap();
    assert_eq!((applied.applied_seq, applied.rows_quarantined), (4, 2));
    assert_eq!(west.cells("t").len(), 2);
    let again = west.replicator.on_ship(message).await.unwrap();
    assert_eq!((again.applied_seq, again.rows_quarantined), (4, 2));
    let incoming = west.status("t").await;
    assert_eq!(
        (incoming.rows_quarantined, incoming.rows_applied, incoming.duplicates),
        (2, 2, 1)
    );
    // Stored once but quarantined at both tablets, because it may contain rows of either (INV-40).
    let tablets = west.tablets("t");
    let mut entries = Vec::new();
    for tablet in &tablets {
        entries.extend(tablet.quarantine(None, 10).await.unwrap().entries);
    }
    let kept: Vec<&str> = entries
        .iter()
        .filter(|e| e.rows > 0)
        .map(|e| e.cause.as_str())
        .collect();
    assert_eq!((kept.len(), entries.len()), (2, 4), "{entries:?}");
    assert!(
        kept.iter().any(|cause| cause.contains("its origin could not read it")),
        "{kept:?}"
    );
    for tablet in &tablets {
        let state = tablet.replication_state();
        let bad = state.streams.iter().find(|(id, _)| id.tablet == 77).unwrap().1;
        assert_eq!(bad.contiguous_seq, 4);
        assert!(
            bad.complete_hlc < bad.applied_hlc,
            "the record lies below applied, so complete stays below it: {bad:?}"
        );
    }
    east.stop().await;
    west.stop().await;
}
