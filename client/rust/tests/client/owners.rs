//! Restricted writes follow the table's owner.

use crate::fake::{FakeRegion, Fault, NEVER, eventually, options, without_hanging};
use std::time::Duration;
use tidemark_base::schema::ReplicationMode::{self, ActiveActive, ActivePassive};
use tidemark_client::{
    Client, ClientError, ErrorKind, Reason, RetryPolicy, RowMutation, SERVER_TIMESTAMP, Table, Timestamp, WriterOptions,
};

/// East and west, which agree on the owner in epoch 1.
fn regions(mode: ReplicationMode, owner: &str) -> [FakeRegion; 2] {
    ["east", "west"].map(|name| {
        let region = FakeRegion::start(name, 1, &["m"]);
        region.set_owner(mode, owner, 1);
        region
    })
}

async fn table(regions: &[&FakeRegion]) -> Table {
    let client = Client::connect(options(regions).build().unwrap()).await.unwrap();
    client.table("t")
}

/// A write that is not repeated after a lost response.
fn once(row: &str) -> RowMutation {
    RowMutation::new(row).put("m", "q", SERVER_TIMESTAMP, "v")
}

async fn conditional(table: &Table) -> Result<(), ClientError> {
    table.read_modify_write("a", Vec::new()).await.map(drop)
}

#[tokio::test]
async fn writes_wait_out_a_switchover_and_reads_follow_them() {
    // Without the owner in probes, the client has only the rejections to go by.
    for hidden in [false, true] {
        let [east, west] = regions(ActivePassive, "east");
        for region in [&east, &west] {
            region.state.lock().ownership.hidden = hidden;
        }
        // An ordinary backoff would exceed the deadline.
        let retry = RetryPolicy::default()
            .initial(Duration::from_secs(60))
            .max(Duration::from_secs(60))
            .deadline(Duration::from_secs(25));
        let options = options(&[&east, &west])
            .retry(retry)
            .probe_timeout(Duration::from_secs(10));
        let client = Client::connect(options.build().unwrap()).await.unwrap();
        let table = client.table("t");
        let writer = table.writer(WriterOptions::default());
        assert_eq!(table.mutate_row(once("a")).await.unwrap().region, "east");

        east.state.lock().ownership.fenced = true;
        let tickets = [
            writer.write(once("b")).await.unwrap(),
            writer.write(once("x")).await.unwrap(),
        ];
        let switch = async {
            eventually("east rejects retries", || east.state.lock().ownership.rejections > 9).await;
            east.set_owner(ActivePassive, "west", 2);
            eventually("west rejects retries", || west.state.lock().ownership.rejections > 9).await;
            west.set_owner(ActivePassive, "west", 2);
        };
        let (written, ()) = tokio::join!(table.mutate_row(once("c")), switch);
        assert_eq!(written.unwrap().region, "west");
        for ticket in tickets {
            assert_eq!(ticket.await.unwrap().region, "west");
        }
        assert_eq!((east.state.lock().log.len(), west.state.lock().log.len()), (1, 3));
        assert_eq!(client.active_region(), "east");
        assert!(hidden || table.get("c").await.unwrap().is_some());
    }
}

#[tokio::test]
async fn a_client_without_the_owner_fails_at_once_and_names_it() {
    for (mode, reason) in [(ActivePassive, Reason::NotPrimary), (ActiveActive, Reason::NotHome)] {
        let [east, west] = regions(mode, "east");
        let pinned = table(&[&east, &west]).await.in_region("west").unwrap();
        for table in [table(&[&west]).await, pinned] {
            let error = conditional(&table).await.unwrap_err();
            assert_eq!(
                (error.reason(), error.object(), error.attempts()),
                (reason, "region east", 1)
            );
        }
    }
}

#[tokio::test]
async fn reads_stay_with_an_incomplete_primary_unless_a_standby_is_complete() {
    for standby_is_incomplete in [true, false] {
        let [east, west] = regions(ActivePassive, "west");
        west.fill(1);
        west.state.lock().incomplete = true;
        east.state.lock().incomplete = standby_is_incomplete;
        let options = options(&[&east, &west]).probe_timeout(Duration::from_secs(10));
        let table = Client::connect(options.build().unwrap()).await.unwrap().table("t");
        assert_eq!(table.mutate_row(once("a")).await.unwrap().region, "west");
        assert_eq!(table.get("row-000").await.unwrap().is_some(), standby_is_incomplete);
    }
}

