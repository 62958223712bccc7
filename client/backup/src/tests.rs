//! Tests of the formats, the layers and pruning, over a location that the tests fill themselves.

mod immutable;
mod layers;
mod offline;
mod resume;
mod retention;

use crate::create::previous_backup;
use crate::index::{Count, Piece};
use crate::lease::{LEASE, Lease, PartRows};
use crate::manifest::{MANIFEST, Part, StoredFamily, encode_checked, open};
use crate::page::{Page, PageWriter, Replaced};
use crate::part::PartWriter;
use crate::prune::REMOVED_FIRST;
use crate::restore::{table_spec, temporary_name};
use crate::{Backup, BackupId, Manifest, RestoreOptions, Result, Retention, Source, State, Store};
use crate::{list, plan_prune, prune, select, verify};
use bytes::Bytes;
use object_store::memory::InMemory;
use proptest::collection::vec;
use proptest::prelude::{any, prop_assert_eq, proptest};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::blocks::{BlocksBuilder, PackedBlock};
use tidemark_base::cells::PackedCell;
use tidemark_base::{ColumnTypes, FamilyId, RowRange, TimestampRange, ValueType};
use tidemark_client::{Compression, Family, Layout};

/// Row, position of the family, qualifier and timestamp. Sorts in the order of a scan.
type Coordinate = (u8, usize, u8, Reverse<i64>);
type Cells = BTreeMap<Coordinate, u8>;

/// Their order differs from that of the names. The last family is not in the manifests, as if it had been dropped.
const FAMILY_IDS: [u32; 4] = [9, 3, 5, 1];
const LIMITED: usize = 1;
const EXPIRING: usize = 2;
/// Cells of that family have expired up to this timestamp.
const EXPIRED_THROUGH: i64 = 1;
const OBJECT: &str = "00000-00-000000.pages";

fn memory() -> Store {
    Store::new(Arc::new(InMemory::new()), "root".into(), "memory:///root")
}

fn choose_base<'a>(all: &'a [Backup], source: &Source, chain_max: usize) -> Option<&'a Manifest> {
    crate::create::choose_base(previous_backup(all, source), chain_max, &mut Vec::new())
}

fn lease(manifest: &Manifest) -> Lease {
    Lease {
        source: manifest.source.clone(),
        sequence: manifest.sequence,
        chain: manifest.chain.clone(),
        previous: manifest.chain.last().cloned(),
        parts: vec![PartRows(RowRange::all())],
        released: false,
    }
}

async fn write_lease(store: &Store, manifest: &Manifest, released: bool) {
    let lease = Lease {
        released,
        ..lease(manifest)
    };
    store
        .put(&manifest.id, LEASE, encode_checked(&lease).unwrap())
        .await
        .unwrap();
}

fn manifest(started_ms: i64, chain: &[&Manifest]) -> Manifest {
    let limited = Family::new("b").max_versions(2);
    let expiring = Family::new("c").ttl(Duration::from_millis(1));
    let families = [Family::new("a"), limited, expiring];
    let families = FAMILY_IDS.iter().zip(&families);
    Manifest {
        id: BackupId::new("t", started_ms),
        source: Source {
            cluster: "test".into(),
            region: "east".into(),
            table: "t".into(),
            history: "1".into(),
        },
        sequence: started_ms as u64,
        line: 1,
        chain: chain.iter().map(|earlier| earlier.id.clone()).collect(),
        partial: None,
        finished_ms: started_ms,
        cells: 0,
        bytes: 0,
        files: 0,
        max_future_ms: 0,
        millisecond_precision: false,
        settings: None,
        families: families.map(|(id, family)| StoredFamily::new(*id, family)).collect(),
        parts: Vec::new(),
        as_of_micros: None,
    }
}

fn ranges(splits: &BTreeSet<u8>) -> Vec<RowRange> {
    let keys = || splits.iter().map(|key| Bytes::from(vec![*key]));
    let starts = [Bytes::new()].into_iter().chain(keys());
    let bounds = starts.zip(keys().map(Some).chain([None]));
    bounds.map(|(start, end)| RowRange { start, end }).collect()
}

