//! Pages stay small, and the work stays linear, for rows of any shape.

use super::{NOW, Store, family, request};
use arrow_flight::utils::batches_to_flight_data;
use std::sync::Arc;
use std::time::Instant;
use tidemark_arrow::layout::{Families, Form};
use tidemark_arrow::page::{Limits, Page, Position, Request, Selection};
use tidemark_base::aggregate::Counter;
use tidemark_base::{ColumnTypes, Reason, Result, RowRange, ValueType};
use tidemark_engine::RowReader;

const SECOND: i64 = 1_000_000;
const SMALL: Limits = Limits {
    batch_bytes: 32 << 10,
    page_bytes: 32 << 10,
    row_bytes: 64 << 10,
};

fn store(block_micros: Option<i64>, value_type: ValueType) -> Store {
    Store::new(vec![family("m", block_micros, ColumnTypes::all(value_type))])
}

fn qualifiers(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| format!("q{n:04}").into_bytes()).collect()
}

/// Writes a float to every column at every tick.
fn fill(store: &Store, row: &[u8], qualifiers: &[Vec<u8>], ticks: &[i64]) {
    for (sequence, ticks) in ticks.chunks(1_000).enumerate() {
        let cells = ticks.iter().flat_map(|&tick| {
            let value = ((tick / SECOND % 997) as f64 / 10.0).to_be_bytes();
            qualifiers.iter().map(move |q| (tick, &q[..], value.to_vec()))
        });
        store.put(row, 0, sequence, cells);
    }
    store.engine.seal_all().expect("a seal");
}

fn select(store: &Store, form: Form, qualifiers: &[Vec<u8>]) -> Arc<Selection> {
    let families = Families::of(&store.schema);
    let columns = qualifiers.iter().map(|q| families.column("m", q).expect("a family"));
    store.select(Request {
        columns: columns.collect(),
        ..request(form)
    })
}

fn scan(store: &Store, selection: &Arc<Selection>, limits: Limits, each: impl FnMut(&Position, Page)) -> Result<()> {
    store.scan(selection, &[RowRange::all()], Position::row_start(b""), limits, each)
}

fn count(page: &Page) -> usize {
    page.batches.iter().map(|batch| batch.records.num_rows()).sum()
}

/// The encoded size of each batch.
fn sizes(page: &Page) -> Vec<usize> {
    let size = |batch: &tidemark_arrow::page::Batch| {
        let messages = batches_to_flight_data(&batch.records.schema(), [&batch.records]).expect("a valid batch");
        messages[1].data_header.len() + messages[1].data_body.len()
    };
    page.batches.iter().map(size).collect()
}

/// Scans with [`SMALL`], and returns the numbers of records, pages, and cells that were read.
fn scan_in_small_pages(store: &Store, selection: &Arc<Selection>) -> (usize, usize, u64) {
    let (mut records, mut pages, mut read) = (0, 0, Counter::default());
    let scanned = scan(store, selection, SMALL, |start, page| {
        let sizes = sizes(&page);
        assert!(sizes.iter().all(|size| *size <= SMALL.batch_bytes), "{sizes:?}");
        assert!(sizes.iter().sum::<usize>() <= 4 * SMALL.row_bytes, "{sizes:?}");
        let spec = selection.read_spec(&[RowRange::all()], start);
        (store.engine.aggregate(&spec, NOW, &mut read, &|| true)).expect("a valid read");
        records += count(&page);
        pages += 1;
    });
    scanned.expect("a valid scan");
    (records, pages, read.cells)
}

