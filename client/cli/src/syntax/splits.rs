//! Split points for `table create --splits N`. The tablets are about equal in size if the keys are uniformly
//! distributed over the chosen alphabet after the prefix.

use crate::failure::{Failure, Result};
use crate::syntax::bytes::escape;
use clap::ValueEnum;

/// How many split points [`describe_splits`] lists.
const KEYS_SHOWN: usize = 8;

/// The characters that keys use after their common prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SplitFormat {
    /// Any printable ASCII
    Printable,
    /// Fixed-width decimal digits (device-00017)
    Decimal,
    /// Lowercase hexadecimal digits (hashes, UUIDs)
    Hex,
    /// Arbitrary bytes
    Bytes,
}

impl SplitFormat {
    fn alphabet(self) -> Vec<u8> {
        match self {
            SplitFormat::Printable => (b'!'..=b'~').collect(),
            SplitFormat::Decimal => (b'0'..=b'9').collect(),
            SplitFormat::Hex => (b'0'..=b'9').chain(b'a'..=b'f').collect(),
            SplitFormat::Bytes => (0..=255).collect(),
        }
    }
}

/// The start keys of all but the first of `tablets` evenly sized tablets.
pub(crate) fn even(tablets: u32, prefix: &[u8], format: SplitFormat) -> Result<Vec<Vec<u8>>> {
    let most = tidemark_base::limits::TABLETS_AT_CREATE_MAX;
    if tablets == 0 || tablets as usize > most {
        return Err(Failure::usage(format!(
            "--splits {tablets}: the number of tablets must be between 1 and {most}"
        )));
    }
    let alphabet = format.alphabet();
    let base = alphabet.len() as u64;
    // Use enough digits that the rounding error is small compared with a tablet's width.
    let mut width = 1;
    while base.pow(width) < u64::from(tablets) * 16 {
        width += 1;
    }
    let space = base.pow(width);
    let point = |i: u64| {
        let mut number = space * i / u64::from(tablets);
        let mut digits = vec![alphabet[0]; width as usize];
        for digit in digits.iter_mut().rev() {
            *digit = alphabet[(number % base) as usize];
            number /= base;
        }
        // Trim trailing zero digits, which do not affect the split: `5` instead of `5000`.
        while digits.len() > 1 && digits.last() == Some(&alphabet[0]) {
            digits.pop();
        }
        [prefix, &digits].concat()
    };
    Ok((1..u64::from(tablets)).map(point).collect())
}

/// Summarizes split points for a message: the first few, and how many more there are.
pub(crate) fn describe_splits(keys: &[Vec<u8>]) -> String {
    let shown: Vec<String> = keys.iter().take(KEYS_SHOWN).map(|key| escape(key)).collect();
    let more = match keys.len().saturating_sub(KEYS_SHOWN) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{} tablets, split at {}{more}", keys.len() + 1, shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_even_and_ascending() {
        let text = |points: Vec<Vec<u8>>| {
            points
                .iter()
                .map(|p| crate::syntax::bytes::escape(p))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            text(even(4, b"device-", SplitFormat::Decimal).unwrap()),
            ["device-25", "device-5", "device-75"]
        );
        assert_eq!(text(even(2, b"", SplitFormat::Hex).unwrap()), ["8"]);
        assert_eq!(text(even(2, b"", SplitFormat::Bytes).unwrap()), ["\\x80"]);
        assert!(even(1, b"", SplitFormat::Hex).unwrap().is_empty());
        for format in [
            SplitFormat::Printable,
            SplitFormat::Decimal,
            SplitFormat::Hex,
            SplitFormat::Bytes,
        ] {
            for tablets in [2, 3, 7, 100, 1_024] {
                let points = even(tablets, b"p", format).unwrap();
                assert_eq!(points.len() as u32, tablets - 1);
                assert!(points.windows(2).all(|pair| pair[0] < pair[1]), "{format:?} {tablets}");
            }
        }
        let few = even(4, b"device-", SplitFormat::Decimal).unwrap();
        assert_eq!(
            describe_splits(&few),
            "4 tablets, split at device-25, device-5, device-75"
        );
        assert!(describe_splits(&even(100, b"", SplitFormat::Hex).unwrap()).ends_with(" and 91 more"));
        assert!(even(0, b"", SplitFormat::Hex).is_err());
        assert!(even(1_025, b"", SplitFormat::Hex).is_err());
    }
}
