//! The bounds of the gateway.

use std::time::Duration;
use tidemark_base::Backoff;

// Connections

/// Connections to the RPC listeners, and separately to the ZooKeeper listener. A client process opens up to four.
pub(crate) const CONNECTIONS_MAX: usize = 4_096;
/// The time from accepting a connection to the end of its handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may stay silent. HBase's clients close an idle one after two minutes.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the rest of a request may take to arrive, and a response to be written. Both hold memory meanwhile.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the process, or the reader of a connection, may pause before the requests in its sockets count as stale.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(3);
/// How long a client's host may be unreachable. It is the tenth of [`CALL_TIMEOUT`] that a write keeps in reserve.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(6);
/// The interval of TCP keepalive probes.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a refused client's bytes are discarded, so that closing the socket does not destroy the explanation.
pub(crate) const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest interval between two warnings about refused connections.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which scanners expire, certificates are read again, and stalls are looked for.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

// Calls

/// The header of a connection or of a request.
pub(crate) const HEADER_BYTES_MAX: usize = 64 << 10;
/// A request, with its cell block. HBase ships up to 64 MiB of its log at once, and may exceed that by one entry.
pub(crate) const REQUEST_BYTES_MAX: usize = 128 << 20;
/// The open requests of all connections, as they are on the wire. A connection is not read while they exceed it.
pub(crate) const REQUESTS_BYTES_MAX: usize = 2 * REQUEST_BYTES_MAX;
/// The estimated size of the open requests once they are decoded. It has room for the largest cell block.
pub(crate) const DECODED_BYTES_MAX: usize = 1 << 30;
/// The responses that clients have not read yet. Further ones wait.
pub(crate) const RESPONSES_BYTES_MAX: usize = 1 << 30;
/// An amount up to this does not count towards the three limits above, so that it never waits behind a large one.
/// The limits on calls and connections bound these amounts.
pub(crate) const SMALL_BYTES: usize = 4 << 10;
/// Calls that run at once, on all connections.
pub(crate) const CALLS_MAX: usize = 2_048;
/// Calls of one connection, from the request until the response is written. All threads of a client share it.
pub(crate) const CONNECTION_CALLS_MAX: usize = 512;
/// Calls of one kind to one table, by one identity. A region server has 30 handlers for everything.
pub(crate) const BULKHEAD_CALLS_MAX: usize = 48;
/// How long a further call waits for one of those to end. It covers an election.
pub(crate) const BULKHEAD_WAIT: Duration = Duration::from_millis(1_500);
/// How long further calls are refused at once after that.
pub(crate) const BULKHEAD_REFUSAL: Duration = Duration::from_secs(5);
/// The stack of a worker thread. An unoptimized build copies the handlers' futures so often that it overflows tokio's
/// 2 MiB. Only the pages that are used take memory.
pub(crate) const STACK_BYTES: usize = 16 << 20;
/// The timeout of a call whose client does not send one. It is the default of `hbase.rpc.timeout`.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest timeout that a client can ask for.
pub(crate) const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(600);

// ZooKeeper

/// A request, which consists of little more than a path. A client that reconnects lists its watches in one.
pub(crate) const ZOOKEEPER_REQUEST_BYTES_MAX: usize = 16 << 10;
/// The shortest session timeout that is granted.
pub(crate) const ZOOKEEPER_SESSION_TIMEOUT_MIN: Duration = Duration::from_secs(4);
/// The longest one. A client leaves a silent gateway after two thirds of it, and expiry costs nothing here.
pub(crate) const ZOOKEEPER_SESSION_TIMEOUT_MAX: Duration = Duration::from_secs(9);

// Tidemark

