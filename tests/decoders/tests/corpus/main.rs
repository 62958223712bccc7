//! Runs each decoder on its target's corpus and on mutations of it. No decoder may panic or over-allocate, and each
//! must accept an example. `UPDATE=1` adds new examples (see `tidemark_decoders::corpus`).

#![allow(unsafe_code)] // For the tracking allocator in `memory`.
#![allow(clippy::unwrap_used)] // Everything here is a test.

mod examples;
mod memory;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use tidemark_node::identity::Identity;

/// Mutated inputs per target. All targets together take seconds.
const MUTATIONS: u64 = 20_000;
const INPUT_BYTES_MAX: usize = 4_096;
/// The largest single allocation allowed: more than any such input needs, and far less than a length field can claim. A
/// compressed ship batch needs the most, because its length prefix has two bytes.
const REQUEST_BYTES_MAX: usize = 128 << 10;
/// The same for HBase's filters. Compiling any regular expression with a Unicode class takes a table of fixed size.
const FILTER_REQUEST_BYTES_MAX: usize = 1 << 20;

struct Decoder {
    /// The folder of the corpus that has the decoder's inputs.
    target: &'static str,
    name: &'static str,
    decode: fn(&[u8]) -> bool,
}

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// The committed files of a target, by name.
fn files(target: &str) -> BTreeMap<String, Vec<u8>> {
    let Ok(entries) = std::fs::read_dir(corpus().join(target)) else {
        return BTreeMap::new();
    };
    let file = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().unwrap();
        (name, std::fs::read(entry.path()).unwrap())
    };
    entries.map(|entry| file(entry.unwrap())).collect()
}

/// Runs a decoder. A failure prints the input, so that it can be added to the corpus.
fn reads(decoder: &Decoder, input: &[u8]) -> bool {
    let Decoder { target, name, decode } = decoder;
    let (read, allocated) = memory::watch(|| catch_unwind(AssertUnwindSafe(|| decode(input))));
    let allowed = match *target {
        "hbase-filter" => FILTER_REQUEST_BYTES_MAX,
        _ => REQUEST_BYTES_MAX,
    };
    let failure = match read {
        Ok(read) if allocated <= allowed => return read,
        Ok(_) => format!("allocates {allocated} bytes in one request"),
        Err(_) => "panics".to_owned(),
    };
    let hex: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
    panic!("{target}, {name}, {failure}; after the fix, add this input to tests/decoders/corpus/{target}/: {hex}");
}

/// The library's decoders plus the identity file's. That one is plain serde_json and is not fuzzed, because the fuzzer
/// would have to compile the whole node.
fn decoders() -> Vec<Decoder> {
    let mut all = tidemark_decoders::decoders();
    all.push(("identity", "file", |b| serde_json::from_slice::<Identity>(b).is_ok()));
    let named = |(target, name, decode)| Decoder { target, name, decode };
    all.into_iter().map(named).collect()
}

/// The decoders by target.
fn targets() -> BTreeMap<&'static str, Vec<Decoder>> {
    let mut targets: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for decoder in decoders() {
        targets.entry(decoder.target).or_default().push(decoder);
    }
    targets
}

#[test]
fn every_decoder_has_an_example_that_it_reads() {
    let targets = targets();
    let mut missing = Vec::new();
    for (target, decoders) in &targets {
        let mut good = files(target);
        good.retain(|file, _| file.starts_with("good-"));
        for decoder in decoders {
            if !good.values().any(|bytes| reads(decoder, bytes)) {
                missing.push(format!("{target}, {}", decoder.name));
            }
        }
        for (file, bytes) in good {
            let read = decoders.iter().any(|decoder| reads(decoder, &bytes));
            assert!(read, "no decoder of {target} reads {file}");
        }
    }
    assert!(
        missing.is_empty(),
        "no `good-…` in the corpus for these; have their encoders write one in a test: {missing:#?}"
    );
    let known: BTreeSet<String> = targets.keys().map(|target| (*target).to_owned()).collect();
    let dirs = std::fs::read_dir(corpus()).unwrap();
    let dirs: BTreeSet<String> = dirs
        .map(|dir| dir.unwrap().file_name().into_string().unwrap())
        .collect();
    assert_eq!(dirs, known, "a folder of the corpus for each target, and no other");
}

#[test]
fn mutations_of_the_corpus_never_panic() {
    for (target, decoders) in targets() {
        let files: Vec<Vec<u8>> = files(target).into_values().collect();
        let mut random = Random(0x7469_6465);
        let mut read = vec![0u64; decoders.len()];
        for file in &files {
            for decoder in &decoders {
                reads(decoder, file);
            }
        }
        for _ in 0..MUTATIONS {
            let input = mutated(&files, &mut random);
            for (decoder, read) in decoders.iter().zip(&mut read) {
                *read += u64::from(reads(decoder, &input));
            }
        }
        for (Decoder { name, .. }, read) in decoders.iter().zip(read) {
            assert!(
                read < MUTATIONS,
                "{target}, {name}, accepts every input, so it validates nothing"
            );
        }
    }
}

/// xorshift64*: the same inputs in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % n.max(1)
    }
}

/// Applies one to four mutations to a corpus file.
fn mutated(files: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
    let mut bytes = files[random.below(files.len())].clone();
    for _ in 0..=random.below(3) {
        let at = random.below(bytes.len());
        match random.below(8) {
            0 if !bytes.is_empty() => bytes[at] ^= 1 << random.below(8),
            1 if !bytes.is_empty() => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.below(5)],
            2 => bytes.truncate(at),
            3 => bytes.insert(at, random.below(256) as u8),
            4 if !bytes.is_empty() => drop(bytes.remove(at)),
            // A huge value where a length may be.
            5 => {
                let end = (at + 4).min(bytes.len());
                bytes[at..end].fill(0xff);
            }
            // Splice in part of a corpus file.
            6 => {
                let other = &files[random.below(files.len())];
                let from = random.below(other.len());
                let part = other[from..(from + random.below(40)).min(other.len())].to_vec();
                bytes.splice(at..at, part);
            }
            _ => bytes.extend(
                (0..random.below(12))
                    .map(|_| random.below(256) as u8)
                    .collect::<Vec<_>>(),
            ),
        }
    }
    bytes.truncate(INPUT_BYTES_MAX);
    bytes
}
