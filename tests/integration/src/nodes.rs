//! Adds and removes nodes of a test's first region, and waits for its replicas to settle.

use crate::cluster::{TIMEOUT, TestCluster};
use crate::command::Tidemark;
use anyhow::{Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_harness::NodeProcess;
use tidemark_harness::ready::wait_for;

impl TestCluster {
    /// Lets a new node join in the zone `east-<zone>`, and returns its ID.
    pub async fn join_node(&mut self, zone: char) -> Result<u64> {
        let root = self.world.root().to_owned();
        let zone = format!("east-{zone}");
        self.world.regions[0].join_node(&root, &zone, TIMEOUT).await
    }

    /// Decommissions a running node with a CLI that knows only that node's address, and checks that the node exits.
    pub async fn decommission(&mut self, id: u64) -> Result<()> {
        let node = self.world.regions[0].node(id)?;
        let cli = Tidemark::new(std::slice::from_ref(&node.spec().grpc))?;
        let output = cli.run(&["node", "decommission", &id.to_string(), "--yes"]).await?;
        ensure!(
            output.code == 0 && output.stderr.contains(&format!("n{id} is removed")),
            "{output:?}"
        );
        ensure_excluded(node, "was removed from region")
    }

    /// Waits until exactly `nodes` hold replicas, every tablet has three in distinct zones, three of the nodes vote in
    /// the catalog, nothing moves, and the nodes of each zone differ by at most one replica.
    pub async fn wait_settled(&self, nodes: &[u64]) -> Result<()> {
        let admin = self.clients[0].admin();
        wait_for("the replicas to settle", TIMEOUT, || async {
            let list = admin.list_nodes().await?;
            let mut counts: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
            for node in &list.nodes {
                let is_wanted = nodes.contains(&node.node);
                let is_settled = (node.replicas > 0) == is_wanted && (is_wanted || !node.catalog_voter);
                ensure!(is_settled && node.incoming == 0, "{list:?}");
                counts
                    .entry(&node.zone)
                    .or_default()
                    .extend(is_wanted.then_some(node.replicas));
            }
            let is_even = |zone: &Vec<u32>| zone.iter().all(|a| zone.iter().all(|b| a.abs_diff(*b) <= 1));
            let voters = list.nodes.iter().filter(|node| node.catalog_voter).count();
            ensure!(counts.values().all(is_even) && voters == 3 && !list.stale, "{list:?}");
            for tablet in admin.cluster_status(true).await?.tablets {
                let replicas = tablet.replicas.iter().filter_map(|id| list.node(*id));
                let zones: BTreeSet<&String> = replicas.map(|node| &node.zone).collect();
                ensure!(tablet.replicas.len() == 3 && zones.len() == 3, "{tablet:?}");
            }
            Ok(Some(()))
        })
        .await
    }
}

/// Checks that the node exits with an error that contains `fragment`.
pub fn ensure_exits(node: &mut NodeProcess, fragment: &str) -> Result<()> {
    ensure_exits_with(node, 1, fragment)
}

/// Like [`ensure_exits`], with the exit status that tells a supervisor not to restart the node.
pub fn ensure_excluded(node: &mut NodeProcess, fragment: &str) -> Result<()> {
    ensure_exits_with(node, 3, fragment)
}

fn ensure_exits_with(node: &mut NodeProcess, code: i32, fragment: &str) -> Result<()> {
    let status = node.wait_exit(TIMEOUT)?;
    let log = node.log_tail(12);
    ensure!(status.code() == Some(code), "the node exited with {status}: {log}");
    let message = log.rsplit_once("tidemarkd: ").map_or("", |(_, message)| message);
    ensure!(message.contains(fragment), "the error lacks {fragment:?}: {log}");
    Ok(())
}
