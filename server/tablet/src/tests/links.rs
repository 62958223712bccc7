//! Link replacement (INV-42): state and messages of an earlier link with the same peer are dropped. Also, an unreadable
//! record holds back every tablet that it may affect.

use super::remote_support::*;
use super::support::*;
use crate::PeerQuarantine;
use crate::command::operation::acknowledge_feed::{self, AcknowledgeFeed};
use crate::peer::batch::{RemoteBatch, UnreadableRecord};
use bytes::Bytes;
use tidemark_base::{Hlc, Reason, RowRange, TableSchema};

fn linked(revision: u64, link: u64) -> TableSchema {
    let mut schema = schema(revision, &[REMOTE], &["f"]);
    schema.links.insert(REMOTE, link);
    schema
}

fn over(link: u64, batch: RemoteBatch) -> RemoteBatch {
    RemoteBatch { link, ..batch }
}

fn closed_timestamp_only(seq: u64) -> RemoteBatch {
    let mut batch = message(seq, puts(&[("a", "f", "1")]));
    batch.parts.clear();
    batch
}

fn acknowledged(link: u64, seq: u64, quarantine: PeerQuarantine) -> Bytes {
    let peer = REMOTE;
    acknowledge_feed::encode(&AcknowledgeFeed {
        peer,
        link,
        seq,
        quarantine,
    })
}

/// INV-42: the link was disabled and re-enabled, and this tablet missed both changes. Only the link ID differs.
#[test]
fn a_new_link_id_removes_the_old_links_state() {
    let mut replica = Replica::new();
    replica.set_schema(linked(1, 1));
    replica.close(1);
    deliver_batch(&mut replica, &over(1, closed_timestamp_only(7))).unwrap();
    let quarantine = PeerQuarantine {
        rows: 2,
        complete_hlc: Hlc(9),
    };
    replica.apply(acknowledged(1, 1, quarantine)).unwrap();
    let shown = replica.state.publish(0);
    assert_eq!(shown.acked_quarantine[&REMOTE], quarantine);
    assert_eq!((shown.acked[&REMOTE], shown.streams.len()), (1, 1));
    // A schema change that keeps the link keeps its state.
    replica.set_schema(linked(2, 1));
    assert_eq!(replica.state.publish(0).streams.len(), 1);
    // Revision 3 removed the link and 4 added the next one. This tablet receives only 5.
    replica.set_schema(linked(5, 4));
    let shown = replica.state.publish(0);
    assert!(shown.acked.is_empty() && shown.acked_quarantine.is_empty() && shown.streams.is_empty());
    // The new stream starts at 1 again and is not mistaken for a duplicate.
    let outcome = deliver_batch(&mut replica, &over(4, message(1, puts(&[("a", "f", "new")])))).unwrap();
    assert_eq!((outcome.rows_applied, outcome.duplicate), (1, false));
    let states = replica.content();
    replica.crash();
    assert_eq!(replica.content(), states);
}

/// INV-42: a row and an acknowledgement that were accepted before the link changed reach apply after it.
#[test]
fn messages_of_an_earlier_link_are_rejected_at_apply() {
    let mut replica = Replica::new();
    replica.set_schema(linked(1, 1));
    let late = over(1, message(1, puts(&[("a", "f", "of the old table")])));
    replica.set_schema(linked(3, 3));
    assert_eq!(
        deliver_batch(&mut replica, &late).unwrap_err().reason(),
        Reason::TabletBehind
    );
    assert!(replica.view().is_empty() && replica.state.cursors.is_empty());
    replica.close(2);
    let rejected = replica.apply(acknowledged(1, 1, PeerQuarantine::default()));
    assert_eq!(rejected.unwrap_err().reason(), Reason::PeerNotFound);
    replica.apply(acknowledged(3, 1, PeerQuarantine::default())).unwrap();
    let ahead = over(4, message(1, puts(&[("a", "f", "x")])));
    assert_eq!(
        deliver_batch(&mut replica, &ahead).unwrap_err().reason(),
        Reason::TabletBehind
    );
}

/// R12, R17: the record may contain a row for this tablet, so it holds back the complete watermark and the GC safe
/// point here, although another tablet stores its bytes.
#[test]
fn a_bad_record_that_another_tablet_keeps_pins_this_one_too() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "1")]))).unwrap();
    let mut batch = message(3, puts(&[("c", "f", "3")]));
    batch.first_seq = 2;
    batch.unreadable.push(UnreadableRecord {
        seq: 2,
        cause: "checksum; kept by tablet-7".to_owned(),
        bytes: None,
    });
    let outcome = deliver_batch(&mut replica, &batch).unwrap();
    assert_eq!((outcome.contiguous_seq, outcome.rows_quarantined_now), (3, 0));
    assert_eq!(outcome.complete_hlc, remote_ts(1).hlc + 100);
    replica.close(9);
    replica.apply(acknowledged(0, 2, PeerQuarantine::default())).unwrap();
    let safe_point = |replica: &Replica| {
        let state = replica.state.publish(0);
        state.gc_safe_point(&shared_schema(replica), &RowRange::all())
    };
    assert_eq!(safe_point(&replica).hlc, remote_ts(1).hlc + 100);
    replica.crash();
    assert_eq!(replica.state.complete_hlc(STREAM), remote_ts(1).hlc + 100);
}
