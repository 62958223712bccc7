//! ReadIndex batching: concurrent linearizable reads share one leadership confirmation round.
//!
//! A linearizable read needs proof, obtained after the read arrived, that this node is still the leader and has applied
//! every acknowledged write. One round serves all readers that arrived before it began. Readers that arrive during a
//! round wait for the next one, so each group has at most one round in flight.

use crate::error::ReadError;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Runs one confirmation round.
pub(crate) type Round = Arc<dyn Fn() -> BoxFuture<'static, Result<(), ReadError>> + Send + Sync>;

#[derive(Default)]
struct Waiting {
    running: bool,
    readers: Vec<oneshot::Sender<Result<(), ReadError>>>,
}

/// The readers of one group that are waiting for a round.
pub(crate) struct ReadIndexQueue {
    waiting: Arc<Mutex<Waiting>>,
    readers_max: usize,
}

impl ReadIndexQueue {
    pub(crate) fn new(readers_max: usize) -> ReadIndexQueue {
        ReadIndexQueue {
            waiting: Arc::default(),
            readers_max,
        }
    }

    /// Waits for a round that begins after this call.
    pub(crate) async fn wait(&self, round: Round) -> Result<(), ReadError> {
        let (sender, receiver) = oneshot::channel();
        let start = {
            let mut waiting = self.waiting.lock();
            if waiting.readers.len() >= self.readers_max {
                return Err(ReadError::Unavailable(
                    "too many reads are waiting for leader confirmation".to_string(),
                ));
            }
            waiting.readers.push(sender);
            !std::mem::replace(&mut waiting.running, true)
        };
        if start {
            // A separate task, so that a cancelled reader does not cancel the round for the others.
            tokio::spawn(run(self.waiting.clone(), round));
        }
        receiver.await.unwrap_or_else(|_| {
            Err(ReadError::Unavailable(
                "the confirmation round was cancelled".to_string(),
            ))
        })
    }

    /// Starts a round for which nobody waits, unless one is running.
    pub(crate) fn start_if_idle(&self, round: Round) {
        let mut waiting = self.waiting.lock();
        if !std::mem::replace(&mut waiting.running, true) {
            waiting.readers.push(oneshot::channel().0);
            tokio::spawn(run(self.waiting.clone(), round));
        }
    }
}

async fn run(waiting: Arc<Mutex<Waiting>>, round: Round) {
    loop {
        let readers = {
            let mut waiting = waiting.lock();
            if waiting.readers.is_empty() {
                waiting.running = false;
                return;
            }
            std::mem::take(&mut waiting.readers)
        };
        let result = round().await;
        for reader in readers {
            let _ = reader.send(result.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tokio::sync::Semaphore;

    #[tokio::test(start_paused = true)]
    async fn readers_share_rounds_but_never_one_that_began_before_them() {
        let rounds = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let round: Round = {
            let (rounds, gate) = (rounds.clone(), gate.clone());
            Arc::new(move || {
                let (rounds, gate) = (rounds.clone(), gate.clone());
                Box::pin(async move {
                    rounds.fetch_add(1, Ordering::SeqCst);
                    gate.acquire().await.unwrap().forget();
                    Ok(())
                })
            })
        };
        let queue = Arc::new(ReadIndexQueue::new(1000));
        let wait = |queue: &Arc<ReadIndexQueue>| {
            let (queue, round) = (queue.clone(), round.clone());
            tokio::spawn(async move { queue.wait(round).await })
        };
        let first = wait(&queue);
        while rounds.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        let later: Vec<_> = (0..100).map(|_| wait(&queue)).collect();
        while queue.waiting.lock().readers.len() < 100 {
            tokio::task::yield_now().await;
        }
        gate.add_permits(1);
        first.await.unwrap().unwrap();
        gate.add_permits(1);
        for reader in later {
            reader.await.unwrap().unwrap();
        }
        assert_eq!(rounds.load(Ordering::SeqCst), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_rejects() {
        let queue = ReadIndexQueue::new(0);
        let round: Round = Arc::new(|| Box::pin(async { Ok(()) }));
        assert!(matches!(queue.wait(round).await, Err(ReadError::Unavailable(_))));
    }
}
