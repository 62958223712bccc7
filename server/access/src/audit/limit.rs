//! Rate-limits denial records, so that neither one source nor unauthenticated callers can hide the others.

use std::collections::BTreeMap;
use std::time::Duration;

/// The limits apply to periods of this length.
pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// Records per caller, or per host for callers that did not authenticate.
pub(super) const PER_SOURCE_MAX: u32 = 20;
/// Records of all callers that authenticated, and likewise of all that did not.
pub(super) const PER_CLASS_MAX: u32 = 200;

/// The denials of one window.
#[derive(Default)]
pub(super) struct DenialLimit {
    sources: BTreeMap<String, u32>,
    classes: [u32; 2],
    pub(super) suppressed: u64,
}

impl DenialLimit {
    /// True if the denial is to be recorded; otherwise it is counted as suppressed.
    pub(super) fn admit(&mut self, is_authenticated: bool, source: String, has_space: bool) -> bool {
        let class = &mut self.classes[usize::from(is_authenticated)];
        if has_space && *class < PER_CLASS_MAX {
            let count = self.sources.entry(source).or_default();
            if *count < PER_SOURCE_MAX {
                *count += 1;
                *class += 1;
                return true;
            }
        }
        self.suppressed += 1;
        false
    }
}
