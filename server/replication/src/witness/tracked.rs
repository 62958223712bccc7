//! [`Tracked`]: what a node remembers of one table, within one epoch and one witness. Times are monotonic.

use super::DOUBT_AFTER;
use super::decide::{EarlierWrites, Fenced, Inputs, PeerState, SILENCE_MAX, Sighting, Step, gives_way};
use super::lease::{Fence, Held, Reading};
use super::record::{Region, gives_lease, shows_rollback};
use super::store::{Outcome, folder_of};
use futures::future::AbortHandle;
use std::time::Duration;
use tidemark_catalog::{CatalogView, Impairment, Ownership, Phase, Protection, TableRecord, Witness, WitnessRecord};

/// The time from one read of the record to the next. The short interval applies while a lease or a takeover depends on
/// the record, and the long one otherwise.
const READ_INTERVAL_SHORT: Duration = Duration::from_millis(300);
const READ_INTERVAL_LONG: Duration = Duration::from_secs(2);
/// The time from one mark of a standby to the next: `MARK_INTERVAL` after a success, and `MARK_RETRY` after a failure.
const MARK_INTERVAL: Duration = Duration::from_secs(20);
const MARK_RETRY: Duration = Duration::from_secs(1);
/// How long a lag must last to count. A new leader overestimates it at first.
const LAG_GRACE: Duration = Duration::from_millis(400);
/// A shorter loss of contact may be an election.
const CUT_OFF_MIN: Duration = Duration::from_secs(10);
/// Writes count as a steady stream if they go on for `STREAM_MIN`, without a gap of `STREAM_GAP_MAX`.
const STREAM_MIN: Duration = Duration::from_secs(10);
const STREAM_GAP_MAX: Duration = Duration::from_secs(5);
/// After slowness has moved a table, it does not move it again for this long.
const SWING_PAUSE_MS: u64 = 3_600_000;
/// A longer error of a witness is cut.
const ERROR_CHARS_MAX: usize = 400;

/// What a [`Tracked`] belongs to. Anything that was requested under another key is discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) folder: String,
    pub(super) epoch: u32,
    pub(super) is_owner: bool,
    pub(super) witness: Witness,
    pub(super) peer: String,
}

impl Key {
    /// `None` if this region has no part in the table's automatic failover.
    pub(super) fn of(view: &CatalogView, table: &TableRecord) -> Option<Key> {
        let ours = table.owner()?;
        let witness = table.witness_in_force()?;
        let peer = witness
            .partner(&ours.owner_name)
            .and(witness.partner(&view.region_name))?;
        Some(Key {
            folder: folder_of(table),
            epoch: ours.epoch,
            is_owner: ours.owner == view.region,
            witness: witness.clone(),
            peer: peer.clone(),
        })
    }
}

/// A step that runs, or that has just ended and may not be repeated yet. Dropping it cancels the step.
pub(super) struct Running {
    pub(super) step: Step,
    pub(super) task: AbortHandle,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What a node knows about a table at one moment, apart from its polls and its reads of the witness.
pub(super) struct Local<'a> {
    pub(super) view: &'a CatalogView,
    pub(super) table: &'a TableRecord,
    pub(super) ownership: &'a Ownership,
    /// See [`TableRecord::protection_now`].
    pub(super) protection: Protection,
    pub(super) impairment: Option<&'a Impairment>,
    /// This node leads the catalog.
    pub(super) is_leader: bool,
    /// The monotonic time.
    pub(super) now: Duration,
    /// The wall clock.
    pub(super) now_ms: u64,
}

impl Local<'_> {
    /// What rules out automatic failover in this region.
    fn obstacle(&self) -> Option<String> {
        let of_record = self.table.failover_obstacle(self.view.region, &self.view.region_name);
        // A slow standby is better than a lost owner. `gives_way` keeps it from replacing an owner that is only slow.
        let impairment = self
            .impairment
            .filter(|impairment| matches!(impairment, Impairment::Down(_)));
        if of_record.is_some() || self.ownership.owner == self.view.region {
            return of_record;
        }
        let unfit = self.view.check_can_own(self.table, impairment).err()?;
        Some(unfit.message().to_owned())
    }

    /// True if slowness has recently moved the table to the region that owns it now.
    fn has_swung(&self) -> bool {
        let last = self.ownership.reports.last();
        let last = last.filter(|last| last.slow && last.to == self.ownership.owner_name);
        last.is_some_and(|last| self.now_ms.saturating_sub(last.at_ms) < SWING_PAUSE_MS)
    }
}

