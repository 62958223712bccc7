//! Sizes in bytes, such as `50MiB`.

use bytesize::ByteSize;

/// Parses a positive size, as a clap value parser. A unit is required: `100` is more likely a mistake than 100 bytes.
pub(crate) fn size_arg(text: &str) -> Result<u64, String> {
    let size = text
        .parse::<ByteSize>()
        .ok()
        .filter(|_| text.ends_with(char::is_alphabetic));
    size.map(|size| size.as_u64())
        .filter(|bytes| *bytes > 0)
        .ok_or_else(|| format!("{text:?} is not a size; use a positive number and a unit: 512KiB, 50MiB, 2TB"))
}

/// Parses bytes per second: a size, optionally followed by `/s`.
pub(crate) fn rate_arg(text: &str) -> Result<u64, String> {
    size_arg(text.strip_suffix("/s").unwrap_or(text))
}

/// Formats a size for people.
pub(crate) fn format_size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_positive_and_has_a_unit() {
        assert_eq!(size_arg("100GiB"), Ok(100 << 30));
        assert_eq!(rate_arg("1.5MB/s"), Ok(1_500_000));
        for text in ["", "100", "0MiB", "-1MiB", "5 parsecs", "5MiB/s"] {
            assert!(size_arg(text).is_err(), "{text}");
        }
    }
}
