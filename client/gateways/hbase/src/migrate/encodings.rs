//! Finds out from a sample which form of `Bytes.toBytes` each column holds.
//!
//! Any 8 bytes are a double and a long, and some are also text. So a value counts for a type only if a program would
//! plausibly write it: 21.5 does not count as the long 4,626,744,929,681,408,000, nor 7 as the double 3.5e-323.

use crate::catalog::MappedFamily;
use crate::cell::Cell;
use crate::limits::SAMPLED_COLUMNS_MAX;
use crate::migrate::findings::Finding;
use crate::migrate::output::{escaped, place};
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::escape::escape_if;
use tidemark_client::{AddedType, ColumnTypes, ValueType};

/// The bytes of a value that are printed.
const SHOWN_BYTES_MAX: usize = 40;

/// The types by their names in `tidemark table alter`, each with its test.
const TYPES: [(&str, Test); 8] = [
    ("float64", as_double),
    ("int64", as_long),
    ("float32", as_float),
    ("int32", as_int),
    ("int16", |value| evidence(value.len() == 2, value)),
    ("decimal", as_decimal),
    ("bool", |value| evidence(matches!(value, [0 | 1 | 0xff]), value)),
    ("string", as_text),
];

type Test = fn(&[u8]) -> Evidence;

/// What one value says about a type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    Against,
    /// The value suits the type, but suits other types too.
    Neutral,
    For,
}

/// The untyped columns of one family.
pub(crate) struct Encodings {
    columns: BTreeMap<Vec<u8>, Column>,
    has_more_columns: bool,
    /// A family for each of [`TYPES`], in which the empty qualifier has that type.
    readers: [ColumnTypes; TYPES.len()],
}

#[derive(Default)]
struct Column {
    values: u64,
    tallies: [Tally; TYPES.len()],
}

/// The values of a column, taken as one type.
#[derive(Default)]
struct Tally {
    supporting: u64,
    unlike: u64,
    /// The unlike values that readers would get as bytes. They would misread the others.
    unreadable: u64,
    example: Option<String>,
    first_unlike: Option<String>,
}

impl Encodings {
    pub(crate) fn new() -> Encodings {
        let reader = |(name, _): (&str, Test)| ColumnTypes {
            added: [(Bytes::new(), name.parse().expect("it is the name of a type"))].into(),
            ..ColumnTypes::default()
        };
        Encodings {
            columns: BTreeMap::new(),
            has_more_columns: false,
            readers: TYPES.map(reader),
        }
    }

    pub(crate) fn add(&mut self, family: &MappedFamily, cell: &Cell) {
        let types = family.types.column(&cell.qualifier);
        let is_full = self.columns.len() >= SAMPLED_COLUMNS_MAX && !self.columns.contains_key(&cell.qualifier[..]);
        if types.initial != ValueType::Bytes {
            return;
        } else if is_full && !types.is_encoded() {
            self.has_more_columns = true;
            return;
        }
        let column = self.columns.entry(cell.qualifier.to_vec()).or_default();
        column.values += 1;
        // "21.5" is also a plausible float and int, but hardly any float is such a text.
        let is_number_text = std::str::from_utf8(&cell.value).is_ok_and(|text| text.parse::<f64>().is_ok());
        for ((tally, (_, test)), reader) in column.tallies.iter_mut().zip(TYPES).zip(&self.readers) {
            let (evidence, mut buffer) = (test(&cell.value), Vec::new());
            let (read_as, plain) = reader.column(b"").read(&cell.value, &mut buffer);
            if evidence == Evidence::Against || read_as == ValueType::Bytes {
                tally.unlike += 1;
                tally.unreadable += u64::from(read_as == ValueType::Bytes);
                (tally.first_unlike).get_or_insert_with(|| format!("{} value={}", place(cell), shown(&cell.value)));
            } else if evidence == Evidence::For && (!is_number_text || read_as == ValueType::String) {
                tally.supporting += 1;
                tally.example.get_or_insert_with(|| example(read_as, plain));
            }
        }
    }

