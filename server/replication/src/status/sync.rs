//! Adds a table's sync round and salvage list to the status of its links. Pure.
//!
//! Streams know only the feed. While older rows are still being copied, what they report would make a link look
//! complete, so the link's lag and RPO become inexact and its watermarks are withheld (INV-43).

use super::estimate::about;
use super::of_latest_leaders;
use crate::status::report::{CopyReport, LinkStatus, NodeReport, StreamState, SyncStatus, WHOLE_PPM};
use std::collections::BTreeMap;
use tidemark_base::TabletId;
use tidemark_catalog::{CatalogView, SyncPhase};
use tidemark_proto::replication::CopySummary;
use tidemark_proto::v1;

/// A link's part in its table's sync round, as recorded in the catalog.
#[derive(Clone, Debug)]
pub(crate) struct SyncInputs {
    /// The ID and phase of the unfinished round.
    pub(crate) round: Option<(u64, SyncPhase)>,
    bootstrapping: bool,
    incomplete: bool,
    linked_at_ms: u64,
    tablets: Vec<TabletId>,
}

impl SyncInputs {
    pub(crate) fn of(view: &CatalogView, table: &str, peer: &str) -> Option<SyncInputs> {
        let table = view.table(table)?;
        let link = table.links.get(peer)?;
        let round = if link.state().is_expired() {
            None
        } else {
            table.unfinished_round()
        };
        Some(SyncInputs {
            round: round.map(|round| (round.id, round.phase)),
            bootstrapping: link.is_bootstrapping(table),
            incomplete: table.lacks_data(peer),
            linked_at_ms: link.linked_at_ms,
            tablets: view.tablets_of(table.id).map(|tablet| tablet.id).collect(),
        })
    }

    /// The age of the link, while one side may lack rows that are older still.
    pub(crate) fn lag_floor_ms(&self, now_ms: u64) -> Option<u64> {
        (self.bootstrapping || self.incomplete).then(|| now_ms.saturating_sub(self.linked_at_ms).max(1))
    }
}

/// Sums up the nodes' reports. A tablet that nobody reports counts as not begun, and as of average size.
pub(crate) fn summarize(inputs: &SyncInputs, table: &str, peer: &str, reports: &[NodeReport]) -> CopySummary {
    let Some((round, phase)) = inputs.round else {
        return CopySummary::default();
    };
    let all = reports
        .iter()
        .flat_map(|report| report.copies.iter().map(|copy| (report.node, copy)));
    let of_link = all.filter(|(_, copy)| copy.table == table && copy.peer == peer && copy.round == round);
    let copies = of_latest_leaders(of_link, |copy| (copy.tablet, copy.term));
    let copies: Vec<&CopyReport> = super::of_tablets(&inputs.tablets, copies).into_values().collect();
    let unreported = inputs.tablets.len().saturating_sub(copies.len());
    let left: Vec<&CopyReport> = copies.iter().copied().filter(|copy| !copy.done).collect();
    let whole = CopySummary {
        round,
        bytes_sent: copies.iter().map(|copy| copy.bytes_sent).sum(),
        fraction_ppm: WHOLE_PPM,
        seconds_left: Some(0),
        ..CopySummary::default()
    };
    if phase >= SyncPhase::Copied || left.len() + unreported == 0 {
        return whole;
    }
    let size: f64 = copies.iter().map(|copy| copy.size_bytes as f64).sum();
    let sent = |copy: &&CopyReport| copy.size_bytes as f64 * f64::from(copy.fraction_ppm);
    let total = size * inputs.tablets.len() as f64 / copies.len().max(1) as f64;
    let fraction_ppm = (copies.iter().map(sent).sum::<f64>() / total.max(1.0)) as u32;
    let worst = left.iter().max_by_key(|copy| (copy.failing, !copy.cause.is_empty()));
    let failing = worst.filter(|copy| copy.failing);
    // The nodes copy in parallel, so the slowest one decides.
    let slowest = left.iter().try_fold(0, |most, copy| Some(copy.seconds_left?.max(most)));
    let cause = match worst.map(|copy| copy.cause.clone()).unwrap_or_default() {
        _ if failing.is_none() && unreported > 0 => format!("no leader reports {unreported} of the tablets"),
        cause => cause,
    };
    CopySummary {
        tablets_left: (left.len() + unreported) as u64,
        fraction_ppm: fraction_ppm.min(WHOLE_PPM - 1),
        seconds_left: slowest.filter(|_| unreported == 0 && failing.is_none()),
        cause,
        action: failing.map(|copy| copy.action.clone()),
        ..whole
    }
}

