//! The random client workload. It runs every kind of operation on a few contended rows and records each in the history.

mod owned;
mod synced;
mod versions;

use crate::control::{Control, Pending, Stage};
use crate::network;
use crate::rng;
use crate::site::{NODES, REGIONS, Shape, address};
use crate::time;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::time::Duration;
use tidemark_base::value::ValueType;
use tidemark_checkers::Recorder;
use tidemark_checkers::history::{
    Action, Cell, Column, Mutation, Octets, Operation, Outcome, Predicate, Seen, SeenRow, Timestamps,
};
use tidemark_client::{
    Client, ClientError, ClientOptions, Family, Filter, Reason, RetryPolicy, Row, RowMutation, Rule, ScanRequest,
    Table, Timestamp, TimestampRange,
};

/// The table that both regions have.
pub const SHARED: &str = "shared";
/// The family of every table.
pub const FAMILY: &str = "m";
/// A family that one region creates first, so that its rows are quarantined in the others.
pub const LATER_FAMILY: &str = "later";
/// The column that clients increment, an `int64`.
pub const COUNTER: &str = "count";
/// Rows of each table.
const ROWS: u32 = 12;
/// Columns of each row.
const QUALIFIERS: u32 = 3;
/// Part of every value that a client puts.
pub const PRIVATE: &str = "private";
/// With small shipping batches, one put in this many has a large value.
const LARGE_EVERY: u32 = 3;
/// Greatest length of a large value.
const LARGE_BYTES: usize = 900;
/// Shortest pause between two operations of a client.
const PAUSE_MS_MIN: u64 = 5;
/// The timeout of a client's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Clients of each region.
pub const CLIENTS: u64 = 3;

/// The host of the administrative tasks and the failover client.
pub const ADMIN_HOST: &str = "admin";

/// The host of a region's clients. They share one host because turmoil's cost grows with hosts and links.
pub fn clients(region: usize) -> String {
    format!("clients-{}", REGIONS[region])
}

/// The table that only that region has; its rows are linearizable.
pub fn own_table(region: usize) -> String {
    format!("own-{}", REGIONS[region])
}

/// [`FAMILY`] as the tables with counters have it. Its types give it another ID.
pub(crate) fn counter_family() -> Family {
    let mut family = Family::new(FAMILY);
    family.types.overrides.insert(COUNTER.into(), ValueType::Int64);
    family
}

/// Connects a client that retries idempotent operations.
pub async fn connect(who: &str, region: usize, connect_timeout: Duration) -> Result<Client, ClientError> {
    let retry = RetryPolicy::default().deadline(Duration::from_secs(5));
    connect_with(who, region, connect_timeout, REQUEST_TIMEOUT, retry).await
}

/// Connects a client that waits long enough for a resync. A retry would start the copy again.
pub(crate) async fn connect_patient(region: usize) -> Result<Client, ClientError> {
    let retry = RetryPolicy::default().deadline(5 * REQUEST_TIMEOUT);
    connect_with(ADMIN_HOST, region, REQUEST_TIMEOUT, 2 * REQUEST_TIMEOUT, retry).await
}

/// Connects a client that never retries. A retried put is a second write with a greater commit timestamp. It can
/// overwrite a write that had observed the first attempt, which no serial order explains (O8).
async fn connect_once(who: &str, region: usize, connect_timeout: Duration) -> Result<Client, ClientError> {
    connect_with(who, region, connect_timeout, REQUEST_TIMEOUT, no_retry(REQUEST_TIMEOUT)).await
}

/// Connects an operator's client that never retries, and waits long enough for a failover.
pub(crate) async fn connect_single_attempt(region: usize) -> Result<Client, ClientError> {
    let timeout = 4 * REQUEST_TIMEOUT;
    connect_with(ADMIN_HOST, region, REQUEST_TIMEOUT, timeout, no_retry(timeout)).await
}

fn no_retry(deadline: Duration) -> RetryPolicy {
    // A backoff longer than the deadline disables retries.
    let never = Duration::from_secs(60);
    RetryPolicy::default()
        .initial(never)
        .max(never)
        .multiplier(1.0)
        .deadline(deadline)
}

