//! Automatic failover with a directory as the witness (R27). `./x interop s3` has more faults, and object storage.

use super::eventually;
use anyhow::ensure;
use tidemark_harness::{World, WorldOptions};
use tidemark_integration::cluster::{TABLE, run_test};
use tidemark_integration::protected::Protected;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_standby_takes_over_from_a_lost_owner_and_not_from_one_that_it_cannot_reach() {
    run_test(async {
        let world = World::prepare(WorldOptions::two(1))?;
        let url = format!("file://{}/witness", world.root().display());
        let mut run = Protected::start(world, &url).await?;
        let owner = run.wait_protected().await?;
        let (standby, cli) = (1 - owner, run.cluster.cli(1 - owner)?);
        cli.rejected(
            &["dr", "witness", TABLE, "--at", "/dev/null/x"],
            1,
            &["the witness cannot be used"],
        )
        .await?;

        run.links.iter().flatten().for_each(|link| link.set_cut(true));
        // Each status waits for the other region, so the lease has ended afterwards.
        for region in [owner, standby] {
            let status = run.cluster.dr_status(region).await?;
            ensure!(
                status.protection.is_some_and(|state| !state.protected),
                "protected without a link"
            );
        }
        run.wait_writes().await?;
        run.links.iter().flatten().for_each(|link| link.set_cut(false));
        ensure!(run.wait_protected().await? == owner, "a needless failover");

        run.cluster.world.regions[owner].kill_all()?;
        println!("writes resumed after {:?}", run.wait_writes().await?);
        let reports = run.cluster.dr_status(standby).await?.failovers;
        let is_complete = reports
            .last()
            .is_some_and(|last| last.duration_ms.is_some() && last.complete_through_ms > 0);
        ensure!(is_complete, "{reports:?}");
        run.cluster.world.start_all().await?;
        ensure!(run.wait_protected().await? == standby, "it has failed back by itself");

        let late = run.cluster.world.root().join("late").display().to_string();
        eventually(&cli, &["dr", "failback", TABLE, "--yes", "--late-writes", &late]).await?;
        ensure!(run.wait_protected().await? == owner);
        eventually(
            &cli,
            &[
                "dr",
                "drill",
                TABLE,
                "--automatic",
                "--yes",
                "--rto",
                "60s",
                "--rpo",
                "60s",
            ],
        )
        .await?;
        ensure!(
            run.cluster
                .dr_status(standby)
                .await?
                .failovers
                .last()
                .is_some_and(|last| last.drill)
        );

        eventually(&cli, &["dr", "witness", TABLE, "--off"]).await?;
        ensure!(run.cluster.dr_status(owner).await?.protection.is_none());
        run.finish().await.map(drop)
    })
    .await;
}
