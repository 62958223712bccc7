//! Checks that each checker accepts a correct run and detects minimally wrong ones.

#![allow(clippy::unwrap_used)] // Everything here is a test.

use std::ops::Range;
use tidemark_checkers::history::*;
use tidemark_checkers::plan::{AllowedError, CONFLICT_SEEN, Plan};
use tidemark_checkers::{History, Report, check};

const MS: u64 = 1_000_000;

/// A two-region run, in parts that a test can corrupt.
struct Parts {
    run: Run,
    operations: Vec<Operation>,
    decided: Vec<Decided>,
    retention: Vec<Retention>,
    faults: Vec<Fault>,
    watermarks: Vec<Watermark>,
    marks: Vec<Mark>,
    phases: Vec<Phase>,
    finals: Vec<FinalState>,
    logs: Vec<NodeLog>,
    plan: Plan,
}

fn operation(id: u64, region: &str, table: &str, row: &str, action: Action, times: Range<u64>) -> Operation {
    let mut operation = Operation::begun(id, id, region, table, row, action, times.start * MS);
    operation.returned = Some(times.end * MS);
    operation.outcome = Outcome::Ok;
    operation
}

/// Puts `op<id>` at each qualifier with timestamp 1.
fn put(id: u64, region: &str, table: &str, row: &str, qualifiers: &[&str], times: Range<u64>) -> Operation {
    let mutations = qualifiers
        .iter()
        .map(|q| Mutation::put("m", q, 1, format!("op{id}")))
        .collect();
    operation(id, region, table, row, Action::Write { mutations }, times)
}

fn delete_row() -> Action {
    let timestamps = Timestamps::ALL;
    Action::Write {
        mutations: vec![Mutation::DeleteRow { timestamps }],
    }
}

fn cell(qualifier: &str, timestamp: i64, value: &str) -> Cell {
    Cell {
        family: "m".to_owned(),
        qualifier: qualifier.into(),
        timestamp,
        value: value.into(),
        commit_ts: None,
    }
}

fn cells(shown: &[(&str, i64, &str)]) -> Vec<Cell> {
    shown
        .iter()
        .map(|(q, timestamp, value)| cell(q, *timestamp, value))
        .collect()
}

fn read(id: u64, region: &str, table: &str, row: &str, shown: &[(&str, i64, &str)], times: Range<u64>) -> Operation {
    let mut read = operation(
        id,
        region,
        table,
        row,
        Action::Read {
            latest: None,
            column: None,
        },
        times,
    );
    read.seen = Some(Seen::Cells(cells(shown)));
    read
}

fn commit_ts(n: u64, region: u16) -> Option<CommitTs> {
    Some(CommitTs {
        epoch: 0,
        hlc: n,
        region,
    })
}

fn watermark(times: Range<u64>, lag_ms: Option<u64>) -> Watermark {
    let table = "t".to_owned();
    let origin = "east".to_owned();
    let peer = "west".to_owned();
    Watermark {
        table,
        origin,
        peer,
        call: times.start * MS,
        returned: times.end * MS,
        lag_ms,
        blocked_by: None,
        complete_hlc: None,
    }
}

/// The final content of `t` in both regions.
fn final_rows() -> Vec<SeenRow> {
    let rows = [
        ("d", cells(&[("c", 6, "op8")])),
        ("r", cells(&[("a", 1, "op6"), ("b", 1, "op6")])),
        ("x", cells(&[("a", 1, "op10")])),
        ("y", cells(&[("a", 1, "op12")])),
    ];
    rows.into_iter()
        .map(|(row, cells)| SeenRow { row: row.into(), cells })
        .collect()
}

