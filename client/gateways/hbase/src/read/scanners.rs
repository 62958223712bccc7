//! The open scanners of one identity.
//!
//! A call takes its scanner out, and puts it back only once it has a response. A call that fails or is cancelled
//! therefore ends the scanner, and one whose response is lost leaves it at a call number that the client does not
//! expect. Either way the client opens a new scanner after the last row that it has received, and skips nothing.

use super::scanner::Scanner;
use crate::exception::{Class, Exception, Result};
use crate::limits::{LARGE_GETS_MAX, SCANNER_LEASE, SCANNER_STREAM_IDLE, SCANNERS_BYTES_MAX, SCANNERS_MAX};
use crate::pb;
use parking_lot::Mutex;
use std::collections::HashMap;
use tidemark_client::StaleResponses;
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(crate) struct Scanners {
    state: Mutex<State>,
    /// The permits for the short-lived scanners of Gets whose rows are too large for a point read.
    pub(super) large_gets: Semaphore,
}

/// A scanner, and what its first request has said about all responses.
pub(super) struct Open {
    pub(super) scanner: Scanner,
    pub(super) region: pb::RegionSpecifier,
    pub(super) response_bytes: usize,
    pub(super) batch: Option<usize>,
    pub(super) wants_cursor: bool,
    /// The memory of that request, which parts of the scanner share.
    pub(super) request_bytes: usize,
    pub(super) next_call_seq: u64,
    /// [`crate::catalog::Target::stale_responses`] before the first read.
    pub(super) stale_before: StaleResponses,
}

/// The right to put a scanner back. Dropping it ends the scanner.
pub(super) struct Lease<'a> {
    scanners: &'a Scanners,
    id: Option<u64>,
}

#[derive(Default)]
struct State {
    /// `None` while a call has the scanner.
    slots: HashMap<u64, Option<Idle>>,
    /// The memory of the idle scanners.
    bytes: usize,
}

struct Idle {
    open: Box<Open>,
    since: Instant,
    bytes: usize,
}

/// Random, so that an ID from another gateway or an earlier process is unknown here. Java clients reserve -1.
pub(super) fn new_id() -> u64 {
    rand::random_range(1..1 << 63)
}

impl Scanners {
    pub(crate) fn new() -> Scanners {
        Scanners {
            state: Mutex::default(),
            large_gets: Semaphore::new(LARGE_GETS_MAX),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().slots.len()
    }

    /// Ends the scanners whose lease has run out, and the Tidemark scans of those that are not being used.
    pub(crate) fn expire(&self) {
        self.expire_at(Instant::now());
    }

    pub(super) fn insert(&self, id: u64, open: Box<Open>) -> Result<()> {
        let idle = Idle::new(open);
        let mut state = self.state.lock();
        let is_full = state.slots.len() >= SCANNERS_MAX || state.bytes + idle.bytes > SCANNERS_BYTES_MAX;
        if is_full || state.slots.contains_key(&id) {
            let message = "too many scanners are open on this gateway: close each one when it is no longer needed";
            return Err(Exception::new(Class::RegionTooBusy, message));
        }
        state.bytes += idle.bytes;
        state.slots.insert(id, Some(idle));
        Ok(())
    }

    /// Begins a call.
    pub(super) fn take(&self, id: u64, call_seq: Option<u64>) -> Result<(Lease<'_>, Box<Open>)> {
        let mut state = self.state.lock();
        let Some(slot) = state.slots.get_mut(&id) else {
            let message = format!("scanner {id} has expired, has been closed, or belongs to another gateway");
            return Err(Exception::new(Class::UnknownScanner, message));
        };
        let is_next = |idle: &mut Idle| call_seq.is_none_or(|seq| seq == idle.open.next_call_seq);
        let Some(Idle { mut open, bytes, .. }) = slot.take_if(is_next) else {
            let message = format!("scanner {id} has already received this call, or expects an earlier one");
            return Err(Exception::new(Class::OutOfOrderScannerNext, message));
        };
        state.bytes -= bytes;
        open.next_call_seq += u64::from(call_seq.is_some());
        let (scanners, id) = (self, Some(id));
        Ok((Lease { scanners, id }, open))
    }

    pub(super) fn close(&self, id: u64) {
        let mut state = self.state.lock();
        state.bytes -= state.slots.remove(&id).flatten().map_or(0, |idle| idle.bytes);
    }

    fn expire_at(&self, now: Instant) {
        let mut state = self.state.lock();
        let State { slots, bytes } = &mut *state;
        slots.retain(|_, slot| slot.as_ref().is_none_or(|idle| now < idle.since + SCANNER_LEASE));
        *bytes = 0;
        for idle in slots.values_mut().flatten() {
            if now >= idle.since + SCANNER_STREAM_IDLE {
                idle.open.scanner.release();
            }
            *bytes += idle.bytes;
        }
    }
}

impl Lease<'_> {
    /// Puts the scanner back, unless it has been closed meanwhile or there is no memory for it.
    pub(super) fn renew(mut self, open: Box<Open>) {
        let idle = Idle::new(open);
        let mut state = self.scanners.state.lock();
        if state.bytes + idle.bytes <= SCANNERS_BYTES_MAX
            && let Some(id) = self.id.take().filter(|id| state.slots.contains_key(id))
        {
            state.bytes += idle.bytes;
            state.slots.insert(id, Some(idle));
        }
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.scanners.close(id);
        }
    }
}

