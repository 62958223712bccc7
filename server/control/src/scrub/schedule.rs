//! The background scrub: one replica at a time, the most overdue first, with a pause after each step.
//!
//! ```text
//! note := due_ms | " files " or " cells " | cursor in hexadecimal
//! ```

use super::{ScrubCall, Scrubber};
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, TabletId};
use tidemark_tablet::{Note, ReplicaFiles};
use tracing::{debug, info};

/// The longest time between two looks for due replicas.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// A restart repeats about this much of a scrub.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Where the scrub of a replica stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Progress {
    /// When it became or becomes due, in milliseconds since the Unix epoch.
    due_ms: u64,
    /// The files have been verified.
    is_comparing: bool,
    cursor: Bytes,
}

impl Progress {
    fn due_at(due_ms: u64) -> Progress {
        Progress {
            due_ms,
            ..Progress::default()
        }
    }

    fn to_note(&self) -> String {
        let stage = if self.is_comparing { "cells" } else { "files" };
        format!("{} {stage} {}\n", self.due_ms, hex::encode(&self.cursor))
    }

    fn from_note(note: &str) -> Option<Progress> {
        let mut fields = note.strip_suffix('\n')?.split(' ');
        let (due_ms, stage, cursor) = (fields.next()?.parse().ok()?, fields.next()?, fields.next()?);
        Some(Progress {
            due_ms,
            is_comparing: stage == "cells",
            cursor: hex::decode(cursor).ok()?.into(),
        })
    }
}

/// True if a note may have a row key, in the cursor of a comparison.
pub(crate) fn may_name_row(note: &str) -> bool {
    Progress::from_note(note).is_none_or(|progress| progress.is_comparing)
}

/// The delay of a replica's first scrub. Fibonacci hashing spreads consecutive IDs over the interval.
fn first_delay_ms(id: TabletId, interval_ms: u64) -> u64 {
    let fraction = id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((u128::from(fraction) * u128::from(interval_ms)) >> u64::BITS) as u64
}

impl Scrubber {
    pub(super) async fn scrub_periodically(&self) {
        while !self.settings.interval.is_zero() {
            tokio::time::sleep((self.settings.interval / 4).min(POLL_INTERVAL_MAX)).await;
            let mut due = Vec::new();
            let ids: Vec<TabletId> = self.tablets.all().iter().map(|t| t.descriptor().tablet).collect();
            for id in ids {
                let progress = self.load(id).await;
                due.extend((progress.due_ms <= self.clock.now_ms()).then_some((id, progress)));
            }
            due.sort_by_key(|(_, progress)| progress.due_ms);
            let mut left = due.len();
            self.metrics.due.set(left as f64);
            for (id, progress) in due {
                left -= usize::from(self.scrub(id, progress).await);
                self.metrics.due.set(left as f64);
            }
        }
    }

    /// Continues the scrub of a replica. Returns false if it was interrupted, in which case it stays due.
    async fn scrub(&self, id: TabletId, mut progress: Progress) -> bool {
        let mut saved_at = self.clock.monotonic();
        while let Some(tablet) = self.tablets.get(id) {
            let voters = tablet.group().status().voters.len() as u64;
            let cursor = progress.cursor.clone();
            let (call, readers) = if !progress.is_comparing {
                (ScrubCall::VerifyFiles(cursor), 1)
            } else if tablet.is_leader() && voters > 1 {
                // Every voter reads the slice, and this node reads theirs too.
                (ScrubCall::Compare(cursor), voters)
            } else {
                return self.finish(id).await;
            };
            drop(tablet);
            let reply = match self.serve(id, call).await {
                Ok(reply) => reply,
                // The children are scrubbed instead, or the saved cursor is damaged.
                Err(e) if e.reason() == Reason::TabletSplit || e.reason() == Reason::RequestInvalid => {
                    return self.finish(id).await;
                }
                Err(error) if error.kind() == ErrorKind::NotLeader => return self.finish(id).await,
                Err(error) => {
                    info!(tablet = %id, %error, "scrub interrupted; will continue");
                    self.save(id, &progress).await;
                    break;
                }
            };
            let seconds = (reply.bytes * readers) as f64 / self.settings.bytes_per_second as f64;
            tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            if reply.next.is_empty() && std::mem::replace(&mut progress.is_comparing, true) {
                return self.finish(id).await;
            }
            progress.cursor = reply.next;
            if self.clock.monotonic() >= saved_at + SAVE_INTERVAL {
                saved_at = self.clock.monotonic();
                self.save(id, &progress).await;
            }
        }
        false
    }

    async fn finish(&self, id: TabletId) -> bool {
        let now_ms = self.clock.now_ms();
        self.save(id, &Progress::due_at(now_ms.saturating_add(self.interval_ms())))
            .await;
        self.metrics.completed_at.unlabelled().set((now_ms / 1_000) as f64);
        debug!(tablet = %id, "scrub finished");
        true
    }

    /// The saved progress. A replica without any, or with a date too far ahead, is rescheduled.
    async fn load(&self, id: TabletId) -> Progress {
        let read = move |files: ReplicaFiles<'_>| files.read_note(id, Note::Scrub);
        let note = self.tablets.with_files(read).await.ok().flatten();
        let (now_ms, interval_ms) = (self.clock.now_ms(), self.interval_ms());
        let saved = note.as_deref().and_then(Progress::from_note);
        if let Some(saved) = saved.filter(|saved| saved.due_ms.saturating_sub(now_ms) <= interval_ms) {
            return saved;
        }
        let first = Progress::due_at(now_ms.saturating_add(first_delay_ms(id, interval_ms)));
        self.save(id, &first).await;
        first
    }

    async fn save(&self, id: TabletId, progress: &Progress) {
        let note = progress.to_note();
        let write = move |files: ReplicaFiles<'_>| files.write_note(id, Note::Scrub, Some(&note));
        if let Err(error) = self.tablets.with_files(write).await {
            debug!(tablet = %id, %error, "cannot save the progress of the scrub");
        }
    }

    fn interval_ms(&self) -> u64 {
        u64::try_from(self.settings.interval.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_survives_in_its_note_and_a_truncated_note_is_rejected() {
        let running = Progress {
            due_ms: 17,
            is_comparing: true,
            cursor: Bytes::from_static(b"\0 \xff"),
        };
        assert_eq!(running.to_note(), "17 cells 0020ff\n");
        for progress in [running, Progress::due_at(5)] {
            let note = progress.to_note();
            assert_eq!(Progress::from_note(&note), Some(progress));
            assert!((0..note.len()).all(|end| Progress::from_note(&note[..end]).is_none()));
        }
    }

    #[test]
    fn first_scrubs_are_spread_over_the_interval() {
        let mut days = [0; 7];
        (2..702).for_each(|id| days[first_delay_ms(TabletId(id), 7) as usize] += 1);
        assert!(days.iter().all(|count| (90..=110).contains(count)), "{days:?}");
    }
}
