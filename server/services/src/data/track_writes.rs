//! `TrackWrites`: whether this region and its peers have all writes to a table up to some moment (INV-123).
//!
//! A node keeps nothing for a tracker. Like a receipt, it holds if this node has run since its last use, because old or
//! empty disks need a restart. A bookmark holds if the table's [`tidemark_catalog::Timeline`] has it.

use crate::context::{ServiceContext, TableView};
use crate::data::peer_wait::DEADLINE_MARGIN;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, RowRange};
use tidemark_catalog::{Command, Timeline};
use tidemark_proto::v1;
use tidemark_proto::v1::track_writes_request::Action;
use tidemark_replication::Receipt;

/// The region's ID, the table's ID and the number of its timeline. Trackers and bookmarks begin with them.
type CopyId = [u64; 3];

/// Handles `TrackWrites`.
pub(super) async fn track_writes(
    context: &ServiceContext,
    call: &Call,
    request: v1::TrackWritesRequest,
) -> std::result::Result<v1::TrackWritesResponse, Failure> {
    if matches!(request.action, None | Some(Action::ConfirmBookmark(_))) {
        // A stale view would lack the bookmark, or give the tracker an earlier timeline.
        context.refresh_catalog(0).await?;
    }
    let table = context.with_table(&request.table, |table| Ok(table.clone())).await?;
    let timeout = Duration::from_millis(request.timeout_ms.into());
    let tracking = Tracking {
        context,
        table,
        timeout: timeout.min(call.remaining().saturating_sub(DEADLINE_MARGIN)),
    };
    let response = match request.action {
        None => tracking.begin(),
        Some(Action::ConfirmTracker(tracker)) => tracking.confirm_tracker(&tracker).await,
        Some(Action::SaveTracker(tracker)) => tracking.save(&tracker).await,
        Some(Action::ConfirmBookmark(bookmark)) => tracking.confirm_bookmark(&bookmark).await,
    };
    Ok(response?)
}

/// One request.
struct Tracking<'a> {
    context: &'a ServiceContext,
    table: TableView,
    timeout: Duration,
}

impl Tracking<'_> {
    fn begin(&self) -> Result<v1::TrackWritesResponse> {
        let (copy, _) = self.current()?;
        Ok(v1::TrackWritesResponse {
            tracker: self.tracker(copy, self.table.schema.epoch.into()),
            ..Default::default()
        })
    }

    async fn confirm_tracker(&self, tracker: &str) -> Result<v1::TrackWritesResponse> {
        let (copy, epoch) = self.check_tracker(tracker)?;
        let mut response = self.wait_for_peers(copy, epoch).await?;
        response.tracker = self.tracker(copy, epoch);
        Ok(response)
    }

    async fn save(&self, tracker: &str) -> Result<v1::TrackWritesResponse> {
        let (copy, epoch) = self.check_tracker(tracker)?;
        let table = self.table.id;
        let process = self.context.nodes.generations().process();
        let _turn = self.context.changing_catalog.lock().await;
        self.context
            .catalog
            .execute(Command::SaveBookmark { table, process })
            .await?;
        let revision = self.timeline_of(copy)?.last_bookmark(process);
        let revision = revision.ok_or_else(|| may_be_lost("its catalog lacks the bookmark"))?;
        Ok(v1::TrackWritesResponse {
            tracker: self.tracker(copy, epoch),
            bookmark: encode(copy, &[epoch, process, revision]),
            ..Default::default()
        })
    }

    async fn confirm_bookmark(&self, bookmark: &str) -> Result<v1::TrackWritesResponse> {
        let (copy, [epoch, process, revision]) = decode(bookmark)?;
        if self.timeline_of(copy)?.last_bookmark(process) < Some(revision) {
            return Err(may_be_lost(
                "its catalog lacks the bookmark, as after a start from old disks",
            ));
        }
        let response = self.wait_for_peers(copy, epoch).await?;
        // Only the peers can tell whether the writes of an earlier epoch have become late writes.
        if !response.confirmed && epoch != u64::from(self.table.schema.epoch) {
            return Err(may_be_lost("the table's owner has changed"));
        }
        Ok(response)
    }

    fn tracker(&self, copy: CopyId, epoch: u64) -> String {
        encode(copy, &[epoch, self.context.clock.now_ms()])
    }

    /// Returns the tracker's copy and commit epoch.
    fn check_tracker(&self, tracker: &str) -> Result<(CopyId, u64)> {
        let (copy, [epoch, used_ms]) = decode(tracker)?;
        let clock = &self.context.clock;
        if clock.monotonic() < Duration::from_millis(clock.now_ms().saturating_sub(used_ms)) {
            return Err(may_be_lost("a node has restarted"));
        }
        self.timeline_of(copy)?;
        Ok((copy, epoch))
    }

    async fn wait_for_peers(&self, copy: CopyId, epoch: u64) -> Result<v1::TrackWritesResponse> {
        let receipt = Receipt {
            table: self.table.id,
            epoch: u32::try_from(epoch).map_err(|_| malformed())?,
            owner_epoch: 0,
            link: Receipt::link_of(&self.table.view, self.table.id),
            issued_ms: self.context.clock.now_ms(),
            covers_earlier: true,
            ranges: vec![RowRange::all()],
        };
        let pending = self.context.replicator.wait_for_peers(&receipt, self.timeout).await;
        // The wait may have outlasted the timeline.
        self.timeline_of(copy)?;
        Ok(v1::TrackWritesResponse {
            confirmed: pending.is_none(),
            cause: pending.map(|pending| pending.cause).unwrap_or_default(),
            ..Default::default()
        })
    }

    fn current(&self) -> Result<(CopyId, Timeline)> {
        let view = self.context.catalog.view();
        let table = view.table_by_id(self.table.id);
        let table = table.ok_or_else(|| may_be_lost("the table has been dropped"))?;
        let copy = [view.region.0.into(), table.id.0, table.timeline.number];
        Ok((copy, table.timeline.clone()))
    }

    /// Fails unless `copy` is the current one.
    fn timeline_of(&self, copy: CopyId) -> Result<Timeline> {
        let (current, timeline) = self.current()?;
        if current != copy {
            return Err(may_be_lost("the table has been replaced, recovered or linked again"));
        }
        Ok(timeline)
    }
}

fn encode(copy: CopyId, rest: &[u64]) -> String {
    let numbers: Vec<String> = copy.iter().chain(rest).map(u64::to_string).collect();
    numbers.join(".")
}

fn decode<const N: usize>(text: &str) -> Result<(CopyId, [u64; N])> {
    let numbers = text
        .splitn(3 + N, '.')
        .map(|number| number.parse().map_err(|_| malformed()));
    let numbers = numbers.collect::<Result<Vec<u64>>>()?;
    let (copy, rest) = numbers.split_first_chunk().ok_or_else(malformed)?;
    Ok((*copy, rest.try_into().map_err(|_| malformed())?))
}

fn malformed() -> Error {
    Error::invalid(Reason::RequestInvalid, "the tracker or bookmark is malformed")
        .action("send the text of an earlier response unchanged")
}

fn may_be_lost(cause: &str) -> Error {
    let message = format!("the region may have lost writes: {cause}");
    Error::new(ErrorKind::FailedPrecondition, Reason::OriginRolledBack, message)
        .action("repeat the writes since the last confirmation, or since a bookmark that still holds")
}