/// How long a request to Tidemark is retried. It covers a failover, and ends well before [`CALL_TIMEOUT`], so that a
/// client learns the cause and not just that its call has timed out.
pub(crate) const RETRY_DEADLINE: Duration = Duration::from_secs(20);
/// The interval between checks that Tidemark responds.
pub(crate) const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// How long such a check may take.
pub(crate) const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);
/// Entries of the identities file. Each has its own connections to Tidemark and its own scanners.
pub(crate) const IDENTITIES_MAX: usize = 256;

// Catalog

/// The name of a table with its namespace. HBase uses each part as a file name, which has the same limit.
pub(crate) const TABLE_NAME_BYTES_MAX: usize = 255;
/// The attributes of a table and its families together, and those of a namespace.
pub(crate) const ATTRIBUTES_BYTES_MAX: usize = 64 << 10;
/// The namespaces that can be created.
pub(crate) const NAMESPACES_MAX: usize = 1_024;
/// The records of a table that are read at once.
pub(crate) const RECORDS_MAX: usize = 1 << 17;
/// The tables whose descriptors one request can name.
pub(crate) const NAMED_TABLES_MAX: usize = 4_096;
/// The tables in the cache of one identity. It is cleared when it is full.
pub(crate) const CACHED_TABLES_MAX: usize = 4_096;
/// The age at which a cached table is loaded again. A change through another gateway shows after twice this time.
pub(crate) const TABLE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval between two loads of one table.
pub(crate) const TABLE_LOAD_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// How long Tidemark may leave the loads of a table unanswered before requests go on with the cached one.
pub(crate) const TABLE_LOAD_PATIENCE: Duration = Duration::from_secs(1);
/// How long a load waits for the state table before it keeps the last known state.
pub(crate) const STATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another Tidemark region is asked for a table that the active one lacks. A client that waits for the
/// location of one table cannot look up any other.
pub(crate) const OTHER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the preferred Tidemark region is not asked again after that.
pub(crate) const OTHER_LOOKUP_BACKOFF: Duration = Duration::from_secs(5);
/// How long the creation of a table waits for its link with one other Tidemark region. HBase's client waits a minute.
pub(crate) const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long loads leave the state table alone after access was denied. Each denial is slow, and is audited.
pub(crate) const STATE_DENIED_BACKOFF: Duration = Duration::from_secs(30);
/// How long the sizes of regions are waited for. They are only estimates for planning jobs.
pub(crate) const REGION_SIZES_TIMEOUT: Duration = Duration::from_secs(10);

// Writes

/// Cells of an increment or append that one read-modify-write of Tidemark takes. With more, the gateway reads first.
pub(crate) const RULES_MAX: usize = 1_000;
/// The operand of a condition that is sent to Tidemark as a filter. The gateway compares a larger one itself.
pub(crate) const PREDICATE_OPERAND_BYTES_MAX: usize = 64 << 10;
/// How often a write that reads first finds its row changed, before the client is told to retry.
pub(crate) const CONFLICTS_MAX: u32 = 50;
/// The longest pause after such a conflict.
pub(crate) const CONFLICT_BACKOFF_MAX: Duration = Duration::from_millis(20);
/// For each attempt of a write, how soon a cell may expire to be dropped. A further attempt follows if Tidemark finds
/// an expired cell, because time has passed or the clocks differ.
pub(crate) const EXPIRY_MARGINS_MS: [i64; 4] = [0, 100, 1_000, 5_000];
/// The size of a request to Tidemark that has deletes or server-assigned timestamps.
pub(crate) const WRITER_BATCH_BYTES: usize = 1 << 20;
/// The rows of such a request.
pub(crate) const WRITER_BATCH_ROWS: usize = 4_096;
/// The Gets of a batch that are read together.
pub(crate) const MULTI_GETS_PER_READ: usize = 1_000;
/// Such reads of one batch that run at once.
pub(crate) const MULTI_CONCURRENT_READS: usize = 4;
/// The increments, appends and conditional writes of one batch that run at once.
pub(crate) const MULTI_CONCURRENT_WRITES: usize = 32;
/// The size of a batch's results from which its remaining actions are left to a retry.
pub(crate) const MULTI_RESULT_BYTES_MAX: usize = 64 << 20;
/// Replicated rows that are written or parked at once, where each needs a request of its own.
pub(crate) const STORE_CONCURRENT_ROWS: usize = 128;

