//! Region failover and failback.

use crate::fake::{FakeRegion, Fault, HANG_TIMEOUT, NEVER, State, eventually, options, without_hanging};
use std::time::{Duration, Instant};
use tidemark_client::{
    Client, ClientOptions, ErrorKind, Reason, RetryPolicy, RowMutation, SERVER_TIMESTAMP, ScanRequest, Timestamp,
    WriterOptions,
};
use tidemark_proto::v1;

#[tokio::test]
async fn the_client_fails_over_and_fails_back_after_a_delay() {
    let mut east = FakeRegion::start("east", 3, &["row-5"]);
    let west = FakeRegion::start("west", 2, &["row-3", "row-7"]);
    let options = options(&[&east, &west])
        .failback_after(Duration::from_millis(1_500))
        // Only the failed probes can trigger the failover before the writes' deadline.
        .request_timeout(NEVER)
        .failover_stalled_after(NEVER)
        .build()
        .unwrap();
    let client = Client::connect(options).await.unwrap();
    let table = client.table("t");
    let writer = table.writer(WriterOptions::default());
    let put = |n: usize| RowMutation::new(format!("row-{n}")).put("m", "q", Timestamp::from_micros(7), n.to_string());
    for n in 0..10 {
        assert_eq!(writer.write(put(n)).await.unwrap().await.unwrap().region, "east");
    }
    // Kill the region while writes are in flight.
    east.gate.send_replace(false);
    let mut tickets = Vec::new();
    for n in 10..20 {
        tickets.push(writer.write(put(n)).await.unwrap());
    }
    eventually("a write is in flight", || east.state.lock().bytes_in_flight > 0).await;
    east.kill_all();
    for ticket in tickets {
        assert_eq!(ticket.await.unwrap().region, "west");
    }
    assert_eq!(client.active_region(), "west");
    assert_eq!(table.mutate_row(put(20)).await.unwrap().region, "west");

    // East restarts but reports no leaders, which must block failback.
    east.state.lock().healthy = false;
    east.gate.send_replace(true);
    east.restart_all();
    let probes = east.state.lock().probes;
    eventually("the region is probed", || east.state.lock().probes > probes).await;
    let healthy = Instant::now();
    east.state.lock().healthy = true;
    let mut region = client.watch_region();
    let back = tokio::time::timeout(HANG_TIMEOUT, region.wait_for(|name| name == "east")).await;
    assert!(back.is_ok(), "timed out waiting for failback");
    assert!(
        healthy.elapsed() >= Duration::from_millis(1_400),
        "failed back after only {:?}",
        healthy.elapsed()
    );
    assert_eq!(writer.write(put(21)).await.unwrap().await.unwrap().region, "east");
    writer.close().await.unwrap();
}

#[tokio::test]
async fn failback_lets_in_flight_writes_complete() {
    let (mut east, west, client) = away_from_east().await;
    let writer = client.table("t").writer(WriterOptions::default());
    west.gate.send_replace(false);
    let once = RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "v");
    let in_flight = writer.write(once).await.unwrap();
    eventually("the write is in flight", || west.state.lock().bytes_in_flight > 0).await;
    east.restart_all();
    eventually("a failback is abandoned", || west.state.lock().statuses >= 2).await;
    assert_eq!(client.active_region(), "west");
    west.gate.send_replace(true);
    assert_eq!(in_flight.await.unwrap().region, "west");
    eventually("the client fails back", || client.active_region() == "east").await;
}

/// INV-50: with a constant lag, a write has been replicated once it is older than the lag.
#[tokio::test]
async fn failback_waits_for_the_last_write_of_a_busy_client() {
    const LAG: Duration = Duration::from_millis(400);
    let (mut east, west, client) = away_from_east().await;
    west.state.lock().links = vec![link("t", v1::StreamState::Streaming, LAG.as_millis() as u64)];
    let writer = client.table("t").writer(WriterOptions::default());
    let write = async || {
        let put = RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v");
        writer.write(put).await.unwrap().await.unwrap().region
    };
    let mut last_in_west = Instant::now();
    assert_eq!(write().await, "west");
    east.restart_all();
    without_hanging(async {
        loop {
            let sent = Instant::now();
            if write().await == "east" {
                break;
            }
            last_in_west = sent;
        }
    })
    .await;
    assert!(last_in_west.elapsed() >= LAG);
}