#[tokio::test]
async fn only_conditional_writes_go_to_the_home_region() {
    let [east, west] = regions(ActiveActive, "west");
    let table = table(&[&east, &west]).await;
    table.set_region_weights(&[("east", 1)]).unwrap();
    conditional(&table).await.unwrap();
    assert_eq!(west.state.lock().request_ids.len(), 1);
    assert_eq!(
        table
            .put("a", "m", "q", Timestamp::from_micros(7), "v")
            .await
            .unwrap()
            .region,
        "east"
    );
}

#[tokio::test]
async fn a_client_that_starts_during_an_outage_waits_for_the_failover_and_never_goes_back() {
    let [mut east, west] = regions(ActivePassive, "east");
    west.fill(1);
    east.kill_all();
    let retry = RetryPolicy::default().deadline(Duration::from_secs(2));
    let options = options(&[&east, &west])
        .retry(retry)
        .failback_after(Duration::from_millis(200));
    let client = Client::connect(options.build().unwrap()).await.unwrap();
    let running = client.table("t");
    without_hanging(async { while running.get("row-000").await.is_err() {} }).await;
    let writer = running.writer(WriterOptions::default());
    let ticket = writer.write(once("a")).await.unwrap();
    let (direct, batched) = tokio::join!(running.mutate_row(once("a")), ticket);
    for error in [direct.unwrap_err(), batched.unwrap_err()] {
        assert_eq!((error.kind(), error.object()), (ErrorKind::Unavailable, "region east"));
        assert!(error.to_string().contains("tidemark dr failover t"), "{error}");
    }

    west.set_owner(ActivePassive, "west", 3);
    without_hanging(async { while writer.write(once("a")).await.unwrap().await.is_err() {} }).await;
    // East returns, and still believes that it is the primary.
    east.restart_all();
    eventually("the client fails back", || client.active_region() == "east").await;
    let patient = crate::fake::options(&[&east, &west]).probe_timeout(Duration::from_secs(10));
    let started_later = Client::connect(patient.build().unwrap()).await.unwrap().table("t");
    for table in [running, started_later] {
        assert_eq!(table.mutate_row(once("b")).await.unwrap().region, "west");
        assert_eq!(west.state.lock().ownership.request_epoch, 3 << 16);
    }
    assert!(east.state.lock().writes.is_empty());
}

#[tokio::test]
async fn a_failover_releases_a_write_that_hangs_in_the_old_primary() {
    let [east, west] = regions(ActivePassive, "east");
    let options = options(&[&east, &west]).request_timeout(NEVER).build().unwrap();
    let table = Client::connect(options).await.unwrap().table("t");
    table.put("a", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
    east.gate.send_replace(false);
    let fail_over = async {
        eventually("the write is in flight", || east.state.lock().bytes_in_flight > 0).await;
        east.state.lock().silent = Some(0);
        west.set_owner(ActivePassive, "west", 3);
    };
    let (written, ()) =
        without_hanging(async { tokio::join!(table.put("a", "m", "q", Timestamp::from_micros(8), "v"), fail_over) })
            .await;
    assert_eq!(written.unwrap().region, "west");
}

#[tokio::test]
async fn a_lost_conditional_write_is_retried_after_a_switchover_but_not_after_a_failover() {
    for forced in [false, true] {
        let [east, west] = regions(ActiveActive, "east");
        east.state.lock().request_id_faults = vec![Fault::Lost; 10_000].into();
        let options = options(&[&east, &west]).probe_timeout(Duration::from_secs(10));
        let table = Client::connect(options.build().unwrap()).await.unwrap().table("t");
        let change = async {
            eventually("a response is lost", || !east.state.lock().request_ids.is_empty()).await;
            if !forced {
                east.set_owner(ActiveActive, "west", 2);
            }
            west.set_owner(ActiveActive, "west", 2 + u32::from(forced));
        };
        let (outcome, ()) = tokio::join!(conditional(&table), change);
        let (request_id, retried) = (
            east.state.lock().request_ids[0].clone(),
            west.state.lock().request_ids.clone(),
        );
        if forced {
            assert!(outcome.unwrap_err().is_unknown_outcome() && retried.is_empty());
        } else {
            outcome.unwrap();
            assert_eq!(retried, [request_id]);
        }
    }
}
