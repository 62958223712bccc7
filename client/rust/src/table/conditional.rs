//! Conditional writes: check-and-mutate, read-modify-write and mutate-if-unchanged, and their request IDs.

use crate::error::{ClientError, Result};
use crate::model::filter::Filter;
use crate::model::mutation::RowMutation;
use crate::model::row::{Cell, Row};
use crate::rpc::placement::Via;
use crate::rpc::request_id::{RequestId, new_request_id};
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::scan::Consistency;
use bytes::Bytes;
use tidemark_base::{CellsHash, ErrorKind, Reason, ReplicationMode, ValueType};
use tidemark_proto::v1;

/// One operation of [`Table::read_modify_write`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rule {
    /// Appends to the newest value of a `bytes` or `string` column. A missing value counts as empty.
    Append {
        /// The family name.
        family: String,
        /// The column qualifier.
        qualifier: Bytes,
        /// The bytes to append.
        value: Bytes,
    },
    /// Adds to a counter, as [`Table::increment`] does. [`Cell::counter`](crate::Cell::counter) reads the result.
    Increment {
        /// The family name.
        family: String,
        /// The column qualifier.
        qualifier: Bytes,
        /// The amount to add, which may be negative.
        by: i64,
    },
    /// Adds to a counter as [`Table::increment_binary`] does. The resulting cell has 8 big-endian bytes.
    IncrementBinary {
        /// The family name.
        family: String,
        /// The column qualifier.
        qualifier: Bytes,
        /// The amount to add, which may be negative.
        amount: i64,
    },
}

/// The result of [`Table::mutate_if_unchanged`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unchanged {
    /// Nothing was written, and the request ID is still unused: read again and repeat.
    Changed,
    /// This request was applied, or an earlier one with the same row and request ID, whatever else it contained.
    Applied {
        /// False if the mutation of that request was empty.
        wrote: bool,
        /// The puts of the applied request with their final timestamps, in the order of a [`Row`]. The puts that the
        /// request itself replaced or deleted are left out.
        cells: Vec<Cell>,
    },
}

impl Table {
    /// Returns a handle whose conditional writes use this request ID instead of a random one. Use it for one write.
    ///
    /// Any client can then repeat the write while the tablet [retains](Table::read_modify_write) the ID, and gets the
    /// first result. That holds across a switchover, but not across a forced failover, and an error only says that
    /// this call had no effect. A different write with the ID fails with `REQUEST_ID_REUSED`.
    pub fn with_request_id(&self, id: RequestId) -> Table {
        Table {
            request_id: Some(id),
            ..self.clone()
        }
    }

    fn wire_request_id(&self) -> Bytes {
        Bytes::copy_from_slice(&self.request_id.map_or_else(new_request_id, |id| id.0))
    }

    /// Applies `on_match` if any cell of the row matches the predicate, and `on_mismatch` otherwise. Returns whether it
    /// matched. Without a predicate, any cell matches.
    ///
    /// The operation is atomic and linearizable in the table's owner. Both mutations must be for `row`, and either may
    /// be empty. Retries work as for [`Table::read_modify_write`].
    ///
    /// A put with [`SERVER_TIMESTAMP`](crate::SERVER_TIMESTAMP) always becomes its column's newest value. A put with an
    /// explicit timestamp below the newest version fails with `TIMESTAMP_NOT_NEWEST`.
    pub async fn check_and_mutate(
        &self,
        row: impl AsRef<[u8]>,
        predicate: Option<Filter>,
        on_match: RowMutation,
        on_mismatch: RowMutation,
    ) -> Result<bool> {
        let row = Bytes::copy_from_slice(row.as_ref());
        if on_match.row() != &row || on_mismatch.row() != &row {
            return Err(other_row("check_and_mutate"));
        }
        let request = v1::CheckAndMutateRequest {
            table: self.name.to_string(),
            row,
            predicate: predicate.map(|filter| filter.to_wire()),
            on_match: on_match.to_wire(),
            on_mismatch: on_mismatch.to_wire(),
            if_unchanged: None,
            request_id: self.wire_request_id(),
            epoch: 0,
            commit_deadline_ms: 0,
            wait_for_peer_ms: self.wait_for_peer_ms(),
        };
        Ok(self.send_check(request).await?.matched)
    }

