//! The async task of one stream: executes the steps that [`crate::ship::stream_core`] chooses and publishes its status.
//!
//! One `select!` holds everything that can wake it: a response, a finished feed read or peek, a persisted position, a
//! feed change, pause or stop, and a timer.

use crate::link::rollback;
use crate::memory::TableMemory;
use crate::protocol::{PeerLink, RegionIdentity, Ship, Shipped};
use crate::settings::ReplicationSettings;
use crate::settings::SHIP_BATCH_MEMORY_BYTES_MAX;
use crate::ship::feed_reader::{self, FeedRead, Peeked};
use crate::ship::pace::{ActiveStreams, Pace};
use crate::ship::stream_core::{FeedEnd, Step, StreamCore, StreamStart};
use crate::ship::stream_view::StreamView;
use crate::ship::window::Message;
use crate::status::cause::Cause;
use crate::status::lag::millis;
use crate::status::metrics::ReplicationMetrics;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::backoff::with_jitter;
use tidemark_base::{Hlc, RegionId, Result, TableId};
use tidemark_catalog::{Catalog, RolledBack, TableRecord};
use tidemark_runtime::{CancellationToken, ClockAnchor, Permit, RngSource, SharedClock};
use tidemark_tablet::{PeerProgress, ReplicationState, Tablet};
use tokio::sync::watch;

/// The parameters and dependencies of a stream.
pub struct StreamDeps {
    /// The tablet, led here.
    pub tablet: Tablet,
    /// The Raft term in which this node leads it.
    pub term: u64,
    /// This region.
    pub from: RegionIdentity,
    /// Where a rollback is recorded.
    pub catalog: Catalog,
    /// Why the stream must not ship, if it must not.
    pub halted: Option<Cause>,
    /// Name of the table.
    pub table: String,
    /// Name of the peer.
    pub peer: String,
    /// The peer's region ID.
    pub peer_region: RegionId,
    /// The table's ID at the peer.
    pub peer_table: TableId,
    /// The link's token.
    pub token: u64,
    /// The link's ID in the schema.
    pub link_number: u64,
    /// When the link was created.
    pub linked_at_ms: u64,
    /// The connection to the peer.
    pub link: Arc<dyn PeerLink>,
    /// Limits and timeouts.
    pub settings: Arc<ReplicationSettings>,
    /// The table's memory for batches to this peer.
    pub memory: TableMemory,
    /// How many of the node's streams carry rows.
    pub active: ActiveStreams,
    /// Wall and monotonic clocks.
    pub clock: SharedClock,
    /// Randomness for retry jitter.
    pub rng_source: RngSource,
    /// Counters of shipped rows and bytes.
    pub metrics: Arc<ReplicationMetrics>,
    /// True while the link is paused.
    pub paused: watch::Receiver<bool>,
    /// Where the stream publishes its status.
    pub view: Arc<Mutex<StreamView>>,
    /// Stops the stream.
    pub stop: CancellationToken,
}

type Read = (std::result::Result<FeedRead, String>, Option<Permit>, Duration);

/// In-flight operations: at most one of each kind, except messages, which the window limits.
struct Running {
    sends: FuturesUnordered<BoxFuture<'static, (u64, Result<Shipped>)>>,
    read: Option<BoxFuture<'static, Read>>,
    peek: Option<BoxFuture<'static, std::result::Result<Peeked, String>>>,
    ack: Option<BoxFuture<'static, Option<u64>>>,
}

