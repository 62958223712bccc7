//! Which reads a stale or incomplete copy refuses, and what its responses say (INV-173, INV-174, INV-175).

use super::{EAST, WEST, both_regions, eventually, expect_rows, put_rows};
use anyhow::{Result, ensure};
use arrow_flight::{FlightDescriptor, Ticket};
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use tidemark_client::{Client, ClientOptions, CopyState, RowMutation, ScanRequest, Table, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_proto::{ALLOW_STALE_HEADER, STALE_HEADER, v1};
use tokio::net::TcpStream;

/// With 8 KiB in each row, their copy at 8 KiB a second outlasts the test.
const LARGE_ROWS: u64 = 500;
const CURRENT: &str = "current";
const DATA: &str = "tidemark.v1.Data";
const FLIGHT: &str = "arrow.flight.protocol.FlightService";

async fn put_large_rows(table: &Table, prefix: &str) -> Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut rows = Vec::new();
    for n in 0..LARGE_ROWS {
        let value: Vec<u8> = (0..8 << 10).map(|_| rng.random()).collect();
        rows.push(RowMutation::new(format!("{prefix}{n:04}")).put(FAMILY, "q", Timestamp::now(), value));
    }
    table.mutate_rows(&rows).await.into_result()?;
    Ok(())
}

async fn wait_state(cluster: &TestCluster, region: usize, state: CopyState) -> Result<()> {
    wait_for(&format!("the copy to be {state}"), TIMEOUT, || async {
        let table = cluster.clients[region].admin().get_table(TABLE).await?;
        Ok((table.state == state).then_some(()))
    })
    .await
}

/// A plain gRPC client. It describes each response by its header `tidemark-stale`, or by its error.
struct Plain {
    address: String,
    allows_stale: bool,
}

impl Plain {
    fn of(cluster: &TestCluster, region: usize, allows_stale: bool) -> Plain {
        let address = cluster.world.regions[region].addresses()[0].clone();
        Plain { address, allows_stale }
    }

