//! INV-26: what a conditional write or an increment writes is the newest visible value, and a request ID belongs to one
//! request.

use super::support::*;
use crate::command::operation::conditional::APPLIED;
use crate::conditional::{Attempt, Decision};
use crate::peer::feed::FeedEntry;
use crate::{RmwChange, RmwRule};
use bytes::Bytes;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::value::{ColumnTypes, ValueType};
use tidemark_base::{BatchBuilder, MutationRef, PackedBatch, Reason, Result, Scope, TimestampRange};

pub(super) const MINUTE: i64 = 60_000_000;

pub(super) fn put(timestamp: i64, value: &str) -> MutationRef<'_> {
    MutationRef::Put {
        family: family("f"),
        qualifier: b"q",
        timestamp,
        value: value.as_bytes(),
    }
}

pub(super) fn delete(scope: Scope<'_>, from: i64, to: i64) -> MutationRef<'_> {
    let timestamps = TimestampRange { from, to };
    MutationRef::Delete { scope, timestamps }
}

pub(super) fn row(mutations: &[MutationRef<'_>]) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    builder.begin_row(b"r").unwrap();
    mutations.iter().for_each(|mutation| builder.push(*mutation).unwrap());
    builder.end_row().unwrap();
    builder.finish().unwrap()
}

/// Applies the mutations if the row has a cell. The leader's time is `NOW + step`.
fn conditionally(replica: &mut Replica, step: u64, request_id: u8, mutations: &[MutationRef<'_>]) -> Result<Bytes> {
    replica.apply(Attempt {
        now_micros: NOW + step as i64,
        ..check(step, request_id, "r", Some(row(mutations)), None)
    })
}

/// A column with versions one, two and three minutes ahead of the clock.
pub(super) fn ahead() -> Replica {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    replica.write(1, row(&[1, 2, 3].map(|minutes| put(NOW + minutes * MINUTE, "ahead"))));
    replica
}

fn newest(replica: &Replica) -> (i64, String) {
    let (.., timestamp, value) = replica.view().remove(0);
    (timestamp, String::from_utf8(value).unwrap())
}

fn change(replica: &mut Replica, step: u8, qualifier: &'static str, change: RmwChange) -> Result<Bytes> {
    let rule = RmwRule {
        family: family("f"),
        qualifier: qualifier.into(),
        change,
    };
    let body = replica.apply(modify(step.into(), step, "r", vec![rule]))?;
    Ok(Replica::cells(&body).remove(0).value)
}

#[test]
fn a_server_timestamp_is_raised_to_the_newest_version_also_in_the_feed() {
    let mut replica = ahead();
    conditionally(&mut replica, 2, 1, &[put(SERVER_TIMESTAMP, "new")]).unwrap();
    assert_eq!(newest(&replica), (NOW + 3 * MINUTE, "new".into()));
    let record = FeedEntry::decode(&replica.content().feed.last().unwrap().1).unwrap();
    assert!(matches!(record, FeedEntry::Write { batch, .. } if batch == row(&[put(NOW + 3 * MINUTE, "new")])));

    let both = [put(NOW + 4 * MINUTE, "earlier"), put(SERVER_TIMESTAMP, "later")];
    conditionally(&mut replica, 3, 2, &both).unwrap();
    assert_eq!(newest(&replica), (NOW + 4 * MINUTE, "later".into()));
}

#[test]
fn versions_that_the_same_mutation_deletes_do_not_count() {
    let at = |minutes: i64| NOW + minutes * MINUTE;
    let (family, qualifier) = (family("f"), &b"q"[..]);
    let column = Scope::Column { family, qualifier };
    let other = Scope::Column {
        family,
        qualifier: b"other",
    };
    let cases = [
        (vec![delete(Scope::Row, i64::MIN, i64::MAX)], NOW + 2),
        (vec![delete(other, i64::MIN, i64::MAX)], at(3)),
        (vec![delete(column, at(2), at(2))], at(3)),
        (vec![delete(column, at(3), at(3))], at(2)),
        (
            vec![
                delete(column, at(2), at(2)),
                delete(Scope::Family { family }, at(3), at(9)),
            ],
            at(1),
        ),
        (
            vec![delete(column, at(1), at(9)), delete(column, at(2), at(2))],
            NOW + 2,
        ),
    ];
    for (mut mutations, expected) in cases {
        let mut replica = ahead();
        mutations.push(put(SERVER_TIMESTAMP, "new"));
        conditionally(&mut replica, 2, 1, &mutations).unwrap();
        assert_eq!(newest(&replica), (expected, "new".into()), "{mutations:?}");
    }
}

#[test]
fn an_explicit_timestamp_below_the_newest_version_is_rejected() {
    let mut replica = ahead();
    let before = replica.view();
    let hidden = [delete(Scope::Row, 0, NOW + MINUTE), put(NOW + 3 * MINUTE - 1, "hidden")];
    let error = conditionally(&mut replica, 2, 1, &hidden).unwrap_err();
    assert_eq!((error.reason(), replica.view()), (Reason::TimestampNotNewest, before));

    conditionally(&mut replica, 3, 2, &[put(NOW + 3 * MINUTE, "in place")]).unwrap();
    assert_eq!(newest(&replica).1, "in place");
    conditionally(
        &mut replica,
        4,
        3,
        &[delete(Scope::Row, 0, i64::MAX), put(5, "replaced")],
    )
    .unwrap();
    assert_eq!(newest(&replica), (5, "replaced".into()));
}

#[test]
fn a_request_id_is_bound_to_its_request_but_not_to_the_leaders_time() {
    let mut replica = ahead();
    for step in [2, 3] {
        conditionally(&mut replica, step, 1, &[put(SERVER_TIMESTAMP, "a")]).unwrap();
    }
    replica.crash();
    let error = conditionally(&mut replica, 4, 1, &[put(SERVER_TIMESTAMP, "b")]).unwrap_err();
    assert_eq!(
        (error.reason(), newest(&replica).1),
        (Reason::RequestIdReused, "a".into())
    );

    let mut increment = |step, row, by| {
        let rule = RmwRule {
            family: family("f"),
            qualifier: "n".into(),
            change: RmwChange::Increment(by),
        };
        replica
            .apply(modify(step, 2, row, vec![rule]))
            .map_err(|error| error.reason())
    };
    let first = increment(5, "r", 1);
    assert!(first.is_ok());
    assert_eq!(increment(6, "r", 2), Err(Reason::RequestIdReused));
    assert_eq!(increment(7, "s", 1), Err(Reason::RequestIdReused));
    assert_eq!(increment(8, "r", 1), first);
}

#[test]
fn an_untyped_counter_is_decimal_text() {
    let mut replica = Replica::with(&[], &["f"]);
    replica.write(1, row(&[put(NOW, "25000000")]));
    assert_eq!(
        change(&mut replica, 2, "q", RmwChange::Increment(12)).unwrap(),
        "25000012"
    );
    assert_eq!(
        change(&mut replica, 3, "q", RmwChange::Increment(-25_000_013)).unwrap(),
        "-1"
    );
    for (step, other) in [(4, ""), (6, "1.5"), (8, " 1"), (10, "\0\0\0\0\0\0\0\x01")] {
        replica.write(step.into(), row(&[put(NOW + MINUTE, other)]));
        let error = change(&mut replica, step + 1, "q", RmwChange::Increment(1)).unwrap_err();
        assert_eq!(error.reason(), Reason::NotACounter, "{other:?}");
    }
}

#[test]
fn a_binary_counter_has_eight_bytes_and_wraps_around() {
    let mut replica = Replica::with(&[], &["f"]);
    for (step, amount, sum) in [(1, i64::MAX, i64::MAX), (2, 2, i64::MIN + 1), (3, i64::MAX, 0)] {
        let value = change(&mut replica, step, "q", RmwChange::IncrementBinary(amount)).unwrap();
        assert_eq!(value[..], sum.to_be_bytes());
    }
    let rule = RmwRule {
        family: family("f"),
        qualifier: "q".into(),
        change: RmwChange::Increment(i64::MAX),
    };
    let decimal = replica.apply(modify(4, 3, "r", vec![rule]));
    assert_eq!(decimal.unwrap_err().reason(), Reason::RequestIdReused);
    for (step, other) in [(5, ""), (7, "1"), (9, "123456789")] {
        replica.write(step.into(), row(&[put(NOW + MINUTE, other)]));
        let error = change(&mut replica, step + 1, "q", RmwChange::IncrementBinary(1)).unwrap_err();
        assert_eq!(error.reason(), Reason::NotACounter, "{other:?}");
    }
}

#[test]
fn rules_follow_the_columns_type() {
    let mut typed = schema(1, &[], &["f"]);
    let overrides = [
        ("int", ValueType::Int64),
        ("text", ValueType::String),
        ("flag", ValueType::Bool),
    ];
    typed.families[0].types = ColumnTypes {
        overrides: overrides.map(|(name, of)| (Bytes::from(name), of)).into(),
        ..ColumnTypes::all(ValueType::Float64)
    };
    let mut replica = Replica::new();
    replica.set_schema(typed);
    let (add, append) = (RmwChange::Increment, |tail| RmwChange::Append(Bytes::from_static(tail)));
    let cases: [(_, _, std::result::Result<&[u8], Reason>); 12] = [
        ("int", add(i64::MAX), Ok(&i64::MAX.to_be_bytes())),
        ("int", add(1), Err(Reason::CounterOverflow)),
        ("int", add(-i64::MAX), Ok(&[0; 8])),
        ("float", add(1), Err(Reason::NotACounter)),
        ("int", RmwChange::IncrementBinary(-1), Ok(&[0xff; 8])),
        ("float", RmwChange::IncrementBinary(1), Err(Reason::NotACounter)),
        ("flag", add(1), Err(Reason::NotACounter)),
        ("text", add(1), Err(Reason::NotACounter)),
        ("text", append("°C".as_bytes()), Ok("°C".as_bytes())),
        ("text", append(b"\xff"), Err(Reason::TypeMismatch)),
        ("int", append(b""), Err(Reason::TypeMismatch)),
        ("float", append(b"12345678"), Err(Reason::TypeMismatch)),
    ];
    for (step, (qualifier, rule, expected)) in (1..).zip(cases) {
        let result = change(&mut replica, step, qualifier, rule);
        assert_eq!(
            result.as_deref().map_err(|error| error.reason()),
            expected,
            "step {step}"
        );
    }
}

fn add_one(step: u8, row: &str) -> Attempt {
    let rule = RmwRule {
        family: family("f"),
        qualifier: "q".into(),
        change: RmwChange::Increment(1),
    };
    modify(step.into(), step, row, vec![rule])
}

/// INV-101.
#[test]
fn a_round_that_another_entry_has_overtaken_writes_nothing() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let (command, _) = replica.evaluate(&[add_one(2, "r")]);
    replica.write(1, puts(&[("r", "f", "10")]));
    assert_ne!(replica.apply(command).unwrap(), APPLIED);
    assert_eq!(replica.value("r", "f").as_deref(), Some("10"));
    assert_eq!(replica.state.request_ids.len(), 0);
    assert_eq!(replica.state.apply_state.closed_hlc, commit_ts(2).hlc);
}

#[test]
fn increments_share_a_round_and_other_attempts_on_their_row_wait() {
    let mut replica = Replica::with(&[REMOTE], &["f"]);
    let lock = |step, n, row| check(step, n, row, None, Some(puts(&[(row, "f", "7")])));
    let retry = Attempt {
        commit_ts: commit_ts(6),
        ..add_one(1, "r")
    };
    let attempts = [
        add_one(1, "r"),
        add_one(2, "r"),
        lock(3, 3, "r"),
        lock(4, 4, "s"),
        add_one(5, "s"),
        retry,
    ];
    let (command, decisions) = replica.evaluate(&attempts);
    let waits: Vec<bool> = decisions.iter().map(|one| matches!(one, Decision::Later)).collect();
    assert_eq!(waits, [false, false, true, false, true, true]);
    assert_eq!(replica.apply(command).unwrap(), APPLIED);
    assert_eq!(
        [replica.value("r", "f").unwrap(), replica.value("s", "f").unwrap()],
        ["2", "7"]
    );
}
