//! The [`Table`] handle: point reads and row mutations.

pub(crate) mod aggregate;
#[cfg(feature = "backup")]
pub(crate) mod backup;
mod canary;
pub(crate) mod changes;
pub(crate) mod conditional;
pub(crate) mod count;
pub(crate) mod digest;
#[cfg(feature = "flight")]
pub(crate) mod flight;
mod grouping;
pub(crate) mod mutate_rows;
pub(crate) mod peer_wait;
mod query;
mod recovery;
pub(crate) mod scan;
pub(crate) mod scan_stream;
mod staleness;
pub(crate) mod tracker;
pub(crate) mod undo;

use crate::error::{ClientError, Delivery, Failure, Result, leaves_outcome_unknown};
use crate::model::filter::Filter;
use crate::model::mutation::{EncodeError, RowMutation, Written, family_not_found};
use crate::model::row::Row;
use crate::model::timestamp::Timestamp;
use crate::model::timestamp_range::TimestampRange;
use crate::rpc::call::Call;
use crate::rpc::coalescer::SingleWrite;
use crate::rpc::outbox::{self, Outbox};
use crate::rpc::request_id::RequestId;
use crate::rpc::retry::Idempotency;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use crate::table::scan::ScanRequest;
use crate::table::scan_stream::{ChunkScan, Scan};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::value::{ColumnTypes, Value};
use tidemark_base::{BatchBuilder, ErrorKind, PackedBatch, RowRange, limits};
use tidemark_proto::v1;
use tokio::time::Instant;

/// Maximum concurrent requests per multi-row read.
const CONCURRENT_READS: usize = 8;

/// A handle for reading and writing one table. Cheap to clone.
///
/// Requests go to the active region, unless the table's owner or [weights](Table::set_region_weights) choose another;
/// see [Regions](crate#regions).
///
/// For high write throughput, use [`Table::writer`].
#[derive(Clone, Debug)]
pub struct Table {
    pub(crate) shared: Arc<Shared>,
    pub(crate) name: Arc<str>,
    /// The index of a pinned region, or `None` to let the client choose.
    pub(crate) region: Option<usize>,
    consistency: scan::Consistency,
    /// Whether reads accept a stale or incomplete copy.
    allows_stale: bool,
    /// Collects the receipts of this handle's writes, if the caller waits for the peers.
    receipts: Option<Arc<parking_lot::Mutex<peer_wait::Receipts>>>,
    /// The request ID of this handle's conditional writes, if the caller has chosen it.
    request_id: Option<RequestId>,
    /// Whether writes ask for what is needed to resend them.
    pub(crate) signs_commits: bool,
}

impl Table {
    pub(crate) fn new(shared: Arc<Shared>, name: &str) -> Table {
        Table {
            allows_stale: shared.options.allow_stale,
            shared,
            name: name.into(),
            region: None,
            consistency: scan::Consistency::default(),
            receipts: None,
            request_id: None,
            signs_commits: false,
        }
    }

    /// Returns a handle whose gets, scans, counts, aggregations and digests use this consistency level.
    pub fn with_consistency(&self, consistency: scan::Consistency) -> Table {
        Table {
            consistency,
            ..self.clone()
        }
    }

    /// The consistency level of a scan, as a request field.
    fn wire_consistency(&self, scan: &ScanRequest) -> i32 {
        scan.consistency.unwrap_or(self.consistency).to_wire()
    }

    /// Returns a handle that is pinned to the named region. It never fails over, and ignores owners and weights.
    pub fn in_region(&self, region: &str) -> Result<Table> {
        self.in_region_at(self.shared.region_index(region)?)
    }

    /// Selects a region like [`Table::in_region`], but by its position in the client's list of regions. 0 is the
    /// preferred region.
    pub fn in_region_at(&self, index: usize) -> Result<Table> {
        Ok(Table {
            region: Some(self.shared.region_at(index)?),
            ..self.clone()
        })
    }

    /// The table name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name of the region that puts are sent to now, apart from [weights](Table::set_region_weights): the owner,
    /// or else the active region. It is empty if that region is unnamed and has never responded.
    pub async fn write_region(&self) -> String {
        let placement = self.placement(Idempotency::Idempotent, self.shared.deadline()).await;
        self.shared.regions[placement.table.region].name().to_string()
    }

