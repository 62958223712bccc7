//! Hands the heads in memory to the copies that a checkpoint makes, so that a split neither spills nor replays them.
//!
//! ```text
//! the parent   freezes its head, lists its heads under a new token, and writes the token to its state
//! a child      opens the checkpoint, deletes the token, and takes each listed head in place of its journal entries
//! ```
//! The token is written after the journal entries of those heads, so a copy that has it has all of a head's entries or,
//! after a spill or a seal, none (INV-106). A copy on another node or after a restart finds no heads, and replays.

use super::version::JournaledHead;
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
    pub(super) fn lend(&self, heads: &[JournaledHead]) -> Token {
        let [high, low] = [0u8, 1].map(|half| u128::from(RandomState::new().hash_one(half)));
        let token = (high << 64 | low).to_le_bytes();
        let heads = heads
            .iter()
            .map(|head| (Arc::downgrade(&head.memory), head.keys.clone()));
        let mut loans = self.0.lock();
        loans.truncate(LOANS_MAX - 1);
        loans.push_front(Loan {
            token,
            heads: heads.collect(),
        });
        token
    }

    pub(super) fn borrow(&self, token: &[u8]) -> Vec<JournaledHead> {
        let loans = self.0.lock();
        let heads = loans
            .iter()
            .filter(|loan| loan.token == token)
            .flat_map(|loan| &loan.heads);
        let mut alive = Vec::new();
        for (memory, keys) in heads {
            if let Some(memory) = memory.upgrade() {
                let keys = keys.clone();
                alive.push(JournaledHead { memory, keys });
            }
        }
        alive
    }
}
