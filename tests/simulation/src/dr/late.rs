//! INV-81: checks that each late write of a forced failover is still listed, or was saved by the failback.

use super::TABLE;
use crate::sync;
use crate::workload::recorded_cell;
use std::collections::BTreeSet;
use tidemark_checkers::history::{Action, Cell, Mutation, Octets, Operation, Outcome};
use tidemark_checkers::{FinalState, History};
use tidemark_client::{Admin, ClientError, ReviewContent, ReviewEntry, ReviewKind, ReviewList};

/// A forced failover of an active-passive table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promotion {
    pub(super) region: &'static str,
    pub(super) epoch: u32,
}

/// A list that the failback has saved, and then cleared unless it failed.
pub(super) struct Saved {
    pub(super) region: String,
    pub(super) writes: Vec<ReviewEntry>,
}

/// Checks each region's list together with its saved ones, and returns the number of listed puts.
pub(super) async fn review(
    operator: &sync::Operator,
    history: &History,
    finals: &[FinalState],
    promotion: Option<Promotion>,
    saved: &[Saved],
) -> turmoil::Result<usize> {
    let mut puts = 0;
    for (client, state) in operator.clients.iter().zip(finals) {
        let writes = loop {
            match read(&client.admin()).await {
                Ok(writes) => break writes,
                Err(error) => operator.pause(format!("the late writes are unreadable: {error}")).await,
            }
        };
        let promotion = promotion.filter(|promotion| promotion.region == state.region);
        let violation = |why: String| format!("INV-81: {}: {why}", state.region);
        let mut listed = check_list(&writes, Age::Final, history, state, promotion).map_err(violation)?;
        for list in saved.iter().filter(|list| list.region == state.region) {
            listed.extend(check_list(&list.writes, Age::Earlier, history, state, promotion).map_err(violation)?);
        }
        puts += check_complete(&listed, history, promotion).map_err(violation)?;
    }
    Ok(puts)
}

async fn read(admin: &Admin) -> Result<Vec<ReviewEntry>, ClientError> {
    read_entries(admin.list_review(TABLE, Some(ReviewKind::Late), None).await?).await
}

pub(super) async fn read_entries(mut list: ReviewList) -> Result<Vec<ReviewEntry>, ClientError> {
    let mut writes = Vec::new();
    while let Some(write) = list.next_entry().await? {
        writes.push(write);
    }
    Ok(writes)
}

/// When a list was read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    /// While clients wrote. They may have hidden a visible cell since, but nothing reveals a hidden one (R11).
    Earlier,
    /// After the last write.
    Final,
}

/// Checks that the list has only late writes, each once. Returns its puts.
fn check_list(
    writes: &[ReviewEntry],
    age: Age,
    history: &History,
    state: &FinalState,
    promotion: Option<Promotion>,
) -> Result<BTreeSet<(Octets, Cell)>, String> {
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
        let is_flag_right = is_visible == write.visible || (age == Age::Earlier && write.visible);
        if !is_late || !is_flag_right || !listed.insert((row, cell)) {
            return Err(format!(
                "{write:?} is listed twice, or late: {is_late}, visible: {is_visible}"
            ));
        }
    }
    Ok(listed)
}

/// Checks that no late put is missing. Returns the number of listed ones.
fn check_complete(
    listed: &BTreeSet<(Octets, Cell)>,
    history: &History,
    promotion: Option<Promotion>,
) -> Result<usize, String> {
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
