//! Losing a region and coming back.

use crate::fake::{FakeRegion, Fault, eventually, options};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{Client, Reason, RetryPolicy, RowMutation, SERVER_TIMESTAMP, ScanRequest, WriterOptions};
use tidemark_proto::dial::{ByteStream, Dial, Dialer, Dialing};
use tidemark_proto::v1;

#[tokio::test]
async fn a_lost_region_is_left_and_taken_back_with_patience() {
    let mut east = FakeRegion::start("east", 3, &["row-5"]);
    let west = FakeRegion::start("west", 2, &["row-3", "row-7"]);
    let options = options(&[&east, &west])
        .failback_after(Duration::from_millis(1_500))
        .build()
        .unwrap();
    let client = Client::connect(options).await.unwrap();
    let table = client.table("t");
    let writer = table.writer(WriterOptions::default());
    let put = |n: usize| RowMutation::new(format!("row-{n}")).put("m", "q", 7, n.to_string());
    for n in 0..10 {
        assert_eq!(writer.write(put(n)).await.unwrap().await.unwrap().region, "east");
    }
    // Some writes are under way when the region goes.
    east.gate.send_replace(false);
    let mut tickets = Vec::new();
    for n in 10..20 {
        tickets.push(writer.write(put(n)).await.unwrap());
    }
    eventually("a write is under way", || east.state.lock().bytes_now > 0).await;
    let killed = Instant::now();
    east.kill_all();
    for ticket in tickets {
        assert_eq!(ticket.await.unwrap().region, "west");
    }
    assert!(
        killed.elapsed() < Duration::from_secs(2),
        "the gap was {:?}",
        killed.elapsed()
    );
    assert_eq!(client.active_region(), "west");
    assert_eq!(table.mutate_row(put(20)).await.unwrap().region, "west");

    // It comes back, but not whole: nobody returns. The region's own word is what counts.
    east.state.lock().healthy = false;
    east.gate.send_replace(true);
    east.revive_all();
    eventually("the region answers", || east.state.lock().routings > 0).await;
    let healthy = Instant::now();
    east.state.lock().healthy = true;
    let mut region = client.watch_region();
    let back = tokio::time::timeout(Duration::from_secs(10), region.wait_for(|name| name == "east")).await;
    assert!(back.is_ok(), "in vain: the way back");
    assert!(
        healthy.elapsed() >= Duration::from_millis(1_400),
        "back after only {:?}",
        healthy.elapsed()
    );
    assert_eq!(writer.write(put(21)).await.unwrap().await.unwrap().region, "east");
    writer.close().await.unwrap();
}

#[tokio::test]
async fn what_is_under_way_in_a_region_that_is_left_for_a_better_one_ends_there() {
    let (mut east, west, client) = away_from_east().await;
    let writer = client.table("t").writer(WriterOptions::default());
    west.gate.send_replace(false);
    let once = RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "v");
    let under_way = writer.write(once).await.unwrap();
    eventually("the write is under way", || west.state.lock().bytes_now > 0).await;
    east.revive_all();
    eventually("the better region is used", || client.active_region() == "east").await;
    west.gate.send_replace(true);
    assert_eq!(under_way.await.unwrap().region, "west");
}

#[tokio::test]
async fn one_lost_node_is_no_lost_region() {
    let mut east = FakeRegion::start("east", 3, &["row-3", "row-6"]);
    let west = FakeRegion::start("west", 1, &[]);
    let client = Client::connect(options(&[&east, &west]).build().unwrap())
        .await
        .unwrap();
    let table = client.table("t");
    for n in 0..9 {
        table.put(format!("row-{n}"), "m", "q", 7, "v").await.unwrap();
    }
    east.kill(1);
    for tablet in &mut east.state.lock().tablets {
        tablet.leader = if tablet.leader == 1 { 0 } else { tablet.leader };
    }
    let until = Instant::now() + Duration::from_millis(1_500);
    let mut n = 0;
    while Instant::now() < until {
        let written = table.put(format!("row-{}", n % 9), "m", "q", 8, "v").await.unwrap();
        assert_eq!(written.region, "east");
        n += 1;
    }
    assert!(west.state.lock().rows.is_empty());
}

/// Connections that take their time to be rejected, so that one is under way whenever the region is given up.
struct SlowToReject;

