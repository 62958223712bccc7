//! Accounts for every record in file order, and decides whether the import continues.

use crate::commands::import::OnError;
use crate::commands::import::checkpoint::Position;
use crate::commands::import::options::counted;
use crate::failure::Failure;
use std::collections::BTreeMap;

/// The number of losses per cause that are printed without `--verbose`.
const LOSSES_SHOWN_MAX: u64 = 100;

/// Something that was not stored.
#[derive(Debug)]
pub(super) struct Loss {
    /// What was lost: a record that could not be read, or a cell.
    pub(super) noun: &'static str,
    pub(super) count: u64,
    /// Completes the sentence "3 cells ...".
    pub(super) cause: String,
    pub(super) failure: Failure,
}

/// What became of one record.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The hash of the file's cells up to and including this record.
    pub(super) digest: u64,
    pub(super) written: u64,
    pub(super) missing: u64,
    pub(super) losses: Vec<Loss>,
}

/// The counters of an import.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    /// Records that were stored completely.
    pub(crate) records: u64,
    pub(crate) cells: u64,
    /// Values that mark a missing reading.
    pub(crate) missing: u64,
    /// Values that their own payload marks as bad or missing.
    pub(crate) withheld: u64,
    /// Those of `records` that had no cell, because all their values are empty, missing or excluded.
    pub(crate) empty: u64,
    /// Records that an earlier run completed.
    pub(crate) resumed: u64,
    /// Messages that `--skip` has matched.
    pub(crate) routine: u64,
    /// Records that were not stored, or only in part.
    pub(crate) skipped: u64,
    /// Readings that a later one replaced.
    pub(crate) replaced: u64,
}

#[derive(Debug)]
pub(super) struct Progress {
    on_error: OnError,
    is_verbose: bool,
    pub(super) totals: Totals,
    /// Every record of the current file before this position has been written or skipped.
    pub(super) completed: Position,
    /// The error that ends the import.
    pub(super) stop: Option<Failure>,
    /// How much was lost, and in how many places, by noun and cause.
    losses: BTreeMap<(&'static str, String), (u64, u64)>,
}

impl Progress {
    pub(super) fn new(on_error: OnError, is_verbose: bool) -> Progress {
        Progress {
            on_error,
            is_verbose,
            totals: Totals::default(),
            completed: Position::default(),
            stop: None,
            losses: BTreeMap::new(),
        }
    }

    /// Whether the import continues after this loss. An unavailable region or an unknown outcome is not the record's
    /// fault, so it is never skipped.
    pub(super) fn skips(&self, loss: &Loss) -> bool {
        self.on_error == OnError::Skip && loss.failure.is_rejection()
    }

    /// Counts the next record, and returns the warnings to print. Records that were in flight when the import stopped
    /// are counted too, but the checkpoint stays before the failed one.
    pub(super) fn settle(&mut self, outcome: Outcome) -> Vec<String> {
        let is_complete = outcome.losses.is_empty();
        self.totals.records += u64::from(is_complete);
        self.totals.empty += u64::from(is_complete && outcome.written == 0);
        self.totals.cells += outcome.written;
        self.totals.missing += outcome.missing;
        let mut warnings = Vec::new();
        for loss in outcome.losses {
            let is_skipped = self.skips(&loss);
            let (count, places) = self.losses.entry((loss.noun, loss.cause)).or_default();
            (*count, *places) = (*count + loss.count, *places + 1);
            if !is_skipped {
                self.stop_with(loss.failure);
            } else if self.is_verbose || *places <= LOSSES_SHOWN_MAX {
                warnings.push(format!("skipped: {}", loss.failure));
            } else if *places == LOSSES_SHOWN_MAX + 1 {
                warnings.push("further errors of this kind are only counted; --verbose lists them all".to_owned());
            }
        }
        if self.stop.is_none() {
            self.totals.skipped += u64::from(!is_complete);
            self.completed = Position {
                records: self.completed.records + 1,
                skipped: self.completed.skipped + u64::from(!is_complete),
                digest: outcome.digest,
            };
        }
        warnings
    }

    /// Keeps the first failure, unless that is an invalid record and this one is not: it must not hide an outage.
    pub(super) fn stop_with(&mut self, failure: Failure) {
        if self
            .stop
            .as_ref()
            .is_none_or(|first| first.is_rejection() && !failure.is_rejection())
        {
            self.stop = Some(failure);
        }
    }

    /// One line for each cause of loss.
    pub(super) fn losses(&self) -> Vec<String> {
        let line = |((noun, cause), (count, _)): (&(&str, String), &(u64, u64))| {
            format!("not stored: {} {cause}", counted(*count, noun))
        };
        self.losses.iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::ExitStatus;

    fn outcome(digest: u64, status: Option<ExitStatus>) -> Outcome {
        let loss = |status| Loss {
            noun: "cell",
            count: 2,
            cause: "rejected".to_owned(),
            failure: Failure::new(status, "no"),
        };
        Outcome {
            digest,
            written: 1,
            missing: 0,
            losses: status.map(loss).into_iter().collect(),
        }
    }

    #[test]
    fn only_invalid_records_are_skipped() {
        for status in [ExitStatus::Unavailable, ExitStatus::UnknownOutcome] {
            let mut progress = Progress::new(OnError::Skip, false);
            progress.settle(outcome(1, None));
            assert_eq!(progress.settle(outcome(2, Some(ExitStatus::Rejected))), ["skipped: no"]);
            assert!(progress.stop.is_none());
            progress.settle(outcome(3, Some(status)));
            assert!(progress.stop.is_some());
            let Position {
                records,
                skipped,
                digest,
            } = progress.completed;
            assert_eq!((records, skipped, digest), (2, 1, 2));
        }
    }

    #[test]
    fn an_invalid_record_does_not_hide_an_outage() {
        let mut progress = Progress::new(OnError::Stop, false);
        for status in [ExitStatus::Rejected, ExitStatus::Unavailable, ExitStatus::Rejected] {
            progress.settle(outcome(1, Some(status)));
        }
        assert!(!progress.stop.unwrap().is_rejection());
    }

    #[test]
    fn records_in_flight_at_a_stop_are_counted_but_not_checkpointed() {
        let mut progress = Progress::new(OnError::Stop, false);
        for status in [Some(ExitStatus::Rejected), None, Some(ExitStatus::Rejected)] {
            progress.settle(outcome(1, status));
        }
        assert_eq!(progress.completed, Position::default());
        assert_eq!(progress.losses(), ["not stored: 4 cells rejected"]);
    }
}
