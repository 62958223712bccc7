//! Judges how current a region's copy of a table is, from what that region and the others report. Pure.
//!
//! The Python client has the same rules in `_routing.py`.

use std::collections::BTreeMap;
use tidemark_base::schema::epoch_number;
use tidemark_proto::v1;

/// A link that keeps up has a lower lag.
pub(super) const LAG_MS_USUAL_MAX: u64 = 2_000;

/// How far a copy is from being current. A client leaves its region for one with a lower value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Staleness {
    /// The region has not caught up since an outage of its own. This is the worse kind, so it is compared first.
    is_recovering: bool,
    /// The region lacks writes of a peer: since it lost contact with the peer, or for longer than `max-rpo`.
    is_behind: bool,
}

impl Staleness {
    pub(crate) fn is_stale(self) -> bool {
        self != Staleness::default()
    }
}

/// What the nodes of one region report about one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Freshness {
    pub(crate) region: String,
    /// The number of the ownership epoch.
    pub(crate) epoch: u16,
    pub(crate) is_recovering: bool,
    /// The peers whose writes the region may lack.
    pub(crate) behind: Vec<String>,
    /// The peers that the region does not reach.
    pub(crate) unheard: Vec<String>,
    /// How far each peer is behind the region, if that is known.
    pub(crate) lags_ms: BTreeMap<String, u64>,
    pub(crate) max_rpo_ms: u64,
}

impl Freshness {
    /// Combines the nodes' reports on a table; `None` if the table is not replicated. A node that has just restarted
    /// knows less than the others, so the region counts as stale only if all nodes say so.
    pub(crate) fn of(region: &str, reports: &[&v1::TableProbe]) -> Option<Freshness> {
        let all = || reports.iter().filter_map(|table| table.freshness.as_ref());
        let best = all().min_by_key(|one| (one.recovering, one.behind.len(), one.unheard.len()))?;
        let mut lags_ms = BTreeMap::new();
        for lag in all().flat_map(|one| &one.lags) {
            let greatest = lags_ms.entry(lag.peer.clone()).or_default();
            *greatest = lag.lag_ms.max(*greatest);
        }
        let owners = reports.iter().filter_map(|table| table.ownership.as_ref());
        Some(Freshness {
            region: region.to_owned(),
            epoch: epoch_number(owners.map(|ownership| ownership.epoch).max().unwrap_or(0)),
            is_recovering: best.recovering,
            behind: best.behind.clone(),
            unheard: best.unheard.clone(),
            lags_ms,
            max_rpo_ms: best.max_rpo_ms,
        })
    }

    /// `others` are the reports of the other regions that respond.
    pub(crate) fn staleness(&self, others: &[&Freshness]) -> Staleness {
        let lag_ms_at = |other: &Freshness| other.lags_ms.get(&self.region).copied();
        // A planned change of the owner takes one step, and a failover takes two.
        let has_missed_failover = others.iter().any(|other| other.epoch > self.epoch.saturating_add(1));
        let exceeds_limit = others.iter().any(|other| {
            let is_unheard = self.unheard.contains(&other.region);
            let limit_ms = if is_unheard { LAG_MS_USUAL_MAX } else { other.max_rpo_ms };
            lag_ms_at(other) > Some(limit_ms)
        });
        // A region that hears nothing cannot tell an idle peer from a backlog, but the peer can.
        let is_idle = |peer: &String| {
            others
                .iter()
                .any(|other| other.region == *peer && lag_ms_at(other) == Some(0))
        };
        Staleness {
            is_recovering: self.is_recovering || has_missed_failover,
            is_behind: exceeds_limit || !self.behind.iter().all(is_idle),
        }
    }
}
