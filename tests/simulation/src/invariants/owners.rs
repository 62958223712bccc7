//! O9: records under which owner each tablet of [`dr::TABLE`] applies its writes. The table's audit judges them.

use super::{Invariant, Replica};
use crate::dr;
use anyhow::Result;

pub(super) struct Owners(pub(super) dr::Ledger);

impl Invariant for Owners {
    fn name(&self) -> &'static str {
        "owners observed"
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        let mut observed = 0;
        for replica in replicas {
            let tablet = replica.tablet.as_ref();
            if let Some(tablet) = tablet.filter(|tablet| tablet.descriptor().table_name == dr::TABLE) {
                self.0.observe(replica.site.region, tablet);
                observed += 1;
            }
        }
        Ok(observed)
    }
}
