//! Writes many rows in one call: [`Table::mutate_rows`].
//!
//! The rows of a tablet are sent and retried together. `Attempts` derives each row's result from their responses.

use crate::error::{ClientError, Result, Tally, leaves_outcome_unknown};
use crate::model::mutation::RowMutation;
use crate::rpc::call::Call;
use crate::rpc::outbox::Outbox;
use crate::rpc::request_id::new_request_id;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::{Sending, Table, first_failure, write};
use bytes::Bytes;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

/// The result of each row of a [`Table::mutate_rows`] call.
#[derive(Clone, Debug)]
#[must_use = "some rows may have failed; call `into_result` or `failures`"]
pub struct RowResults {
    rows: usize,
    failures: BTreeMap<usize, ClientError>,
}

impl RowResults {
    /// `Ok` if every row was written, and otherwise the most urgent error, with [counts](ClientError::failed_writes) of
    /// all.
    pub fn into_result(self) -> Result<()> {
        let mut tally = Tally::default();
        self.failures.values().for_each(|error| tally.add(error, 1));
        tally.into_result(Vec::new())
    }

    /// The position and the error of each row that failed, in order. The other rows were written.
    pub fn failures(&self) -> impl Iterator<Item = (usize, &ClientError)> {
        self.failures.iter().map(|(at, error)| (*at, error))
    }

    /// One result per row, in order.
    pub fn iter(&self) -> impl Iterator<Item = std::result::Result<(), &ClientError>> {
        (0..self.rows).map(|at| self.failures.get(&at).map_or(Ok(()), Err))
    }
}

impl Table {
    /// Writes a batch of rows with about one request per node, and returns a result for each. Each row mutation is
    /// atomic, and mutations of the same row are applied in order. Concurrent calls are not ordered. To batch
    /// individual writes automatically, use a [`Writer`](crate::Writer).
    ///
    /// Every mutation must be [idempotent](RowMutation::is_idempotent), because a retry resends all of a tablet's rows.
    /// Otherwise all rows fail with `REQUEST_INVALID`.
    ///
    /// ```no_run
    /// # use tidemark_client::{Result, RowMutation, Table};
    /// # async fn example(table: Table, rows: Vec<RowMutation>) -> Result<()> {
    /// let results = table.mutate_rows(&rows).await;
    /// for (at, error) in results.failures() {
    ///     eprintln!("{:?}: {error}", rows[at].row());
    /// }
    /// results.into_result()
    /// # }
    /// ```
    pub async fn mutate_rows(&self, rows: &[RowMutation]) -> RowResults {
        let failures = if let Some(row) = rows.iter().find(|row| !row.is_idempotent()) {
            let message = format!("the mutation of row {:?} is not idempotent", row.row());
            let error = ClientError::new(ErrorKind::InvalidArgument, Reason::RequestInvalid, message)
                .with_action("use only puts with explicit timestamps, or use mutate_row or a Writer");
            (0..rows.len()).map(|at| (at, error.clone())).collect()
        } else if let [row] = rows {
            BTreeMap::from_iter(self.write_row(row).await.err().map(|error| (0, error)))
        } else {
            let deadline = self.shared.deadline();
            let keys: Vec<&Bytes> = rows.iter().map(RowMutation::row).collect();
            let groups = self.group_by_tablet(&keys, Idempotency::Idempotent, deadline).await;
            let outbox = Outbox::default();
            let write = |group: Vec<usize>| self.mutate_group(&outbox, rows, group, deadline);
            // Finish every request even if one fails: a cancelled one could commit after this call has returned.
            let failures = outbox
                .run(futures::future::join_all(groups.into_iter().map(write)))
                .await;
            failures.into_iter().flatten().collect()
        };
        RowResults {
            rows: rows.len(),
            failures,
        }
    }

    /// Writes the rows at the positions in `group`, and returns those that failed.
    async fn mutate_group(
        &self,
        outbox: &Outbox,
        rows: &[RowMutation],
        mut group: Vec<usize>,
        deadline: Instant,
    ) -> BTreeMap<usize, ClientError> {
        let mut failures = BTreeMap::new();
        while !group.is_empty() {
            let attempts = Mutex::default();
            let Err(error) = self.send_group(outbox, rows, &group, deadline, &attempts).await else {
                break;
            };
            let attempts = attempts.into_inner();
            // In an outage, the rows were checked against a schema that may be out of date.
            let is_outage = error.kind() != ErrorKind::InvalidArgument;
            if attempts.was_sent || attempts.invalid.is_empty() || is_outage {
                failures.extend(attempts.failures(&group, &error));
                break;
            }
            // Rows that cannot be encoded have held back the others.
            let invalid = attempts.invalid.into_iter();
            failures.extend(invalid.map(|(at, own)| (at, own.in_call_of(&error))));
            group.retain(|at| !failures.contains_key(at));
        }
        failures
    }