/// For example: `37% done, 5 tablets and about 12 min left`.
fn describe(copy: &CopySummary) -> String {
    let tablets = match copy.tablets_left {
        1 => "1 tablet".to_owned(),
        count => format!("{count} tablets"),
    };
    let time = match copy.seconds_left {
        None => String::new(),
        Some(seconds) => format!(" and {}", about(seconds.max(1))),
    };
    let cause = if copy.cause.is_empty() {
        String::new()
    } else {
        format!(": {}", copy.cause)
    };
    format!("{}% done, {tablets}{time} left{cause}", copy.fraction_ppm / 10_000)
}

/// Completes a link's status. `incoming` is the peer's summary of its copy to this region, if it has responded.
pub(crate) fn annotate(
    link: &mut LinkStatus,
    inputs: &SyncInputs,
    reports: &[NodeReport],
    incoming: Option<&CopySummary>,
    now_ms: u64,
) {
    add_salvage(link, inputs, reports);
    link.incomplete = inputs.incomplete;
    if let Some(age_ms) = inputs.lag_floor_ms(now_ms) {
        (link.lag_ms, link.lag_exact) = (link.lag_ms.max(age_ms), false);
        (link.rpo_ms, link.rpo_exact) = (link.rpo_ms.max(age_ms), false);
        link.acknowledged_through_micros = 0;
        (link.applied_through_micros, link.complete_through_micros) = (0, 0);
    }
    let Some((round, phase)) = inputs.round else { return };
    if inputs.bootstrapping {
        link.set_state(link.state().max(StreamState::Bootstrapping));
    }
    let outgoing = summarize(inputs, &link.table, &link.peer, reports);
    match &outgoing.action {
        Some(action) if link.state() == StreamState::Bootstrapping => {
            (link.cause, link.action) = (outgoing.cause.clone(), action.clone());
        }
        Some(_) if link.state() < StreamState::Bootstrapping => link.warn(&outgoing.cause),
        _ => {}
    }
    let incoming = incoming.filter(|summary| summary.round == round);
    // The slower direction decides, or a region that only receives would show 100% from the start.
    let (fraction_ppm, seconds_left) = match incoming {
        Some(copy) => (
            outgoing.fraction_ppm.min(copy.fraction_ppm),
            outgoing.seconds_left.zip(copy.seconds_left).map(|(a, b)| a.max(b)),
        ),
        None if inputs.incomplete => (0, None),
        None => (outgoing.fraction_ppm, outgoing.seconds_left),
    };
    link.sync = Some(SyncStatus {
        phase: wire_phase(phase).into(),
        bytes_sent: outgoing.bytes_sent,
        fraction_ppm,
        seconds_left,
        waiting_for: waiting_for(link, phase, &outgoing, incoming),
    });
}

fn wire_phase(phase: SyncPhase) -> v1::SyncPhase {
    match phase {
        SyncPhase::Freezing => v1::SyncPhase::Freezing,
        SyncPhase::Copying => v1::SyncPhase::Copying,
        SyncPhase::Copied | SyncPhase::Done => v1::SyncPhase::Copied,
    }
}

fn waiting_for(
    link: &LinkStatus,
    phase: SyncPhase,
    outgoing: &CopySummary,
    incoming: Option<&CopySummary>,
) -> Vec<String> {
    if phase == SyncPhase::Freezing {
        return vec!["the tablets of all regions to prepare".to_owned()];
    }
    let (peer, mut waits) = (&link.peer, Vec::new());
    if outgoing.tablets_left > 0 {
        if link.state() == StreamState::Paused {
            waits.push(format!("shipping to {peer} to be resumed"));
        }
        waits.push(format!("the copy to {peer} ({})", describe(outgoing)));
    }
    match incoming {
        Some(copy) if copy.tablets_left > 0 => waits.push(format!("the copy from {peer} ({})", describe(copy))),
        Some(_) => {}
        None => waits.push(format!("{peer} to report on its copy")),
    }
    if waits.is_empty() {
        waits.push("all regions of the table to finish their copies".to_owned());
    }
    waits
}

