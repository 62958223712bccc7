//! Writes under injected faults: ordering, backpressure, error reporting and routing updates.

use crate::fake::{FakeRegion, Fault, NEVER, eventually, options, without_hanging};
use std::collections::HashMap;
use std::time::Duration;
use tidemark_client::{
    Client, ErrorKind, Reason, RetryPolicy, RowMutation, Rule, SERVER_TIMESTAMP, Timestamp, WriterOptions,
};

fn quick() -> RetryPolicy {
    RetryPolicy::default()
        .initial(Duration::from_millis(2))
        .max(Duration::from_millis(50))
}

pub(crate) async fn client(region: &FakeRegion) -> Client {
    Client::connect(options(&[region]).retry(quick()).build().expect("valid options"))
        .await
        .expect("the region responds")
}

#[tokio::test]
async fn all_attempts_of_an_idempotent_write_share_one_request_id() {
    let region = FakeRegion::start("east", 1, &[]);
    region.state.lock().faults = [Fault::Lost, Fault::None, Fault::Lost].into();
    let table = client(&region).await.table("t");
    let put = |timestamp| RowMutation::new("a").put("m", "q", Timestamp::from_micros(timestamp), "v");
    table.mutate_row(put(7)).await.unwrap();
    table.mutate_rows(&[put(7)]).await.into_result().unwrap();
    table.mutate_row(put(SERVER_TIMESTAMP.as_micros())).await.unwrap();
    let request_ids = region.state.lock().batch_request_ids.clone();
    assert_eq!(
        request_ids.iter().map(Vec::len).collect::<Vec<_>>(),
        [16, 16, 16, 16, 0]
    );
    assert!(request_ids[0] == request_ids[1] && request_ids[1] != request_ids[2] && request_ids[2] == request_ids[3]);
}

#[tokio::test]
async fn concurrent_single_rows_share_a_request_and_keep_their_results() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("t");
    table
        .put("warm", "m", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap();
    region.state.lock().poison = vec![b"d".to_vec()];
    let write_all = async |rows: [&str; 6], faults: &[Fault]| {
        region.state.lock().faults = faults.iter().copied().collect();
        region.state.lock().batch_request_ids.clear();
        let results =
            futures::future::join_all(rows.map(|row| table.put(row, "m", "q", Timestamp::from_micros(7), "v"))).await;
        for (row, result) in rows.iter().zip(results) {
            assert_eq!(result.is_ok(), *row != "d", "{row}: {result:?}");
            assert_eq!(region.value(row, "q", 7).is_some(), *row != "d", "{row}");
        }
        let mut uses = HashMap::<Vec<u8>, usize>::new();
        for request_id in &region.state.lock().batch_request_ids {
            *uses.entry(request_id.clone()).or_default() += 1;
        }
        let mut uses: Vec<usize> = uses.into_values().collect();
        uses.sort_unstable();
        uses
    };
    assert_eq!(write_all(["a", "b", "c", "d", "e", "f"], &[]).await, [1, 1]);
    // INV-23: the retries of the five merged rows have the ID of their request.
    let uses = write_all(["g", "h", "i", "j", "k", "l"], &[Fault::Lost; 3]).await;
    assert!(uses == [2, 7] || uses == [3, 6], "{uses:?}");
    // With one request ID, a tablet would take the retry of a second write to a row for that of the first.
    assert_eq!(write_all(["m", "n", "n", "o", "n", "p"], &[]).await, [1; 4]);

    // A write that is cancelled while it waits is not sent, and a row with a distant timestamp is sent alone.
    region.state.lock().batch_request_ids.clear();
    let mut writes = [("q", 7), ("cancelled", 7), ("d", 7), ("r", 7), ("distant", 1 << 40)].map(|(row, timestamp)| {
        Some(Box::pin(table.put(
            row,
            "m",
            "q",
            Timestamp::from_micros(timestamp),
            "v",
        )))
    });
    for write in writes.iter_mut().flatten() {
        assert!(futures::poll!(write).is_pending());
    }
    writes[1] = None;
    let results = futures::future::join_all(writes.into_iter().flatten()).await;
    assert_eq!(
        Vec::from_iter(results.iter().map(Result::is_ok)),
        [true, false, true, true]
    );
    assert_eq!(region.value("cancelled", "q", 7), None);
    assert_eq!(region.state.lock().batch_request_ids.len(), 3);
}

