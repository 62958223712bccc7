//! The bounds of memory, files, retries and waits.

use std::time::Duration;
use tidemark_base::Backoff;

/// The records in one Arrow batch.
pub const BATCH_RECORDS_MAX: usize = 32_768;
/// The keys and values in one Arrow batch, which repeats the row key in every record.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// With this many files, the next checkpoint of the stream is committed early.
pub const COMMIT_FILES: usize = 500;
/// The files that may wait for a checkpoint of the stream. Each takes a few KiB of memory.
pub const PENDING_FILES_MAX: usize = 20_000;
/// How often a commit follows the commits of other jobs, such as a compaction, before it starts again.
pub const COMMIT_ATTEMPTS_MAX: usize = 50;
/// The commits between two Delta checkpoints. It is Delta's default.
pub const CHECKPOINT_COMMITS: usize = 10;
/// A progress object is kept for this many versions, for readers that have just opened an older version.
pub const PROGRESS_VERSIONS_KEPT: u64 = 100;
/// Release 0.3 did not check for a RESTORE, so the first check goes back this many commits, or about ten days.
pub const FIRST_CHECK_COMMITS: u64 = 3_000;
/// The commits that a check reads at a time.
pub const LOG_READS_MAX: usize = 16;
/// The pause after a failure. It doubles while attempts keep failing.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// An attempt that lasts this long resets the pause. A commit does not, because a failing attempt can end with one.
pub const STABLE_AFTER: Duration = Duration::from_secs(120);
/// The stream has a checkpoint every second, so it is opened again after this long without a page.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the check of the table's links waits for a region.
pub const LINK_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The health check fails after this many intervals without a commit, but not before the minimum.
pub const STALLED_INTERVALS: u32 = 3;
pub const STALLED_MIN: Duration = Duration::from_secs(30);
/// A backfill divides a TTL into at least this many steps, so that it stays ahead of a short TTL too.
pub const BACKFILL_STEPS_MIN: i64 = 30;
/// Delta keeps a transaction ID for each step for ever. This is eleven years of days.
pub const BACKFILL_STEPS_MAX: i64 = 4_000;
/// A step gives up after this many failures in a row, which take about ten minutes of pauses.
pub const BACKFILL_FAILURES_MAX: u32 = 25;
/// How often a backfill reports its progress.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A reader holds a whole row group. A million readings of a fleet, which is Parquet's own limit, take about 2 MB.
pub const ROW_GROUP_BYTES: usize = 4 << 20;
/// Spark's default.
pub const FOREIGN_ROW_GROUP_BYTES: usize = 128 << 20;
/// What a merge decodes of a file at a time.
pub const CHUNK_BYTES: usize = 1 << 20;
/// A chunk grows to this size for one row, such as a device's 14,400 readings. A larger row is sorted in parts.
pub const ROW_CHUNK_BYTES: usize = 4 << 20;
/// An open file in a merge: a row group, the decoders' pages and a chunk. The default buffer thus opens 64 files, and
/// two passes sort 4,096. A day of 2 million devices has about 58 GB in 2,200 files.
pub const READER_BYTES: usize = 8 << 20;
/// The input of one commit of the sort, which an interruption repeats.
pub const STEP_BYTES: usize = 8 << 30;
/// The files that a later step merges again. A step ends inside one file of each run: 35 of these are 14 % of a step.
pub const INTERMEDIATE_FILE_BYTES: usize = 32 << 20;
/// The sort leaves a day to the next run once other programs have changed the files of this many steps.
pub const STEP_CONFLICTS_MAX: usize = 3;
/// Late readings stay in files of their own while the sorted files among which they belong are this many times larger.
pub const LATE_RATIO: usize = 10;
/// The search for a family's oldest reading halves the TTL this often, unless its time is up.
pub const OLDEST_PROBES: usize = 12;
pub const OLDEST_TIMEOUT: Duration = Duration::from_secs(5);
/// An archiver counts as covering its rows for the length of the change log after its last commit, within these bounds.
pub const COVERAGE_LAG_MIN: Duration = Duration::from_secs(10);
pub const COVERAGE_LAG_MAX: Duration = Duration::from_secs(2 * 3_600);
/// The records that one review writes for partly undone deletes. It looks at twice as many, of 200 bytes each.
pub const UNDO_RECORDS_MAX: usize = 200_000;
/// After a review, the archiver pauses this many times as long as the review took, and at least an interval.
pub const REVIEW_PAUSE_FACTOR: u32 = 4;
/// A file is committed at most this long after it was written: the longest interval, and as much again.
pub const COMMIT_DELAY_MAX: Duration = Duration::from_secs(2 * 3_600);
/// How long `view` waits to learn the format of an archive.
pub const FORMAT_TIMEOUT: Duration = Duration::from_secs(5);
