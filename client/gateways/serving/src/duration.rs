//! The parser of flags that are durations.

use std::time::Duration;
use tidemark_base::duration::parse_duration;

/// [`parse_duration`] as a clap value parser. The error says what to write instead.
pub fn duration_arg(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("use a number and a unit: 15m, 30d, 500ms")
}