/// Runs a stream until it is stopped. In-flight operations are then dropped; all of them can be retried.
pub async fn run(deps: StreamDeps) {
    let mut feed = deps.tablet.watch_replication();
    let mut paused = deps.paused.clone();
    let link = LinkStart {
        peer: deps.peer_region,
        number: deps.link_number,
        linked_at_ms: deps.linked_at_ms,
    };
    let mut core = initial_core(&deps.tablet, link, deps.settings.clone(), deps.clock.monotonic());
    if let Some(cause) = &deps.halted {
        core.halt(cause.clone());
    }
    let acked_seq = core.window().acked_seq();
    let mut pace = Pace::new(deps.active.clone(), feed.borrow().rows_applied);
    let mut running = Running {
        sends: FuturesUnordered::new(),
        read: None,
        peek: None,
        ack: None,
    };
    let tablet = deps.tablet.descriptor().tablet;
    tracing::debug!(table = deps.table, peer = deps.peer, %tablet, acked_seq, "stream started");
    loop {
        refresh_inputs(&deps, &mut core, &mut pace, &mut feed, &mut paused);
        if core.is_outdated() {
            // The shipper restarts the stream from the persisted position.
            return;
        }
        if deps.tablet.is_retired() {
            return;
        }
        let wait = start_steps(&deps, &mut core, &mut running);
        publish_view(&deps, &core);
        report_progress(&deps, &core);
        let tick = until_refresh(&deps, &core);
        let sleep = wait.map_or(tick, |wait| wait.clamp(Duration::from_millis(1), tick));
        tokio::select! {
            _ = deps.stop.cancelled() => return,
            Some((first_seq, response)) = running.sends.next(), if !running.sends.is_empty() => {
                if let Some(side) = rollback::detect(&deps.tablet, core.last_seq(), &response).await {
                    core.halt(Cause::rolled_back(side, &deps.from.name, &deps.peer));
                    publish_view(&deps, &core);
                    return record_rollback(&deps, side).await;
                }
                on_send_finished(&deps, &mut core, first_seq, response);
            }
            read = pending(&mut running.read) => on_read_finished(&deps, &mut core, &mut running, read),
            peeked = pending(&mut running.peek) => match peeked {
                Ok(peeked) => core.on_peek_done(peeked.found, peeked.to_seq, deps.clock.monotonic()),
                Err(_) => core.on_peek_failed(),
            },
            written = pending(&mut running.ack) => core.on_ack_done(written, deps.clock.monotonic()),
            changed = feed.changed() => if changed.is_err() { return },
            changed = paused.changed() => if changed.is_err() { return },
            _ = tokio::time::sleep(sleep) => {}
        }
    }
}

/// Time until the stream refreshes its status. The idle streams of a node do so together, and less often.
fn until_refresh(deps: &StreamDeps, core: &StreamCore) -> Duration {
    if !core.is_idle() {
        return Duration::from_millis(deps.settings.reconcile_interval_ms);
    }
    let interval_ms = deps.settings.heartbeat_interval_ms;
    Duration::from_millis(interval_ms - millis(deps.clock.monotonic()) % interval_ms)
}

/// Marks the link, retrying until the stream is stopped. The shipper then replaces the stream with a halted one.
async fn record_rollback(deps: &StreamDeps, side: RolledBack) {
    let marking = async {
        while !rollback::mark(&deps.catalog, &deps.table, &deps.peer, deps.link_number, side).await {
            tokio::time::sleep(Duration::from_millis(deps.settings.retry_delay_max_ms)).await;
        }
    };
    deps.stop.run_until_cancelled(marking).await;
}

/// The link on which a stream starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkStart {
    pub(crate) peer: RegionId,
    pub(crate) number: u64,
    pub(crate) linked_at_ms: u64,
}

/// Builds a stream's initial state from the tablet's persisted replication state.
pub(crate) fn initial_core(
    tablet: &Tablet,
    link: LinkStart,
    settings: Arc<ReplicationSettings>,
    now: Duration,
) -> StreamCore {
    let (state, peer) = (tablet.replication_state(), &link.peer);
    let start = StreamStart {
        acked_seq: state.acked.get(peer).copied(),
        acked_hlc: state.acked_hlc.get(peer).copied().unwrap_or(Hlc::MIN),
        quarantine: state.acked_quarantine.get(peer).copied().unwrap_or_default(),
        linked_at_ms: link.linked_at_ms,
    };
    let mut core = StreamCore::new(settings, start, now);
    core.set_schema_known(schema_has_link(tablet, link.peer, link.number));
    core.on_feed_end(feed_end(&state, link.peer), now);
    core
}