/// The write is not idempotent, so it could not fail over once it had been sent.
#[tokio::test]
async fn a_new_client_does_not_write_to_a_region_that_cannot_serve() {
    let faults: [fn(&mut FakeRegion); 7] = [
        |east| (1..3).for_each(|follower| east.kill(follower)),
        |east| (0..2).for_each(|with_leader| east.kill(with_leader)),
        |east| east.state.lock().disks_low = true,
        |east| east.state.lock().clocks_untrusted = true,
        |east| east.state.lock().rolled_back = true,
        |east| east.state.lock().incomplete = true,
        |east| east.state.lock().routing_rejected = Some("NOT_FOUND"),
    ];
    for (at, fault) in faults.into_iter().enumerate() {
        let mut east = FakeRegion::start("east", 3, &[]);
        let west = FakeRegion::start("west", 1, &[]);
        fault(&mut east);
        let options = options(&[&east, &west]).probe_timeout(HANG_TIMEOUT);
        let options = options.failover_stalled_after(NEVER).build().unwrap();
        let table = Client::connect(options).await.unwrap().table("t");
        let written = table.put("a", "m", "q", SERVER_TIMESTAMP, "v").await;
        assert_eq!(written.unwrap().region, "west", "fault {at}");
        assert!(east.state.lock().writes.is_empty(), "fault {at}");
    }
}

#[tokio::test]
async fn a_running_writer_leaves_a_region_that_still_responds() {
    let faults: [fn(&mut State); 2] = [
        |east| east.healthy = false,
        |east| {
            east.disks_low = true;
            east.faults = vec![Fault::Reject("STORAGE_FULL"); 10_000].into();
        },
    ];
    for fault in faults {
        let (east, _west, client) = quick_stall_failover().await;
        let writer = client.table("t").writer(WriterOptions::default());
        let write = async || {
            let put = RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v");
            writer.write(put).await.unwrap().await.unwrap().region
        };
        assert_eq!(write().await, "east");
        fault(&mut east.state.lock());
        // Without leaders, writes hang.
        let healthy = east.state.lock().healthy;
        east.gate.send_replace(healthy);
        assert_eq!(without_hanging(write()).await, "west");
    }
}

