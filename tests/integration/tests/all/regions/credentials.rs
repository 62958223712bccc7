//! Credentials and grants survive the loss of the region that issued them, and revocations reach it later (INV-63).

use super::{EAST, WEST, both_regions, row, wait_write_in};
use anyhow::{Context, Result, ensure};
use tidemark_client::Permission::{Replicate, Write};
use tidemark_client::{
    Client, ClientOptions, ClientOptionsBuilder, Family, ImportedGrants, Privilege, Reason, Secret, TableSpec, TlsFiles,
};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::WorldOptions;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};

const OTHER_TABLE: &str = "billing";

/// The credentials of a service.
struct Service(TlsFiles, Option<Secret>);

impl Service {
    async fn connect(&self, options: ClientOptionsBuilder) -> Result<Client> {
        let options = self.1.iter().cloned().fold(options, ClientOptionsBuilder::token);
        Ok(Client::connect(options.tls(self.0.clone()).build()?).await?)
    }

    /// Waits until a write in `region` is rejected for the `expected` reason, or with `None` succeeds.
    async fn expect(&self, cluster: &TestCluster, region: usize, table: &str, expected: Option<Reason>) -> Result<()> {
        let region = &cluster.world.regions[region];
        let what = format!("a write to {table} in {} to end with {expected:?}", region.name);
        wait_for(&what, TIMEOUT, || async {
            let options = ClientOptions::builder().region(&region.name, region.addresses());
            let write = async { anyhow::Ok(self.connect(options).await?.table(table).mutate_row(row("r")).await?) };
            let error = write.await.err();
            let reason = |error: &anyhow::Error| error.downcast_ref().map(tidemark_client::ClientError::reason);
            ensure!(error.as_ref().map(reason) == expected.map(Some), "{error:?}");
            Ok(Some(()))
        })
        .await
    }
}

/// Starts two secure regions, grants a token and a certificate in east, and waits until west has the grants.
async fn start() -> Result<(TestCluster, [Service; 2])> {
    let cluster = TestCluster::start(WorldOptions::two(1).secure()).await?;
    let (east, west) = (cluster.clients[EAST].admin(), cluster.clients[WEST].admin());
    east.grant("region:west", &[Replicate], Some(TABLE)).await?;
    west.grant("region:east", &[Replicate], Some(TABLE)).await?;
    cluster.replicate(&[]).await?;
    let other = TableSpec::new(OTHER_TABLE, [Family::new(FAMILY)]).if_not_exists(true);
    west.create_table(other).await?;

    let grants = [Privilege::new(Write, Some(TABLE))];
    let token = east.create_token_with("ingest", None, &grants).await?;
    // On the whole cluster, although east holds only one table in west.
    east.grant("cert:gateway", &[Write], None).await?;
    let certs = cluster.world.certs()?;
    let services = [
        Service(certs.anonymous(), Some(token.secret)),
        Service(certs.client("gateway")?, None),
    ];
    for service in &services {
        service.expect(&cluster, WEST, TABLE, None).await?;
    }
    cluster.wait_caught_up().await?;
    Ok((cluster, services))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_starts_during_a_rebuild_uses_the_survivor() {
    run_test(async {
        let (mut cluster, services) = start().await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].node(1)?.wipe()?;
        cluster.world.start_all().await?;
        for service in &services {
            // East responds, but knows neither the token nor the grant.
            let client = wait_for("the service to connect", TIMEOUT, || async {
                service.connect(both_regions(&cluster)).await.map(Some)
            });
            wait_write_in(&client.await?.table(TABLE), "west").await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_survive_a_failover_and_revocations_follow() {
    run_test(async {
        let (mut cluster, services) = start().await?;
        let mut tables = Vec::new();
        for service in &services {
            tables.push(service.connect(both_regions(&cluster)).await?.table(TABLE));
        }
        cluster.world.regions[EAST].kill_all()?;
        for (service, table) in services.iter().zip(tables) {
            wait_write_in(&table, "west").await?;
            service
                .expect(&cluster, WEST, OTHER_TABLE, Some(Reason::AccessDenied))
                .await?;
        }

        let ([token, certificate], west) = (&services, cluster.clients[WEST].admin());
        let warnings = west.list_access().await?.warnings;
        ensure!(warnings.iter().any(|text| text.contains("region east")), "{warnings:?}");
        west.revoke_token("ingest").await?;
        cluster.world.regions[EAST].start_all()?;
        for region in [WEST, EAST] {
            token
                .expect(&cluster, region, TABLE, Some(Reason::TokenRejected))
                .await?;
            certificate.expect(&cluster, region, TABLE, None).await?;
        }

        // Cleaning up after a region that is lost for good does not lock out its services.
        cluster.world.regions[EAST].kill_all()?;
        west.disable_replication(TABLE, "east", true).await?;
        let refused = west.revoke("region:east", &[Replicate], Some(TABLE)).await.err();
        ensure!(refused.context("the revocation succeeded")?.reason() == Reason::InUse);
        west.revoke_with("region:east", &[Replicate], Some(TABLE), Some(ImportedGrants::Keep))
            .await?;
        certificate.expect(&cluster, WEST, TABLE, None).await?;
        certificate
            .expect(&cluster, WEST, OTHER_TABLE, Some(Reason::AccessDenied))
            .await
    })
    .await;
}

/// INV-104
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_return_with_a_refilled_copy_and_pass_to_no_other_table() {
    run_test(async {
        let (cluster, [token, _]) = start().await?;
        let (east, west) = (cluster.clients[EAST].admin(), cluster.clients[WEST].admin());
        let denied = Some(Reason::AccessDenied);
        east.disable_replication(TABLE, "west", false).await?;
        east.drop_table(TABLE).await?;
        token.expect(&cluster, WEST, TABLE, None).await?;

        east.grant("region:west", &[Replicate], Some(TABLE)).await?;
        wait_for("the link", TIMEOUT, || async {
            Ok(Some(west.enable_replication(TABLE, "east").await?))
        })
        .await?;
        cluster.wait_caught_up().await?;
        token.expect(&cluster, EAST, TABLE, None).await?;

        east.disable_replication(TABLE, "west", false).await?;
        for (region, admin) in [(EAST, &east), (WEST, &west)] {
            admin.drop_table(TABLE).await?;
            admin.create_table(TableSpec::new(TABLE, [Family::new(FAMILY)])).await?;
            token.expect(&cluster, region, TABLE, denied).await?;
        }
        Ok(())
    })
    .await;
}
