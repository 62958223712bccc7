//! The tablet's RPO controls: throttling writers at `max-rpo`, and waiting until the peers have a write.

use super::Tablet;
use crate::error;
use crate::peer::progress::{PeerProgress, Unconfirmed, throttle_delay};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result, TableSchema, WriteKind};

/// How often a wait looks for a new leader, a split or a new schema. Acknowledgements wake it at once.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Retry delay of a write that `max-rpo` has rejected.
const RPO_RETRY: Duration = Duration::from_millis(250);
/// Retry delay until the schema has caught up with a peer's promotion.
const SUPERSEDED_RETRY: Duration = Duration::from_millis(50);
/// How long conditional writes wait for a stream's first response. A dead peer must not stop the owner.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

impl Tablet {
    /// Records the progress of the stream to `peer` over `link`. A link that is not in the schema is ignored.
    pub fn report_progress(&self, peer: RegionId, link: u64, progress: PeerProgress) {
        let shared = &self.inner.shared;
        let Some(schema) = shared.schema() else { return };
        let now = shared.clock.monotonic();
        shared
            .progress
            .send_if_modified(|all| all.report(&schema, peer, link, progress, now));
    }

    /// Records the `late_below` and `promoted` of a peer's response. Call it before reporting the progress that the
    /// same response brings (INV-82).
    pub fn report_promotion(&self, peer: RegionId, link: u64, late_below: u32, promoted: u32) {
        let shared = &self.inner.shared;
        let Some(schema) = shared.schema() else { return };
        shared
            .progress
            .send_if_modified(|all| all.report_promotion(&schema, peer, link, late_below, promoted));
    }

    /// True if some stream of this replica has had a response, so that a rollback of this region would be known.
    pub fn has_heard_from_a_peer(&self) -> bool {
        let shared = &self.inner.shared;
        let Some(schema) = shared.schema() else { return false };
        let progress = shared.progress.borrow();
        schema.peers.iter().any(|peer| progress.has_responded(&schema, *peer))
    }

    /// True until the stream to `peer` has had a response, which would reveal a rollback of this region. It makes the
    /// stream send something, and gives up two seconds after the first call.
    pub fn awaits_first_contact(&self, peer: RegionId) -> bool {
        let shared = &self.inner.shared;
        let Some(schema) = shared.schema() else { return false };
        let mut waited = None;
        shared.progress.send_if_modified(|all| {
            waited = all.first_contact_wait(&schema, peer, shared.clock.monotonic());
            false
        });
        if waited == Some(Duration::ZERO) {
            self.request_closed_timestamp();
            self.expedite(shared.replication().feed_last_seq + 1);
        }
        waited.is_some_and(|waited| waited < FIRST_CONTACT_TIMEOUT)
    }

    /// Fails with `WRITES_FENCED` while a peer has been promoted to an epoch that the schema does not have yet.
    pub(super) fn check_not_superseded(&self, schema: &TableSchema) -> Result<()> {
        let superseded = self.inner.shared.progress.borrow().superseded_by(schema, schema.epoch);
        superseded.map_or(Ok(()), |peer| {
            let message = format!("{peer} has taken over the table by a failover; nothing was written");
            Err(Error::unavailable(Reason::WritesFenced, message, SUPERSEDED_RETRY)
                .object(self.descriptor().to_string())
                .action("retry, or write to the new owner: tidemark dr status"))
        })
    }

