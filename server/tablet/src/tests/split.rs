//! INV-58: a retired tablet changes no more, and its children continue where it ended.

use super::remote_support::*;
use super::support::*;
use crate::apply::inherit;
use crate::apply::machine::durable_index;
use crate::apply::state::TabletState;
use crate::command::operation::retire;
use crate::command::operation::write::{self, ClientBatch};
use crate::command::operation::{closed_timestamp, remote};
use crate::command::response::{self, Failures};
use crate::descriptor::TabletDescriptor;
use crate::retirement::Split;
use crate::{RmwChange, RmwRule};
use bytes::Bytes;
use tidemark_base::{Reason, RowRange, TableId, TabletId};
use tidemark_engine::{Engine, EngineError, MemoryEngine};

pub fn split(at: &'static str) -> Split {
    Split {
        at: at.into(),
        left: TabletId(8),
        right: TabletId(9),
    }
}

pub fn increment(step: u64, request_id: u8, row: &str) -> crate::conditional::Attempt {
    let rule = RmwRule {
        family: family("f"),
        qualifier: "n".into(),
        change: RmwChange::Increment(1),
    };
    modify(step, request_id, row, vec![rule])
}

fn write_batch(replica: &mut Replica, step: u64, rows: &[(&str, &str, &str)]) -> Failures {
    let batch = ClientBatch {
        first: commit_ts(step),
        request_id: Some(request_id(7)),
        server_timestamps: false,
        partial: false,
        batch: puts(rows),
    };
    let body = replica.apply(write::encode_batches(&[batch])).unwrap();
    response::decode_write(&body).unwrap().remove(0).failures
}

/// Three local rows and two of a peer, on both sides of `m`, where it is retired by its fifth entry.
fn parent() -> Replica {
    let mut parent = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut parent, &message(1, puts(&[("b", "f", "far"), ("y", "f", "far")]))).unwrap();
    write_batch(&mut parent, 2, &[("a", "f", "1"), ("z", "f", "1")]);
    parent.apply(increment(3, 1, "x")).unwrap();
    parent.apply(retire::encode(&split("m"))).unwrap();
    parent.engine.flush().unwrap();
    parent
}

fn descriptor(is_left: bool) -> TabletDescriptor {
    let (tablet, start, end) = if is_left {
        (8, "", Some("m".into()))
    } else {
        (9, "m", None)
    };
    TabletDescriptor {
        tablet: TabletId(tablet),
        table: TableId(1),
        table_name: "t".to_owned(),
        range: RowRange {
            start: start.into(),
            end,
        },
    }
}

pub fn open(engine: MemoryEngine, is_left: bool) -> Replica {
    engine.crash();
    inherit::run(&engine, &descriptor(is_left)).unwrap();
    Replica {
        state: TabletState::load(&engine, descriptor(is_left).range).unwrap(),
        log: vec![Bytes::new(); durable_index(&engine) as usize],
        engine,
    }
}

#[test]
fn a_key_that_would_leave_a_child_empty_retires_nothing() {
    let mut replica = Replica::of(descriptor(false).range);
    for at in ["a", "m"] {
        let error = replica.apply(retire::encode(&split(at))).unwrap_err();
        assert_eq!(
            (error.reason(), &replica.state.retirement),
            (Reason::RequestInvalid, &None)
        );
    }
}

#[test]
fn entries_after_the_retirement_fail_retryably_and_do_not_reach_the_children() {
    let mut parent = parent();
    let early = open(parent.engine.fork(), false);
    for command in [
        write::encode(&[(commit_ts(4), puts(&[("z", "f", "2")]))]),
        early.evaluate(&[increment(5, 1, "x")]).0,
        remote::encode(1 << 20, &message(2, puts(&[("y", "f", "2")])).encode()),
        closed_timestamp::encode(commit_ts(6)),
        retire::encode(&split("n")),
    ] {
        let error = parent.apply(command).unwrap_err();
        assert_eq!(error.reason(), Reason::TabletSplit);
        assert!(error.kind().is_retryable());
    }
    parent.crash();
    parent.engine.flush().unwrap();
    let late = open(parent.engine.fork(), false);
    assert_eq!((late.content(), &late.state), (early.content(), &early.state));
    assert_eq!((durable_index(&late.engine), durable_index(&parent.engine)), (5, 10));
}

#[test]
fn the_children_divide_the_rows_and_count_each_once() {
    let parent = parent();
    let [left, right] = [true, false].map(|is_left| open(parent.engine.fork(), is_left));
    assert_eq!(
        (left.view().len(), [left.view(), right.view()].concat()),
        (2, parent.view())
    );
    let counts = |replica: &Replica| {
        let state = replica.state.publish(0);
        (state.rows_applied, state.streams[&STREAM].rows_applied)
    };
    assert_eq!([&parent, &left, &right].map(counts), [(5, 2), (5, 2), (0, 0)]);
    for child in [left, right] {
        // The clock, the closed timestamp, the feed's numbering, and that a copy must scan it.
        assert_eq!(child.state.apply_state, parent.state.apply_state);
        assert_eq!(child.content().feed, parent.content().feed);
    }
}

#[test]
fn retries_find_the_request_ids_of_the_parent() {
    let mut right = open(parent().engine.fork(), false);
    let count = |body: Bytes| Replica::cells(&body)[0].value.clone();
    let retried = count(right.apply(increment(10, 1, "x")).unwrap());
    assert_eq!(retried, "1");
    assert_eq!(count(right.apply(increment(11, 2, "x")).unwrap()), "2");
    right.write(12, puts(&[("z", "f", "2")]));
    assert_eq!(write_batch(&mut right, 13, &[("z", "f", "1")]), []);
    assert_eq!(right.value("z", "f").unwrap(), "2", "the retry was applied again");
}

#[test]
fn an_interrupted_first_open_is_repeated_and_a_finished_one_is_not() {
    let parent = parent();
    let clone = parent.engine.fork();
    clone.reject_commits(0, 1);
    let failed = inherit::run(&clone, &descriptor(true));
    assert!(matches!(failed, Err(EngineError::NoSpace(_))), "{failed:?}");
    // The engine may flush by itself at any time.
    clone.flush().unwrap();
    let mut left = open(clone, true);
    assert_eq!(left.content(), open(parent.engine.fork(), true).content());

    left.write(10, puts(&[("c", "f", "new")]));
    left.apply(retire::encode(&Split {
        left: TabletId(10),
        right: TabletId(11),
        ..split("c")
    }))
    .unwrap();
    left.engine.flush().unwrap();
    assert_eq!(open(left.engine.fork(), true).content(), left.content());
}
