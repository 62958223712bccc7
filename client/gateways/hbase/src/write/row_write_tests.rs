//! Tests of what a write reads, writes and returns.

use super::fixtures::{NOW, comparison, families, in_row, long, marker, proto, put};
use super::mutation::Mutation;
use super::row_write::RowWrite;
use crate::cell::{Cell, CellKind::DeleteVersion};
use crate::exception::Result;
use crate::pb::mutation_proto::MutationType::{Append, Delete, Increment, Put};
use crate::pb::{self, CompareType};
use tidemark_client::{Filter, TimestampRange};

fn write(protos: &[pb::MutationProto], condition: Option<pb::Condition>) -> Result<RowWrite<'static>> {
    let mutations: Result<_> = protos.iter().map(|proto| Mutation::new(proto, &[])).collect();
    RowWrite::atomic(mutations?, condition.as_ref(), 1, &families())
}

fn before(to: u64, proto: pb::MutationProto) -> pb::MutationProto {
    let (from, to) = (None, Some(to));
    let time_range = Some(pb::TimeRange { from, to });
    pb::MutationProto { time_range, ..proto }
}

fn returned(write: &RowWrite<'_>, applied: &[Cell], resolved: Option<&[Cell]>) -> Option<Vec<Cell>> {
    write.outcome(applied, resolved, 99).result.map(|found| found.cells)
}

#[test]
fn appends_cannot_multiply_a_stored_value_beyond_the_limit_of_a_row() {
    let mut stored = [put("f:a", 1, "")];
    stored[0].value = vec![0; 4 << 20].into();
    let appends = |count| write(&vec![proto(Append, &[put("f:a", NOW, "x")]); count], None).unwrap();
    assert!(appends(3).resolve(&stored).is_ok());
    assert!(appends(5).resolve(&stored).is_err());
}

#[test]
fn only_plain_increments_and_appends_become_rules() {
    let rules = |proto| {
        write(&[proto], None)
            .unwrap()
            .to_rules(&families())
            .map(|rules| rules.is_some())
    };
    let (a, b) = (long("f:a", NOW, 1), long("f:b", NOW, 1));
    assert_eq!(rules(proto(Increment, &[b.clone(), a.clone()])), Ok(true));
    assert_eq!(rules(proto(Append, &[put("f:a", NOW, "x")])), Ok(true));
    assert_eq!(rules(proto(Increment, &[a.clone(), b, a.clone()])), Ok(false));
    assert_eq!(rules(proto(Increment, &[long("f:a", 5, 1)])), Ok(false));
    assert_eq!(rules(before(5, proto(Increment, &[a]))), Ok(false));
    assert!(rules(proto(Increment, &[put("f:a", NOW, "1")])).is_err());
}

#[test]
fn only_writes_that_neither_read_nor_choose_timestamps_use_a_predicate() {
    let has_predicate = |kind, cell| {
        let write = write(
            &[proto(kind, &[cell])],
            Some(comparison("f:a", CompareType::Equal, "1")),
        );
        write.unwrap().to_predicate(&families()).is_some()
    };
    assert!(has_predicate(Put, put("f:a", NOW, "")));
    assert!(has_predicate(Delete, marker(DeleteVersion, "f:a", 5)));
    assert!(!has_predicate(Put, put("f:a", 5, "")));
    assert!(!has_predicate(Delete, marker(DeleteVersion, "f:a", NOW)));
    assert!(!has_predicate(Append, put("f:a", NOW, "")));
}

#[test]
fn a_write_reads_only_what_it_depends_on() {
    let filter = |protos: &[_]| write(protos, None).unwrap().read_filter(&families()).unwrap();
    let (increment, newest) = (
        proto(Increment, &[long("f:a", NOW, 1)]),
        marker(DeleteVersion, "f:a", NOW),
    );
    let column = Filter::new().columns([("f", "a")]);
    assert_eq!(
        filter(&[proto(Put, &[put("f:b", 1, "")]), increment.clone()]),
        column.clone().latest(1)
    );
    let early = column
        .clone()
        .timestamps(TimestampRange::from_micros(0..5_000))
        .latest(1);
    assert_eq!(filter(&[before(5, increment.clone())]), early);
    assert_eq!(filter(&[before(5, increment.clone()), increment]), column);
    assert_eq!(filter(&[proto(Delete, &[newest.clone(), newest])]), column);
}

