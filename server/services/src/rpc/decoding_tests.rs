//! Tests of [`Decoding`], with reads that only hold their slot for a time.

use super::*;
use futures::future::{join, join_all};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use tokio::time::{Instant, sleep};

static ADA: Bytes = Bytes::from_static(b"ada");
const BYTES: usize = 256 << 20;
const MINUTE: Duration = Duration::from_secs(60);

/// Counts the reads that have started, and the most that ran at once.
#[derive(Default)]
struct Reads {
    started: AtomicUsize,
    running: Arc<()>,
    running_max: AtomicUsize,
}

impl Reads {
    async fn run(&self, decoding: &Decoding, time: Duration) {
        let read = |slot: Slot| async move {
            let _held = (slot, self.running.clone());
            self.started.fetch_add(1, SeqCst);
            self.running_max.fetch_max(Arc::strong_count(&self.running) - 1, SeqCst);
            sleep(time).await;
            Ok(())
        };
        decoding.run(&ADA, read).await.unwrap();
    }
}

/// INV-131
#[tokio::test(start_paused = true)]
async fn long_reads_fit_their_share_and_delay_no_short_one() {
    let (decoding, reads) = (Decoding::new(BYTES), Reads::default());
    let long = join_all((0..40).map(|_| reads.run(&decoding, MINUTE)));
    let short = async {
        let began = Instant::now();
        drop(decoding.latest(&ADA).await.unwrap());
        assert_eq!(began.elapsed(), Duration::ZERO);
        sleep(MINUTE / 6).await;
        let began = Instant::now();
        reads.run(&decoding, Duration::from_millis(1)).await;
        assert!(began.elapsed() < 2 * POLL_INTERVAL, "{:?}", began.elapsed());
    };
    join(long, short).await;
    assert!(reads.running_max.load(SeqCst) * READ_BYTES_MAX <= BYTES * 3 / 8);
}

#[tokio::test(start_paused = true)]
async fn a_read_is_not_restarted_while_no_other_wants_its_slot() {
    let (decoding, reads) = (Decoding::new(BYTES), Reads::default());
    let staggered = (0..5).map(|n| {
        let (decoding, reads) = (&decoding, &reads);
        async move {
            sleep(Duration::from_secs(n)).await;
            reads.run(decoding, MINUTE).await;
        }
    });
    join_all(staggered).await;
    assert_eq!(reads.started.load(SeqCst), 5);
}

/// INV-131
#[tokio::test(start_paused = true)]
async fn scans_are_limited() {
    let decoding = Decoding::new(BYTES);
    let mut held = Vec::new();
    while let Ok(slot) = decoding.scan(&ADA).await {
        held.push(slot);
    }
    assert_eq!(held.len(), 5);
}
