//! Scrubs a table on request: verifies the files of every replica and compares the replicas.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_proto::v1;

/// Something that is wrong with a tablet, or that could not be checked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubFinding {
    /// The tablet's ID.
    pub tablet: u64,
    /// A description that names the node.
    pub message: String,
}

/// The progress or the result of [`Admin::scrub_table`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubReport {
    /// The table's tablets.
    pub tablets: u32,
    /// How many of them have been scrubbed.
    pub tablets_done: u32,
    /// Bytes of files verified, on all replicas.
    pub verified_bytes: u64,
    /// Bytes of cells compared.
    pub compared_bytes: u64,
    /// The scrub's findings. The list is empty if every replica was checked and is intact.
    pub findings: Vec<ScrubFinding>,
}

impl Admin {
    /// Scrubs a table now, in one region and without the background scrub's throttle. A damaged replica that it finds
    /// is replaced automatically. `on_progress` is called after each step; dropping the future ends the scrub.
    pub async fn scrub_table(&self, name: &str, mut on_progress: impl FnMut(&ScrubReport)) -> Result<ScrubReport> {
        let (admin, mut report, mut position) = (self.pinned(), ScrubReport::default(), None);
        loop {
            let name = name.to_owned();
            let request = v1::ScrubTableRequest { name, position };
            let scrub = |t: Target, r| async move { Ok(t.tables().scrub_table(t.request(r)).await?.into_inner()) };
            let step = admin.execute(Idempotency::Idempotent, request, scrub).await?;
            (report.tablets, report.tablets_done) = (step.tablets, step.tablets_done);
            report.verified_bytes += step.verified_bytes;
            report.compared_bytes += step.compared_bytes;
            for message in step.findings {
                let tablet = step.tablet;
                let finding = ScrubFinding { tablet, message };
                // An absent replica is reported for every slice.
                if !report.findings.contains(&finding) {
                    report.findings.push(finding);
                }
            }
            on_progress(&report);
            position = step.next;
            if position.is_none() {
                return Ok(report);
            }
        }
    }
}
