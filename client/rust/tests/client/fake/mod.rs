//! A fake region: in-memory gRPC servers on real sockets, with fault injection.
//!
//! Each node has its own runtime, so that killing it closes all its sockets, as SIGKILL would.
// Test code; not every field is read.
#![allow(dead_code, clippy::unwrap_used)]

mod cluster;
mod ownership;
mod security;
mod transport;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_base::aggregate::{GroupKey, Stats, pack_groups};
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::schema::WriteKind;
use tidemark_base::{FamilyId, MutationRef, PackedBatch, RowRange, RowRef};
use tidemark_client::{ClientOptions, ClientOptionsBuilder, Reason};
use tidemark_proto::{Dial, Dialer, v1};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// How long a test waits before it is considered hung.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// A client timeout far beyond [`HANG_TIMEOUT`], for tests that must not depend on it expiring.
pub const NEVER: Duration = Duration::from_secs(600);

/// A fault to inject into one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Reject the request with this error kind, without applying it.
    Reject(&'static str),
    /// Apply the request, but lose the response.
    Lost,
    /// Serve the request normally.
    None,
}

/// One tablet of the fake table.
#[derive(Clone, Debug)]
pub struct FakeTablet {
    pub id: u64,
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
    /// The index of the leader's node.
    pub leader: usize,
    /// A stale leader to report in routing responses.
    pub reported_leader: Option<usize>,
}

type Columns = BTreeMap<(FamilyId, Vec<u8>, i64), Vec<u8>>;

/// What the nodes of a region share.
#[derive(Debug, Default)]
pub struct State {
    pub region: String,
    pub security: security::Security,
    pub ownership: ownership::Ownership,
    pub tablets: Vec<FakeTablet>,
    pub families: Vec<String>,
    /// How often the table was recreated. Family IDs are derived from it.
    pub generation: u32,
    /// The error kind with which to reject routing requests.
    pub routing_rejected: Option<&'static str>,
    /// Whether scans send an empty keepalive after each message.
    pub scan_keepalives: bool,
    pub addresses: Vec<String>,
    pub rows: BTreeMap<Vec<u8>, Columns>,
    /// The row and value of every applied put, in order.
    pub log: Vec<(Vec<u8>, Vec<u8>)>,
    /// Faults for the next writes.
    pub faults: VecDeque<Fault>,
    /// A node that accepts requests but never responds, like a host that lost power.
    pub silent: Option<usize>,
    pub killed: BTreeSet<usize>,
    /// A node that reaches no other node, and so rejects writes.
    pub cut_off: Option<usize>,
    /// The requests that the silent node received: "write", "probe", or the table name of a routing request.
    pub ignored: Vec<String>,
    /// Write requests by node.
    pub writes: HashMap<usize, usize>,
    pub write_streams: usize,
    /// A batch that starts with this row gets no response.
    pub stuck_row: Option<Vec<u8>>,
    pub routings: usize,
    /// The current and the peak size of in-flight batches.
    pub bytes_in_flight: usize,
    pub bytes_peak: usize,
    /// The latency of a read.
    pub read_latency: Duration,
    /// The error kind with which to reject reads.
    pub reads_rejected: Option<&'static str>,
    /// For each upcoming scan, the number of messages after which it fails.
    pub scan_breaks: VecDeque<usize>,
    /// For each upcoming scan, the number of messages after which it ends cleanly.
    pub scan_ends: VecDeque<usize>,
    /// Whether followers return NOT_LEADER instead of forwarding.
    pub reject_forwarding: bool,
    pub request_ids: Vec<Vec<u8>>,
    /// The request ID of every write request.
    pub batch_request_ids: Vec<Vec<u8>>,
    /// Faults for the next read-modify-writes.
    pub request_id_faults: VecDeque<Fault>,
    /// Whether probes report leaders.
    pub healthy: bool,
    /// Conditions that all nodes report in probes.
    pub disks_low: bool,
    pub clocks_untrusted: bool,
    pub rolled_back: bool,
    /// The probe reports the table as incomplete.
    pub incomplete: bool,
    pub probes: usize,
    /// The replication status to report. `statuses` counts the requests for it.
    pub links: Vec<v1::LinkStatus>,
    pub statuses: usize,
    /// Row keys whose mutations fail permanently.
    pub poison: Vec<Vec<u8>>,
}

