//! What the leader's streams know about their peers, and the two decisions that depend on it: whether a peer has
//! confirmed a write, and whether writers are throttled (INV-82, ADR 53).
//!
//! This state is in memory only. The persisted acknowledgement trails by up to seconds, and does not say whether the
//! peer filed the rows as late writes.

use crate::peer::status::ReplicationState;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{RegionId, TableSchema};

/// A running stream reports at least once a second. An older report is from an earlier leadership.
const REPORT_STALE: Duration = Duration::from_secs(2);
/// The delay of a write just below `max-rpo`. It is a small part of the time until the client's commit deadline.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// A stream's report on its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// The peer has applied every feed record through this one, with nothing in quarantine. `None` while that is not
    /// known, which includes the time before the stream's first response.
    pub confirmed_seq: Option<u64>,
    /// An upper bound for the age of the oldest write that the peer lacks.
    pub lag: Duration,
    /// The link's initial copy is still running, so the peer may lack rows that the feed does not have.
    pub copying: bool,
    /// The peer has rows of this stream in quarantine.
    pub quarantined: bool,
    /// The exception to `confirmed_seq`: the peer has discarded writes that were committed through this time.
    pub discarded_ms: Option<u64>,
}

/// Why a write is not known to be in every peer region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unconfirmed {
    /// The table has no live link.
    NoPeers,
    /// This peer has been promoted by a forced failover, so it files the write as a late write (R21).
    Superseded(RegionId),
    /// A conditional write overlapped a failover, so another region may have made one without seeing it (INV-89).
    Contested,
    /// This peer is still receiving its initial copy.
    Copying(RegionId),
    /// This peer has rows of the tablet in quarantine.
    Quarantined(RegionId),
    /// This peer has discarded rows that may include the write, and has not been resynced since.
    Discarded(RegionId),
    /// This peer has not acknowledged the write yet.
    Behind(RegionId),
}

impl Unconfirmed {
    /// True if waiting longer cannot help.
    pub fn is_permanent(self) -> bool {
        matches!(
            self,
            Unconfirmed::NoPeers | Unconfirmed::Superseded(_) | Unconfirmed::Contested
        )
    }
}

#[derive(Debug, Default)]
struct Link {
    /// The latest report, and when it was made. All times are monotonic.
    report: Option<(PeerProgress, Duration)>,
    /// The greatest `late_below` that the peer has responded with.
    late_below: u32,
    /// The epoch of the latest failover that the peer has responded with.
    promoted: u32,
    /// When a write first waited for the peer's first response.
    awaited_at: Option<Duration>,
    /// When a write last found that the peer lacked nothing.
    caught_up_at: Option<Duration>,
}

/// The progress of a tablet's links, by peer and link ID.
#[derive(Debug, Default)]
pub(crate) struct Progress(BTreeMap<(RegionId, u64), Link>);

impl Progress {
    /// The entry of a link that is in the schema. Drops the entries of links that no longer are.
    fn entry(&mut self, schema: &TableSchema, peer: RegionId, link: u64) -> Option<&mut Link> {
        self.0.retain(|(peer, link), _| schema.link(*peer) == Some(*link));
        (schema.link(peer) == Some(link)).then(|| self.0.entry((peer, link)).or_default())
    }

    fn get(&self, schema: &TableSchema, peer: RegionId) -> Option<&Link> {
        self.0.get(&(peer, schema.link(peer)?))
    }

    /// Stores a report. Returns true if it can change whether a write is confirmed.
    pub(crate) fn report(
        &mut self,
        schema: &TableSchema,
        peer: RegionId,
        link: u64,
        progress: PeerProgress,
        now: Duration,
    ) -> bool {
        let Some(entry) = self.entry(schema, peer, link) else {
            return false;
        };
        let before = entry.report.replace((progress, now));
        before.is_none_or(|(before, _)| {
            (before.confirmed_seq, before.copying) != (progress.confirmed_seq, progress.copying)
                || before.discarded_ms != progress.discarded_ms
        })
    }

