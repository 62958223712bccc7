//! What an operator can do about heavy use: cancel requests, and run out of tablets or file descriptors without harm.

use super::attacker::field;
use super::{MIB, ensure_served, start};
use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::Value;
use std::time::Duration;
use tidemark_client::Timestamp;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, run_test};
use tidemark_integration::command::Tidemark;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_is_listed_and_cancelled_through_another_node() {
    run_test(async {
        let (cluster, victim) = start(3, false, "").await?;
        let cli = Tidemark::new(&cluster.world.regions[0].addresses()[1..2])?;
        let caller = victim.caller().await?;
        let stream = "/tidemark.v1.Data/WriteStream";
        // An idle write stream stays open, and so does a scan whose responses are not read.
        let (writes, _sender) = caller.open(stream, "identity").await?;
        let (_unread, scan) = wait_for("the scan to be listed", TIMEOUT, || async {
            let unread = caller
                .call("/tidemark.v1.Data/Scan", "identity", &field(1, TABLE))
                .await?;
            Ok(listed(&cli, "Data.Scan").await?.map(|scan| (unread, scan)))
        })
        .await?;
        ensure!(
            scan["table"] == TABLE && scan["principal"].to_string().contains("anonymous@127."),
            "{scan}"
        );
        let stream = listed(&cli, "Data.WriteStream").await?.context("no write stream")?;
        let cancel = ["request", "cancel", stream["id"].as_str().context("no ID")?];
        cli.ok(&cancel).await?;
        let mut responses = timeout(TIMEOUT, writes).await??.into_body();
        let status = timeout(TIMEOUT, responses.trailers()).await??;
        ensure!(format!("{status:?}").contains("cancelled"), "{status:?}");
        cli.rejected(&cancel, 1, &["tidemark request list"]).await
    })
    .await;
}

async fn listed(cli: &Tidemark, method: &str) -> Result<Option<Value>> {
    let output = cli.ok(&["request", "list"]).await?;
    let mut requests = output
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(requests.find(|request| request["method"] == method))
}

/// INV-103.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_tablets_than_a_node_can_run_are_refused() {
    run_test(async {
        let (cluster, victim) = start(1, false, "").await?;
        let create = "table create many --family m --splits 1024 --split-format hex";
        let create: Vec<&str> = create.split(' ').collect();
        cluster
            .cli(0)?
            .rejected(&create, 1, &["replicas", "node.memory"])
            .await?;
        ensure_served(&victim, "row", 10).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_a_lack_of_file_descriptors() {
    run_test(async {
        let (mut cluster, victim) = start(1, false, "[storage]\nlog_segment = \"1MiB\"").await?;
        let (table, pid) = (cluster.table(0), Pid::from_raw(victim.pid as i32));
        let usual = rustix::process::getrlimit(Resource::Nofile).maximum;
        let limit = |current| {
            prlimit(
                pid,
                Resource::Nofile,
                Rlimit {
                    current,
                    maximum: usual,
                },
            )
        };
        // The log compresses its entries.
        let mut noise = vec![0; MIB];
        rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut noise);
        limit(Some(8))?;
        wait_for("a write to need a new log segment", TIMEOUT, || async {
            let write = table.put("large", FAMILY, "q", Timestamp::now(), noise.clone());
            Ok(timeout(Duration::from_secs(3), write).await.err())
        })
        .await?;
        limit(usual)?;
        ensure_served(&victim, "row", MIB).await?;
        cluster.world.regions[0].node(1)?.check_alive()
    })
    .await;
}
