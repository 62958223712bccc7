//! Runs reads against a tablet's engine: short reads that visit cells inline, and long cancellable scans on a blocking
//! thread.

use std::sync::Arc;
use tidemark_base::{CellRef, Error, ReadSpec, TableSchema};
use tidemark_engine::row_cache::{read_latest, read_latest_cached};
use tidemark_engine::{Access, CancelCheck, CellVisitor, Engine, EngineError};
use tidemark_runtime::Yielder;

/// The encoded and decoded series data that one read of the engine holds at most (INV-126). The largest cell and one
/// copy of it take as much.
pub const READ_BYTES_MAX: usize = 16 << 20;

/// True if reads of this table may decode blocks.
pub(crate) fn decodes_blocks(schema: &TableSchema) -> bool {
    schema
        .families
        .iter()
        .any(|family| family.layout.block_micros().is_some())
}

/// How a read ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadEnd {
    /// All matching cells were visited.
    All,
    /// The visitor stopped the read.
    Stopped,
    /// The read needs the disk. The cells visited so far are a correct prefix; restart on a thread that may block.
    NotInMemory,
}

/// The engine and options for one read.
pub(crate) struct Reader<'a> {
    pub(crate) engine: &'a dyn Engine,
    /// The time at which TTLs are evaluated.
    pub(crate) now_micros: i64,
    /// The thread must not block on disk I/O.
    pub(crate) in_memory: bool,
}

impl Reader<'_> {
    /// Visits all cells that match `spec`, bypassing the row cache.
    pub(crate) fn read_all(
        &self,
        spec: &ReadSpec,
        should_continue: CancelCheck<'_>,
        each: CellVisitor<'_>,
    ) -> Result<ReadEnd, EngineError> {
        let access = if self.in_memory {
            Access::InMemory
        } else {
            Access::Cancellable(should_continue)
        };
        let mut cursor = self.engine.read_with(spec, self.now_micros, access)?;
        while cursor.advance()? {
            if !each(&cursor.cell(), cursor.visited_bytes()) {
                return Ok(ReadEnd::Stopped);
            }
        }
        Ok(ReadEnd::All)
    }

    /// Visits the cells of a cacheable read through the row cache; see [`read_latest`].
    pub(crate) fn read_latest(
        &self,
        spec: &ReadSpec,
        should_continue: CancelCheck<'_>,
        each: CellVisitor<'_>,
    ) -> Result<ReadEnd, EngineError> {
        let mut visit = |cell: &CellRef<'_>, visited| should_continue() && each(cell, visited);
        let finished = read_latest(self.engine, spec, self.now_micros, self.in_memory, &mut visit)?;
        if !finished && !should_continue() {
            return Err(EngineError::Cancelled);
        }
        Ok(if finished { ReadEnd::All } else { ReadEnd::Stopped })
    }

    /// Serves a cacheable read from the row cache alone; see [`read_latest_cached`].
    pub(crate) fn read_cached(&self, spec: &ReadSpec, each: CellVisitor<'_>) -> bool {
        read_latest_cached(self.engine, spec, self.now_micros, each)
    }
}

/// Runs a long scan on a blocking thread and cancels it when this future is dropped, to free CPU and disk for requests
/// that still have a caller. Each check for cancellation may also yield the core.
///
/// `held` is dropped when the thread finishes, which can be long after cancellation if the disk hangs. A permit that
/// limits such threads therefore belongs in `held`, not in the future.
pub async fn spawn_scan<T: Send + 'static>(
    held: impl Send + 'static,
    work: impl FnOnce(CancelCheck<'_>) -> tidemark_base::Result<T> + Send + 'static,
) -> tidemark_base::Result<T> {
    spawn(Yielder::for_scan, held, work).await
}

/// Runs a read of the latest values, as [`spawn_scan`] runs a scan. The read never pauses, because scans pause for it.
pub async fn spawn_latest_read<T: Send + 'static>(
    held: impl Send + 'static,
    work: impl FnOnce(CancelCheck<'_>) -> tidemark_base::Result<T> + Send + 'static,
) -> tidemark_base::Result<T> {
    spawn(Yielder::for_small_read, held, work).await
}

async fn spawn<T: Send + 'static>(
    new_yielder: fn() -> Yielder,
    held: impl Send + 'static,
    work: impl FnOnce(CancelCheck<'_>) -> tidemark_base::Result<T> + Send + 'static,
) -> tidemark_base::Result<T> {
    // Dropping this future drops `caller`, which cancels the scan.
    let caller = Arc::new(());
    let awaited = Arc::downgrade(&caller);
    let run = move || {
        let _held = held;
        let yielder = new_yielder();
        work(&|| {
            yielder.yield_if_due();
            awaited.strong_count() > 0
        })
    };
    let done = tidemark_runtime::spawn_blocking(run).await;
    done.map_err(|e| Error::internal(format!("tablet scan panicked: {e}")))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn dropping_the_future_cancels_the_scan() {
        const ROUNDS_MAX: usize = 10_000;
        let (held, released) = oneshot::channel::<()>();
        let (ended, early) = oneshot::channel();
        let mut running = Box::pin(spawn_scan(held, move |should_continue| {
            let mut rounds = 0;
            while rounds < ROUNDS_MAX && should_continue() {
                std::thread::sleep(Duration::from_millis(1));
                rounds += 1;
            }
            ended.send(rounds < ROUNDS_MAX).expect("the test waits for it");
            Ok(())
        }));
        assert!(futures::poll!(running.as_mut()).is_pending());
        drop(running);
        assert!(early.await.unwrap());
        assert!(released.await.is_err(), "dropped, not sent");
    }
}