    /// A line for each column, and the command that sets the proposed types.
    pub(crate) fn findings(&self, table: &str, family: &MappedFamily) -> Vec<Finding> {
        let (mut findings, mut settings) = (Vec::new(), Vec::new());
        for (qualifier, column) in &self.columns {
            let name = format!("{}:{}", escaped(&family.hbase_name), escaped(qualifier));
            let declared = family.types.added.get(&qualifier[..]);
            let candidates = declared.map_or_else(|| column.candidates(), |added| position(*added));
            let [at] = candidates[..] else {
                if declared.is_none() {
                    findings.push(Finding::Type(format!("{name} {}", column.doubt(&candidates))));
                }
                continue;
            };
            let (tally, type_name) = (&column.tallies[at], TYPES[at].0);
            let verb = if declared.is_some() { "is" } else { "looks like" };
            findings.push(Finding::Type(format!("{name} {verb} {}", column.describe(at))));
            if let Some(first) = &tally.first_unlike {
                let (unlike, values, misread) = (tally.unlike, column.values, tally.unlike - tally.unreadable);
                findings.push(Finding::Unlike(format!(
                    "{name} has {unlike} of {values} values that do not look like {type_name}, of which {misread} \
                     would be read as that all the same; the first: {first}"
                )));
            }
            let needs_bytes = tally.unreadable > 0;
            if declared.is_none_or(|added| needs_bytes && !added.others.contains(ValueType::Bytes)) {
                let qualifier = escape_if(qualifier, |c| !c.is_ascii_alphanumeric() && !"_-.".contains(c));
                let others = if needs_bytes { "+bytes" } else { "" };
                settings.push(format!("type.{qualifier}={type_name}{others}"));
            }
        }
        if self.has_more_columns {
            let name = escaped(&family.hbase_name);
            let text = format!("only the first {SAMPLED_COLUMNS_MAX} columns of family {name} were examined");
            findings.push(Finding::Note(text));
        }
        if !settings.is_empty() {
            findings.push(Finding::Note(format!(
                "if the applications write these types, set them at any time: tidemark table alter {table} \
                 --set-family {}",
                tidemark_base::shell::quote(&format!("{}:{}", family.name, settings.join(",")))
            )));
        }
        findings
    }
}

impl Column {
    /// The positions of the types that suit most values, and between which the values do not decide.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates: Vec<usize> = (0..TYPES.len()).collect();
        candidates.retain(|at| 2 * self.tallies[*at].unlike < self.values);
        let tallies = candidates.iter().map(|at| &self.tallies[*at]);
        if let Some(best) = tallies.max_by_key(|tally| (tally.supporting, self.values - tally.unreadable)) {
            let is_rival = |it: &Tally| 10 * it.supporting >= 9 * best.supporting && it.unreadable <= best.unreadable;
            candidates.retain(|at| is_rival(&self.tallies[*at]));
        }
        candidates
    }

    fn describe(&self, at: usize) -> String {
        let example = self.tallies[at].example.as_deref().unwrap_or("0");
        format!("{} (such as {example})", TYPES[at].0)
    }

    fn doubt(&self, candidates: &[usize]) -> String {
        if candidates.is_empty() {
            return "looks like no form of Bytes.toBytes".to_owned();
        }
        let described: Vec<String> = candidates.iter().map(|at| self.describe(*at)).collect();
        format!("may be {}; the sample cannot tell", described.join(" or "))
    }
}

/// Where [`TYPES`] has this one. It lacks `bytes`.
fn position(added: AddedType) -> Vec<usize> {
    let name = added.to_string();
    let found = TYPES.iter().position(|(it, _)| name.split('+').next() == Some(*it));
    found.into_iter().collect()
}

fn example(value_type: ValueType, plain: &[u8]) -> String {
    match value_type.decode(&Bytes::copy_from_slice(plain)) {
        Some(value) if !value_type.is_bytewise() => value.to_string(),
        _ => shown(plain),
    }
}

fn shown(value: &[u8]) -> String {
    format!("\"{}\"", escaped(&value[..value.len().min(SHOWN_BYTES_MAX)]))
}

fn evidence(is_plausible: bool, value: &[u8]) -> Evidence {
    if !is_plausible {
        Evidence::Against
    } else if value.iter().all(|byte| *byte == 0) {
        Evidence::Neutral
    } else {
        Evidence::For
    }
}

fn as_double(value: &[u8]) -> Evidence {
    let is_special = |n: f64| n == 0.0 || n.is_infinite() || n.abs().to_bits() == 0x7ff8 << 48 || n.abs() == f64::MAX;
    let number = value.try_into().map(f64::from_be_bytes);
    let is_plausible = number.is_ok_and(|n| is_special(n) || (1e-20..1e20).contains(&n.abs()));
    evidence(is_plausible, value)
}

/// Up to the nanoseconds since 1970, which is less than any text or plausible double.
fn as_long(value: &[u8]) -> Evidence {
    let number = value.try_into().map(i64::from_be_bytes);
    evidence(number.is_ok_and(|n| n.unsigned_abs() < 1 << 61), value)
}

fn as_float(value: &[u8]) -> Evidence {
    let is_special = |n: f32| n == 0.0 || n.is_infinite() || n.abs().to_bits() == 0x7fc0 << 16 || n.abs() == f32::MAX;
    let number = value.try_into().map(f32::from_be_bytes);
    let is_plausible = number.is_ok_and(|n| is_special(n) || (1e-9..1e12).contains(&n.abs()));
    evidence(is_plausible, value)
}

