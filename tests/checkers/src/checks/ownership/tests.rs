//! Histories of one cell that the checker must accept, each beside the nearest ones that it must reject.
//!
//! An operation's ID is also its time and its HLC.

use super::*;
use crate::history::{
    Cell, Column, FORMAT, Family, Mutation, Operation, Outcome, Record, Run, Seen, SeenRow, Table, TableState,
    Timestamps,
};

const REGIONS: [&str; 2] = ["east", "west"];
const ONE_WRITER: [&str; 1] = ["O9 one writer"];
const HANDOVER: [&str; 1] = ["O9 handover"];
const NONE: [&str; 0] = [];

fn commit_ts(region: &str, epoch: u32, hlc: u64) -> CommitTs {
    let region = if region == "east" { 1 } else { 2 };
    CommitTs { epoch, hlc, region }
}

fn cell(value: impl AsRef<[u8]>) -> Cell {
    Cell {
        family: "m".to_owned(),
        qualifier: "q".into(),
        timestamp: 1,
        value: value.into(),
        commit_ts: None,
    }
}

fn operation(id: u64, region: &str, action: Action) -> Operation {
    Operation {
        returned: Some(id),
        outcome: Outcome::Ok,
        ..Operation::begun(id, 1, region, "t", "r", action, id)
    }
}

fn committed(id: u64, region: &str, epoch: u32, mutation: Mutation) -> Record {
    Record::Decided(Decided {
        region: region.to_owned(),
        table: "t".to_owned(),
        row: "r".into(),
        commit_ts: commit_ts(region, epoch, id),
        mutations: vec![mutation],
    })
}

fn write(id: u64, region: &str, epoch: u32, mutation: Mutation) -> Vec<Record> {
    let mutations = vec![mutation.clone()];
    let operation = operation(id, region, Action::Write { mutations });
    vec![Record::Op(operation), committed(id, region, epoch, mutation)]
}

fn put(id: u64, region: &str, epoch: u32, value: &str) -> Vec<Record> {
    write(id, region, epoch, Mutation::put("m", "q", 1, value))
}

/// A put of another row, which shows that the region has become the primary.
fn put_elsewhere(id: u64, region: &str, epoch: u32) -> Vec<Record> {
    let mut records = put(id, region, epoch, "other");
    for record in &mut records {
        match record {
            Record::Op(Operation { row, .. }) | Record::Decided(Decided { row, .. }) => *row = "s".into(),
            _ => {}
        }
    }
    records
}

fn read(id: u64, region: &str, value: Option<&str>) -> Vec<Record> {
    let (latest, column) = (None, None);
    vec![Record::Op(Operation {
        seen: Some(Seen::Cells(value.map(cell).into_iter().collect())),
        ..operation(id, region, Action::Read { latest, column })
    })]
}

/// An increment by one that returned `count`.
fn increment(id: u64, region: &str, count: i64) -> Vec<Record> {
    let column = Column {
        family: "m".to_owned(),
        qualifier: "q".into(),
    };
    let operation = Operation {
        seen: Some(Seen::Cells(vec![cell(count.to_be_bytes())])),
        ..operation(id, "any", Action::Increment { column, by: 1 })
    };
    let result = Mutation::put("m", "q", 1, count.to_be_bytes());
    vec![Record::Op(operation), committed(id, region, 0, result)]
}

/// East owns epoch 1, is fenced from time 10, and learns at time 20 that west owns epoch 2, as west does.
fn switchover(active_passive: bool) -> Owners {
    let tenure = |region: &str, revision, epoch: u32, fenced, after, through| {
        let commit_epoch = if active_passive { epoch } else { 0 };
        Tenure {
            region: region.to_owned(),
            start: "".into(),
            end: None,
            revision,
            epoch,
            owner: REGIONS[epoch as usize - 1].to_owned(),
            active_passive,
            fenced,
            after: commit_ts(region, commit_epoch, after),
            through: commit_ts(region, commit_epoch, through),
        }
    };
    let tenures = vec![
        tenure("east", 1, 1, false, 0, 10),
        tenure("east", 2, 1, true, 10, 15),
        tenure("east", 3, 2, false, 20, 99),
        tenure("west", 1, 1, false, 0, 20),
        tenure("west", 2, 2, false, 20, 99),
    ];
    let forced = Vec::new();
    Owners { tenures, forced }
}

