//! [`Coalescer`]: merges concurrent writes of single rows to one tablet into one request (ADR 47).
//!
//! ```text
//! row a ──▶ request ────────────▶ response
//! row b ──────┐                       ├─▶ request with b, c and d ───▶ a response for each
//! row c ──────┼─ wait for that ───────┘
//! row d ──────┘
//! ```
//! Only first attempts are merged. A row keeps its request's ID and is retried alone, which the tablet
//! recognises like a partial retry of any batch (INV-23). That needs distinct keys, and a row has the request ID only
//! if it was in the request.

use crate::error::Failure;
use crate::rpc::outbox::write_alone;
use crate::rpc::request_id::new_request_id;
use crate::rpc::target::Target;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidemark_base::{BatchBuilder, MutationRef, PackedBatch, RowRef, TimestampRange};
use tidemark_proto::v1;
use tokio::sync::OwnedMutexGuard;

/// How long a request in flight holds back the next.
const HOLD_MAX: Duration = Duration::from_millis(25);
/// A tablet remembers this many separate retries of one request ID.
const ROWS_MAX: usize = 64;
/// A larger row gets its own request, whose cost is small beside that of its cells.
const ROW_EXPANDED_BYTES_MAX: usize = 16 << 10;
/// A tablet forgets the ID of a request with an invalid row. A device whose clock is wrong must not cause that.
const TIMESTAMP_SPREAD_MAX_MICROS: u64 = 600_000_000;

type Outcome = Result<v1::WriteResponse, Failure>;
type Response = BoxFuture<'static, Outcome>;
/// Whoever sets it first decides whether the row is in a merged request: that request, or the attempt as it ends.
type RequestId = Arc<OnceLock<Bytes>>;

/// The single-row writes of one client to one tablet.
#[derive(Default)]
pub(crate) struct Coalescer {
    turn: Turn,
    /// The newest merged request. Any of its callers drives it, and it is cancelled when the last one leaves.
    next: Mutex<Option<(Collected, WeakShared<Response>)>>,
}

impl std::fmt::Debug for Coalescer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coalescer").finish_non_exhaustive()
    }
}

/// Held by the request in flight, until it ends or another has waited for [`HOLD_MAX`].
#[derive(Clone, Default)]
struct Turn(Arc<Mutex<Arc<tokio::sync::Mutex<()>>>>);

impl Turn {
    fn try_take(&self) -> Option<OwnedMutexGuard<()>> {
        self.0.lock().clone().try_lock_owned().ok()
    }

    async fn take(&self) -> Option<OwnedMutexGuard<()>> {
        let current = self.0.lock().clone();
        let taken = tokio::time::timeout(HOLD_MAX, current.lock_owned()).await;
        taken.ok().or_else(|| {
            *self.0.lock() = Arc::default();
            self.try_take()
        })
    }
}

/// `None` once the request has been sent.
type Collected = Arc<Mutex<Option<Merged>>>;

/// A request that still takes rows.
struct Merged {
    address: Arc<str>,
    /// The request of the first row.
    request: v1::WriteRequest,
    rows: Vec<Member>,
}

struct Member {
    key: Bytes,
    timestamps: TimestampRange,
    batch: PackedBatch,
    commit_deadline_ms: u64,
    request_id: RequestId,
}

impl Member {
    fn new(batch: &PackedBatch, commit_deadline_ms: u64, request_id: RequestId) -> Option<Member> {
        let RowRef::Mutation { row, mutations } = batch.rows().next()? else {
            return None;
        };
        let timestamps = mutations.map(|mutation| match mutation {
            MutationRef::Put { timestamp, .. } => TimestampRange::one(timestamp),
            MutationRef::Delete { timestamps, .. } => timestamps,
        });
        Some(Member {
            key: Bytes::copy_from_slice(row),
            timestamps: timestamps.reduce(TimestampRange::hull)?,
            batch: batch.clone(),
            commit_deadline_ms,
            request_id,
        })
    }

    fn may_share_with(&self, other: &Member) -> bool {
        let both = self.timestamps.hull(other.timestamps);
        self.key != other.key && both.to.abs_diff(both.from) <= TIMESTAMP_SPREAD_MAX_MICROS
    }
}