fn final_state(region: &str) -> FinalState {
    let table = |name: &str, rows| TableState {
        table: name.to_owned(),
        rows,
        content_hash: Some("ab".to_owned()),
        commit_ts_hash: None,
    };
    let mut tables = vec![table("t", final_rows())];
    if region == "east" {
        tables.push(table(
            "l",
            vec![SeenRow {
                row: "k".into(),
                cells: cells(&[("a", 1, "op21")]),
            }],
        ));
    }
    let origin = if region == "east" { "west" } else { "east" };
    let link = LinkCount {
        table: "t".to_owned(),
        origin: origin.to_owned(),
        peer: region.to_owned(),
        originated: 4,
        applied: 4,
        foreign: 0,
    };
    FinalState {
        region: region.to_owned(),
        now_micros: 1_000,
        tables,
        links: vec![link],
    }
}

fn operations() -> Vec<Operation> {
    let delete_and_put = Action::Write {
        mutations: vec![
            Mutation::DeleteRow {
                timestamps: Timestamps::ALL,
            },
            Mutation::put("m", "c", 6, "op8"),
        ],
    };
    let old = Action::Write {
        mutations: vec![Mutation::put("m", "c", 5, "op7")],
    };
    vec![
        put(1, "east", "t", "r", &["a", "b"], 0..10),
        read(2, "east", "t", "r", &[("a", 1, "op1"), ("b", 1, "op1")], 20..22),
        read(3, "west", "t", "r", &[], 23..24),
        put(4, "west", "t", "r", &["a", "b"], 30..35),
        read(5, "west", "t", "r", &[("a", 1, "op4"), ("b", 1, "op4")], 60..61),
        put(6, "west", "t", "r", &["a", "b"], 70..75),
        operation(7, "east", "t", "d", old, 80..82),
        operation(8, "east", "t", "d", delete_and_put, 83..85),
        read(9, "east", "t", "d", &[("c", 6, "op8")], 86..87),
        // After the heal.
        put(10, "east", "t", "x", &["a"], 110..112),
        read(11, "east", "t", "x", &[("a", 1, "op10")], 113..114),
        put(12, "west", "t", "y", &["a"], 110..112),
        read(13, "west", "t", "y", &[("a", 1, "op12")], 113..114),
        put(20, "east", "l", "k", &["a"], 40..50),
        put(21, "east", "l", "k", &["a"], 105..115),
        read(22, "east", "l", "k", &[("a", 1, "op21")], 118..119),
    ]
}

fn parts() -> Parts {
    let family = Family {
        name: "m".to_owned(),
        ..Family::default()
    };
    let table = |name: &str, regions: &[&str]| Table {
        name: name.to_owned(),
        regions: regions.iter().map(|r| (*r).to_owned()).collect(),
        families: vec![family.clone()],
    };
    let phase = |name, at: u64| Phase { name, at: at * MS };
    Parts {
        run: Run {
            format: FORMAT,
            name: "test".to_owned(),
            seed: 7,
            regions: vec!["east".to_owned(), "west".to_owned()],
            tables: vec![table("t", &["east", "west"]), table("l", &["east"])],
            command: "./x simulate --seed 7".to_owned(),
        },
        operations: operations(),
        decided: Vec::new(),
        retention: Vec::new(),
        faults: vec![Fault {
            id: "kill-1".to_owned(),
            kind: "kill".to_owned(),
            target: "east/n2".to_owned(),
            began: 60 * MS,
            ended: Some(70 * MS),
            effect: Some("another node leads".to_owned()),
        }],
        watermarks: vec![watermark(50..51, Some(5)), watermark(190..191, Some(3))],
        marks: vec![Mark {
            name: "leader-changed".to_owned(),
            at: 65 * MS,
            count: 1,
        }],
        phases: vec![
            phase(PhaseName::Healed, 100),
            phase(PhaseName::Quiet, 200),
            phase(PhaseName::Converged, 210),
        ],
        finals: vec![final_state("east"), final_state("west")],
        logs: vec![NodeLog {
            node: "east/n1".to_owned(),
            text: "2026-01-01T00:00:00Z  INFO tidemarkd: started\n".to_owned(),
        }],
        plan: Plan {
            faults: vec!["kill-1".to_owned()],
            marks: vec!["leader-changed".to_owned()],
            links_counted: true,
            linearizable_rows_min: 1,
            serve_within: 40 * MS,
            converge_within: 50 * MS,
            lag_max_ms: 100,
            secrets: vec!["hunter2".to_owned()],
            errors_allowed: vec![AllowedError::at("east/n1", "lost its connection")],
            logs_needed: true,
            ..Plan::default()
        },
    }
}

