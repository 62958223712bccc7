//! Criterion benchmarks of the Raft log: durable appends, reads for a lagging follower, and recovery.
//!
//! Run `./x bench raft_log` on an idle machine, with `TMPDIR` on the disk to be measured.

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{Entry, FileLog, FileLogOptions, LogPosition, LogStore, Payload};

static COMMAND: [u8; 1024] = [7; 1024];
/// The entries that a group keeps.
const RETAINED: u64 = 256;

fn position(index: u64) -> LogPosition {
    LogPosition {
        term: 1,
        leader: NodeId(1),
        index,
    }
}

/// Appends the entries to each group, and waits until all are durable.
fn append(log: &FileLog, groups: u64, indexes: Range<u64>) {
    let (sender, completions) = sync_channel(groups as usize);
    for group in (1..=groups).map(GroupId) {
        let entries = indexes.clone().map(|index| Entry {
            position: position(index),
            payload: Payload::Command(Bytes::from_static(&COMMAND)),
        });
        let sender = sender.clone();
        let done = Box::new(move |result| sender.send(result).expect("the benchmark waits"));
        log.append(group, entries.collect(), done).expect("the log is open");
    }
    drop(sender);
    completions.iter().for_each(|result| result.expect("free disk space"));
}

fn appending(c: &mut Criterion) {
    let mut group = c.benchmark_group("Raft log, durable appends of 1 KiB");
    group.sample_size(20);
    for (groups, entries) in [(1, 1), (64, 1), (64, 8), (512, 1)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let log = FileLog::open(dir.path(), FileLogOptions::default()).expect("an empty directory");
        let mut next = 0;
        group.throughput(Throughput::Elements(groups * entries));
        group.bench_function(format!("{groups} groups, {entries} each"), |b| {
            b.iter(|| {
                append(&log, groups, next..next + entries);
                next += entries;
                if next % RETAINED == 0 {
                    for id in (1..=groups).map(GroupId) {
                        log.purge(id, position(next - 1)).expect("the log is open");
                    }
                }
            });
        });
        log.close();
    }
    group.finish();
}

fn reading(c: &mut Criterion) {
    const GROUPS: u64 = 64;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = || FileLog::open(dir.path(), FileLogOptions::default()).expect("intact files");
    let log = open();
    (0..RETAINED).for_each(|index| append(&log, GROUPS, index..index + 1));
    log.close();
    drop(log);
    let mut group = c.benchmark_group("Raft log, 64 groups of 256 entries");
    group.sample_size(20);
    group.throughput(Throughput::Elements(GROUPS * RETAINED));
    group.bench_function("recovery", |b| b.iter(|| open().close()));
    let log = open();
    assert!(!log.is_cached(GroupId(1), 0, RETAINED));
    group.throughput(Throughput::Elements(RETAINED));
    group.bench_function("one group from its files", |b| {
        b.iter(|| log.read(GroupId(1), 0, RETAINED, usize::MAX).expect("intact files"));
    });
    group.finish();
}

criterion_group!(benches, appending, reading);
criterion_main!(benches);
