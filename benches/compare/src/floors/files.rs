//! The floors of moving sealed data: a restore and a copy, each into a new region of three nodes.

use crate::cluster::{Cluster, Setup};
use crate::counters::{Counters, Metrics};
use crate::live::{DAY, History, LiveTable, TABLE, this_hour};
use crate::measurements::Run;
use crate::table::{Row, required};
use anyhow::{Result, ensure};
use tidemark_bench::meter::children_cpu;

/// What one operation has cost, until all nodes were idle again.
struct Cost {
    /// Of the receiving nodes.
    log_bytes: f64,
    written: f64,
    stored: f64,
    /// Of both regions and the command.
    cpu_ms: f64,
}

impl Run<'_> {
    pub(crate) fn files(&self) -> Result<Vec<Row>> {
        let history = History::until(this_hour(), DAY, self.scaled(4_000));
        let ours = measure(&self.setup, history)?;
        let baseline = self.setup.baseline(self.options);
        let theirs = baseline.map(|setup| measure(&setup, history)).transpose()?;
        let mut rows = Vec::new();
        for (at, what) in ["restore", "copy"].into_iter().enumerate() {
            let cost = &ours[at];
            let name = format!("Raft log bytes of a {what}, against the table");
            rows.push(Row::new(name, cost.log_bytes, cost.stored, required(0.02, 0.001)));
            let name = format!("bytes written per replica in a {what}, against the table");
            rows.push(Row::new(name, cost.written, cost.stored, required(1.2, 1.05)));
            let name = format!("CPU ms of a {what}, against the baseline");
            let reference = theirs.as_ref().map(|theirs| theirs[at].cpu_ms);
            rows.push(Row::new(name, cost.cpu_ms, reference, required(0.2, 0.05)));
        }
        Ok(rows)
    }
}

fn measure(setup: &Setup, history: History) -> Result<[Cost; 2]> {
    let mut origin = setup.single().start()?;
    drop(LiveTable::loaded(&origin, TABLE, history)?);
    origin.wait_until_idle()?;
    origin.restart()?;
    origin.create_dir("full")?;
    origin.run(&format!("backup create {TABLE} --to full"))?;
    let from = std::path::absolute(origin.path("full"))?;
    let empty = setup.peer().start()?;
    let restore = format!("backup restore --from {} --table {TABLE}", from.display());
    let restore = cost(&origin, &empty, || empty.run(&restore))?;
    drop(empty);

    let peer = setup.peer().start()?;
    origin.run(&format!("peer add region-2 --addresses {}", peer.addresses()))?;
    peer.run(&format!("peer add region-1 --addresses {}", origin.addresses()))?;
    let copy = cost(&origin, &peer, || {
        origin.run(&format!("replication enable {TABLE} --peer region-2"))?;
        origin.run(&format!("replication wait {TABLE}"))
    })?;
    Ok([restore, copy])
}

fn cost(origin: &Cluster, receiver: &Cluster, operation: impl FnOnce() -> Result<()>) -> Result<Cost> {
    // A new node has removed no segment unless the floor is missed by far.
    let log_bytes = || anyhow::Ok(Metrics::of(receiver)?.sum("tidemark_raft_log_bytes"));
    let (log_before, origin_before, commands) = (log_bytes()?, Counters::of(origin)?, children_cpu()?);
    let received = Counters::during(receiver, || {
        operation()?;
        receiver.wait_until_idle()
    })?;
    ensure!(received.written_to_disk > 0.0, "give --dir a directory on a disk");
    let origin_seconds = Counters::of(origin)?.cpu_seconds - origin_before.cpu_seconds;
    Ok(Cost {
        log_bytes: log_bytes()? - log_before,
        written: received.written_to_disk,
        stored: receiver.table_file_bytes()? as f64,
        cpu_ms: (received.cpu_seconds + origin_seconds + (children_cpu()? - commands).as_secs_f64()) * 1e3,
    })
}