impl Merged {
    /// Builds the request from the rows whose attempts still wait, and returns it with their positions in `rows`.
    fn close(self) -> tidemark_base::Result<(v1::WriteRequest, Vec<u32>)> {
        let (mut request, mut builder, mut positions) = (self.request, BatchBuilder::default(), Vec::new());
        (request.request_id, request.commit_deadline_ms) = (Bytes::copy_from_slice(&new_request_id()), u64::MAX);
        for (position, member) in (0..).zip(self.rows) {
            if member.request_id.set(request.request_id.clone()).is_ok()
                && let Some(RowRef::Mutation { row, mut mutations }) = member.batch.rows().next()
            {
                builder.begin_row(row)?;
                mutations.try_for_each(|mutation| builder.push(mutation))?;
                builder.end_row()?;
                // INV-22: no row may commit after the deadline of its own attempt.
                request.commit_deadline_ms = request.commit_deadline_ms.min(member.commit_deadline_ms);
                positions.push(position);
            }
        }
        request.packed = builder.finish().map(|batch| batch.bytes().clone()).unwrap_or_default();
        Ok((request, positions))
    }
}

impl Coalescer {
    /// Adds a row to the request that waits for its turn, or starts one. Returns the row's position and the response
    /// for all rows, unless the row must be sent alone.
    fn join(&self, target: &Target, request: &v1::WriteRequest, member: Member) -> Option<(u32, Shared<Response>)> {
        let mut next = self.next.lock();
        if let Some((collected, response)) = &*next
            && let Some(response) = response.upgrade()
            && let Some(merged) = collected.lock().as_mut()
            && merged.rows.len() < ROWS_MAX
            && (&merged.address, merged.request.epoch) == (&target.address, request.epoch)
        {
            let position = merged.rows.len() as u32;
            let may_join = merged.rows.iter().all(|other| member.may_share_with(other));
            return may_join
                .then(|| merged.rows.push(member))
                .map(|()| (position, response));
        }
        let collected = Arc::new(Mutex::new(Some(Merged {
            address: target.address.clone(),
            request: request.clone(),
            rows: vec![member],
        })));
        let response = send_in_turn(self.turn.clone(), target.clone(), collected.clone());
        let response = response.boxed().shared();
        *next = response.downgrade().map(|response| (collected, response));
        Some((0, response))
    }
}

/// The failures in the response are indexed by the rows' positions.
async fn send_in_turn(turn: Turn, target: Target, collected: Collected) -> Outcome {
    let _turn = turn.take().await;
    let merged = collected.lock().take().expect("only this function takes the request");
    let (request, positions) = merged.close().map_err(|error| Failure::local(error.into()))?;
    let mut response = write_alone(&target, request).await?;
    for failure in &mut response.failures {
        failure.index = positions.get(failure.index as usize).copied().unwrap_or(u32::MAX);
    }
    Ok(response)
}

/// The attempts of one idempotent mutation.
#[derive(Default)]
pub(crate) struct SingleWrite(RequestId);

/// Withdraws a row from a request that has not been sent, so that it cannot follow its caller's next write.
struct Withdrawal<'a>(&'a SingleWrite);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        self.0.request_id();
    }
}

impl SingleWrite {
    fn request_id(&self) -> &Bytes {
        self.0.get_or_init(|| Bytes::copy_from_slice(&new_request_id()))
    }

    /// Sends an attempt. `request` holds `batch`, which has one row, and no request ID.
    pub(crate) async fn send(&self, target: &Target, batch: &PackedBatch, mut request: v1::WriteRequest) -> Outcome {
        let may_merge = self.0.get().is_none()
            && request.wait_for_peer_ms.is_none()
            && batch.expanded_bytes() <= ROW_EXPANDED_BYTES_MAX;
        let tablet = target.view.as_ref().zip(target.tablet).filter(|_| may_merge);
        let coalescer = tablet.map(|(view, at)| &view.tablets[at].coalescer);
        let turn = coalescer.and_then(|coalescer| coalescer.turn.try_take());
        let join = |coalescer: &Coalescer| {
            let member = Member::new(batch, request.commit_deadline_ms, self.0.clone())?;
            coalescer.join(target, &request, member)
        };
        if let Some((position, response)) = coalescer.filter(|_| turn.is_none()).and_then(join) {
            let _withdrawal = Withdrawal(self);
            match response.await {
                Ok(response) => return Ok(part_of(response, position)),
                Err(failure) if failure.may_have_effect() || failure.error.kind().is_retryable() => {
                    return Err(failure);
                }
                // Another row may be the reason.
                Err(_) => {}
            }
        }
        request.request_id = self.request_id().clone();
        write_alone(target, request).await
    }
}

/// The response that the row at `position` would have got alone.
fn part_of(mut response: v1::WriteResponse, position: u32) -> v1::WriteResponse {
    response.failures.retain(|failure| failure.index == position);
    response.failures.iter_mut().for_each(|failure| failure.index = 0);
    response.rows_written = u32::from(response.failures.is_empty());
    response
}
