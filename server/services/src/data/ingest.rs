//! Writes for clients that cannot retry single rows: Flight's `DoPut` and line protocol over HTTP.
//!
//! [`Batcher`] packs records into batches. [`Ingest`] sends each batch through the path of `Write`, and retries the
//! rows that failed for a transient reason. Every cell has an explicit timestamp, so repeating a write is safe.

use crate::context::ServiceContext;
use crate::data::peer_wait::wait_for_peer;
use crate::data::write::write;
use crate::rpc::call::{Call, DATA_TIMEOUT};
use crate::rpc::errors::{deadline_exceeded, from_wire};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{
    Backoff, BatchBuilder, Error, ErrorKind, FamilySettings, PackedBatch, Reason, Result, Value, ValueType, limits,
};
use tidemark_proto::v1;

/// A batch is closed at this size: large enough to give each of 256 tablets a useful share.
const BATCH_BYTES: usize = 2 << 20;
/// The delay between attempts doubles within these bounds, unless the error suggests a longer one.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A packed batch whose rows are numbered as in the client's input.
#[derive(Debug)]
pub struct NumberedBatch {
    batch: PackedBatch,
    /// The number of each row, and its count of cells.
    rows: Vec<(u64, u32)>,
}

impl NumberedBatch {
    /// The memory that the batch holds, in bytes.
    pub fn bytes_len(&self) -> usize {
        self.batch.bytes().len() + size_of_val(&self.rows[..])
    }
}

/// Packs records into batches, in order.
#[derive(Debug, Default)]
pub struct Batcher {
    builder: BatchBuilder,
    rows: Vec<(u64, u32)>,
}

impl Batcher {
    /// Adds a record, with `timestamp` in microseconds and values that their columns take. Returns the preceding
    /// records if they fill a batch. A record without cells is skipped.
    ///
    /// Fails with `INVALID_ARGUMENT` if the record exceeds a limit. The other records are not affected.
    pub fn push<'a>(
        &mut self,
        number: u64,
        row: &[u8],
        timestamp: i64,
        cells: impl Iterator<Item = (&'a FamilySettings, &'a [u8], &'a Value)> + Clone,
    ) -> Result<Option<NumberedBatch>> {
        // -1 would ask for the server's time, with which a retry writes a second cell.
        if timestamp < 0 {
            let error = Error::invalid(Reason::TimestampInvalid, "the timestamp is before 1970");
            return Err(error.action("check the timestamp and its unit"));
        }
        if self.builder.bytes_len() < BATCH_BYTES {
            match self.append(number, row, timestamp, cells.clone()) {
                Err(error) if error.reason() == Reason::BatchTooLarge => {}
                appended => return appended.map(|()| None),
            }
        }
        let mut next = Batcher::default();
        next.append(number, row, timestamp, cells)?;
        Ok(std::mem::replace(self, next).finish())
    }

    fn append<'a>(
        &mut self,
        number: u64,
        row: &[u8],
        timestamp: i64,
        cells: impl Iterator<Item = (&'a FamilySettings, &'a [u8], &'a Value)>,
    ) -> Result<()> {
        self.builder.begin_row(row)?;
        let (mut count, mut buffer) = (0, Vec::new());
        for (family, qualifier, value) in cells {
            value.with_stored(|plain| {
                let (own, mut column) = (value.value_type(), family.types.initial(qualifier));
                // Only the stored form in an untyped column depends on the current type.
                if column.initial == ValueType::Bytes {
                    column = family.types.column(qualifier);
                }
                let stored = column.tag(own, plain, &mut buffer);
                let stored = stored.ok_or_else(|| column.rejection(own, &family.name, qualifier))?;
                self.builder.put(family.id, qualifier, timestamp, stored)
            })?;
            count += 1;
        }
        if count > 0 {
            self.builder.end_row()?;
            self.rows.push((number, count));
        }
        Ok(())
    }

    /// Takes the records that are not in a batch yet.
    pub fn finish(&mut self) -> Option<NumberedBatch> {
        let rows = std::mem::take(&mut self.rows);
        self.builder.finish().map(|batch| NumberedBatch { batch, rows })
    }
}

/// The result of a batch that needs no further attempt.
#[derive(Debug, Default)]
pub struct Written {
    /// The number of cells written.
    pub cells: u64,
    /// The invalid records by ascending number. All others were written.
    pub rejected: Vec<(u64, Error)>,
}

/// Writes batches to one table. The caller has authorized that.
pub struct Ingest {
    context: ServiceContext,
    principal: Bytes,
    table: String,
    epoch: u32,
    /// What the peers must confirm, if the client waits for them.
    receipts: Option<Receipts>,
    /// The time of the first receipt.
    issued_ms: Option<u64>,
}

