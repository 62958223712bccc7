//! The cluster check (INV-67): what a client expects, what it learns, and what it does about a wrong node.

use crate::fake::{FakeRegion, NEVER, options, without_hanging};
use tidemark_client::{
    Client, ClientOptions, ClientOptionsBuilder, Reason, Result, RetryPolicy, SERVER_TIMESTAMP, Timestamp,
};

/// Connects with timeouts that never expire, so that every error that a test sees was reported at once.
pub async fn connect(options: ClientOptionsBuilder) -> Result<Client> {
    let retry = RetryPolicy::default().deadline(NEVER);
    let options = options.request_timeout(NEVER).retry(retry);
    let options = options.probe_timeout(NEVER / 10).connect_timeout(NEVER / 10);
    without_hanging(Client::connect(options.build()?)).await
}

/// A write that cannot be repeated. Returns the region that took it.
pub async fn put(client: &Client) -> std::result::Result<String, Reason> {
    let written = without_hanging(client.table("t").put("a", "m", "q", SERVER_TIMESTAMP, "v")).await;
    written.map(|written| written.region).map_err(|error| error.reason())
}

fn unnamed(addresses: Vec<String>) -> ClientOptionsBuilder {
    ClientOptions::builder().unnamed_region(addresses)
}

#[tokio::test]
async fn seeds_that_disagree_are_an_error_unless_a_name_decides() {
    let (east, west) = (FakeRegion::start("east", 1, &[]), FakeRegion::start("west", 1, &[]));
    let seeds = [west.addresses(), east.addresses()].concat();
    let error = connect(unnamed(seeds.clone())).await.unwrap_err();
    assert_eq!((error.reason(), error.region()), (Reason::WrongCluster, ""));
    assert!(error.message().contains("region east") && error.message().contains("region west"));

    let client = connect(ClientOptions::builder().region("east", seeds)).await.unwrap();
    for _ in 0..4 {
        assert_eq!(put(&client).await.unwrap(), "east");
    }
    assert_eq!((east.state.lock().log.len(), west.state.lock().log.len()), (4, 0));
}

#[tokio::test]
async fn a_wrong_name_fails_at_once_and_causes_no_failover() {
    let (east, west) = (FakeRegion::start("east", 2, &[]), FakeRegion::start("west", 1, &[]));
    let mistyped = ClientOptions::builder().region("eats", east.addresses());
    for options in [
        mistyped.region("west", west.addresses()),
        options(&[&east]).cluster("other"),
    ] {
        assert_eq!(connect(options).await.unwrap_err().reason(), Reason::WrongCluster);
    }
}

#[tokio::test]
async fn a_frozen_seed_does_not_block_the_start_and_errors_have_the_real_name() {
    let east = FakeRegion::start("east", 3, &[]);
    east.state.lock().silent = Some(1);
    let client = connect(unnamed(east.addresses())).await.unwrap();
    assert_eq!(
        (client.active_region(), client.cluster()),
        ("east".into(), "test".into())
    );
    east.state.lock().silent = None;
    east.state.lock().routing_rejected = Some("NOT_FOUND");
    assert_eq!(client.table("t").get("a").await.unwrap_err().region(), "east");
}

#[tokio::test]
async fn a_node_of_another_cluster_with_the_same_names_is_skipped() {
    let region = FakeRegion::start("local", 3, &[]);
    let client = connect(options(&[&region])).await.unwrap();
    put(&client).await.unwrap();
    // Node 0 leads the tablet.
    region.state.lock().security.foreign_ids.insert(0, "other".into());
    put(&client).await.unwrap();
    let state = region.state.lock();
    assert_eq!((state.log.len(), state.writes[&0]), (2, 1));
}

#[tokio::test]
async fn only_a_client_with_a_name_accepts_a_rebuilt_region() {
    let east = FakeRegion::start("east", 3, &[]);
    let named = connect(options(&[&east])).await.unwrap();
    let unnamed = connect(unnamed(east.addresses())).await.unwrap();
    put(&unnamed).await.unwrap();
    east.state.lock().security.id = "rebuilt".into();
    assert_eq!(put(&unnamed).await, Err(Reason::WrongCluster));
    assert_eq!(put(&named).await.unwrap(), "east");
    // The cluster's name was learned.
    east.state.lock().security.cluster = "staging".into();
    assert_eq!(put(&named).await, Err(Reason::WrongCluster));
    assert_eq!(east.state.lock().log.len(), 2);
}

#[tokio::test]
async fn a_region_whose_addresses_were_all_taken_over_is_lost() {
    let (east, west) = (FakeRegion::start("east", 2, &[]), FakeRegion::start("west", 1, &[]));
    let client = connect(unnamed(east.addresses()).unnamed_region(west.addresses()));
    let client = client.await.unwrap();
    assert_eq!(put(&client).await.unwrap(), "east");
    east.state.lock().region = "north".into();
    let written = without_hanging(client.table("t").put("a", "m", "q", Timestamp::from_micros(7), "v")).await;
    assert_eq!(written.unwrap().region, "west");
    assert_eq!(east.state.lock().log.len(), 1);
}
