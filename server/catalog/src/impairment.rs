//! Whether a region can own a table, and why a table takes no writes (R27). Nodes derive both; neither is stored.

use crate::record::TableRecord;
use crate::view::CatalogView;
use std::time::Duration;
use tidemark_base::{CopyUse, Error, Reason, Result};

/// Nodes judge their region's health about this often.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What keeps a region from committing a table's writes, with a description for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Some tablet takes no writes.
    Down(String),
    /// Some tablet has no quorum of nodes that commit in time.
    Slow(String),
}

impl Impairment {
    /// The description.
    pub fn cause(&self) -> &str {
        match self {
            Impairment::Down(cause) | Impairment::Slow(cause) => cause,
        }
    }
}

impl CatalogView {
    /// The one test of whether this region can own `table`. `dr status`, a switchover, a failback and a takeover all
    /// use it. It fails if the region's copy is incomplete, or if the region has an `impairment`.
    pub fn check_can_own(&self, table: &TableRecord, impairment: Option<&Impairment>) -> Result<()> {
        let here = &self.region_name;
        table.check((self.region, here), CopyUse::Promote)?;
        let Some(impairment) = impairment else { return Ok(()) };
        let error = Error::unavailable(Reason::RegionNotServing, impairment.cause().to_owned(), RETRY_DELAY);
        Err(error.action(format!("run in {here}: tidemark cluster health")))
    }
}

/// A table with a witness that takes no restricted writes, and that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteStop {
    /// The table's name.
    pub table: String,
    /// Why the writes have stopped.
    pub cause: String,
    /// The command that ends the stop.
    pub action: String,
}