fn verify(parts: Parts) -> Report {
    let records = [Record::Run(parts.run)]
        .into_iter()
        .chain(parts.operations.into_iter().map(Record::Op))
        .chain(parts.decided.into_iter().map(Record::Decided))
        .chain(parts.retention.into_iter().map(Record::Retention))
        .chain(parts.faults.into_iter().map(Record::Fault))
        .chain(parts.watermarks.into_iter().map(Record::Watermark))
        .chain(parts.marks.into_iter().map(Record::Mark))
        .chain(parts.phases.into_iter().map(Record::Phase));
    check(&History::of(records), &parts.finals, &parts.logs, &parts.plan)
}

/// Corrupts the run and expects a finding for `property` that contains `text`.
#[track_caller]
fn caught(property: &str, text: &str, corrupt: impl FnOnce(&mut Parts)) {
    let mut parts = parts();
    corrupt(&mut parts);
    let report = verify(parts);
    let found = report
        .findings
        .iter()
        .any(|f| f.property.starts_with(property) && f.what.contains(text));
    assert!(found, "not caught as {property}: {report}");
    assert!(!report.passed());
}

#[track_caller]
fn passes(change: impl FnOnce(&mut Parts)) -> Report {
    let mut parts = parts();
    change(&mut parts);
    let report = verify(parts);
    assert!(report.passed(), "{report}");
    report
}

impl Parts {
    fn op(&mut self, id: u64) -> &mut Operation {
        self.operations.iter_mut().find(|o| o.id == id).unwrap()
    }

    fn sees(&mut self, id: u64, shown: &[(&str, i64, &str)]) {
        self.op(id).seen = Some(Seen::Cells(cells(shown)));
    }

    /// Changes a row of `t` in every region's final state, so that they still agree.
    fn end_with(&mut self, row: &str, shown: &[(&str, i64, &str)]) {
        for state in &mut self.finals {
            state.tables[0].rows.retain(|r| r.row != row.into());
            state.tables[0].rows.push(SeenRow {
                row: row.into(),
                cells: cells(shown),
            });
        }
    }
}

#[test]
fn a_correct_run_passes_and_exercises_every_checker() {
    let report = passes(|_| {});
    for counted in [
        "operations",
        "rows checked for linearizability",
        "row reads compared with acknowledged writes",
        "final-state cells compared with acknowledged writes",
        "rows compared between regions",
        "writes checked against a watermark",
        "causally ordered writes",
        "multi-cell mutations observed",
        "directed links counted",
        "lags checked after the heal",
        "log lines",
        "faults",
        "rows compared with the oracle",
    ] {
        assert!(report.counted(counted) > 0, "{counted}: {report}");
    }
    assert!(report.to_string().contains("test, seed 7: passed"));
    assert!(report.to_json().contains("\"findings\": []"));
}

#[test]
fn a_failure_is_reported_with_the_command_that_repeats_it() {
    let mut parts = parts();
    parts.end_with("x", &[]);
    let report = verify(parts);
    let text = report.to_string();
    assert!(
        text.contains("FAILED") && text.contains("again: ./x simulate --seed 7"),
        "{text}"
    );
    assert!(serde_json::from_str::<serde_json::Value>(&report.to_json()).is_ok());
}

