//! INV-124: a resent row has exactly the effect of the peer's feed record.

use super::remote_support::*;
use super::support::*;
use crate::command::operation::resend::{self, Resend};
use crate::command::operation::write::{self, ClientBatch};
use crate::command::response;
use crate::peer::batch::RemoteBatch;
use tidemark_base::{BatchBuilder, PackedBatch, Reason, Result, RowRange, TimestampRange};
use tidemark_engine::Engine;

fn original() -> PackedBatch {
    puts(&[("a", "f", "1"), ("b", "f", "1"), ("c", "f", "1"), ("d", "f", "1")])
}

fn resend(replica: &mut Replica, link: u64, batch: &PackedBatch) -> Result<()> {
    let part = Resend::part(link, remote_ts(1), batch, &replica.state.range).unwrap();
    replica.apply(resend::encode(&part)).map(drop)
}

#[test]
fn a_resent_row_undoes_nothing_and_counts_once() {
    let [resent, control] = [true, false].map(|resends| {
        let mut replica = Replica::with(&[REMOTE], &["f"]);
        let mut delete = BatchBuilder::new();
        delete
            .push_range_delete(&RowRange::prefix(b"c"), TimestampRange::ALL)
            .unwrap();
        replica.write(10, delete.finish().unwrap());
        replica.write(11, puts(&[("d", "f", "3")]));
        if resends {
            resend(&mut replica, 0, &original()).unwrap();
            resend(&mut replica, 0, &original()).unwrap();
            let values = ["a", "b", "c", "d"].map(|row| replica.value(row, "f").unwrap_or_default());
            assert_eq!(values, ["1", "1", "", "3"], "INV-124");
        }
        deliver_batch(&mut replica, &message(1, original())).unwrap();
        deliver_batch(&mut replica, &message(2, puts(&[("b", "f", "2")]))).unwrap();
        replica
    });
    assert_eq!(resent.content().row_entries, control.content().row_entries);
    assert_eq!(resent.content().feed, control.content().feed);
    assert_eq!(resent.state.rows_reported(), control.state.rows_reported());
}

#[test]
fn each_tablet_keeps_the_commit_timestamps_of_its_own_rows() {
    let [mut resent, mut shipped] = [(); 2].map(|()| {
        let mut replica = Replica::of(RowRange::prefix(b"c"));
        replica.set_schema(schema(1, &[REMOTE], &["f"]));
        replica
    });
    resend(&mut resent, 0, &original()).unwrap();
    deliver_batch(&mut shipped, &message(1, original())).unwrap();
    assert_eq!(resent.view().len(), 1);
    assert_eq!(resent.content().row_entries, shipped.content().row_entries);
}

#[test]
fn a_row_below_the_watermark_is_not_stored_again() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    // As if the rows had been deleted, and purged with their tombstone.
    deliver_batch(&mut replica, &message(1, puts(&[("z", "f", "1")]))).unwrap();
    resend(&mut replica, 0, &original()).unwrap();
    assert_eq!(replica.value("b", "f"), None);
}

#[test]
fn rows_of_another_link_or_an_unknown_family_are_refused() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    resend(&mut replica, 7, &original()).unwrap_err();
    let unknown = resend(&mut replica, 0, &puts(&[("a", "f", "1"), ("b", "g", "1")]));
    assert_eq!(unknown.unwrap_err().reason(), Reason::FamilyNotFound);
    assert_eq!(replica.view().len(), 1);
    assert!(replica.value("a", "f").is_some());
}

