//! [`Tracked`]: what a node remembers of one table, within one epoch and one witness. Times are monotonic.

use super::DOUBT_AFTER;
use super::decide::{Inputs, PeerState, SILENCE_MAX, Sighting, Step, gives_way};
use super::lease::{Held, Reading};
use super::record::{gives_lease, shows_rollback};
use super::store::{Outcome, folder_of};
use futures::future::AbortHandle;
use std::time::Duration;
use tidemark_catalog::{CatalogView, Impairment, Ownership, Phase, Protection, TableRecord, Witness, WitnessRecord};

/// From one read of the record to the next: while a lease or a takeover depends on it, and otherwise.
const READ_INTERVAL_SHORT: Duration = Duration::from_millis(300);
const READ_INTERVAL_LONG: Duration = Duration::from_secs(2);
/// From one mark of a standby to the next, after a success and after a failure.
const MARK_INTERVAL: Duration = Duration::from_secs(20);
const MARK_RETRY: Duration = Duration::from_secs(1);
/// How long a lag must last to count. A new leader overestimates it at first.
const LAG_GRACE: Duration = Duration::from_millis(400);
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
        let (ours, witness) = (table.owner()?, table.witness_in_force()?);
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

/// A step in progress, which is cancelled when this is dropped.
pub(super) struct Running(pub(super) Step, pub(super) AbortHandle);

impl Drop for Running {
    fn drop(&mut self) {
        self.1.abort();
    }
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
    pub(super) key: Key,
    /// The latest response of the peer, and when it was requested.
    response: Option<(PeerState, Duration)>,
    /// When the latest good response was requested, or when the tracking began.
    pub(super) good_at: Duration,
    pub(super) lagging_since: Option<Duration>,
    serial: u64,
    phase_since: Duration,
    seen: Option<Seen>,
    /// When the latest read was sent; `None` if the next one is due at once.
    read_at: Option<Duration>,
    is_reading: bool,
    read_errors: Errors,
    unreadable_at: Option<Duration>,
    write_errors: Errors,
    has_kept_writes: Option<bool>,
    mark_due: Duration,
    /// The step that [`Inputs::step`] has chosen, and the one that stores [`Inputs::cause`].
    pub(super) running: [Option<Running>; 2],
}

fn has_swung(ours: &Ownership, now_ms: u64) -> bool {
    let last = ours.reports.last();
    last.is_some_and(|last| last.slow && now_ms.saturating_sub(last.at_ms) < SWING_PAUSE_MS)
}

impl Tracked {
    pub(super) fn new(key: Key, serial: u64, now: Duration) -> Tracked {
        Tracked {
            key,
            response: None,
            good_at: now,
            lagging_since: None,
            serial,
            phase_since: now,
            seen: None,
            read_at: None,
            is_reading: false,
            read_errors: Errors::default(),
            unreadable_at: None,
            write_errors: Errors::default(),
            has_kept_writes: None,
            mark_due: now,
            running: [None, None],
        }
    }

    /// INV-113: `now` must have been read after the view was taken, so that no phase seems older than it is.
    pub(super) fn follow(&mut self, table: &TableRecord, now: Duration) {
        if table.protection.serial != self.serial {
            self.serial = table.protection.serial;
            self.phase_since = now;
            let (phase, cause) = (table.phase(), &table.protection.cause);
            tracing::info!(table = table.name, ?phase, cause, "automatic failover");
        }
    }

    /// Returns true if the response is a lease. `own` is this region's impairment.
    pub(super) fn on_response(
        &mut self,
        peer: PeerState,
        sent: Duration,
        (ours, own): (&Ownership, Option<&Impairment>),
        now_ms: u64,
    ) -> bool {
        let is_good = if self.key.is_owner {
            peer.grants()
        } else {
            // An owner that has lost the table, for example with its disks, responds but does not agree.
            peer.agrees
                && peer.state.phase != Phase::Yielded
                && !gives_way(peer.impairment.as_ref(), own, has_swung(ours, now_ms))
        };
        if is_good {
            self.good_at = self.good_at.max(sent);
            if let Some(seen) = &mut self.seen {
                seen.renewed_in_silence = false;
            }
        }
        self.response = Some((peer, sent));
        is_good && self.key.is_owner
    }

    /// Returns true if a read is to be sent now. A table has one at a time, so that responses arrive in order.
    pub(super) fn begin_read(&mut self, phase: Phase, is_leader: bool, has_time: bool, now: Duration) -> bool {
        let is_granted = self.response.as_ref().is_some_and(|(peer, _)| peer.grants());
        let is_in_doubt = !is_granted || now.saturating_sub(self.good_at) >= DOUBT_AFTER;
        let record = self.seen.as_ref().and_then(|seen| seen.record.as_ref());
        let (is_needed, is_urgent) = if self.key.is_owner {
            let is_suspected = self
                .response
                .as_ref()
                .is_some_and(|(peer, _)| peer.state.phase != Phase::Idle);
            let is_needed = is_in_doubt || self.lags(now) || (is_leader && is_suspected);
            (is_needed, is_needed && !(has_time && phase == Phase::Idle))
        } else {
            (false, is_in_doubt && record.is_some_and(|record| record.protected))
        };
        let interval = if is_urgent || phase.is_claiming() {
            READ_INTERVAL_SHORT
        } else {
            READ_INTERVAL_LONG
        };
        let is_due = !self.is_reading && (is_leader || is_needed) && self.read_at.is_none_or(|at| now >= at + interval);
        if is_due {
            self.is_reading = true;
            self.read_at = Some(now);
        }
        is_due
    }