#[test]
fn lost_acknowledged_writes_o6() {
    caught("O6", "shows nothing", |p| p.end_with("x", &[]));
    caught("O6", "at the end west", |p| {
        p.finals[1].tables[0].rows.retain(|r| r.row != "x".into())
    });
    caught("O6", "never written", |p| p.end_with("x", &[("a", 1, "op99")]));
    caught("O6", "never written", |p| {
        p.end_with("x", &[("a", 1, "op10"), ("z", 1, "op10")])
    });
    caught("O6", "never written", |p| p.end_with("unwritten", &[("a", 1, "op10")]));
    caught("O6", "certainly supersedes", |p| {
        p.end_with("r", &[("a", 1, "op1"), ("b", 1, "op1")])
    });
    caught("O6", "certainly supersedes", |p| {
        p.end_with("d", &[("c", 6, "op8"), ("c", 5, "op7")])
    });
    caught("O6", "operation 9 in east", |p| p.sees(9, &[]));
    caught("O6", "operation 2 in east", |p| {
        p.sees(2, &[("a", 1, "op1"), ("b", 1, "op4")])
    });
}

#[test]
fn legal_outcomes_are_not_reported_o6() {
    // A write with an unknown outcome may be present or absent.
    for there in [true, false] {
        passes(|p| {
            p.op(10).outcome = Outcome::Unknown;
            p.op(10).returned = None;
            // Another write keeps the liveness check satisfied.
            p.operations
                .push(operation(43, "east", "t", "none", delete_row(), 110..112));
            if !there {
                p.end_with("x", &[]);
                p.sees(11, &[]);
            }
        });
    }
    // Expired cells may be absent.
    passes(|p| {
        p.run.tables[0].families[0].ttl_micros = Some(500);
        ["r", "x", "y", "d"].into_iter().for_each(|row| p.end_with(row, &[]));
    });
    // Overlapping writes of two regions may win in either order.
    for winner in ["op1", "op4"] {
        passes(|p| {
            p.operations.retain(|o| ![5, 6].contains(&o.id));
            p.op(4).call = 5 * MS;
            p.watermarks.remove(0);
            p.end_with("r", &[("a", 1, winner), ("b", 1, winner)]);
            p.op(3).seen = Some(Seen::Cells(Vec::new()));
            p.op(3).call = MS;
            p.op(3).returned = Some(2 * MS);
            p.sees(2, &[("a", 1, "op1"), ("b", 1, "op1")]);
        });
    }
}

#[test]
fn regions_that_differ_o5() {
    let rows = |p: &mut Parts| std::mem::take(&mut p.finals[1].tables[0].rows);
    caught("O5", "\"x\" differs", |p| {
        let kept = rows(p).into_iter().filter(|r| r.row != "x".into()).collect();
        p.finals[1].tables[0].rows = kept;
    });
    caught("O5", "\"more\" differs", |p| {
        p.finals[1].tables[0].rows.push(SeenRow {
            row: "more".into(),
            cells: cells(&[("a", 1, "op1")]),
        });
    });
    caught("O5", "\"r\" differs", |p| {
        p.finals[0].tables[0].rows[1].cells[1].value = "op4".into()
    });
    caught("O5", "\"y\" differs", |p| {
        p.finals[0].tables[0].rows[3].cells[0].commit_ts = commit_ts(5, 2);
        p.finals[1].tables[0].rows[3].cells[0].commit_ts = commit_ts(6, 2);
    });
    caught("O5", "content digests", |p| {
        p.finals[1].tables[0].content_hash = Some("cd".to_owned())
    });
    caught("O5", "no final state of t", |p| p.finals[1].tables.clear());
}

#[test]
fn regions_that_agree_on_the_wrong_winner_o5() {
    let concurrent = |p: &mut Parts| {
        p.operations
            .retain(|o| o.table != "t" || !["r", "d"].contains(&o.row.text().as_str()));
        p.operations.push(put(30, "east", "t", "r", &["a"], 0..10));
        p.operations.push(put(31, "west", "t", "r", &["a"], 5..9));
        p.op(30).commit_ts = commit_ts(1_000, 1);
        p.op(31).commit_ts = commit_ts(1_000, 2);
        p.finals
            .iter_mut()
            .for_each(|state| state.tables[0].rows.retain(|r| r.row != "d".into()));
    };
    let report = passes(|p| {
        concurrent(p);
        p.end_with("r", &[("a", 1, "op31")]);
    });
    // One row by its commit timestamps; x, y and the other table's k because their writes are sequential.
    assert_eq!(report.counted("rows compared with the oracle"), 4);
    caught("O5", "the oracle", |p| {
        concurrent(p);
        p.end_with("r", &[("a", 1, "op30")]);
    });
}

