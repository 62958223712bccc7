//! Decides which problems to log: each once when it has lasted, and once when it has cleared.

use super::finding::{Finding, Kind};
use std::collections::BTreeMap;
use std::time::Duration;

/// A problem must last this long, and stay away this long. Elections and new tables take less.
const DELAY: Duration = Duration::from_secs(5);

/// A line to log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Alert {
    Raised(Finding),
    Cleared(Kind, String),
}

/// The problems seen recently, by kind and object.
#[derive(Default)]
pub(super) struct Alerts(BTreeMap<(Kind, String), Tracked>);

struct Tracked {
    latest: Finding,
    since: Duration,
    last_seen: Duration,
    is_raised: bool,
}

impl Alerts {
    /// Records the problems at the monotonic time `now`. The state of a link may be `links_age_max` old.
    pub(super) fn update(&mut self, problems: &[Finding], now: Duration, links_age_max: Duration) -> Vec<Alert> {
        let mut alerts = Vec::new();
        for problem in problems {
            let new = || Tracked {
                latest: problem.clone(),
                since: now,
                last_seen: now,
                is_raised: false,
            };
            let tracked = self.0.entry((problem.kind, problem.object.clone())).or_insert_with(new);
            (tracked.latest, tracked.last_seen) = (problem.clone(), now);
            let is_link = problem.kind.subject() == Kind::LinkBlocked.subject();
            let delay = if is_link { DELAY + links_age_max } else { DELAY };
            if !tracked.is_raised && now.saturating_sub(tracked.since) >= delay {
                tracked.is_raised = true;
                alerts.push(Alert::Raised(problem.clone()));
            }
        }
        self.0.retain(|(kind, object), tracked| {
            if !tracked.is_raised {
                return tracked.last_seen == now;
            }
            if problems.iter().any(|problem| continues(problem, &tracked.latest)) {
                tracked.last_seen = now;
            }
            let is_cleared = now.saturating_sub(tracked.last_seen) >= DELAY;
            alerts.extend(is_cleared.then(|| Alert::Cleared(*kind, object.clone())));
            !is_cleared
        });
        alerts
    }
}

/// True if `earlier` has merely turned into `problem`, as when a node that was down is declared dead.
fn continues(problem: &Finding, earlier: &Finding) -> bool {
    let is_shared = |tablet| problem.tablets.binary_search(tablet).is_ok();
    problem.kind.subject() == earlier.kind.subject()
        && (problem.object == earlier.object || earlier.tablets.iter().any(is_shared))
}
