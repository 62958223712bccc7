//! Coordinates one call of a verification: chooses cuts, has both regions scan, and writes repairs.

use super::compare::{Compared, Side, compare_scans};
use super::messages::{repair_ts, timestamps_of};
use super::progress::{Findings, Progress, UNITS_MAX, add};
use super::region::{Verifier, blocked, check_link, no_tablet};
use super::{DIFFERENCES_MAX, VerifyPage, VerifyRequest};
use crate::call::{FromReply, PeerCall, PeerReply, TabletCall, call_tablet};
use crate::protocol::{PeerLink, RegionIdentity};
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Hlc, Reason, RegionId, Result, RowRange};
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::replication::task::Step;
use tidemark_proto::replication::{
    Cut, Family, Pinned, RegionRequest, Repair, Rows, Scan, Scanned, Splits, Task, Unit, Waiting,
};

use tidemark_tablet::EntryBatch;

/// How long tablets pin their purge horizons for a cut. It exceeds a call plus the clock offset between regions.
const PIN_MS: u64 = 60_000;
/// A call chooses no further cut after this long, so that the caller sees progress.
const CALL_TIME: Duration = Duration::from_secs(2);
/// No further scan begins after a cut has been used for this long.
const CUT_TIME: Duration = Duration::from_secs(4);
/// The longest wait for a cut. It must be reached well before the time at which it evaluates expiry.
const WAIT_MAX: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Units that are compared at a time. Each occupies a blocking thread in both regions.
const UNIT_CONCURRENCY: usize = 4;

impl Verifier {
    /// Continues a run for a few seconds.
    pub(crate) async fn verify(&self, request: &VerifyRequest) -> Result<VerifyPage> {
        let mut progress = starting_point(request)?;
        let findings = Mutex::new(Findings::new(progress.tally, request.limit.min(DIFFERENCES_MAX)));
        let started = self.clock.monotonic();
        let deadline = started + self.timeout.min(WAIT_MAX);
        let may_continue = || self.clock.monotonic() < started + CALL_TIME && has_bytes_left(request, &findings);
        loop {
            let view = self.catalog.view();
            let advanced = match Run::new(self, &view, request, &findings) {
                Ok(run) => run.advance(&mut progress, deadline).await,
                Err(error) => Err(error),
            };
            match advanced {
                Ok(()) if !progress.is_done() && may_continue() => {}
                Ok(()) => break,
                // What was found or repaired must be reported. If the error persists, the next call returns it.
                Err(_) if findings.lock().has_advanced => break,
                Err(error) if is_transient(&error) && self.clock.monotonic() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) if is_transient(&error) => {
                    let why = format!("cannot compare with {}: {}", request.peer, error.message());
                    return Err(blocked(&request.table, why));
                }
                Err(error) => return Err(error),
            }
        }
        page(&self.catalog.view(), request, progress, findings.into_inner())
    }

    /// A cut above `hlc`.
    ///
    /// INV-52: its logical part is the source of the repair. Runs on different nodes can therefore share a cut only if
    /// they write the same region's cells as of that cut, which are the same values.
    fn choose_cut(&self, hlc: Hlc, source: Option<RegionId>) -> Hlc {
        let mut last_ms = self.last_cut_ms.lock();
        // A cut that is far ahead stems from a wrong clock, and must not delay later ones.
        let recent_ms = Some(*last_ms).filter(|ms| ms.saturating_sub(hlc.ms()) < 1_000);
        *last_ms = hlc.ms().max(recent_ms.unwrap_or(0)) + 1;
        Hlc::from_ms(*last_ms) + u64::from(source.map_or(0, |region| region.0))
    }
}

