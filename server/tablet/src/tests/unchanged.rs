//! INV-110: a mutate-if-unchanged applies only to the cells that were read, and once per request ID.

use super::conditional::{MINUTE, ahead, delete, put, row};
use super::shipped_request_ids::ship;
use super::support::*;
use crate::Unchanged;
use crate::command::response;
use crate::conditional::{Attempt, Decision, Operation};
use std::sync::Arc;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::{CellsHash, ColumnTypes, MutationRef, ReadFilter, Reason, Scope, TimestampRange, ValueType};

fn run(replica: &mut Replica, attempt: Attempt) -> Unchanged {
    response::decode_unchanged(&replica.apply(attempt).unwrap()).unwrap()
}

fn timestamps(outcome: &Unchanged) -> Vec<i64> {
    let Unchanged::Wrote(cells) = outcome else {
        panic!("nothing was written: {outcome:?}");
    };
    cells.iter().map(|cell| cell.timestamp).collect()
}

fn through_server_time() -> MutationRef<'static> {
    let TimestampRange { from, to } = TimestampRange::THROUGH_SERVER_TIME;
    delete(Scope::Row, from, to)
}

#[test]
fn any_change_of_the_cells_rejects_the_write_and_leaves_its_request_id_unused() {
    let changes = [
        put(NOW + MINUTE, "other"),
        put(1, "ahead"),
        delete(Scope::Row, NOW + MINUTE, NOW + MINUTE),
        delete(Scope::Row, 0, i64::MAX),
    ];
    for change in changes {
        let mut replica = ahead();
        let stale = replica.view();
        replica.write(2, row(&[change]));
        let (current, mutation) = (replica.view(), Some(row(&[put(5, "new")])));
        let outcome = run(&mut replica, if_unchanged(3, 1, &stale, mutation.clone()));
        assert_eq!((outcome, &replica.view()), (Unchanged::Changed, &current), "{change:?}");
        let outcome = run(&mut replica, if_unchanged(4, 1, &current, mutation));
        assert_eq!(
            (timestamps(&outcome), replica.view().len()),
            (vec![5], current.len() + 1)
        );
    }
}

#[test]
fn a_retry_gets_the_first_result_whatever_it_contains_also_in_a_peer() {
    let cases = [
        (vec![put(SERVER_TIMESTAMP, "a"), put(7, "b")], vec![NOW + 3 * MINUTE, 7]),
        (vec![delete(Scope::Row, NOW + MINUTE, NOW + MINUTE)], vec![]),
    ];
    for (mutations, expected) in cases {
        let (mut old, mut new) = (ahead(), Replica::with(&[REMOTE], &["f"]));
        let attempt = if_unchanged(2, 1, &old.view(), Some(row(&mutations)));
        let first = run(&mut old, attempt);
        assert_eq!(timestamps(&first), expected);
        ship(&old, &mut new);
        let after = old.view();
        for replica in [&mut old, &mut new] {
            assert_eq!(run(replica, if_unchanged(10, 1, &[], None)), first);
            assert_eq!(
                run(replica, if_unchanged(11, 1, &after, Some(row(&[put(9, "c")])))),
                first
            );
            assert_eq!(replica.view(), after);
            let other = replica.apply(check(12, 1, "r", None, None));
            assert_eq!(other.unwrap_err().reason(), Reason::RequestIdReused);
        }
    }
}

#[test]
fn an_empty_mutation_uses_up_its_request_id() {
    let mut replica = Replica::with(&[], &["f"]);
    assert_eq!(run(&mut replica, if_unchanged(1, 1, &[], None)), Unchanged::Confirmed);
    let retry = if_unchanged(2, 1, &[], Some(row(&[put(NOW, "a")])));
    assert_eq!(run(&mut replica, retry), Unchanged::Confirmed);
    assert!(replica.view().is_empty());
}

#[test]
fn of_two_writers_that_have_read_the_same_cells_in_one_round_only_one_wins() {
    let mut replica = Replica::with(&[], &["f"]);
    let take = |step, n| if_unchanged(step, n, &[], Some(row(&[put(NOW, "mine")])));
    let (command, decisions) = replica.evaluate(&[take(1, 1), take(2, 2)]);
    assert!(matches!(decisions[..], [Decision::Write(_), Decision::Later]));
    replica.apply(command).unwrap();
    assert_eq!(run(&mut replica, take(3, 2)), Unchanged::Changed);
}

