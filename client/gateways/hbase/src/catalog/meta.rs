//! The rows of `hbase:meta`, synthesized on request.
//!
//! ```text
//! row key        columns
//! TABLE          table:state
//! REGION NAME    info:regioninfo, seqnumDuringOpen, server, serverstartcode, sn and state
//! ```
//! Every region is on the gateway that answers. Keys sort by table, start key and ID, which is not bytewise.

use super::Catalog;
use super::bounds::Bounds;
use super::cache::Freshness;
use super::table::table_state;
use crate::cell::Cell;
use crate::exception::{Class, Result};
use crate::names::TableName;
use crate::pb;
use bytes::Bytes;
use prost::Message;
use std::ops::{Bound, RangeBounds};

/// A row key, or a bound of a scan, in the order of `hbase:meta`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key<'a> {
    table: &'a [u8],
    /// The start key and the ID. `None` in the row of the table's state.
    region: Option<(&'a [u8], &'a [u8])>,
}

/// The keys that a read asks for.
#[derive(Debug)]
struct Span<'a> {
    low: Bound<Key<'a>>,
    high: Bound<Key<'a>>,
    reverse: bool,
}

/// What the rows of one table are made from.
struct Source<'a> {
    name: &'a TableName,
    regions: &'a [Bounds],
    is_disabled: bool,
    server: &'a pb::ServerName,
}

impl Catalog {
    /// The rows from `start` on, or down from it if `reverse`. An empty bound is open. Only an empty result means that
    /// there are no more: the rows of the table that `start` names come alone, so that no lookup lists all tables.
    pub(crate) async fn meta_rows(
        &self,
        start: &[u8],
        include_start: bool,
        stop: &[u8],
        include_stop: bool,
        reverse: bool,
        rows_max: usize,
    ) -> Result<Vec<Vec<Cell>>> {
        let span = Span::new(bound(start, include_start), bound(stop, include_stop), reverse);
        let first = span.only_table().unwrap_or(Key::of(start).table);
        let rows = self.rows_of_first_table(first, &span, rows_max).await?;
        if !rows.is_empty() || span.only_table().is_some() {
            return Ok(rows);
        }
        let mut names: Vec<(String, TableName)> = Vec::new();
        for name in self.table_names().await? {
            let text = name.to_string();
            if text.as_bytes() != first && span.touches(text.as_bytes()) {
                names.push((text, name));
            }
        }
        names.sort();
        if reverse {
            names.reverse();
        }
        let mut rows = Vec::new();
        for (_, name) in names {
            if rows.len() >= rows_max {
                break;
            }
            rows.extend(
                self.rows_of(&name, Freshness::Recent, &span, rows_max - rows.len())
                    .await?,
            );
        }
        Ok(rows)
    }

    async fn rows_of_first_table(&self, first: &[u8], span: &Span<'_>, rows_max: usize) -> Result<Vec<Vec<Cell>>> {
        let name = std::str::from_utf8(first).ok();
        let Some(name) = name.and_then(|name| name.parse::<TableName>().ok()) else {
            return Ok(Vec::new());
        };
        match self.rows_of(&name, Freshness::Current, span, rows_max).await {
            // Clients retry a failed search for a row's region for minutes, under a lock that all tables share. So the
            // request that follows reports the error.
            Err(error) if matches!(error.class, Class::AccessDenied | Class::NotServingRegion) && span.reverse => {
                let source = Source {
                    name: &name,
                    regions: &Bounds::of_table(&[]),
                    is_disabled: false,
                    server: &self.server,
                };
                let mut rows = source.rows(span, rows_max);
                rows.retain(|row| row.iter().all(|cell| cell.family == "info"));
                if rows.is_empty() { Err(error) } else { Ok(rows) }
            }
            result => result,
        }
    }

