//! The record-export command: notes in the log that a backup is about to read the tablet, or has read it (INV-92).
//!
//! ```text
//! record export := 0x12 | export u64 | begins u8
//! 'e'           := n x (export u64 | index u64 | unexported)      the latest record of each export, oldest first
//! ```
//! From the first record on, the tablet keeps bounds on what arrives. The leader proposes another after each page, so a
//! state that has that record has all that the page saw. Clocks, terms and indexes alone prove nothing, because a
//! region that was rolled back reaches them again.

use crate::apply::context::ApplyContext;
use crate::apply::state::fault;
use crate::apply::unexported::Unexported;
use crate::command::response;
use bytes::Bytes;
use tidemark_base::Error;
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

/// The decoded command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct RecordExport {
    pub(crate) export: u64,
    pub(crate) begins: bool,
}

/// The state record. Each export has what arrived between its beginning and the latest record of any.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Exports(Vec<(ExportRecord, Unexported)>);

impl Exports {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Exports, Malformed> {
        let (mut r, mut records) = (Reader::new(bytes), Vec::new());
        while !r.is_empty() {
            let (export, index) = (r.u64()?, r.u64()?);
            records.push((ExportRecord { export, index }, Unexported::read(&mut r)?));
        }
        Ok(Exports(records))
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (record, unexported) in &self.0 {
            out.extend([record.export, record.index].map(u64::to_le_bytes).as_flattened());
            unexported.put(&mut out);
        }
        out
    }

    /// `None` if the tablet lacks the record.
    pub(crate) fn get(&self, record: ExportRecord) -> Option<Unexported> {
        let covers = |(known, _): &&(ExportRecord, _)| known.export == record.export && known.index >= record.index;
        self.0.iter().find(covers).map(|(_, unexported)| *unexported)
    }

    /// Returns false if the export does not begin and has no place.
    fn add(&mut self, command: RecordExport, index: u64, arrived: Unexported) -> bool {
        self.0.iter_mut().for_each(|(_, unexported)| unexported.add(arrived));
        let export = command.export;
        let known = self.0.iter().position(|(known, _)| known.export == export);
        let unexported = known.map(|at| self.0.remove(at).1);
        let unexported = unexported.or(command.begins.then_some(Unexported::NONE));
        (self.0).extend(unexported.map(|unexported| (ExportRecord { export, index }, unexported)));
        self.0.drain(..self.0.len().saturating_sub(EXPORTS_MAX));
        unexported.is_some()
    }
}

pub(crate) fn encode(command: RecordExport) -> Bytes {
    [&[KIND][..], &command.export.to_le_bytes(), &[u8::from(command.begins)]]
        .concat()
        .into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<RecordExport, Malformed> {
    Ok(RecordExport {
        export: r.u64()?,
        begins: r.u8()? != 0,
    })
}

/// The response is the index.
pub(crate) fn apply(command: RecordExport, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let index = ctx.position.ok_or_else(|| fault("a command has no position"))?.index;
    ctx.commit()?;
    let stored = ctx.engine.state(KEY_EXPORTS).map_err(fault)?.unwrap_or_default();
    let mut exports = Exports::decode(&stored).map_err(fault)?;
    let arrived = std::mem::replace(&mut ctx.state.apply_state.unexported, Unexported::NONE);
    let has_place = exports.add(command, index, arrived);
    ctx.batch().put_state(KEY_EXPORTS, &exports.encode());
    Ok(match has_place {
        true => response::ok(&index.to_le_bytes()),
        false => response::failed(&Error::internal("too many other exports have begun")),
    })
}