/// West takes epoch 2 at time 20, and east remains the unfenced owner of epoch 1 until time 50.
fn two_writers(active_passive: bool, forced: bool) -> Owners {
    let mut owners = switchover(active_passive);
    owners.tenures.remove(1);
    owners.tenures[0].through.hlc = 50;
    owners.tenures[1].after.hlc = 50;
    owners.forced.extend(forced.then_some(Forced { from: 20, until: 50 }));
    owners
}

/// The report for a history after which the cell has this value in both regions.
fn report(records: &[Vec<Record>], value: Option<&[u8]>, owners: &Owners) -> Report {
    let regions: Vec<String> = REGIONS.map(str::to_owned).into();
    let family = Family {
        name: "m".to_owned(),
        ..Family::default()
    };
    let run = Record::Run(Run {
        format: FORMAT,
        tables: vec![Table {
            name: "t".to_owned(),
            regions: regions.clone(),
            families: vec![family],
        }],
        regions,
        ..Run::default()
    });
    let history = History::of([run].into_iter().chain(records.concat()));
    let other = history.decided.iter().any(|write| write.row == Octets::from("s"));
    let rows = [("r", value), ("s", other.then_some(&b"other"[..]))];
    let row = |(row, value): (&str, Option<&[u8]>)| {
        let (row, cells) = (row.into(), vec![cell(value?)]);
        Some(SeenRow { row, cells })
    };
    let state = |region: &str| FinalState {
        region: region.to_owned(),
        tables: vec![TableState {
            table: "t".to_owned(),
            rows: rows.into_iter().filter_map(row).collect(),
            ..TableState::default()
        }],
        ..FinalState::default()
    };
    check(&history, &REGIONS.map(state), owners)
}

fn found(records: &[Vec<Record>], value: impl AsRef<[u8]>, owners: &Owners) -> Vec<&'static str> {
    let report = report(records, Some(value.as_ref()), owners);
    report.found.into_keys().collect()
}

#[test]
fn only_the_unfenced_primary_writes() {
    let owners = switchover(true);
    let history = [put(5, "east", 1, "a"), put(25, "west", 2, "b")];
    let passed = report(&history, Some(b"b"), &owners);
    assert!(passed.passed() && passed.counted(RESTRICTED) == 2, "{passed}");
    for (what, id, region, epoch) in [
        ("a standby", 5, "west", 1),
        ("behind the fence", 12, "east", 1),
        ("between the fence and the promotion", 17, "east", 1),
        ("the old primary in the new epoch", 25, "east", 2),
        ("the new primary in the old epoch", 25, "west", 1),
    ] {
        assert_eq!(
            found(&[put(id, region, epoch, "a")], "a", &owners),
            ONE_WRITER,
            "{what}"
        );
    }
}

#[test]
fn a_write_between_two_observations_may_belong_to_either() {
    let mut owners = switchover(true);
    owners.tenures[0].through.hlc = 3;
    assert_eq!(found(&[put(5, "east", 1, "a")], "a", &owners), NONE);
}

#[test]
fn a_write_without_any_observation_is_reported() {
    assert_eq!(found(&[put(5, "east", 1, "a")], "a", &Owners::default()), ONE_WRITER);
}

#[test]
fn an_epoch_has_one_owner() {
    let mut owners = switchover(true);
    owners.tenures[2].owner = "east".to_owned();
    assert_eq!(found(&[put(5, "east", 1, "a")], "a", &owners), ONE_WRITER);
}