/// The state of this node's replicas of one table.
#[derive(Default)]
pub(super) struct Replicas {
    /// The lag of a tablet that this node leads is close to `max-rpo`.
    pub(super) nears_limit: bool,
    /// Why a tablet that this node leads refuses restricted writes.
    pub(super) fence: Option<Fence>,
    /// The revision of the table, if a replica with that revision bounds the lag at a former `max-rpo`.
    pub(super) outdated_bound_at: Option<u64>,
    /// A count that grows with every write that they apply, from a client or from a peer.
    pub(super) writes: u64,
}

/// A period in which the samples have shown writes without a gap of [`STREAM_GAP_MAX`].
#[derive(Clone, Copy)]
pub(super) struct WriteStream {
    first: Duration,
    last: Duration,
}

/// The latest response of the other region.
struct Response {
    peer: PeerState,
    requested_at: Duration,
}

/// The latest read of the record.
struct Seen {
    record: Option<WitnessRecord>,
    sent: Reading,
    /// When the first responses with its renewal and with its claim arrived.
    renewal_since: Duration,
    claim_since: Duration,
    renewed_in_silence: bool,
}

/// The errors of one kind of request. Two in a row count, and the first message stays, because each new one would be a
/// catalog command.
#[derive(Default)]
struct Errors {
    has_failed: bool,
    message: Option<String>,
}

impl Errors {
    fn record(&mut self, error: Option<String>) {
        let had_failed = std::mem::replace(&mut self.has_failed, error.is_some());
        match error {
            None => self.message = None,
            Some(error) if had_failed && self.message.is_none() => {
                let printable = error.chars().filter(|c| c.is_ascii() && !c.is_control());
                self.message = Some(printable.take(ERROR_CHARS_MAX).collect());
            }
            Some(_) => {}
        }
    }
}

pub(super) struct Tracked {
    /// Distinguishes this value from the earlier ones of the same table.
    pub(super) number: u64,
    pub(super) key: Key,
    response: Option<Response>,
    /// See [`Inputs::slack`].
    pub(super) slack: Duration,
    /// When the latest good response was requested, or when the tracking began.
    pub(super) good_at: Duration,
    /// When the standby last granted a lease without suspecting the owner, or when the tracking began.
    trusted_at: Duration,
    /// The latest sample of this node's replicas.
    replicas: Option<Replicas>,
    lagging_since: Option<Duration>,
    fenced_since: Option<Duration>,
    /// The latest stream of writes to the table. It outlasts the epoch, so that a new owner notices if no client
    /// follows the table.
    pub(super) latest_writes: Option<WriteStream>,
    serial: u64,
    phase_since: Duration,
    seen: Option<Seen>,
    /// When the latest read was sent; `None` if the next one is due at once.
    read_at: Option<Duration>,
    is_reading: bool,
    read_errors: Errors,
    unreadable_at: Option<Duration>,
    write_errors: Errors,
    earlier_writes: Option<EarlierWrites>,
    /// When `earlier_writes` was found out.
    marked_at: Duration,
    mark_due: Duration,
    pub(super) running: Vec<Running>,
}

impl Tracked {
    pub(super) fn new(number: u64, key: Key, serial: u64, now: Duration) -> Tracked {
        Tracked {
            number,
            key,
            response: None,
            slack: Duration::ZERO,
            good_at: now,
            trusted_at: now,
            replicas: None,
            lagging_since: None,
            fenced_since: None,
            latest_writes: None,
            serial,
            phase_since: now,
            seen: None,
            read_at: None,
            is_reading: false,
            read_errors: Errors::default(),
            unreadable_at: None,
            write_errors: Errors::default(),
            earlier_writes: None,
            marked_at: now,
            mark_due: now,
            running: Vec::new(),
        }
    }

    /// INV-113: `now` must have been read after the view was taken, so that no phase seems older than it is.
    pub(super) fn follow(&mut self, table: &TableRecord, now: Duration) {
        if table.protection.serial != self.serial {
            self.serial = table.protection.serial;
            self.phase_since = now;
            let cause = &table.protection.cause;
            tracing::info!(table = table.name, phase = ?table.phase(), cause, "automatic failover");
        }
    }

    pub(super) fn on_sample(&mut self, replicas: Replicas, now: Duration) {
        self.lagging_since = replicas.nears_limit.then(|| self.lagging_since.unwrap_or(now));
        self.fenced_since = replicas.fence.map(|_| self.fenced_since.unwrap_or(now));
        let earlier = self.replicas.as_ref().map_or(replicas.writes, |earlier| earlier.writes);
        if replicas.writes > earlier {
            let ongoing = self.latest_writes.filter(|stream| now < stream.last + STREAM_GAP_MAX);
            let first = ongoing.map_or(now, |stream| stream.first);
            self.latest_writes = Some(WriteStream { first, last: now });
        } else if replicas.writes < earlier {
            // A replica has left this node, and the stream may have gone with it.
            self.latest_writes = None;
        }
        self.replicas = Some(replicas);
    }