impl Idle {
    fn new(open: Box<Open>) -> Idle {
        Idle {
            bytes: open.request_bytes + open.scanner.memory(),
            since: Instant::now(),
            open,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Target;
    use crate::filter::Matcher;
    use crate::read::source::Span;

    fn open(request_bytes: usize) -> Box<Open> {
        let scan = pb::Scan::default();
        let matcher = Matcher::for_scan(&scan).expect("the scan is valid");
        Box::new(Open {
            scanner: Scanner::new(&Target::Meta, Span::of_scan(&scan), matcher).expect("the scan is valid"),
            region: pb::RegionSpecifier::default(),
            response_bytes: 1,
            batch: None,
            wants_cursor: false,
            request_bytes,
            next_call_seq: 0,
            stale_before: StaleResponses::default(),
        })
    }

    fn refusal(scanners: &Scanners, call_seq: u64) -> Option<Class> {
        scanners.take(7, Some(call_seq)).err().map(|error| error.class)
    }

    #[test]
    fn a_repeated_or_abandoned_call_never_continues_a_scanner() {
        let scanners = Scanners::new();
        scanners.insert(7, open(0)).unwrap();
        let (lease, taken) = scanners.take(7, Some(0)).unwrap();
        assert_eq!(refusal(&scanners, 0), Some(Class::OutOfOrderScannerNext));
        lease.renew(taken);
        assert_eq!(refusal(&scanners, 0), Some(Class::OutOfOrderScannerNext));
        drop(scanners.take(7, Some(1)).unwrap());
        assert_eq!(refusal(&scanners, 2), Some(Class::UnknownScanner));
    }

    #[test]
    fn a_scanner_that_is_closed_during_a_call_stays_closed() {
        let scanners = Scanners::new();
        scanners.insert(7, open(0)).unwrap();
        let (lease, taken) = scanners.take(7, None).unwrap();
        scanners.close(7);
        lease.renew(taken);
        assert_eq!(scanners.len(), 0);
    }

    #[test]
    fn scanners_are_bounded_until_their_leases_end() {
        let scanners = Scanners::new();
        scanners.insert(0, open(SCANNERS_BYTES_MAX)).unwrap();
        assert_eq!(scanners.insert(1, open(1)).unwrap_err().class, Class::RegionTooBusy);
        (1..SCANNERS_MAX as u64).for_each(|id| scanners.insert(id, open(0)).unwrap());
        assert!(scanners.insert(u64::MAX, open(0)).is_err());
        scanners.expire();
        assert_eq!(scanners.len(), SCANNERS_MAX);
        scanners.expire_at(Instant::now() + SCANNER_LEASE);
        scanners.insert(0, open(SCANNERS_BYTES_MAX)).unwrap();
    }
}
