//! One error for many failed writes, in which no failure hides another.

use super::{ClientError, Result};
use crate::model::mutation::RowMutation;
use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;
use tidemark_base::{ErrorKind, Reason};

/// All the failures behind the error of a flush or a batch; see [`ClientError::failed_writes`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedWrites {
    /// One entry for each kind and reason, the most urgent first. The counts are exact.
    pub counts: Vec<FailureCount>,
    /// The mutations that a [`Writer`](crate::Writer) gives back, in the order in which they failed.
    pub mutations: Vec<FailedWrite>,
}

/// The writes that failed with one kind and reason.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailureCount {
    /// The number of row mutations.
    pub rows: u64,
    /// The error of one of them.
    pub example: ClientError,
}

/// A mutation to write again, or to send to a dead-letter queue.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedWrite {
    /// The mutation.
    pub mutation: RowMutation,
    /// The error of this particular mutation.
    pub error: Arc<ClientError>,
}

impl FailedWrites {
    /// The number of failed row mutations.
    pub fn rows(&self) -> u64 {
        self.counts.iter().map(|count| count.rows).sum()
    }

    /// How many are not in `mutations`. Unless this is 0, only a replay of the input brings them all back.
    pub fn omitted(&self) -> u64 {
        self.rows().saturating_sub(self.mutations.len() as u64)
    }
}

impl fmt::Display for FailedWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self
            .counts
            .iter()
            .map(|count| format!("{} {}", count.rows, count.example.reason()));
        write!(f, "failed rows: {}", Vec::from_iter(counts).join(", "))
    }
}

/// How urgently a failure needs the caller's action, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    InvalidInput,
    WrongType,
    NotReplicated,
    Misconfigured,
    NotWritten,
    /// Above the others, because they promise that a retry is harmless.
    MaybeWritten,
}

impl ClientError {
    /// For an error that stands for several writes: their counts by reason, and their mutations. The error's own kind
    /// and reason are those of the most urgent failure: an unknown outcome, then an outage, a problem of the set-up, an
    /// unconfirmed copy, a wrong type, and last invalid input.
    pub fn failed_writes(&self) -> Option<&FailedWrites> {
        self.0.failed.as_deref()
    }

    /// Whether only the written data is at fault, such as a reading that is older than the TTL. After a flush, it
    /// means that every other row is stored. A missing family or a `TYPE_MISMATCH` does not count, because a wrong
    /// schema fails good rows.
    pub fn is_invalid_input(&self) -> bool {
        self.urgency() == Urgency::InvalidInput
    }

    /// Whether the row was refused for what it holds.
    pub(crate) fn is_about_data(&self) -> bool {
        self.urgency() <= Urgency::WrongType
    }

    /// The error of a write whose retries have run out. A row that was still being retried has not been found invalid:
    /// it was waiting for the current column types.
    pub(crate) fn after_last_retry(self) -> ClientError {
        if !self.is_about_data() {
            return self;
        }
        let message = format!(
            "the table's column types could not be fetched; with the cached ones, {}",
            self.message()
        );
        ClientError::new(ErrorKind::Unavailable, Reason::NotSent, message).in_call_of(&self)
    }

    /// Attaches the one mutation that has failed with this error.
    pub(crate) fn giving_back(mut self, mutation: RowMutation) -> ClientError {
        let counts = vec![FailureCount {
            rows: 1,
            example: self.clone(),
        }];
        let mutations = vec![FailedWrite {
            mutation,
            error: Arc::new(self.clone()),
        }];
        self.0.failed = Some(Arc::new(FailedWrites { counts, mutations }));
        self
    }

    pub(crate) fn urgency(&self) -> Urgency {
        match (self.kind(), self.reason()) {
            (ErrorKind::DeadlineExceeded, Reason::PeerPending) => Urgency::NotReplicated,
            (ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded, _) => Urgency::MaybeWritten,
            (kind, _) if kind.is_retryable() || kind == ErrorKind::StorageFull => Urgency::NotWritten,
            (
                ErrorKind::InvalidArgument,
                Reason::CellExpired | Reason::TimestampInvalid | Reason::RowInvalid | Reason::RowTooLarge,
            ) => Urgency::InvalidInput,
            (ErrorKind::InvalidArgument, Reason::TypeMismatch) => Urgency::WrongType,
            _ => Urgency::Misconfigured,
        }
    }
}

/// Counts of failures by kind and reason. There are few of those, so its size is bounded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally(Vec<FailureCount>);

impl Tally {
    fn position(&self, error: &ClientError) -> Option<usize> {
        let cause = |error: &ClientError| (error.kind(), error.reason());
        self.0.iter().position(|count| cause(&count.example) == cause(error))
    }

    pub(crate) fn add(&mut self, error: &ClientError, rows: u64) {
        match self.position(error) {
            Some(at) => self.0[at].rows += rows,
            None => self.0.push(FailureCount {
                rows,
                example: error.clone(),
            }),
        }
    }

    /// Adds the counts of an earlier tally, and keeps its own examples.
    pub(crate) fn include(&mut self, earlier: &Tally) {
        for count in &earlier.0 {
            self.add(&count.example, count.rows);
        }
    }

    /// What has been added since this tally was `earlier`.
    pub(crate) fn since(mut self, earlier: &Tally) -> Tally {
        for count in &mut self.0 {
            let before = earlier.position(&count.example).map_or(0, |at| earlier.0[at].rows);
            count.rows = count.rows.saturating_sub(before);
        }
        self.0.retain(|count| count.rows > 0);
        self
    }

    /// The most urgent error, with all the others attached.
    pub(crate) fn into_result(self, mutations: Vec<FailedWrite>) -> Result<()> {
        let mut counts = self.0;
        counts.sort_by_key(|count| Reverse((count.example.urgency(), count.rows)));
        let Some(first) = counts.first() else {
            return Ok(());
        };
        let mut error = first.example.clone();
        error.0.failed = Some(Arc::new(FailedWrites { counts, mutations }));
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_urgent_failure_leads_however_rare_it_is() {
        let ascending = [
            (ErrorKind::InvalidArgument, Reason::CellExpired),
            (ErrorKind::InvalidArgument, Reason::TypeMismatch),
            (ErrorKind::DeadlineExceeded, Reason::PeerPending),
            (ErrorKind::InvalidArgument, Reason::FamilyNotFound),
            (ErrorKind::Unavailable, Reason::NodeUnreachable),
            (ErrorKind::UnknownOutcome, Reason::PeerPending),
        ];
        let mut tally = Tally::default();
        for (at, (kind, reason)) in ascending.into_iter().enumerate() {
            tally.add(&ClientError::new(kind, reason, ""), 10 - at as u64);
            let error = tally.clone().into_result(Vec::new()).unwrap_err();
            assert_eq!(
                (error.kind(), error.reason(), error.is_invalid_input()),
                (kind, reason, at == 0)
            );
            assert_eq!(error.failed_writes().unwrap().counts.len(), at + 1);
        }
    }
}