fn schema_has_link(tablet: &Tablet, peer: RegionId, link: u64) -> bool {
    tablet.schema().is_some_and(|schema| schema.link(peer) == Some(link))
}

fn feed_end(state: &ReplicationState, peer: RegionId) -> FeedEnd {
    FeedEnd {
        last_seq: state.feed_last_seq,
        last_rows_seq: state.last_rows_seq,
        persisted_seq: state.acked.get(&peer).copied(),
    }
}

/// Awaits the future in `slot` and clears the slot. Never completes if the slot is empty.
async fn pending<T>(slot: &mut Option<BoxFuture<'static, T>>) -> T {
    match slot {
        Some(future) => {
            let value = future.await;
            *slot = None;
            value
        }
        None => std::future::pending().await,
    }
}

fn refresh_inputs(
    deps: &StreamDeps,
    core: &mut StreamCore,
    pace: &mut Pace,
    feed: &mut watch::Receiver<Arc<ReplicationState>>,
    paused: &mut watch::Receiver<bool>,
) {
    let now = deps.clock.monotonic();
    let state = feed.borrow_and_update().clone();
    core.set_schema_known(schema_has_link(&deps.tablet, deps.peer_region, deps.link_number));
    pace.observe(state.rows_applied, now);
    let view = deps.catalog.view();
    let table = view.table_by_id(deps.tablet.descriptor().table);
    let max_rpo_ms = table.map_or(u64::MAX, TableRecord::rpo_limit_ms);
    core.set_pace(pace.linger(deps.settings.ship_linger(), max_rpo_ms), pace.stretch());
    core.set_expedited(deps.tablet.expedited_seq());
    deps.tablet.stretch_closed_timestamp_interval(pace.stretch());
    core.set_paused(*paused.borrow_and_update());
    core.on_feed_end(feed_end(&state, deps.peer_region), now);
    core.on_clock(ClockAnchor::now(&deps.clock));
}

/// Starts every step that is due. Returns the time until the next one.
fn start_steps(deps: &StreamDeps, core: &mut StreamCore, running: &mut Running) -> Option<Duration> {
    loop {
        let now = deps.clock.monotonic();
        match core.next(now) {
            Step::Send(mut ship) => {
                core.set_lag(&mut ship, deps.clock.now_ms(), now);
                send(deps, core, running, *ship);
            }
            Step::Read {
                from_seq,
                fresh,
                bytes_max,
            } => running.read = Some(start_read(deps, skip_to_link(deps, from_seq), fresh, bytes_max)),
            Step::Peek { from_seq } => {
                let (tablet, from_seq) = (deps.tablet.clone(), skip_to_link(deps, from_seq));
                running.peek = Some(Box::pin(blocking(move || feed_reader::peek(&tablet, from_seq))));
            }
            Step::Ack(seq, quarantine) => {
                let (tablet, peer, link) = (deps.tablet.clone(), deps.peer_region, deps.link_number);
                running.ack = Some(Box::pin(async move {
                    match tablet.acknowledge_feed(peer, link, seq, quarantine).await {
                        Ok(()) => Some(seq),
                        Err(error) => {
                            let tablet = tablet.descriptor().tablet;
                            tracing::debug!(%tablet, %error, "cannot persist the acknowledged position; will retry");
                            None
                        }
                    }
                }));
            }
            Step::Wait(until) => return until.map(|until| until.saturating_sub(now)),
        }
    }
}

/// Skips the records that predate the link. The peer may have deleted their cells, and the copy covers them (INV-51).
fn skip_to_link(deps: &StreamDeps, seq: u64) -> u64 {
    let state = deps.tablet.replication_state();
    seq.max(state.feed_start.get(&deps.peer_region).copied().unwrap_or(0))
}

