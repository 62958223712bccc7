//! Generates conflicting writes, which the random workload rarely produces.
//!
//! ```text
//! slot n    every region writes the same cell of row tie-n at the same moment, often with commit timestamps that
//!           differ only in the region (R2)
//!           one region deletes row gone-(n-1), which another region wrote a slot earlier, and writes gone-n;
//!           at a third region or after a partition, the delete can overtake the put (R4)
//! ```
//!
//! Each row is written only in its slot, so the outcome is still visible at the end of the run.

use crate::control::{Control, Stage};
use crate::time;
use crate::workload::Worker;
use std::time::Duration;

/// Time between two slots.
const SLOT: Duration = Duration::from_millis(250);
/// The first client ID; the random workload uses smaller ones.
const CLIENT: u64 = 100;

/// Runs one region's writer for the duration of the workload.
pub async fn run(seed: u64, region: usize, regions: usize, control: Control) -> turmoil::Result {
    control.reached(Stage::Begin).await;
    control.join();
    let mut worker = Worker::new(seed, region, CLIENT + region as u64, control.clone());
    while control.stage() < Stage::Quiet {
        if !worker.is_connected().await {
            continue;
        }
        let now = time::elapsed();
        let slot = (now.as_nanos() / SLOT.as_nanos()) as u32 + 1;
        tokio::time::sleep((SLOT * slot).saturating_sub(now)).await;
        let Some(table) = worker.shared.clone() else { continue };
        worker.put_one(&table, &format!("tie-{slot:04}")).await;
        if slot as usize % regions == region {
            worker.delete_row(&table, &format!("gone-{:04}", slot - 1)).await;
            worker.put_one(&table, &format!("gone-{slot:04}")).await;
        }
    }
    control.leave();
    Ok(())
}