    /// Stores a peer's `late_below` and `promoted`. Returns true if either has increased.
    pub(crate) fn report_promotion(
        &mut self,
        schema: &TableSchema,
        peer: RegionId,
        link: u64,
        late_below: u32,
        promoted: u32,
    ) -> bool {
        let Some(entry) = self.entry(schema, peer, link) else {
            return false;
        };
        let is_news = late_below > entry.late_below || promoted > entry.promoted;
        entry.late_below = entry.late_below.max(late_below);
        entry.promoted = entry.promoted.max(promoted);
        is_news
    }

    /// True if some region, this one included, was promoted after `owner_epoch`.
    pub(crate) fn is_contested(&self, schema: &TableSchema, owner_epoch: u32) -> bool {
        let own = schema.writer.as_ref().map(|writer| writer.promoted);
        let peers = schema
            .peers
            .iter()
            .filter_map(|peer| Some(self.get(schema, *peer)?.promoted));
        peers.chain(own).any(|promoted| promoted > owner_epoch)
    }

    /// How long writes have been waiting for the first response of `peer`; `None` once its stream has had one.
    pub(crate) fn first_contact_wait(
        &mut self,
        schema: &TableSchema,
        peer: RegionId,
        now: Duration,
    ) -> Option<Duration> {
        if self.has_responded(schema, peer) {
            return None;
        }
        let link = self.entry(schema, peer, schema.link(peer)?)?;
        Some(now.saturating_sub(*link.awaited_at.get_or_insert(now)))
    }

    pub(crate) fn has_responded(&self, schema: &TableSchema, peer: RegionId) -> bool {
        let report = self.get(schema, peer).and_then(|link| link.report);
        report.is_some_and(|(progress, _)| progress.confirmed_seq.is_some() || progress.quarantined || progress.copying)
    }

    /// A peer that files the writes of this commit epoch as late writes.
    pub(crate) fn superseded_by(&self, schema: &TableSchema, epoch: u32) -> Option<RegionId> {
        let is_ahead = |peer: &RegionId| self.get(schema, *peer).is_some_and(|link| link.late_below > epoch);
        schema.peers.iter().copied().find(is_ahead)
    }

    /// A peer that may have discarded a write that was committed at `oldest_ms` or later.
    pub(crate) fn discarded_by(&self, schema: &TableSchema, oldest_ms: u64) -> Option<RegionId> {
        let has_discarded = |peer: &RegionId| {
            let report = self.get(schema, *peer).and_then(|link| link.report);
            report.is_some_and(|(progress, _)| progress.discarded_ms >= Some(oldest_ms))
        };
        schema.peers.iter().copied().find(has_discarded)
    }

    /// Why the feed through `seq`, which ends with writes of `epoch`, is not confirmed; `None` if it is.
    pub(crate) fn unconfirmed(&self, schema: &TableSchema, seq: u64, epoch: u32) -> Option<Unconfirmed> {
        if schema.peers.is_empty() {
            return Some(Unconfirmed::NoPeers);
        }
        let of_peer = |&peer: &RegionId| match self.get(schema, peer).and_then(|link| link.report) {
            Some((progress, _)) if progress.copying => Some(Unconfirmed::Copying(peer)),
            Some((progress, _)) if progress.confirmed_seq >= Some(seq) => None,
            Some((progress, _)) if progress.quarantined => Some(Unconfirmed::Quarantined(peer)),
            _ => Some(Unconfirmed::Behind(peer)),
        };
        let superseded = self.superseded_by(schema, epoch).map(Unconfirmed::Superseded);
        superseded.or_else(|| schema.peers.iter().find_map(of_peer))
    }

