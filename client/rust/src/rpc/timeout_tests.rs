//! Tests of timeouts, deadlines and grace periods against unresponsive regions, with paused tokio time.

use crate::error::Failure;
use crate::failover::health::{Health, Report};
use crate::failover::state::Event;
use crate::options::{ClientOptions, RetryPolicy};
use crate::rpc::call::{Call, REQUEST_ID_RETRY_WINDOW};
use crate::rpc::placement::{Route, Via};
use crate::rpc::retry::Idempotency;
use crate::rpc::routing::RoutingView;
use crate::rpc::shared::Shared;
use crate::rpc::target::Target;
use crate::table::Table;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Reason;
use tidemark_proto::dial::Dialing;
use tidemark_proto::v1;
use tidemark_proto::{Dial, Dialer};
use tokio::time::Instant;

const CALLERS: usize = 100;

/// A network in which connection attempts hang forever.
struct BlackHole;

impl Dial for BlackHole {
    fn dial(&self, _address: String) -> Dialing {
        Box::pin(std::future::pending())
    }
}

fn silent_region(retry: RetryPolicy) -> Arc<Shared> {
    let options = ClientOptions::builder()
        .region("east", ["a:1", "b:1", "c:1"])
        .dialer(Dialer::through(Arc::new(BlackHole)))
        .retry(retry);
    Arc::new(Shared::new(options.build().unwrap()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_a_failed_refresh() {
    let shared = silent_region(RetryPolicy::default());
    let started = Instant::now();
    let lookups = (0..CALLERS).map(|_| shared.routing(0, "t", None, shared.deadline()));
    let found = join_all(lookups).await;
    assert!(found.iter().all(Result::is_err));
    // Three nodes, at most two seconds each.
    assert!(started.elapsed() < Duration::from_secs(7), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_all_end_by_their_deadline() {
    let table = Table::new(silent_region(RetryPolicy::default()), "t");
    let started = Instant::now();
    let found = join_all((0..CALLERS).map(|_| table.get("a"))).await;
    assert!(found.iter().all(Result::is_err));
    assert!(started.elapsed() < Duration::from_secs(31), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn request_id_retries_stop_before_the_request_id_expires() {
    let retry = RetryPolicy {
        initial: Duration::from_secs(5),
        max: Duration::from_secs(5),
        deadline: Duration::from_secs(3_600),
        ..RetryPolicy::default()
    };
    for (idempotency, until) in [
        (Idempotency::RequestId, REQUEST_ID_RETRY_WINDOW),
        (Idempotency::Idempotent, retry.deadline),
    ] {
        let shared = silent_region(retry.clone());
        let started = Instant::now();
        let call = Call {
            table: None,
            row: None,
            idempotency,
            region: None,
            timeout: Duration::from_secs(1),
            deadline: shared.deadline(),
        };
        let lost = |_: Target| async { Err::<(), Failure>(Failure::timed_out(Duration::ZERO)) };
        let error = shared.call(call, lost).await.unwrap_err();
        assert!(error.is_unknown_outcome(), "{error:?}");
        let took = started.elapsed();
        assert!(took <= until && took + retry.max >= until, "{idempotency:?}: {took:?}");
    }
}

/// Routing for a table with one tablet, led by `leader`.
fn led_by(leader: &str, revision: u64) -> RoutingView {
    let wire = v1::Routing {
        table: "t".to_owned(),
        tablets: vec![v1::TabletRoute::default()],
        ..v1::Routing::default()
    };
    let view = RoutingView::new(0, revision, wire);
    view.set_leader(0, leader);
    view
}

/// Runs a non-idempotent RPC that ends after `ms` milliseconds unless it is abandoned first.
async fn run_for(shared: &Shared, target: &Target, ms: u64) -> Result<(), Reason> {
    let rpc = async {
        tokio::time::sleep(Duration::from_millis(ms)).await;
        Ok(())
    };
    let outcome = shared
        .run_rpc(target, Route::new(0, Via::Active), Idempotency::None, rpc)
        .await;
    outcome.map_err(|failure| failure.error.reason())
}

#[tokio::test(start_paused = true)]
async fn a_leader_transfer_lets_the_old_leader_report_a_non_idempotent_write() {
    let shared = silent_region(RetryPolicy::default());
    let old_view = Some(Arc::new(led_by("a:1", 1)));
    let target = shared.target_of(0, old_view, Some(0), Duration::from_secs(5)).unwrap();
    shared.set_routing(led_by("b:1", 2));
    assert_eq!(run_for(&shared, &target, 800).await, Ok(()));
    assert_eq!(run_for(&shared, &target, 2_000).await, Err(Reason::Interrupted));
}

/// This grace period lets a rejected connection prove that a non-idempotent write was never sent.
#[tokio::test(start_paused = true)]
async fn failover_briefly_waits_for_the_outcome_of_an_in_flight_attempt() {
    let options = ClientOptions::builder()
        .region("east", ["a:1"])
        .region("west", ["b:1"])
        .dialer(Dialer::through(Arc::new(BlackHole)));
    let shared = Shared::new(options.build().unwrap()).unwrap();
    let target = shared.target(0, None, None, Duration::from_secs(5)).unwrap();
    let (started, report) = (Instant::now(), Report::of(Health::Serving, &[]));
    shared.record_event(1, Event::Probed { started, report });
    shared.update_failover(|failover, now| failover.fail_over(false, now));
    assert_eq!(run_for(&shared, &target, 100).await, Err(Reason::FailedOver));
    assert_eq!(run_for(&shared, &target, 25).await, Ok(()));
}

/// INV-22: whatever the caller does next is ordered after the abandoned attempt.
#[tokio::test(start_paused = true)]
async fn a_lost_write_is_not_reported_before_its_commit_deadline() {
    let shared = silent_region(RetryPolicy::default());
    let target = shared.target(0, None, None, Duration::from_secs(5)).unwrap();
    let mut routing = tonic::Response::new(());
    routing
        .metadata_mut()
        .insert(tidemark_proto::TIME_HEADER, 1_000u64.into());
    target.commit_deadline.receive(Ok(routing)).unwrap();
    let (started, mut window_ms) = (Instant::now(), 0);
    let lost = |deadline_ms: u64| {
        window_ms = deadline_ms - 1_000;
        std::future::ready(Err(tonic::Status::unavailable("the connection broke")))
    };
    let rpc = target.commit_deadline.send(target.timeout, lost, |()| true);
    assert!(
        shared
            .run_rpc(&target, Route::new(0, Via::Pinned), Idempotency::None, rpc)
            .await
            .is_err()
    );
    assert!(window_ms > 0 && started.elapsed() > Duration::from_millis(window_ms));
}

#[tokio::test(start_paused = true)]
async fn slow_and_unreachable_nodes_are_reported_differently() {
    let expired = tonic::Status::from_error(Box::new(tonic::TimeoutExpired(())));
    let broken = tonic::Status::unavailable("keep-alive timed out");
    for (status, reason) in [(expired, Reason::RpcTimeout), (broken, Reason::NodeUnreachable)] {
        let table = Table::new(silent_region(RetryPolicy::default()), "t");
        let call = Call {
            table: None,
            timeout: Duration::from_secs(10),
            deadline: Instant::now() + Duration::from_secs(10),
            ..table.call(None, Idempotency::ReadOnly)
        };
        // The deadline interrupts the second attempt.
        let attempt = |_: Target| async {
            tokio::time::sleep(Duration::from_secs(8)).await;
            Err::<(), Failure>(status.clone().into())
        };
        let error = table.shared.call(call, attempt).await.unwrap_err();
        assert_eq!((error.reason(), error.attempts()), (reason, 2));
    }
}