/// Adds `decided` records for every unconditional write of `t`, with commit timestamps in ID order.
fn decide(parts: &mut Parts) {
    let of_table = parts
        .operations
        .iter()
        .filter(|o| o.table == "t" && o.outcome != Outcome::Fail);
    parts.decided = of_table
        .filter_map(|o| match &o.action {
            Action::Write { mutations } => Some(Decided {
                region: o.region.clone(),
                table: o.table.clone(),
                row: o.row.clone(),
                commit_ts: commit_ts(1_000 + o.id, if o.region == "east" { 1 } else { 2 })?,
                mutations: mutations.clone(),
            }),
            _ => None,
        })
        .collect();
}

#[test]
fn client_outcomes_must_match_the_logs_o6() {
    let report = passes(decide);
    // Operations 1, 4, 6, 7, 8, 10 and 12; rows d, r, x and y, and k of the other table.
    assert_eq!(report.counted("acknowledged writes checked against the logs"), 7);
    assert_eq!(report.counted("rows compared with the oracle"), 5);
    assert!(
        report.counted("commit timestamps compared") >= 7,
        "commit timestamps come from the logs: {report}"
    );
    caught("O6", "acknowledged 1 writes and its log has 0", |p| {
        decide(p);
        // Remove operation 4. The final states cannot reveal this, because operation 6 overwrites it.
        p.decided.remove(1);
    });
    caught("O6", "rejected a write and its log has it", |p| {
        decide(p);
        p.op(4).outcome = Outcome::Fail;
        p.sees(5, &[]);
    });
}

#[test]
fn final_states_must_match_the_logs_o5() {
    // The outcome is unknown, so the clients' view allows both final states. The log allows only one.
    let unknown = |p: &mut Parts| {
        p.op(10).outcome = Outcome::Unknown;
        p.op(10).returned = None;
        p.operations
            .push(operation(43, "east", "t", "none", delete_row(), 110..112));
        decide(p);
        p.sees(11, &[]);
    };
    passes(unknown);
    caught("O5", "the oracle", |p| {
        unknown(p);
        p.end_with("x", &[]);
    });
    caught("O5", "the oracle has 0", |p| {
        decide(p);
        p.decided.retain(|decided| decided.row != "x".into());
    });
}

/// Adds puts 50 and 52 at timestamps 9 and 8 of row `v`, and a change of its family that is committed at `hlc`.
fn change_retention(parts: &mut Parts, hlc: u64, change: RetentionChange) {
    for (id, timestamp) in [(50, 9), (52, 8)] {
        let mutations = vec![Mutation::put("m", "a", timestamp, format!("op{id}"))];
        let times = 100 + id..101 + id;
        parts
            .operations
            .push(operation(id, "east", "t", "v", Action::Write { mutations }, times));
    }
    decide(parts);
    parts.retention.push(Retention {
        table: "t".to_owned(),
        family: "m".to_owned(),
        start: "v".into(),
        end: Some("w".into()),
        commit_ts: commit_ts(hlc, 2).unwrap(),
        change,
    });
}

const BOTH_VERSIONS: [(&str, i64, &str); 2] = [("a", 9, "op50"), ("a", 8, "op52")];

#[test]
fn final_states_must_follow_the_limit_entries_o5() {
    let limited = |p: &mut Parts, max_versions, shown: usize| {
        p.run.tables[0].families[0].max_versions_min = Some(1);
        change_retention(p, 1_051, RetentionChange::MaxVersions(max_versions));
        p.end_with("v", &BOTH_VERSIONS[..shown]);
    };
    passes(|p| limited(p, Some(1), 1));
    passes(|p| limited(p, None, 2));
    caught("O5", "the oracle has 1", |p| limited(p, Some(1), 2));
    caught("O5", "the oracle has 2", |p| limited(p, None, 1));
    caught("O5", "2 versions, the limit is 1", |p| {
        limited(p, None, 2);
        p.run.tables[0].families[0].max_versions = Some(1);
    });
}