/// The ranges written, by region, table ID, epoch and link.
type Receipts = BTreeMap<(u32, u64, u32, u64), BTreeSet<(Bytes, Option<Bytes>)>>;

impl Ingest {
    /// `epoch` is the latest ownership epoch that the client has seen, or 0.
    pub fn new(context: ServiceContext, principal: Bytes, table: String, epoch: u32) -> Ingest {
        Ingest {
            context,
            principal,
            table,
            epoch,
            receipts: None,
            issued_ms: None,
        }
    }

    /// Prepares for [`Ingest::wait_for_peers`]. Writes then fail with `NOT_REPLICATED` if the table has no live link.
    pub fn keep_receipts(&mut self) {
        self.receipts.get_or_insert_default();
    }

    /// Writes a batch, and retries transient failures for up to `timeout`.
    ///
    /// An error is not the fault of the records. Any of them may have been written.
    pub async fn write(&mut self, numbered: NumberedBatch, timeout: Duration) -> Result<Written> {
        let call = self.call(timeout);
        // The request ID keeps a delayed attempt from overwriting what a later batch has written.
        let mut request_id = vec![0; limits::REQUEST_ID_BYTES];
        self.context.rng_source.fill(&mut request_id);
        let request_id = Bytes::from(request_id);
        let mut pending = numbered;
        let mut written = Written::default();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let error = match self.attempt(&call, &pending.batch, &request_id).await {
                Ok(failures) => match settle(&pending, failures, &mut written) {
                    Some((rest, error)) => {
                        pending = rest;
                        error
                    }
                    None => break,
                },
                Err(error) => error,
            };
            let jittered = backoff.next_delay(self.context.rng_source.fraction());
            let delay = jittered.max(error.delay().unwrap_or_default());
            if !is_transient(&error) || delay >= call.remaining() {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
        }
        written.rejected.sort_by_key(|(number, _)| *number);
        Ok(written)
    }

    async fn attempt(&mut self, call: &Call, batch: &PackedBatch, request_id: &Bytes) -> Result<Vec<v1::RowFailure>> {
        let request = v1::WriteRequest {
            table: self.table.clone(),
            packed: batch.bytes().clone(),
            epoch: self.epoch,
            request_id: request_id.clone(),
            partial_retries: true,
            wait_for_peer_ms: self.receipts.as_ref().map(|_| 0),
            ..Default::default()
        };
        let limit = call.remaining().min(DATA_TIMEOUT);
        let call = call.renewed(limit);
        let writing = tokio::time::timeout(limit, Box::pin(write(&self.context, &call, request)));
        let response = writing.await.map_err(|_| deadline_exceeded(limit))?;
        let response = response.map_err(|failure| failure.error)?;
        if let Some((receipts, receipt)) = self.receipts.as_mut().zip(response.peer.and_then(|peer| peer.receipt)) {
            self.issued_ms = self.issued_ms.or(Some(receipt.issued_ms));
            let ranges = receipts.entry((receipt.region, receipt.table_id, receipt.epoch, receipt.link));
            let written = receipt.ranges.into_iter().map(|range| (range.start, range.end));
            ranges.or_default().extend(written);
        }
        Ok(response.failures)
    }

    /// Waits until the peer regions have everything written since [`Ingest::keep_receipts`]. Fails with `PEER_PENDING`
    /// after `timeout`, or as soon as waiting cannot help.
    pub async fn wait_for_peers(&mut self, timeout: Duration) -> Result<()> {
        let overall = self.call(timeout);
        for ((region, table_id, epoch, link), ranges) in self.receipts.take().unwrap_or_default() {
            let receipt = v1::WriteReceipt {
                region,
                table_id,
                epoch,
                owner_epoch: 0,
                link,
                issued_ms: self.issued_ms.unwrap_or(0),
                ranges: ranges
                    .into_iter()
                    .map(|(start, end)| v1::RowRange { start, end })
                    .collect(),
            };
            loop {
                let request = v1::WaitForPeerRequest {
                    table: self.table.clone(),
                    receipt: Some(receipt.clone()),
                    timeout_ms: u32::try_from(overall.remaining().as_millis()).unwrap_or(u32::MAX),
                };
                let status = wait_for_peer(&self.context, &self.call(DATA_TIMEOUT), request).await;
                let status = status.map_err(|failure| self.unconfirmed(failure.error.message()))?;
                if status.confirmed {
                    break;
                }
                if status.permanent || overall.remaining() <= BACKOFF_MIN {
                    return Err(self.unconfirmed(&status.cause));
                }
                tokio::time::sleep(BACKOFF_MIN).await;
            }
        }
        Ok(())
    }