/// Qualifier 1 goes into blocks, whose data is a timestamp and a value for each cell.
fn page(cells: &[(Coordinate, u8)]) -> (PageWriter, Bytes) {
    let (mut writer, mut blocks) = (PageWriter::default(), BlocksBuilder::default());
    for column in cells.chunk_by(|(a, _), (b, _)| (a.0, a.1, a.2, a.3.0 / 2) == (b.0, b.1, b.2, b.3.0 / 2)) {
        let (row, family, qualifier, Reverse(to)) = column[0].0;
        let (row, family) = (&[row], FamilyId(FAMILY_IDS[family]));
        if qualifier == 1 {
            let data: Vec<u8> = column.iter().flat_map(|(key, value)| [key.3.0 as u8, *value]).collect();
            let from = column[column.len() - 1].0.3.0;
            blocks.push(PackedBlock {
                row,
                family,
                timestamps: TimestampRange { from, to },
                cells: column.len() as u64,
                data: &data,
            });
            continue;
        }
        for &((.., Reverse(timestamp)), value) in column {
            writer.push(PackedCell {
                row,
                family,
                qualifier: &[qualifier],
                timestamp,
                value: &[value],
            });
        }
    }
    (writer, blocks.finish())
}

fn piece(rows: RowRange, full: bool) -> Piece {
    Piece {
        rows,
        full,
        replaces: false,
        expiry_micros: 1_000 + EXPIRED_THROUGH,
        cells: 0,
        count: Count {
            from: i64::MIN,
            cells: 1,
            is_lower_bound: false,
        },
        pages: Vec::new(),
    }
}

/// What a test writes as one piece.
struct Contents {
    rows: RowRange,
    is_full: bool,
    cells: Cells,
}

impl Contents {
    fn full(rows: RowRange, cells: Cells) -> Contents {
        Contents {
            rows,
            is_full: true,
            cells,
        }
    }
}

async fn write_piece(writer: &mut PartWriter<'_>, replaced: &Replaced, contents: Contents, mark: u64) {
    let Contents { rows, is_full, cells } = contents;
    // A piece of one row gets small pages, which cut its columns as those of a large row do.
    let is_one_row = matches!((&rows.start[..], rows.end.as_deref()), ([start], Some([end])) if start + 1 == *end);
    let cells = Vec::from_iter(cells);
    let mut piece = piece(rows, is_full);
    let pages = cells.chunks(if is_one_row { 3 } else { usize::MAX });
    for cells in pages.chain((cells.is_empty() && !replaced.is_empty()).then_some(&[][..])) {
        let (page, mut blocks) = page(cells);
        // Every third run keeps the blocks in the pieces, as older backups do. A day has two timestamps.
        if mark % 3 != 2 {
            let day_end = |block: &PackedBlock<'_>| block.timestamps.to / 2 * 2 + 2;
            writer.push_blocks(&std::mem::take(&mut blocks), day_end).await.unwrap();
        }
        if page.cells > 0 || !blocks.is_empty() || !replaced.is_empty() {
            let page = page.finish(replaced, &blocks).unwrap();
            piece.pages.push(writer.push_page(page).await.unwrap());
        }
    }
    piece.replaces = !replaced.is_empty();
    writer.push_piece(piece, Some(tidemark_client::BackupMark([mark; 3])), false);
}

async fn finish_part(manifest: &mut Manifest, writer: PartWriter<'_>, rows: RowRange) {
    let (file, index) = writer.finish().await.unwrap();
    manifest.files += index.objects.len() as u64 + 1;
    manifest.bytes += index.objects.values().sum::<u64>() + file.bytes;
    manifest.parts.push(Part {
        rows,
        index: file,
        table_cells: index.table_cells(),
        spans: index.spans,
    });
}

