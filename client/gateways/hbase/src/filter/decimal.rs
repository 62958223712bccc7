//! Compares numbers in the form of `Bytes.toBytes(BigDecimal)`.
//!
//! ```text
//! decimal = scale: i32, unscaled: two's complement of at least one byte      both big-endian
//! -1.50   = 00 00 00 02  ff 6a
//! ```

use crate::exception::{Exception, Result};
use crate::limits::DECIMAL_BYTES_MAX;
use std::cmp::Ordering;

/// A number as `sign * 0.digits * 10^exponent`, so that equal numbers of different scales are equal.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decimal {
    sign: Ordering,
    exponent: i64,
    /// The decimal digits, without leading or trailing zeros.
    digits: Vec<u8>,
}

impl Decimal {
    pub(super) fn new(bytes: &[u8]) -> Result<Decimal> {
        let parts = bytes.split_first_chunk().filter(|_| bytes.len() <= DECIMAL_BYTES_MAX);
        let Some((scale, unscaled @ [first, ..])) = parts else {
            let length = bytes.len();
            let message = format!("a BigDecimal has 5 to {DECIMAL_BYTES_MAX} bytes, but this value has {length}");
            return Err(Exception::invalid(message));
        };
        let is_negative = *first >= 0x80;
        // Least significant first. A negative number's magnitude is its complement plus one.
        let mut digits = Vec::new();
        for byte in unscaled {
            multiply_add(&mut digits, 256, if is_negative { !byte } else { *byte });
        }
        multiply_add(&mut digits, 1, u8::from(is_negative));
        let (sign, exponent) = match digits.len() as i64 {
            0 => (Ordering::Equal, 0),
            length => (
                if is_negative { Ordering::Less } else { Ordering::Greater },
                length - i64::from(i32::from_be_bytes(*scale)),
            ),
        };
        digits.reverse();
        while digits.pop_if(|digit| *digit == 0).is_some() {}
        Ok(Decimal { sign, exponent, digits })
    }

    pub(super) fn compare(&self, other: &Decimal) -> Ordering {
        let by_magnitude = (self.exponent, &self.digits).cmp(&(other.exponent, &other.digits));
        let within_sign = match self.sign {
            Ordering::Less => by_magnitude.reverse(),
            _ => by_magnitude,
        };
        self.sign.cmp(&other.sign).then(within_sign)
    }
}

fn multiply_add(digits: &mut Vec<u8>, factor: u32, addend: u8) {
    let mut carry = u32::from(addend);
    for digit in digits.iter_mut() {
        carry += u32::from(*digit) * factor;
        *digit = (carry % 10) as u8;
        carry /= 10;
    }
    while carry > 0 {
        digits.push((carry % 10) as u8);
        carry /= 10;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_example() {
        let number = Decimal::new(&[0, 0, 0, 2, 0xff, 0x6a]).unwrap();
        assert_eq!((number.sign, number.exponent), (Ordering::Less, 1));
        assert_eq!(number.digits, [1, 5]);
        assert!(Decimal::new(&[0; 4]).is_err() && Decimal::new(&[0; DECIMAL_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn numbers_compare_by_value_whatever_their_scale() {
        let mut numbers = Vec::new();
        for unscaled in [i64::MIN, -1_000, -256, -15, -1, 0, 1, 10, 15, 150, 255, i64::MAX] {
            for scale in [-3_i32, 0, 1, 2] {
                let bytes = [&scale.to_be_bytes()[..], &unscaled.to_be_bytes()].concat();
                let hundredths = i128::from(unscaled) * 10_i128.pow((2 - scale) as u32);
                numbers.push((Decimal::new(&bytes).unwrap(), hundredths));
            }
        }
        for (a, a_value) in &numbers {
            for (b, b_value) in &numbers {
                assert_eq!(a.compare(b), a_value.cmp(b_value), "{a:?} {b:?}");
            }
        }
    }
}