    /// The greatest age of a write that a peer lacks, as an upper bound, and that peer. `now_ms` is the wall clock.
    pub(crate) fn exposure(
        &mut self,
        schema: &TableSchema,
        peers: &[RegionId],
        state: &ReplicationState,
        now_ms: u64,
        now: Duration,
    ) -> Option<(Duration, RegionId)> {
        let of_peer = |&peer: &RegionId| {
            let link = self.entry(schema, peer, schema.link(peer)?)?;
            let report = link.report.filter(|(_, at)| now.saturating_sub(*at) <= REPORT_STALE);
            if report.map_or(schema.sync.is_some(), |(progress, _)| progress.copying) {
                return None;
            }
            let quarantine = state.acked_quarantine.get(&peer).filter(|held| held.rows > 0);
            let persisted_seq = state.acked.get(&peer).copied().filter(|_| quarantine.is_none());
            let confirmed_seq = report.and_then(|(progress, _)| progress.confirmed_seq);
            if confirmed_seq.max(persisted_seq).unwrap_or(0) >= state.last_rows_seq {
                link.caught_up_at = Some(now);
                return None;
            }
            let age = match report {
                Some((progress, at)) => progress.lag.saturating_add(now.saturating_sub(at)),
                // A new leader has no stream yet. The missing writes are newer than the persisted position.
                None => {
                    let hlc = quarantine.map_or(*state.acked_hlc.get(&peer)?, |held| held.complete_hlc);
                    Duration::from_millis(now_ms.saturating_sub(hlc.ms()))
                }
            };
            // The bounds above include the time for which the tablet was idle before a burst of writes.
            let since_caught_up = link.caught_up_at.map_or(age, |at| now.saturating_sub(at));
            Some((age.min(since_caught_up), peer))
        };
        peers.iter().filter_map(of_peer).max()
    }
}

