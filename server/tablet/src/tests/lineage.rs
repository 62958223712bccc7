//! Streams across splits of their origin and of their target (INV-59).

use super::remote_support::*;
use super::support::*;
use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::command::operation::write::{self, ClientBatch};
use crate::command::response;
use crate::peer::batch::{RemoteBatch, RemotePart};
use crate::peer::cursor::StreamId;
use crate::peer::feed::FeedEntry;
use crate::peer::history::StreamHistory;
use crate::peer::inherit;
use bytes::Bytes;
use std::collections::BTreeSet;
use tidemark_base::{Hlc, PackedBatch, Reason, RowRange};
use tidemark_engine::Engine;
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_runtime::RngSource;

const LETTERS: &[u8] = b"abcdefgh";

fn halves(range: &RowRange, at: &[u8]) -> Option<[RowRange; 2]> {
    let (at, mut halves) = (Bytes::copy_from_slice(at), [range.clone(), range.clone()]);
    (halves[0].end, halves[1].start) = (Some(at.clone()), at.clone());
    (range.contains(&at) && at != range.start).then_some(halves)
}

/// A child with the parent's state records and its own rows.
fn child(parent: &Replica, range: &RowRange) -> Replica {
    let (mut child, content) = (Replica::new(), parent.content());
    let mut batch = child.engine.write_batch();
    content
        .states
        .iter()
        .for_each(|(key, value)| batch.put_state(key, value));
    content
        .feed
        .iter()
        .for_each(|(seq, record)| batch.put_feed(*seq, record));
    batch.import(&EntryBatch::from_entries(&content.row_entries).clip(range));
    batch.commit().unwrap();
    child.state = TabletState::load(&child.engine, range.clone()).unwrap();
    child.log = parent.log.clone();
    let mut ctx = ApplyContext::new(&mut child.state, &child.engine);
    inherit::narrow(&mut ctx, range.start == parent.state.range.start).unwrap();
    ctx.entry_done().and_then(|()| ctx.commit()).unwrap();
    drop(ctx);
    child
}

/// A tablet of the peer.
#[derive(Clone)]
struct Origin {
    tablet: u64,
    range: RowRange,
    feed: Vec<Bytes>,
    acked: u64,
}

impl Origin {
    /// The records `first..=last`, clipped as by the shipper and the receiver.
    fn message(&self, first_seq: u64, last_seq: u64) -> RemoteBatch {
        let hlc = |bytes: &Bytes| FeedEntry::decode(bytes).unwrap().last_commit_ts().hlc;
        let (mut parts, mut record_hlcs) = (Vec::new(), Vec::new());
        for seq in first_seq..=last_seq {
            let record = &self.feed[seq as usize - 1];
            let shipped = FeedEntry::clip(record, &self.range).map_or(record.clone(), |(bytes, _)| bytes);
            record_hlcs.push(hlc(&shipped));
            let FeedEntry::Write {
                first, offsets, batch, ..
            } = FeedEntry::decode(&shipped).unwrap()
            else {
                continue;
            };
            let is_own: Vec<bool> = batch.rows().map(|row| row.overlaps(&self.range)).collect();
            let own = (0..is_own.len()).filter(|row| is_own[*row]);
            parts.push(RemotePart {
                first,
                offsets: own
                    .map(|row| offsets.as_ref().map_or(row as u32, |all| all[row]))
                    .collect(),
                request_id: None,
                batch: batch.subset(|row| is_own[row]).unwrap(),
                seq,
            });
        }
        RemoteBatch {
            stream: StreamId {
                tablet: self.tablet,
                ..STREAM
            },
            link: 0,
            range: self.range.clone(),
            first_seq,
            last_seq,
            closed_hlc: record_hlcs[record_hlcs.len() - 1],
            closed_epoch: 0,
            history: StreamHistory {
                acked_seq: self.acked,
                prev_hlc: self.feed[..first_seq as usize - 1].last().map_or(Hlc::MIN, hlc),
                record_hlcs,
            },
            parts,
            unreadable: Vec::new(),
            retention: Vec::new(),
            entries: Vec::new(),
        }
    }
}

struct Model {
    seed: u64,
    random: RngSource,
    origins: Vec<Origin>,
    targets: Vec<Replica>,
    network: Vec<RemoteBatch>,
    /// Every row, with its hlc. No row is written twice.
    written: Vec<(String, u64)>,
    step: u64,
}

impl Model {
    fn new(seed: u64) -> Model {
        let origin = Origin {
            tablet: 0,
            range: RowRange::all(),
            feed: Vec::new(),
            acked: 0,
        };
        Model {
            seed,
            random: RngSource::from_seed(seed),
            origins: vec![origin],
            targets: vec![Replica::with(&[REMOTE], &["f"])],
            network: Vec::new(),
            written: Vec::new(),
            step: 0,
        }
    }

    fn pick(&self, count: usize) -> usize {
        self.random.range(0..count as u64) as usize
    }