#[test]
fn a_ttl_raise_may_not_delete_acknowledged_backfill_o6() {
    let raised = |p: &mut Parts, hlc, shown: usize| {
        p.run.tables[0].families[0].ttl_micros = Some(5_000);
        change_retention(p, hlc, RetentionChange::ExpiredThrough(8));
        p.end_with("v", &BOTH_VERSIONS[..shown]);
    };
    passes(|p| raised(p, 1_051, 2));
    caught("O6", "52 was acknowledged", |p| raised(p, 1_053, 1));
    // The cell may have expired while the TTL was lowered, and then it must stay hidden.
    let lowered = |p: &mut Parts, shown| {
        raised(p, 1_053, shown);
        p.run.tables[0].families[0].ttl_micros_min = Some(992);
    };
    passes(|p| lowered(p, 1));
    caught("O5", "the oracle has 1", |p| lowered(p, 2));
}

#[test]
fn a_watermark_that_runs_ahead_o7() {
    caught("O7", "shows nothing", |p| {
        p.operations.retain(|o| ![4, 6].contains(&o.id));
        p.end_with("r", &[("a", 1, "op1"), ("b", 1, "op1")]);
        p.sees(5, &[]);
    });
    caught("O7", "shows nothing", |p| {
        p.operations.retain(|o| ![4, 6].contains(&o.id));
        p.end_with("r", &[("a", 1, "op1"), ("b", 1, "op1")]);
        p.sees(5, &[("a", 1, "op1")]);
    });
    // With commit timestamps, the `complete` watermark detects what the lag alone would allow.
    let by_commit_ts = |complete: u64, parts: &mut Parts| {
        parts.operations.retain(|o| ![4, 6].contains(&o.id));
        parts.end_with("r", &[("a", 1, "op1"), ("b", 1, "op1")]);
        parts.sees(5, &[]);
        parts.op(1).commit_ts = commit_ts(77, 1);
        parts.watermarks[0].lag_ms = Some(45);
        parts.watermarks[0].complete_hlc = Some(complete);
    };
    caught("O7", "shows nothing", |p| by_commit_ts(77, p));
    passes(|p| by_commit_ts(76, p));
}

#[test]
fn an_overwritten_value_reappears_o8() {
    caught("O8", "read before it wrote", |p| {
        p.end_with("r", &[("a", 1, "op4"), ("b", 1, "op4")])
    });
    caught("O8", "again after that of 6", |p| {
        let six: &[_] = &[("a", 1, "op6"), ("b", 1, "op6")];
        p.operations.push(read(40, "west", "t", "r", six, 120..121));
        p.operations.push(read(
            41,
            "west",
            "t",
            "r",
            &[("a", 1, "op4"), ("b", 1, "op4")],
            122..123,
        ));
    });
    // Operation 6 was acknowledged in that region, so it need not have been read.
    caught("O8", "again after that of 6", |p| {
        let four: &[_] = &[("a", 1, "op4"), ("b", 1, "op4")];
        p.operations.push(read(41, "west", "t", "r", four, 76..77));
    });
    // This also holds for a delete, and for any clock skew.
    caught("O8", "read before it wrote", |p| {
        p.plan.clock_margin = 10_000 * MS;
        p.op(6).action = Action::Write {
            mutations: vec![Mutation::DeleteRow {
                timestamps: Timestamps::ALL,
            }],
        };
        p.end_with("r", &[("a", 1, "op4"), ("b", 1, "op4")]);
    });
}

