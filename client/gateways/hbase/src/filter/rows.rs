//! The filters that select row keys and seek to the next one that can match.

use super::budget::Budget;
use super::code::{Code, cmp_rows};
use crate::exception::{Exception, Result};
use crate::pb;
use bytes::Bytes;
use std::cmp::Ordering;
use tidemark_base::RowRange;
use tidemark_base::range::prefix_end;

/// `PrefixFilter`.
pub(super) struct Prefix {
    pub(super) prefix: Bytes,
    pub(super) reversed: bool,
    /// Where the last row was, relative to those with the prefix, in the order of the scan.
    pub(super) position: Option<Ordering>,
    pub(super) is_match: bool,
}

/// `MultiRowRangeFilter`.
pub(super) struct Ranges {
    /// The row ranges, which are ascending, disjoint and not empty.
    spans: Vec<Span>,
    reversed: bool,
    /// The answer for the current row, and the row to seek to.
    answer: Option<(Code, Bytes)>,
    pub(super) is_done: bool,
}

struct Span {
    rows: RowRange,
    /// The bound that the scan meets first, as the client has given it. It may be exclusive.
    entry: Bytes,
}

/// `FuzzyRowFilter`. A row that is shorter than a rule matches if the bytes that it has do.
pub(super) struct Fuzzy {
    /// Each position is a fixed byte or a wildcard. The last one is fixed.
    rules: Vec<Vec<Option<u8>>>,
    reversed: bool,
    /// Whether the current row matches, once a cell of it has been seen.
    pub(super) is_match: Option<bool>,
    /// Where to continue if it does not.
    next: Option<Bytes>,
    pub(super) is_done: bool,
}

/// The first key after `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Prefix {
    pub(super) fn begin_row(&mut self, row: &[u8]) {
        if !self.is_done() {
            let start = &row[..row.len().min(self.prefix.len())];
            self.position = Some(cmp_rows(start, &self.prefix, self.reversed));
            self.is_match = self.position == Some(Ordering::Equal);
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.position == Some(Ordering::Greater)
    }

    pub(super) fn code(&self) -> Code {
        match self.position {
            Some(Ordering::Less) => Code::Seek,
            _ => Code::include_if(self.is_match, Code::NextFamily),
        }
    }

    pub(super) fn next_row(&self) -> Option<Bytes> {
        if self.reversed {
            prefix_end(&self.prefix).map(Bytes::from)
        } else {
            Some(self.prefix.clone())
        }
    }
}

impl Ranges {
    pub(super) fn new(wire: pb::MultiRowRangeFilter, reversed: bool) -> Result<Ranges> {
        let span = |range: pb::RowRange| {
            let (includes_start, includes_stop) = (range.start_row_inclusive(), range.stop_row_inclusive());
            let (first, last) = (range.start_row.unwrap_or_default(), range.stop_row.unwrap_or_default());
            if !last.is_empty() && (first > last || (first == last && !includes_stop)) {
                return Err(Exception::invalid("a range of a MultiRowRangeFilter is inverted"));
            }
            let start = if includes_start {
                first.clone()
            } else {
                successor(&first)
            };
            let end = (!last.is_empty()).then(|| if includes_stop { successor(&last) } else { last.clone() });
            let (rows, entry) = (RowRange { start, end }, if reversed { last } else { first });
            Ok(Span { rows, entry })
        };
        let mut given = wire.row_range_list.into_iter().map(span).collect::<Result<Vec<_>>>()?;
        if given.is_empty() {
            return Err(Exception::invalid("a MultiRowRangeFilter has no ranges"));
        }
        given.sort_by(|a, b| a.rows.start.cmp(&b.rows.start));
        let mut spans: Vec<Span> = Vec::new();
        for span in given {
            match spans.last_mut().filter(|last| last.rows.contains(&span.rows.start)) {
                None => spans.push(span),
                Some(last) if last.rows.includes(&span.rows) => {}
                Some(last) => {
                    last.rows.end = span.rows.end;
                    if reversed {
                        last.entry = span.entry;
                    }
                }
            }
        }
        Ok(Ranges {
            spans,
            reversed,
            answer: None,
            is_done: false,
        })
    }

    pub(super) fn begin_row(&mut self, row: &[u8]) {
        let next = if self.reversed {
            let after = self.spans.partition_point(|span| span.rows.start <= row);
            self.spans[..after].last()
        } else {
            let has_ended = |span: &Span| span.rows.end.as_ref().is_some_and(|end| *end <= row);
            self.spans.get(self.spans.partition_point(has_ended))
        };
        self.is_done = next.is_none();
        self.answer = Some(match next {
            Some(span) if span.rows.contains(row) => (Code::Include, Bytes::new()),
            Some(span) if span.entry != row => (Code::Seek, span.entry.clone()),
            _ => (Code::NextFamily, Bytes::new()),
        });
    }

