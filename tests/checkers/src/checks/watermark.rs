//! O7, R23: reported replication lag is truthful. If a region reports a lag of L at time t, every write that it
//! acknowledged before `t - L` is visible to later reads at the peer.
//!
//! ```text
//!   origin   |--- w ---|                                 w ended before call - lag - margin
//!   status                 call |--- "lag 200 ms" ---| returned
//!   peer                                                    |--- read ---|   must return w or a newer write
//! ```
//! If the history has commit timestamps, the `complete` watermark is checked too: every write of the origin with an HLC
//! at or below it must be visible.

use super::acknowledged::{describe, operations, read_anomalies};
use crate::history::Watermark;
use crate::writes::{RowRead, Write};
use crate::{Evidence, Report};
use std::collections::BTreeMap;

const PROPERTY: &str = "O7 watermark";
const MS: u64 = 1_000_000;

/// An origin's watermarks for one table and peer, sorted by time. A long run has 100,000 reads and 10,000 watermarks,
/// so each read finds its watermark by binary search.
#[derive(Default)]
struct Promises(Vec<Promise>);

/// The strongest guarantee among a watermark and all earlier ones.
#[derive(Clone, Copy, Default)]
struct Promise {
    returned: u64,
    /// The peer has every write that ended before this time.
    up_to: Option<u64>,
    complete: Option<u64>,
}

impl Promises {
    /// Appends a watermark, which must be the latest so far.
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

    /// The guarantee for a read called at `call`.
    fn before(&self, call: u64) -> Option<Promise> {
        let later = self.0.partition_point(|promise| promise.returned < call);
        self.0.get(later.checked_sub(1)?).copied()
    }
}

/// Checks every read at a peer against the strongest watermark reported before it.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    let mut watermarks: Vec<&Watermark> = evidence.history.watermarks.iter().collect();
    report.count("watermarks reported", watermarks.len() as u64);
    watermarks.sort_by_key(|watermark| watermark.returned);
    // By table and peer, then by origin.
    let mut promises: BTreeMap<(&str, &str), BTreeMap<&str, Promises>> = BTreeMap::new();
    for watermark in watermarks {
        let here = promises.entry((&watermark.table, &watermark.peer)).or_default();
        let origin = here.entry(&watermark.origin).or_default();
        origin.push(watermark, evidence.writes.margins().at(watermark.returned));
    }
    for read in &evidence.history.row_reads(&evidence.writes) {
        let here = promises.get(&(&*read.operation.table, &*read.operation.region));
        for (origin, promises) in here.into_iter().flatten() {
            if let Some(promise) = promises.before(read.operation.call) {
                check_read(evidence, read, origin, promise, report);
            }
        }
    }
}

fn check_read(evidence: &Evidence<'_>, read: &RowRead<'_>, origin: &str, promise: Promise, report: &mut Report) {
    let promised = |w: &Write<'_>| {
        let by_time = promise.up_to.is_some_and(|up_to| w.operation.end() < up_to);
        let by_commit_ts = w
            .operation
            .commit_ts
            .zip(promise.complete)
            .is_some_and(|(commit_ts, complete)| commit_ts.hlc <= complete);
        w.certain && w.operation.region == origin && (by_time || by_commit_ts)
    };
    let row = evidence.writes.row(&read.operation.table, read.row);
    let checked = row.map_or(0, |row| row.writes.iter().filter(|w| promised(w)).count());
    if checked == 0 {
        return;
    }
    report.count("writes checked against a watermark", checked as u64);
    let here = &read.operation.region;
    let local = |w: &Write<'_>| w.certain && w.operation.region == *here && w.operation.end() < read.operation.call;
    let returned = read.operation.end();
    let known = |w: &Write<'_>| promised(w) || local(w);
    let possible = |w: &Write<'_>| w.operation.call <= returned;
    for (at, anomaly) in read_anomalies(evidence, read, &known, &possible) {
        let what = describe(&read.operation.table, read.row, &at, &anomaly);
        report.add_finding(
            PROPERTY,
            format!(
                "operation {} in {here}, after {origin} was reported complete: {what}",
                read.operation.id
            ),
            operations(&anomaly).into_iter().chain([read.operation.id]),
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

    const WATERMARKS: u64 = 100_000;
    const READS: u64 = 40_000;
    /// The check takes a fraction of a second. A quadratic implementation would take minutes.
    const LIMIT: Duration = Duration::from_secs(60);

    fn operation(id: u64, region: &str, action: Action, call: u64) -> Operation {
        let mut operation = Operation::begun(id, id, region, "t", "r", action, call);
        operation.returned = Some(call + 1);
        operation.outcome = Outcome::Ok;
        operation
    }

    /// East writes once and repeatedly reports no lag, while west's reads return nothing.
    fn long_run() -> History {
        let mutations = vec![Mutation::put("m", "q", 1, "v")];
        let write = operation(0, "east", Action::Write { mutations }, 0);
        let watermark = |n: u64| Watermark {
            table: "t".to_owned(),
            origin: "east".to_owned(),
            peer: "west".to_owned(),
            call: n * MS,
            returned: n * MS,
            lag_ms: Some(0),
            blocked_by: None,
            complete_hlc: None,
        };
        let read = |id: u64| {
            let (latest, column) = (None, None);
            let mut read = operation(id, "west", Action::Read { latest, column }, WATERMARKS * MS);
            read.seen = Some(Seen::Cells(Vec::new()));
            read
        };
        History {
            operations: [write].into_iter().chain((1..=READS).map(read)).collect(),
            watermarks: (0..WATERMARKS).map(watermark).collect(),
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
    fn a_long_run_is_not_checked_in_quadratic_time() {
        let (checked, found) = mpsc::sync_channel(1);
        // Use a separate thread, so that a slow check fails the test instead of blocking it.
        std::thread::spawn(move || checked.send(found_in(&long_run())));
        assert_eq!(found.recv_timeout(LIMIT), Ok(Some(READS)));
    }
}
