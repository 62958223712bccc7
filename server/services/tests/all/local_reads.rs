//! Reads with local or bounded consistency: a replica without the tablet's data never serves one.

use crate::world::request::*;
use crate::world::{World, eventually};
use tidemark_base::limits::READ_STALENESS_MAX;
use tidemark_base::{Reason, TabletId};
use tidemark_catalog::{Command, TabletChange};
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;
use tidemark_tablet::Tablet;

const TABLET: TabletId = TabletId(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_read_on_an_empty_learner_is_forwarded_or_fails() {
    let world = World::start(4).await;
    let first = &world.nodes[0];
    first.tables().create_table(create("t", &[])).await.unwrap();
    let row = write("t", vec![put("a", "m", "q", 1, "1")]);
    first.data().write(row).await.unwrap();
    let record = first.context.catalog.view().tablets[&TABLET].clone();
    let (voters, others): (Vec<_>, Vec<_>) = world.nodes.iter().partition(|node| record.is_on(node.id));
    // Nothing carries the move out here, so the new replica stays empty.
    let learner = others[0];
    let command = Command::ChangeTablet {
        tablet: TABLET,
        revision: record.revision,
        change: TabletChange::Move(vec![voters[0].id, voters[1].id, learner.id]),
    };
    first.context.catalog.execute(command).await.unwrap();
    eventually("the learner runs, and the voters have the row", || {
        let has_row = |replica: Tablet| replica.replication_state().rows_applied > 0;
        let mut replicas = voters.iter().map(|node| node.context.tablets.get(TABLET));
        learner.context.tablets.get(TABLET).is_some() && replicas.all(|replica| replica.is_some_and(has_row))
    })
    .await;

    let consistency = v1::Consistency::Local as i32;
    let get = v1::ReadRequest {
        consistency,
        ..read("t", &["a"])
    };
    let digest = v1::DigestRequest {
        table: "t".into(),
        consistency,
        ..v1::DigestRequest::default()
    };
    for voter in &voters {
        let rows = learner.data().read(get.clone()).await.unwrap().into_inner().rows;
        assert_eq!(format_cells(&rows), ["a=1"]);
        let response = learner.data().digest_ranges(digest.clone()).await;
        assert_eq!(digest_total(response).await.unwrap().rows, 1);
        voter.kill().await;
    }
    let error = from_status(&learner.data().read(get).await.unwrap_err()).error;
    assert_eq!(error.reason(), Reason::NoQuorum, "{error}");
}

/// INV-130
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_bounded_reads_until_it_has_been_alone_for_the_bound() {
    let world = World::start(3).await;
    let first = &world.nodes[0];
    first.tables().create_table(create("t", &[])).await.unwrap();
    let row = write("t", vec![put("a", "m", "q", 1, "1")]);
    first.data().write(row).await.unwrap();
    let follower = world.other(TABLET).await;
    let consistency = v1::Consistency::Bounded as i32;
    let get = v1::ReadRequest {
        consistency,
        ..read("t", &["a"])
    };
    let all = v1::ScanRequest {
        consistency,
        ..scan("t")
    };
    let response = follower.data().read(get.clone()).await.unwrap().into_inner();
    assert_eq!(format_cells(&response.rows), ["a=1"]);
    assert_eq!(response.redirect, None, "the read was forwarded");
    let messages = drain(follower.data().scan(all).await.unwrap().into_inner()).await;
    assert_eq!(format_cells(&rows_of(messages.unwrap())), ["a=1"]);

    let mut frozen = Vec::new();
    for node in world.nodes.iter().filter(|node| node.id != follower.id) {
        frozen.push(node.freeze().await);
    }
    tokio::time::sleep(READ_STALENESS_MAX).await;
    let error = from_status(&follower.data().read(get.clone()).await.unwrap_err()).error;
    assert_eq!(error.reason(), Reason::NoLeader, "{error}");
    drop(frozen);
    let error = from_status(&follower.data().read(get).await.unwrap_err()).error;
    assert_eq!(error.reason(), Reason::NoLeader, "{error}");
}

/// INV-130
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bounded_read_follows_a_split() {
    let world = World::start(3).await;
    let first = &world.nodes[0];
    first.tables().create_table(create("t", &[])).await.unwrap();
    world.retire(TABLET, "m").await;
    let parent = world.other(TABLET).await.context.tablets.get(TABLET).unwrap();
    let error = parent.check_bounded_read().await.unwrap_err();
    assert_eq!(error.reason(), Reason::TabletSplit, "{error}");
    world.finish_split(TABLET).await;
    let rows = vec![put("a", "m", "q", 1, "1"), put("z", "m", "q", 1, "2")];
    first.data().write(write("t", rows)).await.unwrap();
    for node in &world.nodes {
        let get = v1::ReadRequest {
            consistency: v1::Consistency::Bounded as i32,
            ..read("t", &["a", "z"])
        };
        let rows = node.data().read(get).await.unwrap().into_inner().rows;
        assert_eq!(format_cells(&rows), ["a=1", "z=2"]);
    }
}
