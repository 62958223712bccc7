//! A client with default settings stays in a region that loses one node.
//!
//! Only simulated time can show this. A busy machine stalls the other nodes too, and the client is then right to leave.

use super::{Epilogue, Operator};
use crate::audit::until_done;
use crate::failover::{self, TABLE, put};
use crate::site::{REGIONS, Site};
use crate::time;
use anyhow::{Context, Result};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Longer than an election, and shorter than the least `cluster.dead_node_timeout` of a run.
const OUTAGE: Duration = Duration::from_millis(1_800);
/// Time for a returning node to reconnect and catch up.
const RECOVERY: Duration = Duration::from_secs(4);
const PUT_INTERVAL: Duration = Duration::from_millis(100);
/// Half of `storage.disk_reserve`.
const LOW_DISK_BYTES: u64 = 128 << 10;
const ROW: &str = "stays";

impl Epilogue<'_> {
    /// The leader of the client's tablet freezes, the next one runs low on disk space, and the third crashes.
    pub(super) fn lose_leaders(&mut self) -> Result<()> {
        let operator = Operator {
            host: "resident".to_owned(),
            regions: self.regions,
            region: self.region,
            control: self.control.clone(),
        };
        let written = Rc::new(Cell::new(0));
        self.sim.client("resident", operator.keep_writing(written.clone()));
        self.serve("before the faults", OUTAGE, &written)?;

        let (leader, sites) = (self.leader()?, self.sites);
        let hosts = sites.iter().map(|site| site.name.as_str()).chain(["resident"]);
        let others: Vec<&str> = hosts.filter(|host| *host != leader.name).collect();
        others
            .iter()
            .for_each(|host| self.sim.hold(*host, leader.name.as_str()));
        self.serve("while the leader is frozen", OUTAGE, &written)?;
        others
            .iter()
            .for_each(|host| self.sim.release(*host, leader.name.as_str()));
        self.serve("after the thaw", RECOVERY, &written)?;

        let leader = self.leader()?;
        leader.storage.disk.leave_free(LOW_DISK_BYTES);
        self.serve("while the leader's disk is low", OUTAGE, &written)?;
        leader.storage.disk.leave_free(u64::MAX / 2);
        self.serve("after space was freed", RECOVERY, &written)?;

        self.stop(&*self.leader()?);
        self.serve("while the leader is down", OUTAGE, &written)
    }

    fn leader(&self) -> Result<Arc<Site>> {
        let leads = |site: &Arc<Site>| {
            site.tablets().iter().any(|tablet| {
                let descriptor = tablet.descriptor();
                tablet.is_leader() && descriptor.table_name == TABLE && descriptor.range.contains(ROW.as_bytes())
            })
        };
        self.originals()
            .into_iter()
            .find(leads)
            .context("the tablet has no leader")
    }

    /// Lets `time` pass, and then waits for one more write.
    fn serve(&mut self, when: &str, time: Duration, written: &Rc<Cell<u64>>) -> Result<()> {
        let written = written.clone();
        self.step(&format!("writing {when}"), &[], async move |operator| {
            tokio::time::sleep(time).await;
            let before = written.get();
            while written.get() == before {
                operator.pause("the client's next write".to_owned()).await;
            }
            Ok(())
        })
    }
}

impl Operator {
    /// Writes until the run ends, and fails it if the client leaves the region.
    async fn keep_writing(self, written: Rc<Cell<u64>>) -> turmoil::Result {
        let client = failover::connect(&self.host, self.region, self.regions).await?;
        let table = client.table(TABLE);
        until_done("put", || table.mutate_row(put(ROW))).await?;
        loop {
            let region = table.mutate_row(put(ROW)).await?.region;
            if region != REGIONS[self.region] {
                return Err(format!("the client left for {region} at {:?}", time::elapsed()).into());
            }
            written.set(written.get() + 1);
            tokio::time::sleep(PUT_INTERVAL).await;
        }
    }
}