impl Dial for SlowToReject {
    fn dial(&self, address: String) -> Dialing {
        Box::pin(async move {
            match tokio::net::TcpStream::connect(address).await {
                Ok(stream) => Ok(Box::new(stream) as Box<dyn ByteStream>),
                Err(rejected) => {
                    tokio::time::sleep(Duration::from_millis(25)).await;
                    Err(rejected)
                }
            }
        })
    }
}

#[tokio::test]
async fn what_may_not_be_repeated_does_not_cross_over() {
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    let options = options(&[&east, &west]).dialer(Dialer::through(Arc::new(SlowToReject)));
    let client = Client::connect(options.build().unwrap()).await.unwrap();
    let table = client.table("t");
    table.put("a", "m", "q", 7, "v").await.unwrap();
    east.gate.send_replace(false);
    let writer = table.writer(WriterOptions::default());
    let under_way = writer
        .write(RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "v"))
        .await
        .unwrap();
    eventually("the write is under way", || east.state.lock().bytes_now > 0).await;
    let behind = writer
        .write(RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "w"))
        .await
        .unwrap();
    east.kill_all();
    assert!(under_way.await.unwrap_err().is_unknown_outcome());
    assert_eq!(behind.await.unwrap().region, "west", "it had not been sent");
    assert_eq!(west.state.lock().log, [(b"a".to_vec(), b"w".to_vec())]);
}

