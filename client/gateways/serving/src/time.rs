//! The parsers of flags that are durations or times.

use std::time::Duration;
use tidemark_base::duration::{DURATION_ADVICE, parse_duration};
use tidemark_base::time::parse_time;
use tidemark_client::Timestamp;

/// [`parse_duration`] as a clap value parser. The error says what to write instead.
pub fn duration_arg(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or(DURATION_ADVICE)
}

/// [`parse_time`] as a clap value parser. The error says what to write instead.
pub fn time_arg(text: &str) -> Result<Timestamp, String> {
    match parse_time(text, Timestamp::now().as_micros()) {
        Ok(micros) => Ok(Timestamp::from_micros(micros)),
        Err(error) => Err(format!("{}; {}", error.message(), error.next_action())),
    }
}
