//! The settings of a [`Writer`].

#[cfg(doc)]
use crate::Writer;
use std::time::Duration;
use tidemark_base::limits;

/// What a [`Writer`] does when the rows that no peer has confirmed fill
/// [their memory](field@WriterOptions::retained_bytes_max).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WhenFull {
    /// The writer forgets the oldest rows, and counts them as unprotected. The outage of a peer stops no write.
    #[default]
    Continue,
    /// [`Writer::write`] waits for room, and fails with `RPO_EXCEEDED` at the retry deadline. So writes stop while a
    /// peer is down, which includes the time after a failover. [`Writer::close`] fails unless every row is in a peer.
    Wait,
}

/// The batching and buffering limits of a [`Writer`]. Out-of-range values are clamped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriterOptions {
    /// The maximum size of queued and in-flight mutations, above which [`Writer::write`] waits. Default: 64 MiB; range:
    /// 1 KiB to 4 GiB. Encoded in-flight batches can use as much memory again. So can the invalid mutations that wait
    /// for a flush to give them back, and so can the other failed ones.
    pub buffer_bytes_max: usize,
    /// The target batch size. A larger row is sent alone. Default: 256 KiB; maximum: 16 MiB.
    pub batch_bytes: usize,
    /// The maximum number of rows per batch. Default: 1,000; maximum: 65,536.
    pub batch_rows: usize,
    /// How long a partial batch waits for more rows. Default: 5 ms; maximum: 10 s.
    ///
    /// While writes keep arriving for many tablets, or the servers are slow, it waits up to 100 times as long: each
    /// batch costs the servers a log entry. A flush ends the wait.
    pub linger: Duration,
    /// The maximum number of in-flight batches per tablet. They never share a row. Default: 4; range: 1 to 64.
    pub in_flight_max: usize,
    /// Completes a write only when every peer region has it, and waits this long for that. Default: `None`.
    ///
    /// The wait does not delay later batches, but the write stays in the buffer. If it ends without a confirmation, the
    /// ticket and the next flush fail with the reason `PEER_PENDING`: the write is durable in its region and is still
    /// being replicated. On a table without a live link, writes fail with `NOT_REPLICATED` and have no effect.
    pub wait_for_peer: Option<Duration>,
    /// The memory for acknowledged rows that no peer has confirmed. Default: 128 MiB, which holds about a million rows
    /// of ten numbers. 0 keeps none, for a caller that can replay its input.
    pub retained_bytes_max: usize,
    /// What happens beyond that. With [`WhenFull::Wait`], the rows that are already buffered are kept in addition.
    pub when_full: WhenFull,
}

impl Default for WriterOptions {
    fn default() -> WriterOptions {
        WriterOptions {
            buffer_bytes_max: 64 << 20,
            batch_bytes: 256 << 10,
            batch_rows: 1_000,
            linger: Duration::from_millis(5),
            in_flight_max: 4,
            wait_for_peer: None,
            retained_bytes_max: 128 << 20,
            when_full: WhenFull::Continue,
        }
    }
}

impl WriterOptions {
    /// Sets [`buffer_bytes_max`](field@Self::buffer_bytes_max).
    pub fn buffer_bytes_max(mut self, buffer_bytes_max: usize) -> WriterOptions {
        self.buffer_bytes_max = buffer_bytes_max;
        self
    }

    /// Sets [`batch_bytes`](field@Self::batch_bytes).
    pub fn batch_bytes(mut self, batch_bytes: usize) -> WriterOptions {
        self.batch_bytes = batch_bytes;
        self
    }

    /// Sets [`batch_rows`](field@Self::batch_rows).
    pub fn batch_rows(mut self, batch_rows: usize) -> WriterOptions {
        self.batch_rows = batch_rows;
        self
    }

    /// Sets [`linger`](field@Self::linger).
    pub fn linger(mut self, linger: Duration) -> WriterOptions {
        self.linger = linger;
        self
    }

    /// Sets [`in_flight_max`](field@Self::in_flight_max).
    pub fn in_flight_max(mut self, in_flight_max: usize) -> WriterOptions {
        self.in_flight_max = in_flight_max;
        self
    }

    /// Sets [`wait_for_peer`](field@Self::wait_for_peer).
    pub fn wait_for_peer(mut self, wait_for_peer: impl Into<Option<Duration>>) -> WriterOptions {
        self.wait_for_peer = wait_for_peer.into();
        self
    }

    /// Sets [`retained_bytes_max`](field@Self::retained_bytes_max).
    pub fn retained_bytes_max(mut self, retained_bytes_max: usize) -> WriterOptions {
        self.retained_bytes_max = retained_bytes_max;
        self
    }

    /// Sets [`when_full`](field@Self::when_full).
    pub fn when_full(mut self, when_full: WhenFull) -> WriterOptions {
        self.when_full = when_full;
        self
    }

    pub(super) fn bounded(self) -> WriterOptions {
        WriterOptions {
            buffer_bytes_max: self.buffer_bytes_max.clamp(1 << 10, u32::MAX as usize),
            batch_bytes: self.batch_bytes.clamp(1, limits::ROW_MUTATION_BYTES_MAX),
            batch_rows: self.batch_rows.clamp(1, limits::BATCH_ROWS_MAX),
            linger: self.linger.min(Duration::from_secs(10)),
            in_flight_max: self.in_flight_max.clamp(1, 64),
            ..self
        }
    }
}