fn starting_point(request: &VerifyRequest) -> Result<Progress> {
    if request.repair_from.is_some() && request.timestamps.is_some() {
        // Under a version limit, a cell outside the range decides which cells inside it are visible.
        let error = Error::invalid(Reason::RequestInvalid, "a repair cannot be limited to a time range");
        return Err(error.action("select the rows to repair instead"));
    }
    let timestamps = request.timestamps.map(timestamps_of);
    if request.resume.is_empty() {
        let mut progress = Progress::start(&request.rows);
        progress.timestamps = timestamps;
        return Ok(progress);
    }
    let is_valid = |progress: &Progress| {
        let inside = |rows: RowRange| !rows.is_empty() && rows.intersect(&request.rows) == rows;
        !progress.is_done() && progress.units.len() <= UNITS_MAX && progress.remaining().all(inside)
    };
    let progress = Progress::from_token(request.resume.clone());
    let progress = progress.filter(|progress| is_valid(progress) && progress.timestamps == timestamps);
    progress.ok_or_else(foreign_token)
}

fn foreign_token() -> Error {
    Error::invalid(Reason::RequestInvalid, "the resume token is not from this verification")
        .action("pass the token of the previous response and change nothing else, or start again")
}

fn has_bytes_left(request: &VerifyRequest, findings: &Mutex<Findings>) -> bool {
    request
        .bytes_max
        .is_none_or(|bytes_max| findings.lock().bytes_compared < bytes_max)
}

/// The error when a node of 0.2.0 has dropped a field of a scan or of its result.
fn too_old(region: &str, feature: &str) -> Error {
    let why = format!("a node of region {region} runs a release that cannot verify with {feature}");
    Error::new(ErrorKind::Unsupported, Reason::Unsupported, why).action(format!(
        "upgrade all nodes of region {region}, or verify without {feature}"
    ))
}

/// True if a new cut may succeed. Every step is safe to repeat: a repair that has taken effect leaves no difference.
fn is_transient(error: &Error) -> bool {
    let is_lost = matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded);
    error.kind().is_retryable() || is_lost || error.reason() == Reason::PinExpired
}

/// A region of the table.
struct Member {
    name: String,
    region: RegionId,
    /// The connection and the link's token; `None` for the local region.
    link: Option<(Arc<dyn PeerLink>, u64)>,
}

/// The index in [`Run::members`].
const HERE: usize = 0;
const PEER: usize = 1;

/// A cut that both regions have reached.
struct Reached {
    cut: Cut,
    /// The schema revision of each member.
    revisions: Vec<u64>,
}

/// The work under one cut.
struct Run<'a> {
    verifier: &'a Verifier,
    view: &'a CatalogView,
    table: &'a TableRecord,
    request: &'a VerifyRequest,
    /// This region, the peer, and the table's other regions. Those receive repairs too, so they must pin as well.
    members: Vec<Member>,
    source: Option<Side>,
    findings: &'a Mutex<Findings>,
}