    /// Records a response of the other region. Returns true if it is a lease.
    pub(super) fn on_response(&mut self, peer: PeerState, requested_at: Duration, local: &Local<'_>) -> bool {
        // A late response has been overtaken by that to a later poll.
        if self
            .response
            .as_ref()
            .is_some_and(|latest| latest.requested_at > requested_at)
        {
            return false;
        }
        let is_good = if self.key.is_owner {
            peer.grants()
        } else {
            // An owner that has lost the table, for example with its disks, responds but does not agree.
            peer.agrees
                && peer.protection.phase != Phase::Yielded
                && !gives_way(peer.impairment.as_ref(), local.impairment, local.has_swung())
        };
        if is_good {
            self.good_at = self.good_at.max(requested_at);
            if let Some(seen) = &mut self.seen {
                seen.renewed_in_silence = false;
            }
        }
        if is_good && peer.protection.phase == Phase::Idle {
            self.trusted_at = self.trusted_at.max(requested_at);
        }
        self.response = Some(Response { peer, requested_at });
        is_good && self.key.is_owner
    }

    /// Returns true if a read is to be sent now. A table has one read at a time, so that responses arrive in order.
    pub(super) fn begin_read(&mut self, has_long_lease: bool, local: &Local<'_>) -> bool {
        let Some(interval) = self.read_interval(has_long_lease, local) else {
            return false;
        };
        if self.is_reading || self.read_at.is_some_and(|at| local.now < at + interval) {
            return false;
        }
        self.is_reading = true;
        self.read_at = Some(local.now);
        true
    }

    /// How often this node reads the record now; `None` if it has no use for the record.
    fn read_interval(&self, has_long_lease: bool, local: &Local<'_>) -> Option<Duration> {
        let phase = local.protection.phase;
        let peer = self.response.as_ref().map(|response| &response.peer);
        let is_in_doubt = !peer.is_some_and(PeerState::grants) || local.now.saturating_sub(self.good_at) >= DOUBT_AFTER;
        let is_suspected = local.is_leader && peer.is_some_and(|peer| peer.protection.phase != Phase::Idle);
        let owner_needs_record = self.key.is_owner && (is_in_doubt || is_suspected || self.lags(local.now));
        if !local.is_leader && !owner_needs_record {
            return None;
        }
        let is_urgent = if self.key.is_owner {
            owner_needs_record && !(has_long_lease && phase == Phase::Idle)
        } else {
            is_in_doubt && self.record().is_some_and(|record| record.protected)
        };
        if is_urgent || phase.is_claiming() {
            Some(READ_INTERVAL_SHORT)
        } else {
            Some(READ_INTERVAL_LONG)
        }
    }

    /// Records a read, and updates the leases that an owner holds from the witness.
    pub(super) fn on_read(
        &mut self,
        result: Outcome<Option<WitnessRecord>>,
        sent: Reading,
        local: &Local<'_>,
        held: &mut Held,
    ) {
        self.is_reading = false;
        if self.read_errors.message.is_some() {
            self.unreadable_at = Some(local.now);
        }
        self.read_errors.record(result.as_ref().err().cloned());
        let Ok(record) = result else { return };
        let before_renewal = self.remember(record, sent, local.now);
        let ours = local.ownership;
        // A former witness gives no lease, because the standby may already look for the owner in the new witness.
        let is_in_use = self.key.is_owner && ours.witness.as_ref() == Some(&self.key.witness);
        let is_lease = |record: &&WitnessRecord| {
            is_in_use && gives_lease(record, ours) && !shows_rollback(record, ours.owner, ours, local.protection.serial)
        };
        let lease = self.record().filter(is_lease);
        held.read = lease.map(|_| sent);
        held.renewed = match lease {
            Some(record) if !record.protected => before_renewal.or(held.renewed),
            _ => None,
        };
    }

    /// Replaces the latest read. If the owner has renewed the record since the previous read, returns when that read
    /// was sent. INV-113: the renewal was written after that time, and a claim waits from its own first read of the
    /// renewal.
    fn remember(&mut self, record: Option<WitnessRecord>, sent: Reading, now: Duration) -> Option<Reading> {
        let last = self.seen.take();
        let next = self.seen.insert(Seen {
            record,
            sent,
            renewal_since: now,
            claim_since: now,
            renewed_in_silence: false,
        });
        let last = last?;
        let old = last.record.as_ref();
        let new = next.record.as_ref();
        if old.map(|record| &record.claim) == new.map(|record| &record.claim) {
            next.claim_since = last.claim_since;
        }
        next.renewed_in_silence = last.renewed_in_silence;
        if old.map(|record| record.renewal) == new.map(|record| record.renewal) {
            next.renewal_since = last.renewal_since;
            return None;
        }
        next.renewed_in_silence |= last.sent.monotonic >= self.good_at + DOUBT_AFTER;
        Some(last.sent)
    }

