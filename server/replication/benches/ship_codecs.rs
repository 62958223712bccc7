//! Compares LZ4 and zstd on ship batches: compressed size and thread CPU time (ADR 18). Linux only.
//!
//! Run with `./x bench ship_codecs`.
#![allow(clippy::unwrap_used)] // Test code.

use std::hint::black_box;
use tidemark_base::{BatchBuilder, CommitTs, FamilyId, Hlc, RegionId};
use tidemark_replication::batch::{BatchRecord, encode_batch};
use tidemark_runtime::RngSource;
use tidemark_tablet::FeedEntry;

const START_MICROS: i64 = 1_760_000_000_000_000;
/// Distinct batches per case, so that the branch predictor cannot learn one input.
const SAMPLES: u64 = 16;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Data {
    /// Closed-timestamp markers only, as on an idle stream.
    Idle,
    /// Ten 8-byte floats with one to three decimals per row.
    Telemetry,
    /// One log line per row.
    Logs,
    /// Ten fields of 100 random printable bytes per row.
    Ycsb,
    /// One 1,000-byte random value per row, like compressed or encrypted payloads.
    Opaque,
}

/// Appends one row of a random device out of 2,000.
fn push_row(batch: &mut BatchBuilder, data: Data, rng: &RngSource) {
    let family = FamilyId::derive("m", 0);
    let timestamp = START_MICROS + rng.range(0..10_000) as i64 * 1_000;
    let key = format!("device-{:07}", rng.range(0..2_000));
    batch.begin_row(key.as_bytes()).unwrap();
    let mut put = |column: &str, value: &[u8]| batch.put(family, column.as_bytes(), timestamp, value).unwrap();
    let random = |len, from, to| (0..len).map(|_| rng.range(from..to) as u8).collect::<Vec<u8>>();
    match data {
        Data::Idle | Data::Telemetry => (0..10).for_each(|metric| {
            let offset = (rng.range(0..200) + rng.range(0..200)) as f64 - 200.0;
            let scale = [10.0, 100.0, 1_000.0][metric % 3];
            let value = (50.0 * scale + offset) / scale;
            put(&format!("metric_{metric:02}"), &value.to_be_bytes());
        }),
        Data::Logs => {
            let (id, ms) = (rng.range(0..1 << 32), rng.range(1..900));
            let path = ["readings", "firmware", "config", "health"][ms as usize % 4];
            let line =
                format!("level=info msg=\"request done\" path=/api/v1/{path} status=200 id={id:08x} took={ms}ms");
            put("line", line.as_bytes());
        }
        Data::Ycsb => (0..10).for_each(|field| put(&format!("field{field}"), &random(100, 32, 127))),
        Data::Opaque => put("blob", &random(1_000, 0, 256)),
    }
    batch.end_row().unwrap();
}

fn ship_batch(data: Data, records: u64, rows: u64, seed: u64) -> Vec<u8> {
    let rng = RngSource::from_seed(seed);
    let mut hlc = (START_MICROS as u64 / 1_000) << 16;
    let record = |seq| {
        hlc += rng.range(1..20) << 16;
        let (epoch, region) = (0, RegionId(1));
        let first = CommitTs {
            epoch,
            hlc: Hlc(hlc),
            region,
        };
        let mut batch = BatchBuilder::new();
        (0..rows).for_each(|_| push_row(&mut batch, data, &rng));
        let entry = match batch.finish() {
            Some(batch) => FeedEntry::Write {
                first,
                offsets: None,
                request_id: None,
                batch,
            },
            None => FeedEntry::ClosedTimestamp { commit_ts: first },
        };
        BatchRecord {
            seq: 1_000_000 + seq,
            body: entry.encode(),
            unreadable: None,
        }
    };
    encode_batch(&(0..records).map(record).collect::<Vec<_>>())
}

fn thread_cpu_nanos() -> u64 {
    std::thread::yield_now(); // Makes the scheduler bring the counter up to date.
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    stat.split(' ').next().unwrap().parse().unwrap()
}

/// CPU microseconds per call of `job` on one sample: the best of three rounds of at least 30 ms.
fn cpu_micros(mut job: impl FnMut(usize) -> Vec<u8>, bytes: usize) -> f64 {
    let calls = (1_000_000 / bytes).max(SAMPLES as usize);
    let round = |_| {
        let (start, mut done) = (thread_cpu_nanos(), 0);
        while thread_cpu_nanos() - start < 30_000_000 {
            (0..calls).for_each(|call| drop(black_box(job(call % SAMPLES as usize))));
            done += calls;
        }
        (thread_cpu_nanos() - start) as f64 / 1e3 / done as f64
    };
    (0..3).map(round).fold(f64::MAX, f64::min)
}

/// Mean compressed bytes, and CPU microseconds to compress and to decompress.
fn measure(
    samples: &[Vec<u8>],
    mut compress: impl FnMut(&[u8]) -> Vec<u8>,
    mut decompress: impl FnMut(&[u8], usize) -> Vec<u8>,
) -> String {
    let packed: Vec<Vec<u8>> = samples.iter().map(|sample| compress(sample)).collect();
    let bytes = packed.iter().map(Vec::len).sum::<usize>() / packed.len();
    let there = cpu_micros(|n| compress(&samples[n]), samples[0].len());
    let back = cpu_micros(|n| decompress(&packed[n], samples[n].len()), samples[0].len());
    format!("{bytes} B, {there:.1} + {back:.1} µs")
}

fn main() {
    use Data::{Idle, Logs, Opaque, Telemetry, Ycsb};
    let cases: [(Data, &[(u64, u64)]); 5] = [
        (Idle, &[(1, 0), (10, 0)]),
        (
            Telemetry,
            &[
                (1, 1),
                (2, 1),
                (4, 1),
                (8, 1),
                (16, 1),
                (100, 1),
                (1, 5),
                (1, 10),
                (1, 100),
                (8, 1_000),
            ],
        ),
        (Logs, &[(1, 1), (4, 1), (1, 10), (1, 100), (8, 1_000)]),
        (Ycsb, &[(1, 1), (1, 10), (1, 1_000)]),
        (Opaque, &[(1, 1), (1, 10), (1, 1_000)]),
    ];
    let mut compressor = zstd::bulk::Compressor::new(1).unwrap();
    let mut decompressor = zstd::bulk::Decompressor::new().unwrap();
    println!("| data | records x rows | raw | LZ4 | zstd | zstd, contexts reused |");
    for (data, shapes) in cases {
        for &(records, rows) in shapes {
            let samples: Vec<Vec<u8>> = (0..SAMPLES).map(|seed| ship_batch(data, records, rows, seed)).collect();
            let raw = samples.iter().map(Vec::len).sum::<usize>() / samples.len();
            let lz4 = measure(&samples, lz4_flex::block::compress, |packed, len| {
                lz4_flex::block::decompress(packed, len).unwrap()
            });
            let zstd = measure(
                &samples,
                |raw| zstd::bulk::compress(raw, 1).unwrap(),
                |packed, len| zstd::bulk::decompress(packed, len).unwrap(),
            );
            let reused = measure(
                &samples,
                |raw| compressor.compress(raw).unwrap(),
                |packed, len| decompressor.decompress(packed, len).unwrap(),
            );
            println!("| {data:?} | {records} x {rows} | {raw} B | {lz4} | {zstd} | {reused} |");
        }
    }
}
