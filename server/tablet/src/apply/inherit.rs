//! Turns the clone of a retired tablet into one of its children, when it is first opened (ADR 35).
//!
//! The result depends only on the parent's final state (INV-21), and becomes durable in one flush. A crash before that
//! leaves the clone, and the next open starts over.

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::descriptor::TabletDescriptor;
use crate::retirement::Retirement;
use crate::state_keys::{KEY_RETIREMENT, KEY_ROWS_ELSEWHERE};
use std::sync::Arc;
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::narrowed_cursor;
use tidemark_engine::{Engine, EngineError};
use tidemark_records as records;

/// Does nothing unless the engine holds a retirement that names this tablet as a child. Blocks.
pub(crate) fn run(engine: &dyn Engine, descriptor: &TabletDescriptor) -> Result<(), EngineError> {
    let Some(retirement) = engine.state(KEY_RETIREMENT)? else {
        return Ok(());
    };
    let retirement = Retirement::decode(&retirement)
        .map_err(|error| EngineError::Inconsistent(format!("retirement: {}", error.0)))?;
    let is_left = retirement.split.left == descriptor.tablet;
    if !is_left && retirement.split.right != descriptor.tablet {
        return Ok(());
    }
    engine.narrow(&descriptor.range)?;
    let loaded = TabletState::load(engine, descriptor.range.clone());
    let unreadable = |fault: StateMachineFault| {
        let damage = engine.take_corruption();
        damage.map_or(EngineError::Inconsistent(fault.0), EngineError::Corruption)
    };
    let mut state = loaded.map_err(unreadable)?;
    let mut ctx = ApplyContext::new(&mut state, engine);
    rewrite(&mut ctx, retirement, is_left).map_err(|fault| {
        if ctx.no_space() {
            EngineError::NoSpace(fault.0)
        } else {
            unreadable(fault)
        }
    })?;
    engine.flush()
}

/// Everything that is not changed here is inherited: the clock, the schema, request IDs, the feed and the sync state.
fn rewrite(ctx: &mut ApplyContext<'_>, retirement: Retirement, is_left: bool) -> Result<(), StateMachineFault> {
    ctx.batch().delete_state(KEY_RETIREMENT);
    (ctx.state.retirement, ctx.state.applied) = (None, retirement.applied);

    // The left child reports the local rows. Both keep the total, which says whether the tablet may hold any.
    let remote_rows = |state: &TabletState| state.cursors.values().map(|cursor| cursor.rows_applied).sum::<u64>();
    let local_rows = ctx.state.rows_reported().saturating_sub(remote_rows(ctx.state));
    crate::peer::inherit::narrow(ctx, is_left)?;
    let reported = remote_rows(ctx.state) + if is_left { local_rows } else { 0 };
    let elsewhere = ctx.state.apply_state.rows_applied.saturating_sub(reported);
    ctx.state.rows_elsewhere = elsewhere;
    let record = records::RowsElsewhere { rows: elsewhere };
    ctx.batch().put_state(KEY_ROWS_ELSEWHERE, &records::encode(&record));

    if let Some(mut round) = ctx.state.sync.round.clone() {
        for copy in Arc::make_mut(&mut round).copies.values_mut() {
            copy.cursor = narrowed_cursor(&copy.cursor);
        }
        ctx.update_sync(|sync| sync.round = Some(round));
    }
    ctx.entry_done()?;
    ctx.commit()
}