fn start_read(deps: &StreamDeps, from_seq: u64, fresh: bool, bytes_max: usize) -> BoxFuture<'static, Read> {
    let (tablet, memory, clock) = (deps.tablet.clone(), deps.memory.clone(), deps.clock.clone());
    Box::pin(async move {
        // Reserve the maximum batch size, because the next record's size is unknown; the excess is released after the
        // read. Waiting cannot deadlock: this stream's other messages complete without reserving more. The settings
        // guarantee that the budget fits one such batch. If it did not, reading without a permit beats stalling.
        let permit = memory.acquire(SHIP_BATCH_MEMORY_BYTES_MAX).await.ok();
        let read = blocking(move || feed_reader::read_batch(&tablet, from_seq, fresh, bytes_max)).await;
        (read, permit, clock.monotonic())
    })
}

async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> std::result::Result<T, String> + Send + 'static,
) -> std::result::Result<T, String> {
    match tidemark_runtime::spawn_blocking(job).await {
        Ok(result) => result,
        Err(error) => Err(format!("the feed reader task failed: {error}")),
    }
}

fn on_read_finished(deps: &StreamDeps, core: &mut StreamCore, running: &mut Running, read: Read) {
    let (result, permit, read_at) = read;
    let Some(first_seq) = core.on_read_returned() else {
        return;
    };
    let now = deps.clock.monotonic();
    match result {
        Ok(FeedRead::Batch(batch)) => {
            let ship = Ship {
                from: deps.from.clone(),
                table: deps.table.clone(),
                from_table: deps.tablet.descriptor().table,
                to_table: deps.peer_table,
                token: deps.token,
                tablet: deps.tablet.descriptor().tablet,
                range: deps.tablet.descriptor().range.clone(),
                first_seq,
                last_seq: batch.last_seq,
                acked_seq: core.window().acked_seq(),
                prev_hlc: core.window().last_hlc(),
                codec: batch.codec,
                records: batch.records,
                records_bytes: batch.records_bytes,
                lag_ms: 0,
                lag_exact: false,
                lag_at_ms: 0,
                unacked_lag_ms: 0,
            };
            let memory = permit.map(|mut permit| {
                permit.shrink_to(batch.records_bytes as usize);
                Arc::new(permit)
            });
            let message = Message {
                ship,
                rows: batch.rows,
                oldest_rows_ms: batch.oldest_rows_ms,
                closed_hlc: batch.closed_hlc,
                closed_ms: batch.closed_ms,
                read_at,
                seen_at: read_at,
                memory,
            };
            let ship = core.on_read_batch(message, batch.full, deps.clock.now_ms(), now);
            send(deps, core, running, ship);
        }
        Ok(FeedRead::Empty) => core.on_read_empty(now),
        // No data is lost: a newer leader, or this stream's predecessor in the same term, shipped the records and
        // trimmed the feed. This stream is about to be stopped.
        Ok(FeedRead::Trimmed { .. }) if !leads_in(&deps.tablet, deps.term) || persisted_seq(deps) >= first_seq => {
            core.on_read_empty(now);
        }
        Ok(FeedRead::Trimmed { first_seq }) => {
            tracing::error!(
                table = deps.table,
                peer = deps.peer,
                first_seq,
                "the feed was trimmed past the peer's position"
            );
            core.on_feed_trimmed(first_seq);
        }
        // This stream is about to be stopped. Usually the tablet was closed during the read. Log it anyway: a failing
        // disk also costs a node its leaderships, and might otherwise go unnoticed until the node leads again.
        Err(why) if !leads_in(&deps.tablet, deps.term) => {
            tracing::warn!(table = deps.table, peer = deps.peer, %why, "feed read failed after losing leadership");
            core.on_read_empty(now);
        }
        Err(why) => {
            tracing::error!(table = deps.table, peer = deps.peer, %why, "the feed cannot be read");
            core.on_read_failed(why, now);
        }
    }
}

/// The peer's acknowledged position, as persisted by the tablet.
fn persisted_seq(deps: &StreamDeps) -> u64 {
    let state = deps.tablet.replication_state();
    state.acked.get(&deps.peer_region).copied().unwrap_or(0)
}