    fn unconfirmed(&self, cause: &str) -> Error {
        let message = format!("the write is durable in this region, but not confirmed in its peers: {cause}");
        Error::new(ErrorKind::DeadlineExceeded, Reason::PeerPending, message)
            .action(format!("check: tidemark replication status {}", self.table))
    }

    fn call(&self, timeout: Duration) -> Call {
        Call::of_principal(&self.context.clock, self.principal.clone(), timeout)
    }
}

/// Records the rows of an attempt that were written or are invalid. Returns the others, with the error that decides
/// whether they are retried.
fn settle(
    sent: &NumberedBatch,
    failures: Vec<v1::RowFailure>,
    written: &mut Written,
) -> Option<(NumberedBatch, Error)> {
    let mut failures: BTreeMap<usize, Error> = failures
        .into_iter()
        .map(|failure| (failure.index as usize, from_wire(&failure.error.unwrap_or_default())))
        .collect();
    let (mut rows, mut unsettled, mut decisive) = (Vec::new(), BTreeSet::new(), None::<Error>);
    for (index, (number, cells)) in sent.rows.iter().copied().enumerate() {
        match failures.remove(&index) {
            None => written.cells += u64::from(cells),
            Some(error) if error.kind() == ErrorKind::InvalidArgument && !is_transient(&error) => {
                written.rejected.push((number, error));
            }
            Some(error) => {
                rows.push((number, cells));
                unsettled.insert(index);
                if decisive
                    .as_ref()
                    .is_none_or(|first| is_transient(first) && !is_transient(&error))
                {
                    decisive = Some(error);
                }
            }
        }
    }
    let error = decisive?;
    let batch = sent.batch.subset(|index| unsettled.contains(&index))?;
    Some((NumberedBatch { batch, rows }, error))
}

/// The families of a batch come from the catalog, so a tablet that lacks one is about to receive the new schema.
fn is_transient(error: &Error) -> bool {
    error.kind().is_retryable()
        || matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded)
        || matches!(error.reason(), Reason::FamilyNotFound | Reason::RowNotInTablet)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::errors::row_failures;

    fn push(batcher: &mut Batcher, number: u64, row: &[u8], value: &Value) -> Result<Option<NumberedBatch>> {
        let family = FamilySettings::typed("m", 0, Default::default());
        batcher.push(number, row, 1, std::iter::once((&family, &b"q"[..], value)))
    }

    #[test]
    fn a_full_batch_is_returned_and_an_invalid_record_loses_no_other() {
        let (mut batcher, large) = (Batcher::default(), Value::from(vec![0_u8; BATCH_BYTES]));
        assert!(push(&mut batcher, 1, b"a", &large).unwrap().is_none());
        assert_eq!(
            push(&mut batcher, 2, b"", &large).unwrap_err().reason(),
            Reason::RowInvalid
        );
        assert_eq!(
            push(&mut batcher, 3, b"c", &Value::from("on")).unwrap().unwrap().rows,
            [(1, 1)]
        );
        assert!(batcher.push(4, b"d", 1, std::iter::empty()).unwrap().is_none());
        assert!(batcher.push(5, b"e", -1, std::iter::empty()).is_err());
        assert_eq!(batcher.finish().unwrap().rows, [(3, 1)]);
    }

    #[test]
    fn only_rows_that_are_not_at_fault_are_sent_again() {
        let mut batcher = Batcher::default();
        for (number, row) in (10..).zip([b"a", b"b", b"c", b"d", b"e"]) {
            push(&mut batcher, number, row, &Value::from("on")).unwrap();
        }
        let errors = BTreeMap::from([
            (0, Error::new(ErrorKind::Busy, Reason::NodeBusy, "")),
            (2, Error::invalid(Reason::CellExpired, "")),
            (3, Error::new(ErrorKind::FailedPrecondition, Reason::NotPrimary, "")),
            (4, Error::invalid(Reason::FamilyNotFound, "")),
        ]);
        let mut written = Written::default();
        let (rest, error) = settle(&batcher.finish().unwrap(), row_failures(&errors), &mut written).unwrap();
        assert_eq!(error.reason(), Reason::NotPrimary);
        assert_eq!(rest.rows, [(10, 1), (13, 1), (14, 1)]);
        assert_eq!(rest.batch.rows().map(|row| row.key()[0]).collect::<Vec<_>>(), b"ade");
        assert_eq!(
            (written.cells, written.rejected.len(), written.rejected[0].0),
            (1, 1, 12)
        );
        assert!(settle(&rest, Vec::new(), &mut written).is_none());
        assert_eq!(written.cells, 4);
    }
}