#[test]
fn a_row_that_is_torn_o12() {
    caught("O12", "shows 6 but not its m:\"b\"", |p| {
        p.operations.push(read(
            40,
            "east",
            "t",
            "r",
            &[("a", 1, "op6"), ("b", 1, "op4")],
            120..121,
        ));
    });
    caught("O12", "shows 6 but not its m:\"a\"", |p| {
        p.operations
            .push(read(40, "east", "t", "r", &[("b", 1, "op6")], 120..121));
    });
    caught("O12", "which it deletes", |p| {
        p.sees(9, &[("c", 6, "op8"), ("c", 5, "op7")])
    });
    // In a scan, too.
    caught("O12", "shows 6 but not its", |p| {
        let mut scan = operation(40, "east", "t", "", Action::Scan { end: None }, 84..121);
        scan.seen = Some(Seen::Rows(vec![SeenRow {
            row: "r".into(),
            cells: cells(&[("a", 1, "op6")]),
        }]));
        p.operations.push(scan);
    });
    // An overlapping write may have hidden part of it.
    passes(|p| {
        p.operations.push(put(42, "east", "t", "r", &["b"], 72..78));
        p.operations.push(read(
            40,
            "east",
            "t",
            "r",
            &[("a", 1, "op6"), ("b", 1, "op42")],
            120..121,
        ));
        p.end_with("r", &[("a", 1, "op6"), ("b", 1, "op42")]);
    });
}

#[test]
fn commit_timestamps_that_fall_or_are_shared_o4() {
    caught("O4", "the commit timestamp decreased", |p| {
        p.op(20).commit_ts = commit_ts(9, 1);
        p.op(21).commit_ts = commit_ts(8, 1);
    });
    caught("O4", "two writes have the commit timestamp", |p| {
        p.op(4).commit_ts = commit_ts(9, 2);
        p.op(6).commit_ts = commit_ts(9, 2);
    });
}

#[test]
fn duplicated_or_missing_mutations_on_a_link_o13() {
    caught("O13", "4 mutations were made and 5 applied", |p| {
        p.finals[1].links[0].applied = 5
    });
    caught("O13", "4 mutations were made and 3 applied", |p| {
        p.finals[1].links[0].applied = 3
    });
    caught("O13", "a loop", |p| p.finals[1].links[0].foreign = 1);
    caught("O13", "0 counts instead of one", |p| p.finals[1].links.clear());
}

#[test]
fn a_region_that_does_not_come_back_o14() {
    caught("O14", "no write of t was served in west", |p| {
        p.operations.retain(|o| o.id != 12);
        p.finals
            .iter_mut()
            .for_each(|state| state.tables[0].rows.retain(|r| r.row != "y".into()));
        p.sees(13, &[]);
    });
    caught("O14", "no read of t was served in west", |p| {
        p.operations.retain(|o| o.id != 13)
    });
    caught("O14", "75 ms after the heal", |p| p.op(11).returned = Some(175 * MS));
    caught("O14", "regions converged only", |p| p.phases[2].at = 300 * MS);
    caught("O14", "never converged", |p| {
        p.phases.pop();
    });
    caught("O14", "the lag is unknown", |p| p.watermarks[1].lag_ms = None);
    caught("O14", "blocked after all faults were healed: no route", |p| {
        p.watermarks[1].blocked_by = Some("no route".to_owned())
    });
    caught("O14", "a lag of 150 ms", |p| p.watermarks[1].lag_ms = Some(150));
}

#[test]
fn panics_secrets_and_unexpected_errors_in_logs() {
    let line = |p: &mut Parts, line: &str| p.logs[0].text.push_str(line);
    caught("logs", "a panic", |p| {
        line(p, "thread 'main' panicked at src/x.rs:1:2:\n")
    });
    caught("logs", "an unexpected error", |p| {
        line(p, "2026-01-01T00:00:00Z ERROR tablet: it broke\n")
    });
    caught("logs", "an unexpected error", |p| {
        line(
            p,
            "\u{1b}[2m2026-01-01T00:00:00Z\u{1b}[0m \u{1b}[31mERROR\u{1b}[0m tablet: it broke\n",
        )
    });
    caught("logs", "an unexpected error", |p| {
        line(p, "{\"timestamp\":\"…\",\"level\":\"ERROR\",\"fields\":{}}\n")
    });
    caught("logs", "a secret", |p| {
        line(p, "2026-01-01T00:00:00Z  INFO token=hunter2\n")
    });
    caught("logs", "there are no logs", |p| p.logs.clear());
    caught("logs", "east/n1 has logged nothing", |p| p.logs[0].text.clear());
    // An error that is allowed on one node is a finding on another.
    caught("logs", "an unexpected error", |p| {
        p.logs.push(NodeLog {
            node: "east/n2".to_owned(),
            text: "2026-01-01T00:00:00Z ERROR peer: n2 lost its connection\n".to_owned(),
        })
    });
    passes(|p| {
        line(
            p,
            "2026-01-01T00:00:00Z ERROR peer: n2 lost its connection\n2026-01-01T00:00:00Z  INFO no ERROR here\n",
        )
    });
}

