//! Turns the clone of a sealed tablet into one of its children, when it is first opened (ADR 35).
//!
//! The result depends only on the sealed state (INV-21), and becomes durable in one flush. A crash before that leaves
//! the clone, and the next open starts over.
//!
//! ```text
//! 'l' := rows u64      the part of the apply state's `rows_applied` that other tablets report
//! ```

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::command::operation::seal::{KEY_SEAL, Seal};
use crate::descriptor::TabletDescriptor;
use std::sync::Arc;
use tidemark_consensus::StateMachineFault;
use tidemark_engine::chunk::narrowed_cursor;
use tidemark_engine::{Engine, EngineError};

pub(crate) const KEY_ROWS_ELSEWHERE: &[u8] = b"l";

/// Does nothing unless the engine holds a seal that names this tablet as a child. Blocks.
pub(crate) fn run(engine: &dyn Engine, descriptor: &TabletDescriptor) -> Result<(), EngineError> {
    let Some(seal) = engine.state(KEY_SEAL)? else {
        return Ok(());
    };
    let seal = Seal::decode(&seal).map_err(|error| EngineError::Inconsistent(format!("seal: {}", error.0)))?;
    let is_left = seal.split.left == descriptor.tablet;
    if !is_left && seal.split.right != descriptor.tablet {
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
    rewrite(&mut ctx, seal, is_left).map_err(|fault| match ctx.no_space() {
        true => EngineError::NoSpace(fault.0),
        false => unreadable(fault),
    })?;
    engine.flush()
}

/// Everything that is not changed here is inherited: the clock, the schema, tokens, the feed and the sync state.
fn rewrite(ctx: &mut ApplyContext<'_>, seal: Seal, is_left: bool) -> Result<(), StateMachineFault> {
    ctx.batch().delete_state(KEY_SEAL);
    (ctx.state.seal, ctx.state.applied) = (None, seal.applied);

    // The left child reports the local rows. Both keep the total, which says whether the tablet may hold any.
    let remote_rows = |state: &TabletState| state.cursors.values().map(|cursor| cursor.rows_applied).sum::<u64>();
    let local_rows = ctx.state.rows_reported().saturating_sub(remote_rows(ctx.state));
    crate::peer::inherit::narrow(ctx, is_left)?;
    let reported = remote_rows(ctx.state) + if is_left { local_rows } else { 0 };
    let elsewhere = ctx.state.apply_state.rows_applied.saturating_sub(reported);
    ctx.state.rows_elsewhere = elsewhere;
    ctx.batch().put_state(KEY_ROWS_ELSEWHERE, &elsewhere.to_le_bytes());

    if let Some(mut round) = ctx.state.sync.round.clone() {
        for copy in Arc::make_mut(&mut round).copies.values_mut() {
            copy.cursor = narrowed_cursor(&copy.cursor);
        }
        ctx.update_sync(|sync| sync.round = Some(round));
    }
    ctx.entry_done()?;
    ctx.commit()
}