    /// The number of nodes in the table's routing, which is cached. It needs only a right to the table.
    pub async fn node_count(&self) -> Result<usize> {
        let attempt = |target: Target| async move {
            let view = target.view.ok_or_else(|| crate::rpc::call::no_tablet(&self.name))?;
            Ok(view.nodes.len())
        };
        self.shared
            .call(self.call(Some(&[]), Idempotency::ReadOnly), attempt)
            .await
    }

    /// The value types of each family, by name. They come from the cached routing, so this rarely sends a request, and
    /// may miss a recent schema change. `Admin::get_table` does not use the cache.
    pub async fn column_types(&self) -> Result<BTreeMap<String, ColumnTypes>> {
        let attempt = |target: Target| async move {
            let view = target.view.ok_or_else(|| crate::rpc::call::no_tablet(&self.name))?;
            let families = view.families.iter();
            Ok(families
                .map(|family| (family.name.to_string(), family.types.clone()))
                .collect())
        };
        self.shared
            .call(self.call(Some(&[]), Idempotency::ReadOnly), attempt)
            .await
    }

    /// Writes one cell; see [`Table::mutate_row`].
    pub async fn put(
        &self,
        row: impl AsRef<[u8]>,
        family: &str,
        qualifier: impl AsRef<[u8]>,
        timestamp: Timestamp,
        value: impl Into<Value>,
    ) -> Result<Written> {
        self.mutate_row(RowMutation::new(row).put(family, qualifier, timestamp, value))
            .await
    }

    /// Applies a mutation atomically, and returns once a quorum has it on disk.
    ///
    /// Concurrent [idempotent](RowMutation::is_idempotent) mutations of one client for one tablet share a request: each
    /// waits up to 25 ms for the request before it. Their results stay separate.
    ///
    /// After a lost response, the client waits for the attempt's commit deadline (normally 500 ms after it was sent)
    /// before it retries or returns, so that the attempt cannot overwrite a later write.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::UnknownOutcome`] if a response was lost, and either the mutation is not
    /// [idempotent](RowMutation::is_idempotent) or no retry succeeded.
    pub async fn mutate_row(&self, mutation: RowMutation) -> Result<Written> {
        self.write_row(&mutation).await
    }

    async fn write_row(&self, mutation: &RowMutation) -> Result<Written> {
        let single = SingleWrite::default();
        let (idempotency, sending) = if mutation.is_idempotent() {
            (Idempotency::Idempotent, Sending::Single(&single))
        } else {
            (Idempotency::None, Sending::Once)
        };
        let attempt = |target: Target| async move {
            let batch = self.encode(&target, [mutation])?;
            self.write_batch(&target, sending, target.tablet_id(), batch).await
        };
        self.shared
            .call(self.call(Some(mutation.row()), idempotency), attempt)
            .await
    }

    /// Deletes the cells in a timestamp range from every row of a key range. The delete is not atomic across rows, and
    /// is not retried after a lost response.
    ///
    /// # Errors
    ///
    /// Fails with `REQUEST_INVALID` if the range has no bounds, such as an empty prefix (see
    /// [`Table::delete_all_rows`]), and with `REQUEST_INVALID` if its end key is empty.
    pub async fn delete_range(&self, range: RowRange, timestamps: impl Into<TimestampRange>) -> Result<Written> {
        range.check_delete(false)?;
        self.write_range_delete(range, timestamps.into()).await
    }

    /// Deletes like [`Table::delete_range`], but in every row of the table.
    pub async fn delete_all_rows(&self, timestamps: impl Into<TimestampRange>) -> Result<Written> {
        self.write_range_delete(RowRange::all(), timestamps.into()).await
    }

    async fn write_range_delete(&self, range: RowRange, timestamps: TimestampRange) -> Result<Written> {
        let mut batch = BatchBuilder::default();
        batch.push_range_delete(&range, timestamps.for_delete()?)?;
        let batch = batch.finish().expect("the batch has at least one row");
        let attempt = |target: Target| {
            let batch = batch.clone();
            async move { self.write_batch(&target, Sending::Once, 0, batch).await }
        };
        self.shared
            .call(self.call(Some(&range.start), Idempotency::None), attempt)
            .await
    }

    /// Reads every version of a row's columns. Returns `None` if it has no visible cells.
    ///
    /// # Errors
    ///
    /// Fails with `RESPONSE_TOO_LARGE` beyond 16 MiB. For a row with a long history, use [`Filter::latest`], a time
    /// range, or [`Table::scan_chunks`].
    pub async fn get(&self, row: impl AsRef<[u8]>) -> Result<Option<Row>> {
        self.get_filtered(row, Filter::new()).await
    }