#[tokio::test]
async fn mutate_rows_reports_each_failed_row_and_writes_the_others() {
    let region = FakeRegion::start("east", 1, &[]);
    region.state.lock().poison.push("poison".into());
    let table = client(&region).await.table("t");
    let rows = [("a", "m"), ("poison", "m"), ("b", "missing"), ("c", "m")];
    let rows = rows.map(|(row, family)| RowMutation::new(row).put(family, "q", Timestamp::from_micros(7), "v"));
    let results = table.mutate_rows(&rows).await;
    let reasons: Vec<_> = results.iter().map(|result| result.err().map(|e| e.reason())).collect();
    assert_eq!(
        reasons,
        [None, Some(Reason::RowTooLarge), Some(Reason::FamilyNotFound), None]
    );
    assert!(region.value("a", "q", 7).is_some() && region.value("c", "q", 7).is_some());
    // The missing family needs action, so it comes before the earlier row's invalid input.
    assert_eq!(results.into_result().unwrap_err().reason(), Reason::FamilyNotFound);
}

#[tokio::test]
async fn mutate_rows_partitions_by_tablet_and_retries() {
    let region = FakeRegion::start("east", 2, &["row-2"]);
    let faults = [
        Fault::Reject("BUSY"),
        Fault::Lost,
        Fault::None,
        Fault::Reject("UNAVAILABLE"),
    ];
    region.state.lock().faults = faults.into_iter().collect();
    let table = client(&region).await.table("t");
    let put =
        |n: usize, value: &str| RowMutation::new(format!("row-{n}")).put("m", "q", Timestamp::from_micros(7), value);
    let rows: Vec<RowMutation> = (0..4)
        .map(|n| put(n, "old"))
        .chain((0..4).map(|n| put(n, "new")))
        .collect();
    table.mutate_rows(&rows).await.into_result().unwrap();
    for n in 0..4 {
        assert_eq!(
            region.value(&format!("row-{n}"), "q", 7),
            Some(b"new".to_vec()),
            "row-{n}"
        );
    }
    table.mutate_rows(&[]).await.into_result().unwrap();
    let non_idempotent = [
        put(0, "x"),
        RowMutation::new("row-0").put("m", "q", SERVER_TIMESTAMP, "y"),
    ];
    let error = table.mutate_rows(&non_idempotent).await.into_result().unwrap_err();
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::InvalidArgument, Reason::RequestInvalid)
    );
    assert_eq!(
        region.value("row-0", "q", 7),
        Some(b"new".to_vec()),
        "no row of the batch was sent"
    );
}

#[tokio::test]
async fn mutations_of_a_row_are_applied_in_order_despite_faults() {
    let region = FakeRegion::start("east", 2, &["row-2"]);
    let faults = (0..400).map(|n| match n % 5 {
        0 => Fault::Reject("BUSY"),
        2 => Fault::Lost,
        3 => Fault::Reject("UNAVAILABLE"),
        _ => Fault::None,
    });
    region.state.lock().faults = faults.collect();
    let writer = client(&region)
        .await
        .table("t")
        .writer(WriterOptions::default().batch_rows(3).linger(Duration::from_millis(1)));
    let mut tickets = Vec::new();
    for n in 0..200 {
        for row in 0..4 {
            let put = RowMutation::new(format!("row-{row}")).put("m", "q", Timestamp::from_micros(7), n.to_string());
            tickets.push(writer.write(put).await.unwrap());
        }
    }
    for ticket in tickets {
        assert_eq!(ticket.await.unwrap().region, "east");
    }
    writer.close().await.unwrap();
    let mut next: HashMap<Vec<u8>, usize> = HashMap::new();
    for (row, value) in &region.state.lock().log {
        let value: usize = String::from_utf8(value.clone()).unwrap().parse().unwrap();
        let next = next.entry(row.clone()).or_default();
        assert!(value <= *next, "{value} was applied before {next}");
        *next = (*next).max(value + 1);
    }
    for row in 0..4 {
        assert_eq!(region.value(&format!("row-{row}"), "q", 7), Some(b"199".to_vec()));
    }
}