    /// Records a read, and updates the leases that an owner holds from the witness.
    pub(super) fn on_read(
        &mut self,
        result: Outcome<Option<WitnessRecord>>,
        (sent, now): (Reading, Duration),
        (ours, serial): (&Ownership, u64),
        held: &mut Held,
    ) {
        self.is_reading = false;
        if self.read_errors.message.is_some() {
            self.unreadable_at = Some(now);
        }
        self.read_errors.record(result.as_ref().err().cloned());
        let Ok(record) = result else { return };
        let mut next = Seen {
            record,
            sent,
            renewal_since: now,
            claim_since: now,
            renewed_in_silence: false,
        };
        // INV-113: the renewal was written after this was sent, and a claim waits from its first read of the renewal.
        let mut before_renewal = None;
        if let Some(last) = self.seen.take() {
            let (old, new) = (last.record.as_ref(), next.record.as_ref());
            if old.map(|record| &record.claim) == new.map(|record| &record.claim) {
                next.claim_since = last.claim_since;
            }
            next.renewed_in_silence = last.renewed_in_silence;
            if old.map(|record| record.renewal) == new.map(|record| record.renewal) {
                next.renewal_since = last.renewal_since;
            } else {
                before_renewal = Some(last.sent);
                next.renewed_in_silence |= last.sent.monotonic >= self.good_at + DOUBT_AFTER;
            }
        }
        // A former witness gives no lease, because the standby may already look for the owner in the new one.
        let is_in_use = self.key.is_owner && ours.witness.as_ref() == Some(&self.key.witness);
        match next.record.as_ref().filter(|record| {
            is_in_use && gives_lease(record, ours) && !shows_rollback(record, ours.owner, ours, serial)
        }) {
            Some(record) => {
                held.read = Some(sent);
                held.renewed = if record.protected {
                    None
                } else {
                    before_renewal.or(held.renewed)
                };
            }
            None => {
                held.read = None;
                held.renewed = None;
            }
        }
        self.seen = Some(next);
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
    pub(super) fn on_mark(&mut self, result: Outcome<Option<bool>>, now: Duration) {
        if let Ok(Some(has_kept)) = result
            && self.has_kept_writes != Some(true)
        {
            self.has_kept_writes = Some(has_kept);
        }
        let is_settled = result.is_ok() && self.has_kept_writes == Some(true);
        self.mark_due = now + if is_settled { MARK_INTERVAL } else { MARK_RETRY };
        self.write_errors.record(result.err());
    }

    fn lags(&self, now: Duration) -> bool {
        self.lagging_since.is_some_and(|since| now >= since + LAG_GRACE)
    }

    /// The peer's latest response, if it is recent.
    pub(super) fn peer(&self, now: Duration) -> Option<&PeerState> {
        let (state, sent) = self.response.as_ref()?;
        (now.saturating_sub(*sent) < SILENCE_MAX).then_some(state)
    }

    pub(super) fn record(&self) -> Option<&WitnessRecord> {
        self.seen.as_ref()?.record.as_ref()
    }

    /// `now` is on the monotonic and on the wall clock.
    pub(super) fn inputs<'a>(
        &'a self,
        (view, table): (&'a CatalogView, &'a TableRecord),
        (state, impairment): (&'a Protection, Option<&'a Impairment>),
        is_leader: bool,
        (now, now_ms): (Duration, u64),
    ) -> Option<Inputs<'a>> {
        let (ours, here) = (table.owner()?, (view.region, &view.region_name[..]));
        let since = |at: Duration| now.saturating_sub(at);
        Some(Inputs {
            here,
            peer_name: &self.key.peer,
            is_leader,
            ours,
            state,
            phase_age: since(self.phase_since),
            obstacle: table.failover_obstacle(here),
            impairment,
            has_swung: has_swung(ours, now_ms),
            lags: self.lags(now),
            peer: self.peer(now),
            silence: since(self.good_at),
            sighting: self.seen.as_ref().map(|seen| Sighting {
                record: seen.record.as_ref(),
                still: since(seen.renewal_since),
                claim_age: since(seen.claim_since),
                renewed_in_silence: seen.renewed_in_silence,
            }),
            witness_error: self
                .read_errors
                .message
                .as_deref()
                .or(self.write_errors.message.as_deref()),
            readable_for: self.unreadable_at.map_or(Duration::MAX, since),
            has_kept_writes: self.has_kept_writes,
            is_mark_due: now >= self.mark_due,
        })
    }
}