    /// Reads the cells of a row that match the filter. Returns `None` if there are none.
    pub async fn get_filtered(&self, row: impl AsRef<[u8]>, filter: Filter) -> Result<Option<Row>> {
        Ok(self.read_rows([row], filter).await?.pop())
    }

    /// Reads several rows and returns those with matching cells, in key order.
    ///
    /// Each tablet's rows are a separate request with its own retry deadline. For more than a few thousand rows, use
    /// [`Table::scan`].
    pub async fn read_rows<K: AsRef<[u8]>>(
        &self,
        rows: impl IntoIterator<Item = K>,
        filter: Filter,
    ) -> Result<Vec<Row>> {
        let mut keys: Vec<Bytes> = rows
            .into_iter()
            .map(|row| Bytes::copy_from_slice(row.as_ref()))
            .collect();
        keys.sort();
        keys.dedup();
        let deadline = self.shared.deadline();
        let read = |keys: Vec<Bytes>, deadline: Instant| {
            let request = v1::ReadRequest {
                table: self.name.to_string(),
                rows: keys.clone(),
                filter: Some(filter.to_wire()),
                consistency: self.consistency.to_wire(),
                packed: false,
                response_bytes_max: limits::RESPONSE_BYTES_MAX as u32,
            };
            async move {
                let call = Call {
                    deadline,
                    ..self.call(keys.first().map(|key| &key[..]), Idempotency::ReadOnly)
                };
                let attempt = |mut target: Target| {
                    let mut request = request.clone();
                    target.headers.allow_stale = self.allows_stale;
                    async move {
                        // Decoding packed cells requires the routing view's family IDs.
                        request.packed = target.view.is_some();
                        let response = self.unwrap_read(target.data().read(target.request(request)).await?);
                        target.apply_redirect(response.redirect);
                        let mut rows: Vec<Row> = response.rows.into_iter().map(Row::from).collect();
                        for packed in &response.packed {
                            rows.extend(target.unpack(packed)?);
                        }
                        Ok(rows)
                    }
                };
                self.shared.call(call, attempt).await
            }
        };
        // Fast path for a single request.
        match <[_; 1]>::try_from(self.read_groups(keys, deadline).await) {
            Ok([one]) => read(one, deadline).await,
            Err(groups) => {
                // Each deadline starts with its request, so that queued requests do not time out in a large read.
                let requests = groups.into_iter().map(|keys| read(keys, self.shared.deadline()));
                let requests = futures::stream::iter(requests);
                let responses: Vec<Vec<Row>> = requests.buffered(CONCURRENT_READS).try_collect().await?;
                let mut rows: Vec<Row> = responses.into_iter().flatten().collect();
                // Weights interleave the keys of different requests.
                rows.sort_by(|a, b| a.key.cmp(&b.key));
                Ok(rows)
            }
        }
    }

    /// Streams rows in key order. No request is sent until the stream is polled.
    ///
    /// ```no_run
    /// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// use futures::TryStreamExt;
    /// use tidemark_client::{Filter, ScanRequest};
    /// let newest = Filter::new().families(["m"]).latest(1);
    /// let mut rows = table.scan(ScanRequest::prefix("device-").filter(newest).limit(100));
    /// while let Some(row) = rows.try_next().await? {
    ///     println!("{:?} has {} cells", row.key, row.cells.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn scan(&self, request: ScanRequest) -> Scan {
        Scan::start(self.clone(), request)
    }

    /// Scans like [`Table::scan`], but streams within rows too. Use this method for rows with a long history.
    ///
    /// ```no_run
    /// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// use futures::TryStreamExt;
    /// use tidemark_client::ScanRequest;
    /// let mut chunks = table.scan_chunks(ScanRequest::prefix("device-17"));
    /// while let Some(chunk) = chunks.try_next().await? {
    ///     println!("{} more cells of {:?}", chunk.row.cells.len(), chunk.row.key);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn scan_chunks(&self, request: ScanRequest) -> ChunkScan {
        ChunkScan::start(self.clone(), request)
    }

    pub(crate) fn call<'a>(&'a self, row: Option<&'a [u8]>, idempotency: Idempotency) -> Call<'a> {
        Call {
            table: Some(&self.name),
            row,
            idempotency,
            region: self.region,
            timeout: self.shared.options.request_timeout,
            deadline: self.shared.deadline(),
        }
    }

    /// Encodes a packed batch. Panics if `rows` is empty.
    fn encode<'a>(
        &self,
        target: &Target,
        rows: impl IntoIterator<Item = &'a RowMutation>,
    ) -> std::result::Result<PackedBatch, Failure> {
        let view = target
            .view
            .as_ref()
            .ok_or_else(|| crate::rpc::call::no_tablet(&self.name))?;
        let mut batch = BatchBuilder::default();
        for row in rows {
            let encoded = row.encode(&view.families, &mut batch);
            encoded.map_err(|error| encode_failure(&self.name, error))?;
        }
        Ok(batch.finish().expect("the batch has at least one row"))
    }

    async fn write_batch(
        &self,
        target: &Target,
        sending: Sending<'_>,
        tablet: u64,
        batch: PackedBatch,
    ) -> std::result::Result<Written, Failure> {
        let response = write(target, sending, self, tablet, &batch).await?;
        // The interval covers only the last attempt, and an earlier one may have been committed too.
        let committed = response
            .committed
            .filter(|_| matches!(sending, Sending::Once))
            .and_then(|interval| interval.start.zip(interval.end));
        first_failure(response)?;
        Ok(Written {
            committed: committed.map(|(start, end)| Timestamp::from_micros(start)..Timestamp::from_micros(end)),
            region: self.shared.regions[target.region].name().to_string(),
        })
    }
}

