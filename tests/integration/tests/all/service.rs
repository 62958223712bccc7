//! A service as the Rust client's README has it, on the server that the client offers for tests.

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_client::testing::TestServer;
use tidemark_client::{
    Client, ErrorKind, Family, ReadingFormat, Reason, RowMutation, ScanRequest, TableSpec, Timestamp, ValueType,
    WriterOptions,
};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::run_test;

#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
struct Reading {
    device: u32,
    time: Timestamp,
    battery: u8,
}

const READINGS: ReadingFormat<Reading> = ReadingFormat::new("m").key("device").time("time");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_hides_no_outage_and_the_failed_readings_come_back() {
    run_test(async {
        let mut server = TestServer::start_program(binary("tidemarkd")?).await?;
        let client = Client::connect(server.connection_string().parse()?).await?;
        let family = Family::typed("m", ValueType::Float64).ttl(Duration::from_secs(30 * 86_400));
        client
            .admin()
            .create_table(TableSpec::new("t", [family]).if_not_exists(true))
            .await?;
        let impatient = server.client().await?.table("t");
        let writer = impatient.writer(WriterOptions::default());
        let reading = |device, time| Reading {
            device,
            time,
            battery: 80,
        };
        let expired = writer
            .write(READINGS.encode(&reading(1, Timestamp::from_secs(86)))?)
            .await?
            .await;
        ensure!(expired.is_err_and(|error| error.is_invalid_input()));

        server.kill().await;
        let good = Vec::from_iter((1_000..2_000).map(|device| reading(device, Timestamp::now())));
        for reading in &good {
            writer.write(READINGS.encode(reading)?).await?;
        }
        let error = writer.flush().await.err().context("the flush has succeeded")?;
        let failed = error.failed_writes().context("no counts")?;
        ensure!(
            !error.is_invalid_input() && (failed.rows(), failed.omitted()) == (1_001, 0),
            "{error}"
        );
        ensure!(
            failed.counts.last().map(|count| (count.example.reason(), count.rows)) == Some((Reason::CellExpired, 1))
        );

        // The column's type may have changed since the client has fetched it.
        let text = ["1", "2"].map(|row| RowMutation::new(row).put("m", "battery", Timestamp::now(), "full"));
        let (ticket, batch) = tokio::join!(writer.write(text[0].clone()).await?, impatient.mutate_rows(&text));
        for result in [ticket.map(drop), batch.into_result()] {
            ensure!(result.is_err_and(|error| error.kind() != ErrorKind::InvalidArgument));
        }

        server.restart().await?;
        let table = client.table("t");
        let writer = table.writer(WriterOptions::default());
        for write in failed.mutations.iter().filter(|write| !write.error.is_invalid_input()) {
            writer.write(write.mutation.clone()).await?;
        }
        writer.close().await?;
        ensure!(
            READINGS
                .scan(&table, ScanRequest::all())
                .try_collect::<Vec<_>>()
                .await?
                == good
        );
        Ok(())
    })
    .await;
}