/// The ints around a billion are plausible floats, but hardly any has few digits as such.
fn as_int(value: &[u8]) -> Evidence {
    let Ok(float) = value.try_into().map(f32::from_be_bytes) else {
        return Evidence::Against;
    };
    let is_short_float = as_float(value) == Evidence::For && format!("{float:.4e}").parse() == Ok(float);
    evidence(!is_short_float, value)
}

/// `BigInteger` writes no redundant sign byte.
fn as_decimal(value: &[u8]) -> Evidence {
    let Some((scale, unscaled)) = value.split_first_chunk() else {
        return Evidence::Against;
    };
    let scale = i32::from_be_bytes(*scale);
    match unscaled {
        [] | [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] => Evidence::Against,
        // It is the same number as a long.
        [_, _, _, _] if scale == 0 => Evidence::Neutral,
        _ => evidence((-20..=60).contains(&scale), value),
    }
}

fn as_text(value: &[u8]) -> Evidence {
    let is_printable = |text: &str| text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace());
    evidence(std::str::from_utf8(value).is_ok_and(is_printable), value)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines for a column with these values.
    fn lines<V: AsRef<[u8]>>(declared: Option<&str>, values: impl IntoIterator<Item = V>) -> Vec<String> {
        let mut family = MappedFamily {
            hbase_name: "d".into(),
            name: "d".to_owned(),
            max_versions: None,
            ttl: None,
            types: ColumnTypes::default(),
        };
        let declared = declared.map(|name| ("a,b".into(), name.parse().unwrap()));
        family.types.added.extend(declared);
        let mut encodings = Encodings::new();
        for value in values {
            let value = Bytes::copy_from_slice(value.as_ref());
            encodings.add(&family, &Cell::put("r".into(), "d".into(), "a,b".into(), 1, value));
        }
        encodings
            .findings("t", &family)
            .iter()
            .map(Finding::to_string)
            .collect()
    }

    fn verdict<V: AsRef<[u8]>>(values: impl IntoIterator<Item = V>) -> String {
        lines(None, values)[0].replace("type d:a,b ", "")
    }

    #[test]
    fn every_form_is_recognized() {
        let verdicts = [
            verdict([0.0, 0.0, 0.0, 21.5, -3.0, f64::NAN].map(f64::to_be_bytes)),
            verdict([0, -7, 1_700_000_000_000].map(i64::to_be_bytes)),
            verdict([50_000_000, 50_000_001].map(i64::to_be_bytes)),
            verdict([21.5, 0.1].map(f32::to_be_bytes)),
            verdict([7, -1, 1_700_000_000].map(i32::to_be_bytes)),
            verdict([7, -1].map(i16::to_be_bytes)),
            verdict([&[0, 0, 0, 1, 0, 215][..], &[0, 0, 0, 2, 5]]),
            verdict([[0], [0xff]]),
            verdict(["OK", "OK", "OK", "FAILED"]),
            verdict(["stopping", "starting"]),
            verdict(["21.5", "22.0"]),
        ];
        let expected = "float64 21.5,int64 -7,int64 50000000,float32 21.5,int32 7,int16 7,decimal 21.5,bool true,\
                        string \"OK\",string \"stopping\",string \"21.5\"";
        let line = |it: &str| format!("looks like {})", it.replace(' ', " (such as "));
        assert_eq!(verdicts.to_vec(), expected.split(',').map(line).collect::<Vec<_>>());
    }

    #[test]
    fn nothing_is_proposed_if_the_sample_cannot_tell() {
        let doubts = [
            lines(None, [[0; 8]]),
            lines(None, ["ABCD1234", "BCDE2345"]),
            lines(None, ["idle", "busy"]),
            lines(None, [1_000_000_007, 1_000_000_009].map(i32::to_be_bytes)),
        ];
        for lines in doubts {
            assert!(lines.len() == 1 && lines[0].ends_with("cannot tell"), "{lines:?}");
        }
        assert_eq!(verdict([[0x80, 1, 2]]), "looks like no form of Bytes.toBytes");
    }

    #[test]
    fn odd_values_are_reported() {
        let doubles = [1.5, 2.5, 3.5].map(|n: f64| n.to_be_bytes().to_vec());
        let values = [&doubles[..], &[b"n/a".to_vec(), 7_i64.to_be_bytes().to_vec()]].concat();
        for declared in [None, Some("float64")] {
            let lines = lines(declared, &values);
            assert!(lines[1].starts_with("unlike d:a,b has 2 of 5 values that do not look like float64, of which 1 "));
            assert!(lines[2].ends_with(r"alter t --set-family 'd:type.a\x2cb=float64+bytes'"));
        }
        assert!(lines(Some("int64"), &doubles)[1].contains("3 of 3 values that do not look like int64"));
        assert_eq!(lines(Some("float64"), &doubles).len(), 1);
    }
}