/// Writes a backup with one part.
async fn write(store: &Store, manifest: &mut Manifest, replaced: &Replaced, mut contents: Vec<Contents>) {
    write_lease(store, manifest, true).await;
    let id = manifest.id.clone();
    let mut writer = PartWriter::new(store, &id, 0, u64::MAX);
    if contents.is_empty() {
        contents.push(Contents::full(RowRange::all(), Cells::new()));
    }
    for piece in contents {
        write_piece(&mut writer, replaced, piece, 0).await;
    }
    finish_part(manifest, writer, RowRange::all()).await;
    store
        .put(&id, MANIFEST, encode_checked(&*manifest).unwrap())
        .await
        .unwrap();
}

async fn small_backup(store: &Store, started_ms: i64, chain: &[&Manifest]) -> Manifest {
    with_one_cell(store, manifest(started_ms, chain)).await
}

async fn with_one_cell(store: &Store, mut manifest: Manifest) -> Manifest {
    let piece = Contents {
        rows: RowRange::all(),
        is_full: manifest.chain.is_empty(),
        cells: Cells::from([((1, 0, 0, Reverse(5)), 7)]),
    };
    write(store, &mut manifest, &Replaced::default(), vec![piece]).await;
    manifest
}

proptest! {
    #[test]
    fn pages_round_trip(
        cells in vec((vec(0..2u8, 1..4), 0..3u32, vec(0..2u8, 0..2), any::<i64>(), vec(any::<u8>(), 0..9)), 0..30),
    ) {
        let mut writer = PageWriter::default();
        for (row, family, qualifier, timestamp, value) in &cells {
            writer.push(PackedCell { row, family: FamilyId(*family), qualifier, timestamp: *timestamp, value });
        }
        let mut page = Page::open(&writer.finish(&Replaced::default(), &[]).unwrap()).unwrap().cells;
        let mut read = Vec::new();
        while page.advance().unwrap() {
            read.push((page.row.clone(), page.family, page.qualifier.clone(), page.timestamp, page.value.to_vec()));
        }
        prop_assert_eq!(read, cells);
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic(streams in vec(vec(0..9u8, 0..20), 4), text in ".{0,60}") {
        let mut bytes = vec![b'B', 2, 0, 0];
        for stream in &streams {
            tidemark_base::codec::put_slice(&mut bytes, stream);
        }
        if let Ok(mut page) = Page::open(&zstd::bulk::compress(&bytes, 1).unwrap()) {
 while page.cells.advance() == Ok(true) {}
 }
        assert!(Page::open(&bytes).is_err() && open::<Manifest>(&bytes).is_err());
        assert!(format!("t-{text}-0").parse::<BackupId>().is_err());
    }
}

#[test]
fn golden() {
    let mut writer = PageWriter::default();
    for (timestamp, value) in [(5, b"x"), (3, b"y")] {
        writer.push(PackedCell {
            row: b"r",
            family: FamilyId(7),
            qualifier: b"q",
            timestamp,
            value,
        });
    }
    let mut blocks = BlocksBuilder::default();
    blocks.push(PackedBlock {
        row: b"s",
        family: FamilyId(8),
        timestamps: TimestampRange { from: 3, to: 5 },
        cells: 2,
        data: b"z",
    });
    let block = [18, 1, b's', 8, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 2, 2, 1, b'z'];
    let page = zstd::bulk::decompress(&writer.finish(&Replaced::default(), &blocks.finish()).unwrap(), 100).unwrap();
    let structure = [13, 7, 0, 1, b'r', 7, 0, 0, 0, 1, b'q', 1, 0, 1];
    assert_eq!(
        page,
        [
            &[b'B', 2, 0, 0][..],
            &structure[..],
            &[2, 10, 3, 2, b'x', b'y'][..],
            &block[..]
        ]
        .concat()
    );

    let json = concat!(
        r#"{"id":"a-b-20260101T020000.007Z-00beef","source":{"cluster":"c","region":"r","table":"a-b","history":"h"},"#,
        r#""sequence":5,"line":4,"chain":[],"finished_ms":1,"cells":2,"bytes":3,"files":4,"max_future_ms":6,"#,
        r#""families":[{"id":7,"name":"m","ttl_ms":8,"max_versions":null,"compression":"zstd","block_ms":9,"#,
        r#""value_type":"float64","column_types":{"ff":"bool"}}],"parts":[{"rows":["",null],"#,
        r#""index":{"name":"i","bytes":1,"checksum":"0"},"table_cells":9,"#,
        r#""spans":[{"rows":["","6d"],"mark":[1,2,3]}]}]}"#
    );
    let manifest: Manifest = serde_json::from_str(json).unwrap();
    assert_eq!(serde_json::to_string(&manifest).unwrap(), json);
    assert_eq!(
        (manifest.id.table(), manifest.id.started_ms()),
        ("a-b", 1_767_232_800_007)
    );
    let family = Family::new("m")
        .ttl(Duration::from_millis(8))
        .compression(Compression::Zstd)
        .layout(Layout::Series {
            block: Some(Duration::from_millis(9)),
        })
        .types(ColumnTypes::all(ValueType::Float64).with([0xff_u8], ValueType::Bool));
    assert_eq!(manifest.families, [StoredFamily::new(7, &family)]);
    assert_eq!(manifest.families[0].settings(), Some(family));
    let (rows, mark) = manifest.mark(&RowRange::all());
    assert!(rows.end == Some("m".into()) && mark.is_some() && manifest.mark(&RowRange::row(b"z")).1.is_none());
}

async fn states(store: &Store) -> Vec<State> {
    let backups = list(store, None).await.unwrap();
    backups.into_iter().map(|backup| backup.state).collect()
}

#[tokio::test]
async fn every_damaged_or_missing_file_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().to_str().unwrap()).unwrap();
    let full = small_backup(&store, 1, &[]).await;
    let newest = small_backup(&store, 2, &[&full]).await;
    let emptied = BackupId::new("t", 3).to_string();
    std::fs::create_dir(directory.path().join(emptied)).unwrap();
    for name in [OBJECT, "00000.index", MANIFEST] {
        let path = directory.path().join(full.id.to_string()).join(name);
        let intact = std::fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        *flipped.last_mut().unwrap() ^= 1;
        for damaged in [Some(flipped), Some(intact[1..].to_vec()), None] {
            match damaged {
                Some(bytes) => std::fs::write(&path, bytes).unwrap(),
                None => std::fs::remove_file(&path).unwrap(),
            }
            let all = list(&store, None).await.unwrap();
            let chosen = select(&store, &all, None, None).unwrap();
            let verified = verify(&store, &all, &[chosen], 2, &|_| {}).await.unwrap();
            assert_eq!(
                (&verified[0].id, verified[0].problems.len()),
                (&newest.id, 1),
                "{verified:?}"
            );
            assert!(verified[0].problems[0].contains(path.to_str().unwrap()), "{verified:?}");
        }
        let all = list(&store, None).await.unwrap();
        assert!(all[1].complete().is_err());
        assert_eq!(choose_base(&all, &full.source, 9), None);
        std::fs::write(&path, intact).unwrap();
        assert_eq!(states(&store).await, [State::Complete, State::Complete]);
    }
}

