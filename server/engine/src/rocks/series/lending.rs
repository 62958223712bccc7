//! Hands the heads in memory to the copies that a checkpoint makes, so that a split neither spills nor replays them.
//!
//! ```text
//! the parent   freezes its head, lists its heads under a new token, and writes the token to its state
//! a child      opens the checkpoint, deletes the token, and takes each listed head in place of its journal entries
//! ```
//! The token is written after the journal entries of those heads, so a copy that has it has all of a head's entries or,
//! after a spill or a seal, none (INV-106). A copy on another node or after a restart finds no heads, and replays.

use super::state::Journaled;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::db::LENT_KEY;
use crate::series::head::MemoryHead;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::{Arc, Weak};

/// More than the splits that run on a node at once. A copy whose token has been forgotten replays its journal.
const LOANS_MAX: usize = 1_024;

/// Random, because a token must not be valid in another process.
type Token = [u8; 16];

struct Loan {
    token: Token,
    heads: Vec<(Weak<MemoryHead>, Range<u64>)>,
}

/// The latest loans of a node. They keep no head alive.
#[derive(Default)]
pub(in crate::rocks) struct LentHeads(Mutex<VecDeque<Loan>>);

impl LentHeads {
    fn lend(&self, heads: &[Journaled]) -> Token {
        let [high, low] = [0u8, 1].map(|half| u128::from(RandomState::new().hash_one(half)));
        let token = (high << 64 | low).to_le_bytes();
        let heads = heads.iter().map(|(head, keys)| (Arc::downgrade(head), keys.clone()));
        let mut loans = self.0.lock();
        loans.truncate(LOANS_MAX - 1);
        loans.push_front(Loan {
            token,
            heads: heads.collect(),
        });
        token
    }

    fn borrow(&self, token: &[u8]) -> Vec<Journaled> {
        let loans = self.0.lock();
        let heads = loans
            .iter()
            .filter(|loan| loan.token == token)
            .flat_map(|loan| &loan.heads);
        (heads.filter_map(|(head, keys)| Some((head.upgrade()?, keys.clone())))).collect()
    }
}

impl RocksEngine {
    /// Prepares a checkpoint.
    pub(in crate::rocks) fn lend_heads(&self) -> Result<(), EngineError> {
        self.check()?;
        let _writer = self.lock_writer()?;
        self.freeze_head();
        match self.series.heads.load().split_last() {
            Some((_open, frozen)) if !frozen.is_empty() => {
                let token = self.shared.lent_heads.lend(frozen);
                self.write(|batch| batch.put_cf(self.state_cf(), LENT_KEY, token))
            }
            _ => Ok(()),
        }
    }

    /// The heads that an opening engine may take.
    pub(super) fn take_lent_heads(&self) -> Result<Vec<Journaled>, EngineError> {
        let Some(token) = self.db.get_cf(self.state_cf(), LENT_KEY).map_err(|e| self.error(&e))? else {
            return Ok(Vec::new());
        };
        // The journal's numbers start again once it is empty, and would then be taken for those of the loan.
        self.write(|batch| batch.delete_cf(self.state_cf(), LENT_KEY))?;
        Ok(self.shared.lent_heads.borrow(&token))
    }
}