#[test]
fn a_stale_read_inside_a_region_is_not_linearizable() {
    caught("linearizable", "explains the result of 22", |p| {
        p.sees(22, &[("a", 1, "op20")])
    });
}

#[test]
fn a_run_that_did_nothing_fails() {
    caught("vacuity", "the planned fault kill-1 was not injected", |p| {
        p.faults.clear()
    });
    caught("vacuity", "had no observed effect", |p| p.faults[0].effect = None);
    caught("vacuity", "had no observed effect", |p| {
        p.faults[0].effect = Some(" ".to_owned())
    });
    caught("vacuity", "coverage mark not hit: leader-changed", |p| p.marks.clear());
    caught("vacuity", "coverage mark not hit: leader-changed", |p| {
        p.marks[0].count = 0
    });
    let conflict = |p: &mut Parts| p.plan.marks.push(CONFLICT_SEEN.to_owned());
    caught("vacuity", "coverage mark not hit: conflict seen", conflict);
    passes(|p| {
        conflict(p);
        // Operation 4 begins in the other region a millisecond later, which is within the clock margin.
        p.op(1).returned = Some(29 * MS);
    });
    caught("vacuity", "reads succeeded", |p| p.plan.reads_min = 100);
    caught("vacuity", "writes succeeded", |p| p.plan.writes_min = 100);
    caught("vacuity", "operations succeeded", |p| {
        p.operations.iter_mut().for_each(|o| o.outcome = Outcome::Fail)
    });
    caught("vacuity", "rows were checked", |p| p.plan.linearizable_rows_min = 5);
    caught("vacuity", "only 0 pigs, 1 are needed", |p| {
        p.plan.counted_min.insert("pigs".to_owned(), 1);
    });
    caught("vacuity", "final states", |p| {
        p.finals.pop();
    });
    let nothing = check(&History::default(), &[], &[], &Plan::default());
    assert!(!nothing.passed(), "an empty history proves nothing");
}

#[test]
fn a_malformed_history_fails() {
    caught("history", "appears twice", |p| {
        let twice = p.operations[0].clone();
        p.operations.push(twice);
    });
    let history = History::read(&b"{\"record\":\"run\"\n"[..]);
    assert!(!check(&history, &[], &[], &Plan::default()).passed());
}

#[test]
fn with_known_clocks_a_ttl_hides_a_cell_neither_early_nor_late() {
    // The cell expires at 150 ms, give or take 10.
    let read_at = |ms: u64, shown: &[(&str, i64, &str)]| {
        let mut parts = parts();
        parts.run.tables[0].families[0].ttl_micros = Some(150_000);
        parts.plan.wall_clock_micros = Some(-10_000..=10_000);
        parts.operations = vec![
            put(1, "east", "t", "r", &["a"], 1..2),
            read(2, "east", "t", "r", shown, ms..ms + 1),
        ];
        parts.finals.clear();
        !verify(parts).findings.iter().any(|f| f.property == "O6 acknowledged")
    };
    assert_eq!([130, 150, 170].map(|ms| read_at(ms, &[])), [false, true, true]);
    assert_eq!(
        [130, 150, 170].map(|ms| read_at(ms, &[("a", 1, "op1")])),
        [true, true, false]
    );
}