#[tokio::test]
async fn a_chain_is_bounded_and_stays_with_one_table() {
    let store = memory();
    let full = small_backup(&store, 1, &[]).await;
    let newest = small_backup(&store, 2, &[&full]).await;
    let all = list(&store, Some("t")).await.unwrap();
    let base = |source: &Source, chain_max| choose_base(&all, source, chain_max);
    let recreated = Source {
        history: "2".into(),
        ..full.source.clone()
    };
    assert_eq!(base(&full.source, 3), Some(&newest));
    assert_eq!((base(&full.source, 2), base(&recreated, 3)), (None, None));
}

#[tokio::test]
async fn prune_keeps_chains_and_running_backups() {
    let store = memory();
    let unused = small_backup(&store, 1, &[]).await;
    let base_of_running = small_backup(&store, 2, &[]).await;
    let full = small_backup(&store, 3, &[]).await;
    let newest = small_backup(&store, 4, &[&full]).await;
    let (running, failed) = (manifest(5, &[&base_of_running]), manifest(6, &[&unused]));
    write_lease(&store, &running, false).await;
    write_lease(&store, &failed, true).await;
    let (running, failed, abandoned) = (running.id, failed.id, BackupId::new("t", 7));
    store.put(&abandoned, OBJECT, vec![0]).await.unwrap();
    assert_eq!(
        states(&store).await[4..],
        [State::Running, State::Incomplete, State::Incomplete]
    );

    let all = list(&store, None).await.unwrap();
    assert_eq!(select(&store, &all, None, None).unwrap().id, newest.id);
    for id in [&running, &base_of_running.id, &full.id] {
        assert!(
            plan_prune(&all, &Retention::AllExcept(vec![id.clone()])).is_err(),
            "{id}"
        );
    }
    let retention = Retention::Policy {
        newest: 0,
        since_ms: Some(100),
    };
    let plan = plan_prune(&all, &retention).unwrap();
    assert_eq!(
        (&plan.relies_on[..], plan.emptied.len()),
        (std::slice::from_ref(&newest.id), 0)
    );
    let removed = prune(&store, None, &retention, &plan, &|_| {}).await.unwrap().removed;
    assert_eq!(removed, [abandoned, failed, unused.id]);
    assert_eq!(
        store.ids().await.unwrap(),
        [base_of_running.id, full.id, newest.id, running]
    );
}

