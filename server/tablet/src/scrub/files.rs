//! Verifies a replica's files in steps, so that the caller can throttle the pass and resume it after a restart.

use crate::error::engine_error;
use crate::read::spawn_scan;
use crate::tablet::Tablet;
use bytes::Bytes;
use futures::future::BoxFuture;
use tidemark_base::Result;
use tidemark_engine::{CancelCheck, Engine, EngineError, Verified};
use tidemark_records::{self as records, FileCursor};

/// The result of one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilesVerified {
    /// Bytes read.
    pub bytes: u64,
    /// The next cursor; empty at the end of the pass.
    pub next: Bytes,
}

impl Tablet {
    /// Verifies whole files from `cursor` on, until they exceed `bytes_max`. Fails with `REPLICA_DAMAGED` at a damaged
    /// one. An empty or damaged cursor starts a pass.
    pub fn verify_files(&self, cursor: &[u8], bytes_max: u64) -> BoxFuture<'_, Result<FilesVerified>> {
        let cursor: FileCursor = records::decode(cursor).unwrap_or_default();
        Box::pin(async move {
            let engine = self.engine().map_err(engine_error)?;
            let step = move |should_continue: CancelCheck<'_>| verify(&*engine, cursor, bytes_max, should_continue);
            spawn_scan((), move |should_continue| step(should_continue).map_err(engine_error)).await
        })
    }

    /// The first physical corruption that this replica has met since the last call, wherever it met it.
    pub fn take_corruption(&self) -> Option<String> {
        let in_checkpoint = self.shared().corrupt_checkpoint.lock().take();
        in_checkpoint.or_else(|| self.engine().ok()?.take_corruption())
    }
}

fn verify(
    engine: &dyn Engine,
    cursor: FileCursor,
    bytes_max: u64,
    should_continue: CancelCheck<'_>,
) -> std::result::Result<FilesVerified, EngineError> {
    let bytes_left = match cursor.file {
        0 => engine.disk_bytes(),
        _ => cursor.bytes_left,
    };
    let (mut bytes, mut current, mut next_file) = (0, None, None);
    let verified = engine.verify_files(cursor.file, &mut |read: Verified| {
        if current.replace(read.file).is_some_and(|file| file != read.file) && bytes >= bytes_max {
            next_file = Some(read.file);
            return false;
        }
        bytes += read.bytes;
        should_continue()
    });
    if next_file.is_none() {
        verified?;
    }
    let bytes_left = bytes_left.saturating_sub(bytes);
    let next = next_file.filter(|_| bytes_left > 0);
    let next = next.map(|file| records::encode(&FileCursor { file, bytes_left }));
    Ok(FilesVerified {
        bytes,
        next: next.unwrap_or_default().into(),
    })
}