    /// Sends rows that the cached routing assigns to one tablet. If it is stale, the server partitions the batch.
    async fn send_group(
        &self,
        outbox: &Outbox,
        rows: &[RowMutation],
        group: &[usize],
        deadline: Instant,
        attempts: &Mutex<Attempts>,
    ) -> Result<()> {
        let request_id = new_request_id();
        let attempt = |target: Target| async move {
            let encoded = self.encode(&target, group.iter().map(|at| &rows[*at]));
            let batch = encoded.inspect_err(|_| {
                let check = |at: &usize| Some((*at, self.encode(&target, [&rows[*at]]).err()?.error));
                attempts.lock().invalid = group.iter().filter_map(check).collect();
            })?;
            attempts.lock().record_request();
            let sending = Sending::Batch(outbox, Some(request_id));
            let mut response = write(&target, sending, self, target.tablet_id(), &batch).await?;
            // The first failure decides about a retry, which an invalid row must not deny to the others.
            let urgency = |row: &v1::RowFailure| row.error.clone().map(|error| ClientError::from_wire(error).urgency());
            response.failures.sort_by_cached_key(|row| Reverse(urgency(row)));
            attempts.lock().record_response(group, &response.failures);
            first_failure(response)
        };
        let first = group.first().map(|at| &rows[*at].row()[..]);
        let call = Call {
            deadline,
            ..self.call(first, Idempotency::Idempotent)
        };
        self.shared.call(call, attempt).await
    }
}

/// What the attempts to write one group have shown about its rows, by their position in the call.
#[derive(Default)]
struct Attempts {
    /// The rows that could not be encoded.
    invalid: Vec<(usize, ClientError)>,
    was_sent: bool,
    /// The rows that failed in every response. `None` before the first response.
    unwritten: Option<BTreeMap<usize, Unwritten>>,
}

struct Unwritten {
    /// The row's error in the last attempt, unless the retry loop has received that error and will return it.
    error: Option<ClientError>,
    is_uncertain: bool,
}

impl Attempts {
    fn record_request(&mut self) {
        self.was_sent = true;
        for row in self.unwritten.iter_mut().flat_map(BTreeMap::values_mut) {
            row.error = None;
        }
    }

    fn record_response(&mut self, group: &[usize], failures: &[v1::RowFailure]) {
        let mut unwritten = BTreeMap::new();
        for (rank, failure) in failures.iter().enumerate() {
            let (Some(at), Some(error)) = (group.get(failure.index as usize), &failure.error) else {
                continue;
            };
            let was_uncertain = match self.unwritten.as_ref().map(|earlier| earlier.get(at)) {
                None => false,
                Some(Some(earlier)) => earlier.is_uncertain,
                // An earlier attempt has written the row.
                Some(None) => continue,
            };
            let error = ClientError::from_wire(error.clone());
            let row = Unwritten {
                is_uncertain: was_uncertain || leaves_outcome_unknown(error.kind()),
                error: (rank > 0).then_some(error),
            };
            unwritten.insert(*at, row);
        }
        self.unwritten = Some(unwritten);
    }

    /// The rows that failed, after the retry loop has ended with `error`.
    fn failures(self, group: &[usize], error: &ClientError) -> Vec<(usize, ClientError)> {
        let Some(unwritten) = self.unwritten else {
            return group.iter().map(|at| (*at, error.clone())).collect();
        };
        let failure = |(at, row): (usize, Unwritten)| {
            let own = row.error.map_or_else(|| error.clone(), |own| own.in_call_of(error));
            let is_uncertain = row.is_uncertain || error.is_unknown_outcome();
            (at, if is_uncertain { own.into_unknown_outcome() } else { own })
        };
        unwritten.into_iter().map(failure).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(index: u32, kind: ErrorKind) -> v1::RowFailure {
        let error = v1::Error {
            kind: kind.name().to_owned(),
            ..v1::Error::default()
        };
        v1::RowFailure {
            index,
            error: Some(error),
        }
    }

    #[test]
    fn an_acknowledgement_and_an_unknown_outcome_outlast_later_rejections() {
        let (mut attempts, group) = (Attempts::default(), [10, 11, 12]);
        let first = [failure(1, ErrorKind::Busy), failure(2, ErrorKind::DeadlineExceeded)];
        attempts.record_response(&group, &first);
        attempts.record_response(&group, &[0, 1, 2].map(|index| failure(index, ErrorKind::Busy)));
        let error = ClientError::new(ErrorKind::Busy, Reason::NotSent, "busy");
        let failures = attempts.failures(&group, &error);
        let kinds: Vec<_> = failures.iter().map(|(at, error)| (*at, error.kind())).collect();
        assert_eq!(kinds, [(11, ErrorKind::Busy), (12, ErrorKind::UnknownOutcome)]);
    }
}