#[tokio::test]
async fn a_writer_waits_when_its_memory_is_used_up() {
    const BYTES_MAX: usize = 64 << 10;
    let region = FakeRegion::start("east", 1, &[]);
    region.gate.send_replace(false);
    let options = WriterOptions::default()
        .buffer_bytes_max(BYTES_MAX)
        .batch_bytes(8 << 10);
    let writer = client(&region).await.table("t").writer(options);
    let task = {
        let writer = writer.clone();
        tokio::spawn(async move {
            let mut tickets = Vec::new();
            for n in 0..500 {
                let put =
                    RowMutation::new(format!("row-{n}")).put("m", "q", Timestamp::from_micros(7), vec![b'x'; 1_000]);
                tickets.push(writer.write(put).await.unwrap());
            }
            for ticket in tickets {
                ticket.await.unwrap();
            }
        })
    };
    eventually("the buffer fills up", || writer.buffered_bytes() > BYTES_MAX - 1_100).await;
    assert!(writer.buffered_bytes() <= BYTES_MAX);
    assert!(!task.is_finished());
    region.gate.send_replace(true);
    task.await.unwrap();
    writer.flush().await.unwrap();
    assert_eq!(writer.buffered_bytes(), 0);
    let state = region.state.lock();
    assert_eq!(state.rows.len(), 500);
    assert!(
        state.bytes_peak <= BYTES_MAX,
        "{} bytes were in flight",
        state.bytes_peak
    );
}

#[tokio::test]
async fn redirects_are_cached() {
    let region = FakeRegion::start("east", 2, &[]);
    region.state.lock().tablets[0].reported_leader = Some(1);
    let table = client(&region).await.table("t");
    for n in 0..10 {
        table
            .put(format!("row-{n}"), "m", "q", Timestamp::from_micros(7), "v")
            .await
            .unwrap();
    }
    let writes = region.state.lock().writes.clone();
    assert_eq!(
        (writes.get(&1), writes.get(&0)),
        (Some(&1), Some(&9)),
        "only the first write is forwarded"
    );
}

#[tokio::test]
async fn a_rejection_without_a_hint_refreshes_the_routing() {
    let region = FakeRegion::start("east", 2, &[]);
    let table = client(&region).await.table("t");
    table.put("a", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
    let before = {
        let mut state = region.state.lock();
        state.reject_forwarding = true;
        state.tablets[0].leader = 1;
        state.routings
    };
    table.put("b", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
    let writer = table.writer(WriterOptions::default());
    region.state.lock().tablets[0].leader = 0;
    writer
        .write(RowMutation::new("c").put("m", "q", Timestamp::from_micros(7), "v"))
        .await
        .unwrap()
        .await
        .unwrap();
    let state = region.state.lock();
    assert!(state.routings >= before + 2, "{} lookups", state.routings);
    assert_eq!(state.rows.len(), 3);
}

#[tokio::test]
async fn an_unknown_family_is_looked_up_once_and_then_an_error() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("t");
    let writer = table.writer(WriterOptions::default());
    table.put("a", "m", "q", Timestamp::from_micros(7), "v").await.unwrap();
    let routings = region.state.lock().routings;
    let error = table
        .put("a", "late", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::InvalidArgument, Reason::FamilyNotFound)
    );
    assert_eq!(region.state.lock().routings, routings + 1);
    let ticket = writer
        .write(RowMutation::new("a").put("late", "q", Timestamp::from_micros(7), "v"))
        .await
        .unwrap();
    let error = ticket.await.unwrap_err();
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::InvalidArgument, Reason::FamilyNotFound)
    );
    assert!(error.action().contains("table alter"), "{error}");
    region.state.lock().families.push("late".to_owned());
    table
        .put("a", "late", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap();
    writer
        .write(RowMutation::new("b").put("late", "q", Timestamp::from_micros(7), "v"))
        .await
        .unwrap()
        .await
        .unwrap();
}

#[tokio::test]
async fn writes_find_a_recreated_table() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("t");
    let writer = table.writer(WriterOptions::default());
    let row = |row: &str| RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), "v");
    table.mutate_row(row("a")).await.unwrap();
    region.recreate();
    table.mutate_row(row("b")).await.unwrap();
    writer.write(row("c")).await.unwrap().await.unwrap();
    region.recreate();
    writer.write(row("d")).await.unwrap().await.unwrap();
    assert_eq!(region.value("d", "q", 7), Some(b"v".to_vec()));
}

