//! Tests of how the results of tablets are merged.

use super::*;

fn part(tablet: u64, rows: &[u32], tablet_failure: bool) -> TabletResult {
    failed_part(tablet, rows, tablet_failure, ErrorKind::NotLeader)
}

fn failed_part(tablet: u64, rows: &[u32], tablet_failure: bool, kind: ErrorKind) -> TabletResult {
    let error = Error::new(kind, Reason::from_name(kind.name()), "m");
    TabletResult {
        tablet: TabletId(tablet),
        failures: rows.iter().map(|row| (*row, error.clone())).collect(),
        tablet_failure: tablet_failure.then(|| error.into()),
        redirect: None,
    }
}

/// Builds a partitioned request of `rows` rows from the request indexes of each tablet.
fn partitioned(rows: u32, tablets: &[(u64, &[u32])]) -> Partitioned {
    let sub_batch = |rows: &[u32]| {
        let mut builder = tidemark_base::BatchBuilder::new();
        for _ in rows {
            let all = tidemark_base::TimestampRange::ALL;
            builder.push_range_delete(&tidemark_base::RowRange::all(), all).unwrap();
        }
        SubBatch {
            batch: builder.finish().unwrap(),
            indexes: Some(rows.to_vec()),
        }
    };
    Partitioned {
        tablets: tablets
            .iter()
            .map(|(tablet, rows)| (TabletId(*tablet), vec![sub_batch(rows)]))
            .collect(),
        failures: BTreeMap::new(),
        rows,
    }
}

#[test]
fn a_row_applied_on_only_some_tablets_is_partially_applied() {
    use ErrorKind::{DeadlineExceeded, NotLeader, UnknownOutcome};
    let (done, row) = (None, [0]);
    for (kinds, kind, reason) in [
        ([Some(NotLeader), Some(NotLeader)], NotLeader, Reason::NotLeader),
        ([Some(NotLeader), done], UnknownOutcome, Reason::PartiallyApplied),
        ([done, Some(NotLeader)], UnknownOutcome, Reason::PartiallyApplied),
        ([done, Some(UnknownOutcome)], UnknownOutcome, Reason::PartiallyApplied),
        (
            [Some(NotLeader), Some(DeadlineExceeded)],
            UnknownOutcome,
            Reason::PartiallyApplied,
        ),
        (
            [Some(UnknownOutcome), Some(DeadlineExceeded)],
            UnknownOutcome,
            Reason::UnknownOutcome,
        ),
    ] {
        let parts = kinds.iter().zip([2, 3]).map(|(kind, tablet)| match kind {
            Some(kind) => failed_part(tablet, &row, true, *kind),
            None => part(tablet, &[], false),
        });
        let response = merge(&partitioned(1, &[(2, &row), (3, &row)]), parts.collect()).unwrap();
        let error = from_wire(response.failures[0].error.as_ref().unwrap());
        assert_eq!((error.kind(), error.reason()), (kind, reason), "{kinds:?}");
        if kinds[1].is_none() {
            assert_eq!(
                error.message(),
                "applied in tablet-3; not applied in tablet-2 (NOT_LEADER)"
            );
        }
        assert_eq!(response.rows_written, 0);
    }
}

#[test]
fn a_single_tablet_failure_fails_the_whole_request() {
    let request = partitioned(2, &[(2, &[0, 1])]);
    let failure = merge(&request, vec![part(2, &[0, 1], true)]).unwrap_err();
    assert_eq!(failure.error.kind(), ErrorKind::NotLeader);
}

#[test]
fn one_failed_tablet_fails_its_rows_only_and_a_row_counts_once() {
    let request = partitioned(5, &[(2, &[0, 3]), (3, &[1, 2, 3, 4])]);
    let response = merge(&request, vec![part(2, &[0, 3], true), part(3, &[3], false)]).unwrap();
    assert_eq!(response.rows_written, 3);
    assert_eq!(response.failures.iter().map(|f| f.index).collect::<Vec<_>>(), [0, 3]);
    let mut request = partitioned(2, &[(2, &[0])]);
    request.failures.insert(1, Error::invalid(Reason::FamilyNotFound, "m"));
    let response = merge(&request, vec![part(2, &[0], true)]).unwrap();
    assert_eq!((response.rows_written, response.failures.len()), (0, 2));
    assert_eq!(
        response.failures[1].error.as_ref().unwrap().reason,
        Reason::FamilyNotFound.name()
    );
}