/// A region of a few nodes.
pub struct FakeRegion {
    pub state: Arc<Mutex<State>>,
    /// Writes block while this is false.
    pub gate: watch::Sender<bool>,
    nodes: Vec<Option<(Runtime, JoinHandle<()>)>>,
    addresses: Vec<SocketAddr>,
}

#[derive(Clone)]
struct Node {
    at: usize,
    state: Arc<Mutex<State>>,
    gate: watch::Receiver<bool>,
}

/// A loopback address for one region. On a shared address, a node of another test could take the port of a killed node,
/// and respond in its place. Only Linux has more than one loopback address by default.
fn own_loopback() -> Ipv4Addr {
    if cfg!(target_os = "linux") {
        let [a, b, c] = [(); 3].map(|()| rand::random_range(2..250));
        Ipv4Addr::new(127, a, b, c)
    } else {
        Ipv4Addr::LOCALHOST
    }
}

impl FakeRegion {
    /// Starts nodes on free ports, with table `t` and family `m`. Tablet leaders are assigned round-robin.
    pub fn start(region: &str, nodes: usize, splits: &[&str]) -> FakeRegion {
        let mut starts: Vec<Vec<u8>> = vec![Vec::new()];
        starts.extend(splits.iter().map(|s| s.as_bytes().to_vec()));
        let tablet = |at: usize| FakeTablet {
            id: at as u64 + 2,
            start: starts[at].clone(),
            end: starts.get(at + 1).cloned(),
            leader: at % nodes,
            reported_leader: None,
        };
        let state = State {
            region: region.to_owned(),
            tablets: (0..starts.len()).map(tablet).collect(),
            families: vec!["m".to_owned()],
            healthy: true,
            security: security::Security {
                cluster: "test".into(),
                id: format!("id-{region}"),
                ..Default::default()
            },
            ..State::default()
        };
        let mut this = FakeRegion {
            state: Arc::new(Mutex::new(state)),
            gate: watch::Sender::new(true),
            nodes: (0..nodes).map(|_| None).collect(),
            addresses: vec![SocketAddr::from((own_loopback(), 0)); nodes],
        };
        for at in 0..nodes {
            this.restart(at);
        }
        this.state.lock().addresses = this.addresses();
        this
    }

    pub fn addresses(&self) -> Vec<String> {
        self.addresses.iter().map(SocketAddr::to_string).collect()
    }

