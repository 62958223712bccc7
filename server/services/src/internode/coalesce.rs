//! Lets the Raft messages of many groups share one write to the socket.
//!
//! tokio runs a woken task next, so each message would be encoded and written before the next group has produced its
//! own. tonic puts all messages that are ready into one frame, so it is enough to let the other runnable tasks go
//! first. No timer is involved, and an idle node adds no delay.

use futures::{FutureExt, Stream, StreamExt};
use std::task::Poll;

/// Yields to the scheduler before the first message of each burst.
pub(super) fn coalesce<S: Stream + Unpin>(mut messages: S) -> impl Stream<Item = S::Item> {
    let (mut first, mut in_burst) = (None, false);
    futures::stream::poll_fn(move |cx| {
        if first.is_some() {
            return Poll::Ready(first.take());
        }
        match messages.poll_next_unpin(cx) {
            Poll::Ready(Some(message)) if !in_burst => {
                (first, in_burst) = (Some(message), true);
                // The first poll schedules the wake-up, which outlives the future.
                let _ = std::pin::pin!(tokio::task::yield_now()).poll_unpin(cx);
                Poll::Pending
            }
            polled => {
                in_burst = polled.is_ready();
                polled
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::wrappers::ReceiverStream;

    #[tokio::test]
    async fn messages_of_runnable_tasks_join_a_burst() {
        let (sender, receiver) = tokio::sync::mpsc::channel(8);
        let mut bursts = Box::pin(coalesce(ReceiverStream::new(receiver)).ready_chunks(8));
        let reader = tokio::spawn(async move {
            for _ in 0..2 {
                sender.try_send(1).unwrap();
                let other = sender.clone();
                tokio::spawn(async move { other.try_send(2).unwrap() });
                assert_eq!(bursts.next().await, Some(vec![1, 2]));
            }
            drop(sender);
            assert_eq!(bursts.next().await, None);
        });
        reader.await.unwrap();
    }
}