async fn connect_with(
    who: &str,
    region: usize,
    connect_timeout: Duration,
    request_timeout: Duration,
    retry: RetryPolicy,
) -> Result<Client, ClientError> {
    let options = ClientOptions::builder()
        .region(REGIONS[region], (1..=NODES).map(|node| address(region, node)))
        // The checkers judge what each region has at any moment.
        .allow_stale(true)
        .request_timeout(request_timeout)
        .startup_timeout(connect_timeout)
        .retry(retry)
        .dialer(network::dialer(who))
        .build()?;
    Client::connect(options).await
}

/// Runs one client for the duration of the workload, pausing up to `pause_ms_max` between operations.
pub async fn run(seed: u64, region: usize, number: u64, pause_ms_max: u64, control: Control) -> turmoil::Result {
    control.reached(Stage::Begin).await;
    control.join();
    let id = region as u64 * CLIENTS + number;
    let mut worker = Worker::new(seed, region, id, control.clone());
    while control.stage() < Stage::Quiet {
        if !worker.is_connected().await {
            continue;
        }
        worker.step().await;
        let pause = worker
            .rng
            .random_range(PAUSE_MS_MIN..pause_ms_max.max(PAUSE_MS_MIN + 1));
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    control.leave();
    Ok(())
}

/// A client that runs one operation at a time.
pub(crate) struct Worker {
    rng: ChaCha8Rng,
    region: usize,
    client: u64,
    large_values: bool,
    /// The replicated table, once there is a connection.
    pub(crate) shared: Option<Table>,
    own: Option<Table>,
    /// The regional table with retries, for operations with a request ID; each must apply once (O11).
    own_retrying: Option<Table>,
    /// The table of the seed's story, for the clients of that story.
    story_table: Option<Table>,
    recorder: Recorder,
    control: Control,
}

impl Worker {
    /// Not connected yet.
    pub(crate) fn new(seed: u64, region: usize, client: u64, control: Control) -> Worker {
        Worker {
            rng: rng::stream(seed, &format!("client {client}")),
            region,
            client,
            large_values: Shape::of(seed).small_batches,
            shared: None,
            own: None,
            own_retrying: None,
            story_table: None,
            recorder: control.recorder.clone(),
            control,
        }
    }

    /// Connects if necessary. Returns false if the region is unreachable.
    pub(crate) async fn is_connected(&mut self) -> bool {
        if self.shared.is_some() {
            return true;
        }
        let who = &clients(self.region);
        let connect_timeout = Duration::from_secs(2);
        let once = connect_once(who, self.region, connect_timeout).await;
        let (Ok(once), Ok(retrying_client)) = (once, connect(who, self.region, connect_timeout).await) else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            return false;
        };
        self.shared = Some(once.table(SHARED));
        self.own = Some(once.table(&own_table(self.region)));
        self.own_retrying = Some(retrying_client.table(&own_table(self.region)));
        true
    }

    async fn step(&mut self) {
        let is_shared = self.rng.random_bool(0.7);
        let table = if is_shared { &self.shared } else { &self.own };
        let (Some(table), Some(retrying)) = (table.clone(), self.own_retrying.clone()) else {
            return;
        };
        let row = format!("r-{:02}", self.rng.random_range(0..ROWS));
        if self.rng.random_ratio(1, 4) {
            return if is_shared {
                self.step_retention(&table).await
            } else {
                // Few rows, so that their columns fill up.
                let row = format!("r-{:02}", self.rng.random_range(0..2));
                self.step_versions(&table, &row).await;
            };
        }
        match self.rng.random_range(0..100) {
            0..20 if !is_shared => {
                self.increment(&retrying, &row).await;
            }
            20..30 if !is_shared => self.compare(&retrying, &row).await,
            0..65 => self.put(&table, &row).await,
            65..71 => self.delete_column(&table, &row).await,
            71..74 => self.delete_row(&table, &row).await,
            74..95 => drop(self.read(&table, &row).await),
            _ => self.scan(&table).await,
        }
    }

    fn begin(&self, table: &Table, row: &str, id: u64, write: bool, action: Action) -> Pending {
        let region = REGIONS[self.region];
        let operation = Operation::begun(id, self.client, region, table.name(), row, action, time::nanos());
        self.recorder.begin(operation);
        Pending {
            id,
            table: table.name().to_owned(),
            write,
            stage: self.control.stage(),
        }
    }

    fn end<T>(&self, asked: Pending, response: &Result<T, ClientError>, seen: impl FnOnce(&T) -> Option<Seen>) {
        let (outcome, seen, error) = match response {
            Ok(response) => (Outcome::Ok, seen(response), None),
            Err(error) if error.is_unknown_outcome() => (Outcome::Unknown, None, Some(describe(error))),
            Err(error) => (Outcome::Fail, None, Some(describe(error))),
        };
        // A healthy region gives these responses too, so they do not interrupt its recovery (R10).
        let is_too_old = |error: &ClientError| matches!(error.reason(), Reason::CellExpired | Reason::BackfillPending);
        if !response.as_ref().is_err_and(is_too_old) {
            self.control.note(self.region, &asked, outcome == Outcome::Ok);
        }
        let text = format!("{} {outcome:?} {seen:?} {error:?}", asked.id);
        self.control
            .trace
            .event(&format!("client {}", self.client), text.as_bytes());
        self.recorder.end(asked.id, time::nanos(), outcome, seen, error);
    }

    fn qualifier(&mut self) -> String {
        format!("q{}", self.rng.random_range(0..QUALIFIERS))
    }

    /// A value that names its writer.
    fn value(&mut self, id: u64, what: impl std::fmt::Display) -> String {
        let mut value = format!("{id}.{what}.{PRIVATE}");
        if self.large_values && self.rng.random_ratio(1, LARGE_EVERY) {
            let long = self.rng.random_range(0..LARGE_BYTES);
            value.extend(std::iter::repeat_n('.', long));
        }
        value
    }

    /// Writes one cell at a fixed coordinate of the row.
    pub(crate) async fn put_one(&mut self, table: &Table, row: &str) {
        self.put_cell(table, row, FAMILY, "q0", 1).await;
    }

    /// Writes one cell, and returns whether that was acknowledged.
    async fn put_cell(&mut self, table: &Table, row: &str, family: &str, qualifier: &str, timestamp: i64) -> bool {
        let id = self.recorder.next_id();
        let value = self.value(id, 0);
        let mutations = vec![Mutation::put(family, qualifier, timestamp, &value)];
        let asked = self.begin(table, row, id, true, Action::Write { mutations });
        let response = table
            .put(row, family, qualifier, Timestamp::from_micros(timestamp), &value)
            .await;
        self.end(asked, &response, |_| None);
        response.is_ok()
    }

    async fn put(&mut self, table: &Table, row: &str) {
        let id = self.recorder.next_id();
        let mut mutation = RowMutation::new(row);
        let mut mutations = Vec::new();
        for n in 0..self.rng.random_range(1..=3) {
            let (qualifier, timestamp) = (self.qualifier(), self.rng.random_range(1..=4));
            let value = self.value(id, n);
            mutation = mutation.put(FAMILY, &qualifier, Timestamp::from_micros(timestamp), &value);
            // The later put of one coordinate replaces the earlier one.
            mutations.retain(|m| match m {
                Mutation::Put {
                    qualifier: q,
                    timestamp: t,
                    ..
                } => *q != Octets::from(&qualifier) || *t != timestamp,
                _ => true,
            });
            mutations.push(Mutation::put(FAMILY, &qualifier, timestamp, &value));
        }
        let asked = self.begin(table, row, id, true, Action::Write { mutations });
        let response = table.mutate_row(mutation).await;
        self.end(asked, &response, |_| None);
    }

    async fn delete_column(&mut self, table: &Table, row: &str) {
        let id = self.recorder.next_id();
        let qualifier = self.qualifier();
        let mutations = vec![Mutation::DeleteColumn {
            family: FAMILY.into(),
            qualifier: Octets::from(&qualifier),
            timestamps: Timestamps::ALL,
        }];
        let asked = self.begin(table, row, id, true, Action::Write { mutations });
        let response = table
            .mutate_row(RowMutation::new(row).delete_column(FAMILY, &qualifier))
            .await;
        self.end(asked, &response, |_| None);
    }

    pub(crate) async fn delete_row(&mut self, table: &Table, row: &str) {
        let id = self.recorder.next_id();
        let mutations = vec![Mutation::DeleteRow {
            timestamps: Timestamps::ALL,
        }];
        let asked = self.begin(table, row, id, true, Action::Write { mutations });
        let response = table
            .mutate_row(RowMutation::new(row).delete_row(TimestampRange::ALL))
            .await;
        self.end(asked, &response, |_| None);
    }

    /// Returns the row's cells, or none if the read failed.
    async fn read(&mut self, table: &Table, row: &str) -> Vec<Cell> {
        let id = self.recorder.next_id();
        let action = Action::Read {
            latest: None,
            column: None,
        };
        let asked = self.begin(table, row, id, false, action);
        let response = table.get(row).await;
        let seen = response.iter().flatten().flat_map(cells).collect::<Vec<_>>();
        self.end(asked, &response, |_| Some(Seen::Cells(seen.clone())));
        seen
    }

    async fn scan(&mut self, table: &Table) {
        let id = self.recorder.next_id();
        let asked = self.begin(table, "", id, false, Action::Scan { end: None });
        let response = rows(table).await;
        self.end(asked, &response, |rows| Some(Seen::Rows(rows.clone())));
    }

    /// Returns whether the increment was acknowledged.
    async fn increment(&mut self, table: &Table, row: &str) -> bool {
        let id = self.recorder.next_id();
        let by = self.rng.random_range(1..=9);
        let column = Column {
            family: FAMILY.into(),
            qualifier: COUNTER.into(),
        };
        let asked = self.begin(table, row, id, true, Action::Increment { column, by });
        let rule = Rule::Increment {
            family: FAMILY.into(),
            qualifier: COUNTER.into(),
            by,
        };
        let response = table.read_modify_write(row, vec![rule]).await;
        self.end(asked, &response, |row| Some(Seen::Cells(cells(row))));
        response.is_ok()
    }

    /// Runs a check-and-mutate whose value depends on whether the row exists.
    async fn compare(&mut self, table: &Table, row: &str) {
        let id = self.recorder.next_id();
        let (qualifier, timestamp) = (self.qualifier(), self.rng.random_range(1..=4));
        let mut put = |what: &str| {
            let value = self.value(id, what);
            let mutation = RowMutation::new(row).put(FAMILY, &qualifier, Timestamp::from_micros(timestamp), &value);
            (mutation, vec![Mutation::put(FAMILY, &qualifier, timestamp, &value)])
        };
        let ((yes, on_match), (no, on_mismatch)) = (put("full"), put("empty"));
        let action = Action::CheckAndMutate {
            predicate: Predicate::Exists,
            on_match,
            on_mismatch,
        };
        let asked = self.begin(table, row, id, true, action);
        let response = table.check_and_mutate(row, None::<Filter>, yes, no).await;
        self.end(asked, &response, |matched| Some(Seen::Matched(*matched)));
    }
}

fn describe(error: &ClientError) -> String {
    format!("{:?} {} {}", error.kind(), error.reason(), error)
}

fn cells(row: &Row) -> Vec<Cell> {
    row.cells.iter().map(recorded_cell).collect()
}

pub(crate) fn recorded_cell(cell: &tidemark_client::Cell) -> Cell {
    Cell {
        family: cell.family.to_string(),
        qualifier: Octets::from(&cell.qualifier),
        timestamp: cell.timestamp.as_micros(),
        value: Octets::from(&cell.value),
        commit_ts: None,
    }
}

/// Scans the whole table.
pub async fn rows(table: &Table) -> Result<Vec<SeenRow>, ClientError> {
    use futures::TryStreamExt;
    let mut scan = table.scan(ScanRequest::all());
    let mut rows = Vec::new();
    while let Some(row) = scan.try_next().await? {
        rows.push(SeenRow {
            row: Octets::from(&row.key),
            cells: cells(&row),
        });
    }
    Ok(rows)
}
