//! Canary routing: sends a share of a table's rows to each region.

use crate::error::{ClientError, Result};
use crate::failover::weights::Share;
use crate::table::Table;
use std::collections::BTreeMap;
use tidemark_base::{ErrorKind, Reason};

impl Table {
    /// Divides the rows of an active-active table among regions, in proportion to the weights. An empty list returns
    /// all rows to the active region. It takes effect at once for all of this client's unpinned handles and writers of
    /// the table.
    ///
    /// - It applies to puts, row deletes and point reads. Scans and aggregations stay in the active region.
    /// - Conditional writes go to the owner, and an active-passive table ignores weights.
    /// - A row's region depends only on its key, the region names and the weights, so all clients agree. Raising one
    ///   weight moves rows only to that region.
    /// - Writes to a row keep their order across a change. Reads of a row that has moved lack its latest writes until
    ///   they have been replicated.
    /// - The rows of a region that is down go to the other weighted regions, or else to the active one. They return
    ///   under the same conditions as a failback.
    ///
    /// # Errors
    ///
    /// Fails with `REQUEST_INVALID` for a region that the client does not know, and with `OPTIONS_INVALID` if a region
    /// is repeated or all weights are 0. The previous weights then stay.
    ///
    /// ```no_run
    /// # fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// table.set_region_weights(&[("east", 95), ("west", 5)])?;
    /// # Ok(()) }
    /// ```
    pub fn set_region_weights(&self, weights: &[(&str, u32)]) -> Result<()> {
        let invalid = |message: String| ClientError::new(ErrorKind::InvalidArgument, Reason::OptionsInvalid, message);
        let mut by_region = BTreeMap::new();
        for (name, weight) in weights {
            let region = self.shared.region_index(name)?;
            let share = (*weight > 0).then(|| Share::new(region, name, *weight));
            if by_region.insert(region, share).is_some() {
                return Err(invalid(format!("region {name} has more than one weight")));
            }
        }
        let shares: Vec<Share> = by_region.into_values().flatten().collect();
        if shares.is_empty() && !weights.is_empty() {
            let error = invalid("all region weights are 0".to_owned());
            return Err(error.with_action("give a region a positive weight, or pass an empty list"));
        }
        self.shared.set_shares(&self.name, shares);
        Ok(())
    }
}