    /// Starts a node on its port.
    pub fn restart(&mut self, at: usize) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = {
            let _guard = runtime.enter();
            let listener = std::net::TcpListener::bind(self.addresses[at]).unwrap();
            listener.set_nonblocking(true).unwrap();
            tokio::net::TcpListener::from_std(listener).unwrap()
        };
        self.addresses[at] = listener.local_addr().unwrap();
        self.state.lock().killed.remove(&at);
        let node = self.node(at);
        let serving = node.clone().serve(node.accept(TcpIncoming::from(listener)));
        let accepting = runtime.spawn(serving);
        self.nodes[at] = Some((runtime, accepting));
    }

    fn node(&self, at: usize) -> Node {
        Node {
            at,
            state: self.state.clone(),
            gate: self.gate.subscribe(),
        }
    }

    /// Connects to one node like [`FakeRegion::in_memory`].
    pub fn dial(&self, at: usize) -> Arc<dyn Dial> {
        Arc::new(self.node(at))
    }

    /// Connects to the first node without a socket or another thread, so that a test can pause time.
    pub fn in_memory(&self) -> Dialer {
        Dialer::through(self.dial(0))
    }

    /// Simulates dropping and recreating the table: new tablet IDs, new family IDs and no rows.
    pub fn recreate(&self) {
        let mut state = self.state.lock();
        state.generation += 1;
        state.rows.clear();
        for tablet in &mut state.tablets {
            tablet.id += 1_000;
        }
    }

    /// Closes all of a node's sockets.
    pub fn kill(&mut self, at: usize) {
        let Some((runtime, accepting)) = self.nodes[at].take() else {
            return;
        };
        self.state.lock().killed.insert(at);
        // Close the listener before the connections. Otherwise a client could reconnect to the dying node and send a
        // write that should have found the port closed.
        accepting.abort();
        let until = Instant::now() + HANG_TIMEOUT;
        while !accepting.is_finished() {
            assert!(Instant::now() < until, "timed out waiting for the listener to close");
            std::thread::yield_now();
        }
        runtime.shutdown_background();
    }

    pub fn kill_all(&mut self) {
        (0..self.nodes.len()).for_each(|at| self.kill(at));
    }

    pub fn restart_all(&mut self) {
        (0..self.nodes.len()).for_each(|at| self.restart(at));
    }

    pub fn value(&self, row: &str, qualifier: &str, timestamp: i64) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let columns = state.rows.get(row.as_bytes())?;
        columns
            .get(&(
                FamilyId::derive("m", state.generation),
                qualifier.as_bytes().to_vec(),
                timestamp,
            ))
            .cloned()
    }

    /// Fills rows `row-000`.. with three cells each.
    pub fn fill(&self, rows: usize) {
        let mut state = self.state.lock();
        let family = FamilyId::derive("m", state.generation);
        for row in 0..rows {
            let columns = state.rows.entry(format!("row-{row:03}").into_bytes()).or_default();
            for cell in 0..3 {
                let value = format!("{row}/{cell}").into_bytes();
                columns.insert((family, format!("q{cell}").into_bytes(), 7), value);
            }
        }
    }

    /// Fills rows `row-000`.. with one cell of `bytes` bytes each.
    pub fn fill_large(&self, rows: usize, bytes: usize) {
        let mut state = self.state.lock();
        let column = (FamilyId::derive("m", state.generation), b"q".to_vec(), 7);
        for row in 0..rows {
            let columns = state.rows.entry(format!("row-{row:03}").into_bytes()).or_default();
            columns.insert(column.clone(), vec![b'x'; bytes]);
        }
    }
}

impl Drop for FakeRegion {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Client options for these regions, in order of preference.
pub fn options(regions: &[&FakeRegion]) -> ClientOptionsBuilder {
    let mut options = ClientOptions::builder();
    for region in regions {
        let name = region.state.lock().region.clone();
        options = options.region(name, region.addresses());
    }
    options
}

/// Waits until the condition holds; panics after [`HANG_TIMEOUT`].
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + HANG_TIMEOUT;
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Awaits the future; panics after [`HANG_TIMEOUT`].
pub async fn without_hanging<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, future).await.expect("timed out")
}

/// An error status with the details that real servers attach.
pub fn rejection(kind: &str, leader: Option<&str>) -> Status {
    rejection_with_reason(kind, &format!("{kind}_HERE"), leader)
}

/// Like [`rejection`], with a specific reason.
pub fn rejection_with_reason(kind: &str, reason: &str, leader: Option<&str>) -> Status {
    let mut metadata = HashMap::from([("kind".to_owned(), kind.to_owned())]);
    if let Some(leader) = leader {
        metadata.insert("leader_address".to_owned(), leader.to_owned());
    }
    let mut details = ErrorDetails::new();
    details.set_error_info(reason, "tidemark", metadata);
    let code = match kind {
        "INVALID_ARGUMENT" => tonic::Code::InvalidArgument,
        "NOT_FOUND" => tonic::Code::NotFound,
        "UNKNOWN_OUTCOME" => tonic::Code::Unknown,
        _ => tonic::Code::Unavailable,
    };
    Status::with_error_details(code, format!("rejected as {kind}"), details)
}

impl Node {
    /// Never returns if this node is the silent one.
    async fn hang_if_silent(&self, request: &str) {
        let silent = self.state.lock().silent == Some(self.at);
        if silent {
            self.state.lock().ignored.push(request.to_owned());
            std::future::pending::<()>().await;
        }
    }

    /// Serves one write of a stream. A lost response breaks the stream.
    async fn write_in_stream(self, request: v1::WriteStreamRequest) -> Result<v1::WriteStreamResponse, Status> {
        use v1::write_stream_response::Result as Outcome;
        let outcome = match v1::data_server::Data::write(&self, Request::new(request.write.unwrap())).await {
            Ok(response) => Outcome::Response(response.into_inner()),
            Err(status) => match status.get_details_error_info() {
                Some(info) => Outcome::Error(v1::Error {
                    kind: info.metadata["kind"].clone(),
                    object: info.metadata.get("object").cloned().unwrap_or_default(),
                    reason: info.reason,
                    message: status.message().to_owned(),
                    ..v1::Error::default()
                }),
                None => return Err(status),
            },
        };
        Ok(v1::WriteStreamResponse {
            id: request.id,
            result: Some(outcome),
            ..v1::WriteStreamResponse::default()
        })
    }