    async fn rows_of(
        &self,
        name: &TableName,
        freshness: Freshness,
        span: &Span<'_>,
        rows_max: usize,
    ) -> Result<Vec<Vec<Cell>>> {
        let table = match self.get(name, freshness).await {
            Err(error) if error.class == Class::TableNotFound => return Ok(Vec::new()),
            table => table?,
        };
        let source = Source {
            name,
            regions: &table.regions,
            is_disabled: table.is_disabled,
            server: &self.server,
        };
        Ok(source.rows(span, rows_max))
    }
}

impl<'a> Key<'a> {
    fn of(key: &'a [u8]) -> Key<'a> {
        let Some(first) = memchr::memchr(b',', key) else {
            let (table, region) = (key, None);
            return Key { table, region };
        };
        let (table, rest) = (&key[..first], &key[first + 1..]);
        let region = memchr::memrchr(b',', rest).map_or((rest, &[][..]), |last| (&rest[..last], &rest[last + 1..]));
        let region = Some(region);
        Key { table, region }
    }
}

impl<'a> Span<'a> {
    fn new(start: Bound<Key<'a>>, stop: Bound<Key<'a>>, reverse: bool) -> Span<'a> {
        let (low, high) = if reverse { (stop, start) } else { (start, stop) };
        Span { low, high, reverse }
    }

    fn contains(&self, key: &[u8]) -> bool {
        (self.low, self.high).contains(&Key::of(key))
    }

    /// Whether rows of this table may be inside.
    fn touches(&self, table: &[u8]) -> bool {
        key_of(self.low).is_none_or(|low| low.table <= table)
            && key_of(self.high).is_none_or(|high| table <= high.table)
    }

    /// The only table that can have rows inside, if there is one. Clients end such a span at the table's name and a
    /// space or a zero byte, which sort before every character of a name.
    fn only_table(&self) -> Option<&'a [u8]> {
        let (low, high) = (key_of(self.low)?, key_of(self.high)?);
        let next = high.table.strip_prefix(low.table)?.first();
        next.is_none_or(|next| *next < b'-').then_some(low.table)
    }
}

impl Source<'_> {
    fn rows(&self, span: &Span<'_>, rows_max: usize) -> Vec<Vec<Cell>> {
        let table = Bytes::from(self.name.to_string());
        // Naming a region takes a hash, so those outside are ruled out by their start keys first.
        let key = |region: &'_ Bounds, bound: &Key<'_>| {
            (&table[..], Some(&region.start[..])).cmp(&(bound.table, bound.region.map(|(start, _)| start)))
        };
        let from = key_of(span.low).map_or(0, |low| self.regions.partition_point(|it| key(it, &low).is_lt()));
        let rest = &self.regions[from..];
        let len = key_of(span.high).map_or(rest.len(), |high| rest.partition_point(|it| key(it, &high).is_le()));
        let candidates = std::iter::once(None).chain(rest[..len].iter().map(Some));
        let row = |region: Option<&Bounds>| {
            let key = region.map_or_else(|| table.clone(), |region| region.name(self.name));
            span.contains(&key).then(|| self.row(&key, region))
        };
        if span.reverse {
            candidates.rev().filter_map(row).take(rows_max).collect()
        } else {
            candidates.filter_map(row).take(rows_max).collect()
        }
    }

    /// The row of a region, or else of the table's state.
    fn row(&self, key: &Bytes, region: Option<&Bounds>) -> Vec<Cell> {
        let (host, port, start_code) = (&self.server.host_name, self.server.port(), self.server.start_code());
        let cell = |family: &'static str, qualifier: &'static str, value: Vec<u8>| {
            Cell::put(
                key.clone(),
                family.into(),
                qualifier.into(),
                start_code as i64,
                value.into(),
            )
        };
        let Some(region) = region else {
            return vec![cell("table", "state", table_state(self.is_disabled).encode_to_vec())];
        };
        let info = [&b"PBUF"[..], &region.to_pb(self.name).encode_to_vec()].concat();
        let state = if self.is_disabled { "CLOSED" } else { "OPEN" };
        vec![
            cell("info", "regioninfo", info),
            // Clients keep a cached location with a greater number, so all gateways use the same.
            cell("info", "seqnumDuringOpen", 1_i64.to_be_bytes().into()),
            cell("info", "server", format!("{host}:{port}").into()),
            cell("info", "serverstartcode", start_code.to_be_bytes().into()),
            cell("info", "sn", format!("{host},{port},{start_code}").into()),
            cell("info", "state", state.into()),
        ]
    }
}

