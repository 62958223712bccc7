//! Tests frequent small feed trims, as caused by a peer's acknowledgements, and one large trim.

use tidemark_engine::{Engine, Feed, RocksEngine, RocksSettings, RocksShared};
use tidemark_runtime::SystemClock;

/// Each commit appends a feed record. Even commits also trim, and odd ones are followed by a read of the feed's tail.
const COMMITS: u64 = 4_000;

#[test]
fn frequent_and_large_trims_leave_the_right_records() {
    let temp = tempfile::tempdir().unwrap();
    let shared = RocksShared::new(RocksSettings::default()).unwrap();
    let engine = RocksEngine::open(&temp.path().join("t"), &shared, SystemClock::shared()).unwrap();
    for seq in 1..=COMMITS {
        let mut batch = engine.write_batch();
        batch.put_feed(seq, &[7; 100]);
        if seq % 2 == 0 {
            batch.trim_feed(seq.saturating_sub(3));
        }
        batch.commit().unwrap();
        if seq % 2 == 1 {
            assert_eq!(engine.feed(seq, 1_000).unwrap().len(), 1);
        }
    }
    assert_eq!(engine.feed_bounds().unwrap(), Some((COMMITS - 3, COMMITS)));
    assert!(engine.feed(1, usize::MAX).unwrap().len() <= 4);
    // A long outage leaves a large backlog, which is trimmed in one step.
    for seq in COMMITS + 1..=COMMITS + 30_000 {
        let mut batch = engine.write_batch();
        batch.put_feed(seq, &[7; 10]);
        batch.commit().unwrap();
    }
    let last = COMMITS + 30_000;
    let mut batch = engine.write_batch();
    batch.trim_feed(last);
    batch.commit().unwrap();
    assert_eq!(engine.feed_bounds().unwrap(), Some((last, last)));
    assert_eq!(engine.feed(1, usize::MAX).unwrap().len(), 1);
}