// Filters

/// An encoded filter with everything that it contains.
pub(crate) const FILTER_BYTES_MAX: usize = 2 << 20;
/// The filters in one request's filter, at any depth.
pub(crate) const FILTER_NODES_MAX: usize = 10_000;
/// The nesting of filters, and separately of the groups of a regular expression. Both are evaluated recursively.
pub(crate) const FILTER_DEPTH_MAX: usize = 64;
/// The regular expressions in one filter.
pub(crate) const FILTER_REGEXES_MAX: usize = 64;
/// The source of a regular expression.
pub(crate) const REGEX_BYTES_MAX: usize = 16 << 10;
/// A compiled regular expression: about 8,000 characters once its repetitions are written out.
pub(crate) const REGEX_COMPILED_BYTES_MAX: usize = 256 << 10;
/// The states that a regular expression builds while it matches.
pub(crate) const REGEX_CACHE_BYTES: usize = 1 << 20;
/// An encoded `BigDecimal`: about 2,400 digits. Comparing two takes quadratic time.
pub(crate) const DECIMAL_BYTES_MAX: usize = 1 << 10;
/// The work after which a read yields to other tasks. A unit is one byte examined, or roughly a nanosecond.
pub(crate) const READ_WORK_PER_TURN: usize = 1 << 20;
/// The most work between two chances to yield: on one cell, or on the row of a condition.
pub(crate) const READ_WORK_MAX: usize = 1 << 29;

// Reads

/// The memory of a row that cannot be sent in parts: for a Get, or for a filter that judges whole rows.
pub(crate) const WHOLE_ROW_BYTES_MAX: usize = 128 << 20;
/// The Gets of one identity that read a row beyond the limit of a point read at the same time.
pub(crate) const LARGE_GETS_MAX: usize = 4;
/// The memory of a batch's results after which its remaining Gets are sent back for a retry, and of its filters.
pub(crate) const GETS_BYTES_MAX: usize = 64 << 20;
/// The Gets of a batch that are prepared together, and so the rows of one point read.
pub(crate) const GETS_PER_READ_MAX: usize = 1_024;
/// The concurrent point reads of a batch whose Gets select different columns.
pub(crate) const GET_READS_MAX: usize = 4;
/// The cells in a response to a scan, unless the client asks for less. It is exceeded by at most one cell or row.
pub(crate) const SCAN_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// A scanner asks Tidemark for at most this many rows at once until it knows their size.
pub(crate) const SCAN_FIRST_PAGE_ROWS_MAX: u64 = 1_024;
/// The size that it aims for afterwards. Such a page fits into the buffers on its way, so the server need not wait.
pub(crate) const SCAN_PAGE_BYTES: u64 = 4 << 20;
/// What an open Tidemark scan buffers at most.
pub(crate) const SCAN_STREAM_BYTES_MAX: u64 = 8 << 20;
/// A scanner whose filter rejects this many rows in a row lets the nodes find those with a matching value.
pub(crate) const PROBE_AFTER_ROWS: u64 = 32;
/// The rows that they find at once. The keys must fit into one request.
pub(crate) const PROBE_ROWS_MAX: u64 = 256;
/// How long it waits for more of them after the first.
pub(crate) const PROBE_LINGER: Duration = Duration::from_secs(1);
/// A scanner reads past this much unwanted data before it seeks, which costs a request.
pub(crate) const SCAN_SEEK_BYTES: u64 = 64 << 10;
/// How much of a row a scanner sorts if Tidemark orders its families differently. It reads a longer row by family.
pub(crate) const SCAN_SORT_BYTES_MAX: u64 = 8 << 20;
/// The rows of hbase:meta that a scanner asks for at once.
pub(crate) const META_PAGE_ROWS_MAX: usize = 1_024;
/// Cells share the buffers that they have arrived in. A read that has dropped this much copies the cells it keeps.
pub(crate) const READ_DROPPED_BYTES_MAX: usize = 4 << 20;
/// The open scanners of one identity.
pub(crate) const SCANNERS_MAX: usize = 4_096;
/// The limit on the estimated memory that the open scanners of one identity hold between calls.
pub(crate) const SCANNERS_BYTES_MAX: usize = 1 << 30;
/// How long an unused scanner is kept. It is the default of `hbase.client.scanner.timeout.period`.
pub(crate) const SCANNER_LEASE: Duration = Duration::from_secs(60);
/// How long an unused scanner keeps its Tidemark scan, which may occupy a thread of the server.
pub(crate) const SCANNER_STREAM_IDLE: Duration = Duration::from_secs(5);