#[tokio::test]
async fn a_pinned_write_reports_a_full_disk() {
    let (east, _west, client) = quick_stall_failover().await;
    east.state.lock().faults = [Fault::Reject("STORAGE_FULL")].into();
    let table = client.table("t").in_region("east").unwrap();
    let error = table
        .put("a", "m", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

/// Any wait for a silent node would outlast the test.
#[tokio::test]
async fn a_silent_follower_and_a_silent_standby_delay_nothing() {
    let east = FakeRegion::start("east", 3, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    east.state.lock().silent = Some(2);
    west.state.lock().silent = Some(0);
    // The client has one seed, and must find the other nodes to see a quorum.
    let options = ClientOptions::builder()
        .region("east", east.addresses().into_iter().skip(1).take(1))
        .region("west", west.addresses())
        .probe_timeout(HANG_TIMEOUT)
        .request_timeout(NEVER);
    let written = without_hanging(async {
        let table = Client::connect(options.build().unwrap()).await.unwrap().table("t");
        table.put("a", "m", "q", SERVER_TIMESTAMP, "v").await
    });
    assert_eq!(written.await.unwrap().region, "east");
}

#[tokio::test]
async fn losing_one_node_does_not_cause_failover() {
    let mut east = FakeRegion::start("east", 3, &["row-3", "row-6"]);
    let west = FakeRegion::start("west", 1, &[]);
    let client = Client::connect(options(&[&east, &west]).build().unwrap())
        .await
        .unwrap();
    let table = client.table("t");
    for n in 0..9 {
        table
            .put(format!("row-{n}"), "m", "q", Timestamp::from_micros(7), "v")
            .await
            .unwrap();
    }
    east.kill(1);
    for tablet in &mut east.state.lock().tablets {
        tablet.leader = if tablet.leader == 1 { 0 } else { tablet.leader };
    }
    let until = Instant::now() + Duration::from_millis(1_500);
    let mut n = 0;
    while Instant::now() < until {
        let written = table
            .put(format!("row-{}", n % 9), "m", "q", Timestamp::from_micros(8), "v")
            .await
            .unwrap();
        assert_eq!(written.region, "east");
        n += 1;
    }
    assert!(west.state.lock().rows.is_empty());
}

#[tokio::test]
async fn a_sent_non_idempotent_write_does_not_fail_over() {
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    // A long backoff, so that no retry is in flight during the failover.
    let retry = RetryPolicy::default()
        .initial(Duration::from_secs(20))
        .max(Duration::from_secs(20));
    let options = options(&[&east, &west]).retry(retry);
    let client = Client::connect(options.build().unwrap()).await.unwrap();
    let table = client.table("t");
    table.put("a", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
    east.gate.send_replace(false);
    let writer = table.writer(WriterOptions::default());
    let in_flight = writer
        .write(RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "v"))
        .await
        .unwrap();
    eventually("the write is in flight", || east.state.lock().bytes_in_flight > 0).await;
    let behind = writer
        .write(RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "w"))
        .await
        .unwrap();
    east.kill_all();
    assert!(in_flight.await.unwrap_err().is_unknown_outcome());
    assert_eq!(behind.await.unwrap().region, "west", "it had not been sent");
    assert_eq!(west.state.lock().log, [(b"a".to_vec(), b"w".to_vec())]);
}

#[tokio::test]
async fn a_client_starts_in_a_reachable_region() {
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    east.kill_all();
    let client = Client::connect(options(&[&east, &west]).build().unwrap())
        .await
        .unwrap();
    assert_eq!(client.active_region(), "west");
    // The startup timeout applies even if `failover_after` is longer.
    let slow_failover = options(&[&east, &west])
        .failover_after(Duration::from_secs(9))
        .startup_timeout(Duration::from_secs(2))
        .build()
        .unwrap();
    assert_eq!(Client::connect(slow_failover).await.unwrap().active_region(), "west");
    let unreachable = options(&[&east])
        .startup_timeout(Duration::from_millis(300))
        .request_timeout(NEVER)
        .build()
        .unwrap();
    let error = without_hanging(Client::connect(unreachable)).await.unwrap_err();
    assert_eq!(error.reason(), Reason::NodeUnreachable, "{error:?}");
}

#[tokio::test]
async fn a_scan_with_failover_resumes_in_another_region() {
    let mut east = FakeRegion::start("east", 1, &["row-050"]);
    let west = FakeRegion::start("west", 1, &["row-030"]);
    east.fill(100);
    west.fill(100);
    let options = options(&[&east, &west]).build().unwrap();
    let client = Client::connect(options).await.unwrap();
    let table = client.table("t");
    east.state.lock().scan_breaks.extend([5, 0, 0, 0]);
    let mut scan = table.scan(ScanRequest::all().failover(true));
    let mut keys = Vec::new();
    use futures::TryStreamExt;
    while let Some(row) = scan.try_next().await.unwrap() {
        assert_eq!(row.cells.len(), 3);
        keys.push(row.key);
        if keys.len() == 5 {
            east.kill_all();
        }
    }
    let expected: Vec<String> = (0..100).map(|n| format!("row-{n:03}")).collect();
    assert_eq!(keys, expected);
    assert_eq!(client.active_region(), "west");
}

/// The scan starts while the lost region is still the active one.
#[tokio::test]
async fn a_scan_fails_over_before_its_first_message() {
    use futures::TryStreamExt;
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    west.fill(10);
    let options = options(&[&east, &west]).build().unwrap();
    let client = Client::connect(options).await.unwrap();
    east.kill_all();
    let rows: Vec<_> = client.table("t").scan(ScanRequest::all()).try_collect().await.unwrap();
    assert_eq!(rows.len(), 10);
}

/// In a region without a quorum, every node still serves routing requests.
#[tokio::test]
async fn a_stalled_region_causes_failover_although_it_serves_routing() {
    // The second case is a leader whose followers' disks hang.
    for kind in ["UNAVAILABLE", "UNKNOWN_OUTCOME"] {
        let (east, _west, client) = quick_stall_failover().await;
        east.state.lock().faults = vec![Fault::Reject(kind); 10_000].into();
        let table = client.table("t");
        let put = table.put("a", "m", "q", Timestamp::from_micros(7), "v");
        let written = tokio::time::timeout(HANG_TIMEOUT, put).await;
        let region = written.unwrap_or_else(|_| panic!("{kind}: timed out waiting for failover"));
        assert_eq!(region.unwrap().region, "west");
    }
}

/// The reads would be equally slow in the other region, which may also lack the latest writes.
#[tokio::test]
async fn read_timeouts_do_not_cause_failover() {
    let (east, _west, client) = quick_stall_failover().await;
    east.state.lock().reads_rejected = Some("DEADLINE_EXCEEDED");
    let table = client.table("t");
    let reading = async {
        while table.get("a").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let finished = tokio::time::timeout(Duration::from_secs(2), reading).await;
    assert!(finished.is_err(), "a read succeeded, so the client failed over");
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
async fn a_table_missing_from_both_regions_does_not_prevent_failover() {
    let (east, _west, client) = quick_stall_failover().await;
    let table = client.table("t");
    table.put("a", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
    assert!(client.table("missing").get("a").await.is_err());
    east.state.lock().silent = Some(0);
    assert_eq!(
        table
            .put("a", "m", "q", Timestamp::from_micros(8), "v")
            .await
            .unwrap()
            .region,
        "west"
    );
}

/// When the region is lost, one rejected batch is queued behind another that hangs. The next region rejects routing
/// requests.
#[tokio::test]
async fn writes_expire_when_the_failover_region_has_no_routing() {
    let east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    west.state.lock().routing_rejected = Some("UNAVAILABLE");
    let retry = RetryPolicy::default()
        .initial(Duration::from_millis(500))
        .max(Duration::from_millis(500))
        .deadline(Duration::from_secs(3));
    let options = options(&[&east, &west]).retry(retry).build().unwrap();
    let client = Client::connect(options).await.unwrap();
    let writer = client.table("t").writer(WriterOptions::default().in_flight_max(1));
    let put = |row: &str| RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), "v");
    let requests = || east.state.lock().writes.get(&0).copied().unwrap_or(0);
    east.state.lock().faults = vec![Fault::Reject("BUSY"); 100].into();
    let again = writer.write(put("a")).await.unwrap();
    eventually("the first is rejected", || requests() >= 1).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    east.state.lock().silent = Some(0);
    let in_flight = writer.write(put("b")).await.unwrap();
    eventually("the second is in flight", || requests() >= 2).await;
    for ticket in [again, in_flight] {
        let ended = tokio::time::timeout(HANG_TIMEOUT, ticket).await;
        assert!(ended.expect("the write completes").is_err());
    }
}

#[tokio::test]
async fn not_found_errors_do_not_mask_a_stalled_region() {
    let (east, _west, client) = quick_stall_failover().await;
    east.state.lock().routing_rejected = Some("UNAVAILABLE");
    let missing = client.table("missing");
    let reader = tokio::spawn(async move {
        loop {
            let _ = missing.get("a").await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let written = client
        .table("t")
        .put("a", "m", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap();
    assert_eq!(written.region, "west");
    reader.abort();
}

#[tokio::test]
async fn a_missing_table_blocks_failback() {
    let (mut east, _west, client) = away_from_east().await;
    client
        .table("t")
        .put("a", "m", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap();
    assert!(client.table("missing").get("a").await.is_err());
    east.state.lock().routing_rejected = Some("NOT_FOUND");
    east.restart_all();
    eventually("the region is probed", || east.state.lock().probes >= 5).await;
    assert_eq!(client.active_region(), "west");
    east.state.lock().routing_rejected = None;
    eventually("the client fails back", || client.active_region() == "east").await;
}

#[tokio::test]
async fn an_incomplete_copy_gets_no_requests_and_the_error_says_so() {
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    west.state.lock().incomplete = true;
    let retry = RetryPolicy::default().deadline(Duration::from_millis(500));
    let options = options(&[&east, &west]).retry(retry).build().unwrap();
    let connect = || Client::connect(options.clone());
    let running = connect().await.unwrap().table("t");
    without_hanging(async {
        while running
            .put("a", "m", "q", Timestamp::from_micros(7), "v")
            .await
            .is_err()
        {}
    })
    .await;
    eventually("west is probed for the table", || west.state.lock().probes >= 3).await;
    east.kill_all();
    let started_later = connect().await.unwrap().table("t");
    for (table, expected) in [
        (running, "table t is incomplete"),
        (started_later, "copy of it is incomplete"),
    ] {
        let error = async || {
            table
                .put("b", "m", "q", Timestamp::from_micros(7), "v")
                .await
                .unwrap_err()
                .to_string()
        };
        without_hanging(async { while !error().await.contains(expected) {} }).await;
    }
    assert!(west.state.lock().writes.is_empty());
}

#[tokio::test]
async fn replication_lag_blocks_failback() {
    let (mut east, west, client) = away_from_east().await;
    client
        .table("t")
        .put("a", "m", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap();
    // The client does not use table `other`, so its lag must not block failback.
    let other = link("other", v1::StreamState::Blocked, 7_200_000);
    west.state.lock().links = vec![other.clone(), link("t", v1::StreamState::Lagging, 7_200_000)];
    east.restart_all();
    eventually("the lag is polled twice", || west.state.lock().statuses >= 2).await;
    assert_eq!(client.active_region(), "west");
    west.state.lock().links = vec![other, link("t", v1::StreamState::Streaming, 40)];
    eventually("the client fails back", || client.active_region() == "east").await;
}

/// The status of a link to east.
fn link(table: &str, state: v1::StreamState, lag_ms: u64) -> v1::LinkStatus {
    v1::LinkStatus {
        table: table.into(),
        peer: "east".into(),
        state: state.into(),
        lag_ms,
        ..v1::LinkStatus::default()
    }
}

/// A client that is in west because east is down. It fails back once east has been healthy for 200 ms.
async fn away_from_east() -> (FakeRegion, FakeRegion, Client) {
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    east.kill_all();
    let options = options(&[&east, &west])
        .failback_after(Duration::from_millis(200))
        .build()
        .unwrap();
    let client = Client::connect(options).await.unwrap();
    (east, west, client)
}

/// A client in east that fails over once east has been stalled for 500 ms.
async fn quick_stall_failover() -> (FakeRegion, FakeRegion, Client) {
    let east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    let options = options(&[&east, &west])
        .failover_stalled_after(Duration::from_millis(500))
        .build()
        .unwrap();
    let client = Client::connect(options).await.unwrap();
    (east, west, client)
}
