//! Region weights.

use crate::fake::{FakeRegion, Fault, eventually, options, without_hanging};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_client::{Client, Filter, Reason, RowMutation, Table, Timestamp, WriterOptions};

const ROWS: usize = 200;

/// Two regions with different tablets, and a table with half of its rows in each.
async fn halves() -> (FakeRegion, FakeRegion, Table) {
    let east = FakeRegion::start("east", 1, &["row-100"]);
    let west = FakeRegion::start("west", 1, &["row-050", "row-150"]);
    let options = options(&[&east, &west])
        .probe_timeout(Duration::from_secs(10))
        .failback_after(Duration::from_millis(200));
    let table = Client::connect(options.build().unwrap()).await.unwrap().table("t");
    table.set_region_weights(&[("east", 1), ("west", 1)]).unwrap();
    (east, west, table)
}

fn puts() -> Vec<RowMutation> {
    let put = |n| RowMutation::new(format!("row-{n:03}")).put("m", "q", Timestamp::from_micros(7), "v");
    (0..ROWS).map(put).collect()
}

/// The rows that the region has received since the last call.
fn take_rows(region: &FakeRegion) -> BTreeSet<Vec<u8>> {
    region.state.lock().log.drain(..).map(|(row, _)| row).collect()
}

#[tokio::test]
async fn all_writes_and_point_reads_agree_on_a_rows_region() {
    let (east, west, table) = halves().await;
    table.mutate_rows(&puts()).await.into_result().unwrap();
    let expected = (take_rows(&east), take_rows(&west));
    assert_eq!(expected.0.len() + expected.1.len(), ROWS);
    assert!((70..130).contains(&expected.1.len()));

    for put in puts() {
        table.mutate_row(put).await.unwrap();
    }
    assert_eq!((take_rows(&east), take_rows(&west)), expected);
    let writer = table.writer(WriterOptions::default());
    for put in puts() {
        drop(writer.write(put).await.unwrap());
    }
    writer.close().await.unwrap();
    assert_eq!((take_rows(&east), take_rows(&west)), expected);

    // The fakes do not replicate, so a read in the wrong region finds nothing.
    let keys: Vec<_> = puts().iter().map(|put| put.row().clone()).collect();
    let rows = table.read_rows(keys.clone(), Filter::new()).await.unwrap();
    assert_eq!(rows.into_iter().map(|row| row.key).collect::<Vec<_>>(), keys);

    table.set_region_weights(&[]).unwrap();
    table.mutate_rows(&puts()).await.into_result().unwrap();
    assert_eq!(take_rows(&east).len(), ROWS);
}

#[tokio::test]
async fn invalid_weights_change_nothing() {
    let (_east, _west, table) = halves().await;
    table.set_region_weights(&[("east", 0), ("west", 1)]).unwrap();
    let reason = |weights: &[(&str, u32)]| table.set_region_weights(weights).unwrap_err().reason();
    assert_eq!(reason(&[("east", 1), ("north", 0)]), Reason::RequestInvalid);
    assert_eq!(reason(&[("east", 0)]), Reason::OptionsInvalid);
    assert_eq!(reason(&[("east", 1), ("east", 2)]), Reason::OptionsInvalid);
    assert_eq!(
        table
            .put("a", "m", "q", Timestamp::from_micros(7), "v")
            .await
            .unwrap()
            .region,
        "west"
    );
}

#[tokio::test]
async fn a_moved_row_waits_for_its_write_in_the_old_region() {
    let (east, west, table) = halves().await;
    table.set_region_weights(&[("east", 1)]).unwrap();
    let writer = table.writer(WriterOptions::default());
    let put = |row: &str| RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), "v");
    let write = async |row: &str| writer.write(put(row)).await.unwrap();
    east.gate.send_replace(false);
    let first = write("a").await;
    eventually("the write is in flight", || east.state.lock().bytes_in_flight > 0).await;
    table.set_region_weights(&[("west", 1)]).unwrap();
    let second = write("a").await;
    assert_eq!(write("b").await.await.unwrap().region, "west");
    assert_eq!(take_rows(&west), BTreeSet::from([b"b".to_vec()]));
    east.gate.send_replace(true);
    assert_eq!(first.await.unwrap().region, "east");
    assert_eq!(second.await.unwrap().region, "west");
}

/// A server would skip the rows that fall back to it, if they came with a request ID that it has applied.
#[tokio::test]
async fn the_rows_of_a_lost_region_fall_back_with_a_new_request_id_and_return() {
    let (east, mut west, table) = halves().await;
    west.state.lock().faults = vec![Fault::Reject("BUSY"); 10_000].into();
    let writer = table.writer(WriterOptions::default());
    for put in puts() {
        drop(writer.write(put).await.unwrap());
    }
    eventually("west rejects its rows", || !west.state.lock().writes.is_empty()).await;
    west.kill_all();
    writer.flush().await.unwrap();
    assert_eq!(take_rows(&east).len(), ROWS);
    let request_ids = east.state.lock().batch_request_ids.clone();
    assert_eq!(request_ids.iter().collect::<BTreeSet<_>>().len(), request_ids.len());

    west.state.lock().faults.clear();
    west.restart_all();
    without_hanging(async {
        while take_rows(&west).is_empty() {
            table.mutate_rows(&puts()).await.into_result().unwrap();
        }
    })
    .await;
}