#[tokio::test]
async fn a_lost_response_is_an_unknown_outcome_only_for_non_idempotent_writes() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("t");
    let writer = table.writer(WriterOptions::default());
    let once = || RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "v");
    let idempotent = || RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v");
    let next = |fault| region.state.lock().faults.push_back(fault);

    next(Fault::Lost);
    let error = table.mutate_row(once()).await.unwrap_err();
    assert!(
        error.is_unknown_outcome() && error.node() == region.addresses()[0],
        "{error:?}"
    );
    assert!(std::error::Error::source(&error).is_some(), "the cause is kept");
    next(Fault::Lost);
    let error = writer.write(once()).await.unwrap().await.unwrap_err();
    assert!(error.is_unknown_outcome(), "{error:?}");
    assert!(writer.flush().await.is_err(), "a flush reports it too");
    next(Fault::Lost);
    assert!(
        table
            .mutate_row(RowMutation::new("a").delete_column("m", "q"))
            .await
            .unwrap_err()
            .is_unknown_outcome()
    );

    for fault in [Fault::Lost, Fault::Reject("BUSY"), Fault::Reject("UNKNOWN_OUTCOME")] {
        next(fault);
        table.mutate_row(idempotent()).await.unwrap();
        next(fault);
        writer.write(idempotent()).await.unwrap().await.unwrap();
    }
    for fault in [Fault::Reject("BUSY"), Fault::Reject("NOT_LEADER")] {
        next(fault);
        table.mutate_row(once()).await.unwrap();
        next(fault);
        writer.write(once()).await.unwrap().await.unwrap();
    }
    writer.flush().await.unwrap();
}

#[tokio::test]
async fn an_invalid_row_does_not_fail_its_batch() {
    let region = FakeRegion::start("east", 1, &[]);
    region.state.lock().poison.push(b"bad".to_vec());
    let writer = client(&region).await.table("t").writer(WriterOptions::default());
    let write = |row: &str| writer.write(RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), "v"));
    let (good, bad, empty, later) = (
        write("a").await.unwrap(),
        write("bad").await.unwrap(),
        write("").await.unwrap(),
        write("bad").await.unwrap(),
    );
    good.await.unwrap();
    assert_eq!(bad.await.unwrap_err().reason(), Reason::RowTooLarge);
    assert_eq!(later.await.unwrap_err().reason(), Reason::RowTooLarge);
    assert_eq!(empty.await.unwrap_err().reason(), Reason::RowInvalid);
    assert!(writer.close().await.is_err());
}

#[tokio::test]
async fn each_clone_of_a_writer_sees_an_error_once() {
    let region = FakeRegion::start("east", 1, &[]);
    region.state.lock().poison.push(b"bad".to_vec());
    let writer = client(&region).await.table("t").writer(WriterOptions::default());
    let other = writer.clone();
    let bad = RowMutation::new("bad").put("m", "q", Timestamp::from_micros(7), "v");
    let _ticket = writer.write(bad).await.unwrap();
    assert_eq!(other.flush().await.unwrap_err().reason(), Reason::RowTooLarge);
    assert_eq!(writer.flush().await.unwrap_err().reason(), Reason::RowTooLarge);
    for observer in [&writer, &other, &writer.clone()] {
        observer.flush().await.unwrap();
    }
}

#[tokio::test]
async fn a_flood_of_invalid_rows_is_counted_and_displaces_no_other_failure() {
    let region = FakeRegion::start("east", 1, &[]);
    region.state.lock().poison.push(b"bad".to_vec());
    let table = client(&region).await.table("t");
    let writer = table.writer(WriterOptions::default().buffer_bytes_max(1 << 10));
    let other = writer.clone();
    let put = |row, family| RowMutation::new(row).put(family, "q", Timestamp::from_micros(7), "v");
    for _ in 0..100 {
        writer.write(put("bad", "m")).await.unwrap();
    }
    writer.write(put("good", "missing")).await.unwrap();
    let error = writer.flush().await.unwrap_err();
    assert!(
        error.to_string().ends_with("1 FAMILY_NOT_FOUND, 100 ROW_TOO_LARGE"),
        "{error}"
    );
    let failed = error.failed_writes().unwrap();
    assert!(!error.is_invalid_input() && failed.omitted() > 50);
    assert!(
        failed
            .mutations
            .iter()
            .any(|write| write.mutation == put("good", "missing"))
    );
    assert_eq!(other.flush().await.unwrap_err().failed_writes().unwrap().omitted(), 101);

    let results = table.mutate_rows(&[put("bad", "m"), put("good", "missing")]).await;
    assert_eq!(results.into_result().unwrap_err().reason(), Reason::FamilyNotFound);
}

