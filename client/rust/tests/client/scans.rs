//! Scans, multi-row reads and digests, with interruptions at message boundaries and inside rows.

use crate::fake::{FakeRegion, options};
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_client::{
    Client, Digest, Filter, Reason, RetryPolicy, Row, RowMutation, RowRange, ScanRequest, Timestamp,
};

async fn client(region: &FakeRegion) -> Client {
    client_until(region, RetryPolicy::default().deadline).await
}

/// A client with short backoffs and the given retry deadline.
async fn client_until(region: &FakeRegion, deadline: Duration) -> Client {
    let retry = RetryPolicy::default()
        .initial(Duration::from_millis(1))
        .max(Duration::from_millis(5))
        .deadline(deadline);
    Client::connect(options(&[region]).retry(retry).build().expect("valid options"))
        .await
        .expect("the region responds")
}

fn keys(rows: &[Row]) -> Vec<String> {
    rows.iter()
        .map(|row| String::from_utf8_lossy(&row.key).into_owned())
        .collect()
}

#[tokio::test]
async fn an_interrupted_scan_resumes_without_duplicates_or_gaps() {
    let region = FakeRegion::start("east", 2, &["row-030", "row-031", "row-070"]);
    region.fill(100);
    let table = client(&region).await.table("t");
    let all: Vec<String> = (0..100).map(|n| format!("row-{n:03}")).collect();
    for reverse in [false, true] {
        for limit in [0, 1, 37, 100, 1_000] {
            for breaks in [vec![], vec![0, 1, 2, 3, 4, 5, 6, 1, 1, 0, 0, 2], vec![1; 40]] {
                region.state.lock().scan_breaks = breaks.into();
                let request = ScanRequest::all().reverse(reverse).limit(limit);
                let rows: Vec<Row> = table.scan(request).try_collect().await.unwrap();
                let mut expected = all.clone();
                if reverse {
                    expected.reverse();
                }
                expected.truncate(if limit == 0 { 100 } else { limit as usize });
                assert_eq!(keys(&rows), expected, "reverse {reverse}, limit {limit}");
                assert!(rows.iter().all(|row| row.cells.len() == 3), "rows are whole");
            }
        }
    }
}

#[tokio::test]
async fn chunks_resume_inside_a_row_and_from_a_token() {
    let region = FakeRegion::start("east", 2, &["row-030"]);
    region.fill(40);
    let table = client(&region).await.table("t");
    let long = (0..50).fold(RowMutation::new("row-010"), |row, n| {
        row.put("m", format!("x{n}"), Timestamp::from_micros(7), "v")
    });
    table.mutate_row(long).await.unwrap();
    let cells = |row: &Row| {
        row.cells
            .iter()
            .map(|cell| (row.key.clone(), cell.clone()))
            .collect::<Vec<_>>()
    };
    for reverse in [false, true] {
        let request = ScanRequest::all().reverse(reverse).limit(35);
        let rows: Vec<Row> = table.scan(request.clone()).try_collect().await.unwrap();
        // Every stream breaks after one message, so the long row is never sent in one piece.
        region.state.lock().scan_breaks = vec![1; 100].into();
        let chunks: Vec<_> = table.scan_chunks(request.clone()).try_collect().await.unwrap();
        let received = chunks.iter().flat_map(|chunk| cells(&chunk.row));
        assert!(received.eq(rows.iter().flat_map(cells)));
        assert_eq!(chunks.iter().filter(|chunk| !chunk.continues).count(), 35);
        region.state.lock().scan_breaks.clear();
        let at = chunks.iter().position(|chunk| chunk.continues).unwrap();
        let resumed = request.resume(chunks[at].resume_token.clone().unwrap());
        let rest: Vec<_> = table.scan_chunks(resumed).try_collect().await.unwrap();
        let expected = chunks[at + 1..].iter().flat_map(|chunk| cells(&chunk.row));
        assert!(rest.iter().flat_map(|chunk| cells(&chunk.row)).eq(expected));
    }
}

