//! The record-export command: notes in the log that a backup has read the tablet (INV-92).
//!
//! ```text
//! record export := 0x12 | export u64
//! 'e'           := n x (export u64 | index u64)      the latest record of each export, oldest first
//! ```
//! The leader proposes it after it has read a page. A state that has the record therefore has all that the page saw.
//! Clocks, terms and indexes alone prove nothing, because a region that was rolled back reaches them again.

use crate::apply::context::ApplyContext;
use crate::apply::state::fault;
use crate::command::response;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_consensus::StateMachineFault;

pub(crate) const KIND: u8 = 18;
pub(crate) const KEY_EXPORTS: &[u8] = b"e";
/// A backup takes one place. The mark of one that has lost its place is not accepted.
const EXPORTS_MAX: usize = 256;

/// The place in the log up to which an export may have read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportRecord {
    /// A random ID, which consecutive pages share.
    pub export: u64,
    /// The log index of the command.
    pub index: u64,
}

/// The state record.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Exports(Vec<ExportRecord>);

impl Exports {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Exports, Malformed> {
        let (mut r, mut records) = (Reader::new(bytes), Vec::new());
        while r.position() < bytes.len() {
            let (export, index) = (r.u64()?, r.u64()?);
            records.push(ExportRecord { export, index });
        }
        Ok(Exports(records))
    }

    fn encode(&self) -> Vec<u8> {
        let words = self.0.iter().flat_map(|record| [record.export, record.index]);
        words.flat_map(u64::to_le_bytes).collect()
    }

    pub(crate) fn contains(&self, record: ExportRecord) -> bool {
        let covers = |known: &ExportRecord| known.export == record.export && known.index >= record.index;
        self.0.iter().any(covers)
    }

    fn add(&mut self, record: ExportRecord) {
        self.0.retain(|known| known.export != record.export);
        self.0.push(record);
        self.0.drain(..self.0.len().saturating_sub(EXPORTS_MAX));
    }
}

pub(crate) fn encode(export: u64) -> Bytes {
    [&[KIND][..], &export.to_le_bytes()].concat().into()
}

/// The response is the index.
pub(crate) fn apply(export: u64, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let index = ctx.position.ok_or_else(|| fault("a command has no position"))?.index;
    ctx.commit()?;
    let stored = ctx.engine.state(KEY_EXPORTS).map_err(fault)?.unwrap_or_default();
    let mut exports = Exports::decode(&stored).map_err(fault)?;
    exports.add(ExportRecord { export, index });
    ctx.batch().put_state(KEY_EXPORTS, &exports.encode());
    Ok(response::ok(&index.to_le_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_the_documented_bytes_and_forgets_the_oldest_export() {
        let (mut exports, record) = (Exports::default(), |export, index| ExportRecord { export, index });
        exports.add(record(0, 2));
        exports.add(record(0, 3));
        assert_eq!(exports.encode(), [0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Exports::decode(&exports.encode()).unwrap(), exports);
        assert!(exports.contains(record(0, 2)) && !exports.contains(record(0, 4)));
        (1..=EXPORTS_MAX as u64).for_each(|export| exports.add(record(export, 9)));
        assert!(exports.contains(record(1, 9)) && !exports.contains(record(0, 2)));
    }
}