    /// Returns a redirect if another node leads the row's tablet.
    fn route(&self, row: &[u8]) -> Result<Option<v1::Redirect>, Status> {
        let state = self.state.lock();
        let tablet = state.tablets.iter().rev().find(|t| t.start[..] <= *row).unwrap();
        if state.cut_off == Some(self.at) {
            return Err(rejection("UNAVAILABLE", None));
        }
        if tablet.leader == self.at {
            return Ok(None);
        }
        if state.reject_forwarding {
            return Err(rejection("NOT_LEADER", None));
        }
        Ok(Some(v1::Redirect {
            tablet: tablet.id,
            node: tablet.leader as u64 + 1,
            address: state.addresses[tablet.leader].clone(),
        }))
    }

    fn apply(&self, batch: &PackedBatch) -> Vec<v1::RowFailure> {
        let mut state = self.state.lock();
        let mut failures = Vec::new();
        for (index, row) in batch.rows().enumerate() {
            let RowRef::Mutation { row, mutations } = row else {
                continue;
            };
            if state.poison.iter().any(|poison| poison == row) {
                failures.push(v1::RowFailure {
                    index: index as u32,
                    error: Some(v1::Error {
                        kind: "INVALID_ARGUMENT".into(),
                        reason: Reason::RowTooLarge.to_string(),
                        message: "this row cannot be written".into(),
                        ..v1::Error::default()
                    }),
                });
                continue;
            }
            let known: Vec<FamilyId> = state
                .families
                .iter()
                .map(|f| FamilyId::derive(f, state.generation))
                .collect();
            let unknown = |mutation| matches!(mutation, MutationRef::Put { family, .. } if !known.contains(&family));
            if mutations.clone().any(unknown) {
                failures.push(v1::RowFailure {
                    index: index as u32,
                    error: Some(v1::Error {
                        kind: "INVALID_ARGUMENT".into(),
                        reason: Reason::FamilyNotFound.to_string(),
                        message: "unknown family".into(),
                        ..v1::Error::default()
                    }),
                });
                continue;
            }
            for mutation in mutations {
                if let MutationRef::Put {
                    family,
                    qualifier,
                    timestamp,
                    value,
                } = mutation
                {
                    state.log.push((row.to_vec(), value.to_vec()));
                    let columns = state.rows.entry(row.to_vec()).or_default();
                    columns.insert((family, qualifier.to_vec(), timestamp), value.to_vec());
                }
            }
        }
        failures
    }
}