#[test]
fn neither_a_damaged_backup_nor_another_table_displaces_the_last_good_one() {
    let backup = |started_ms, history: u8, state| {
        let mut manifest = manifest(started_ms, &[]);
        manifest.source.history = history.to_string();
        Backup {
            id: manifest.id.clone(),
            state,
            source: Some(manifest.source.clone()),
            sequence: manifest.sequence,
            is_being_restored: false,
            manifest: Some(manifest),
            chain: Vec::new(),
        }
    };
    let damaged = State::Damaged {
        file: "f".into(),
        problem: "is missing".into(),
    };
    let all = [
        backup(1, 1, State::Complete),
        backup(2, 1, damaged),
        backup(3, 2, State::Complete),
    ];
    let retention = Retention::Policy {
        newest: 1,
        since_ms: None,
    };
    assert!(plan_prune(&all, &retention).unwrap().remove.is_empty());
    let named = plan_prune(&all, &Retention::AllExcept(vec![all[0].id.clone()])).unwrap();
    assert_eq!((named.remove.len(), named.emptied.len()), (1, 1));
    assert!(select(&memory(), &all[..2], None, None).unwrap().complete().is_err());
}

#[tokio::test]
async fn a_partial_backup_is_no_base_no_default_and_displaces_nothing() {
    let store = memory();
    let good = small_backup(&store, 1, &[]).await;
    let mut partial = manifest(2, &[]);
    partial.partial = Some("it lacks data".into());
    write(&store, &mut partial, &Replaced::default(), Vec::new()).await;
    assert_eq!(states(&store).await, [State::Complete, State::Partial]);

    let all = list(&store, None).await.unwrap();
    assert_eq!(choose_base(&all, &good.source, 9), None);
    let chosen = |id| select(&store, &all, id, None).unwrap().complete().unwrap();
    assert_eq!((chosen(None), chosen(Some(&partial.id))), (&good, &partial));
    let retention = Retention::Policy {
        newest: 1,
        since_ms: None,
    };
    assert!(plan_prune(&all, &retention).unwrap().remove.is_empty());
    small_backup(&store, 3, &[]).await;
    let plan = plan_prune(&list(&store, None).await.unwrap(), &retention).unwrap();
    assert_eq!(plan.remove, [partial.id.clone(), good.id.clone()]);
}