#[tokio::test]
async fn a_missing_table_is_an_error_and_nothing_hangs() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("missing");
    assert_eq!(
        table
            .put("a", "m", "q", Timestamp::from_micros(7), "v")
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::NotFound
    );
    let writer = table.writer(WriterOptions::default());
    for row in ["a", "a", "b"] {
        let ticket = writer
            .write(RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), "v"))
            .await
            .unwrap();
        assert_eq!(ticket.await.unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert!(writer.close().await.is_err());
}

/// A caller that waited for another's routing lookup may have seen the table created since that lookup began.
#[tokio::test]
async fn table_not_found_is_not_shared_between_callers() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("missing");
    let (one, other) = tokio::join!(table.get("a"), table.get("a"));
    assert!(one.is_err() && other.is_err());
    // Each read looks up the routing twice: to group its keys, and for the request itself.
    assert_eq!(region.state.lock().routings, 4);
}

#[tokio::test]
async fn a_request_id_is_kept_over_retries() {
    let region = FakeRegion::start("east", 1, &[]);
    let table = client(&region).await.table("t");
    region
        .state
        .lock()
        .request_id_faults
        .extend([Fault::Lost, Fault::Reject("BUSY"), Fault::Lost]);
    let rule = || {
        vec![Rule::Increment {
            family: "m".into(),
            qualifier: "n".into(),
            by: 1,
        }]
    };
    table.read_modify_write("a", rule()).await.unwrap();
    table.read_modify_write("a", rule()).await.unwrap();
    let request_ids = region.state.lock().request_ids.clone();
    assert_eq!(request_ids.len(), 5);
    assert!(
        request_ids[..4]
            .iter()
            .all(|request_id| *request_id == request_ids[0] && request_id.len() == 16)
    );
    assert_ne!(request_ids[4], request_ids[0], "another call, another request ID");
}

#[tokio::test]
async fn writes_end_by_their_deadline_and_a_dropped_writer_finishes() {
    let mut region = FakeRegion::start("east", 1, &[]);
    let retry = quick().deadline(Duration::from_secs(3));
    let client = Client::connect(options(&[&region]).retry(retry).build().unwrap())
        .await
        .unwrap();
    let table = client.table("t");
    let writer = table.writer(WriterOptions::default());
    let kept = writer
        .write(RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v"))
        .await
        .unwrap();
    drop(writer);
    kept.await.unwrap();
    region.kill(0);
    let error = table
        .put("a", "m", "q", Timestamp::from_micros(7), "v")
        .await
        .unwrap_err();
    // The first attempt may have used the connection just as it broke.
    assert!(
        matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::UnknownOutcome),
        "{error:?}"
    );
    // Backoffs of at least 25 ms allow about 120 attempts before the deadline. A slower machine makes fewer.
    assert!((2..200).contains(&error.attempts()), "{error:?}");
    let writer = table.writer(WriterOptions::default());
    let ticket = writer
        .write(RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v"))
        .await
        .unwrap();
    let error = without_hanging(ticket).await.unwrap_err();
    assert!(error.attempts() < 200, "{error:?}");
}

/// A host that loses power closes no connections. Requests must move to the new leader without waiting for a timeout.
#[tokio::test]
async fn requests_to_a_silent_leader_move_to_its_successor() {
    let region = FakeRegion::start("east", 3, &[]);
    let table = client_without_timeouts(&region).await.table("t");
    let writer = table.writer(WriterOptions::default());
    table
        .put("a", "m", "q", Timestamp::from_micros(7), "before")
        .await
        .unwrap();
    region.state.lock().silent = Some(0);
    let batched = writer
        .write(RowMutation::new("b").put("m", "q", Timestamp::from_micros(7), "after"))
        .await
        .unwrap();
    let once = RowMutation::new("c").put("m", "q", SERVER_TIMESTAMP, "v");
    let election = async {
        eventually("all three writes are in flight", || region.state.lock().writes[&0] >= 4).await;
        // Until the election ends, the other nodes still report the silent leader.
        let routings = region.state.lock().routings;
        eventually("the client checks the leader", || {
            region.state.lock().routings > routings
        })
        .await;
        region.state.lock().tablets[0].leader = 1;
    };
    let put = table.put("a", "m", "q", Timestamp::from_micros(7), "after");
    let all = async { tokio::join!(put, batched, table.mutate_row(once), election) };
    let (put, batched, once, ()) = without_hanging(all).await;
    put.unwrap();
    batched.unwrap();
    // The non-idempotent write is not retried.
    assert_eq!(once.unwrap_err().kind(), ErrorKind::UnknownOutcome);
    for row in ["a", "b"] {
        assert_eq!(region.value(row, "q", 7), Some(b"after".to_vec()));
    }
}

#[tokio::test]
async fn the_deadline_bounds_an_in_flight_batch() {
    let region = FakeRegion::start("east", 1, &[]);
    let retry = quick().deadline(Duration::from_secs(3));
    let options = options(&[&region]).request_timeout(NEVER).retry(retry).build().unwrap();
    let client = Client::connect(options).await.unwrap();
    region.gate.send_replace(false);
    let writer = client.table("t").writer(WriterOptions::default());
    let put = RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v");
    let ticket = writer.write(put).await.unwrap();
    assert!(without_hanging(ticket).await.unwrap_err().is_unknown_outcome());
}

/// The client keeps waiting for a slow leader as long as the other nodes confirm that it leads.
#[tokio::test]
async fn a_slow_leader_is_not_abandoned() {
    let region = FakeRegion::start("east", 3, &[]);
    let table = client_without_timeouts(&region).await.table("t");
    region.gate.send_replace(false);
    let once = RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, "v");
    let (once, ()) = tokio::join!(table.mutate_row(once), async {
        // The initial lookup and four leader checks, which together outlast the grace period of a replaced leader.
        eventually("the client checks the leader", || region.state.lock().routings >= 5).await;
        region.gate.send_replace(true);
    });
    once.unwrap();
    assert_eq!(region.state.lock().writes.values().sum::<usize>(), 1);
}