#[test]
fn a_stream_that_skips_a_resent_row_was_rolled_back() {
    // Records arrive in this order. 0 is the resend of record 3.
    for order in [[1, 0, 2, 3, 4], [1, 0, 4, 3, 2], [1, 3, 0, 2, 4], [1, 2, 3, 0, 4]] {
        let mut replica = Replica::with(&[REMOTE], &["f"]);
        for seq in order {
            if seq == 0 {
                resend_third(&mut replica);
            } else {
                deliver_batch(&mut replica, &message(seq, original())).unwrap();
            }
        }
    }
    // The origin has split at "c", and has lost everything after record 1.
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, original())).unwrap();
    resend_third(&mut replica);
    let results = [(41, "", Some("c")), (42, "c", None)].map(|(tablet, start, end)| {
        let delivered = deliver_batch(&mut replica, &heartbeat(tablet, start, end, 2, 9));
        delivered.err().map(|error| error.reason())
    });
    assert_eq!(results, [None, Some(Reason::OriginRolledBack)]);
}

#[test]
fn a_rollback_is_detected_in_a_stream_that_had_shipped_nothing() {
    // Records arrive in this order. 0 is the resend of record 3, which the origin may have lost.
    for order in [[0, 1, 2, 3], [0, 2, 3, 1], [2, 0, 1, 3], [2, 0, 3, 1]] {
        for is_lost in [false, true] {
            let mut replica = Replica::with(&[REMOTE], &["f"]);
            let mut errors = Vec::new();
            for seq in order {
                if seq == 0 {
                    resend_third(&mut replica);
                    continue;
                }
                let mut record = message(seq, original());
                if is_lost && seq == 3 {
                    record.parts[0].first = remote_ts(9);
                    record.closed_hlc = remote_ts(10).hlc;
                }
                errors.extend(deliver_batch(&mut replica, &record).err().map(|error| error.reason()));
            }
            assert_eq!(
                errors,
                Vec::from_iter(is_lost.then_some(Reason::OriginRolledBack)),
                "{order:?}"
            );
        }
    }
}

#[test]
fn a_stream_that_has_started_does_not_hide_the_rollback_of_another() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &heartbeat(42, "c", None, 1, 1)).unwrap();
    resend_third(&mut replica);
    let error = deliver_batch(&mut replica, &heartbeat(41, "", Some("c"), 1, 9)).unwrap_err();
    assert_eq!(error.reason(), Reason::OriginRolledBack);
}

#[test]
fn a_resent_row_from_before_the_link_is_not_expected_in_its_stream() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    resend_third(&mut replica);
    let mut first = heartbeat(40, "", None, 1, 9);
    first.history.record_hlcs = vec![first.closed_hlc];
    deliver_batch(&mut replica, &first).unwrap();
}

/// Record `seq` of the origin's tablet, without rows, and closed at `step`.
fn heartbeat(tablet: u64, start: &'static str, end: Option<&'static str>, seq: u64, step: u64) -> RemoteBatch {
    let mut heartbeat = message(seq, original());
    heartbeat.stream.tablet = tablet;
    heartbeat.range = RowRange {
        start: start.into(),
        end: end.map(Into::into),
    };
    heartbeat.parts.clear();
    heartbeat.closed_hlc = remote_ts(step).hlc;
    heartbeat
}

fn resend_third(replica: &mut Replica) {
    let part = Resend::part(0, remote_ts(3), &original(), &RowRange::all()).unwrap();
    replica.apply(resend::encode(&part)).unwrap();
    replica.engine.flush().unwrap();
    replica.crash();
}

#[test]
fn only_an_identical_retry_learns_the_first_commit_timestamps() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let mut attempt = |step, batch| {
        let batch = ClientBatch {
            first: commit_ts(step),
            request_id: Some(request_id(1)),
            server_timestamps: false,
            partial: true,
            batch,
        };
        let body = replica.apply(write::encode_batches(&[batch])).unwrap();
        replica.engine.flush().unwrap();
        replica.crash();
        response::decode_write(&body).unwrap()[0].stored_at
    };
    assert_eq!(attempt(1, original()), Some(commit_ts(1)));
    assert_eq!(attempt(2, original()), Some(commit_ts(1)));
    assert_eq!(attempt(3, puts(&[("c", "f", "1")])), None);
}