#[test]
fn a_long_row_is_read_a_few_times_at_most_also_with_gaps_and_outliers() {
    let today = 1_800_000_000 * SECOND;
    let steady: Vec<i64> = (0..20_000).map(|n| today + n * SECOND).collect();
    let outliers = [&[0][..], &steady[..], &[i64::MAX / 2][..]].concat();
    let bursts = (0..20_000).map(|n| today + (n + n / 2_000 * 1_000_000) * SECOND);
    for (ticks, reads_max) in [(steady, 2), (outliers, 4), (bursts.collect(), 6)] {
        for block_micros in [Some(3_600 * SECOND), None] {
            let (store, qualifiers) = (store(block_micros, ValueType::Float64), qualifiers(4));
            fill(&store, b"r", &qualifiers, &ticks);
            let (records, pages, read) = scan_in_small_pages(&store, &select(&store, Form::Wide, &qualifiers));
            assert_eq!(records, ticks.len());
            assert!((20..300).contains(&pages), "{pages} pages");
            assert!(read <= reads_max * 4 * ticks.len() as u64, "{read} cells were read");
        }
    }
}

#[test]
fn a_sparse_row_is_cut_by_the_size_of_its_records() {
    let (store, qualifiers) = (store(Some(SECOND), ValueType::Float64), qualifiers(50));
    let cells = (0..3_000).map(|n: usize| (n as i64, &qualifiers[n % 50][..], vec![0; 8]));
    store.put(b"r", 0, 0, cells);
    let (records, _, read) = scan_in_small_pages(&store, &select(&store, Form::Wide, &qualifiers));
    assert_eq!(records, 3_000);
    assert!(read <= 3 * 3_000, "{read} cells were read");
}

#[test]
fn the_long_form_divides_one_timestamp_among_pages() {
    let (store, qualifiers) = (store(None, ValueType::Float64), qualifiers(9_000));
    fill(&store, b"r", &qualifiers, &[5]);
    let (records, pages, _) = scan_in_small_pages(&store, &select(&store, Form::Long, &qualifiers));
    assert_eq!(records, 9_000);
    assert!(pages > 5, "{pages} pages");
}

#[test]
fn an_oversized_wide_record_and_a_binary_key_are_errors() {
    let (store, qualifiers) = (store(None, ValueType::Bytes), qualifiers(4));
    let large = qualifiers[..3].iter().map(|q| (1, &q[..], vec![0; 6 << 20]));
    store.put(b"r", 0, 0, large);
    store.put(b"s\xff", 0, 1, [(1, &qualifiers[3][..], vec![0])].into_iter());
    let reason = |form: Form, qualifiers: &[Vec<u8>]| {
        let scanned = scan(&store, &select(&store, form, qualifiers), Limits::default(), |_, _| {});
        scanned.err().map(|error| error.reason())
    };
    assert_eq!(reason(Form::Wide, &qualifiers[..3]), Some(Reason::RowTooLarge));
    assert_eq!(reason(Form::Long, &qualifiers[..3]), None);
    assert_eq!(reason(Form::Wide, &qualifiers[3..]), Some(Reason::TypeMismatch));
    assert_eq!(reason(Form::Long, &qualifiers[3..]), Some(Reason::TypeMismatch));
}

/// Also prints the rate on one core, for a row of `TIDEMARK_TEST_TICKS` ticks.
#[test]
fn a_row_of_a_hundred_columns_is_read_with_the_default_limits() {
    let length = std::env::var("TIDEMARK_TEST_TICKS").map_or(11_000, |text| text.parse::<i64>().unwrap());
    let ticks: Vec<i64> = (0..length).map(|n| n * 10 * SECOND).collect();
    let (store, qualifiers) = (store(Some(3_600 * SECOND), ValueType::Float64), qualifiers(100));
    fill(&store, b"device", &qualifiers, &ticks);
    let selection = select(&store, Form::Wide, &qualifiers);
    let (mut records, started_at) = (0, Instant::now());
    let scanned = scan(&store, &selection, Limits::default(), |_, page| {
        assert!(sizes(&page).iter().all(|size| *size <= 2 << 20));
        records += count(&page);
    });
    scanned.unwrap();
    assert_eq!(records, ticks.len());
    let rate = (records * qualifiers.len()) as f64 / started_at.elapsed().as_secs_f64();
    println!("{:.1} million cells per second, decoded and encoded", rate / 1e6);
}