impl<'a> Run<'a> {
    fn new(
        verifier: &'a Verifier,
        view: &'a CatalogView,
        request: &'a VerifyRequest,
        findings: &'a Mutex<Findings>,
    ) -> Result<Run<'a>> {
        let table = view.table_or_error(&request.table)?;
        let compared = (&request.peer, check_link(view, table, &request.peer)?);
        let others = table.live_links().filter(|(name, _)| **name != request.peer);
        let mut members = vec![Member {
            name: view.region_name.clone(),
            region: view.region,
            link: None,
        }];
        for (name, link) in std::iter::once(compared).chain(others) {
            members.push(Member {
                name: name.clone(),
                region: link.peer,
                link: Some((verifier.peers.link(view.peer_or_error(name)?), link.token)),
            });
        }
        let source = match &request.repair_from {
            None => None,
            Some(name) if *name == view.region_name => Some(Side::Here),
            Some(name) if *name == request.peer => Some(Side::Peer),
            Some(name) => {
                let why = format!("region {name} is not one of the two that are compared");
                let action = format!("repair from {} or from {}", view.region_name, request.peer);
                return Err(Error::invalid(Reason::RequestInvalid, why).action(action));
            }
        };
        Ok(Run {
            verifier,
            view,
            table,
            request,
            members,
            source,
            findings,
        })
    }

    fn member(&self, side: Side) -> &Member {
        &self.members[if side == Side::Here { HERE } else { PEER }]
    }

    /// Compares the next units under a new cut. `progress` keeps what was done before an error.
    async fn advance(&self, progress: &mut Progress, deadline: Duration) -> Result<()> {
        // A token may be days old. What it has compared says nothing about a table that was linked again since.
        let link = self.members[PEER].link.as_ref().map(|(_, token)| *token);
        if progress.link.is_some() && progress.link != link {
            return Err(foreign_token());
        }
        progress.link = link;
        self.add_units(progress).await?;
        if progress.is_done() {
            return Ok(());
        }
        let rows: Vec<Rows> = progress.units.iter().map(|unit| unit.rows.clone()).collect();
        let reached = self.pin(&rows).await?;
        self.await_cut(&rows, &reached, deadline).await?;

        let until = self.verifier.clock.monotonic() + CUT_TIME;
        let mut units = Vec::new();
        for unit in &mut progress.units {
            units.push(self.compare(unit, &reached, until));
        }
        let results: Vec<Result<()>> = stream::iter(units).buffer_unordered(UNIT_CONCURRENCY).collect().await;
        {
            let mut findings = self.findings.lock();
            progress.tally = findings.tally;
            progress.retire(self.source.is_some())?;
            findings.tally = progress.tally;
        }
        let has_split = |result: &Result<()>| result.as_ref().is_err_and(|e| e.reason() == Reason::TabletSplit);
        if results.iter().any(has_split) {
            for at in 0..progress.units.len() {
                let splits = self.splits(&progress.units[at].rows).await?;
                progress.shrink_unit(at, splits);
            }
        }
        results.into_iter().collect()
    }

    /// The first few tablet boundaries of each region inside `rows`.
    async fn splits(&self, rows: &Rows) -> Result<Vec<Bytes>> {
        let task = Task {
            rows: vec![rows.clone()],
            step: Some(Step::Splits(UNITS_MAX as u32)),
            ..Task::default()
        };
        let (here, peer): (Splits, Splits) = try_join(self.call(HERE, task.clone()), self.call(PEER, task)).await?;
        Ok([here.rows, peer.rows].concat())
    }

    async fn add_units(&self, progress: &mut Progress) -> Result<()> {
        while let Some(rows) = progress.queued.first().filter(|_| progress.units.len() < UNITS_MAX) {
            let splits = self.splits(rows).await?;
            progress.divide(splits);
        }
        Ok(())
    }

    /// Pins the purge horizons of all regions, and chooses a cut above them.
    async fn pin(&self, rows: &[Rows]) -> Result<Reached> {
        let mut cut = Cut {
            epoch: 0,
            hlc: 0,
            pinned_until_hlc: Hlc::from_ms(self.verifier.clock.now_ms() + PIN_MS).0,
        };
        let task = Task {
            rows: rows.to_vec(),
            cut,
            revision: 0,
            step: Some(Step::Pin(())),
        };
        let calls: Vec<_> = (0..self.members.len()).map(|at| self.call(at, task.clone())).collect();
        let pinned: Vec<Pinned> = try_join_all(calls).await?;
        if let Some(family) = differing_family(&pinned[HERE].families, &pinned[PEER].families) {
            // Schema changes reach the peer by themselves, so this is retried.
            let why = format!("the regions differ in family {family} or its TTL");
            return Err(Error::unavailable(Reason::LinkNotReady, why, RETRY_DELAY));
        }
        cut.epoch = pinned[HERE].epoch;
        if let Some(at) = pinned.iter().position(|pinned| pinned.epoch != cut.epoch) {
            // A region in an earlier epoch can still write below any cut, and a cut there would miss the later epoch.
            let (here, other) = (&self.members[HERE].name, &self.members[at].name);
            let why = format!("regions {here} and {other} do not both know the table's latest change of owner");
            return Err(Error::unavailable(Reason::LinkNotReady, why, RETRY_DELAY));
        }
        let greatest = pinned.iter().map(|pinned| pinned.hlc).max().unwrap_or(0);
        let source = self.source.map(|side| self.member(side).region);
        cut.hlc = self.verifier.choose_cut(Hlc(greatest), source).0;
        let revisions = pinned.iter().map(|pinned| pinned.revision).collect();
        Ok(Reached { cut, revisions })
    }

    /// Waits until both regions have every write at or below the cut.
    async fn await_cut(&self, rows: &[Rows], reached: &Reached, deadline: Duration) -> Result<()> {
        let wait = |at: usize| async move {
            let step = if at <= PEER { Step::Await(()) } else { Step::Close(()) };
            let task = reached.task(at, rows, step);
            loop {
                // The tablets wait for a while before they respond.
                let waiting: Waiting = self.call(at, task.clone()).await?;
                match waiting.region {
                    None => return Ok(()),
                    Some(origin) if self.verifier.clock.monotonic() >= deadline => {
                        return Err(self.not_reached(&self.members[at], origin, waiting.quarantined));
                    }
                    Some(_) => {}
                }
            }
        };
        let waits: Vec<_> = (0..self.members.len()).map(wait).collect();
        try_join_all(waits).await.map(drop)
    }

    fn not_reached(&self, member: &Member, origin: u32, quarantined: bool) -> Error {
        let (table, target) = (&self.table.name, &member.name);
        let known = self.members.iter().find(|member| u32::from(member.region.0) == origin);
        let origin = known.map_or_else(|| format!("r{origin}"), |member| member.name.clone());
        let (why, action) = if quarantined {
            let why = format!("region {target} has rows from {origin} in quarantine");
            (
                why,
                format!("run in region {target}: tidemark review list {table} --kind quarantine"),
            )
        } else if origin == *target {
            let why = format!("the clock of region {target} is behind that of another region");
            (why, format!("run in region {target}: tidemark cluster status"))
        } else {
            let why = format!("region {target} has not received the latest writes of {origin}");
            (
                why,
                format!("run in region {origin}: tidemark replication status {table}"),
            )
        };
        blocked(table, why).action(action)
    }

    /// Compares a unit until it ends, or the call has used up its time or its bytes.
    async fn compare(&self, unit: &mut Unit, reached: &Reached, until: Duration) -> Result<()> {
        let source = self.source.filter(|_| !self.findings.lock().tally.rechecking);
        let may_continue = || self.verifier.clock.monotonic() < until && has_bytes_left(self.request, self.findings);
        while !unit.cursor.is_done && may_continue() {
            let task = |at, side| {
                let scan = Scan {
                    after: unit.cursor.after.clone(),
                    bytes: unit.cursor.bytes,
                    with_values: source == Some(side),
                    timestamps: self.request.timestamps.map(timestamps_of),
                };
                let step = if unit.cursor.lists { Step::List } else { Step::Digest };
                reached.task(at, std::slice::from_ref(&unit.rows), step(scan))
            };
            let (here, peer) = (task(HERE, Side::Here), task(PEER, Side::Peer));
            let (here, peer): (Scanned, Scanned) = try_join(self.call(HERE, here), self.call(PEER, peer)).await?;
            self.check_releases(&here, &peer)?;
            let compared = compare_scans(&unit.cursor, &here, &peer);
            if let Some(source) = source.filter(|_| !compared.mismatches.is_empty()) {
                self.repair(unit, &compared, source, reached.cut).await?;
            }
            let mut findings = self.findings.lock();
            add(
                &mut findings.bytes_compared,
                here.stored_bytes.max(peer.stored_bytes).unwrap_or(0),
            );
            findings.record(unit, &compared, source.is_some());
            if let Some((side, error)) = compared.unreadable {
                findings.record_unreadable(unit, &self.member(side).name, error);
            }
        }
        Ok(())
    }

    /// Fails if a node on the way to a tablet does not know a field that the request depends on. A region that has
    /// ignored the time range would appear to have extra cells.
    fn check_releases(&self, here: &Scanned, peer: &Scanned) -> Result<()> {
        for (side, scanned) in [(Side::Here, here), (Side::Peer, peer)] {
            if scanned.timestamps != self.request.timestamps.map(timestamps_of) {
                return Err(too_old(&self.member(side).name, "a time range"));
            }
        }
        if self.request.bytes_max.is_some() && here.stored_bytes.or(peer.stored_bytes).is_none() {
            return Err(too_old(&self.members[HERE].name, "a rate"));
        }
        Ok(())
    }

    /// Writes the repair in this region, whose feed takes it to all others.
    ///
    /// A column is repaired from its newest cell down. Under a version limit, an extra cell is therefore deleted no
    /// later than the cell that it has evicted is restored.
    async fn repair(&self, unit: &Unit, compared: &Compared<'_>, source: Side, cut: Cut) -> Result<()> {
        let mut entries = Vec::new();
        for mismatch in &compared.mismatches {
            entries.extend(mismatch.repair(source, repair_ts(cut)));
        }
        let entry_batch = EntryBatch::from_entries(&entries).bytes().clone();
        let tablet = self.view.route(self.table.id, &unit.rows.start).ok_or_else(no_tablet)?;
        let (tablets, clock) = (&*self.verifier.tablets, &self.verifier.clock);
        call_tablet(
            tablets,
            clock,
            tablet.id,
            TabletCall::Repair(Repair { cut, entry_batch }),
        )
        .await
    }

    /// Runs a task in the member with index `at`.
    async fn call<R: FromReply<PeerReply>>(&self, at: usize, task: Task) -> Result<R> {
        let Some((link, token)) = &self.members[at].link else {
            return R::from_reply(self.verifier.serve(self.view, self.table, task).await?);
        };
        let call = PeerCall::Verify(RegionRequest {
            table: self.table.name.clone(),
            token: *token,
            compared: at == PEER,
            task,
        });
        let (from, sent) = (RegionIdentity::of(self.view), call.encoded_len());
        let reply = link.call(from, call).await?;
        let bytes = (sent + reply.encoded_len()) as u64;
        add(&mut self.findings.lock().tally.totals.bytes_exchanged, bytes);
        R::from_reply(reply)
    }
}