#[test]
fn cells_expire_when_they_do_for_reads() {
    let mut expiring = schema(1, &[], &["f"]);
    expiring.families[0].ttl_micros = Some(MINUTE);
    let mut replica = Replica::new();
    replica.set_schema(expiring);
    replica.write(1, row(&[put(NOW, "a")]));
    let read = replica.view();
    let cases = [
        (1, NOW + MINUTE - 1, Unchanged::Confirmed),
        (2, NOW + MINUTE, Unchanged::Changed),
    ];
    for (n, clock_micros, expected) in cases {
        // A peer's clock has carried the log ahead.
        let attempt = Attempt {
            clock_micros,
            ..if_unchanged(70_000 + u64::from(n), n, &read, None)
        };
        assert_eq!(run(&mut replica, attempt), expected);
    }
}

#[test]
fn the_filters_cells_are_compared_in_their_current_type() {
    let mut typed = schema(1, &[], &["f"]);
    typed.families[0].types = ColumnTypes::all(ValueType::Float64);
    typed.families[0]
        .types
        .added
        .insert("q".into(), ValueType::Int64.into());
    let mut replica = Replica::new();
    replica.set_schema(typed);
    let stored = 2f64.to_be_bytes();
    let version = |timestamp| MutationRef::Put {
        family: family("f"),
        qualifier: b"q",
        timestamp,
        value: &stored,
    };
    replica.write(1, row(&[version(NOW - 1), version(NOW)]));
    for (n, value_type, value, expected) in [
        (2, ValueType::Float64, stored, Unchanged::Changed),
        (3, ValueType::Int64, 2i64.to_be_bytes(), Unchanged::Confirmed),
    ] {
        let mut cells_hash = CellsHash::default();
        cells_hash.include("f", b"q", NOW, value_type, &value);
        let filter = Box::new(ReadFilter {
            latest: Some(1),
            ..ReadFilter::default()
        });
        let mut attempt = if_unchanged(u64::from(n), n, &[], None);
        attempt.operation = Arc::new(Operation::MutateIfUnchanged {
            filter,
            cells_hash,
            mutation: None,
        });
        assert_eq!(run(&mut replica, attempt), expected);
    }
}

#[test]
fn an_overwrite_that_decodes_alike_is_a_change_for_a_client_that_has_read_the_bytes() {
    let mut typed = schema(1, &[], &["f"]);
    typed.families[0].types.added.insert("q".into(), ValueType::Bool.into());
    let mut replica = Replica::new();
    replica.set_schema(typed);
    let put = |value| MutationRef::Put {
        family: family("f"),
        qualifier: b"q",
        timestamp: NOW,
        value,
    };
    replica.write(1, row(&[put(&[1])]));
    replica.write(2, row(&[put(&[0xff])]));
    for (n, value_type, value, expected) in [
        (3, ValueType::Bytes, 1, Unchanged::Changed),
        (4, ValueType::Bytes, 0xff, Unchanged::Confirmed),
        (5, ValueType::Bool, 1, Unchanged::Confirmed),
    ] {
        let mut cells_hash = CellsHash::default();
        cells_hash.include("f", b"q", NOW, value_type, &[value]);
        let mut attempt = if_unchanged(u64::from(n), n, &[], None);
        attempt.operation = Arc::new(Operation::MutateIfUnchanged {
            filter: Box::default(),
            cells_hash,
            mutation: None,
        });
        assert_eq!(run(&mut replica, attempt), expected);
    }
}

/// INV-111.
#[test]
fn a_delete_through_the_servers_time_reaches_the_peer_resolved() {
    let (mut replica, mut peer) = (Replica::with(&[REMOTE], &["f"]), Replica::with(&[REMOTE], &["f"]));
    replica.write(1, row(&[put(NOW, "past"), put(NOW + 2_999, "same millisecond")]));
    let mutation = row(&[through_server_time(), put(SERVER_TIMESTAMP, "new")]);
    let attempt = if_unchanged(2, 1, &replica.view(), Some(mutation));
    assert_eq!(timestamps(&run(&mut replica, attempt)), [NOW + 2_000]);
    ship(&replica, &mut peer);
    assert_eq!((replica.view().len(), peer.view()), (1, replica.view()));
}