#[tokio::test]
async fn a_restore_does_not_choose_between_regions() {
    let store = memory();
    let east = small_backup(&store, 1, &[]).await;
    let mut west = manifest(2, &[]);
    west.source.region = "west".into();
    write(&store, &mut west, &Replaced::default(), Vec::new()).await;
    let all = list(&store, None).await.unwrap();
    let chosen = |id, region| select(&store, &all, id, region).map(|backup| &backup.id);
    assert!(chosen(None, None).unwrap_err().action().contains("--source-region"));
    assert_eq!(chosen(None, Some("east")).unwrap(), &east.id);
    assert_eq!(chosen(Some(&west.id), None).unwrap(), &west.id);
    assert!(chosen(None, Some("north")).is_err());
}

#[tokio::test]
async fn an_interrupted_prune_leaves_no_running_backup() {
    let store = memory();
    let manifest = small_backup(&store, 1, &[]).await;
    write_lease(&store, &manifest, false).await;
    for (name, state) in REMOVED_FIRST.into_iter().zip([State::Complete, State::Incomplete]) {
        store.delete(&manifest.id, vec![name.to_owned()]).await.unwrap();
        assert_eq!(states(&store).await, [state]);
    }
}

fn restore_options() -> RestoreOptions {
    RestoreOptions {
        table: "new".into(),
        rows: vec![RowRange::all()],
        timestamps: tidemark_client::TimestampRange::ALL,
        without_ttl: false,
        newest_first: false,
        tablets_max: None,
        parallel: 1,
    }
}

#[tokio::test]
async fn a_restore_can_thin_out_the_splits_and_lift_the_ttl() {
    let store = memory();
    let mut manifest = small_backup(&store, 1, &[]).await;
    let part = manifest.parts[0].clone();
    let parts = ranges(&(1..6).collect()).into_iter();
    manifest.parts = parts.map(|rows| Part { rows, ..part.clone() }).collect();
    let spec = |tablets_max, without_ttl, rows| {
        let options = RestoreOptions {
            without_ttl,
            tablets_max,
            rows,
            ..restore_options()
        };
        let spec = table_spec(&store, &manifest, &options, "new".into()).unwrap();
        (spec.split_at.concat(), spec.families[EXPIRING].ttl.is_some())
    };
    assert_eq!(spec(None, false, vec![RowRange::all()]), (vec![1, 2, 3, 4, 5], true));
    assert_eq!(spec(Some(3), true, vec![RowRange::all()]), (vec![2, 4], false));
    let middle = ranges(&[2, 5].into()).remove(1);
    assert_eq!(spec(None, false, vec![middle]), (vec![3, 4], true));
    let named = [&[1][..], &[1, 7], &[4], &[4, 7]].map(RowRange::row);
    assert_eq!(spec(None, false, named.to_vec()), (vec![4], true));
}

#[test]
fn no_error_repeats_a_secret_in_a_url() {
    for url in [
        "s3://KEY:SECRET@bucket/prefix",
        "s3://KEY:SECRET/with/slashes@bucket",
        "s3:/KEY:SECRET@bucket",
        "s3://bucket/prefix#key=SECRET",
        "ftp://user:SECRET@host",
        "az://container/prefix?sig=SECRET",
    ] {
        let error = Store::open(url).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("SECRET@") && !error.to_string().contains("=SECRET"));
        assert!(error.to_string().contains("password or a query"), "{error}");
    }
}

#[tokio::test]
async fn a_manifest_that_lacks_a_part_is_damaged() {
    let (store, mut manifest) = (memory(), manifest(1, &[]));
    write(&store, &mut manifest, &Replaced::default(), Vec::new()).await;
    assert!(Manifest::load(&store, &manifest.id).await.is_ok());
    manifest.parts[0].rows.end = Some("m".into());
    let other = memory();
    other
        .put(&manifest.id, MANIFEST, encode_checked(&manifest).unwrap())
        .await
        .unwrap();
    let error = Manifest::load(&other, &manifest.id).await.unwrap_err();
    assert!(error.to_string().contains("does not cover"), "{error}");
}