#[tonic::async_trait]
impl v1::data_server::Data for Node {
    async fn undo(&self, _: Request<v1::UndoRequest>) -> Result<Response<v1::UndoResponse>, Status> {
        Err(Status::unimplemented("undo"))
    }

    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let request = request.into_inner();
        let batch = PackedBatch::parse(request.packed).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let fault = {
            let mut state = self.state.lock();
            *state.writes.entry(self.at).or_default() += 1;
            state.check_owner(WriteKind::Plain, request.epoch)?;
            state.batch_request_ids.push(request.request_id.to_vec());
            state.bytes_in_flight += batch.bytes().len();
            state.bytes_peak = state.bytes_peak.max(state.bytes_in_flight);
            state.faults.pop_front().unwrap_or(Fault::None)
        };
        self.hang_if_silent("write").await;
        let first = batch.rows().next().map(|row| row.key().to_vec()).unwrap_or_default();
        if self.state.lock().stuck_row.as_ref() == Some(&first) {
            std::future::pending::<()>().await;
        }
        let mut gate = self.gate.clone();
        let open = gate.wait_for(|open| *open).await.map(|_| ());
        self.state.lock().bytes_in_flight -= batch.bytes().len();
        open.map_err(|_| Status::unavailable("gone"))?;
        let redirect = self.route(&first)?;
        if let Fault::Reject(kind) = fault {
            return Err(rejection(kind, None));
        }
        let failures = self.apply(&batch);
        if fault == Fault::Lost {
            return Err(Status::unavailable("the connection broke"));
        }
        Ok(Response::new(v1::WriteResponse {
            rows_written: (batch.rows_len() - failures.len()) as u32,
            failures,
            redirect,
            peer: None,
            committed: None,
            commits: Vec::new(),
        }))
    }

    async fn wait_for_peer(&self, _: Request<v1::WaitForPeerRequest>) -> Result<Response<v1::PeerStatus>, Status> {
        Err(Status::unimplemented("the fake has no peers"))
    }

    async fn resend(&self, _: Request<v1::ResendRequest>) -> Result<Response<v1::ResendResponse>, Status> {
        Err(Status::unimplemented("the fake has no peers"))
    }

    async fn track_writes(
        &self,
        _: Request<v1::TrackWritesRequest>,
    ) -> Result<Response<v1::TrackWritesResponse>, Status> {
        Err(Status::unimplemented("the fake has no peers"))
    }

    type WriteStreamStream = futures::stream::BoxStream<'static, Result<v1::WriteStreamResponse, Status>>;

    async fn write_stream(
        &self,
        requests: Request<tonic::Streaming<v1::WriteStreamRequest>>,
    ) -> Result<Response<Self::WriteStreamStream>, Status> {
        use futures::{StreamExt, TryStreamExt};
        self.state.lock().write_streams += 1;
        let node = self.clone();
        let writes = requests
            .into_inner()
            .map_ok(move |request| node.clone().write_in_stream(request));
        Ok(Response::new(writes.try_buffer_unordered(1_024).boxed()))
    }

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<v1::ReadResponse>, Status> {
        let request = request.into_inner();
        let latency = self.state.lock().read_latency;
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        let state = self.state.lock();
        if let Some(kind) = state.reads_rejected {
            return Err(rejection(kind, None));
        }
        let rows = request.rows.iter().filter_map(|key| {
            let columns = state.rows.get(&key[..])?;
            let cell = |((_, qualifier, timestamp), value): (&(FamilyId, Vec<u8>, i64), &Vec<u8>)| v1::Cell {
                family: "m".into(),
                qualifier: qualifier.clone().into(),
                timestamp: *timestamp,
                data: Some(v1::cell::Data::Value(value.clone().into())),
            };
            Some(v1::Row {
                key: key.clone(),
                cells: columns.iter().map(cell).collect(),
            })
        });
        Ok(Response::new(v1::ReadResponse {
            rows: rows.collect(),
            ..v1::ReadResponse::default()
        }))
    }

    type ScanStream = tokio_stream::Iter<std::vec::IntoIter<Result<v1::ScanResponse, Status>>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let request = request.into_inner();
        let mut state = self.state.lock();
        if !state.tablets.iter().any(|tablet| tablet.id == request.tablet) {
            return Err(rejection_with_reason("NOT_FOUND", Reason::TabletNotFound.name(), None));
        }
        let breaks_after = state.scan_breaks.pop_front();
        let mut messages: Vec<Result<v1::ScanResponse, Status>> =
            scan_messages(&state, &request).into_iter().map(Ok).collect();
        if let Some(after) = breaks_after.filter(|after| *after < messages.len()) {
            messages.truncate(after);
            messages.push(Err(Status::unavailable("the connection broke")));
        }
        if let Some(after) = state.scan_ends.pop_front() {
            messages.truncate(after);
        }
        Ok(Response::new(tokio_stream::iter(messages)))
    }

    async fn check_and_mutate(
        &self,
        _: Request<v1::CheckAndMutateRequest>,
    ) -> Result<Response<v1::CheckAndMutateResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn read_modify_write(
        &self,
        request: Request<v1::ReadModifyWriteRequest>,
    ) -> Result<Response<v1::ReadModifyWriteResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.state.lock();
        state.check_owner(WriteKind::Conditional, request.epoch)?;
        state.request_ids.push(request.request_id.to_vec());
        match state.request_id_faults.pop_front().unwrap_or(Fault::None) {
            Fault::Reject(kind) => Err(rejection(kind, None)),
            Fault::Lost => Err(Status::unavailable("the connection broke")),
            Fault::None => Ok(Response::new(v1::ReadModifyWriteResponse::default())),
        }
    }

    type AggregateStream = tokio_stream::Iter<std::vec::IntoIter<Result<v1::AggregateResponse, Status>>>;

    /// Returns one group per row, each in its own message. Streams break and end like those of scans.
    async fn aggregate(
        &self,
        request: Request<v1::AggregateRequest>,
    ) -> Result<Response<Self::AggregateStream>, Status> {
        let request = request.into_inner();
        assert_eq!(
            request.now_micros != 0,
            request.start_at.is_some(),
            "resume at one time"
        );
        let start = request.start_at.unwrap_or_default().row;
        let mut state = self.state.lock();
        let message = |row: &[u8]| v1::AggregateResponse {
            groups: Vec::new(),
            packed: pack_groups(&[(GroupKey::before(row.to_vec().into(), 0), Stats::default())]),
            resume_at: Some(v1::GroupPosition {
                row: [row, b"\0"].concat().into(),
                ..v1::GroupPosition::default()
            }),
            now_micros: 1,
            complete: false,
        };
        let mut messages = vec![Ok(v1::AggregateResponse::default())];
        let rows = state.rows.keys().filter(|row| row[..] >= start[..]);
        messages.extend(rows.map(|row| Ok(message(row))));
        messages.push(Ok(v1::AggregateResponse {
            complete: true,
            ..v1::AggregateResponse::default()
        }));
        state.interrupt(&mut messages);
        Ok(Response::new(tokio_stream::iter(messages)))
    }

    type CountStream = tokio_stream::Iter<std::vec::IntoIter<Result<v1::CountResponse, Status>>>;

    async fn count(&self, request: Request<v1::CountRequest>) -> Result<Response<Self::CountStream>, Status> {
        let ranges = row_ranges(&request.into_inner().ranges);
        let state = self.state.lock();
        let rows = state.rows.iter();
        let rows = rows.filter(|(row, _)| ranges.iter().any(|range| range.contains(row)));
        let cells: Vec<u64> = rows.map(|(_, columns)| columns.len() as u64).collect();
        let total = v1::CountResponse {
            rows: cells.len() as u64,
            cells: cells.iter().sum(),
            complete: true,
        };
        let messages = vec![Ok(v1::CountResponse::default()), Ok(total)];
        Ok(Response::new(tokio_stream::iter(messages)))
    }

    async fn record_backup(
        &self,
        _: Request<v1::RecordBackupRequest>,
    ) -> Result<Response<v1::RecordBackupResponse>, Status> {
        Err(Status::unimplemented("record_backup"))
    }

    async fn read_backup_page(
        &self,
        _: Request<v1::ReadBackupPageRequest>,
    ) -> Result<Response<v1::ReadBackupPageResponse>, Status> {
        Err(Status::unimplemented("read_backup_page"))
    }

    type ReadChangesStream = tonic::codegen::BoxStream<v1::ReadChangesResponse>;

    async fn read_changes(
        &self,
        _: Request<v1::ReadChangesRequest>,
    ) -> Result<Response<Self::ReadChangesStream>, Status> {
        Err(Status::unimplemented("read_changes"))
    }

    async fn read_changes_page(
        &self,
        _: Request<v1::ReadChangesPageRequest>,
    ) -> Result<Response<v1::ReadChangesPageResponse>, Status> {
        Err(Status::unimplemented("read_changes_page"))
    }

    async fn load(&self, _: Request<v1::LoadRequest>) -> Result<Response<v1::LoadResponse>, Status> {
        Err(Status::unimplemented("load"))
    }

    type DigestRangesStream = tokio_stream::Iter<std::vec::IntoIter<Result<v1::DigestResponse, Status>>>;

    /// Returns one message per row, with a simpler hash than real servers. Streams break and end like those of scans.
    async fn digest_ranges(
        &self,
        request: Request<v1::DigestRequest>,
    ) -> Result<Response<Self::DigestRangesStream>, Status> {
        let request = request.into_inner();
        let ranges = row_ranges(&request.ranges);
        let mut state = self.state.lock();
        let part = |rows: u64, cells: usize, hash: u128| v1::DigestResponse {
            rows,
            cells: cells as u64,
            content_hash: hash.to_le_bytes().to_vec().into(),
            commit_ts_hash: vec![0_u8; 16].into(),
            ..v1::DigestResponse::default()
        };
        let mut messages = vec![Ok(v1::DigestResponse::default())];
        for (row, columns) in &state.rows {
            if row[..] >= request.start_at[..] && ranges.iter().any(|range| range.contains(row)) {
                let bytes = columns.values().flatten();
                let hash = bytes.fold(0_u128, |sum, byte| sum.wrapping_add(u128::MAX / 3 + u128::from(*byte)));
                messages.push(Ok(v1::DigestResponse {
                    resume_at: [&row[..], b"\0"].concat().into(),
                    ..part(1, columns.len(), hash)
                }));
            }
        }
        messages.push(Ok(v1::DigestResponse {
            complete: true,
            ..part(0, 0, 0)
        }));
        state.interrupt(&mut messages);
        Ok(Response::new(tokio_stream::iter(messages)))
    }
}

