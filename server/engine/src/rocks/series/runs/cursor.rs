//! Reads runs, their summaries and their sealed blocks.

use super::run::{KIND_RUN, Run, block_key};
use crate::api::EngineError;
use crate::key;
use crate::rocks::db::Database;
use crate::rocks::keys::Keys;
use crate::rocks::series::store::{SeriesReader, SeriesStore};
use crate::rocks::view::ReadMode;
use crate::series::parts::Parts;
use crate::series::record_key::{
    BLOCK_SUFFIX_BYTES, PARTITION_PREFIX_BYTES, parse_block_key, partition_micros, partition_prefix, partition_start,
};
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;

/// Reads the runs of one snapshot.
pub(super) struct RunCursor<'a> {
    pub(super) store: &'a SeriesStore,
    keys: Keys<'a>,
}

impl RunCursor<'_> {
    /// The first run at or after the one of this family and time block that contains `row`.
    pub(super) fn seek(&mut self, family: FamilyId, start: i64, row: &[u8]) -> Result<Option<Run>, EngineError> {
        let target = [&block_key(KIND_RUN, family, start)[..], &[0], row, &[0]].concat();
        self.keys.seek(&target)?;
        self.current()
    }

    /// The run after the one that was returned last.
    pub(super) fn next(&mut self) -> Result<Option<Run>, EngineError> {
        self.keys.next()?;
        self.current()
    }

    fn current(&self) -> Result<Option<Run>, EngineError> {
        let Some((key @ [KIND_RUN, ..], value)) = self.keys.entry() else {
            return Ok(None);
        };
        let run = Run::decode(key, value).map_err(|e| self.store.db.corruption(format!("{e}: run {key:02x?}")))?;
        Ok(Some(run))
    }

    /// A summary or the gaps of a run.
    pub(super) fn get(&mut self, run: &Run, kind: u8) -> Result<Option<&[u8]>, EngineError> {
        let key = run.key(kind);
        self.keys.seek(&key)?;
        let entry = self.keys.entry().filter(|(found, _)| **found == key[..]);
        Ok(entry.map(|(_, value)| value))
    }
}

impl<'a> SeriesReader<'a, '_> {
    pub(super) fn run_cursor(&self) -> RunCursor<'a> {
        let iterator = self
            .db
            .raw_iterator_cf_opt(self.db.runs_cf(), ReadMode::Normal.options());
        RunCursor {
            store: self.store,
            keys: Keys::new(self.db, iterator, &[], 1),
        }
    }
}

/// Calls `each` with every row of a run that has sealed parts, until it returns false.
pub(super) fn for_each_sealed(
    db: &Database,
    blocks: &mut Keys<'_>,
    run: &Run,
    block_micros: i64,
    mut each: impl FnMut(&[u8], &Parts) -> Result<bool, EngineError>,
) -> Result<(), EngineError> {
    let partition = partition_prefix(run.family, partition_start(run.start, partition_micros(block_micros)));
    let (lower, upper) = key::bounds(&run.rows);
    let upper = [&partition[..], &upper].concat();
    let mut prefix = Vec::new();
    let mut row = Vec::new();
    let mut parts = Parts::default();
    blocks.seek(&[&partition[..], &lower].concat())?;
    while let Some(key) = blocks.key().filter(|key| **key < upper[..]) {
        let malformed = |e: Malformed| db.corruption(format!("{e}: series block {key:02x?}"));
        if parse_block_key(key).map_err(malformed)?.start != run.start {
            blocks.next()?;
            continue;
        }
        let escaped = &key[PARTITION_PREFIX_BYTES..];
        key::unescape(&escaped[..key::escaped_len(escaped).map_err(malformed)?], &mut row);
        key[..key.len() - BLOCK_SUFFIX_BYTES].clone_into(&mut prefix);
        parts.clear();
        while let Some((_, part)) = blocks.entry().filter(|(key, _)| key.starts_with(&prefix)) {
            parts.push(part);
            blocks.next()?;
        }
        if !each(&row, &parts)? {
            break;
        }
    }
    Ok(())
}
