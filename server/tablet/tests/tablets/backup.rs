//! INV-83: the pages that backups are made of.

use crate::support::*;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::cells::for_each_cell;
use tidemark_base::schema::Layout;
use tidemark_base::{BatchBuilder, Reason, RowRange, Scope, TimestampRange};
use tidemark_tablet::{BackupMark, BackupPage, BackupPageRequest};

static NEXT_BACKUP: AtomicU64 = AtomicU64::new(1);

fn request(start: &'static str) -> BackupPageRequest {
    BackupPageRequest {
        rows: RowRange {
            start: start.into(),
            end: None,
        },
        revision: 1,
        backup: NEXT_BACKUP.fetch_add(1, Ordering::Relaxed),
        since: None,
        full: false,
        previous: None,
        inside: None,
        as_of: None,
    }
}

/// The first bytes of the row and the value, with the timestamp.
fn cells(page: &BackupPage) -> Vec<(u8, i64, u8)> {
    let mut cells = Vec::new();
    for_each_cell(&page.cells, |cell| {
        cells.push((cell.row[0], cell.timestamp, cell.value[0]))
    })
    .unwrap();
    cells
}

#[tokio::test(start_paused = true)]
async fn a_page_has_the_new_cells_and_the_whole_rows_that_had_a_delete() {
    let mut cluster = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    for (row, timestamp) in [("a", 5), ("b", 5), ("b", 6), ("c", 5)] {
        write_with_retry(&cluster, put(row, timestamp, "1")).await;
    }
    let tablet = cluster.leader().await;
    tablet.read_index().await.unwrap();
    let full = tablet.read_backup_page(request(""), ()).await.unwrap();
    assert_eq!((cells(&full).len(), full.replaced_ranges.len()), (4, 1));

    let mut delete = BatchBuilder::new();
    delete.begin_row(b"b").unwrap();
    delete.delete(Scope::Row, TimestampRange::one(6)).unwrap();
    delete.end_row().unwrap();
    write_with_retry(&cluster, delete.finish().unwrap()).await;
    write_with_retry(&cluster, put("a", 1, "2")).await;
    let mut next = BackupPageRequest {
        since: full.mark,
        ..request("")
    };
    let changes = tablet.read_backup_page(next.clone(), ()).await.unwrap();
    assert_eq!(cells(&changes), [(b'a', 1, b'2'), (b'b', 5, b'1')]);
    assert_eq!((changes.replaced_buckets.len(), changes.replaced_ranges.len()), (1, 0));

    assert_eq!((changes.visible_cells, changes.diverged), (4, false));

    // The earlier backup lacks the cells that its clock, which was ahead, took for expired.
    next.since = full.mark.map(|mark| BackupMark {
        now_micros: i64::MAX,
        ..mark
    });
    let other = tablet.read_backup_page(next.clone(), ()).await.unwrap();
    assert_eq!((cells(&other).len(), other.replaced_ranges), (4, vec![RowRange::all()]));
    next.revision = 2;
    let early = tablet.read_backup_page(next, ()).await;
    assert_eq!(early.unwrap_err().reason(), Reason::TabletBehind);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_tablet_accepts_a_mark_only_if_it_has_recorded_all_its_pages() {
    // INV-92. The second cluster stands for the first after a rollback to between the two pages of a backup.
    let mut lost = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    let mut rolled_back = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    let (first, mut marks) = (request(""), Vec::new());
    for cluster in [&lost, &rolled_back] {
        write_with_retry(cluster, put("a", 1, "1")).await;
        marks.push(
            cluster
                .leader()
                .await
                .read_backup_page(first.clone(), ())
                .await
                .unwrap()
                .mark,
        );
    }
    for timestamp in 0..5 {
        write_with_retry(&lost, put("b", timestamp, "1")).await;
    }
    let second = BackupPageRequest {
        previous: marks[0],
        ..request("b")
    };
    let mark = lost.leader().await.read_backup_page(second, ()).await.unwrap().mark;
    assert_eq!(mark.unwrap().record.backup, first.backup);

    // Its log and its clock pass those of the mark.
    for _ in 0..20 {
        write_with_retry(&rolled_back, put("c", 1, "1")).await;
    }
    let tablet = rolled_back.leader().await;
    let next = BackupPageRequest {
        since: mark,
        previous: mark,
        ..request("")
    };
    let page = tablet.read_backup_page(next.clone(), ()).await.unwrap();
    assert_eq!((page.diverged, cells(&page).len()), (true, 2));
    assert_eq!(
        (page.replaced_ranges, page.mark.unwrap().record.backup),
        (vec![RowRange::all()], next.backup)
    );
    for (full, count) in [(false, 1), (true, 2)] {
        let next = BackupPageRequest {
            since: marks[1],
            full,
            ..request("")
        };
        let page = tablet.read_backup_page(next, ()).await.unwrap();
        assert_eq!((page.diverged, cells(&page).len()), (false, count));
    }
    lost.stop().await;
    rolled_back.stop().await;
}

#[tokio::test(start_paused = true)]
async fn all_pages_of_a_large_row_show_one_moment() {
    let mut cluster = Cluster::start_stable(1, schema(1, EAST, &[])).await;
    write_with_retry(&cluster, put("a", 1, "1")).await;
    for timestamp in 0..10 {
        write_with_retry(&cluster, put("b", timestamp, &"1".repeat(1 << 20))).await;
    }
    let tablet = cluster.leader().await;
    let first = tablet.read_backup_page(request(""), ()).await.unwrap();
    assert_eq!(
        (cells(&first), first.rows.end),
        (vec![(b'a', 1, b'1')], Some("b".into()))
    );

    assert_eq!(first.visible_cells, 1);

    let (mut next, mut read) = (request("b"), Vec::new());
    loop {
        let page = tablet.read_backup_page(next.clone(), ()).await.unwrap();
        assert_eq!(page.rows, RowRange::row(b"b"));
        read.extend(cells(&page));
        write_with_retry(&cluster, put("b", 0, "2")).await;
        assert_eq!(page.visible_cells, cells(&page).len() as u64);
        (next.inside, next.previous) = (page.inside, page.mark);
        if next.inside.is_none() {
            assert_eq!(page.replaced_ranges, [RowRange::row(b"b")]);
            break;
        }
    }
    assert_eq!(
        read,
        Vec::from_iter((0..10).rev().map(|timestamp| (b'b', timestamp, b'1')))
    );
    cluster.stop().await;
}

/// A page without a mark would make the next backup of its rows a full one.
#[tokio::test(start_paused = true)]
async fn a_leader_transfer_fails_a_page_instead_of_losing_its_mark() {
    let mut cluster = Cluster::start_stable(3, schema(1, EAST, &[])).await;
    write_with_retry(&cluster, put("a", 1, "1")).await;
    let old = cluster.leader().await;
    let first = old.read_backup_page(request(""), ()).await.unwrap();
    old.read_index().await.unwrap();
    old.group().transfer_leader(cluster.follower()).await.unwrap();
    // A first page records before it reads, and every page does afterwards.
    for previous in [None, first.mark] {
        let page = BackupPageRequest {
            previous,
            ..request("")
        };
        let failed = old.read_backup_page(page.clone(), ()).await;
        assert_eq!(failed.unwrap_err().reason(), Reason::NotLeader);
        let retried = cluster.leader().await.read_backup_page(page, ()).await;
        assert!(retried.unwrap().mark.is_some());
    }
    cluster.stop().await;
}

/// INV-131
#[tokio::test(start_paused = true)]
async fn a_page_of_series_waits_for_memory_and_writes_do_not() {
    let mut with_series = schema(1, EAST, &[]);
    with_series.families[0].layout = Layout::Series {
        block_micros: 3_600_000_000,
    };
    let mut cluster = Cluster::start_stable(1, with_series).await;
    write_with_retry(&cluster, put("a", 1, "1")).await;
    let tablet = cluster.leader().await;
    let all = [tablet.reserve_decoding().await, tablet.reserve_decoding().await];
    let mut page = std::pin::pin!(tablet.read_backup_page(request(""), ()));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut page).await.is_err());
    write_with_retry(&cluster, put("b", 1, "2")).await;
    drop(all);
    assert_eq!(page.await.unwrap().visible_cells, 2);
    cluster.stop().await;
}