/// True while this node leads the tablet in `term`.
fn leads_in(tablet: &Tablet, term: u64) -> bool {
    let status = tablet.group().status();
    tablet.is_leader() && status.term == term
}

fn send(deps: &StreamDeps, core: &StreamCore, running: &Running, mut ship: Ship) {
    let leadership = deps.tablet.group().leadership();
    let unconfirmed = if leadership.is_leader() && !deps.tablet.is_retired() {
        leadership.unconfirmed
    } else {
        Duration::MAX
    };
    core.bound_lag_if_unconfirmed(&mut ship, unconfirmed, deps.clock.now_ms());
    let sends = core.window().message(ship.first_seq).map_or(1, |(_, sends)| sends);
    deps.metrics
        .record_send(&deps.table, &deps.peer, ship.records.len() as u64, sends);
    let link = deps.link.clone();
    let timeout = deps.settings.ship_timeout();
    let sending = async move { (ship.first_seq, link.ship(ship, timeout).await) };
    running.sends.push(Box::pin(sending));
}

fn on_send_finished(deps: &StreamDeps, core: &mut StreamCore, first_seq: u64, response: Result<Shipped>) {
    let now = deps.clock.monotonic();
    let response = match response {
        Ok(shipped) if shipped.clock_quarantine => {
            let cause = Cause::ClockQuarantine(shipped.cause);
            let delay = Duration::from_millis(deps.settings.retry_delay_max_ms);
            Err((cause, delay))
        }
        Ok(shipped) => Ok(shipped),
        Err(error) => Err(core.classify_error(&error)),
    };
    match response {
        Ok(shipped) => {
            // INV-82: before the acknowledgement, which would otherwise confirm a late write.
            deps.tablet
                .report_promotion(deps.peer_region, deps.link_number, shipped.late_below, shipped.promoted);
            let advance = core.on_response(first_seq, &shipped, now);
            deps.metrics.record_shipped(&deps.table, &deps.peer, advance.rows);
        }
        Err((cause, delay)) => {
            let earlier = core.cause();
            core.on_send_failed(first_seq, cause, now + with_jitter(delay, deps.rng_source.fraction()));
            if let Some(cause) = core.cause()
                && Some(&cause) != earlier.as_ref()
            {
                tracing::warn!(
                    table = deps.table, peer = deps.peer, tablet = %deps.tablet.descriptor().tablet,
                    cause = %cause.message(&deps.peer), "shipping failed; will retry"
                );
            }
        }
    }
}

/// Tells the tablet what the peer has, for `max-rpo` and for writes that wait for it.
fn report_progress(deps: &StreamDeps, core: &StreamCore) {
    let (view, lag) = (deps.catalog.view(), core.lag_state());
    let table = view.table_by_id(deps.tablet.descriptor().table);
    let copying = table.and_then(|table| Some(table.links.get(&deps.peer)?.is_bootstrapping(table)));
    let quarantined = lag.rows_quarantined > 0;
    let is_known = core.has_response() && !lag.acked_in_doubt && !quarantined;
    let progress = PeerProgress {
        confirmed_seq: is_known.then(|| core.window().acked_seq()),
        lag: Duration::from_millis(lag.lag(deps.clock.now_ms(), deps.clock.monotonic()).ms),
        copying: copying.unwrap_or(false),
        quarantined,
        discarded_ms: core.discarded_ms(),
    };
    deps.tablet
        .report_progress(deps.peer_region, deps.link_number, progress);
}

fn publish_view(deps: &StreamDeps, core: &StreamCore) {
    let acked_seq = core.window().acked_seq();

    let mut view = deps.view.lock();
    view.paused = core.paused();
    view.idle = core.is_idle();
    view.cause = core.cause();
    view.lag_state = core.lag_state();
    view.acked_seq = acked_seq;
    view.last_seq = core.last_seq();
    view.acknowledged_ms = core.acknowledged_ms();
    view.has_response = core.has_response();
    view.updated_at = deps.clock.monotonic();
}