    /// Enforces a throttling `max-rpo`. Call it on the leader before each client write. It takes up to 100 ms once
    /// the oldest write that a peer lacks is half as old as the limit.
    ///
    /// # Errors
    ///
    /// `RPO_EXCEEDED` once that write is as old as the limit.
    pub async fn throttle(&self, kind: WriteKind) -> Result<()> {
        let delay = self.delay_for_rpo(kind)?;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    fn delay_for_rpo(&self, kind: WriteKind) -> Result<Duration> {
        let shared = &self.inner.shared;
        // A write that belongs elsewhere must get the error that redirects it.
        let schema = shared
            .schema()
            .filter(|schema| schema.allows(kind) && !shared.is_retired());
        let Some((limit_ms, schema)) = schema.and_then(|schema| Some((schema.throttle_rpo_ms?.get(), schema))) else {
            return Ok(Duration::ZERO);
        };
        self.check_not_superseded(&schema)?;
        let age = self.exposure(&schema, &schema.peers);
        throttle_delay(age, Duration::from_millis(limit_ms)).ok_or_else(|| {
            shared.counters.rpo_rejections.inc();
            let (age_ms, table) = (age.as_millis(), &shared.descriptor.table_name);
            let message =
                format!("a peer lags by up to {age_ms} ms, and max-rpo is {limit_ms} ms; nothing was written");
            Error::new(ErrorKind::Busy, Reason::RpoExceeded, message)
                .object(format!("table {table}"))
                .action(format!(
                    "see tidemark replication status {table}, or accept the lag: tidemark table alter {table} \
                     --on-max-rpo alert"
                ))
                .retry_after(RPO_RETRY)
        })
    }

    /// Returns, on the leader, an upper bound for the age of the oldest write that one of `peers` lacks. A link that is
    /// still copying, or is not in the schema, does not count.
    pub fn exposure(&self, schema: &TableSchema, peers: &[RegionId]) -> Duration {
        let shared = &self.inner.shared;
        // The time is read first, so that a write that `state` lacks is newer.
        let (now_ms, now) = (shared.clock.now_ms(), shared.clock.monotonic());
        let (state, mut exposure) = (shared.replication(), None);
        shared.progress.send_if_modified(|all| {
            exposure = all.exposure(schema, peers, &state, now_ms, now);
            false
        });
        exposure.map_or(Duration::ZERO, |(age, _)| age)
    }

    /// True if this replica leads, has applied schema `revision`, and knows from a response of `peer` that the oldest
    /// write that the peer lacks is younger than `lag_max`.
    pub fn is_lag_within(&self, peer: RegionId, revision: u64, lag_max: Duration) -> bool {
        let shared = &self.inner.shared;
        let Some(schema) = shared.schema() else { return false };
        let is_known = shared.progress.borrow().has_responded(&schema, peer);
        self.is_leader()
            && shared.replication().schema_revision >= revision
            && is_known
            && self.exposure(&schema, &[peer]) < lag_max
    }

    /// How long this replica's node has been running.
    pub fn node_uptime(&self) -> Duration {
        self.inner.shared.clock.monotonic()
    }

    /// Waits up to `timeout` until every peer has applied all writes that this tablet, or its parent, acknowledged
    /// before the call. `epoch` is the commit epoch that the caller saw when it wrote. Returns `None` once they have.
    ///
    /// A failover of an active-active table leaves the commit epoch alone. For its conditional writes, `owner_epoch` is
    /// the latest failover that they have certainly followed; it is 0 for all other writes.
    ///
    /// The caller's writes were committed at `oldest_ms` or later, so a peer may have discarded older ones.
    ///
    /// # Errors
    ///
    /// `NOT_LEADER`, `NO_QUORUM` or `TABLET_SPLIT`. Repeat the call at the next leader, or at both children.
    pub async fn wait_for_peers(
        &self,
        epoch: u32,
        owner_epoch: u32,
        oldest_ms: u64,
        timeout: Duration,
    ) -> Result<Option<Unconfirmed>> {
        let shared = &self.inner.shared;
        let deadline = shared.clock.monotonic().saturating_add(timeout);
        // INV-82: a deposed leader may not have the write, and would confirm an earlier position.
        self.read_index().await?;
        let (state, schema) = (shared.replication(), shared.schema().ok_or_else(error::schema_pending)?);
        let seq = state.last_rows_seq;
        // The caller's catalog may have been ahead of this tablet, which then wrote in an earlier epoch.
        let epoch = epoch.min(
            if schema
                .writer
                .as_ref()
                .is_none_or(|writer| writer.owner == schema.region)
            {
                schema.epoch
            } else {
                state.last_commit_ts.epoch
            },
        );
        self.expedite(seq);
        let mut progress = shared.progress.subscribe();
        let mut has_asked = false;
        loop {
            let schema = shared.schema().ok_or_else(error::schema_pending)?;
            let unconfirmed = match &*progress.borrow_and_update() {
                all if owner_epoch != 0 && all.is_contested(&schema, owner_epoch) => Some(Unconfirmed::Contested),
                all => all
                    .unconfirmed(&schema, seq, epoch)
                    .or_else(|| all.discarded_by(&schema, oldest_ms).map(Unconfirmed::Discarded)),
            };
            let remaining = deadline.saturating_sub(shared.clock.monotonic());
            if unconfirmed.is_none_or(Unconfirmed::is_permanent) || remaining.is_zero() {
                return Ok(unconfirmed);
            }
            shared.check_not_retired()?;
            let leadership = self.inner.group.leadership();
            if !leadership.is_leader() {
                return Err(error::not_leader(&shared.descriptor, leadership.leader));
            }
            // Only a response confirms, and a stream whose feed is fully acknowledged has nothing to send.
            let is_acked = |peer: &RegionId| state.acked.get(peer).is_some_and(|acked| *acked >= state.feed_last_seq);
            if !std::mem::replace(&mut has_asked, true) && schema.peers.iter().any(is_acked) {
                self.request_closed_timestamp();
            }
            let _ = tokio::time::timeout(remaining.min(RECHECK_INTERVAL), progress.changed()).await;
        }
    }
}