    fn step(&mut self) {
        self.step += 1;
        let (origin, target) = (self.pick(self.origins.len()), self.pick(self.targets.len()));
        let at = [LETTERS[self.pick(LETTERS.len())]];
        match self.pick(40) {
            0..10 => self.write(origin),
            10..20 => {
                let origin = &self.origins[origin];
                let first = origin.acked + 1 + self.pick(3).saturating_sub(1) as u64;
                let last = (first + self.pick(3) as u64).min(origin.feed.len() as u64);
                self.network
                    .extend((first <= last).then(|| origin.message(first, last)));
            }
            20..35 if !self.network.is_empty() => {
                let at = self.pick(self.network.len());
                let message = match self.pick(3) {
                    0 => self.network[at].clone(),
                    _ => self.network.swap_remove(at),
                };
                self.deliver(&message, true);
            }
            35..37 => {
                if let Some(ranges) = halves(&self.origins[origin].range, &at) {
                    let parent = self.origins.swap_remove(origin);
                    for (range, tablet) in ranges.into_iter().zip(2 * self.step..) {
                        self.origins.push(Origin {
                            tablet,
                            range,
                            ..parent.clone()
                        });
                    }
                }
            }
            37..39 => {
                if let Some(ranges) = halves(&self.targets[target].state.range, &at) {
                    let parent = self.targets.swap_remove(target);
                    self.targets.extend(ranges.iter().map(|range| child(&parent, range)));
                }
            }
            39 => self.targets[target].set_schema(schema(2, &[REMOTE], &["f", "late"])),
            _ => {}
        }
    }

    fn write(&mut self, origin: usize) {
        let first = remote_ts(self.step);
        let mut rows = Vec::new();
        for letter in LETTERS {
            let row = format!("{}{}", char::from(*letter), self.step);
            if self.origins[origin].range.contains(row.as_bytes()) && self.pick(2) == 0 {
                self.written.push((row.clone(), (first.hlc + rows.len() as u64).0));
                rows.push((row, if self.pick(12) == 0 { "late" } else { "f" }));
            }
        }
        let rows: Vec<_> = rows.iter().map(|(row, family)| (&row[..], *family, "v")).collect();
        let entry = if rows.is_empty() {
            FeedEntry::ClosedTimestamp { commit_ts: first }
        } else {
            FeedEntry::Write {
                first,
                offsets: None,
                request_id: None,
                batch: puts(&rows),
            }
        };
        self.origins[origin].feed.push(entry.encode());
    }

    /// Applies a message at the tablets that it overlaps. With `may_fail`, some of them miss it.
    fn deliver(&mut self, message: &RemoteBatch, may_fail: bool) {
        let (seed, mut is_acknowledged) = (self.seed, true);
        let sender = self
            .origins
            .iter()
            .position(|origin| origin.tablet == message.stream.tablet);
        for at in 0..self.targets.len() {
            let range = self.targets[at].state.range.clone();
            if !range.overlaps(&message.range) {
                continue;
            }
            if may_fail && self.pick(5) == 0 {
                is_acknowledged = false;
                continue;
            }
            let mut part = message.clone();
            part.parts = message.parts.iter().filter_map(|part| within(part, &range)).collect();
            match deliver_batch(&mut self.targets[at], &part) {
                Ok(outcome) => {
                    self.check_complete(&self.targets[at], &message.range, outcome.complete_hlc.0);
                    let applied_hlc = self.targets[at].state.cursors[&message.stream].applied_hlc;
                    if outcome.rows_quarantined_now == 0 {
                        self.check_complete(&self.targets[at], &message.range, applied_hlc.0);
                    }
                }
                Err(error) => {
                    let is_delayed = sender.is_none() && error.reason() == Reason::Superseded;
                    assert!(is_delayed, "seed {seed}: INV-59: a current stream is rejected: {error}");
                }
            }
        }
        if let Some(origin) = sender.map(|at| &mut self.origins[at])
            && is_acknowledged
            && message.first_seq <= origin.acked + 1
        {
            origin.acked = origin.acked.max(message.last_seq);
        }
    }

    fn check_complete(&self, target: &Replica, rows: &RowRange, through_hlc: u64) {
        let visible: BTreeSet<Vec<u8>> = target.view().into_iter().map(|(row, ..)| row).collect();
        let rows = rows.intersect(&target.state.range);
        for (row, hlc) in &self.written {
            let is_due = *hlc <= through_hlc && rows.contains(row.as_bytes());
            let seed = self.seed;
            assert!(
                !is_due || visible.contains(row.as_bytes()),
                "seed {seed}: INV-59: {row} was passed"
            );
        }
    }

    /// Delivers everything, and then the delayed messages.
    fn settle(&mut self) {
        self.step += 1;
        for at in 0..self.origins.len() {
            let (origin, commit_ts) = (&mut self.origins[at], remote_ts(self.step));
            origin.feed.push(FeedEntry::ClosedTimestamp { commit_ts }.encode());
            let message = origin.message(origin.acked + 1, origin.feed.len() as u64);
            self.deliver(&message, false);
        }
        for message in std::mem::take(&mut self.network) {
            self.deliver(&message, false);
        }
        for target in &mut self.targets {
            target.set_schema(schema(3, &[REMOTE], &["f", "late"]));
        }
    }
}