#[tokio::test]
async fn a_client_starts_in_the_region_that_answers() {
    let mut east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    east.kill_all();
    let client = Client::connect(options(&[&east, &west]).build().unwrap())
        .await
        .unwrap();
    assert_eq!(client.active_region(), "west");
    // However much time a region is given before it is left.
    let patient = options(&[&east, &west])
        .failover_after(Duration::from_secs(9))
        .first_answer_within(Duration::from_secs(2))
        .build()
        .unwrap();
    assert_eq!(Client::connect(patient).await.unwrap().active_region(), "west");
    let began = Instant::now();
    let nobody = options(&[&east])
        .first_answer_within(Duration::from_millis(300))
        .build()
        .unwrap();
    let error = Client::connect(nobody).await.unwrap_err();
    assert_eq!(error.reason(), Reason::NodeUnreachable, "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(3));
}

#[tokio::test]
async fn a_scan_crosses_over_only_if_it_may() {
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

/// It begins while the client still takes the lost region for the active one.
#[tokio::test]
async fn a_scan_of_which_nothing_has_come_goes_where_everything_goes() {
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

/// What a region without a quorum does: any node still says where rows live.
#[tokio::test]
async fn a_region_that_serves_nothing_is_left_although_it_says_where_rows_live() {
    // The second: its leader can write, and its followers' disks hang.
    for answer in ["UNAVAILABLE", "UNKNOWN_OUTCOME"] {
        let (east, _west, client) = leaves_soon().await;
        east.state.lock().faults = vec![Fault::Reject(answer); 10_000].into();
        let table = client.table("t");
        let put = table.put("a", "m", "q", 7, "v");
        let written = tokio::time::timeout(Duration::from_secs(10), put).await;
        let region = written.unwrap_or_else(|_| panic!("{answer}: the other region is well"));
        assert_eq!(region.unwrap().region, "west");
    }
}

/// It would take as long in the other one, which may lack what was written last.
#[tokio::test]
async fn reads_that_take_too_long_are_no_reason_to_leave_a_region() {
    let (east, _west, client) = leaves_soon().await;
    east.state.lock().reads_rejected = Some("DEADLINE_EXCEEDED");
    let table = client.table("t");
    let reading = async {
        while table.get("a").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let answered = tokio::time::timeout(Duration::from_secs(2), reading).await;
    assert!(answered.is_err(), "only west could answer");
    assert_eq!(table.put("a", "m", "q", 7, "v").await.unwrap().region, "east");
}

/// One table is in the lost region alone: whether it still has it must not be waited for.
#[tokio::test]
async fn a_silent_region_is_left_in_time_also_with_a_table_that_the_other_lacks() {
    let (east, _west, client) = leaves_soon().await;
    let table = client.table("t");
    table.put("a", "m", "q", 7, "v").await.unwrap();
    assert!(client.table("missing").get("a").await.is_err());
    east.state.lock().silent = Some(0);
    let began = Instant::now();
    assert_eq!(table.put("a", "m", "q", 8, "v").await.unwrap().region, "west");
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

/// One batch was rejected and waits for its turn behind another, which hangs, when the region is lost; and the next region does not
/// say where rows live.
#[tokio::test]
async fn writes_end_by_their_deadline_also_when_the_next_region_does_not_help() {
    let east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    west.state.lock().routing_rejected = Some("UNAVAILABLE");
    let retry = RetryPolicy {
        initial: Duration::from_millis(500),
        max: Duration::from_millis(500),
        deadline: Duration::from_secs(3),
        ..RetryPolicy::default()
    };
    let options = options(&[&east, &west]).retry(retry).build().unwrap();
    let client = Client::connect(options).await.unwrap();
    let writer = client.table("t").writer(WriterOptions {
        in_flight_max: 1,
        ..WriterOptions::default()
    });
    let put = |row: &str| RowMutation::new(row).put("m", "q", 7, "v");
    let asked = || east.state.lock().writes.get(&0).copied().unwrap_or(0);
    east.state.lock().faults.push_back(Fault::Reject("BUSY"));
    let again = writer.write(put("a")).await.unwrap();
    eventually("the first is rejected", || asked() == 1).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    east.state.lock().silent = Some(0);
    let under_way = writer.write(put("b")).await.unwrap();
    eventually("the second is under way", || asked() == 2).await;
    for ticket in [again, under_way] {
        let ended = tokio::time::timeout(Duration::from_secs(20), ticket).await;
        assert!(ended.expect("a write ends").is_err());
    }
}

#[tokio::test]
async fn a_region_whose_catalog_cannot_be_asked_is_left_whatever_it_says_of_other_tables() {
    let (east, _west, client) = leaves_soon().await;
    east.state.lock().routing_rejected = Some("UNAVAILABLE");
    let missing = client.table("missing");
    let asking = tokio::spawn(async move {
        loop {
            let _ = missing.get("a").await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let written = client.table("t").put("a", "m", "q", 7, "v").await.unwrap();
    assert_eq!(written.region, "west");
    asking.abort();
}

#[tokio::test]
async fn nobody_returns_to_a_region_that_does_not_know_a_table_in_use() {
    let (mut east, _west, client) = away_from_east().await;
    client.table("t").put("a", "m", "q", 7, "v").await.unwrap();
    assert!(client.table("missing").get("a").await.is_err());
    east.state.lock().routing_rejected = Some("NOT_FOUND");
    east.revive_all();
    let asked = || east.state.lock().routings;
    eventually("the region is looked at", || asked() >= 3).await;
    assert_eq!(client.active_region(), "west");
    east.state.lock().routing_rejected = None;
    eventually("the better region is used", || client.active_region() == "east").await;
}

#[tokio::test]
async fn nobody_returns_to_a_region_that_lacks_what_was_written_meanwhile() {
    let (mut east, west, client) = away_from_east().await;
    client.table("t").put("a", "m", "q", 7, "v").await.unwrap();
    let link = |table: &str, state: &str, lag_ms| v1::LinkStatus {
        table: table.into(),
        peer: "east".into(),
        state: state.into(),
        outgoing: Some(v1::Outgoing {
            lag_ms,
            ..v1::Outgoing::default()
        }),
        ..v1::LinkStatus::default()
    };
    // Nobody here uses the other table, and it keeps nobody away.
    let other = link("other", "BLOCKED", 7_200_000);
    west.state.lock().links = vec![other.clone(), link("t", "LAGGING", 7_200_000)];
    east.revive_all();
    eventually("the region in use is asked twice", || west.state.lock().statuses >= 2).await;
    assert_eq!(client.active_region(), "west");
    west.state.lock().links = vec![other, link("t", "STREAMING", 40)];
    eventually("the better region is used", || client.active_region() == "east").await;
}

/// A client in west, because east is down; it goes back once east has been well for 200 ms.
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

/// A client in east, which it leaves once east has served nothing for half a second.
async fn leaves_soon() -> (FakeRegion, FakeRegion, Client) {
    let east = FakeRegion::start("east", 1, &[]);
    let west = FakeRegion::start("west", 1, &[]);
    let options = options(&[&east, &west])
        .failover_stalled_after(Duration::from_millis(500))
        .build()
        .unwrap();
    let client = Client::connect(options).await.unwrap();
    (east, west, client)
}
