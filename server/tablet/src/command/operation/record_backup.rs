//! The record-backup command: notes in the log that a backup is about to read the tablet, or has read it (INV-92).
//!
//! From the first record on, the tablet keeps bounds on what arrives. The leader proposes another after each page, so a
//! state that has that record has all that the page saw. Clocks, terms and indexes alone prove nothing, because a
//! region that was rolled back reaches them again.

use crate::apply::context::ApplyContext;
use crate::apply::since_backup::SinceBackup;
use crate::apply::state::fault;
use crate::command::{cold, response};
use crate::state_keys::KEY_BACKUPS;
use bytes::Bytes;
use tidemark_base::Error;
use tidemark_base::codec::Malformed;
use tidemark_consensus::StateMachineFault;
use tidemark_records as records;
use tidemark_records::backups::Latest;
use tidemark_records::cold_command::{Operation, RecordBackup};
use tidemark_records::field::ensure;

/// A backup takes one place. The mark of one that has lost its place is not accepted.
const BACKUPS_MAX: usize = 256;

/// The place in the log up to which a backup may have read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupRecord {
    /// A random ID, which consecutive pages share.
    pub backup: u64,
    /// The log index of the command.
    pub index: u64,
}

/// The state record. Each backup has what arrived between its beginning and the latest record of any.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Backups(Vec<(BackupRecord, SinceBackup)>);

impl Backups {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Backups, Malformed> {
        let stored: records::Backups = records::decode(bytes)?;
        ensure(stored.latest.len() <= BACKUPS_MAX, "too many backups")?;
        let load = |Latest { backup, index, arrived }| (BackupRecord { backup, index }, SinceBackup::from(arrived));
        Ok(Backups(stored.latest.into_iter().map(load).collect()))
    }

    fn encode(&self) -> Vec<u8> {
        let latest = self.0.iter().map(|&(BackupRecord { backup, index }, arrived)| Latest {
            backup,
            index,
            arrived: arrived.into(),
        });
        records::encode(&records::Backups {
            latest: latest.collect(),
        })
    }

    /// `None` if the tablet lacks the record.
    pub(crate) fn get(&self, record: BackupRecord) -> Option<SinceBackup> {
        let covers = |(known, _): &&(BackupRecord, _)| known.backup == record.backup && known.index >= record.index;
        self.0.iter().find(covers).map(|(_, since_backup)| *since_backup)
    }

    /// Returns false if the backup does not begin and has no place.
    fn add(&mut self, command: RecordBackup, index: u64, arrived: SinceBackup) -> bool {
        self.0
            .iter_mut()
            .for_each(|(_, since_backup)| since_backup.add(arrived));
        let backup = command.backup;
        let known = self.0.iter().position(|(known, _)| known.backup == backup);
        let since_backup = known.map(|at| self.0.remove(at).1);
        let since_backup = since_backup.or(command.begins.then_some(SinceBackup::NONE));
        (self.0).extend(since_backup.map(|since_backup| (BackupRecord { backup, index }, since_backup)));
        self.0.drain(..self.0.len().saturating_sub(BACKUPS_MAX));
        since_backup.is_some()
    }
}

pub(crate) fn encode(command: RecordBackup) -> Bytes {
    cold::encode(Operation::RecordBackup(command))
}

/// The response is the index.
pub(crate) fn apply(command: RecordBackup, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let index = ctx.position.ok_or_else(|| fault("a command has no position"))?.index;
    ctx.commit()?;
    let stored = ctx.engine.state(KEY_BACKUPS).map_err(fault)?.unwrap_or_default();
    let mut backups = Backups::decode(&stored).map_err(fault)?;
    let arrived = std::mem::replace(&mut ctx.state.apply_state.since_backup, SinceBackup::NONE);
    let has_place = backups.add(command, index, arrived);
    ctx.batch().put_state(KEY_BACKUPS, &backups.encode());
    Ok(if has_place {
        response::number(index)
    } else {
        response::failed(&Error::internal("too many other backups have begun"))
    })
}