fn add_salvage(link: &mut LinkStatus, inputs: &SyncInputs, reports: &[NodeReport]) {
    // A deposed leader may report a tablet too.
    let lists = reports.iter().flat_map(|report| &report.salvage);
    let lists: BTreeMap<_, _> = lists.map(|list| (list.tablet, list)).collect();
    let of_table = || inputs.tablets.iter().filter_map(|tablet| lists.get(&tablet.0));
    let late: u64 = of_table().map(|list| list.late).sum();
    if late > 0 {
        link.warn(&format!(
            "{late} late writes of the old owner arrived after a failover; review them: tidemark review list {} \
             --kind late",
            link.table
        ));
    }
    link.salvaged_cells = of_table().map(|list| list.cells).sum();
    if link.salvaged_cells > 0 {
        link.warn(&format!(
            "{} copied cells may have been deleted and were set aside; review them: tidemark review export {} \
             --kind salvage",
            link.salvaged_cells, link.table
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::SalvageReport;
    use crate::status::tests::healthy_link;

    fn inputs(bootstrapping: bool) -> SyncInputs {
        SyncInputs {
            round: Some((9, SyncPhase::Copying)),
            bootstrapping,
            incomplete: false,
            linked_at_ms: 1_000,
            tablets: vec![TabletId(2), TabletId(3)],
        }
    }

    fn copy(tablet: u64, size_bytes: u64, fraction_ppm: u32) -> CopyReport {
        CopyReport {
            table: "t".into(),
            peer: "west".into(),
            tablet,
            term: 1,
            round: 9,
            size_bytes,
            bytes_sent: 10,
            fraction_ppm,
            done: fraction_ppm == WHOLE_PPM,
            seconds_left: Some(100 * tablet),
            ..CopyReport::default()
        }
    }

    fn status(inputs: &SyncInputs, copies: Vec<CopyReport>) -> LinkStatus {
        let node = NodeReport {
            copies,
            ..NodeReport::default()
        };
        let mut link = healthy_link();
        annotate(&mut link, inputs, &[node], None, 61_000);
        link
    }

    #[test]
    fn progress_is_weighted_by_size_and_an_unreported_tablet_has_not_begun() {
        let sync = |copies| status(&inputs(true), copies).sync.unwrap();
        let both = sync(vec![copy(2, 100, WHOLE_PPM), copy(3, 300, 500_000)]);
        assert_eq!(
            (both.fraction_ppm, both.bytes_sent, both.seconds_left),
            (625_000, 20, Some(300))
        );
        assert_eq!(
            both.waiting_for[0],
            "the copy to west (62% done, 1 tablet and about 5 min left)"
        );
        let earlier_round = CopyReport {
            round: 8,
            ..copy(3, 300, WHOLE_PPM)
        };
        let one = sync(vec![copy(2, 100, WHOLE_PPM), earlier_round]);
        assert_eq!((one.fraction_ppm, one.seconds_left), (500_000, None));
        assert_eq!(sync(Vec::new()).fraction_ppm, 0);
    }

    #[test]
    fn a_region_that_only_receives_shows_the_progress_of_its_peer() {
        let inputs = SyncInputs {
            round: Some((9, SyncPhase::Copied)),
            incomplete: true,
            ..inputs(true)
        };
        let progress = |incoming| {
            let mut link = healthy_link();
            annotate(&mut link, &inputs, &[], incoming, 0);
            link.sync.map(|sync| (sync.fraction_ppm, sync.seconds_left))
        };
        let incoming = CopySummary {
            round: 9,
            fraction_ppm: 370_000,
            seconds_left: Some(60),
            ..CopySummary::default()
        };
        assert_eq!(progress(Some(&incoming)), Some((370_000, Some(60))));
        assert_eq!(progress(None), Some((0, None)));
    }

    /// INV-43.
    #[test]
    fn a_bootstrapping_or_incomplete_link_never_looks_complete() {
        let done = || vec![copy(2, 1, WHOLE_PPM), copy(3, 1, WHOLE_PPM)];
        let incomplete = SyncInputs {
            round: None,
            incomplete: true,
            ..inputs(false)
        };
        for link in [status(&inputs(true), done()), status(&incomplete, done())] {
            assert_eq!((link.lag_ms, link.lag_exact), (60_000, false));
            assert_eq!((link.rpo_exact, link.complete_through_micros), (false, 0));
            assert_eq!(link.acknowledged_through_micros, 0);
        }
        assert_eq!(status(&inputs(true), done()).state(), StreamState::Bootstrapping);
        let old = status(&inputs(false), done());
        assert!(old.state() == StreamState::Streaming && old.lag_exact && old.sync.is_some());
    }

    #[test]
    fn a_failing_copy_shows_its_cause_and_no_time_left() {
        let copies = || {
            let failing = CopyReport {
                failing: true,
                cause: "disk full".into(),
                action: "free it".into(),
                ..copy(2, 1, 0)
            };
            vec![failing, copy(3, 1, 0)]
        };
        let new = status(&inputs(true), copies());
        assert_eq!((&new.cause[..], &new.action[..]), ("disk full", "free it"));
        assert_eq!(new.sync.unwrap().seconds_left, None);
        assert_eq!(status(&inputs(false), copies()).warning, "disk full");
    }

    #[test]
    fn each_salvage_list_and_list_of_late_writes_counts_once() {
        let node = NodeReport {
            salvage: [2, 3, 77]
                .map(|tablet| SalvageReport {
                    tablet,
                    cells: 4,
                    late: 5,
                })
                .into(),
            ..NodeReport::default()
        };
        let mut link = healthy_link();
        annotate(&mut link, &inputs(false), &[node.clone(), node], None, 0);
        assert_eq!(link.salvaged_cells, 8);
        assert!(link.warning.starts_with("10 late writes"), "{}", link.warning);
        assert!(link.warning.ends_with("tidemark review export t --kind salvage"));
    }
}
