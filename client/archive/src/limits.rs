//! The bounds of memory, files, retries and waits.

use std::time::Duration;

/// A reading whose timestamp is further from its commit goes to a file of its own, so that it does not widen the
/// statistics of the others.
pub const LATE_AFTER: Duration = Duration::from_secs(3_600);
/// The records in one Arrow batch.
pub const BATCH_RECORDS_MAX: usize = 32_768;
/// The keys and values in one Arrow batch, which repeats the row key in every record.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// With this many files, the next checkpoint of the stream is committed early.
pub const COMMIT_FILES: usize = 500;
/// The files that may wait for a checkpoint of the stream. Each takes a few KiB of memory.
pub const PENDING_FILES_MAX: usize = 20_000;
/// How often a commit follows the commits of other programs, such as a compaction, before it starts again.
pub const COMMIT_ATTEMPTS_MAX: usize = 10;
/// The commits between two Delta checkpoints. It is Delta's default.
pub const CHECKPOINT_COMMITS: usize = 10;
/// A progress object is kept for this many versions, for readers that have just opened an older version.
pub const PROGRESS_VERSIONS_KEPT: u64 = 100;
/// The pause after a failure. It doubles while attempts keep failing.
pub const BACKOFF: Duration = Duration::from_millis(500);
pub const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// An attempt that lasts this long resets the pause. A commit does not, because a failing attempt can end with one.
pub const STABLE_AFTER: Duration = Duration::from_secs(120);
/// The stream has a checkpoint every second, so it is opened again after this long without a page.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the check of the table's links waits for a region.
pub const LINK_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one request to the object store is retried.
pub const STORE_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The deletes and snapshot ends that `load` holds for one range of timestamps, at about 200 bytes each.
pub const LOAD_DELETES_MAX: usize = 1_000_000;
/// The cells and bytes of one write of `load`.
pub const LOAD_CELLS_MAX: usize = 8_192;
pub const LOAD_BYTES_MAX: usize = 1 << 20;
