//! Flushes all column families of a tablet atomically. `engine` explains the undo values.

use super::db::Database;
use super::filter::Flushed;
use crate::api::EngineError;
use rocksdb::FlushOptions;
use std::sync::atomic::Ordering;
use tidemark_base::CommitTs;

impl Database {
    /// Makes all commits so far durable. `SeriesStore::flush` also deletes the files that this makes obsolete.
    pub(super) fn flush_memtables(&self) -> Result<(), EngineError> {
        let flushing = self.flushing.lock();
        self.check()?;
        self.trim_time_index(&flushing)?;
        let (bytes, mut state, schema) = {
            let mut writer = self.writer.lock();
            debug_assert!(
                writer.flushing.is_empty(),
                "INV-11: the previous flush still holds undo values"
            );
            writer.flushing = std::mem::take(&mut writer.overwritten);
            let bytes = self.unflushed_bytes.load(Ordering::Relaxed);
            writer.flushing_horizon = writer.purge_horizon.unwrap_or(CommitTs::MIN);
            let state = Flushed {
                ranges: self.ranges.read().clone(),
                purge_horizon: writer.flushing_horizon,
                newest_tombstone: writer.newest_tombstone,
            };
            (bytes, state, self.schema.load_full())
        };
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let families = self.all_cfs();
        let flushed = self.raw.flush_cfs_opt(&families, &options);
        let mut writer = self.writer.lock();
        let undo_values = std::mem::take(&mut writer.flushing);
        match flushed {
            Ok(()) => {
                state.purge_horizon = if self.unflushed_bytes.fetch_sub(bytes, Ordering::Relaxed) == bytes {
                    writer.purge_horizon.unwrap_or(CommitTs::MIN)
                } else {
                    writer.flushing_horizon
                };
                self.filter.set_flushed(state);
                self.filter.set_schemas(&writer, schema, self.schema.load().as_deref());
                drop(writer);
                self.begin_step()
            }
            Err(e) => {
                // The values saved before the flush are older, so they take precedence.
                writer.overwritten.extend(undo_values);
                Err(self.on_write_error(&e))
            }
        }
    }
}
