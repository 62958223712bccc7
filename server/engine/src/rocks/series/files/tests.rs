//! Files of blocks: what they leave out, what each replica writes, and crashes.

use crate::api::{BlockFiles, Maintenance, RowReader};
use crate::rocks::RocksEngine;
use crate::rocks::series::partitions::partition_records;
use crate::rocks::series::tests::{commit_ts, devices, open, put_rows, records, visible};
use crate::{Engine, EntryBatch, EntrySpec};
use bytes::Bytes;
use std::os::unix::fs::MetadataExt;
use tidemark_base::{Hlc, RowRange, TimestampRange};

const DEVICES: usize = 100;
/// Two time blocks in the first partition, and one in each of two others.
const TIMESTAMPS: [i64; 4] = [0, 100, 400, 800];

fn write_history(engine: &RocksEngine) {
    for timestamp in TIMESTAMPS {
        put_rows(engine, devices(DEVICES, timestamp), 1, 512);
    }
    engine.seal_all().unwrap();
    engine.flush().unwrap();
}

fn read_all(source: &RocksEngine) -> Vec<EntryBatch> {
    let spec = EntrySpec {
        rows: RowRange::all(),
        times: TimestampRange::ALL,
        after_hlc: Hlc::MIN,
        whole_row: &|_| false,
        through_hlc: Hlc::MAX,
        bytes_target: 16 << 10,
        bytes_max: 20 << 10,
        blocks_bytes: 128 << 10,
    };
    let (mut entry_batches, mut cursor) = (Vec::new(), Some(Bytes::new()));
    while let Some(from) = cursor {
        let page = source.read_entries(&spec, &from, &|| true).unwrap();
        entry_batches.push(page.entry_batch);
        cursor = page.next;
    }
    entry_batches
}

fn build(leader: &RocksEngine, entry_batches: &[EntryBatch]) -> Vec<BlockFiles> {
    let mut all = Vec::new();
    for entry_batch in entry_batches {
        let (rest, files) = leader.build_files(entry_batch, &|_, _| false, &|| true).unwrap();
        assert!(rest.is_empty(), "{rest:?} would go through the log");
        all.extend(files);
    }
    all
}

fn ingest(replica: &RocksEngine, built: &[BlockFiles]) -> Result<(), crate::EngineError> {
    for entry in built {
        let files = entry.files.iter().map(|file| (file.bytes.clone(), file.path.clone()));
        replica.ingest(&Vec::from_iter(files))?;
    }
    Ok(())
}

#[test]
fn each_partition_becomes_one_file_that_replicas_link_newest_first() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [source, leader, follower] = dirs.each_ref().map(|dir| open(dir.path()));
    write_history(&source);
    let built = build(&leader, &read_all(&source));
    assert_eq!(Vec::from_iter(built.iter().map(|entry| entry.files.len())), [2, 2, 2]);
    ingest(&follower, &built[..1]).unwrap();
    assert_eq!(visible(&follower, 0), [800; DEVICES]);
    for replica in [&leader, &follower] {
        ingest(replica, &built).unwrap();
        assert!(replica.entries().unwrap() == source.entries().unwrap());
        assert_eq!(records(replica), (0, 4 * DEVICES));
    }
    let path = built[2].files[1].path.clone().unwrap();
    assert_eq!(path.metadata().unwrap().nlink(), 3, "a replica has written a copy");
    drop(built);
    assert!(!path.exists());
}

#[test]
fn a_repeated_copy_brings_only_what_the_leader_lacks() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [source, leader] = dirs.each_ref().map(|dir| open(dir.path()));
    write_history(&source);
    write_history(&leader);
    assert!(build(&leader, &read_all(&source)).is_empty());

    put_rows(&source, devices(DEVICES, 401), 2, 512);
    source.seal_all().unwrap();
    let built = build(&leader, &read_all(&source));
    assert_eq!(built.len(), 1);
    assert!(
        built[0].files[1].bytes.len() < DEVICES * 700,
        "the old cells are repeated"
    );
    ingest(&leader, &built).unwrap();
    assert!(leader.entries().unwrap() == source.entries().unwrap());
    assert!(build(&leader, &read_all(&source)).is_empty());
}

/// INV-48: the leader has the older cells in its head, so only the follower can see that they are overwritten.
#[test]
fn a_follower_finds_the_overwrites_among_its_own_sealed_parts() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [source, leader, follower] = dirs.each_ref().map(|dir| open(dir.path()));
    put_rows(&source, devices(DEVICES, 5), 2, 512);
    for replica in [&leader, &follower] {
        put_rows(replica, devices(DEVICES, 5), 1, 8);
    }
    follower.seal_all().unwrap();
    let built = build(&leader, &read_all(&source));
    for replica in [&leader, &follower] {
        ingest(replica, &built).unwrap();
        replica.seal_all().unwrap();
        assert!(
            partition_records(&replica.db)
                .unwrap()
                .values()
                .all(|record| record.may_repeat)
        );
        replica.settle(1, commit_ts(3)).unwrap();
        assert!(replica.entries().unwrap() == source.entries().unwrap());
    }
}

/// INV-133: the files survive a crash that their index does not, and the replay of the log makes up for it.
#[test]
fn ingesting_again_after_a_crash_at_any_step_stores_each_block_once() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [source, leader] = dirs.each_ref().map(|dir| open(dir.path()));
    write_history(&source);
    let built = build(&leader, &read_all(&source));
    for step in 1..=7 {
        let dir = tempfile::tempdir().unwrap();
        let replica = open(dir.path());
        replica.interrupt_at(step);
        assert_eq!(ingest(&replica, &built).is_ok(), step == 7);
        drop(replica);
        let replica = open(dir.path());
        ingest(&replica, &built).unwrap();
        assert!(replica.entries().unwrap() == source.entries().unwrap(), "step {step}");
        assert_eq!(records(&replica), (0, 4 * DEVICES));
    }
}

#[test]
fn a_damaged_copy_on_disk_is_not_linked() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [source, leader] = dirs.each_ref().map(|dir| open(dir.path()));
    write_history(&source);
    let built = build(&leader, &read_all(&source));
    let file = &built[0].files[1];
    std::fs::write(file.path.as_ref().unwrap(), vec![0; file.bytes.len()]).unwrap();
    ingest(&leader, &built).unwrap();
    assert!(leader.entries().unwrap() == source.entries().unwrap());
    leader.verify_files(0, &mut |_| true).unwrap();
}
