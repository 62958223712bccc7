//! O7, R23: what a region says about a peer is true. If it said a lag of L at time t, then everything that the origin
//! acknowledged before `t - L` is readable at the peer for whoever asks after the answer.
//!
//! ```text
//!   origin   |--- w ---|                                 w ended before call - lag - margin
//!   status                 call |--- "lag 200 ms" ---| returned
//!   peer                                                    |--- read ---|   must show w, or what beat it
//! ```
//! With stamps in the history the `complete` watermark itself is held to the same: every write of the origin with an HLC at
//! or below it must be readable.

use super::acknowledged::{describe, judge_read, operations};
use crate::history::Watermark;
use crate::writes::{RowRead, Write};
use crate::{Evidence, Report};
use std::collections::BTreeMap;

const PROPERTY: &str = "O7 watermark";
const MS: u64 = 1_000_000;

/// All that an origin has said of a table at one peer, by the time at which it was said. Long runs have a hundred thousand
/// reads and ten thousand statements: a read finds the one that holds for it by halving.
#[derive(Default)]
struct Said(Vec<Promise>);

/// The strongest of a statement and of all before it.
#[derive(Clone, Copy, Default)]
struct Promise {
    returned: u64,
    /// The latest moment up to which the peer is said to have everything.
    up_to: Option<u64>,
    complete: Option<u64>,
}

impl Said {
    /// `next` was said after all that is here.
    fn push(&mut self, next: &Watermark, margin: u64) {
        let last = self.0.last().copied().unwrap_or_default();
        let up_to = next
            .lag_ms
            .and_then(|lag_ms| next.call.checked_sub(lag_ms.saturating_mul(MS))?.checked_sub(margin));
        self.0.push(Promise {
            returned: next.returned,
            up_to: last.up_to.max(up_to),
            complete: last.complete.max(next.complete_hlc),
        });
    }

    /// What held for whoever asked at that time.
    fn before(&self, call: u64) -> Option<Promise> {
        let later = self.0.partition_point(|promise| promise.returned < call);
        self.0.get(later.checked_sub(1)?).copied()
    }
}

/// Every read at a peer against the strongest statements made before it.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let mut watermarks: Vec<&Watermark> = evidence.history.watermarks.iter().collect();
    report.count("watermarks stated", watermarks.len() as u64);
    watermarks.sort_by_key(|watermark| watermark.returned);
    // By table and peer, then by origin.
    let mut said: BTreeMap<(&str, &str), BTreeMap<&str, Said>> = BTreeMap::new();
    for watermark in watermarks {
        let here = said.entry((&watermark.table, &watermark.peer)).or_default();
        let origin = here.entry(&watermark.origin).or_default();
        origin.push(watermark, evidence.writes.margins().at(watermark.returned));
    }
    for read in &evidence.history.row_reads(&evidence.writes) {
        let here = said.get(&(&*read.operation.table, &*read.operation.region));
        for (origin, said) in here.into_iter().flatten() {
            if let Some(promise) = said.before(read.operation.call) {
                check_read(evidence, read, origin, promise, report);
            }
        }
    }
}

fn check_read(evidence: &Evidence<'_>, read: &RowRead<'_>, origin: &str, promise: Promise, report: &mut Report) {
    let promised = |w: &Write<'_>| {
        let by_time = promise.up_to.is_some_and(|up_to| w.operation.end() < up_to);
        let by_commit_ts = matches!((w.operation.commit_ts, promise.complete), (Some(commit_ts), Some(complete)) if commit_ts.hlc <= complete);
        w.certain && w.operation.region == origin && (by_time || by_commit_ts)
    };
    let row = evidence.writes.row(&read.operation.table, read.row);
    let judged = row.map_or(0, |row| row.writes.iter().filter(|w| promised(w)).count());
    if judged == 0 {
        return;
    }
    report.count("promised writes looked for at a peer", judged as u64);
    let here = &read.operation.region;
    let local = |w: &Write<'_>| w.certain && w.operation.region == *here && w.operation.end() < read.operation.call;
    let returned = read.operation.end();
    let known = |w: &Write<'_>| promised(w) || local(w);
    let possible = |w: &Write<'_>| w.operation.call <= returned;
    for (at, wrong) in judge_read(evidence, read, &known, &possible) {
        let what = describe(&read.operation.table, read.row, &at, &wrong);
        report.find(
            PROPERTY,
            format!(
                "operation {} in {here}, after {origin} was said to be complete: {what}",
                read.operation.id
            ),
            operations(&wrong).into_iter().chain([read.operation.id]),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, Mutation, Operation, Outcome, Seen};
    use crate::writes::Writes;
    use crate::{History, Plan};
    use std::sync::mpsc;
    use std::time::Duration;

    const STATEMENTS: u64 = 100_000;
    const READS: u64 = 40_000;
    /// It takes a small part of a second. With each read held against each statement it would take minutes.
    const LIMIT: Duration = Duration::from_secs(20);

    fn operation(id: u64, region: &str, action: Action, call: u64) -> Operation {
        let mut operation = Operation::begun(id, id, region, "t", "r", action, call);
        operation.returned = Some(call + 1);
        operation.outcome = Outcome::Ok;
        operation
    }

    /// East writes once and says again and again that west has everything. West shows nothing.
    fn long_run() -> History {
        let mutations = vec![Mutation::put("m", "q", 1, "v")];
        let write = operation(0, "east", Action::Write { mutations }, 0);
        let statement = |n: u64| Watermark {
            table: "t".to_owned(),
            origin: "east".to_owned(),
            peer: "west".to_owned(),
            call: n * MS,
            returned: n * MS,
            lag_ms: Some(0),
            complete_hlc: None,
        };
        let read = |id: u64| {
            let (latest, column) = (None, None);
            let mut read = operation(id, "west", Action::Read { latest, column }, STATEMENTS * MS);
            read.seen = Some(Seen::Cells(Vec::new()));
            read
        };
        History {
            operations: [write].into_iter().chain((1..=READS).map(read)).collect(),
            watermarks: (0..STATEMENTS).map(statement).collect(),
            ..History::default()
        }
    }

    fn found_in(history: &History) -> Option<u64> {
        let plan = Plan::default();
        let evidence = Evidence {
            history,
            finals: &[],
            logs: &[],
            plan: &plan,
            writes: Writes::of(history, &plan),
        };
        let mut report = Report::default();
        check(&evidence, &mut report);
        report.found.get(PROPERTY).copied()
    }

    #[test]
    fn reads_of_a_long_run_are_not_held_against_every_statement() {
        let (judged, found) = mpsc::sync_channel(1);
        // On a thread of its own: whoever waits for it fails in time.
        std::thread::spawn(move || judged.send(found_in(&long_run())));
        assert_eq!(found.recv_timeout(LIMIT), Ok(Some(READS)));
    }
}