    pub(super) fn code(&self) -> Result<Code> {
        // HBase fails too: a SkipFilter does not show row keys to the filter that it wraps.
        let code = self.answer.as_ref().map(|(code, _)| *code);
        code.ok_or_else(|| Exception::unsupported("a MultiRowRangeFilter inside a SkipFilter"))
    }

    pub(super) fn next_row(&self) -> Option<Bytes> {
        self.answer.as_ref().map(|(_, row)| row.clone())
    }

    /// The smallest range that includes all others.
    pub(super) fn hull(&self) -> RowRange {
        let first = self.spans.first().map(|span| span.rows.start.clone());
        RowRange {
            start: first.unwrap_or_default(),
            end: self.spans.last().and_then(|span| span.rows.end.clone()),
        }
    }
}

impl Fuzzy {
    pub(super) fn new(wire: &pb::FuzzyRowFilter, reversed: bool) -> Result<Fuzzy> {
        let malformed = || Exception::invalid("a FuzzyRowFilter needs keys, each with a valid mask of the same length");
        let mut rules = Vec::new();
        for pb::BytesBytesPair { first, second } in &wire.fuzzy_keys_data {
            let is_zero_wildcard = !wire.is_mask_v2() && has_first_conversion(first, second);
            let position = |(byte, mask): (&u8, &u8)| match *mask {
                0 if is_zero_wildcard => Ok(None),
                0 | 0xff => Ok(Some(*byte)),
                1 | 2 => Ok(None),
                _ => Err(malformed()),
            };
            if first.len() != second.len() {
                return Err(malformed());
            }
            let rule: Result<Vec<_>> = first.iter().zip(second.iter()).map(position).collect();
            let mut rule = rule?;
            while rule.pop_if(|last| last.is_none()).is_some() {}
            rules.push(rule);
        }
        if rules.is_empty() {
            return Err(malformed());
        }
        Ok(Fuzzy {
            rules,
            reversed,
            is_match: None,
            next: None,
            is_done: false,
        })
    }

    pub(super) fn code(&mut self, row: &[u8], budget: &mut Budget) -> Result<Code> {
        if self.is_match.is_none() {
            budget.spend(self.rules.iter().map(|rule| 64 + rule.len()).sum())?;
            let is_match = self.rules.iter().any(|rule| first_mismatch(rule, row).is_none());
            if !is_match {
                let candidates = self.rules.iter().filter_map(|rule| self.candidate(rule, row));
                self.next = candidates.min_by(|a, b| cmp_rows(a, b, self.reversed));
            }
            self.is_match = Some(is_match);
        }
        Ok(Code::include_if(self.is_match == Some(true), Code::Seek))
    }

    /// The filter ends only once it has been asked for a row and has none.
    pub(super) fn next_row(&mut self) -> Option<Bytes> {
        self.is_done |= self.next.is_none();
        self.next.clone()
    }

    /// Where the next keys begin that match all of a rule that `row` fails.
    fn candidate(&self, rule: &[Option<u8>], row: &[u8]) -> Option<Bytes> {
        let (step, filler) = if self.reversed { (-1, 0xff) } else { (1, 0) };
        let at = first_mismatch(rule, row)?;
        let mut key = row[..at].to_vec();
        if cmp_rows(&[row[at]], &[rule[at]?], self.reversed).is_gt() {
            // The fixed byte has been passed, so an earlier wildcard must advance.
            let advanced = |at: usize| Some((at, row[at].checked_add_signed(step)?));
            let (at, byte) = (0..at).rev().filter(|at| rule[*at].is_none()).find_map(advanced)?;
            key.truncate(at);
            key.push(byte);
        }
        let rest = &rule[key.len()..];
        key.extend(rest.iter().map(|byte| byte.unwrap_or(filler)));
        let key = if self.reversed { prefix_end(&key)? } else { key };
        Some(key.into())
    }
}

/// Users write 0 for a fixed byte and 1 for a wildcard, and some clients send that. Most send 0xff and 2, for years
/// without `is_mask_v2`. Those around 1.1.2 send 0xff and 0, and also clear the key's byte at each wildcard.
fn has_first_conversion(key: &[u8], mask: &[u8]) -> bool {
    mask.iter().all(|byte| [0, 0xff].contains(byte)) && (mask.contains(&0xff) || key.iter().all(|byte| *byte == 0))
}

fn first_mismatch(rule: &[Option<u8>], row: &[u8]) -> Option<usize> {
    let differs = |(fixed, byte): (&Option<u8>, &u8)| fixed.is_some_and(|fixed| fixed != *byte);
    rule.iter().zip(row).position(differs)
}
