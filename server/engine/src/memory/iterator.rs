//! Iterates over a snapshot of the in-memory engine's entries.

use super::Map;
use crate::api::EngineError;
use crate::read::iterator::EntryIterator;
use bytes::Bytes;
use std::ops::Bound;

pub(crate) struct MapIterator {
    map: Map,
    at: Option<(Bytes, Bytes)>,
}

impl MapIterator {
    pub(crate) fn new(map: &Map) -> MapIterator {
        MapIterator {
            map: map.clone(),
            at: None,
        }
    }

    fn first(&mut self, from: Bound<&[u8]>) {
        let mut range = self.map.range::<[u8], _>((from, Bound::Unbounded));
        self.at = range.next().map(|(k, v)| (k.clone(), v.clone()));
    }
}

impl EntryIterator for MapIterator {
    fn seek(&mut self, key: &[u8]) {
        self.first(Bound::Included(key));
    }

    fn seek_before(&mut self, key: &[u8]) {
        let mut range = self.map.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(key)));
        self.at = range.next_back().map(|(k, v)| (k.clone(), v.clone()));
    }

    fn seek_last(&mut self) {
        self.at = self.map.last_key_value().map(|(k, v)| (k.clone(), v.clone()));
    }

    fn next(&mut self) {
        if let Some((key, _)) = self.at.take() {
            self.first(Bound::Excluded(&key));
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.at.as_ref().map(|(k, v)| (&k[..], &v[..]))
    }

    fn status(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn corruption(&self, message: String) -> EngineError {
        EngineError::Inconsistent(format!("memory: {message}"))
    }
}