#[tokio::test]
async fn ranges_points_and_counts() {
    let region = FakeRegion::start("east", 2, &["row-030", "row-070"]);
    region.fill(100);
    let table = client(&region).await.table("t");
    let ranges = [
        RowRange::prefix(b"row-02"),
        RowRange::row(b"row-069"),
        RowRange::prefix(b"row-07"),
        RowRange::row(b"row-070"),
    ];
    region.state.lock().scan_breaks.extend([2, 1, 1]);
    let rows: Vec<Row> = table
        .scan(ScanRequest::ranges(ranges.clone()))
        .try_collect()
        .await
        .unwrap();
    let mut expected: Vec<String> = (20..30).chain(69..80).map(|n| format!("row-{n:03}")).collect();
    assert_eq!(keys(&rows), expected);
    let rows: Vec<Row> = table
        .scan(ScanRequest::ranges(ranges).reverse(true))
        .try_collect()
        .await
        .unwrap();
    expected.reverse();
    assert_eq!(keys(&rows), expected);
    let count = table.count(ScanRequest::prefix("row-0")).await.unwrap();
    assert_eq!((count.rows, count.cells), (100, 300));
    let none: Vec<Row> = table.scan(ScanRequest::ranges([])).try_collect().await.unwrap();
    assert!(none.is_empty());

    let selected = ["row-099", "row-001", "absent", "row-050", "row-001"];
    let rows = table.read_rows(selected, Filter::new()).await.unwrap();
    assert_eq!(keys(&rows), ["row-001", "row-050", "row-099"]);
    assert_eq!(rows[0].value("m", "q1").map(|v| &v[..]), Some(&b"1/1"[..]));
    assert_eq!(table.get("absent").await.unwrap(), None);
}

/// The 20 rounds of 8 concurrent requests take 5 s in total, but each request has its own 4 s deadline.
#[tokio::test]
async fn a_read_of_many_tablets_may_take_longer_than_the_deadline_of_one() {
    let keys: Vec<String> = (0..160).map(|n| format!("row-{n:03}")).collect();
    let splits: Vec<&str> = keys[1..].iter().map(String::as_str).collect();
    let region = FakeRegion::start("east", 1, &splits);
    region.fill(160);
    region.state.lock().read_latency = Duration::from_millis(250);
    let table = client_until(&region, Duration::from_secs(4)).await.table("t");
    let rows = table.read_rows(&keys, Filter::new()).await.unwrap();
    assert_eq!(rows.len(), 160);
}

#[tokio::test]
async fn a_keepalive_inside_a_row_does_not_split_it() {
    let region = FakeRegion::start("east", 2, &["row-030"]);
    region.fill(60);
    region.state.lock().scan_keepalives = true;
    let table = client(&region).await.table("t");
    for reverse in [false, true] {
        region.state.lock().scan_breaks = vec![2, 3, 5, 1].into();
        let rows: Vec<Row> = table
            .scan(ScanRequest::all().reverse(reverse))
            .try_collect()
            .await
            .unwrap();
        assert_eq!(rows.len(), 60);
        assert!(rows.iter().all(|row| row.cells.len() == 3), "rows are whole");
    }
}

#[tokio::test]
async fn a_stream_that_ends_inside_a_row_is_resumed() {
    let region = FakeRegion::start("east", 2, &["row-030"]);
    region.fill(60);
    let table = client(&region).await.table("t");
    for reverse in [false, true] {
        // With seven cells per message and three per row, each of these streams ends inside a row.
        region.state.lock().scan_ends = vec![1, 2, 4].into();
        let request = ScanRequest::all().reverse(reverse);
        let rows: Vec<Row> = table.scan(request).try_collect().await.unwrap();
        assert_eq!(rows.len(), 60);
        assert!(rows.iter().all(|row| row.cells.len() == 3), "rows are whole");
    }
}

#[tokio::test]
async fn a_row_that_never_completes_fails_the_scan() {
    let region = FakeRegion::start("east", 1, &[]);
    // More cells than fit in one message.
    let wide = (0..8).fold(RowMutation::new("wide"), |row, n| {
        row.put("m", format!("q{n}"), Timestamp::from_micros(7), "v")
    });
    client(&region).await.table("t").mutate_row(wide).await.unwrap();
    region.state.lock().scan_ends = vec![1; 10_000].into();
    let table = client_until(&region, Duration::from_millis(400)).await.table("t");
    assert!(table.scan(ScanRequest::all()).try_next().await.is_err());
}

