//! Column summaries, which let a read use or skip a numeric column without decoding it (ADR 45).
//!
//! ```text
//! summary := digits u8 | min zz | max varint | first varint | last varint | total varint | [residual varint]
//! ```
//! The numbers are integers, or the mantissas of decimals with `digits` places. `max`, `first` and `last` are distances
//! from `min`, and `total` is the sum of all such distances. A float is not exactly its decimal, so with `digits` > 0
//! the residual is the sum of the floats minus the float nearest to the sum of the decimals. It is stored as a float
//! with its bytes reversed, because it has few significant bits.

use super::block::{for_each_segment, is_block};
use super::encoding::bits::{unzigzag, zigzag};
use super::encoding::fixed::{self, ByteOrder};
use super::encoding::values::Coding;
use super::inline_value::InlineValue;
use crate::read::values::Comparison;
use tidemark_base::aggregate::{Decoding, Number, Sum, Summary};
use tidemark_base::codec::{Malformed, Reader, put_varint};

/// Shorter columns decode so quickly that finding their block costs more.
const CELLS_MIN: usize = 128;
/// A column has a summary only if its values take this many times as many bytes.
const SIZE_RATIO_MIN: usize = 10;
/// Sums of mantissas must be exact as floats.
const EXACT_MAX: u128 = 1 << 53;

/// Replaces `out` with the summary of `values`, which `coding` has encoded as `data`. Returns false if they have none.
pub(super) fn encode(
    out: &mut Vec<u8>,
    values: &[InlineValue],
    coding: Coding,
    data: &[u8],
    numbers: &mut Vec<i64>,
) -> bool {
    if values.len() < CELLS_MIN {
        return false;
    }
    let words = || values.iter().filter_map(|value| value.as_word());
    numbers.clear();
    let digits = match coding {
        Coding::Integers(ByteOrder::Big) => {
            numbers.extend(words().map(|word| word as i64));
            0
        }
        Coding::Decimals(ByteOrder::Big) => {
            let Some((digits, power)) = fixed::exact_digits(data) else {
                return false;
            };
            numbers.extend(words().map(|word| fixed::mantissa(f64::from_bits(word), power)));
            digits
        }
        _ => return false,
    };
    let (min, max) = (numbers.iter()).fold((i64::MAX, i64::MIN), |(min, max), n| (min.min(*n), max.max(*n)));
    let sum: i128 = numbers.iter().map(|number| i128::from(*number)).sum();
    let Ok(total) = u64::try_from(sum - i128::from(min) * numbers.len() as i128) else {
        return false;
    };
    if matches!(coding, Coding::Decimals(_)) && sum.unsigned_abs() > EXACT_MAX {
        return false;
    }
    out.clear();
    out.push(digits);
    put_varint(out, zigzag(min));
    for number in [max, numbers[0], numbers[numbers.len() - 1]] {
        put_varint(out, number.abs_diff(min));
    }
    put_varint(out, total);
    if let Some(power) = fixed::power(digits).filter(|_| digits > 0) {
        let residual = residual(sum as f64 / power, words().map(f64::from_bits));
        put_varint(out, residual.to_bits().swap_bytes());
    }
    out.len() * SIZE_RATIO_MIN <= data.len()
}

/// The compensated sum of `floats`, minus `estimate`.
fn residual(estimate: f64, floats: impl Iterator<Item = f64>) -> f64 {
    let (sum, error) = floats.fold((-estimate, 0.0), |(old, error): (f64, f64), float| {
        let sum = old + float;
        let added = sum - old;
        (sum, error + ((old - (sum - added)) + (float - added)))
    });
    sum + error
}

/// True if the summaries of a stored value show that none of its cells of a column passes the comparison.
pub(super) fn rules_out(value: &[u8], qualifier: &[u8], comparison: Comparison) -> Result<bool, Malformed> {
    let mut ruled_out = is_block(value);
    if ruled_out {
        for_each_segment(value, |segment| {
            for column in segment.columns().iter().filter(|c| c.qualifier() == qualifier) {
                // The extremes do not depend on the timestamps.
                let summary = column.summary(comparison.decoding, &[0])?;
                ruled_out &= summary.and_then(|s| comparison.holds_between([s.min, s.max])) == Some(false);
            }
            Ok(())
        })?;
    }
    Ok(ruled_out)
}

/// A parsed summary.
pub(super) struct StoredSummary {
    power: f64,
    min: i64,
    /// The distances of the maximum, the first and the last number.
    distances: [u64; 3],
    total: u64,
    residual: f64,
}

impl StoredSummary {
    pub(super) fn read(r: &mut Reader<'_>) -> Result<StoredSummary, Malformed> {
        let digits = r.u8()?;
        Ok(StoredSummary {
            power: fixed::power(digits).ok_or(Malformed("too many digits"))?,
            min: unzigzag(r.varint()?),
            distances: [r.varint()?, r.varint()?, r.varint()?],
            total: r.varint()?,
            residual: match digits {
                0 => 0.0,
                _ => f64::from_bits(r.varint()?.swap_bytes()),
            },
        })
    }

    /// The statistics of a column with these timestamps; `None` unless `decoding` reads it as it was encoded.
    pub(super) fn decode(&self, coding: Coding, decoding: Decoding, timestamps: &[i64]) -> Option<Summary> {
        let is_float = match (coding, decoding) {
            (Coding::Decimals(ByteOrder::Big), Decoding::Float) => true,
            (Coding::Integers(ByteOrder::Big), Decoding::Integer) => false,
            _ => return None,
        };
        let number = |integer: i128| {
            if is_float {
                Number::Float(integer as i64 as f64 / self.power)
            } else {
                Number::Integer(integer)
            }
        };
        let min = i128::from(self.min);
        let [max, first, last] = self.distances.map(|distance| number(min + i128::from(distance)));
        let sum = min * timestamps.len() as i128 + i128::from(self.total);
        Some(Summary {
            count: timestamps.len() as u64,
            sum: Sum::from_parts(number(sum), self.residual),
            min: number(min),
            max,
            first: (*timestamps.first()?, first),
            last: (*timestamps.last()?, last),
        })
    }
}