/// Fails the attempt if a row has failed.
fn first_failure(response: v1::WriteResponse) -> std::result::Result<(), Failure> {
    match response.failures.into_iter().next().and_then(|failure| failure.error) {
        Some(error) => Err(Failure {
            error: ClientError::from_wire(error),
            delivery: Delivery::Responded,
            leader: None,
        }),
        None => Ok(()),
    }
}

/// The failure for a row that cannot be encoded with the current routing view.
pub(crate) fn encode_failure(table: &str, error: EncodeError) -> Failure {
    Failure::local(match error {
        EncodeError::Invalid(error) => error.into(),
        EncodeError::FamilyNotFound(family) => family_not_found(table, &family),
    })
}

/// How a batch is sent.
#[derive(Clone, Copy)]
pub(crate) enum Sending<'a> {
    /// In an RPC of its own, and without a request ID.
    Once,
    /// With a request ID, and perhaps in one request with other rows.
    Single(&'a SingleWrite),
    /// Perhaps in one RPC with other batches.
    ///
    /// Requests with the same ID must take their rows from one batch, and each must hold every outstanding row of
    /// that batch between its smallest and greatest key. Otherwise a tablet would acknowledge rows that it never
    /// received.
    Batch(&'a Outbox, Option<[u8; limits::REQUEST_ID_BYTES]>),
}

/// Sends a packed batch.
pub(crate) async fn write(
    target: &Target,
    sending: Sending<'_>,
    table: &Table,
    tablet: u64,
    batch: &PackedBatch,
) -> std::result::Result<v1::WriteResponse, Failure> {
    let rpc = |commit_deadline_ms| async move {
        let request = v1::WriteRequest {
            table: table.name.to_string(),
            wait_for_peer_ms: table.wait_for_peer_ms(),
            sign_commits: table.signs_commits,
            packed: batch.bytes().clone(),
            tablet,
            epoch: target.epoch,
            commit_deadline_ms,
            // `delete_range` has checked its range; only `delete_all_rows` builds an unbounded one.
            all_rows: true,
            // Request IDs are random, so none is reused. A retry leaves out the writes that have completed.
            partial_retries: true,
            ..v1::WriteRequest::default()
        };
        match sending {
            Sending::Once => outbox::write_alone(target, request).await,
            Sending::Single(single) => single.send(target, batch, request).await,
            Sending::Batch(outbox, request_id) => {
                let request_id = request_id
                    .map(|request_id| Bytes::copy_from_slice(&request_id))
                    .unwrap_or_default();
                outbox::write_shared(outbox, target, v1::WriteRequest { request_id, ..request }).await
            }
        }
    };
    let is_final = |response: &v1::WriteResponse| {
        let mut errors = response.failures.iter().filter_map(|row| row.error.as_ref());
        !errors.any(|error| ErrorKind::from_name(&error.kind).is_some_and(leaves_outcome_unknown))
    };
    let mut response = target.commit_deadline.run(target.timeout, rpc, is_final).await?;
    target.apply_redirect(response.redirect.take());
    if response.rows_written > 0 {
        table.record_receipt(target, response.peer.as_ref());
    }
    Ok(response)
}