#[test]
fn an_active_active_table_restricts_only_conditional_writes() {
    let owners = switchover(false);
    assert_eq!(
        found(&[put(5, "west", 0, "a"), put(12, "east", 0, "b")], "b", &owners),
        NONE
    );
    let one = 1i64.to_be_bytes();
    assert_eq!(found(&[increment(5, "east", 1)], one, &owners), NONE);
    assert_eq!(found(&[increment(5, "west", 1)], one, &owners), ONE_WRITER);
    assert_eq!(found(&[increment(12, "east", 1)], one, &owners), ONE_WRITER);
}

#[test]
fn a_counter_is_exact_across_a_switchover() {
    let owners = switchover(false);
    let history = |count| [increment(5, "east", 1), increment(25, "west", count)];
    let passed = report(&history(2), Some(&2i64.to_be_bytes()), &owners);
    assert!(passed.passed() && passed.counted(MOVED_COUNTER) == 1, "{passed}");
    assert_eq!(found(&history(1), 1i64.to_be_bytes(), &owners), HANDOVER, "lost");
    assert_eq!(found(&history(3), 3i64.to_be_bytes(), &owners), HANDOVER, "repeated");
    let again = committed(26, "west", 0, Mutation::put("m", "q", 1, 2i64.to_be_bytes()));
    let history = [increment(5, "east", 1), vec![again]];
    assert_eq!(
        found(&history, 2i64.to_be_bytes(), &owners),
        HANDOVER,
        "repeated unseen"
    );
}

#[test]
fn a_forced_failover_excuses_only_the_counters_that_it_overlaps() {
    let (owners, one) = (two_writers(false, true), 1i64.to_be_bytes());
    let lost = [increment(5, "east", 1), increment(60, "west", 1)];
    assert_eq!(found(&lost, one, &owners), NONE);
    let later = [increment(55, "west", 1), increment(60, "west", 1)];
    assert_eq!(found(&later, one, &owners), HANDOVER);
}

#[test]
fn a_new_primary_has_the_writes_of_the_old_one() {
    let history = |value| {
        [
            put(5, "east", 1, "a"),
            put_elsewhere(25, "west", 2),
            read(30, "west", value),
        ]
    };
    let passed = report(&history(Some("a")), Some(b"a"), &switchover(true));
    assert!(passed.passed() && passed.counted(HANDED_OVER) == 1, "{passed}");
    assert_eq!(found(&history(None), "a", &switchover(true)), HANDOVER);
    assert_eq!(found(&history(None), "a", &two_writers(true, true)), NONE);
}

#[test]
fn only_a_forced_failover_leaves_two_primaries_and_the_newer_epoch_wins() {
    let history = [put(25, "west", 2, "new"), put(30, "east", 1, "late")];
    let passed = report(&history, Some(b"new"), &two_writers(true, true));
    assert!(passed.passed() && passed.counted(LATE) == 1, "{passed}");
    assert_eq!(found(&history, "new", &two_writers(true, false)), HANDOVER);
    assert!(found(&history, "late", &two_writers(true, true)).contains(&"O5 converged"));
}

#[test]
fn a_late_write_does_not_revive_a_deleted_cell() {
    let timestamps = Timestamps::ALL;
    let delete = write(25, "west", 2, Mutation::DeleteRow { timestamps });
    let (history, owners) = ([delete, put(30, "east", 1, "late")], two_writers(true, true));
    assert!(report(&history, None, &owners).passed());
    assert_eq!(found(&history, "late", &owners), ["O5 converged"]);
}

#[test]
fn an_acknowledged_write_is_in_the_log() {
    let mut lost = put(7, "east", 1, "b");
    lost.pop();
    let history = [put(5, "east", 1, "a"), lost];
    assert!(found(&history, "a", &switchover(true)).contains(&"O6 decided"));
}
