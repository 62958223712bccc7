//! A large row crosses a 1 Mbit/s link once, and does not starve another table.

use super::{EAST, WEST, expect_rows, put_rows};
use anyhow::{Context, ensure};
use futures::TryStreamExt;
use rand::{Rng, SeedableRng};
use std::time::{Duration, Instant};
use tidemark_base::limits::ROW_MUTATION_BYTES_MAX;
use tidemark_client::{RowMutation, ScanRequest, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TIMEOUT, TestCluster, is_soak, run_test};
use tidemark_integration::proxy::Proxy;

const BYTES_PER_SECOND: u32 = 125_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_row_crosses_a_slow_link_once_beside_another_table() {
    run_test(async {
        // Even the smaller row takes longer than the keepalive timeout.
        let size = if is_soak() {
            ROW_MUTATION_BYTES_MAX - 1_024
        } else {
            1 << 20
        };
        let cluster = TestCluster::two(1).await?;
        let proxy = Proxy::start(&cluster.world.regions[WEST].addresses()[0], BYTES_PER_SECOND).await?;
        cluster.add_peer(EAST, WEST, vec![proxy.address()]).await?;
        cluster
            .add_peer(WEST, EAST, cluster.world.regions[EAST].addresses())
            .await?;
        let east = cluster.cli(EAST)?;
        for table in ["frames", "meters"] {
            east.ok(&["table", "create", table, "--family", FAMILY]).await?;
            east.ok(&["replication", "enable", table, "--peer", "west"]).await?;
        }
        let table = |region: usize, name: &str| cluster.clients[region].table(name);

        // Random bytes do not compress. A value is limited to half a row.
        let mut bytes = vec![0; size];
        rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut bytes);
        let (first, second) = bytes.split_at(size / 2);
        let frame = RowMutation::new("camera")
            .put(FAMILY, "a", Timestamp::now(), first)
            .put(FAMILY, "b", Timestamp::now(), second);
        let (began, before) = (Instant::now(), proxy.bytes());
        let sent = || proxy.bytes() - before;
        table(EAST, "frames").mutate_row(frame).await?;
        wait_for("the row to be under way", TIMEOUT, || async {
            Ok((sent() > 100_000).then_some(()))
        })
        .await?;

        put_rows(&table(EAST, "meters"), "meter-", 1).await?;
        let small_began = Instant::now();
        wait_for("the other table's row", TIMEOUT, || async {
            expect_rows(&table(WEST, "meters"), "meter-", 1).await.map(Some)
        })
        .await?;
        println!("the other table's row took {} ms", small_began.elapsed().as_millis());
        ensure!(
            !is_soak() || sent() < size as u64 / 4,
            "the other table waited for {} bytes",
            sent()
        );

        let limit = TIMEOUT + 2 * Duration::from_secs(size as u64) / BYTES_PER_SECOND;
        let arrived = wait_for("the large row", limit, || async {
            // The largest row exceeds the response of a get.
            let mut rows = table(WEST, "frames").scan(ScanRequest::prefix("camera"));
            Ok(rows.try_next().await?)
        })
        .await?;
        for (qualifier, value) in [("a", first), ("b", second)] {
            ensure!(
                arrived.value(FAMILY, qualifier).context("a cell is missing")? == value,
                "a value differs"
            );
        }
        east.ok(&["replication", "wait", "frames", "--max-lag", "0ms"]).await?;
        println!(
            "{size} bytes took {} ms and {} bytes on the link",
            began.elapsed().as_millis(),
            sent()
        );
        // The allowance covers framing and the closed timestamps of both tables.
        let allowed = size as u64 * 21 / 20 + 10_000 * began.elapsed().as_secs();
        ensure!(
            (size as u64..allowed).contains(&sent()),
            "{} bytes were sent for a row of {size}",
            sent()
        );
        Ok(())
    })
    .await;
}
