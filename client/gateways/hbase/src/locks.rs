//! Fair locks for keys of a table. They only order the calls of one gateway, so correctness cannot rest on them.

use crate::names::TableName;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

type Key = (TableName, Vec<u8>);

/// Has an entry only while a call holds or awaits its lock.
#[derive(Default)]
pub(crate) struct Locks(Mutex<HashMap<Key, Entry>>);

#[derive(Default)]
struct Entry {
    users: usize,
    mutex: Arc<tokio::sync::Mutex<()>>,
}

pub(crate) struct Guard<'a> {
    locks: &'a Locks,
    key: Key,
    held: Option<OwnedMutexGuard<()>>,
}

impl Locks {
    pub(crate) async fn lock(&self, table: &TableName, key: &[u8]) -> Guard<'_> {
        let key = (table.clone(), key.to_vec());
        let mutex = {
            let mut entries = self.0.lock();
            let entry = entries.entry(key.clone()).or_default();
            entry.users += 1;
            entry.mutex.clone()
        };
        // The guard exists during the wait, so that a cancelled wait also removes the entry.
        let (locks, held) = (self, None);
        let mut guard = Guard { locks, key, held };
        guard.held = Some(mutex.lock_owned().await);
        guard
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        drop(self.held.take());
        let mut entries = self.locks.0.lock();
        if let Some(entry) = entries.get_mut(&self.key) {
            entry.users -= 1;
            if entry.users == 0 {
                entries.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_lock_excludes_only_its_key_and_leaves_nothing_behind() {
        let (locks, table) = (Locks::default(), "t".parse().unwrap());
        let first = locks.lock(&table, b"a").now_or_never().unwrap();
        assert!(locks.lock(&table, b"a").now_or_never().is_none());
        assert!(locks.lock(&table, b"b").now_or_never().is_some());
        drop(first);
        assert!(locks.lock(&table, b"a").now_or_never().is_some());
        assert!(locks.0.lock().is_empty());
    }
}