fn bound(key: &[u8], is_included: bool) -> Bound<Key<'_>> {
    match key {
        [] => Bound::Unbounded,
        _ if is_included => Bound::Included(Key::of(key)),
        _ => Bound::Excluded(Key::of(key)),
    }
}

fn key_of(bound: Bound<Key<'_>>) -> Option<Key<'_>> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With an inclusive start, and a stop that is inclusive only in reverse, as clients send them.
    fn span<'a>(start: &'a str, stop: &'a str, reverse: bool) -> Span<'a> {
        Span::new(bound(start.as_bytes(), true), bound(stop.as_bytes(), reverse), reverse)
    }

    /// The start keys of the regions of table `t` in the span, and `state` for its other row.
    fn read(span: &Span<'_>, rows_max: usize) -> Vec<String> {
        let source = Source {
            name: &"t".parse().expect("the name is valid"),
            regions: &Bounds::of_table(&["g", "g!", "g,9", "p"].map(Vec::from)),
            is_disabled: false,
            server: &pb::ServerName::default(),
        };
        let start = |row: &Vec<Cell>| {
            assert!(row.is_sorted_by(|a, b| a.cmp_in_row(b).is_lt()));
            let start = Key::of(&row[0].row).region.map_or(&b"state"[..], |(start, _)| start);
            String::from_utf8_lossy(start).into_owned()
        };
        source.rows(span, rows_max).iter().map(start).collect()
    }

    #[test]
    fn clients_find_the_region_of_a_row() {
        for (row, start) in [
            ("", ""),
            ("f", ""),
            ("g", "g"),
            ("g ", "g"),
            ("g,", "g!"),
            ("g,9", "g,9"),
            ("z", "p"),
        ] {
            let key = format!("t,{row},99999999999999");
            assert_eq!(read(&span(&key, "t,,", true), 1), [start], "{row}");
            assert_eq!(read(&span(&key, "", true), 1), [start], "{row}");
        }
    }

    #[test]
    fn clients_find_the_region_before_a_row() {
        assert_eq!(read(&span("t,g,00000000000000", "t,,", true), 9), [""]);
        assert_eq!(read(&span("t\0", "t,,", true), 2), ["p", "g,9"]);
    }

    #[test]
    fn clients_list_the_rows_of_a_table() {
        assert_eq!(read(&span("t,,", "t ,,", false), 9), ["", "g", "g!", "g,9", "p"]);
        assert_eq!(read(&span("t", "t ", false), 2), ["state", ""]);
        assert_eq!(read(&span("s", "t,h", false), 9), ["state", "", "g", "g!", "g,9"]);
        assert_eq!(read(&span("t", "t", true), 9), ["state"]);
        assert!(read(&span("t2", "", false), 9).is_empty());
        assert!(read(&span("t,p,", "t,g,", false), 9).is_empty());
    }

    #[test]
    fn only_a_span_that_may_reach_another_table_lists_them() {
        assert_eq!(span("t,,", "t ,,", false).only_table(), Some(&b"t"[..]));
        assert_eq!(span("t,row,99", "t,,", true).only_table(), Some(&b"t"[..]));
        assert_eq!(span("t\0", "t,,", true).only_table(), Some(&b"t"[..]));
        assert_eq!(span("t", "t-", false).only_table(), None);
        assert_eq!(span("t,,", "", false).only_table(), None);
    }
}
