//! INV-78: a conditional write that is retried in another region takes effect once.

use super::remote_support::*;
use super::split::{increment, open, split};
use super::support::*;
use crate::apply::idempotency::RequestIdParams;
use crate::command::operation::retire;
use crate::peer::write_request_id;
use crate::{ConditionalRequestId, FeedEntry, RmwChange, RmwRule, WriteRequestId};
use tidemark_base::codec::Reader;
use tidemark_base::{Reason, RowRange};
use tidemark_engine::Engine;

fn linked() -> Replica {
    Replica::with(&[REMOTE], &["f", "g"])
}

/// Delivers the writes in the feed of `from`, clipped to its rows as by the shipper.
pub(super) fn ship(from: &Replica, to: &mut Replica) {
    for (seq, record) in from.content().feed {
        let record = FeedEntry::clip(&record, &from.state.range).map_or(record, |(clipped, _)| clipped);
        if let FeedEntry::Write {
            first,
            request_id,
            batch,
            ..
        } = FeedEntry::decode(&record).unwrap()
        {
            let mut shipped = message(seq, batch);
            (shipped.parts[0].first, shipped.parts[0].request_id) = (first, request_id);
            deliver_batch(to, &shipped).unwrap();
        }
    }
}

#[test]
fn a_retry_in_the_next_owner_returns_the_stored_response() {
    let rule = |name, qualifier: &'static str, change| RmwRule {
        family: family(name),
        qualifier: qualifier.into(),
        change,
    };
    // Not in column order, and one column twice.
    let rules = vec![
        rule("g", "z", RmwChange::Increment(1)),
        rule("f", "z", RmwChange::Append("x".into())),
        rule("g", "a", RmwChange::Increment(5)),
        rule("g", "z", RmwChange::Increment(1)),
    ];
    let lock = |step| check(step, 2, "lock", None, Some(puts(&[("lock", "f", "mine")])));
    let (mut old, mut new) = (linked(), linked());
    let counted = old.apply(modify(1, 1, "r", rules.clone())).unwrap();
    let locked = old.apply(lock(2)).unwrap();
    ship(&old, &mut new);
    new.crash();
    let retried = [modify(10, 1, "r", rules), lock(11)].map(|command| new.apply(command).unwrap());
    assert_eq!(retried, [counted, locked], "the retry was applied again");
    assert_eq!(new.view(), old.view());
    assert_eq!(
        new.apply(increment(12, 1, "r")).unwrap_err().reason(),
        Reason::RequestIdReused
    );
}

#[test]
fn a_child_ships_the_inherited_request_ids_of_its_own_rows() {
    let mut parent = linked();
    parent.apply(increment(1, 1, "a")).unwrap();
    let response = parent.apply(increment(2, 2, "x")).unwrap();
    parent.apply(retire::encode(&split("m"))).unwrap();
    parent.engine.flush().unwrap();
    let mut new = linked();
    ship(&open(parent.engine.fork(), false), &mut new);
    assert_eq!(new.state.request_ids.len(), 1);
    assert_eq!(new.apply(increment(10, 2, "x")).unwrap(), response);

    let mut other = Replica::of(RowRange::row(b"a"));
    other.set_schema(schema(1, &[REMOTE], &["f"]));
    ship(&parent, &mut other);
    assert!(other.state.request_ids.contains(&request_id(1)) && !other.state.request_ids.contains(&request_id(2)));
}

#[test]
fn the_request_id_of_a_quarantined_row_counts() {
    let mut old = linked();
    let response = old.apply(increment(1, 1, "a")).unwrap();
    let mut new = Replica::with(&[REMOTE], &["g"]);
    ship(&old, &mut new);
    assert!(new.view().is_empty());
    new.set_schema(schema(2, &[REMOTE], &["f", "g"]));
    assert_eq!(new.apply(increment(10, 1, "a")).unwrap(), response);
    assert_eq!(new.view(), old.view());
}

/// After a forced failover, the old owner's record arrives when the retry has already run.
#[test]
fn a_known_request_id_keeps_its_response() {
    let (mut old, mut new) = (linked(), linked());
    old.apply(increment(1, 1, "a")).unwrap();
    let response = new.apply(increment(10, 1, "a")).unwrap();
    ship(&old, &mut new);
    assert_eq!(new.apply(increment(11, 1, "a")).unwrap(), response);
}

#[test]
fn a_conditional_request_id_has_the_documented_bytes() {
    for (matched, outcome) in [(Some(false), 0), (Some(true), 1), (None, 2)] {
        let params = RequestIdParams {
            request_id: [0xAB; 16],
            expiry_ms: 9,
            request_ids_max: 3,
        };
        let request_id = Some(WriteRequestId::Conditional(ConditionalRequestId {
            params,
            request: 7,
            matched,
        }));
        let golden = [
            &[0xAB; 16][..],
            &9u64.to_le_bytes(),
            &[3, 0, 0, 0],
            &7u64.to_le_bytes(),
            &[outcome],
        ]
        .concat();
        let mut bytes = Vec::new();
        write_request_id::put(&mut bytes, request_id);
        assert_eq!((write_request_id::kind(request_id), &bytes), (2, &golden));
        assert_eq!(write_request_id::get(2, &mut Reader::new(&golden)).unwrap(), request_id);
        assert!(write_request_id::get(3, &mut Reader::new(&golden)).is_err());
    }
}