fn within(part: &RemotePart, range: &RowRange) -> Option<RemotePart> {
    let is_kept: Vec<bool> = part.batch.rows().map(|row| row.overlaps(range)).collect();
    let kept = part.offsets.iter().zip(&is_kept).filter(|(_, is_kept)| **is_kept);
    Some(RemotePart {
        offsets: kept.map(|(offset, _)| *offset).collect(),
        batch: part.batch.subset(|row| is_kept[row])?,
        ..part.clone()
    })
}

/// The GC safe point, as far as it depends on the incoming streams.
fn safe_hlc(target: &Replica) -> u64 {
    let mut state = target.state.publish(0);
    state.hlc_max = Hlc::MAX;
    state.acked_hlc.insert(REMOTE, Hlc::MAX);
    state.gc_safe_point(&shared_schema(target), &target.state.range).hlc.0
}

#[test]
fn streams_survive_splits_on_both_sides() {
    let mut most_tablets = 0;
    for seed in 0..150 {
        let mut model = Model::new(seed);
        for _ in 0..120 {
            model.step();
            for target in &model.targets {
                model.check_complete(target, &RowRange::all(), safe_hlc(target));
            }
        }
        model.settle();
        let mut applied = 0;
        for target in &model.targets {
            model.check_complete(target, &RowRange::all(), u64::MAX);
            assert_eq!(
                safe_hlc(target),
                remote_ts(model.step).hlc.0,
                "seed {seed}: INV-59: it advances"
            );
            let state = &target.state;
            let current = model
                .origins
                .iter()
                .filter(|origin| origin.range.overlaps(&state.range));
            assert_eq!(
                state.cursors.len(),
                current.count(),
                "seed {seed}: INV-59: no ancestor stays"
            );
            assert_eq!(*state, TabletState::load(&target.engine, state.range.clone()).unwrap());
            applied += state.cursors.values().map(|cursor| cursor.rows_applied).sum::<u64>();
        }
        assert_eq!(
            applied,
            model.written.len() as u64,
            "seed {seed}: INV-59: each row is applied once"
        );
        most_tablets = most_tablets.max(model.origins.len().min(model.targets.len()));
    }
    assert!(most_tablets >= 5, "both sides split repeatedly");
}

/// INV-46.
#[test]
fn an_origin_from_before_its_split_changes_nothing() {
    let range = |at: &[u8], half: usize| halves(&RowRange::all(), at).unwrap()[half].clone();
    let from = |tablet, range, seq| RemoteBatch {
        stream: StreamId { tablet, ..STREAM },
        range,
        ..message(seq, puts(&[("a", "f", "v")]))
    };
    let mut target = Replica::with(&[REMOTE], &["f"]);
    deliver_batch(&mut target, &from(1, RowRange::all(), 1)).unwrap();
    deliver_batch(&mut target, &from(2, range(b"m", 0), 2)).unwrap();
    let before = target.state.cursors.clone();
    for (message, reason) in [
        (from(1, RowRange::all(), 2), Reason::Superseded),
        (from(2, range(b"c", 0), 2), Reason::OriginRolledBack),
        (from(3, range(b"c", 1), 2), Reason::OriginRolledBack),
        (from(4, range(b"m", 0), 2), Reason::OriginRolledBack),
    ] {
        assert_eq!(deliver_batch(&mut target, &message).unwrap_err().reason(), reason);
    }
    assert_eq!(target.state.cursors, before);
}

#[test]
fn each_quarantined_row_goes_to_one_child() {
    let mut parent = Replica::with(&[REMOTE], &["f"]);
    let rows = puts(&[("a", "late", "v"), ("x", "late", "v"), ("y", "late", "v")]);
    deliver_batch(&mut parent, &message(1, rows)).unwrap();
    let children = halves(&RowRange::all(), b"m")
        .unwrap()
        .map(|range| child(&parent, &range));
    assert_eq!(children.map(|child| child.state.pins.rows(STREAM)), [1, 2]);
}

/// INV-23.
#[test]
fn a_child_recognizes_its_part_of_a_retried_batch() {
    let send = |replica: &mut Replica, step, batch: PackedBatch| {
        let batch = ClientBatch {
            first: commit_ts(step),
            request_id: Some(request_id(1)),
            server_timestamps: false,
            partial: false,
            batch,
        };
        let body = replica.apply(write::encode_batches(&[batch])).unwrap();
        response::decode_write(&body).unwrap().remove(0).failures
    };
    let mut parent = Replica::with(&[], &["f"]);
    assert!(send(&mut parent, 1, puts(&[("a", "f", "old"), ("x", "f", "old")])).is_empty());
    for (range, row) in halves(&RowRange::all(), b"m").unwrap().iter().zip(["a", "x"]) {
        let mut child = child(&parent, range);
        child.write(2, puts(&[(row, "f", "new")]));
        assert!(send(&mut child, 3, puts(&[(row, "f", "old")])).is_empty());
        assert_eq!(child.value(row, "f").as_deref(), Some("new"));
    }
}
