//! A table's `max-rpo`: the longest replication lag that it tolerates, and what happens beyond it (ADR 53).

use serde::{Deserialize, Serialize};
use std::fmt;
use tidemark_base::duration::format_duration;
use tidemark_base::{Error, Reason, Result};

/// A healthy link between distant regions can lag by a good part of a second.
const MS_MIN: u64 = 1_000;
/// 30 days.
const MS_MAX: u64 = 30 * 24 * 3_600_000;

/// A limit on the age of the oldest write that a peer lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MaxRpo {
    /// The limit in milliseconds, from 1 second to 30 days.
    pub ms: u64,
    /// Writes are rejected beyond the limit. Otherwise it is only reported.
    pub throttle: bool,
}

impl MaxRpo {
    pub(crate) fn check(self) -> Result<MaxRpo> {
        if (MS_MIN..=MS_MAX).contains(&self.ms) {
            Ok(self)
        } else {
            Err(invalid("max-rpo must be between 1 second and 30 days"))
        }
    }
}

/// Formats the setting in the syntax of `tidemark table alter`.
impl fmt::Display for MaxRpo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let micros = i64::try_from(self.ms.saturating_mul(1_000)).unwrap_or(i64::MAX);
        let action = if self.throttle { "throttle" } else { "alert" };
        write!(f, "{} --on-max-rpo {action}", format_duration(micros))
    }
}

/// A change of a table's [`MaxRpo`]. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MaxRpoChange {
    /// The new limit in milliseconds; 0 removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ms: Option<u64>,
    /// Whether to throttle. A new limit does not by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub throttle: Option<bool>,
}

impl MaxRpoChange {
    /// The value that replaces `current`, or `None` if the change is empty.
    pub(crate) fn resolve(self, current: Option<MaxRpo>) -> Result<Option<Option<MaxRpo>>> {
        if self == MaxRpoChange::default() {
            return Ok(None);
        }
        let throttle = self.throttle.or(current.map(|limit| limit.throttle)).unwrap_or(false);
        match self.ms.or(current.map(|limit| limit.ms)).unwrap_or(0) {
            0 if self.throttle.is_some() => Err(invalid("the action on max-rpo needs a limit")),
            0 => Ok(Some(None)),
            ms => Ok(Some(Some(MaxRpo { ms, throttle }.check()?))),
        }
    }
}

fn invalid(message: &str) -> Error {
    Error::invalid(Reason::SchemaInvalid, message).action("for example: tidemark table alter TABLE --max-rpo 30s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_keeps_what_it_does_not_name() {
        let limit = |ms, throttle| Some(MaxRpo { ms, throttle });
        let after = |current, ms, throttle| MaxRpoChange { ms, throttle }.resolve(current).map_err(|e| e.reason());
        let throttling = limit(5_000, true);
        assert_eq!(after(throttling, None, None), Ok(None));
        assert_eq!(after(None, Some(5_000), None), Ok(Some(limit(5_000, false))));
        assert_eq!(after(throttling, Some(9_000), None), Ok(Some(limit(9_000, true))));
        assert_eq!(after(throttling, None, Some(false)), Ok(Some(limit(5_000, false))));
        assert_eq!(after(throttling, Some(0), None), Ok(Some(None)));
        for (ms, throttle) in [(None, Some(true)), (Some(MS_MIN - 1), None), (Some(MS_MAX + 1), None)] {
            assert_eq!(after(None, ms, throttle), Err(Reason::SchemaInvalid));
        }
    }
}
