//! Writes and verifies a tablet's checkpoints. Both run beside apply, so the applied state is read from the copy.

use crate::state_keys::KEY_APPLIED;
use crate::storage::factory::EngineFactory;
use std::path::Path;
use std::sync::Arc;
use tidemark_consensus::{AppliedState, CheckpointError, CheckpointVerifier, CheckpointWriter, VerifyError};
use tidemark_engine::{Engine, EngineError};

pub(crate) fn writer(engine: Arc<dyn Engine>, factory: Arc<dyn EngineFactory>) -> CheckpointWriter {
    Box::new(move |dir| {
        let written = engine.checkpoint(dir).and_then(|()| applied_state(&*factory, dir));
        // A failed checkpoint does not imply that the engine is broken. If it is, its next write fails.
        written.map_err(|error| CheckpointError::Retryable(error.to_string()))
    })
}

pub(crate) fn verifier(factory: Arc<dyn EngineFactory>) -> CheckpointVerifier {
    Arc::new(move |dir, should_continue| {
        let verified = factory.verify_checkpoint(dir, &mut |_| should_continue());
        let applied = verified.and_then(|()| applied_state(&*factory, dir));
        applied.map_err(|error| match error {
            EngineError::Corruption(why) => VerifyError::Corrupt(why),
            other => VerifyError::Failed(other.to_string()),
        })
    })
}

fn applied_state(factory: &dyn EngineFactory, dir: &Path) -> Result<AppliedState, EngineError> {
    let Some(bytes) = factory.checkpoint_state(dir, KEY_APPLIED)? else {
        return Ok(AppliedState::default());
    };
    AppliedState::decode(&bytes).map_err(|error| EngineError::Corruption(format!("{}: {error}", dir.display())))
}
