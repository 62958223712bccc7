//! INV-81: each late write is listed or counted once.

use super::remote_support::*;
use super::split::{open, split};
use super::support::*;
use crate::command::operation::{clear_late, retire};
use crate::state_keys::PREFIX_LATE;
use crate::{EntryBatch, LateTotals};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{
    BatchBuilder, Reason, RegionId, ReplicationMode, RowRange, Scope, TableSchema, TimestampRange, Writer,
};
use tidemark_engine::Engine;

pub const EPOCH: u32 = 0x3_0002;

/// Changes the schema as a failover to `owner` does.
pub fn promoted(schema: &mut TableSchema, owner: RegionId) {
    schema.epoch = EPOCH;
    schema.writer = Some(Writer {
        mode: ReplicationMode::ActivePassive,
        owner,
        owner_name: "west".to_owned(),
        epoch: EPOCH,
        fenced: false,
        late_below: if owner == schema.region { EPOCH } else { 0 },
        promoted: 0,
    });
}

fn promote(replica: &mut Replica, revision: u64, families: &[&str]) {
    let mut schema = schema(revision, &[REMOTE], families);
    promoted(&mut schema, LOCAL);
    replica.set_schema(schema);
}

/// The sorted entries of the list, such as `put a`.
fn listed(replica: &Replica) -> Vec<String> {
    let records = replica.engine.state_scan(PREFIX_LATE, b"", usize::MAX).unwrap();
    let entries = records
        .into_iter()
        .flat_map(|(_, entry_batch)| EntryBatch::decode(entry_batch).unwrap().entries().unwrap());
    let describe = |entry| match entry {
        RowEntry::Cell { row, .. } => format!("put {}", row.escape_ascii()),
        RowEntry::Tombstone { row, .. } => format!("delete {}", row.escape_ascii()),
        RowEntry::Limit(_) => unreachable!(),
    };
    let mut listed: Vec<String> = entries.map(describe).collect();
    listed.sort();
    assert_eq!(listed.len() as u64, replica.state.late.totals.listed);
    listed
}

fn children(mut parent: Replica) -> [Replica; 2] {
    parent.apply(retire::encode(&split("m"))).unwrap();
    parent.engine.flush().unwrap();
    [true, false].map(|is_left| open(parent.engine.fork(), is_left))
}

#[test]
fn late_puts_and_deletes_are_listed_once_across_crashes_and_splits() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("before", "f", "x")]))).unwrap();
    promote(&mut replica, 2, &["f"]);
    let late = message(2, puts(&[("a", "f", "x"), ("z", "g", "quarantined")]));
    deliver_batch(&mut replica, &late).unwrap();
    replica.engine.flush().unwrap();
    deliver_batch(&mut replica, &late).unwrap();
    assert_eq!(listed(&replica), ["put a"]);

    let mut deletes = BatchBuilder::new();
    deletes.begin_row(b"b").unwrap();
    deletes.delete(Scope::Row, TimestampRange::ALL).unwrap();
    deletes.end_row().unwrap();
    let rows = RowRange {
        start: "k".into(),
        end: Some("p".into()),
    };
    deletes.push_range_delete(&rows, TimestampRange::ALL).unwrap();
    deliver_batch(&mut replica, &message(3, deletes.finish().unwrap())).unwrap();
    let mut current = message(4, puts(&[("current", "f", "x")]));
    (current.closed_epoch, current.parts[0].first.epoch) = (EPOCH, EPOCH);
    deliver_batch(&mut replica, &current).unwrap();
    promote(&mut replica, 3, &["f", "g"]);
    replica.crash();
    assert_eq!(listed(&replica), ["delete b", "delete k", "put a", "put z"]);
    assert_eq!(replica.value("a", "f").as_deref(), Some("x"));

    let [left, right] = children(replica);
    assert_eq!(listed(&left), ["delete b", "delete k", "put a"]);
    assert_eq!(listed(&right), ["delete m", "put z"]);
}

#[test]
fn a_full_list_counts_what_it_leaves_out() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    promote(&mut replica, 2, &["f"]);
    let value = "v".repeat(4 << 20);
    for seq in 1..=9 {
        deliver_batch(&mut replica, &message(seq, puts(&[("z", "f", &value)]))).unwrap();
    }
    let full = LateTotals {
        listed: 7,
        omitted: 2,
        omitted_from_ms: remote_ts(8).ms(),
        omitted_through_ms: remote_ts(9).ms(),
    };
    assert_eq!((replica.state.late.totals, listed(&replica).len()), (full, 7));
    let mut sum = LateTotals::default();
    for child in children(replica) {
        sum.merge(child.state.late.totals);
    }
    assert_eq!(sum, full);
}

#[test]
fn clearing_keeps_writes_that_the_operator_has_not_seen() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    promote(&mut replica, 2, &["f"]);
    deliver_batch(&mut replica, &message(1, puts(&[("a", "f", "x"), ("b", "f", "x")]))).unwrap();
    let rejected = replica.apply(clear_late::encode(1)).unwrap_err();
    assert_eq!(
        (rejected.reason(), listed(&replica).len()),
        (Reason::OperationOutdated, 2)
    );
    for _retry in 0..2 {
        replica.apply(clear_late::encode(2)).unwrap();
    }
    deliver_batch(&mut replica, &message(2, puts(&[("c", "f", "x")]))).unwrap();
    assert_eq!(listed(&replica), ["put c"]);
    assert_eq!(replica.view().len(), 3);
}
