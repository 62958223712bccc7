//! How far a `copy` or a `verify` of one table has come. It is stored in a catalog record as a protobuf message.

use crate::migrate::differ::now_ms;
use crate::migrate::span::Span;
use std::ops::AddAssign;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Progress {
    /// The ID of the HBase cluster.
    #[prost(string, tag = "1")]
    pub(crate) source: String,
    #[prost(message, required, tag = "2")]
    pub(crate) window: Window,
    /// The finished spans, sorted, and merged where they touch. Spans are started in order, so the list has about as
    /// many spans as run at once.
    #[prost(message, repeated, tag = "3")]
    done: Vec<Span>,
    #[prost(message, required, tag = "4")]
    pub(crate) tally: Tally,
    /// When the first attempt began.
    #[prost(int64, optional, tag = "5")]
    pub(crate) started_ms: Option<i64>,
}

/// The timestamps that a `copy` reads, or at which a `verify` requires equal cells. The default is all of them.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Window {
    /// Older cells are not read.
    #[prost(int64, optional, tag = "1")]
    pub(crate) since_ms: Option<i64>,
    /// The cut-off.
    #[prost(int64, optional, tag = "2")]
    pub(crate) until_ms: Option<i64>,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Tally {
    /// Written, or found equal.
    #[prost(uint64, tag = "1")]
    pub(crate) cells: u64,
    /// The cells that were not written, or not compared, because their TTL was over or about to be.
    #[prost(uint64, tag = "2")]
    pub(crate) expired: u64,
    /// Different, but explained by a write after the cut-off.
    #[prost(uint64, tag = "3")]
    pub(crate) recent: u64,
    /// Rejected, or different. `verify` counts a row once for each family.
    #[prost(uint64, tag = "4")]
    pub(crate) failed_rows: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) repaired_rows: u64,
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        self.cells += other.cells;
        self.expired += other.expired;
        self.recent += other.recent;
        self.failed_rows += other.failed_rows;
        self.repaired_rows += other.repaired_rows;
    }
}

impl Progress {
    pub(crate) fn new(source: &str, window: Window) -> Progress {
        Progress {
            source: source.to_owned(),
            window,
            started_ms: Some(now_ms()),
            ..Progress::default()
        }
    }

    pub(crate) fn finish(&mut self, span: Span) {
        self.done.push(span);
        self.done
            .sort_by(|a, b| (&a.family, &a.start).cmp(&(&b.family, &b.start)));
        self.done.dedup_by(|next, kept| {
            let touches = next.family == kept.family && (kept.end.is_empty() || next.start <= kept.end);
            if touches && !kept.end.is_empty() && next.ends_after(&kept.end) {
                kept.end = next.end.clone();
            }
            touches
        });
    }

    /// The parts of the span that are not finished, in order.
    pub(crate) fn remaining(&self, span: &Span) -> Vec<Span> {
        let (mut parts, mut rest) = (Vec::new(), span.clone());
        for done in &self.done {
            if done.family != rest.family || !done.ends_after(&rest.start) || !rest.ends_after(&done.start) {
                continue;
            }
            parts.extend(rest.before(&done.start));
            if done.end.is_empty() || !rest.ends_after(&done.end) {
                return parts;
            }
            rest.start = done.end.clone();
        }
        parts.push(rest);
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::{Strategy, prop_assert, prop_assert_eq, proptest};
    use prost::Message;

    /// Keys are one byte from 1 to 8. The bounds 0 and 9 are open.
    fn spans() -> impl Strategy<Value = Span> {
        let key = |at: u8| {
            if at.is_multiple_of(9) {
                Bytes::new()
            } else {
                vec![at].into()
            }
        };
        (0..2_u8, 0..9_u8, 1..9_u8).prop_map(move |(family, start, length)| Span {
            family: vec![family].into(),
            start: key(start),
            end: key((start + length).min(9)),
        })
    }

    proptest! {
        #[test]
        fn exactly_the_unfinished_rows_remain(done in proptest::collection::vec(spans(), 0..6), span in spans()) {
            let mut progress = Progress::default();
            done.iter().for_each(|span| progress.finish(span.clone()));
            let remaining = Progress::decode(&progress.encode_to_vec()[..]).unwrap().remaining(&span);
            prop_assert!(remaining.iter().all(|part| part.ends_after(&part.start)));
            for row in 0..10 {
                let holds = |part: &&Span| part.family == span.family && part.to_range().contains(&[row]);
                let is_left = holds(&&span) && !done.iter().any(|part| holds(&part));
                prop_assert_eq!(remaining.iter().filter(holds).count(), usize::from(is_left));
            }
        }
    }
}
