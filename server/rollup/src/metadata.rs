//! Reads the column that a rollup groups by, a page at a time, so that a fleet of any size fits into memory.

use crate::job::Job;
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::rollup::{Grouping, UNGROUPED_ROW};
use tidemark_base::{Result, RowRange};
use tidemark_proto::v1::{self, cell::Data};

const PAGE_ROWS: usize = 4_096;

/// The groups of ascending rows.
pub(crate) struct Metadata<'a> {
    job: &'a Job,
    column: v1::Column,
    /// The rows of the current page that have not been passed, and their groups.
    page: VecDeque<(Bytes, Bytes)>,
    /// Where the next page starts; `None` after the last page.
    next_start: Option<Bytes>,
    /// Covers all pages so far.
    hasher: DefaultHasher,
    rows: u64,
}

/// Identifies the groups of all rows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Digest {
    pub(crate) hash: u64,
    pub(crate) rows: u64,
}

impl<'a> Metadata<'a> {
    /// `None` unless the rollup groups by a column.
    pub(crate) fn of(job: &'a Job) -> Option<Metadata<'a>> {
        let Grouping::Column { family, qualifier } = job.rollup().grouping.clone() else {
            return None;
        };
        Some(Metadata {
            job,
            column: v1::Column { family, qualifier },
            page: VecDeque::new(),
            next_start: Some(Bytes::new()),
            hasher: DefaultHasher::new(),
            rows: 0,
        })
    }

    /// Returns the group of `row`, and passes all earlier rows.
    pub(crate) async fn group_of(&mut self, row: &Bytes) -> Result<Bytes> {
        while self.page.back().is_none_or(|(last, _)| last < row)
            && let Some(start) = self.next_start.take()
        {
            self.load(start).await?;
        }
        while self.page.front().is_some_and(|(known, _)| known < row) {
            self.page.pop_front();
        }
        Ok(match self.page.front() {
            Some((known, group)) if known == row => group.clone(),
            _ => Bytes::from_static(UNGROUPED_ROW),
        })
    }

    /// Reads the remaining rows. The result also covers the groups that [`Metadata::group_of`] has returned.
    pub(crate) async fn digest(mut self) -> Result<Digest> {
        while let Some(start) = self.next_start.take() {
            self.load(start).await?;
        }
        Ok(Digest {
            hash: self.hasher.finish(),
            rows: self.rows,
        })
    }

    async fn load(&mut self, start: Bytes) -> Result<()> {
        let request = v1::ScanRequest {
            table: self.job.rollup().source.clone(),
            ranges: vec![v1::RowRange { start, end: None }],
            filter: Some(v1::Filter {
                columns: vec![self.column.clone()],
                latest: Some(1),
                ..Default::default()
            }),
            rows_limit: PAGE_ROWS as u64,
            ..Default::default()
        };
        self.page.clear();
        let mut messages = self.job.scan(request).await?;
        while let Some(message) = messages.try_next().await? {
            let entry = |mut row: v1::Row| Some((row.key, group(row.cells.pop()?.data)));
            self.page.extend(message.rows.into_iter().filter_map(entry));
        }
        for entry in &self.page {
            entry.hash(&mut self.hasher);
        }
        self.rows += self.page.len() as u64;
        if self.page.len() >= PAGE_ROWS {
            self.next_start = self.page.back().and_then(|(row, _)| RowRange::row(row).end);
        }
        Ok(())
    }
}

/// A value as a row key.
fn group(value: Option<Data>) -> Bytes {
    let key = match value {
        Some(Data::Value(bytes)) => bytes,
        Some(Data::StringValue(text)) => text.into(),
        Some(Data::Float64Value(number)) => number.to_string().into(),
        Some(Data::Int64Value(number)) => number.to_string().into(),
        Some(Data::BoolValue(flag)) => flag.to_string().into(),
        None => Bytes::new(),
    };
    if (1..=ROW_BYTES_MAX).contains(&key.len()) {
        key
    } else {
        Bytes::from_static(UNGROUPED_ROW)
    }
}
