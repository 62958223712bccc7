//! How [`ApplyContext`] stores and evicts request IDs, in the same write batch as the rows that they protect.

use super::ApplyContext;
use crate::apply::batch_request_ids::{self, KeyInterval, Origin, WrittenInterval};
use crate::apply::fingerprint::Fingerprint;
use crate::apply::idempotency::{self, RequestId, RequestIdParams, StoredResponse};
use crate::peer::write_request_id::ConditionalRequestId;
use crate::state_keys::PREFIX_EVICTED;
use bytes::Bytes;
use tidemark_base::{CommitTs, PackedBatch, RowRef};

impl ApplyContext<'_> {
    /// Stores the response for a request ID and evicts old request IDs.
    pub(crate) fn store_response(
        &mut self,
        request_id_params: &RequestIdParams,
        request: u64,
        now_ms: u64,
        response: &Bytes,
    ) {
        let order = self.state.request_ids.next_order();
        let stored_response = StoredResponse {
            order,
            expiry_ms: request_id_params.expiry_ms,
            request,
            response: response.clone(),
        };
        self.batch.put_state(
            &idempotency::key(&request_id_params.request_id),
            &stored_response.encode(),
        );
        self.state
            .request_ids
            .insert(request_id_params.request_id, order, request_id_params.expiry_ms);
        self.evict_request_ids(now_ms, request_id_params.request_ids_max as usize);
    }

    /// Stores the request ID of a peer's conditional write of `row`, unless it has expired or is known.
    pub(crate) fn store_remote_response(&mut self, request_id: &ConditionalRequestId, row: &RowRef<'_>) {
        let now_ms = self.state.apply_state.hlc_max.ms();
        if request_id.params.expiry_ms > now_ms && !self.state.request_ids.contains(&request_id.params.request_id) {
            self.store_response(
                &request_id.params,
                request_id.request,
                now_ms,
                &request_id.response(row),
            );
        }
    }

    /// Records that the tablet holds all rows of a request ID's batch between the smallest and the greatest key of
    /// `batch`, which was committed at `first`. A backlog from a peer is too old to be retried, and is not recorded.
    pub(crate) fn store_batch_request_id(
        &mut self,
        request_id: RequestId,
        first: CommitTs,
        batch: &PackedBatch,
        origin: Option<Origin>,
    ) {
        let expiry_ms = first.ms().saturating_add(batch_request_ids::RETENTION_MS);
        if expiry_ms <= self.state.apply_state.hlc_max.ms() {
            return;
        }
        let Some(keys) = KeyInterval::of(batch.rows()) else {
            return;
        };
        let written = WrittenInterval {
            request_id,
            expiry_ms,
            keys,
            fingerprint: Fingerprint::of(batch.rows()),
            origin,
        };
        if let Some(order) = self.state.batch_request_ids.order_for(&written) {
            self.batch.put_state(&batch_request_ids::key(order), &written.encode());
            self.state.batch_request_ids.insert(order, written);
        }
    }

    /// Evicts batch request IDs by log time and size. Only commands that are proposed anyway call this, so that an idle
    /// tablet stays idle.
    pub(crate) fn evict_batch_request_ids(&mut self) {
        for order in self.state.batch_request_ids.evict(self.state.apply_state.hlc_max.ms()) {
            self.batch.delete_state(&batch_request_ids::key(order));
        }
    }

    /// Evicts expired request IDs, and the oldest request IDs beyond `request_ids_max`.
    pub(crate) fn evict_request_ids(&mut self, now_ms: u64, request_ids_max: usize) {
        let period = self.state.apply_state.hlc_max.ms() / idempotency::EVICTED_PERIOD_MS;
        for request_id in self.state.request_ids.evict(now_ms, request_ids_max) {
            let previous = self.state.apply_state.evicted_period.replace(period);
            if previous.is_some_and(|previous| previous < period) {
                let oldest_kept = idempotency::evicted_key(period - 1, &RequestId::default());
                self.batch.delete_states(PREFIX_EVICTED, &oldest_kept);
            }
            self.batch.delete_state(&idempotency::key(&request_id));
            self.batch
                .put_state(&idempotency::evicted_key(period, &request_id), &[]);
        }
    }
}