impl Reached {
    fn task(&self, at: usize, rows: &[Rows], step: Step) -> Task {
        Task {
            rows: rows.to_vec(),
            cut: self.cut,
            revision: self.revisions[at],
            step: Some(step),
        }
    }
}

fn differing_family<'a>(ours: &'a [Family], theirs: &'a [Family]) -> Option<&'a str> {
    let mut all = ours.iter().chain(theirs);
    let family = all.find(|family| !ours.contains(family) || !theirs.contains(family))?;
    Some(&family.name)
}

fn page(view: &CatalogView, request: &VerifyRequest, mut progress: Progress, findings: Findings) -> Result<VerifyPage> {
    progress.tally = findings.tally;
    let mut differences = findings.differences;
    differences.sort_by(|a, b| (a.after_repair, &a.row).cmp(&(b.after_repair, &b.row)));
    let tablets = view.overlapping(view.table_or_error(&request.table)?.id, &request.rows);
    let done = tablets
        .iter()
        .filter(|tablet| !progress.remaining().any(|rows| rows.overlaps(&tablet.range)));
    Ok(VerifyPage {
        differences,
        totals: progress.tally.totals,
        bytes_compared: findings.bytes_compared,
        tablets_done: done.count() as u32,
        tablets: tablets.len() as u32,
        rechecking: progress.tally.rechecking,
        next: (!progress.is_done()).then(|| progress.into_token()),
    })
}