impl State {
    /// Breaks or ends the stream of a query early, if the test has asked for that.
    fn interrupt<T>(&mut self, messages: &mut Vec<Result<T, Status>>) {
        if let Some(after) = self.scan_breaks.pop_front() {
            messages.truncate(after);
            messages.push(Err(Status::unavailable("the connection broke")));
        } else if let Some(after) = self.scan_ends.pop_front() {
            messages.truncate(after);
        }
    }
}

fn row_ranges(ranges: &[v1::RowRange]) -> Vec<RowRange> {
    let range = |range: &v1::RowRange| RowRange {
        start: range.start.clone(),
        end: range.end.clone(),
    };
    ranges.iter().map(range).collect()
}

/// Splits the result into messages of seven cells, regardless of row boundaries.
fn scan_messages(state: &State, request: &v1::ScanRequest) -> Vec<v1::ScanResponse> {
    let tablet = state.tablets.iter().find(|t| t.id == request.tablet).unwrap();
    let tablet = RowRange {
        start: tablet.start.clone().into(),
        end: tablet.end.clone().map(Into::into),
    };
    let ranges = row_ranges(&request.ranges);
    let mut keys: Vec<&Vec<u8>> = state.rows.keys().collect();
    keys.retain(|row| ranges.iter().any(|range| range.contains(row)));
    if request.reverse {
        keys.reverse();
    }
    if request.rows_limit > 0 {
        keys.truncate(request.rows_limit as usize);
    }
    // A token is the number of cells of its row that were sent (0 = all), and the row key.
    let resumed = request.resume_token.split_first();
    let mut cells = Vec::new();
    for key in keys.into_iter().filter(|key| tablet.contains(key)) {
        let sent = match resumed {
            Some((0, row)) if row == *key => usize::MAX,
            Some((_, row)) if row == *key && request.restart_row => 0,
            Some((sent, row)) if row == *key => usize::from(*sent),
            Some((_, row)) if (&key[..] < row) != request.reverse => usize::MAX,
            _ => 0,
        };
        for (at, ((family, qualifier, timestamp), value)) in state.rows[key].iter().enumerate().skip(sent) {
            let cell = PackedCell {
                row: key,
                family: *family,
                qualifier,
                timestamp: *timestamp,
                value,
            };
            cells.push(((at + 1) % state.rows[key].len(), cell));
        }
    }
    let mut messages = Vec::new();
    for chunk in cells.chunks(7) {
        let mut builder = CellsBuilder::new();
        chunk.iter().for_each(|(_, cell)| builder.push(*cell));
        let (sent, last) = chunk.last().unwrap();
        let keepalive = v1::ScanResponse {
            row_continues: *sent > 0,
            resume_token: [&[*sent as u8], last.row].concat().into(),
            ..v1::ScanResponse::default()
        };
        messages.push(v1::ScanResponse {
            packed: builder.finish(),
            ..keepalive.clone()
        });
        messages.extend(state.scan_keepalives.then_some(keepalive));
    }
    messages
}