/// The time that the caller spends between rows does not count against the deadline of a later interruption.
#[tokio::test]
async fn a_scan_that_is_read_slowly_survives_an_interruption() {
    const DEADLINE: Duration = Duration::from_secs(3);
    let region = FakeRegion::start("east", 1, &[]);
    region.fill(10);
    region.state.lock().scan_breaks = vec![1].into();
    let table = client_until(&region, DEADLINE).await.table("t");
    let mut scan = table.scan(ScanRequest::all());
    assert!(scan.try_next().await.unwrap().is_some());
    tokio::time::sleep(DEADLINE).await;
    let rest: Vec<Row> = scan.try_collect().await.unwrap();
    assert_eq!(rest.len(), 9);
}

/// The caller writes between rows while the scan's flow-control window is full.
#[tokio::test]
async fn an_unread_scan_does_not_block_other_responses() {
    let region = FakeRegion::start("east", 1, &[]);
    region.fill_large(128, 128 << 10);
    let table = client(&region).await.table("t");
    let mut scan = table.scan(ScanRequest::all());
    let mut rows = 0;
    while let Some(row) = scan.try_next().await.unwrap() {
        table
            .put(&row.key, "m", "seen", Timestamp::from_micros(7), "x")
            .await
            .unwrap();
        rows += 1;
    }
    assert_eq!(rows, 128);
}

#[tokio::test]
async fn a_scan_finds_a_recreated_table() {
    let region = FakeRegion::start("east", 2, &["row-030"]);
    region.fill(3);
    let table = client(&region).await.table("t");
    let rows: Vec<Row> = table.scan(ScanRequest::all()).try_collect().await.unwrap();
    assert_eq!(rows.len(), 3);
    region.recreate();
    region.fill(5);
    let rows: Vec<Row> = table.scan(ScanRequest::all()).try_collect().await.unwrap();
    assert_eq!(rows.len(), 5);
}

#[tokio::test]
async fn a_scan_of_a_missing_table_ends_with_its_error() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("missing");
    let mut scan = table.scan(ScanRequest::all());
    assert_eq!(scan.try_next().await.unwrap_err().message(), "rejected as NOT_FOUND");
    assert_eq!(scan.try_next().await.unwrap(), None);
}

#[tokio::test]
async fn an_interrupted_digest_adds_each_row_once() {
    let region = FakeRegion::start("east", 1, &["row-050"]);
    region.fill(100);
    let table = client_until(&region, Duration::from_secs(4)).await.table("t");
    let whole = table.digest(Vec::new(), Some(Timestamp::from_micros(7))).await.unwrap();
    assert_eq!((whole.rows, whole.cells), (100, 300));
    region.state.lock().scan_breaks = vec![0, 1, 30, 2, 0].into();
    region.state.lock().scan_ends = vec![4, 0, 1, 20].into();
    let mut seen = Vec::new();
    let observer = |sum: &Digest| seen.push(sum.rows);
    let pieces = table
        .digest_with_progress(Vec::new(), Some(Timestamp::from_micros(7)), observer)
        .await
        .unwrap();
    assert_eq!(pieces, whole);
    assert!(
        seen.len() > 2 && seen.is_sorted() && seen.last() == Some(&100),
        "{seen:?}"
    );
}

#[tokio::test]
async fn a_client_without_retries_discovers_a_new_family() {
    let region = FakeRegion::start("east", 1, &[]);
    // The first backoff already exceeds the deadline.
    let never = Duration::from_secs(60);
    let once = RetryPolicy::default().initial(never).max(never).deadline(never / 4);
    let connect = async || {
        let options = options(&[&region]).retry(once.clone()).build().unwrap();
        let table = Client::connect(options).await.unwrap().table("t");
        table.put("a", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
        table
    };
    let (writer, reader) = (connect().await, connect().await);
    region.state.lock().families.push("late".to_owned());
    let routings = region.state.lock().routings;
    let put = || writer.put("a", "late", "q", Timestamp::from_micros(7), "v");
    let scan = || reader.scan(ScanRequest::all()).try_collect::<Vec<Row>>();
    assert_eq!(put().await.unwrap_err().reason(), Reason::FamilyNotFound);
    put().await.unwrap();
    assert_eq!(scan().await.unwrap_err().reason(), Reason::RoutingOutdated);
    for _ in 0..2 {
        assert_eq!(scan().await.unwrap()[0].cells.len(), 2);
    }
    assert_eq!(region.state.lock().routings, routings + 2, "once each");
}