#[test]
fn increments_and_appends_build_on_the_stored_row_alone() {
    let protos = [
        proto(Put, &[long("f:a", NOW, 100)]),
        proto(Increment, &[long("f:new", 3, 7), long("f:a", 3, 1)]),
        before(9, proto(Append, &[put("f:text", NOW, "!")])),
    ];
    let stored = [
        long("f:a", 5, i64::MAX),
        put("f:text", 9, "new"),
        put("f:text", 8, "old"),
    ];
    let expected = vec![
        long("f:a", NOW, 100),
        long("f:a", NOW, i64::MIN),
        long("f:new", 3, 7),
        put("f:text", NOW, "old!"),
    ];
    let write = write(&protos, None).unwrap();
    assert_eq!(write.resolve(&stored), Ok(Some(expected)));
    assert!(write.resolve(&[put("f:a", 5, "1234")]).is_err());
}

#[test]
fn each_delete_counts_the_newest_versions_for_itself() {
    let at = |timestamp| marker(DeleteVersion, "f:a", timestamp);
    let write = write(
        &[proto(Delete, &[at(NOW), at(NOW), at(NOW)]), proto(Delete, &[at(NOW)])],
        None,
    )
    .unwrap();
    let resolved = write.resolve(&[put("f:a", 9, ""), put("f:a", 5, ""), put("f:b", 1, "")]);
    assert_eq!(resolved, Ok(Some(vec![at(9), at(5), at(NOW), at(9)])));
}

#[test]
fn a_retry_returns_what_the_first_attempt_wrote() {
    let condition = comparison("f:a", CompareType::Equal, "");
    let write = write(&[proto(Increment, &[long("f:a", NOW, 1)])], Some(condition)).unwrap();
    let first = vec![long("f:a", 7, 1)];
    assert_eq!(write.resolve(&first), Ok(None));
    assert_eq!(returned(&write, &first, None), Some(first.clone()));
    assert_eq!(returned(&write, &first, Some(&[long("f:a", NOW, 2)])), Some(first));
}

#[test]
fn a_result_is_returned_even_if_the_write_replaces_or_masks_it() {
    let increments = proto(Increment, &[long("f:a", NOW, 1), long("f:b", NOW, 2)]);
    let write = write(&[increments, proto(Put, &[put("f:a", NOW, "x")])], None).unwrap();
    let resolved = write.resolve(&[]).unwrap();
    let expected = vec![long("f:a", 7, 1), long("f:b", 99, 2)];
    assert_eq!(
        returned(&write, &[put("f:a", 7, "x")], resolved.as_deref()),
        Some(expected)
    );
}

#[test]
fn a_masked_result_is_not_confused_with_an_older_put_of_the_write() {
    let increment = proto(Increment, &[long("f:a", NOW, 1)]);
    let older = proto(Put, &[long("f:a", 3, 40)]);
    for protos in [[increment.clone(), older.clone()], [older, increment]] {
        let write = write(&protos, None).unwrap();
        let resolved = write.resolve(&[]).unwrap();
        let result = returned(&write, &[long("f:a", 3, 40)], resolved.as_deref());
        assert_eq!(result, Some(vec![long("f:a", 99, 1)]));
    }
}

#[test]
fn the_request_id_depends_on_the_nonce_the_table_and_the_row() {
    let id = |group, nonce, table: &str, row| {
        let mut proto = proto(Increment, &[in_row(row, long("f:a", NOW, 1))]);
        proto.nonce = Some(nonce);
        RowWrite::single(Mutation::new(&proto, &[]).unwrap(), group).request_id(&table.parse().unwrap())
    };
    let first = id(1, 2, "t", "r");
    assert!(first.is_some() && first == id(1, 2, "t", "r"));
    for other in [
        id(2, 2, "t", "r"),
        id(1, 3, "t", "r"),
        id(1, 2, "u", "r"),
        id(1, 2, "t", "s"),
    ] {
        assert_ne!(first, other);
    }
    assert_eq!(id(1, 0, "t", "r"), None);
}