async fn client_without_timeouts(region: &FakeRegion) -> Client {
    let retry = quick().deadline(NEVER);
    let options = options(&[region]).request_timeout(NEVER).retry(retry);
    Client::connect(options.build().unwrap()).await.unwrap()
}

fn one_row_per_tablet(timestamp: i64) -> Vec<RowMutation> {
    let put = |row: char| RowMutation::new(row.to_string()).put("m", "q", Timestamp::from_micros(timestamp), "v");
    ('a'..='f').map(put).collect()
}

#[tokio::test]
async fn the_batches_for_one_node_share_a_request_and_are_retried_separately() {
    let region = FakeRegion::start("east", 2, &["b", "c", "d", "e", "f"]);
    region.state.lock().faults = [Fault::Reject("BUSY")].into();
    let table = client_without_timeouts(&region).await.table("t");
    table.mutate_rows(&one_row_per_tablet(7)).await.into_result().unwrap();
    let state = region.state.lock();
    assert_eq!(
        (state.write_streams, state.batch_request_ids.len(), state.log.len()),
        (2, 7, 6)
    );
    // The retry can arrive before the other node's request.
    assert!(state.batch_request_ids[1..].contains(&state.batch_request_ids[0]));
}

/// Writes one row to each tablet, and sends them together.
async fn write_together(region: &FakeRegion, timestamp: i64) -> Vec<tidemark_client::WriteTicket> {
    let writer = client_without_timeouts(region)
        .await
        .table("t")
        .writer(WriterOptions::default().linger(NEVER));
    let mut tickets = Vec::new();
    for row in one_row_per_tablet(timestamp) {
        tickets.push(writer.write(row).await.unwrap());
    }
    tokio::spawn(writer.close());
    tickets
}

#[tokio::test]
async fn a_stuck_tablet_does_not_hold_back_the_others_in_its_request() {
    let region = FakeRegion::start("east", 1, &["b", "c", "d", "e", "f"]);
    region.state.lock().stuck_row = Some(b"a".to_vec());
    for ticket in write_together(&region, 7).await.into_iter().skip(1) {
        without_hanging(ticket).await.unwrap();
    }
    let state = region.state.lock();
    assert_eq!((state.write_streams, state.log.len()), (1, 5));
}

#[tokio::test]
async fn a_broken_stream_leaves_its_unanswered_writes_unknown() {
    let region = FakeRegion::start("east", 1, &["b", "c", "d", "e", "f"]);
    region.state.lock().faults = [Fault::Lost; 6].into();
    for ticket in write_together(&region, SERVER_TIMESTAMP.as_micros()).await {
        assert!(without_hanging(ticket).await.unwrap_err().is_unknown_outcome());
    }
    assert_eq!(region.state.lock().write_streams, 1);
}
