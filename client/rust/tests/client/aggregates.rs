//! Aggregations whose streams break or end early.

use crate::fake::{FakeRegion, options};
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_client::{AggregateGroup, AggregateRequest, Client, Reason, Result, RetryPolicy, ScanRequest};

async fn aggregate(region: &FakeRegion, deadline: Duration) -> Result<Vec<AggregateGroup>> {
    let retry = RetryPolicy::default()
        .initial(Duration::from_millis(1))
        .max(Duration::from_millis(5))
        .deadline(deadline);
    let client = Client::connect(options(&[region]).dialer(region.in_memory()).retry(retry).build()?).await?;
    let request = AggregateRequest::of(ScanRequest::all()).by_row();
    client.table("t").aggregate(request).try_collect().await
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_aggregation_resumes_without_duplicates_or_gaps() {
    let region = FakeRegion::start("east", 1, &[]);
    region.fill(20);
    region.state.lock().scan_breaks = vec![0, 1, 3, 2, 0].into();
    region.state.lock().scan_ends = vec![4, 0, 1, 2].into();
    let groups = aggregate(&region, RetryPolicy::default().deadline).await.unwrap();
    let rows: Vec<_> = groups.iter().map(|group| group.row.clone()).collect();
    assert_eq!(rows, (0..20).map(|n| format!("row-{n:03}")).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_never_completes_is_an_error() {
    let region = FakeRegion::start("east", 1, &[]);
    region.fill(3);
    // Each stream has every remaining group, and then only a keepalive, but never the last message.
    region.state.lock().scan_ends = std::iter::once(4).chain([1; 10_000]).collect();
    let error = aggregate(&region, Duration::from_secs(2)).await.unwrap_err();
    assert_eq!(error.reason(), Reason::Interrupted, "{error}");
}
