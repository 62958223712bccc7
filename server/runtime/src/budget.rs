//! A semaphore counted in bytes, for back-pressure on buffered payloads.
//!
//! Waiters are served in FIFO order, so small requests cannot starve a large one. A request above the total capacity is
//! rejected immediately, because waiting for it would block every later request forever.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit on the bytes held concurrently. Clones share the budget.
#[derive(Debug, Clone)]
pub struct ByteBudget {
    semaphore: Arc<Semaphore>,
    capacity: usize,
}

/// Bytes acquired from a budget; dropping the permit releases them.
#[derive(Debug)]
#[must_use = "dropping the permit releases the bytes"]
pub struct Permit {
    permit: OwnedSemaphorePermit,
}

/// The request exceeds the total capacity: split it, or raise the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a request of {bytes} bytes exceeds the total budget of {capacity} bytes")]
pub struct OverCapacity {
    /// The requested size.
    pub bytes: usize,
    /// The budget's capacity.
    pub capacity: usize,
}

impl ByteBudget {
    /// Creates a budget of `capacity` bytes, clamped to 4 GiB - 1 because a permit counts in 32 bits.
    pub fn new(capacity: usize) -> ByteBudget {
        let capacity = capacity.min(u32::MAX as usize).min(Semaphore::MAX_PERMITS);
        ByteBudget {
            semaphore: Arc::new(Semaphore::new(capacity)),
            capacity,
        }
    }

    /// Acquires `bytes` if they are free and no other request is waiting. Returns `None` otherwise, including above the
    /// capacity.
    pub fn try_acquire(&self, bytes: usize) -> Option<Permit> {
        let count = self.check(bytes).ok()?;
        let permit = self.semaphore.clone().try_acquire_many_owned(count).ok()?;
        Some(Permit { permit })
    }

    /// Acquires `bytes`, waiting in the queue. Cancel-safe: dropping the future leaves the queue and acquires nothing.
    /// Fails immediately above the capacity.
    pub async fn acquire(&self, bytes: usize) -> Result<Permit, OverCapacity> {
        let count = self.check(bytes)?;
        let permit = self.semaphore.clone().acquire_many_owned(count).await;
        Ok(Permit {
            permit: permit.expect("the semaphore is private and never closed"),
        })
    }

    /// Bytes currently acquired.
    pub fn used(&self) -> usize {
        self.capacity - self.semaphore.available_permits().min(self.capacity)
    }

    /// Total capacity in bytes.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    fn check(&self, bytes: usize) -> Result<u32, OverCapacity> {
        let over = OverCapacity {
            bytes,
            capacity: self.capacity,
        };
        if bytes > self.capacity {
            return Err(over);
        }
        u32::try_from(bytes).map_err(|_| over)
    }
}

impl Permit {
    /// Bytes held by this permit.
    pub fn bytes(&self) -> usize {
        self.permit.num_permits()
    }

    /// Releases all but `keep` bytes, for a request that turned out smaller than its reservation.
    pub fn shrink_to(&mut self, keep: usize) {
        let excess = self.bytes().saturating_sub(keep);
        drop(self.permit.split(excess));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_permit_acquires_and_releases() {
        let budget = ByteBudget::new(100);
        let permit = budget.try_acquire(60).expect("the budget is empty");
        assert_eq!((permit.bytes(), budget.used(), budget.capacity()), (60, 60, 100));
        assert!(budget.try_acquire(41).is_none());
        let rest = budget.try_acquire(40).expect("exactly the rest");
        drop(permit);
        assert_eq!(budget.used(), 40);
        drop(rest);
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_above_the_capacity_is_rejected_without_queueing() {
        let budget = ByteBudget::new(100);
        let _held = budget.try_acquire(100).expect("the budget is empty");
        let rejected = budget.acquire(101).await.expect_err("it can never fit");
        assert_eq!(
            rejected,
            OverCapacity {
                bytes: 101,
                capacity: 100
            }
        );
        assert!(budget.try_acquire(usize::MAX).is_none());
        assert_eq!(budget.acquire(0).await.expect("zero bytes always fit").bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_is_served_before_later_ones() {
        let budget = ByteBudget::new(100);
        let held = budget.try_acquire(50).expect("the budget is empty");
        let large = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire(100).await.map(|permit| permit.bytes()) }
        });
        // The large request is in the queue as soon as a small one, which would fit, is rejected.
        let queued = async {
            while budget.try_acquire(10).is_some() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), queued)
            .await
            .expect("the large request queues");
        drop(held);
        assert_eq!(large.await.expect("no panic"), Ok(100));
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_permit_shrinks_but_never_grows() {
        let budget = ByteBudget::new(100);
        let mut permit = budget.try_acquire(60).expect("the budget is empty");
        permit.shrink_to(10);
        assert_eq!((permit.bytes(), budget.used()), (10, 10));
        permit.shrink_to(50);
        assert_eq!((permit.bytes(), budget.used()), (10, 10));
    }

    #[test]
    fn a_capacity_beyond_32_bits_is_clamped() {
        assert_eq!(ByteBudget::new(usize::MAX).capacity(), u32::MAX as usize);
    }
}
