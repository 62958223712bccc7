//! Histories of one cell that the checker must accept, each beside the nearest one that it must reject.

use super::*;
use crate::history::{FORMAT, Mutation, Outcome, Record, Run, Seen, SeenRow, Table, TableState, Timestamps};

const SECOND: Nanos = 1_000_000_000;
const REGIONS: [&str; 2] = ["east", "west"];

fn cell(value: &str) -> Cell {
    Cell {
        family: "m".to_owned(),
        qualifier: "q".into(),
        timestamp: 1,
        value: value.into(),
        commit_ts: None,
    }
}

fn operation(second: u64, region: &str, action: Action) -> Operation {
    Operation {
        returned: Some(second * SECOND + 1),
        outcome: Outcome::Ok,
        ..Operation::begun(second, 1, region, "t", "r", action, second * SECOND)
    }
}

fn put(second: u64, region: &str, value: &str) -> Record {
    let mutations = vec![Mutation::put("m", "q", 1, value)];
    Record::Op(operation(second, region, Action::Write { mutations }))
}

fn delete(second: u64, region: &str) -> Record {
    let timestamps = Timestamps::ALL;
    let mutations = vec![Mutation::DeleteRow { timestamps }];
    Record::Op(operation(second, region, Action::Write { mutations }))
}

fn read(second: u64, region: &str, value: Option<&str>) -> Record {
    let (latest, column) = (None, None);
    Record::Op(Operation {
        seen: Some(Seen::Cells(value.map(cell).into_iter().collect())),
        ..operation(second, region, Action::Read { latest, column })
    })
}

/// A report that east has all of west's writes.
fn caught_up(second: u64) -> Record {
    Record::Watermark(Watermark {
        table: "t".to_owned(),
        origin: "west".to_owned(),
        peer: "east".to_owned(),
        call: second * SECOND,
        returned: second * SECOND + 1,
        lag_ms: Some(0),
        blocked_by: None,
        complete_hlc: None,
    })
}

fn relinked() -> Recovery {
    Recovery {
        linked_since: 100 * SECOND,
        ..Recovery::default()
    }
}

fn west_lost(since: u64, at: u64) -> Recovery {
    let (region, since, at) = ("west".to_owned(), since * SECOND, at * SECOND);
    Recovery {
        losses: vec![Loss { region, since, at }],
        ..relinked()
    }
}

fn salvaged(value: &str) -> Recovery {
    Recovery {
        salvaged: vec![("r".into(), cell(value))],
        ..relinked()
    }
}

fn passes_with(records: &[Record], recovery: &Recovery, values: [Option<&str>; 2]) -> bool {
    let regions = REGIONS.map(String::from).to_vec();
    let family = Family {
        name: "m".to_owned(),
        ..Family::default()
    };
    let run = Run {
        format: FORMAT,
        tables: vec![Table {
            name: "t".to_owned(),
            regions: regions.clone(),
            families: vec![family],
        }],
        regions,
        ..Run::default()
    };
    let state = |(region, value): (&str, Option<&str>)| FinalState {
        region: region.to_owned(),
        tables: vec![TableState {
            table: "t".to_owned(),
            rows: Vec::from_iter(value.map(|value| SeenRow {
                row: "r".into(),
                cells: vec![cell(value)],
            })),
            ..TableState::default()
        }],
        ..FinalState::default()
    };
    let finals: Vec<FinalState> = REGIONS.into_iter().zip(values).map(state).collect();
    let history = History::of(records.iter().cloned().chain([Record::Run(run)]));
    check(&history, &finals, recovery, &Plan::default()).passed()
}

fn passes(records: &[Record], recovery: &Recovery, value: Option<&str>) -> bool {
    passes_with(records, recovery, [value; 2])
}

#[test]
fn a_purged_delete_must_hide_only_what_its_region_had() {
    let unseen = [put(1, "east", "x"), delete(3, "west")];
    assert!(passes(&unseen, &relinked(), Some("x")) && passes(&unseen, &relinked(), None));
    assert!(!passes_with(&unseen, &relinked(), [Some("x"), None]));
    assert!(!passes(&unseen, &Recovery::default(), Some("x")), "always linked");

    let seen = [put(1, "east", "x"), read(2, "west", Some("x")), delete(3, "west")];
    assert!(passes(&seen, &relinked(), None) && !passes(&seen, &relinked(), Some("x")));
    let returns_briefly = [&seen[..], &[read(4, "west", Some("x"))]].concat();
    assert!(!passes(&returns_briefly, &relinked(), None));
}

#[test]
fn a_copy_may_overtake_a_delete_only_in_a_region_that_never_had_the_cell() {
    let deleted = [
        put(1, "north", "x"),
        read(3, "west", Some("x")),
        delete(4, "west"),
        caught_up(6),
    ];
    let with = |reads: &[Record]| passes(&[&deleted[..], reads].concat(), &relinked(), None);
    assert!(with(&[read(8, "east", Some("x"))]));
    assert!(!with(&[read(2, "east", Some("x")), read(8, "east", Some("x"))]));
    assert!(!with(&[read(101, "east", Some("x"))]), "after the round");
    assert!(!passes(&deleted, &relinked(), Some("x")));
}

#[test]
fn without_deletes_the_last_put_wins() {
    let puts = [put(1, "east", "x"), put(2, "west", "y")];
    assert!(passes(&puts, &relinked(), Some("y")));
    for wrong in [Some("x"), Some("z"), None] {
        assert!(!passes(&puts, &relinked(), wrong), "{wrong:?}");
    }
}

#[test]
fn only_a_later_delete_explains_a_missing_or_salvaged_cell() {
    let earlier = [delete(1, "west"), put(2, "east", "x")];
    assert!(passes(&earlier, &relinked(), Some("x")));
    assert!(!passes(&earlier, &relinked(), None) && !passes(&earlier, &salvaged("x"), None));

    let later = [put(1, "east", "x"), delete(2, "west")];
    assert!(passes(&later, &salvaged("x"), None));
    assert!(!passes(&later, &salvaged("x"), Some("x")) && !passes(&later, &salvaged("z"), None));
}

#[test]
fn a_loss_excuses_only_writes_that_no_survivor_had() {
    let written = put(2, "west", "x");
    let with = |other: Record| [written.clone(), other];
    assert!(passes(&with(caught_up(1)), &west_lost(0, 5), None));
    assert!(passes(&with(caught_up(6)), &west_lost(0, 5), None), "after the rebuild");
    assert!(!passes(&with(caught_up(3)), &west_lost(0, 5), None));
    assert!(!passes(&with(read(3, "east", Some("x"))), &west_lost(0, 5), None));
    assert!(
        !passes(&with(caught_up(1)), &west_lost(3, 5), None),
        "it is in the copy"
    );
}

#[test]
fn a_rollback_does_not_revive_a_cell_whose_delete_reached_a_survivor() {
    let records = [put(1, "west", "x"), delete(3, "west"), read(6, "west", Some("x"))];
    assert!(passes(&records, &west_lost(2, 5), Some("x")));
    let shipped = [&records[..], &[caught_up(4)]].concat();
    assert!(passes(&shipped, &west_lost(2, 5), None) && !passes(&shipped, &west_lost(2, 5), Some("x")));
}

#[test]
fn a_region_that_is_reported_complete_has_the_writes() {
    let with = |report: Record| [put(2, "west", "x"), report, read(4, "east", None)];
    assert!(passes(&with(caught_up(1)), &relinked(), Some("x")));
    assert!(!passes(&with(caught_up(3)), &relinked(), Some("x")));
}
