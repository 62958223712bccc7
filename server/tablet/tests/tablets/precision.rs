//! INV-111: server-assigned timestamps in milliseconds, and deletes through the server's time.

use crate::support::*;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::{BatchBuilder, Precision, ReadSpec, Scope, TimestampRange};
use tidemark_tablet::{ReadModifyWrite, RmwChange, RmwRule, Tablet};

/// The visible versions as `microseconds after NOW=value`, newest first.
fn versions(tablet: &Tablet) -> Vec<String> {
    let mut found = Vec::new();
    let read = tablet.read_cells(&ReadSpec::default(), false, &|| true, &mut |cell, _| {
        found.push(format!("{}={}", cell.timestamp - NOW, cell.value.escape_ascii()));
        true
    });
    read.unwrap();
    found
}

#[tokio::test(start_paused = true)]
async fn the_last_write_of_a_millisecond_wins() {
    let mut cluster = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    let leader = cluster.leader().await;
    let write = async |timestamp: i64, value: &str| {
        let outcome = write_with_retry(&cluster, put("r", timestamp, value)).await;
        assert!(outcome.failures.is_empty());
    };
    cluster.clock.advance(Duration::from_micros(1_456));
    write(SERVER_TIMESTAMP, "fine").await;

    let mut coarse = schema(2, EAST, &[]);
    coarse.precision = Precision::Milliseconds;
    leader.set_schema(Arc::new(coarse)).await.unwrap();
    for value in ["1", "2"] {
        write(SERVER_TIMESTAMP, value).await;
    }
    assert_eq!(versions(&leader), ["2000=2", "1456=fine"]);

    cluster.clock.advance(Duration::from_millis(2));
    write(SERVER_TIMESTAMP, "3").await;
    let increment = ReadModifyWrite {
        row: "r".into(),
        rules: vec![RmwRule {
            family: family(),
            qualifier: "q".into(),
            change: RmwChange::Increment(1),
        }],
        request_id: [1; 16],
        commit_deadline_ms: None,
        epoch: 0,
    };
    leader.read_modify_write(increment).await.unwrap();
    assert_eq!(versions(&leader), ["3000=4", "2000=2", "1456=fine"]);

    write(NOW + 3_999, "covered").await;
    write(NOW + 4_000, "future").await;
    let mut delete = BatchBuilder::new();
    delete.begin_row(b"r").unwrap();
    delete.delete(Scope::Row, TimestampRange::THROUGH_SERVER_TIME).unwrap();
    delete.end_row().unwrap();
    write_with_retry(&cluster, delete.finish().unwrap()).await;
    assert_eq!(versions(&leader), ["4000=future"]);
    write(SERVER_TIMESTAMP, "5").await;
    assert_eq!(versions(&leader), ["4000=future", "3000=5"]);
    cluster.stop().await;
}
