//! The bounds that are not flags.

use std::ops::Range;
use std::time::Duration;

/// Connections that have not logged in, beyond `--max-connections`. A further one displaces the oldest.
pub const LOGINS_MAX: usize = 256;
/// What a client may send before it has logged in.
pub const LOGIN_BYTES_MAX: u64 = 32 << 10;
/// The time to log in. It covers a failover.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection may stay silent.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(8 * 3_600);
/// The interval at which Tidemark is probed and the certificate is read again.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The refused logins that get a line of their own in the log, in each of those intervals.
pub const REFUSALS_LOGGED_MAX: usize = 10;
/// How soon the connections of a revoked token end.
pub const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which the memory of all backends is added up.
pub const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A client that has vanished is noticed after two minutes. Azure's load balancers forget a connection after four.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
pub const KEEPALIVE_PROBES: u32 = 6;
/// How long a request to Tidemark is retried.
pub const RETRY_DEADLINE: Duration = Duration::from_secs(15);

/// The memory of a backend beyond twice `--query-memory`: stacks, catalogs and the buffers of streams.
pub const BACKEND_BYTES: u64 = 256 << 20;
/// The stack of a thread that plans. Only the pages that are used take memory.
pub const STACK_BYTES: usize = 16 << 20;
/// How long a statement may go on after it was cancelled, before its process ends.
pub const CANCEL_GRACE: Duration = Duration::from_secs(3);
/// The interval at which that is checked.
pub const WATCHDOG_INTERVAL: Duration = Duration::from_millis(500);

/// How long a table's families and types are cached.
pub const TABLE_TTL: Duration = Duration::from_secs(1);
/// How long a list of the tables waits for each further region.
pub const OTHER_REGION_TIMEOUT: Duration = Duration::from_secs(1);
/// The rows in which a connection first looks for a family's columns.
pub const SAMPLE_ROWS: u64 = 100;
/// The columns of a relation. It is Flight's limit.
pub const COLUMNS_MAX: usize = 4_096;
/// The row keys of one request, and their bytes. JSON can make them six times as long, and a command may have 4 MiB.
pub const REQUEST_ROWS_MAX: usize = 10_000;
pub const REQUEST_ROW_BYTES_MAX: usize = 512 << 10;
/// The conditions of one request. DataFusion applies the others.
pub const CONDITIONS_MAX: usize = 16;
/// The text that nodes search for in row keys, or compare a value with.
pub const OPERAND_BYTES_MAX: usize = 64;
/// The times from which the nodes look for silent rows: the years 1980 to 2199.
pub const SILENCE_MICROS: Range<i64> = 315_532_800_000_000..7_258_118_400_000_000;
/// The greatest `LIMIT` for which only the newest versions are read.
pub const NEWEST_MAX: usize = 1_000;
/// The groups that become one record batch.
pub const BATCH_GROUPS: usize = 4_096;
