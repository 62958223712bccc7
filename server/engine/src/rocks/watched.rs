//! [`Watched`]: a RocksDB iterator whose moves the node's watchdog can see, in case a read of the disk hangs (INV-102).

use rocksdb::DBRawIterator;
use tidemark_runtime::disk_calls::watch;

pub(super) struct Watched<'a>(pub(super) DBRawIterator<'a>);

impl Watched<'_> {
    pub(super) fn seek(&mut self, key: impl AsRef<[u8]>) {
        watch(|| self.0.seek(key));
    }

    pub(super) fn seek_for_prev(&mut self, key: impl AsRef<[u8]>) {
        watch(|| self.0.seek_for_prev(key));
    }

    pub(super) fn seek_to_last(&mut self) {
        watch(|| self.0.seek_to_last());
    }

    pub(super) fn prev(&mut self) {
        watch(|| self.0.prev());
    }

    #[inline]
    pub(super) fn next(&mut self) {
        watch(|| self.0.next());
    }
}

impl<'a> std::ops::Deref for Watched<'a> {
    type Target = DBRawIterator<'a>;

    fn deref(&self) -> &DBRawIterator<'a> {
        &self.0
    }
}
