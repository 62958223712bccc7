//! Arguments that hold keys, qualifiers and values, in their [escaped form](tidemark_base::escape).

use crate::failure::{Failure, Result};
pub(crate) use tidemark_base::escape::escape;

/// Parses escaped text; the inverse of [`escape`].
pub(crate) fn unescape(text: &str) -> Result<Vec<u8>> {
    Ok(tidemark_mapping::export::unescape(text)?)
}

/// Parses `FAMILY:QUALIFIER=VALUE`, unescaping the qualifier and value. A `=` in the qualifier must be written `\x3d`.
pub(crate) fn assignment(text: &str) -> Result<(String, Vec<u8>, Vec<u8>)> {
    let invalid = || Failure::usage(format!("{text:?} is not FAMILY:QUALIFIER=VALUE"));
    let (column, value) = text.split_once('=').ok_or_else(invalid)?;
    let (family, qualifier) = column.split_once(':').ok_or_else(invalid)?;
    if family.is_empty() {
        return Err(invalid());
    }
    Ok((family.to_owned(), unescape(qualifier)?, unescape(value)?))
}

/// Parses `FAMILY` or `FAMILY:QUALIFIER`, unescaping the qualifier.
pub(crate) fn column(text: &str) -> Result<(String, Option<Vec<u8>>)> {
    let (family, qualifier) = match text.split_once(':') {
        Some((family, qualifier)) => (family, Some(unescape(qualifier)?)),
        None => (text, None),
    };
    if family.is_empty() {
        return Err(Failure::usage(format!("{text:?} is not FAMILY or FAMILY:QUALIFIER")));
    }
    Ok((family.to_owned(), qualifier))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_and_columns() {
        let (family, qualifier, value) = assignment("m:temp=a=b").unwrap();
        assert_eq!(
            (family.as_str(), &qualifier[..], &value[..]),
            ("m", &b"temp"[..], &b"a=b"[..])
        );
        let (_, qualifier, _) = assignment("m:a\\x3db=").unwrap();
        assert_eq!(qualifier, b"a=b");
        for bad in ["m", "m:temp", "=x", ":q=v"] {
            assert!(assignment(bad).is_err(), "{bad}");
        }
        assert_eq!(column("m").unwrap(), ("m".to_owned(), None));
        assert_eq!(column("m:a:b").unwrap(), ("m".to_owned(), Some(b"a:b".to_vec())));
    }
}
