//! Decides whether a failover is safe now. Pure.
//!
//! Each region reports on itself ([`report`]), because only it knows what it has. A region that was not asked or did
//! not respond is never safe, and neither is an unknown RPO.

pub(crate) mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::ReplicationMode;
use tidemark_catalog::{FailoverReport, MAX_RPO_MS_DEFAULT, Ownership};
use tidemark_proto::replication::{LinkFacts, Outage, TableFacts};
use tidemark_proto::v1::{self, Candidate, TableDrStatus};

/// What this region would lack after a failover.
#[derive(Clone, Debug)]
pub(crate) struct Assessment {
    pub(crate) candidate: Candidate,
    pub(crate) owner_reachable: bool,
    /// The links between the owner and this region allow a switchover.
    pub(crate) can_switch_over: bool,
    /// A region that has much more of the owner's writes.
    pub(crate) better: Option<String>,
    /// See [`Survey::fit_regions`].
    pub(crate) fit: BTreeSet<String>,
}

/// What a region said about a table.
#[derive(Clone, Debug)]
pub(crate) enum Response<'a> {
    Facts(&'a TableFacts),
    /// The region responded, but does not replicate the table with this region.
    NoTable,
    /// The responder is not the cluster that this region knows, or does not know this region.
    Mismatch(&'a str),
    /// The region did not respond, for this reason.
    Failed(&'a str),
}

/// The inputs of the decision about one table.
pub(crate) struct Survey<'a> {
    pub(crate) table: &'a str,
    pub(crate) ownership: &'a Ownership,
    pub(crate) max_rpo_ms: Option<u64>,
    /// How long the survey took. Without the owner, the RPO has grown by as much.
    pub(crate) elapsed_ms: u64,
    /// The owner's outage in an earlier survey, longer ago than an election takes.
    pub(crate) earlier_outage: Option<&'a Outage>,
    /// This region and those that were asked.
    pub(crate) responses: BTreeMap<&'a str, Response<'a>>,
}

impl Survey<'_> {
    pub(crate) fn status(&self) -> TableDrStatus {
        let reported = self.responses.keys().filter_map(|region| self.facts(region));
        let linked = reported.flat_map(|facts| &facts.links).map(|link| link.peer.as_str());
        let mut regions: BTreeSet<&str> = self.responses.keys().copied().chain(linked).collect();
        regions.remove(self.owner());
        TableDrStatus {
            table: self.table.to_owned(),
            ownership: Some(wire_ownership(self.ownership)),
            owner_reachable: self.is_owner_reachable(),
            candidates: regions.into_iter().map(|region| self.candidate(region)).collect(),
            max_rpo_ms: self.max_rpo_ms,
            protection: self.protection(),
            failovers: self.ownership.reports.iter().map(wire_report).collect(),
        }
    }

    /// A table counts as protected only if both regions say so, and the standby could take writes.
    fn protection(&self) -> Option<v1::Protection> {
        let Some(witness) = &self.ownership.witness else {
            // It has been removed, but a region may not have finished with it.
            let mut regions = self.responses.keys();
            let cause = regions.find_map(|region| self.facts(region)?.unprotected.as_ref())?;
            let cause = format!("automatic failover is being turned on or off; {cause}");
            return Some(v1::Protection {
                cause,
                ..v1::Protection::default()
            });
        };
        let objection = |region: &str| {
            let Some(facts) = self.facts(region) else {
                return Some(format!("{region} does not respond"));
            };
            match facts
                .unprotected
                .as_deref()
                .filter(|_| facts.epoch == self.ownership.epoch)
            {
                Some("") => facts.problems.first().filter(|_| region != self.owner()).cloned(),
                Some(cause) => Some(cause.to_owned()),
                None => Some(format!("{region} has not learned of the current owner and witness")),
            }
        };
        let standby = witness.partner(self.owner()).cloned().unwrap_or_default();
        let cause = match (objection(self.owner()), objection(&standby)) {
            // Without the owner, what counts is whether the standby will take over.
            (Some(silent), Some(cause)) if self.facts(self.owner()).is_none() && !cause.starts_with(&silent) => {
                Some(format!("{silent}; {cause}"))
            }
            (of_owner, of_standby) => of_owner.or(of_standby),
        };
        Some(v1::Protection {
            witness: witness.url.clone(),
            standby,
            protected: cause.is_none(),
            cause: cause.unwrap_or_default(),
            ..v1::Protection::default()
        })
    }

    /// What has no leader in the owner now.
    pub(crate) fn outage(&self) -> Option<&Outage> {
        self.facts(self.owner())?.outage.as_ref()
    }

    /// False if a link between the owner and `region` is missing or needs a resync.
    pub(crate) fn can_switch_over(&self, region: &str) -> bool {
        let links = [self.link(self.owner(), region), self.link(region, self.owner())];
        links.iter().all(|link| link.is_some_and(|link| !link.needs_resync))
    }

    fn owner(&self) -> &str {
        &self.ownership.owner_name
    }

    fn facts(&self, region: &str) -> Option<&TableFacts> {
        match self.responses.get(region)? {
            Response::Facts(facts) => Some(*facts),
            Response::NoTable | Response::Mismatch(_) | Response::Failed(_) => None,
        }
    }

    fn link(&self, region: &str, peer: &str) -> Option<&LinkFacts> {
        self.facts(region)?.links.iter().find(|link| link.peer == peer)
    }

    /// An owner without a quorum cannot hand the table over, so it counts as gone although a node responds.
    fn is_owner_reachable(&self) -> bool {
        let outages = self.outage().zip(self.earlier_outage);
        if outages.is_some_and(|(now, earlier)| report::continues(now, earlier)) {
            return false;
        }
        let response = self.responses.get(self.owner());
        matches!(response, Some(Response::Facts(_) | Response::NoTable))
    }

    fn candidate(&self, region: &str) -> Candidate {
        let (table, incoming) = (self.table, self.link(region, self.owner()));
        let rpo_ms = incoming.and_then(|link| self.rpo_ms(region, link));
        let problems = match self.responses.get(region) {
            None => vec![format!(
                "{region} was not asked, because it has no link with this region; run there: tidemark dr status {table}"
            )],
            Some(Response::Failed(why)) => vec![format!(
                "{region} did not respond ({why}); check the network, and run there: tidemark cluster health"
            )],
            Some(Response::Mismatch(why)) => vec![format!(
                "{region} rejected the request ({why}); if it was rebuilt, register the peers there and run: tidemark \
                 replication resync {table} --peer {region}"
            )],
            Some(Response::NoTable) => vec![format!(
                "{region} does not replicate the table with this region; if it was rebuilt, run: tidemark replication \
                 resync {table} --peer {region}; otherwise see: tidemark replication status {table}"
            )],
            Some(Response::Facts(facts)) => {
                let mut problems = facts.problems.clone();
                problems.extend(self.ownership_problem(region, facts));
                problems.extend(self.link_problems(region));
                problems.extend(self.rpo_problem(region, rpo_ms));
                problems.extend(self.third_region_problems(region));
                problems
            }
        };
        Candidate {
            region: region.to_owned(),
            safe: problems.is_empty(),
            rpo_ms,
            complete_through_ms: incoming.map_or(0, |link| link.complete_through_ms),
            problems,
        }
    }

    fn rpo_ms(&self, region: &str, incoming: &LinkFacts) -> Option<u64> {
        let rpo_ms = incoming.rpo_ms?;
        let outgoing = self.link(self.owner(), region).filter(|_| self.is_owner_reachable());
        Some(match outgoing {
            // Both are upper bounds. That of the candidate grows between two heartbeats even if nothing is written.
            Some(outgoing) => outgoing.lag_ms.map_or(rpo_ms, |lag_ms| lag_ms.min(rpo_ms)),
            None => rpo_ms.saturating_add(self.elapsed_ms),
        })
    }

    fn ownership_problem(&self, region: &str, facts: &TableFacts) -> Option<String> {
        let (table, owner, epoch) = (self.table, self.owner(), self.ownership.epoch);
        let is_ahead = |other: &&&str| self.facts(other).is_some_and(|facts| facts.epoch > epoch);
        let switching_to = self.facts(owner).and_then(|facts| facts.switching_to.as_ref());
        let problem = match (self.responses.keys().find(is_ahead), switching_to) {
            (Some(other), _) => format!("{other} knows of a later change of the owner or mode than this region"),
            (None, Some(to)) => format!("a switchover to {to} is in progress"),
            (None, None) if facts.epoch < epoch => format!("{region} has not learned of the current owner and mode"),
            (None, None) => return None,
        };
        Some(format!("{problem}; check again: tidemark dr status {table}"))
    }

    fn link_problems(&self, region: &str) -> Vec<String> {
        let (table, owner) = (self.table, self.owner());
        let unlinked = |from: &str, to: &str| {
            format!("{from} has no link with {to}; run in {owner}: tidemark replication enable {table} --peer {region}")
        };
        let Some(incoming) = self.link(region, owner) else {
            return vec![unlinked(region, owner)];
        };
        let mut problems = incoming.problems.clone();
        // A link to a lost owner cannot stream, and a failover is meant for that case.
        if !self.is_owner_reachable() {
            return problems;
        }
        problems.extend(incoming.stalled.clone());
        match self.link(owner, region) {
            // The owner may know of a break or a schema change that has not reached the candidate.
            Some(outgoing) if problems.is_empty() => {
                problems.extend(outgoing.problems.iter().chain(&outgoing.stalled).cloned());
            }
            Some(outgoing) => problems.extend(outgoing.stalled.clone()),
            None => problems.push(format!(
                "{owner} reports no link with {region}; run there: tidemark replication status {table}"
            )),
        }
        problems
    }

    /// A region that has the writes of `writer` through a time more than `margin_ms` later than `region` has.
    fn ahead_of(&self, region: &str, writer: &str, margin_ms: u64) -> Option<&str> {
        let through_ms = |at: &str| self.link(at, writer).map_or(0, |link| link.complete_through_ms);
        let others = self
            .responses
            .keys()
            .copied()
            .filter(|other| ![region, writer].contains(other));
        let best = others.max_by_key(|other| through_ms(other))?;
        (through_ms(best) > through_ms(region).saturating_add(margin_ms)).then_some(best)
    }

    /// A region that would lose much less of the lost owner's writes than `region`, and could take over.
    pub(crate) fn better_than(&self, region: &str) -> Option<&str> {
        let ahead = self.ahead_of(region, self.owner(), self.max_rpo_ms.unwrap_or(MAX_RPO_MS_DEFAULT));
        ahead.filter(|other| {
            !self.is_owner_reachable() && self.facts(other).is_some_and(|facts| facts.problems.is_empty())
        })
    }

    /// The regions that respond, could own the table, and would not refer a failover to a better region.
    pub(crate) fn fit_regions(&self) -> BTreeSet<String> {
        let mut fit = BTreeSet::new();
        for region in self.responses.keys() {
            let can_own = self.facts(region).is_some_and(|facts| facts.problems.is_empty());
            if can_own && self.better_than(region).is_none() {
                fit.insert((*region).to_owned());
            }
        }
        fit
    }

    /// INV-91: writes are never forwarded (R14), so the link with the owner says nothing about those of other regions.
    fn third_region_problems(&self, region: &str) -> Vec<String> {
        let (table, owner) = (self.table, self.owner());
        let lacks = |writer: &str, holder: &str| {
            let problem = format!("{region} may lack writes of {writer} that {holder} has");
            match self.facts(writer) {
                Some(_) => format!("{problem}; run in {region}: tidemark replication status {table}"),
                None => format!(
                    "{problem}; if {writer} is lost, run in the other regions: tidemark replication disable {table} \
                     --peer {writer} --local-only; then run in region {holder}: tidemark replication resync {table} \
                     --peer {region} --yes"
                ),
            }
        };
        let departed = self.facts(owner).into_iter().flat_map(|facts| &facts.departed);
        let mut problems: Vec<String> = departed
            .filter(|gone| *gone != region)
            .map(|gone| lacks(gone, owner))
            .collect();
        let is_active = self.ownership.mode == ReplicationMode::ActiveActive;
        let thirds = self.responses.keys().filter(|third| ![region, owner].contains(third));
        for writer in thirds.filter(|third| is_active || self.ownership.former_owners.contains(**third)) {
            // What a lost region has not shipped will not come by waiting.
            let margin_ms = self
                .facts(writer)
                .map_or(0, |_| self.max_rpo_ms.unwrap_or(MAX_RPO_MS_DEFAULT));
            problems.extend(
                self.ahead_of(region, writer, margin_ms)
                    .map(|holder| lacks(writer, holder)),
            );
        }
        problems
    }

    fn rpo_problem(&self, region: &str, rpo_ms: Option<u64>) -> Option<String> {
        let (table, owner) = (self.table, self.owner());
        let (limit_ms, name) = match self.max_rpo_ms {
            Some(ms) => (ms, "the table's max-rpo"),
            None => (MAX_RPO_MS_DEFAULT, "the limit without a max-rpo"),
        };
        let problem = match rpo_ms {
            None => format!("it is unknown which writes of {owner} are missing in {region}"),
            Some(ms) if ms > limit_ms => {
                let (rpo, limit) = (Duration::from_millis(ms), Duration::from_millis(limit_ms));
                format!("{region} may lack {rpo:?} of the writes of {owner}, and {name} is {limit:?}")
            }
            Some(_) => return None,
        };
        Some(format!(
            "{problem}; run in {region}: tidemark replication status {table}"
        ))
    }
}

fn wire_report(report: &FailoverReport) -> v1::FailoverReport {
    v1::FailoverReport {
        epoch: report.epoch,
        from: report.from.clone(),
        to: report.to.clone(),
        cause: report.cause.clone(),
        at_ms: report.at_ms,
        duration_ms: report.duration_ms,
        complete_through_ms: report.complete_through_ms,
        drill: report.drill,
    }
}

/// A table's owner, as reports and responses show it.
pub fn wire_ownership(ownership: &Ownership) -> v1::Ownership {
    let mode = match ownership.mode {
        ReplicationMode::ActiveActive => v1::ReplicationMode::ActiveActive,
        ReplicationMode::ActivePassive => v1::ReplicationMode::ActivePassive,
    };
    let switchover = ownership.switchover.as_ref();
    v1::Ownership {
        mode: mode.into(),
        owner: ownership.owner_name.clone(),
        epoch: ownership.epoch,
        switching_to: switchover.map(|switchover| switchover.to.clone()).unwrap_or_default(),
        failback: ownership.failback.is_pending().then(|| v1::Failback {
            to: ownership.failback.to.clone(),
            drill: ownership.failback.drill,
            throttle_ms: ownership.failback.throttle_ms,
        }),
    }
}