#[tonic::async_trait]
impl v1::tables_server::Tables for Node {
    async fn create_table(&self, _: Request<v1::CreateTableRequest>) -> Result<Response<v1::Table>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn list_tables(&self, _: Request<v1::ListTablesRequest>) -> Result<Response<v1::ListTablesResponse>, Status> {
        Ok(Response::new(v1::ListTablesResponse::default()))
    }
    async fn get_table(&self, _: Request<v1::GetTableRequest>) -> Result<Response<v1::Table>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn alter_table(&self, _: Request<v1::AlterTableRequest>) -> Result<Response<v1::Table>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn scrub_table(&self, _: Request<v1::ScrubTableRequest>) -> Result<Response<v1::ScrubTableResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn erase_rows(&self, _: Request<v1::EraseRowsRequest>) -> Result<Response<v1::EraseRowsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn split_table(&self, _: Request<v1::SplitTableRequest>) -> Result<Response<v1::Table>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn rename_table(&self, _: Request<v1::RenameTableRequest>) -> Result<Response<v1::Table>, Status> {
        Err(Status::unimplemented("rename_table"))
    }

    async fn drop_table(&self, _: Request<v1::DropTableRequest>) -> Result<Response<v1::DropTableResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn get_routing(&self, request: Request<v1::GetRoutingRequest>) -> Result<Response<v1::Routing>, Status> {
        let table = request.into_inner().table;
        self.hang_if_silent(&table).await;
        let mut state = self.state.lock();
        state.routings += 1;
        if let Some(kind) = state.routing_rejected.filter(|_| table == "t") {
            return Err(rejection(kind, None));
        }
        if table != "t" {
            return Err(rejection("NOT_FOUND", None));
        }
        let family = |name: &String| v1::Family {
            name: name.clone(),
            id: FamilyId::derive(name, state.generation).0,
            ..v1::Family::default()
        };
        let tablet = |t: &FakeTablet| v1::TabletRoute {
            tablet: t.id,
            range: Some(v1::RowRange {
                start: t.start.clone().into(),
                end: t.end.clone().map(Into::into),
            }),
            replicas: (1..=state.addresses.len() as u64).collect(),
            leader: t.reported_leader.unwrap_or(t.leader) as u64 + 1,
        };
        let node = |(at, address): (usize, &String)| v1::Node {
            id: at as u64 + 1,
            address: address.clone(),
            zone: String::new(),
        };
        Ok(Response::new(v1::Routing {
            table,
            revision: 1,
            families: state.families.iter().map(family).collect(),
            tablets: state.tablets.iter().map(tablet).collect(),
            nodes: state.addresses.iter().enumerate().map(node).collect(),
        }))
    }
}

