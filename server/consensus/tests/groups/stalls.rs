//! Tests that a write stall in one state machine blocks only its own group, and that slow disks stop none.

use crate::support::{Cluster, TIMEOUT, eventually, numbered};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::testing::MemoryMachine;
use tidemark_consensus::{
    AppliedState, ApplyError, CheckpointError, CheckpointVerifier, CheckpointWriter, ConsensusSettings, Entry, Payload,
    StateMachine, StateMachineFault,
};

const G: GroupId = GroupId(7);

/// A state machine that blocks its thread on each command until it is signalled.
struct Stalled {
    machine: Box<MemoryMachine>,
    began: Arc<AtomicBool>,
    resume: Receiver<()>,
}

impl StateMachine for Stalled {
    fn applied(&mut self) -> Result<AppliedState, StateMachineFault> {
        self.machine.applied()
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<Vec<Bytes>, ApplyError> {
        if entries.iter().any(|entry| matches!(entry.payload, Payload::Command(_))) {
            self.began.store(true, Ordering::SeqCst);
            let resumed = self.resume.recv_timeout(TIMEOUT);
            resumed.map_err(|_| StateMachineFault("apply blocked the task that should have resumed it".to_owned()))?;
        }
        self.machine.apply(entries)
    }

    fn may_wait(&self, _: &[Entry]) -> bool {
        true
    }

    fn durable_index(&self) -> u64 {
        self.machine.durable_index()
    }

    fn request_flush(&mut self) {
        self.machine.request_flush();
    }

    fn checkpoint(&mut self) -> CheckpointWriter {
        self.machine.checkpoint()
    }

    fn verifier(&self) -> CheckpointVerifier {
        self.machine.verifier()
    }

    fn install(&mut self, dir: &Path) -> Result<AppliedState, CheckpointError> {
        self.machine.install(dir)
    }
}

/// Single-threaded, so that a blocked runtime thread would block everything.
#[tokio::test]
async fn a_stalled_apply_blocks_no_other_task() {
    let cluster = Cluster::start(1, ConsensusSettings::default()).await;
    let (resume_sender, resume) = sync_channel(1);
    let began = Arc::new(AtomicBool::new(false));
    let machine = Stalled {
        machine: cluster.disk(NodeId(1), G).machine(),
        began: began.clone(),
        resume,
    };
    let host = cluster.host(NodeId(1));
    let group = host.start_group(G, Box::new(machine)).await.unwrap();
    group.initialize([NodeId(1)].into()).await.unwrap();
    let leader = cluster.leader(G).await;
    let others = async {
        eventually("the apply to begin", async || began.load(Ordering::SeqCst)).await;
        resume_sender.send(()).unwrap();
    };
    let (proposed, ()) = tokio::join!(leader.propose(numbered(1)), others);
    assert_eq!(proposed.unwrap().response, numbered(1));
    cluster.stop().await;
}

/// INV-102: a vote takes longer than openraft waits for it, and an election longer than the election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disks_elect_a_leader() {
    let mut cluster = Cluster::start(3, ConsensusSettings::default()).await;
    cluster.start_group(G).await;
    let old = cluster.leader(G).await.status().node;
    for node in cluster.nodes() {
        cluster.log_disk(node).set_sync_ms(400);
    }
    cluster.kill(old).await;
    cluster.propose_anywhere(G, numbered(0)).await;
    cluster.stop().await;
}
