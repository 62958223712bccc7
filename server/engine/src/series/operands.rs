//! Buffers the series records of a write batch, so that each key gets a single merge operand.
//!
//! ```text
//! push    device-2/T1  device-1/T1  device-2/T2      in apply order
//! emit    device-1/T1  device-2/joined(T1 T2)        in key order, one operand per key
//! ```
//! RocksDB's cost is per operand rather than per byte: a memtable search, a skip list node and an input to every merge.
//! A command often has several points for one row (a device that was offline, clients that batch minutes of data,
//! coalesced writes). Inserting in key order also keeps the memtable search short. Reordering is safe because entries
//! merge in any order (R3).

use super::merge_operator::join;
use std::ops::Range;

/// The series records of one write batch.
#[derive(Default)]
pub(crate) struct OperandBuffer {
    records: Vec<Record>,
    bytes: Vec<u8>,
}

/// The offsets of a record in the buffer.
struct Record {
    key: Range<usize>,
    value: Range<usize>,
}

impl OperandBuffer {
    /// Adds a record.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) {
        let from = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        let middle = from + key.len();
        self.records.push(Record {
            key: from..middle,
            value: middle..self.bytes.len(),
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Drains the buffer, calling `merge` with each key and its operand in key order.
    pub(crate) fn emit(&mut self, mut merge: impl FnMut(&[u8], &[u8])) {
        let bytes = &self.bytes;
        let key = |record: &Record| &bytes[record.key.clone()];
        if !self.records.is_sorted_by_key(key) {
            // A stable sort keeps the batch's bytes deterministic.
            self.records.sort_by(|a, b| key(a).cmp(key(b)));
        }
        let mut joined = Vec::new();
        for same in self.records.chunk_by(|a, b| key(a) == key(b)) {
            match same {
                [] => {}
                [only] => merge(key(only), &bytes[only.value.clone()]),
                [first, ..] => {
                    joined.clear();
                    join(&mut joined, same.iter().map(|record| &bytes[record.value.clone()]));
                    merge(key(first), &joined);
                }
            }
        }
        self.records.clear();
        self.bytes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::super::merge_operator::for_each_value;
    use super::*;

    #[test]
    fn each_key_comes_once_in_order_with_all_its_values() {
        let mut operands = OperandBuffer::default();
        for (key, value) in [("b", "1"), ("a", "2"), ("b", "3"), ("ab", "4"), ("b", "5")] {
            operands.push(key.as_bytes(), value.as_bytes());
        }
        let mut seen = Vec::new();
        operands.emit(|key, value| {
            let mut values = Vec::new();
            for_each_value(value, |value| {
                values.push(String::from_utf8(value.to_vec()).unwrap());
                Ok(())
            })
            .unwrap();
            seen.push((String::from_utf8(key.to_vec()).unwrap(), values));
        });
        let expected = [("a", vec!["2"]), ("ab", vec!["4"]), ("b", vec!["1", "3", "5"])];
        let expected = expected.map(|(key, values)| (key.to_owned(), values.into_iter().map(str::to_owned).collect()));
        assert_eq!(seen, expected);
        operands.emit(|_, _| panic!("the buffer was drained"));
    }
}