    async fn call(&self, service: &str, method: &str, message: &impl Message) -> Result<String> {
        let (sender, connection) = h2::client::handshake(TcpStream::connect(&self.address).await?).await?;
        tokio::spawn(connection);
        let mut request = http::Request::post(format!("http://{}/{service}/{method}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if self.allows_stale {
            request = request.header(ALLOW_STALE_HEADER, "true");
        }
        let (response, mut body) = sender.ready().await?.send_request(request.body(())?, false)?;
        let mut framed = vec![0];
        framed.extend(u32::try_from(message.encoded_len())?.to_be_bytes());
        message.encode(&mut framed)?;
        body.send_data(framed.into(), true)?;
        Ok(describe(response.await?.headers()))
    }

    /// Reads one row with `Read` and with Flight.
    async fn read_one_row(&self) -> Result<Vec<String>> {
        let read = v1::ReadRequest {
            table: TABLE.into(),
            rows: vec!["row".into()],
            ..Default::default()
        };
        let ticket = Ticket::new(json!({"table": TABLE, "rows": ["row"], "form": "long"}).to_string());
        Ok(vec![
            self.call(DATA, "Read", &read).await?,
            self.call(FLIGHT, "DoGet", &ticket).await?,
        ])
    }

    /// Starts a read of the whole table with each RPC.
    async fn read_all_rows(&self) -> Result<Vec<String>> {
        let scan = v1::ScanRequest {
            table: TABLE.into(),
            ..Default::default()
        };
        let count = v1::CountRequest {
            table: TABLE.into(),
            ..Default::default()
        };
        let aggregate = v1::AggregateRequest {
            table: TABLE.into(),
            ..Default::default()
        };
        let digest = v1::DigestRequest {
            table: TABLE.into(),
            ..Default::default()
        };
        let command = json!({"table": TABLE, "form": "long"}).to_string();
        let descriptor = FlightDescriptor::new_cmd(command.clone());
        Ok(vec![
            self.call(DATA, "Scan", &scan).await?,
            self.call(DATA, "Count", &count).await?,
            self.call(DATA, "Aggregate", &aggregate).await?,
            self.call(DATA, "DigestRanges", &digest).await?,
            self.call(FLIGHT, "GetSchema", &descriptor).await?,
            self.call(FLIGHT, "GetFlightInfo", &descriptor).await?,
            self.call(FLIGHT, "DoGet", &Ticket::new(command)).await?,
        ])
    }

    async fn expect(&self, of_one_row: &str, of_all_rows: &str) -> Result<()> {
        let one = self.read_one_row().await?;
        let all = self.read_all_rows().await?;
        ensure!(one.iter().all(|it| it == of_one_row), "{one:?}, not {of_one_row}");
        ensure!(all.iter().all(|it| it == of_all_rows), "{all:?}, not {of_all_rows}");
        Ok(())
    }

    async fn wait_until(&self, of_one_row: &str, of_all_rows: &str) -> Result<()> {
        let is_reached = || async { self.expect(of_one_row, of_all_rows).await.map(Some) };
        wait_for("the responses to change", TIMEOUT, is_reached).await
    }
}

/// A refusal comes before the first message, so its status is among the headers.
fn describe(headers: &http::HeaderMap) -> String {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let message = text("grpc-message").unwrap_or_default().replace("%20", " ");
    match text("grpc-status") {
        None => text(STALE_HEADER).unwrap_or(CURRENT).to_owned(),
        Some("9") if message.contains("is incomplete") => "COPY_INCOMPLETE".to_owned(),
        Some("14") if message.contains("lacks writes that region") => "COPY_STALE".to_owned(),
        Some(code) => format!("status {code}: {message}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_is_being_filled_refuses_every_read() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        cluster.create_empty(&[]).await?;
        put_large_rows(&cluster.table(EAST), "large").await?;
        let enable = ["replication", "enable", TABLE, "--copy-rate", "8KiB", "--no-wait"];
        eventually(&cluster.cli(EAST)?, &enable).await?;
        wait_state(&cluster, WEST, CopyState::Partial).await?;

        Plain::of(&cluster, WEST, false)
            .expect("COPY_INCOMPLETE", "COPY_INCOMPLETE")
            .await?;
        Plain::of(&cluster, WEST, true)
            .expect("incomplete", "incomplete")
            .await?;
        ensure!(cluster.table(WEST).is_stale().await?);

        let (west, directory) = (cluster.cli(WEST)?, tempfile::tempdir()?);
        let lake = format!("{}/lake/", directory.path().display());
        west.rejected(
            &["export", TABLE, "--to", &lake],
            1,
            &["COPY_INCOMPLETE", "--allow-stale"],
        )
        .await?;
        ensure!(!directory.path().join("lake/_SUCCESS").exists());
        west.rejected(&["count", TABLE, "--allow-stale"], 0, &["may lack rows of any age"])
            .await?;

        let mut west_first = ClientOptions::builder();
        for region in cluster.world.regions.iter().rev() {
            west_first = west_first.region(&region.name, region.addresses());
        }
        let table = Client::connect(west_first.build()?).await?.table(TABLE);
        expect_rows(&table, "large", LARGE_ROWS).await?;

        // The option also lets a client of both regions use the incomplete copy as its last resort.
        cluster.world.regions[EAST].kill_all()?;
        let options = both_regions(&cluster).allow_stale(true).build()?;
        let table = Client::connect(options).await?.table(TABLE);
        ensure!(table.count(ScanRequest::all()).await?.rows < LARGE_ROWS);
        ensure!(table.stale_responses().incomplete > 0);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_does_not_stop_the_reads_of_the_region_in_use() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        for region in [EAST, WEST] {
            let create = ["table", "create", TABLE, "--family", FAMILY];
            cluster.cli(region)?.ok(&create).await?;
        }
        put_large_rows(&cluster.table(EAST), "large").await?;
        put_rows(&cluster.table(WEST), "test", 1).await?;
        let enable = [
            "replication",
            "enable",
            TABLE,
            "--copy-rate",
            "8KiB",
            "--no-wait",
            "--yes",
        ];
        eventually(&cluster.cli(EAST)?, &enable).await?;
        for region in [EAST, WEST] {
            wait_state(&cluster, region, CopyState::Merging).await?;
        }
        Plain::of(&cluster, EAST, false)
            .expect("incomplete", "incomplete")
            .await?;
        Plain::of(&cluster, WEST, false)
            .expect("incomplete", "COPY_INCOMPLETE")
            .await?;
        let table = Client::connect(both_regions(&cluster).build()?).await?.table(TABLE);
        expect_rows(&table, "large", LARGE_ROWS).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_region_refuses_reads_of_many_rows_while_its_peer_responds() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        cluster.world.regions[EAST].kill_all()?;
        put_rows(&cluster.table(WEST), "outage", 20).await?;
        // The pause stands for the hours in which a real backlog travels.
        eventually(&cluster.cli(WEST)?, &["replication", "pause", TABLE]).await?;
        wait_for("a backlog that exceeds the usual lag", TIMEOUT, || async {
            let link = cluster.link(WEST).await?;
            Ok((link.lag_exact && link.lag_ms > 2_000).then_some(()))
        })
        .await?;
        cluster.world.start_all().await?;

        let plain = Plain::of(&cluster, EAST, false);
        plain.wait_until("behind", "COPY_STALE").await?;
        Plain::of(&cluster, EAST, true).expect("behind", "behind").await?;
        let east = cluster.cli(EAST)?;
        east.rejected(
            &["export", TABLE, "--timeout", "3s"],
            3,
            &["COPY_STALE", "read in west"],
        )
        .await?;
        let missing = ["may lack recent writes", "has no matching cells"];
        east.rejected(&["get", TABLE, "outage0000"], 1, &missing).await?;
        east.rejected(&["count", TABLE, "--allow-stale"], 0, &["may lack recent writes"])
            .await?;
        let directory = tempfile::tempdir()?;
        let backups = directory.path().display().to_string();
        let backup = |flag| ["backup", "create", TABLE, "--to", &backups, flag];
        east.rejected(&backup("--timeout=3s"), 3, &["COPY_STALE"]).await?;
        for flag in ["--allow-stale", "--allow-incomplete"] {
            east.rejected(&backup(flag), 0, &["may lack recent writes"]).await?;
        }
        let table = Client::connect(both_regions(&cluster).build()?).await?.table(TABLE);
        expect_rows(&table, "outage", 20).await?;

        cluster.world.regions[WEST].kill_all()?;
        plain.wait_until("behind", "behind").await?;

        cluster.world.start_all().await?;
        eventually(&cluster.cli(WEST)?, &["replication", "resume", TABLE]).await?;
        plain.wait_until(CURRENT, CURRENT).await?;
        expect_rows(&cluster.table(EAST), "outage", 20).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_has_nothing_to_send_causes_no_refusal() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        eventually(&cluster.cli(WEST)?, &["replication", "pause", TABLE]).await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.start_all().await?;
        Plain::of(&cluster, EAST, false).wait_until("behind", "behind").await
    })
    .await;
}