    /// Records the end of a write of the witness.
    pub(super) fn on_write(&mut self, error: Option<String>, now: Duration) {
        if error.is_some() {
            // In a standby, only a mark shows that the witness takes writes again.
            self.mark_due = self.mark_due.min(now);
        }
        self.write_errors.record(error);
        self.read_at = None;
    }

    /// Records the end of [`Step::Mark`]. A region loses writes only while it is down, so one good result is final.
    pub(super) fn on_mark(&mut self, result: Outcome<Option<EarlierWrites>>, now: Duration) {
        if let Ok(Some(found)) = result
            && self.earlier_writes != Some(EarlierWrites::Kept)
        {
            self.earlier_writes = Some(found);
            self.marked_at = now;
        }
        let is_settled = result.is_ok() && self.earlier_writes == Some(EarlierWrites::Kept);
        self.mark_due = now + if is_settled { MARK_INTERVAL } else { MARK_RETRY };
        self.write_errors.record(result.err());
    }

    /// The result of the latest mark, including the time that has passed since that mark.
    fn earlier_writes(&self, now: Duration) -> Option<EarlierWrites> {
        let mut found = self.earlier_writes?;
        if let EarlierWrites::Unproven { missing_for } = &mut found {
            *missing_for += now.saturating_sub(self.marked_at);
        }
        Some(found)
    }

    fn lags(&self, now: Duration) -> bool {
        self.lag_age(now).is_some()
    }

    fn lag_age(&self, now: Duration) -> Option<Duration> {
        now.checked_sub(self.lagging_since? + LAG_GRACE)
    }

    fn fenced(&self, now: Duration) -> Option<Fenced> {
        Some(Fenced {
            fence: self.replicas.as_ref()?.fence?,
            age: now.saturating_sub(self.fenced_since?),
        })
    }

    /// The peer's latest response, if it is recent.
    pub(super) fn peer(&self, now: Duration) -> Option<&PeerState> {
        let response = self.response.as_ref()?;
        (now.saturating_sub(response.requested_at) < SILENCE_MAX + self.slack).then_some(&response.peer)
    }

    pub(super) fn record(&self) -> Option<&WitnessRecord> {
        self.seen.as_ref()?.record.as_ref()
    }

    /// Turns the times that this node has recorded into the ages that the decisions need.
    pub(super) fn inputs<'a>(&'a self, local: &'a Local<'a>) -> Inputs<'a> {
        let since = |at: Duration| local.now.saturating_sub(at);
        let outdated_bound_at = self.replicas.as_ref().and_then(|replicas| replicas.outdated_bound_at);
        let steady = self
            .latest_writes
            .filter(|stream| stream.last >= stream.first + STREAM_MIN);
        let witness_error = self.read_errors.message.as_ref().or(self.write_errors.message.as_ref());
        Inputs {
            here: Region::of(local.view),
            peer_name: &self.key.peer,
            is_leader: local.is_leader,
            ownership: local.ownership,
            protection: &local.protection,
            phase_age: since(self.phase_since),
            obstacle: local.obstacle(),
            impairment: local.impairment,
            has_swung: local.has_swung(),
            lag_age: self.lag_age(local.now),
            has_outdated_bound: outdated_bound_at == Some(local.table.revision),
            fenced: self.fenced(local.now),
            stream_ended_for: steady.map(|stream| since(stream.last)),
            peer: self.peer(local.now),
            silence: since(self.good_at),
            slack: self.slack,
            cut_off_for: Some(since(self.trusted_at)).filter(|time| *time >= CUT_OFF_MIN),
            sighting: self.seen.as_ref().map(|seen| Sighting {
                record: seen.record.as_ref(),
                renewal_age: since(seen.renewal_since),
                claim_age: since(seen.claim_since),
                renewed_in_silence: seen.renewed_in_silence,
            }),
            witness_error: witness_error.map(String::as_str),
            readable_for: self.unreadable_at.map(since),
            earlier_writes: self.earlier_writes(local.now),
            max_rpo: Duration::from_millis(local.table.rpo_limit_ms()),
            is_mark_due: local.now >= self.mark_due,
        }
    }
}
