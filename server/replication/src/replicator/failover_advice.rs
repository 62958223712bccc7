//! The alternatives that a refused failover names.
//!
//! INV-181: each is a route that works. With a witness, only the standby can fail over in the ordinary way. If the
//! standby refuses because a third region has a better copy, both regions name the forced failover in that region.

use crate::dr::status::Assessment;

/// The regions of a table, as the region `here` sees them.
pub(super) struct Routes<'a> {
    pub(super) table: &'a str,
    pub(super) here: &'a str,
    pub(super) owner: &'a str,
    /// The owner's partner in the witness, if the table has one.
    pub(super) standby: Option<&'a str>,
    pub(super) assessment: &'a Assessment,
}

impl Routes<'_> {
    /// How to fail over in `region` once the owner is gone.
    pub(super) fn failover_in(&self, region: &str) -> String {
        let Routes { table, owner, .. } = self;
        match self.standby {
            Some(standby) if standby != region && standby != *owner => format!(
                "stop {standby}, keep {owner} down, and after a minute run in region {region}: tidemark dr failover \
                 {table} --force; then start {standby}"
            ),
            _ => format!("run in region {region}: tidemark dr failover {table}"),
        }
    }

    /// The alternative for a region whose copy is incomplete.
    pub(super) fn to_complete_copy(&self) -> String {
        let fit = &self.assessment.fit;
        let is_other = |region: &&str| *region != self.here && *region != self.owner;
        let standby = self.standby.filter(|standby| fit.contains(*standby));
        let mut others = standby.into_iter().chain(fit.iter().map(String::as_str));
        match others.find(is_other) {
            Some(region) if !self.assessment.owner_reachable => self.failover_in(region),
            _ => "fail over in a region with a complete copy, if there is one".to_owned(),
        }
    }

    /// The alternative while the owner responds. `is_complete` says whether this region's copy may be promoted.
    pub(super) fn with_owner(&self, is_complete: bool) -> String {
        let Routes { table, here, .. } = self;
        if self.assessment.can_switch_over && is_complete {
            format!("move it without loss: tidemark dr switchover {table} --to {here}")
        } else {
            format!("to lose nothing, first restore the link; see: tidemark replication status {table}")
        }
    }

    /// The alternatives for a third region, while the owner or the standby may be running.
    pub(super) fn of_third_region(&self, standby: &str, is_complete: bool) -> String {
        if self.assessment.owner_reachable {
            return self.with_owner(is_complete);
        }
        let forced = self.failover_in(self.here);
        if self.assessment.fit.contains(standby) {
            format!("{}; or {forced}", self.failover_in(standby))
        } else {
            forced
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_proto::v1::Candidate;

    const IN_WEST: &str = "run in region west: tidemark dr failover t";
    const IN_NORTH: &str = "stop west, keep east down, and after a minute run in region north: tidemark dr failover t \
                            --force; then start west";

    /// East is lost, and the regions in `fit` would accept a failover.
    fn assessment(fit: &[&str]) -> Assessment {
        Assessment {
            candidate: Candidate::default(),
            owner_reachable: false,
            can_switch_over: true,
            better: None,
            fit: fit.iter().copied().map(str::to_owned).collect(),
        }
    }

    fn routes<'a>(here: &'a str, assessment: &'a Assessment) -> Routes<'a> {
        Routes {
            table: "t",
            here,
            owner: "east",
            standby: Some("west"),
            assessment,
        }
    }

    /// INV-181.
    #[test]
    fn the_standby_and_a_better_third_region_name_the_same_route() {
        let assessment = assessment(&["north"]);
        let west = routes("west", &assessment);
        assert_eq!(west.failover_in("north"), IN_NORTH);
        assert_eq!(west.to_complete_copy(), IN_NORTH);
        assert_eq!(routes("north", &assessment).of_third_region("west", true), IN_NORTH);
        let without_witness = Routes { standby: None, ..west };
        assert_eq!(
            without_witness.failover_in("north"),
            "run in region north: tidemark dr failover t"
        );
    }

    /// INV-181.
    #[test]
    fn a_third_region_names_a_standby_that_can_take_over_or_else_the_switchover() {
        let mut assessment = assessment(&["north", "west"]);
        let north = routes("north", &assessment);
        assert_eq!(north.of_third_region("west", true), format!("{IN_WEST}; or {IN_NORTH}"));
        assert_eq!(north.to_complete_copy(), IN_WEST);
        assessment.owner_reachable = true;
        let advice = routes("north", &assessment).of_third_region("west", true);
        assert_eq!(advice, "move it without loss: tidemark dr switchover t --to north");
    }
}
