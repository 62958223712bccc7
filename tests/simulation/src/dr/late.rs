//! INV-81: reviews the late writes that a forced failover has left, as an operator would, and clears their list.

use super::TABLE;
use crate::sync;
use crate::workload::recorded_cell;
use std::collections::BTreeSet;
use tidemark_checkers::history::{Action, Cell, Mutation, Octets, Operation, Outcome};
use tidemark_checkers::{FinalState, History};
use tidemark_client::{Admin, ClearReviewRequest, ClientError, ReviewContent, ReviewEntry, ReviewKind};

/// A forced failover of an active-passive table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promotion {
    pub(super) region: &'static str,
    pub(super) epoch: u32,
}

/// Checks and clears each region's list, and returns the number of listed puts.
pub(super) async fn review(
    operator: &sync::Operator,
    history: &History,
    finals: &[FinalState],
    promotion: Option<Promotion>,
) -> turmoil::Result<usize> {
    let mut puts = 0;
    for (client, state) in operator.clients.iter().zip(finals) {
        let writes = loop {
            match read_and_clear(&client.admin()).await {
                Ok(writes) => break writes,
                Err(error) => operator.pause(format!("the late writes are unreadable: {error}")).await,
            }
        };
        let promotion = promotion.filter(|promotion| promotion.region == state.region);
        puts += check(&writes, history, state, promotion).map_err(|why| format!("INV-81: {}: {why}", state.region))?;
    }
    Ok(puts)
}

/// Once the list has been read, clearing it is repeated for as long as it fails.
async fn read_and_clear(admin: &Admin) -> Result<Vec<ReviewEntry>, ClientError> {
    let mut list = admin.list_review(TABLE, Some(ReviewKind::Late), None).await?;
    let (totals, mut writes) = (list.late_totals(), Vec::new());
    while let Some(write) = list.next_entry().await? {
        writes.push(write);
    }
    let clear = ClearReviewRequest {
        table: TABLE.to_owned(),
        kind: ReviewKind::Late.into(),
        expected: totals.listed + totals.omitted,
        ..ClearReviewRequest::default()
    };
    while totals.listed > 0 && admin.clear_review(clear.clone()).await.is_err() {
        tokio::time::sleep(crate::audit::PAUSE).await;
    }
    Ok(writes)
}

fn check(
    writes: &[ReviewEntry],
    history: &History,
    state: &FinalState,
    promotion: Option<Promotion>,
) -> Result<usize, String> {
    let mut listed = BTreeSet::new();
    for write in writes {
        let promotion = promotion.ok_or_else(|| format!("{write:?} is listed without a promotion"))?;
        let Some(ReviewContent::Cell(cell)) = write.content.clone() else {
            continue;
        };
        let (row, cell) = (Octets::from(&write.row), recorded_cell(&cell.into()));
        let is_late = history.decided.iter().any(|decided| {
            (&decided.region, &decided.row) == (&write.origin, &row)
                && decided.commit_ts.epoch < promotion.epoch
                && cells(&decided.mutations).any(|put| put == cell)
        });
        let mut rows = state.tables.iter().flat_map(|table| &table.rows);
        let is_visible = rows.any(|seen| seen.row == row && seen.cells.contains(&cell));
        if !is_late || is_visible != write.visible || !listed.insert((row, cell)) {
            return Err(format!(
                "{write:?} is listed twice, or late: {is_late}, visible: {is_visible}"
            ));
        }
    }
    let Some(Promotion { region, epoch }) = promotion else {
        return Ok(0);
    };
    // A write is certainly late if it began after the promoted tablet had acknowledged one.
    let epoch_of = |op: &Operation| op.commit_ts.filter(|_| op.outcome == Outcome::Ok).map(|ts| ts.epoch);
    for late in &history.operations {
        let Action::Write { mutations } = &late.action else {
            continue;
        };
        let precedes = |op: &Operation| {
            op.region == region && op.row == late.row && epoch_of(op) == Some(epoch) && op.end() < late.call
        };
        if epoch_of(late).is_some_and(|of| of < epoch)
            && history.operations.iter().any(precedes)
            && cells(mutations).any(|cell| !listed.contains(&(late.row.clone(), cell)))
        {
            return Err(format!("the late write {late:?} is not listed"));
        }
    }
    Ok(listed.len())
}

fn cells(mutations: &[Mutation]) -> impl Iterator<Item = Cell> {
    mutations.iter().cloned().filter_map(|mutation| match mutation {
        Mutation::Put {
            family,
            qualifier,
            timestamp,
            value,
        } => Some(Cell {
            family,
            qualifier,
            timestamp,
            value,
            commit_ts: None,
        }),
        _ => None,
    })
}
