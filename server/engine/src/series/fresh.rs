//! Ticks that no flush has packed yet, as columns of numbers: all that an aggregate needs of them.
//!
//! ```text
//! tick 10:00:00 t 20.5 h 40.1      versions  10:00:00 10:00:10 …
//! tick 10:00:10 t 20.6 h 40.0  ->  t         20.5     20.6     …      h  40.1 40.0 …
//! ```
//! It takes what devices nearly always send: the same columns each time, values of eight bytes, one tick after the other. Anything
//! else is for [`super::RowEntries`], which know stamps and cost several times as much.

use super::limits::QUALIFIER_BYTES_MAX;
use super::tick::TickRef;
use tidemark_base::codec::{Malformed, same_name};

/// See the module. Its memory is kept from use to use.
#[derive(Debug, Default)]
pub(crate) struct FreshColumns {
    timestamps: Vec<i64>,
    columns: Vec<FreshColumn>,
    /// How many of `columns` the ticks have.
    width: usize,
    irregular: bool,
}

/// One column's values, as many as there are ticks.
#[derive(Debug, Default)]
pub(crate) struct FreshColumn {
    pub(crate) qualifier: Vec<u8>,
    /// Eight bytes each, read big endian.
    pub(crate) words: Vec<u64>,
}

impl FreshColumns {
    /// Forgets the ticks.
    pub(crate) fn clear(&mut self) {
        self.timestamps.clear();
        self.width = 0;
        self.irregular = false;
    }

    /// Adds a tick, unless it or one before it does not fit.
    pub(crate) fn add(&mut self, tick: &[u8]) -> Result<(), Malformed> {
        if self.irregular {
            return Ok(());
        }
        let tick = TickRef::parse(tick)?;
        let first = self.timestamps.is_empty();
        let mut fits = self.timestamps.last().is_none_or(|last| *last < tick.timestamp);
        self.timestamps.push(tick.timestamp);
        let mut at = 0;
        tick.for_each(|qualifier, value| {
            if first {
                self.begin_column(at, qualifier);
            }
            let column = self.columns[..self.width].get_mut(at);
            match (column, <[u8; 8]>::try_from(value)) {
                (Some(column), Ok(value)) if same_name(&column.qualifier, qualifier) => {
                    column.words.push(u64::from_be_bytes(value));
                }
                _ => fits = false,
            }
            at += 1;
        })?;
        self.irregular = !fits || at != self.width;
        Ok(())
    }

    fn begin_column(&mut self, at: usize, qualifier: &[u8]) {
        debug_assert!(qualifier.len() <= QUALIFIER_BYTES_MAX);
        if at == self.columns.len() {
            self.columns.push(FreshColumn::default());
        }
        let column = &mut self.columns[at];
        column.qualifier.clear();
        column.qualifier.extend_from_slice(qualifier);
        column.words.clear();
        self.width = at + 1;
    }

    /// The versions, rising strictly, and the columns, each with a value for every version; `None` if some tick did not fit.
    pub(crate) fn get(&self) -> Option<(&[i64], &[FreshColumn])> {
        (!self.irregular).then(|| (&self.timestamps[..], &self.columns[..self.width]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::TickBuilder;
    use tidemark_base::CommitTs;

    fn tick(timestamp: i64, cells: &[(&str, &[u8])]) -> Vec<u8> {
        let mut tick = TickBuilder::new(Vec::new(), timestamp, CommitTs::MIN);
        cells
            .iter()
            .for_each(|(qualifier, value)| tick.push(qualifier.as_bytes(), value));
        tick.finish()
    }

    fn gathered(columns: &mut FreshColumns, ticks: &[Vec<u8>]) -> Option<(usize, usize)> {
        columns.clear();
        ticks.iter().for_each(|tick| columns.add(tick).unwrap());
        columns.get().map(|(timestamps, columns)| {
            assert!(columns.iter().all(|column| column.words.len() == timestamps.len()));
            (timestamps.len(), columns.len())
        })
    }

    #[test]
    fn what_is_alike_becomes_columns_and_nothing_else() {
        let (a, b) = (7u64.to_be_bytes(), 9u64.to_be_bytes());
        let mut columns = FreshColumns::default();
        let alike = [tick(1, &[("t", &a), ("h", &b)]), tick(2, &[("t", &b), ("h", &a)])];
        assert_eq!(gathered(&mut columns, &alike), Some((2, 2)));
        let (timestamps, found) = columns.get().unwrap();
        assert_eq!(
            (timestamps, &found[0].words[..], &found[1].words[..]),
            (&[1, 2][..], &[7, 9][..], &[9, 7][..])
        );
        for other in [
            tick(2, &[("t", &a), ("h", &b)]),
            tick(3, &[("t", &a)]),
            tick(3, &[("t", &a), ("h", &b), ("x", &b)]),
            tick(3, &[("h", &a), ("t", &b)]),
            tick(3, &[("t", &a), ("h", b"short")]),
            tick(3, &[]),
        ] {
            let ticks = [&alike[..], &[other], &[tick(4, &[("t", &a), ("h", &b)])]].concat();
            assert_eq!(gathered(&mut columns, &ticks), None);
        }
        assert_eq!(gathered(&mut columns, &[tick(5, &[("x", &a)])]), Some((1, 1)));
        assert!(columns.add(b"damaged").is_err());
    }
}
