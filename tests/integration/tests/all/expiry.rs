//! A token or a client certificate that is in use is reported before it expires, and no longer once it is replaced.

use anyhow::{Context, Result, ensure};
use std::fs;
use std::time::Duration;
use tidemark_client::{Permission, Privilege};
use tidemark_harness::fake_clock::{self, FakeClock};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{TlsFiles, World, WorldOptions, https_get};
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};
use tidemark_tls::Authority;

const DAY_MS: i64 = 86_400_000;
const LIFETIME_DAYS: u32 = 90;

/// Waits until health reports exactly these principals.
async fn wait_for_reported(cluster: &TestCluster, expected: &[&str]) -> Result<()> {
    wait_for(&format!("health to report {expected:?}"), TIMEOUT, || async {
        let mut problems = cluster.clients[0].admin().health().await?.problems;
        // A node that does not respond reports nothing.
        ensure!(problems.iter().all(|one| one.kind != "NODE_DOWN"), "{problems:?}");
        problems.retain(|problem| problem.kind == "CREDENTIAL_EXPIRING");
        problems.sort_by(|a, b| a.object.cmp(&b.object));
        ensure!(problems.iter().map(|one| &one.object).eq(expected), "{problems:?}");
        Ok(Some(()))
    })
    .await
}

async fn create_token(cluster: &TestCluster, name: &str, permission: Permission) -> Result<String> {
    let lifetime = Duration::from_secs(u64::from(LIFETIME_DAYS) * 86_400);
    let grants = [Privilege::new(permission, None)];
    let admin = cluster.clients[0].admin();
    let token = admin.create_token_with(name, Some(lifetime), &grants).await?;
    Ok(token.secret.expose().to_owned())
}

/// Sends a request that no other node sees, and returns its status and the metrics.
async fn scrape(cluster: &TestCluster, node: usize, files: &TlsFiles, token: Option<&str>) -> Result<(u16, String)> {
    let address = &cluster.world.regions[0].nodes[node].spec().admin;
    https_get(files, address, "/metrics", token).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_in_use_are_reported_until_they_are_replaced_or_revoked() {
    run_test(async {
        let Some(library) = fake_clock::library() else {
            return tidemark_harness::skip("expiry: needs libfaketime");
        };
        let mut world = World::prepare(WorldOptions::one(3).secure())?;
        let clock = FakeClock::new(&library, &world.root().join("clock"), 0)?;
        for node in &mut world.regions[0].nodes {
            node.add_environment(clock.environment());
        }
        let mut cluster = TestCluster::start_prepared(world).await?;
        let certs = cluster.world.certs()?.clone();
        let anonymous = certs.anonymous();
        let old = create_token(&cluster, "ingest", Permission::Monitor).await?;
        let left_out = create_token(&cluster, "jobs", Permission::Read).await?;
        create_token(&cluster, "unused", Permission::Write).await?;
        let storm = certs.client("storm")?;
        let identity = format!("tidemark://{}/client/storm", certs.cluster()).parse()?;
        let issued = Authority::load(certs.dir())?.issue(&identity, &[], LIFETIME_DAYS)?;
        issued.save(certs.dir(), "client-storm")?;

        clock.set(89 * DAY_MS)?;
        // A node follows a step of its clock only after a few seconds.
        wait_for("requests on day 89", TIMEOUT, || async {
            for token in [&old, &left_out] {
                scrape(&cluster, 0, &anonymous, Some(token)).await?;
            }
            scrape(&cluster, 1, &storm, None).await?;
            let problems = cluster.clients[0].admin().health().await?.problems;
            let expiring = problems.iter().filter(|problem| problem.kind == "CREDENTIAL_EXPIRING");
            Ok((expiring.count() == 3).then_some(()))
        })
        .await?;
        let all = ["cert:storm", "token:ingest", "token:jobs"];
        wait_for_reported(&cluster, &all).await?;
        let series = "tidemark_credential_expiry_timestamp_seconds{principal=\"cert:storm\"}";
        let sample = format!("{series} {}", issued.certificate.not_after);
        wait_for(&sample, TIMEOUT, || async {
            let (_, metrics) = scrape(&cluster, 2, &certs.admin(), None).await?;
            Ok(metrics.contains(&sample).then_some(()))
        })
        .await?;

        // The warning survives a restart, and does not hold up the next one.
        let node = cluster.world.regions[0].node(1)?;
        node.stop(TIMEOUT)?;
        node.start()?;
        wait_for_reported(&cluster, &all).await?;
        let ca = certs.ca().display().to_string();
        let cert = certs.admin().cert.context("no certificate")?.display().to_string();
        let health = ["--ca", &ca, "--cert", &cert, "cluster", "health"];
        let cli = cluster.cli(0)?;
        let shown = cli.ok(&[&health[..], &["--wait", "1m"]].concat()).await?;
        ensure!(shown.contains("token:ingest expires at"), "{shown}");
        // A node that stalls adds problems of its own for a while.
        wait_for("the credentials to be the only problems", TIMEOUT, || async {
            cli.rejected(&health, 1, &["3 problems"]).await.map(Some)
        })
        .await?;

        // The first node learns of the new token from the third.
        let new = create_token(&cluster, "ingest-2", Permission::Monitor).await?;
        ensure!(scrape(&cluster, 2, &anonymous, Some(&new)).await?.0 == 200);
        let file = storm.cert.context("no certificate")?.display().to_string();
        cli.ok(&[&health[..4], &["cert", "revoke", &file, "--yes"]].concat())
            .await?;
        clock.set(91 * DAY_MS)?;
        wait_for_reported(&cluster, &["token:jobs"]).await?;

        // A replica that was left out presents the expired token. A replaced token also goes quiet after a minute
        // without use, so the node may not have followed the step of its clock yet.
        wait_for("the old token to be refused", TIMEOUT, || async {
            Ok((scrape(&cluster, 0, &anonymous, Some(&old)).await?.0 == 401).then_some(()))
        })
        .await?;
        wait_for_reported(&cluster, &["token:ingest", "token:jobs"]).await?;
        cluster.clients[0].admin().revoke_token("ingest").await?;
        wait_for_reported(&cluster, &["token:jobs"]).await?;
        let saved = fs::read_to_string(cluster.world.regions[0].nodes[0].data_dir().join("credentials.json"))?;
        ensure!(saved.contains("token:ingest") && !saved.contains(&old));
        Ok(())
    })
    .await;
}