// Migration

/// Regions that `copy` and `verify` read at once, unless `--parallel` is given.
pub(crate) const MIGRATION_PARALLEL_DEFAULT: u8 = 4;
/// The most that `--parallel` allows, and the idle connections to HBase. Each region takes a few pages of memory.
pub(crate) const MIGRATION_PARALLEL_MAX: u8 = 64;
/// How long failures are retried without progress. It covers HBase's recovery of a dead region server.
pub(crate) const MIGRATION_RETRY_DEADLINE: Duration = Duration::from_secs(300);
/// The pause between two attempts doubles within these bounds.
pub(crate) const MIGRATION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// How long connecting to one of HBase's servers may take, and reading a znode.
pub(crate) const SOURCE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a call to HBase. A region server sends a heartbeat after half of it.
pub(crate) const SOURCE_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A response of ZooKeeper. It is ZooKeeper's own default limit.
pub(crate) const ZNODE_BYTES_MAX: usize = 1 << 20;
/// The size at which HBase ends a page, also within a row. A repair writes batches of this size.
pub(crate) const SOURCE_PAGE_BYTES: u64 = 2 << 20;
/// The rows of a page.
pub(crate) const SOURCE_PAGE_ROWS: u32 = 10_000;
/// A response of HBase: a page and one more cell, which HBase limits to 10 MiB by default.
pub(crate) const SOURCE_RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The regions of one table in HBase. Their locations take about 300 bytes each.
pub(crate) const SOURCE_REGIONS_MAX: usize = 1_000_000;
/// The regions of which `check` reads a page.
pub(crate) const SAMPLED_REGIONS_MAX: usize = 32;
/// The columns of a family for which it proposes types.
pub(crate) const SAMPLED_COLUMNS_MAX: usize = 256;
/// The intervals between readings, and the distinct values, that it remembers of a family.
pub(crate) const SAMPLED_VALUES_MAX: usize = 1 << 16;
/// The tablets of a table that `check` creates. Tablets split by themselves, and never merge.
pub(crate) const CREATED_TABLETS_MAX: usize = 64;
/// How often the progress is saved.
pub(crate) const PROGRESS_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it is shown.
pub(crate) const PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// How far the clocks of HBase and Tidemark are assumed to be ahead of that of `verify`.
pub(crate) const CLOCK_SKEW_MS_MAX: i64 = 5_000;
/// The differing rows of a region that `verify` collects before it reads them again.
pub(crate) const SUSPECTS_MAX: usize = 1_000;
/// How long it collects them. The progress does not advance meanwhile.
pub(crate) const SUSPECTS_AGE_MAX: Duration = Duration::from_secs(30);
/// The differing cells that are printed for one family of a row.
pub(crate) const DIFFERENCES_PER_ROW_MAX: u64 = 10;
/// How often a row is repaired if it keeps differing.
pub(crate) const REPAIR_ATTEMPTS: usize = 3;
