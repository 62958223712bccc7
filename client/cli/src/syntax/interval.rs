//! The length of a bucket as an argument.

use tidemark_client::Interval;

/// [`Interval::parse`] as a clap value parser.
pub(crate) fn interval_arg(text: &str) -> Result<Interval, &'static str> {
    Interval::parse(text)
        .ok_or("use a positive duration (10s, 15m, 1h) or whole calendar units (1d, 1w, 1month, 1quarter, 1y)")
}
