//! Failovers through a witness (INV-113 to INV-115).

use crate::ownership::{enable, linked, ownership, partition, until_owner};
use crate::support::{Region, TIMEOUT, Wires, tablet_settings, until, until_equal};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::ReplicationMode::{ActiveActive, ActivePassive};
use tidemark_base::{Reason, ReplicationMode, WriteKind};
use tidemark_proto::v1::{Protection, SetWitnessRequest};

async fn protection(region: &Region, table: &str) -> Protection {
    let mut statuses = region.replicator.dr_status(&[table.to_owned()]).await.unwrap();
    statuses.remove(0).protection.unwrap_or_default()
}

async fn until_status(region: &Region, table: &str, holds: impl Fn(&Protection) -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let now = protection(region, table).await;
        if holds(&now) {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{now:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// East owns `t`. The command runs in the standby.
async fn protected(seed: u64, mode: ReplicationMode) -> (Arc<Wires>, Region, Region) {
    let (wires, east, west) = linked(seed, mode).await;
    let request = SetWitnessRequest {
        table: "t".into(),
        url: "s3://witness".into(),
        ..SetWitnessRequest::default()
    };
    west.replicator.set_witness(&request).await.unwrap();
    until_status(&east, "t", |now| now.protected).await;
    (wires, east, west)
}

fn writes(region: &Region) -> bool {
    let tablet = &region.tablets("t")[0];
    tablet.schema().unwrap().allows(WriteKind::Conditional)
        && region
            .replicator
            .check_tablet_writer(tablet, WriteKind::Conditional)
            .is_ok()
}

#[tokio::test(start_paused = true)]
async fn an_owner_without_a_link_continues_until_it_dies() {
    let (wires, east, west) = protected(1, ActiveActive).await;
    east.create_table("later", &["m"], &[]).await;
    east.replicator.enable("later", "west").await.unwrap();
    until_status(&east, "later", |now| now.protected).await;

    partition(&wires, "east", "west", true);
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(writes(&east) && !writes(&west) && protection(&west, "t").await.owner_renews);
    let refused = west.replicator.failover("t", false, false).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::FailoverUnsafe, "{refused}");

    partition(&wires, "east", "witness", true);
    until("west takes over", || writes(&west)).await;
    assert!(!writes(&east));
    partition(&wires, "east", "witness", false);
    until("east learns the verdict", || ownership(&east).owner == west.id).await;
    assert_eq!(ownership(&east).failback.to, "east");
}

#[tokio::test(start_paused = true)]
async fn only_an_operator_replaces_an_unprotected_owner_and_only_after_its_long_lease() {
    let (wires, east, west) = protected(2, ActivePassive).await;
    east.replicator.pause("t", "west").await.unwrap();
    partition(&wires, "east", "west", true);
    until_status(&west, "t", |now| now.verdict.contains("not protected")).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    partition(&wires, "east", "witness", true);
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert!(writes(&east) && ownership(&west).owner == east.id);

    west.replicator.failover("t", false, false).await.unwrap();
    assert!(!writes(&east), "two owners");
    until("west has a lease", || writes(&west)).await;
}

/// East dies, and west restarts while it cannot reach the witness. The witness returns after `outage`.
async fn restart_standby_without_owner(seed: u64, outage: Duration) -> Region {
    let (wires, east, mut west) = protected(seed, ActivePassive).await;
    east.put("t", "a", "m", "1").await;
    until_equal("t", &[&east, &west]).await;
    // The restarted standby has only the watermark that its tablets have stored.
    tokio::time::sleep(Duration::from_secs(2)).await;
    partition(&wires, "east", "west", true);
    for region in ["east", "west"] {
        partition(&wires, region, "witness", true);
    }
    tokio::time::sleep(outage).await;
    let address = west.view().nodes.values().next().unwrap().address.clone();
    west.restart_replicator(&wires, &address);
    partition(&wires, "west", "witness", false);
    west
}

/// INV-115. The standby cannot tell this restart from a start from old disks.
#[tokio::test(start_paused = true)]
async fn a_restarted_standby_that_may_lack_more_than_max_rpo_waits_for_the_operator() {
    let west = restart_standby_without_owner(5, Duration::from_secs(30)).await;
    let is_stopped = || !west.replicator.stopped_writes().is_empty();
    until("west has decided", || writes(&west) || is_stopped()).await;
    assert!(!writes(&west), "west has taken over by itself");
    let stop = west.replicator.stopped_writes().remove(0);
    assert!(stop.cause.contains("since a restart"), "{stop:?}");
    assert!(stop.action.ends_with("tidemark dr failover t"), "{stop:?}");

    west.replicator.failover("t", false, false).await.unwrap();
    until("west has a lease", || writes(&west)).await;
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_restarts_within_max_rpo_takes_over() {
    let west = restart_standby_without_owner(6, Duration::from_secs(3)).await;
    until("west takes over", || writes(&west)).await;
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_has_caught_up_since_its_restart_has_no_deadline() {
    let (wires, east, mut west) = protected(7, ActivePassive).await;
    let address = west.view().nodes.values().next().unwrap().address.clone();
    west.restart_replicator(&wires, &address);
    tokio::time::sleep(Duration::from_secs(5)).await;
    until_status(&east, "t", |now| now.protected).await;
    partition(&wires, "east", "west", true);
    for region in ["east", "west"] {
        partition(&wires, region, "witness", true);
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    partition(&wires, "west", "witness", false);
    until("west takes over", || writes(&west)).await;
}

/// The mark shows a start from old disks only if it follows every write.
#[tokio::test(start_paused = true)]
async fn the_mark_of_a_standby_advances_although_a_tablet_is_idle() {
    let (wires, east, _west) = protected(3, ActivePassive).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let written_ms = east.put("t", "a", "m", "1").await.hlc.ms();
    east.put("t", "a", "m", "2").await;
    until("the mark has the write", || {
        let objects = wires.witness.lock();
        let (_, mark) = objects.iter().find(|(name, _)| name.ends_with("standby-west")).unwrap();
        mark.split(' ').nth(2).unwrap().parse::<u64>().unwrap() >= written_ms
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_third_region_gets_the_table_only_together_with_the_witness() {
    let (wires, east, west) = protected(4, ActivePassive).await;
    let north = Region::start("north", 3, &wires, tablet_settings()).await;
    for other in [&east, &west] {
        other.add_peer(&north).await;
        north.add_peer(other).await;
    }
    let all = [&east, &west, &north];
    enable(&east, &north, None, &all).await;
    let refused = north.replicator.failover("t", false, true).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::FailoverUnsafe, "{refused}");

    // East writes on west's leases, although its record looks abandoned.
    partition(&wires, "east", "witness", true);
    tokio::time::sleep(Duration::from_secs(65)).await;
    let refused = north.replicator.failover("t", false, true).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::FailoverUnsafe, "{refused}");
    assert!(writes(&east));
    partition(&wires, "east", "witness", false);

    east.replicator.switchover("t", "north", TIMEOUT).await.unwrap();
    until_owner(&north, &all).await;
    until_status(&north, "t", |now| now.protected && now.standby == "east").await;
}