    /// Reads a row like [`Table::get_filtered`], but the read is linearizable, and runs in the region that runs the
    /// table's conditional writes. The read locks nothing.
    pub async fn get_for_update(&self, row: impl AsRef<[u8]>, filter: Filter) -> Result<Option<Row>> {
        let mut table = self.with_consistency(Consistency::Linearizable);
        let placement = self.placement(Idempotency::RequestId, self.shared.deadline()).await;
        // Reads follow a primary anyway, and unlike a pinned handle also through a failover.
        if matches!(placement.table.via, Via::Owner { mode, .. } if mode == ReplicationMode::ActiveActive) {
            table.region = Some(placement.table.region);
        }
        table.get_filtered(row, filter).await
    }

    /// Applies `mutation` only if a read of its row with `filter` would still return `read`: the same cells, with the
    /// same timestamps and values. Get `read` from [`Table::get_for_update`], because another region may lag.
    ///
    /// The operation is atomic and linearizable in the table's owner. An empty mutation only confirms the read. A put
    /// with [`SERVER_TIMESTAMP`](crate::SERVER_TIMESTAMP) becomes its column's newest version, and one with an explicit
    /// timestamp may be older. Retries work as for [`Table::read_modify_write`].
    ///
    /// ```no_run
    /// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// use tidemark_client::{Filter, RowMutation, SERVER_TIMESTAMP, Unchanged};
    /// let filter = Filter::new().columns([("m", "peak")]).latest(1);
    /// loop {
    ///     let read = table.get_for_update("pump", filter.clone()).await?;
    ///     let peak = read.as_ref().and_then(|row| row.float64("m", "peak")).unwrap_or(0.0);
    ///     let mutation = RowMutation::new("pump").put("m", "peak", SERVER_TIMESTAMP, peak.max(21.5));
    ///     if table.mutate_if_unchanged(filter.clone(), read.as_ref(), mutation).await? != Unchanged::Changed {
    ///         break;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn mutate_if_unchanged(
        &self,
        filter: Filter,
        read: Option<&Row>,
        mutation: RowMutation,
    ) -> Result<Unchanged> {
        if read.is_some_and(|read| read.key != *mutation.row()) {
            return Err(other_row("mutate_if_unchanged"));
        }
        let mut hash = CellsHash::default();
        for cell in read.iter().flat_map(|read| &read.cells) {
            let timestamp = cell.timestamp.as_micros();
            let (value_type, value) = match &cell.encoded {
                Some(stored) => (ValueType::Bytes, &**stored),
                None => (cell.value_type, &cell.value),
            };
            hash.include(&cell.family, &cell.qualifier, timestamp, value_type, value);
        }
        let request = v1::CheckAndMutateRequest {
            table: self.name.to_string(),
            row: mutation.row().clone(),
            predicate: Some(filter.to_wire()),
            if_unchanged: Some(v1::IfUnchanged {
                cells_hash: Bytes::copy_from_slice(&hash.0.to_le_bytes()),
                mutations: mutation.to_wire(),
            }),
            request_id: self.wire_request_id(),
            wait_for_peer_ms: self.wait_for_peer_ms(),
            ..v1::CheckAndMutateRequest::default()
        };
        let response = self.send_check(request).await?;
        if !response.matched {
            return Ok(Unchanged::Changed);
        }
        Ok(Unchanged::Applied {
            wrote: response.written.is_some(),
            cells: Row::from(response.written.unwrap_or_default()).cells,
        })
    }

    async fn send_check(&self, request: v1::CheckAndMutateRequest) -> Result<v1::CheckAndMutateResponse> {
        let compares_cells = request.if_unchanged.is_some();
        let attempt = |target: Target| {
            let request = request.clone();
            async move {
                let mut data = target.data();
                let rpc = |commit_deadline_ms| {
                    data.check_and_mutate(target.request(v1::CheckAndMutateRequest {
                        epoch: target.epoch,
                        commit_deadline_ms,
                        ..request
                    }))
                };
                let mut response = target.commit_deadline.send(target.timeout, rpc, |_| true).await?;
                target.apply_redirect(response.redirect.take());
                self.record_receipt(&target, response.peer.as_ref());
                if compares_cells && !response.matched {
                    self.refresh_types(&target);
                }
                Ok(response)
            }
        };
        self.shared
            .call(self.call(Some(&request.row), Idempotency::RequestId), attempt)
            .await
    }

    /// A view that has missed the change of a column's type decodes other cells than the server hashes, and no read
    /// would ever refresh it.
    fn refresh_types(&self, target: &Target) {
        if let Some(view) = &target.view {
            self.shared.mark_stale(view.region, &self.name, view.revision);
        }
    }

    /// Atomically adds to a counter and returns its new value. A counter is an `int64` column, or an untyped column
    /// that holds a decimal integer as text. A missing value counts as 0. Retries work as for
    /// [`Table::read_modify_write`].
    ///
    /// # Errors
    ///
    /// Fails with `NOT_A_COUNTER` or `COUNTER_OVERFLOW`, and then writes nothing.
    pub async fn increment(
        &self,
        row: impl AsRef<[u8]>,
        family: &str,
        qualifier: impl AsRef<[u8]>,
        by: i64,
    ) -> Result<i64> {
        let (family, qualifier) = (family.to_owned(), Bytes::copy_from_slice(qualifier.as_ref()));
        let rule = Rule::Increment { family, qualifier, by };
        let written = self.read_modify_write(row, vec![rule]).await?;
        let count = written.cells.first().and_then(|cell| cell.counter());
        count.ok_or_else(counter_missing)
    }

    /// Increments like [`Table::increment`], but uses the counter format of HBase and Bigtable: an untyped column holds
    /// 8 big-endian bytes, and the sum wraps around. A value of any other length fails with `NOT_A_COUNTER`.
    pub async fn increment_binary(
        &self,
        row: impl AsRef<[u8]>,
        family: &str,
        qualifier: impl AsRef<[u8]>,
        amount: i64,
    ) -> Result<i64> {
        let rule = Rule::IncrementBinary {
            family: family.to_owned(),
            qualifier: Bytes::copy_from_slice(qualifier.as_ref()),
            amount,
        };
        let written = self.read_modify_write(row, vec![rule]).await?;
        let count = written.cells.first().and_then(|cell| cell.value[..].try_into().ok());
        count.map(i64::from_be_bytes).ok_or_else(counter_missing)
    }

    /// Appends to or increments cells of one row, and returns the new cells. The operation is atomic and linearizable
    /// in the table's owner, which is the only region of a replicated table that runs it.
    ///
    /// # Retries
    ///
    /// After a lost response, the client retries with the same request ID, so the write is applied once, also
    /// across a switchover. It returns an unknown outcome if a forced failover comes in between, because the new owner
    /// may lack the request ID, or five minutes after the first lost response.
    ///
    /// A tablet retains the request IDs of its last 100,000 conditional writes. A retry that arrives after more than
    /// that has no effect, and the outcome is unknown.
    pub async fn read_modify_write(&self, row: impl AsRef<[u8]>, rules: Vec<Rule>) -> Result<Row> {
        let row = Bytes::copy_from_slice(row.as_ref());
        let request = v1::ReadModifyWriteRequest {
            table: self.name.to_string(),
            row: row.clone(),
            rules: rules.into_iter().map(wire_rule).collect(),
            request_id: self.wire_request_id(),
            epoch: 0,
            commit_deadline_ms: 0,
            wait_for_peer_ms: self.wait_for_peer_ms(),
        };
        let attempt = |target: Target| {
            let request = request.clone();
            async move {
                let mut data = target.data();
                let rpc = |commit_deadline_ms| {
                    data.read_modify_write(target.request(v1::ReadModifyWriteRequest {
                        epoch: target.epoch,
                        commit_deadline_ms,
                        ..request
                    }))
                };
                let response = target.commit_deadline.send(target.timeout, rpc, |_| true).await?;
                target.apply_redirect(response.redirect);
                self.record_receipt(&target, response.peer.as_ref());
                Ok(response.row.unwrap_or_default())
            }
        };
        let written = self
            .shared
            .call(self.call(Some(&row), Idempotency::RequestId), attempt)
            .await?;
        Ok(Row::from(written))
    }
}

fn other_row(operation: &str) -> ClientError {
    let message = format!("{operation} can only mutate the row that it checks");
    ClientError::new(ErrorKind::InvalidArgument, Reason::RequestInvalid, message)
}

fn counter_missing() -> ClientError {
    tidemark_base::Error::internal("the response to an increment has no counter").into()
}

fn wire_rule(rule: Rule) -> v1::ReadModifyWriteRule {
    use v1::read_modify_write_rule::Rule as R;
    let (family, qualifier, rule) = match rule {
        Rule::Append {
            family,
            qualifier,
            value,
        } => (family, qualifier, R::Append(value)),
        Rule::Increment { family, qualifier, by } => (family, qualifier, R::Increment(by)),
        Rule::IncrementBinary {
            family,
            qualifier,
            amount,
        } => (family, qualifier, R::IncrementBinary(amount)),
    };
    v1::ReadModifyWriteRule {
        family,
        qualifier,
        rule: Some(rule),
    }
}