/// How long a write is delayed at this exposure, or `None` if it is rejected. The delay starts at half the limit.
pub(crate) fn throttle_delay(exposure: Duration, limit: Duration) -> Option<Duration> {
    let half = limit / 2;
    (exposure < limit).then(|| DELAY_MAX.mul_f64(exposure.saturating_sub(half).div_duration_f64(half)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::status::PeerQuarantine;
    use tidemark_base::Hlc;

    const WEST: RegionId = RegionId(2);
    const NORTH: RegionId = RegionId(3);
    const LINK: u64 = 7;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn linked(peers: &[RegionId]) -> TableSchema {
        TableSchema {
            peers: peers.to_vec(),
            links: peers.iter().map(|peer| (*peer, LINK)).collect(),
            ..TableSchema::new(RegionId(1))
        }
    }

    fn through(seq: u64) -> PeerProgress {
        PeerProgress {
            confirmed_seq: Some(seq),
            ..PeerProgress::default()
        }
    }

    /// The peer has persistently acknowledged record 5, which was written at second 100.
    fn state(last_rows_seq: u64) -> ReplicationState {
        ReplicationState {
            last_rows_seq,
            acked: [(WEST, 5)].into(),
            acked_hlc: [(WEST, Hlc::from_ms(100_000))].into(),
            ..ReplicationState::default()
        }
    }

    fn age(progress: &mut Progress, state: &ReplicationState, second: u64) -> u64 {
        let exposure = progress.exposure(
            &linked(&[WEST]),
            &linked(&[WEST]).peers,
            state,
            second * 1_000,
            secs(second),
        );
        exposure.map_or(0, |(age, _)| age.as_secs())
    }

    /// INV-82.
    #[test]
    fn a_write_is_confirmed_only_by_every_peer_over_its_current_link() {
        let (schema, mut progress) = (linked(&[WEST, NORTH]), Progress::default());
        assert_eq!(progress.unconfirmed(&linked(&[]), 0, 0), Some(Unconfirmed::NoPeers));
        assert_eq!(progress.unconfirmed(&schema, 0, 0), Some(Unconfirmed::Behind(WEST)));
        progress.report(&schema, WEST, LINK, through(9), secs(0));
        progress.report(&schema, NORTH, LINK - 1, through(9), secs(0));
        assert_eq!(progress.unconfirmed(&schema, 9, 0), Some(Unconfirmed::Behind(NORTH)));
        let copying = PeerProgress {
            copying: true,
            ..through(9)
        };
        progress.report(&schema, NORTH, LINK, copying, secs(0));
        assert_eq!(progress.unconfirmed(&schema, 9, 0), Some(Unconfirmed::Copying(NORTH)));
        progress.report(&schema, NORTH, LINK, through(9), secs(0));
        assert_eq!(progress.unconfirmed(&schema, 9, 0), None);
        assert_eq!(progress.unconfirmed(&schema, 10, 0), Some(Unconfirmed::Behind(WEST)));
    }

    /// INV-82.
    #[test]
    fn a_discard_concerns_only_the_writes_through_its_time() {
        let (schema, mut progress) = (linked(&[WEST]), Progress::default());
        let discarded = PeerProgress {
            discarded_ms: Some(500),
            ..through(9)
        };
        progress.report(&schema, WEST, LINK, discarded, secs(0));
        let peers = [0, 500, 501].map(|oldest_ms| progress.discarded_by(&schema, oldest_ms));
        assert_eq!(peers, [Some(WEST), Some(WEST), None]);
        assert!(progress.report(&schema, WEST, LINK, through(9), secs(0)));
        assert_eq!(progress.discarded_by(&schema, 0), None);
    }

    /// INV-89.
    #[test]
    fn a_failover_of_an_active_active_table_contests_earlier_conditional_writes() {
        let (schema, mut progress) = (linked(&[WEST]), Progress::default());
        progress.report_promotion(&schema, WEST, LINK, 0, 3);
        assert!(progress.is_contested(&schema, 2) && !progress.is_contested(&schema, 3));
        assert_eq!(progress.superseded_by(&schema, 0), None, "puts are still confirmed");
    }

    /// INV-82.
    #[test]
    fn a_promoted_peer_confirms_no_write_of_an_earlier_epoch() {
        let (schema, mut progress) = (linked(&[WEST]), Progress::default());
        progress.report_promotion(&schema, WEST, LINK, 3, 3);
        progress.report_promotion(&schema, WEST, LINK, 0, 0);
        progress.report(&schema, WEST, LINK, through(9), secs(0));
        assert_eq!(progress.unconfirmed(&schema, 9, 2), Some(Unconfirmed::Superseded(WEST)));
        assert_eq!(progress.unconfirmed(&schema, 9, 3), None);
    }

    #[test]
    fn a_new_leader_knows_the_exposure_before_its_stream_starts() {
        assert_eq!(age(&mut Progress::default(), &state(6), 160), 60);
        let mut quarantined = state(5);
        let held = PeerQuarantine {
            rows: 1,
            complete_hlc: Hlc::from_ms(90_000),
        };
        quarantined.acked_quarantine.insert(WEST, held);
        assert_eq!(age(&mut Progress::default(), &quarantined, 160), 70);
    }

    #[test]
    fn idle_time_and_the_initial_copy_are_no_exposure() {
        let (schema, mut progress) = (linked(&[WEST]), Progress::default());
        assert_eq!(age(&mut progress, &state(5), 500), 0);
        assert_eq!(age(&mut progress, &state(6), 501), 1);
        let lagging = PeerProgress {
            lag: secs(30),
            ..through(5)
        };
        progress.report(&schema, WEST, LINK, lagging, secs(540));
        assert_eq!(age(&mut progress, &state(6), 541), 31);
        let copying = PeerProgress {
            copying: true,
            ..lagging
        };
        progress.report(&schema, WEST, LINK, copying, secs(541));
        assert_eq!(age(&mut progress, &state(6), 541), 0);
    }

    #[test]
    fn writers_are_slowed_and_then_rejected() {
        let delay = |second| throttle_delay(secs(second), secs(20));
        assert_eq!((delay(0), delay(10)), (Some(Duration::ZERO), Some(Duration::ZERO)));
        assert!(delay(10) < delay(15) && delay(15) < delay(19) && delay(19) < Some(DELAY_MAX));
        assert_eq!(delay(20), None);
    }
}