#[tonic::async_trait]
impl v1::replication_server::Replication for Node {
    async fn replication_status(
        &self,
        _: Request<v1::ReplicationStatusRequest>,
    ) -> Result<Response<v1::ReplicationStatusResponse>, Status> {
        let mut state = self.state.lock();
        state.statuses += 1;
        let links = state.links.clone();
        Ok(Response::new(v1::ReplicationStatusResponse { links }))
    }
    async fn add_peer(&self, _: Request<v1::AddPeerRequest>) -> Result<Response<v1::Peer>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn list_peers(&self, _: Request<v1::ListPeersRequest>) -> Result<Response<v1::ListPeersResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn remove_peer(&self, _: Request<v1::RemovePeerRequest>) -> Result<Response<v1::RemovePeerResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn enable_replication(
        &self,
        _: Request<v1::EnableReplicationRequest>,
    ) -> Result<Response<v1::EnableReplicationResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn resync_replication(
        &self,
        _: Request<v1::ResyncReplicationRequest>,
    ) -> Result<Response<v1::ResyncReplicationResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn set_link_options(
        &self,
        _: Request<v1::SetLinkOptionsRequest>,
    ) -> Result<Response<v1::SetLinkOptionsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn disable_replication(
        &self,
        _: Request<v1::DisableReplicationRequest>,
    ) -> Result<Response<v1::DisableReplicationResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn pause_replication(
        &self,
        _: Request<v1::PauseReplicationRequest>,
    ) -> Result<Response<v1::PauseReplicationResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn resume_replication(
        &self,
        _: Request<v1::ResumeReplicationRequest>,
    ) -> Result<Response<v1::ResumeReplicationResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
    async fn verify_replication(
        &self,
        _: Request<v1::VerifyReplicationRequest>,
    ) -> Result<Response<v1::VerifyReplicationResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
}
